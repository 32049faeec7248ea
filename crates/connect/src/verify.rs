//! Alternative checks of a server's certificate, for servers whose certificate fails the usual check and cannot be
//! changed by the user.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

/// The DER tag of a sequence, and the first byte of a length that takes two more bytes.
const SEQUENCE: u8 = 0x30;
const ONE_LENGTH_BYTE: u8 = 0x81;
const TWO_LENGTH_BYTES: u8 = 0x82;

/// Which certificates are accepted.
#[derive(Debug)]
pub(crate) enum Accepted {
    /// Exactly these, whatever their names, issuers and dates are.
    Pinned(Vec<CertificateDer<'static>>),
    /// Those that a trusted CA has issued for the server's own name, or else for this one.
    Issued(Arc<WebPkiServerVerifier>, ServerName<'static>),
    /// One that passes the usual check, or one of these CA certificates if it has the server's name.
    IssuedOrNamed(Arc<WebPkiServerVerifier>, Vec<CertificateDer<'static>>),
    /// Every certificate.
    Any,
}

impl Accepted {
    /// Makes `config` accept these certificates. The server must still prove that it has the certificate's key.
    pub(crate) fn install(self, config: &mut ClientConfig) {
        let verifier = Arc::new(Verifier {
            accepted: self,
            algorithms: config.crypto_provider().signature_verification_algorithms,
        });
        config.dangerous().set_certificate_verifier(verifier);
    }
}

#[derive(Debug)]
struct Verifier {
    accepted: Accepted,
    algorithms: WebPkiSupportedAlgorithms,
}

/// The public key of a certificate. Unlike the usual parser, that of CAs also reads X.509 version 1, which OpenSSL
/// long wrote by default.
#[allow(clippy::big_endian_bytes, reason = "the byte order of DER")]
fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let mut store = RootCertStore::empty();
    store.add(certificate.clone())?;
    let key = &store.roots[0].subject_public_key_info;
    let len = u16::try_from(key.len()).map_err(|_| CertificateError::BadEncoding)?;
    let header = match len.to_be_bytes() {
        [0, low @ ..0x80] => vec![SEQUENCE, low],
        [0, low] => vec![SEQUENCE, ONE_LENGTH_BYTE, low],
        [high, low] => vec![SEQUENCE, TWO_LENGTH_BYTES, high, low],
    };
    Ok([&header[..], key].concat().into())
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match &self.accepted {
            Accepted::Pinned(all) if all.iter().any(|pinned| pinned == certificate) => {
                Ok(ServerCertVerified::assertion())
            }
            Accepted::Pinned(_) => Err(Error::General(
                "the server's certificate is not among the pinned ones".into(),
            )),
            Accepted::Issued(usual, other_name) => {
                let verify = |name: &ServerName<'_>| {
                    usual.verify_server_cert(certificate, intermediates, name, ocsp_response, now)
                };
                verify(name).or_else(|error| verify(other_name).map_err(|_| error))
            }
            Accepted::IssuedOrNamed(usual, named) => {
                match usual.verify_server_cert(certificate, intermediates, name, ocsp_response, now)
                {
                    // Only the name is left to check: the usual check tests the validity period before it returns this
                    // error.
                    Err(Error::InvalidCertificate(CertificateError::Other(cause)))
                        if format!("{cause:?}").contains("CaUsedAsEndEntity")
                            && named.contains(certificate) =>
                    {
                        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
                        Ok(ServerCertVerified::assertion())
                    }
                    verified => verified,
                }
            }
            Accepted::Any => Ok(ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if !matches!(self.accepted, Accepted::Pinned(_)) {
            return verify_tls13_signature(message, certificate, signature, &self.algorithms);
        }
        let key = public_key(certificate)?;
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
