//! The client side of TLS: configuration, handshake and errors.

use std::error::Error;
use std::io;
use std::sync::Arc;

use http::Uri;
use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::verify::Accepted;

/// Parses the certificates in `pem`.
///
/// # Errors
/// A message that starts with `name`: `pem` is invalid or has no certificate.
pub fn certificates(name: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(parsed) if parsed.is_empty() => Err(format!("{name}: no certificate (PEM) found")),
        parsed => parsed.map_err(|error| format!("{name}: {error}")),
    }
}

/// Builds a configuration for HTTP/1.1 that trusts `roots`. `identity` is a client certificate and its key, in PEM.
///
/// # Errors
/// A message: the client certificate or its key is invalid.
pub fn config(
    roots: RootCertStore,
    identity: Option<(&[u8], &[u8])>,
) -> Result<Arc<ClientConfig>, String> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots);
    let mut config = match identity {
        None => config.with_no_client_auth(),
        Some((pem, key)) => {
            let name = "client certificate";
            let key = PrivateKeyDer::from_pem_slice(key)
                .map_err(|error| format!("{name}: no private key (PEM): {error}"))?;
            let config = config.with_client_auth_cert(certificates(name, pem)?, key);
            config.map_err(|error| format!("{name}: {error}"))?
        }
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Builds a configuration for HTTP/1.1 that accepts any server certificate. Send no secret over such a connection.
///
/// # Errors
/// A message: the crypto provider is unusable.
pub fn unverified_config() -> Result<Arc<ClientConfig>, String> {
    let mut config = Arc::unwrap_or_clone(config(RootCertStore::empty(), None)?);
    Accepted::Any.install(&mut config);
    Ok(Arc::new(config))
}

/// A configuration that trusts `roots`, and also a server that presents one of the `named` CA certificates as its own.
/// `openssl req -x509` marks its self-signed certificates as CAs, and the usual check refuses a CA as a server
/// certificate.
///
/// # Errors
/// A message if `roots` is empty.
pub fn self_signed_config(
    roots: RootCertStore,
    named: Vec<CertificateDer<'static>>,
) -> Result<Arc<ClientConfig>, String> {
    let mut config = Arc::unwrap_or_clone(config(roots.clone(), None)?);
    let provider = Arc::clone(config.crypto_provider());
    let usual = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build();
    let usual = usual.map_err(|error| format!("the CA certificates are invalid: {error}"))?;
    Accepted::IssuedOrNamed(usual, named).install(&mut config);
    Ok(Arc::new(config))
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

/// Finds the TLS error among `error` and its causes.
pub fn cause<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    std::iter::successors(Some(error), |&error| error.source()).find_map(|error| {
        // `io::Error::source` skips the error that it wraps.
        let wrapped = error.downcast_ref().and_then(io::Error::get_ref);
        let wrapped = wrapped.and_then(|wrapped| wrapped.downcast_ref());
        wrapped.or(error.downcast_ref())
    })
}
