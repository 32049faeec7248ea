//! TLS configuration for object stores.

use std::sync::Arc;

use firn_connect::tls;
use rustls::{ClientConfig, RootCertStore};

use crate::error::{Error, Result};

/// Builds a client configuration that trusts the system's CAs and those in `files`, given as (name, PEM) pairs.
///
/// # Errors
/// A file has no certificate, or CAs are `needed` and none was found.
pub(super) fn config(files: &[(String, Vec<u8>)], needed: bool) -> Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let mut named = Vec::new();
    for (name, pem) in files {
        named.extend(tls::certificates(name, pem).map_err(Error::Usage)?);
    }
    roots.add_parsable_certificates(named.iter().cloned());
    if roots.is_empty() && needed {
        let detail = "no CA certificates found for https://: install the ca-certificates package, or set \
                      SSL_CERT_FILE to a CA bundle";
        return Err(Error::Usage(detail.to_owned()));
    }
    if named.is_empty() {
        return tls::config(roots, None).map_err(Error::Usage);
    }
    tls::self_signed_config(roots, named).map_err(Error::Usage)
}
