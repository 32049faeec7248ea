//! TLS for `https://` servers: trusted CAs and the client certificate.

use std::error::Error as StdError;
use std::sync::Arc;
use std::{fmt, io};

use http::Uri;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::error::{Error, ErrorKind, Result};

/// Certificates and key supplied by the caller, in PEM.
#[derive(Clone, Default)]
pub(crate) struct Pem {
    /// Trusted CAs. `None` uses the system's trust store.
    pub(crate) ca: Option<Vec<u8>>,
    /// The client certificate and its private key.
    pub(crate) identity: Option<(Vec<u8>, Vec<u8>)>,
}

/// Omits all fields to keep the private key out of logs.
impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pem").finish_non_exhaustive()
    }
}

fn usage_error(detail: impl fmt::Display) -> Error {
    Error::new(ErrorKind::Usage, detail)
}

fn certificates(what: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>> {
    let read: std::result::Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match read {
        Ok(read) if read.is_empty() => Err(usage_error(format!("{what}: no certificate (PEM)"))),
        read => read.map_err(|error| usage_error(format!("{what}: {error}"))),
    }
}

impl Pem {
    /// Builds the rustls configuration.
    ///
    /// # Errors
    /// A certificate or key is not valid PEM, or no CA is trusted.
    pub(crate) fn config(&self) -> Result<Arc<ClientConfig>> {
        let mut roots = RootCertStore::empty();
        if let Some(pem) = &self.ca {
            for authority in certificates("CA bundle", pem)? {
                roots.add(authority).map_err(usage_error)?;
            }
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            if roots.is_empty() {
                return Err(usage_error(
                    "no system CA certificates found: https:// requires a CA bundle",
                ));
            }
        }
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(usage_error)?
            .with_root_certificates(roots);
        let mut config = match &self.identity {
            None => config.with_no_client_auth(),
            Some((pem, key)) => {
                let what = "client certificate";
                let key = PrivateKeyDer::from_pem_slice(key).map_err(|error| {
                    usage_error(format!("{what}: no private key (PEM): {error}"))
                })?;
                let chain = certificates(what, pem)?;
                let config = config.with_client_auth_cert(chain, key);
                config.map_err(|error| usage_error(format!("{what}: {error}")))?
            }
        };
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }
}

/// Performs the TLS handshake with the host of `uri`.
pub(crate) async fn handshake(
    config: Arc<ClientConfig>,
    uri: &Uri,
    stream: TcpStream,
) -> io::Result<Box<TlsStream<TcpStream>>> {
    let host = uri.host().unwrap_or_default();
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let stream = TlsConnector::from(config).connect(name, stream).await?;
    Ok(Box::new(stream))
}

/// Describes the TLS failure behind `error`, if any: the client rejected the server, or the server rejected the client.
/// The request was not executed, because the client did not send it or the server did not read it.
pub(crate) fn tls_failure(error: &(dyn StdError + 'static), is_connect: bool) -> Option<String> {
    let mut next = Some(error);
    while let Some(error) = next {
        let inner = error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref);
        let found = inner.and_then(|inner| inner.downcast_ref::<rustls::Error>());
        match found.or(error.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(_)) if is_connect => {
                return Some("the server does not use TLS on this port: try http://".into());
            }
            Some(found @ rustls::Error::AlertReceived(_)) => return Some(found.to_string()),
            Some(found) if is_connect => return Some(found.to_string()),
            _ => next = error.source(),
        }
    }
    None
}
