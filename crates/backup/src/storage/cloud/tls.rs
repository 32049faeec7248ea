//! TLS configuration for object stores.

use std::fmt::Display;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};

use crate::error::{Error, Result};

fn wrong(detail: impl Display) -> Error {
    Error::Usage(detail.to_string())
}

/// Builds a client configuration that trusts the system's CAs and those in `files`, given as (name, PEM) pairs.
///
/// # Errors
/// A file has no certificate, or CAs are `needed` and none was found.
pub(super) fn config(files: &[(String, Vec<u8>)], needed: bool) -> Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    for (name, pem) in files {
        let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
        let read = read.map_err(|error| wrong(format!("{name}: {error}")))?;
        if read.is_empty() {
            return Err(wrong(format!("{name}: no certificate (PEM) found")));
        }
        roots.add_parsable_certificates(read);
    }
    if roots.is_empty() && needed {
        return Err(wrong(
            "no CA certificates found for https://: install the ca-certificates package, or set SSL_CERT_FILE \
             to a CA bundle",
        ));
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(wrong)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}
