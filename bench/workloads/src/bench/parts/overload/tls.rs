//! A certificate for the server, and clients that trust it.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};

use crate::Result;
use crate::bench::machine;

pub(super) const HOST: &str = "localhost";
pub(super) const CERTIFICATE: &str = "cert.pem";
pub(super) const KEY: &str = "key.pem";

/// Writes [`CERTIFICATE`] and [`KEY`] into `dir`. Each connection stands for a new client, so it resumes no session.
pub(super) fn create(dir: &Path) -> Result<Arc<ClientConfig>> {
    let args = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365 -subj /CN={HOST} \
         -addext subjectAltName=DNS:{HOST} -addext basicConstraints=CA:FALSE -out {CERTIFICATE} -keyout {KEY}"
    );
    machine::output(
        Command::new("openssl")
            .args(args.split(' '))
            .current_dir(dir),
    )?;
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(dir.join(CERTIFICATE))?)?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}
