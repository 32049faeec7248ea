//! TLS for peer and client connections: loads and reloads certificates and trusted CAs.
//!
//! | | Between nodes ([`TlsFiles`]) | Client listeners ([`ListenerTlsFiles`]) |
//! |---|---|---|
//! | TLS versions | 1.3 | 1.2 and 1.3 |
//! | Client certificate | required, issued by the cluster CA | optional, requested if `client_ca` is set |
//! | Server certificate | issued by the cluster CA | issued by `server_ca` or a system CA |
//!
//! Callers of [`Tls::connect`] and [`Tls::accept`] supply the ALPN protocol names.
//!
//! # Authentication between nodes
//!
//! Both ends prove that they hold the key of a certificate issued by the CA in `ca`, so outsiders cannot read or alter
//! traffic, or join. The connecting node also checks that the peer's certificate is valid for the host it dialled, or
//! for [`TlsFiles::server_name`] if set. The certificate does not contain the *node ID* from the hello, so any member
//! could impersonate another. Use the CA for one cluster only, because every certificate that it issues is accepted.
//!
//! Every node acts as both server and client. If its certificate lists extended key usages, they must include *server
//! authentication* and *client authentication*.
//!
//! # Files
//!
//! All files are PEM. `cert` holds the leaf certificate followed by any intermediates. `key` holds the private key
//! (PKCS#8, PKCS#1 or SEC1; ECDSA P-256 or P-384, Ed25519, RSA).
//!
//! [`Tls::reload`] rereads all files and applies them to new connections. If a file is invalid, or the remote side
//! would reject the certificate, the current configuration stays in effect. [`Tls::load`] accepts a certificate that
//! would be rejected, because there is no earlier one to fall back on and the clock may be wrong just after boot.
//!
//! Session resumption is disabled, so a reload applies to every later connection.
//!
//! The crypto provider is AWS-LC, which detects CPU features at run time.

use std::fmt;
use std::path::{Path, PathBuf};
use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use firn_io::Env;
use firn_io::clock::Clock;
use firn_io::fs::{Fs, OpenMode};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::time_provider::TimeProvider;
use rustls::{
    CertificateError, ClientConfig, RootCertStore, ServerConfig, ServerConnection,
    SupportedProtocolVersion,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

/// TLS versions allowed between nodes.
static PEER_TLS_VERSIONS: [&SupportedProtocolVersion; 1] = [&rustls::version::TLS13];
/// Maximum size of a PEM file.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Certificate and key files for connections between nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The node's certificate, followed by any intermediates.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The cluster's CA bundle.
    pub ca: PathBuf,
    /// The name that peer certificates must be valid for. If `None`, the host in the peer's address.
    pub server_name: Option<String>,
}

/// Certificate and key files for the client listeners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerTlsFiles {
    /// The server's certificate, followed by any intermediates.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// CA bundle for verifying client certificates. If `None`, no client certificate is requested.
    pub client_ca: Option<PathBuf>,
    /// CA bundles for verifying the client listeners of other servers. If empty, the system's CAs are used. If `None`,
    /// this server makes no outgoing connections.
    pub server_ca: Option<Vec<PathBuf>>,
}

#[derive(Debug, derive_more::From)]
enum Files {
    #[from]
    Node(TlsFiles),
    #[from]
    Listeners(ListenerTlsFiles),
}

impl Files {
    /// Paths of this server's certificate and private key.
    fn cert_and_key(&self) -> (&Path, &Path) {
        match self {
            Self::Node(files) => (&files.cert, &files.key),
            Self::Listeners(files) => (&files.cert, &files.key),
        }
    }

    /// Path of the CA bundle that verifies callers.
    fn caller_ca(&self) -> Option<&Path> {
        match self {
            Self::Node(files) => Some(&files.ca),
            Self::Listeners(files) => files.client_ca.as_deref(),
        }
    }

    fn server_name(&self) -> Option<&str> {
        match self {
            Self::Node(files) => files.server_name.as_deref(),
            Self::Listeners(_) => None,
        }
    }

    fn versions(&self) -> &'static [&'static SupportedProtocolVersion] {
        match self {
            Self::Node(_) => &PEER_TLS_VERSIONS,
            Self::Listeners(_) => rustls::DEFAULT_VERSIONS,
        }
    }
}

/// An error from loading certificates or keys.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{_0}")]
pub struct TlsError(String);

impl std::error::Error for TlsError {}

/// When the loaded certificates expire, in Unix seconds. `None` if a certificate does not say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Expiry {
    /// The earliest expiry in this server's certificate chain.
    pub certificate: Option<u64>,
    /// The latest expiry among the CAs that verify the callers, because a bundle keeps the old CA during a rotation.
    pub ca: Option<u64>,
}

struct Configs {
    expiry: Expiry,
    server: ServerConfig,
    /// `None` if this server makes no outgoing connections.
    client: Option<ClientConfig>,
}

/// The parsed contents of the files.
struct LoadedFiles {
    expiry: Expiry,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: Arc<CryptoProvider>,
    /// Verifies client certificates.
    clients: Arc<dyn ClientCertVerifier>,
    /// CAs for verifying servers. `None` if this server makes no outgoing connections.
    servers: Option<Arc<RootCertStore>>,
}

/// A reloadable TLS configuration.
#[derive(derive_more::Debug)]
#[debug("Tls({files:?})")]
pub struct Tls {
    files: Files,
    fs: Arc<dyn Fs>,
    clock: Arc<dyn Clock>,
    configs: ArcSwap<Configs>,
}

#[derive(Debug)]
struct Time(Arc<dyn Clock>);

impl Time {
    fn now(&self) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_millis(self.0.unix_ms()))
    }
}

impl TimeProvider for Time {
    fn current_time(&self) -> Option<UnixTime> {
        Some(self.now())
    }
}

fn file_error(path: &Path, detail: impl fmt::Display) -> TlsError {
    TlsError(format!("{}: {detail}", path.display()))
}

fn read(fs: &Arc<dyn Fs>, path: &Path) -> Result<Vec<u8>, TlsError> {
    let read = || {
        let file = fs.open(path, OpenMode::Read)?;
        let len = file.len()?;
        if len > MAX_FILE_BYTES {
            return Ok(Err(file_error(
                path,
                format!("the file has {len} bytes; the limit is {MAX_FILE_BYTES}"),
            )));
        }
        let mut bytes = vec![0; len as usize];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(Ok(bytes))
    };
    read().unwrap_or_else(|error: firn_io::Error| Err(TlsError(error.to_string())))
}

fn certificates(fs: &Arc<dyn Fs>, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let bytes = read(fs, path)?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    let certificates = certificates.map_err(|error| file_error(path, error))?;
    if certificates.is_empty() {
        return Err(file_error(path, "no certificate found (PEM)"));
    }
    Ok(certificates)
}

/// Loads the CA certificates from `paths`.
fn load_roots(fs: &Arc<dyn Fs>, paths: &[PathBuf]) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for path in paths {
        for root in certificates(fs, path)? {
            roots.add(root).map_err(|error| file_error(path, error))?;
        }
    }
    Ok(Arc::new(roots))
}

/// Loads the system's trusted CA certificates.
fn load_system_roots() -> Result<Arc<RootCertStore>, TlsError> {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    if roots.is_empty() {
        let reason = found.errors.first().map(|error| format!(" ({error})"));
        let reason = reason.unwrap_or_default();
        return Err(TlsError(format!("no system CA certificates found{reason}")));
    }
    Ok(Arc::new(roots))
}

/// Returns when a certificate expires, in Unix seconds.
fn not_after(certificate: &CertificateDer<'_>) -> Option<u64> {
    // webpki has no accessor for the expiry date. So verify the certificate at a time far in the future, and take the
    // date from the resulting error.
    let end_of_time = UnixTime::since_unix_epoch(Duration::MAX);
    let parsed = webpki::EndEntityCert::try_from(certificate).ok()?;
    let usage = webpki::KeyUsage::server_auth();
    match parsed.verify_for_usage(&[], &[], &[], end_of_time, usage, None, None) {
        Err(webpki::Error::CertExpired { not_after, .. }) => Some(not_after.as_secs()),
        _ => None,
    }
}

fn is_ca_used_as_leaf(error: &CertificateError) -> bool {
    let CertificateError::Other(error) = error else {
        return false;
    };
    let error = error.0.downcast_ref::<webpki::Error>();
    matches!(error, Some(webpki::Error::CaUsedAsEndEntity))
}

impl LoadedFiles {
    fn new(files: &Files, fs: &Arc<dyn Fs>) -> Result<Self, TlsError> {
        if let Some(name) = files.server_name() {
            ServerName::try_from(name)
                .map_err(|error| TlsError(format!("invalid peer server name {name:?}: {error}")))?;
        }
        let (cert, key) = files.cert_and_key();
        let chain = certificates(fs, cert)?;
        let key = PrivateKeyDer::from_pem_slice(&read(fs, key)?)
            .map_err(|error| file_error(key, format!("no private key found: {error}")))?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = |roots: &Arc<RootCertStore>| {
            let (roots, provider) = (Arc::clone(roots), Arc::clone(&provider));
            WebPkiClientVerifier::builder_with_provider(roots, provider)
        };
        let unusable = |error: &dyn fmt::Display| TlsError(error.to_string());
        let (clients, servers) = match files {
            Files::Node(files) => {
                let roots = load_roots(fs, from_ref(&files.ca))?;
                (verifier(&roots).build(), Some(roots))
            }
            Files::Listeners(files) => {
                let clients = match &files.client_ca {
                    None => Ok(WebPkiClientVerifier::no_client_auth()),
                    Some(ca) => {
                        let roots = load_roots(fs, from_ref(ca))?;
                        verifier(&roots).allow_unauthenticated().build()
                    }
                };
                let servers = match files.server_ca.as_deref() {
                    None => None,
                    Some([]) => Some(load_system_roots()?),
                    Some(paths) => Some(load_roots(fs, paths)?),
                };
                (clients, servers)
            }
        };
        let authorities = match files.caller_ca() {
            Some(path) => certificates(fs, path)?,
            None => Vec::new(),
        };
        let expiry = Expiry {
            certificate: chain.iter().filter_map(not_after).min(),
            ca: authorities.iter().filter_map(not_after).max(),
        };
        Ok(Self {
            expiry,
            chain,
            key,
            clients: clients.map_err(|error| unusable(&error))?,
            provider,
            servers,
        })
    }

    /// Checks, as far as is possible locally, that the remote side would accept this server's certificate.
    fn verify_own_cert(&self, files: &Files, clock: &Arc<dyn Clock>) -> Result<(), TlsError> {
        let (leaf, intermediates) = (&self.chain[0], &self.chain[1..]);
        let now = Time(Arc::clone(clock)).now();
        let algorithms = self.provider.signature_verification_algorithms.all;
        let as_server = |roots: &RootCertStore| {
            let leaf = ParsedCertificate::try_from(leaf)?;
            verify_server_cert_signed_by_trust_anchor(&leaf, roots, intermediates, now, algorithms)
        };
        let (verified, remote_side) = match (files, &self.servers) {
            (Files::Node(files), Some(roots)) => {
                let as_client = || self.clients.verify_client_cert(leaf, intermediates, now);
                let verified = as_server(roots).and_then(|()| as_client().map(drop));
                (verified, format!("nodes that trust {}", files.ca.display()))
            }
            // The CAs that clients trust are unknown, but every client checks the validity period and key usage.
            _ => {
                let verified = match as_server(&RootCertStore::empty()) {
                    Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                        Ok(())
                    }
                    Err(rustls::Error::InvalidCertificate(error)) if is_ca_used_as_leaf(&error) => {
                        let cert = files.cert_and_key().0.display();
                        tracing::warn!(
                            "{cert}: this is a CA certificate (CA:TRUE), which some clients \
                             reject as a server certificate; see docs/guides/secure.md to create a \
                             server certificate"
                        );
                        Ok(())
                    }
                    verified => verified,
                };
                (verified, "clients".into())
            }
        };
        verified.map_err(|error| {
            file_error(
                files.cert_and_key().0,
                format!("{remote_side} would reject this certificate: {error}"),
            )
        })
    }

    fn configs(self, files: &Files, clock: &Arc<dyn Clock>) -> Result<Configs, TlsError> {
        let time: Arc<dyn TimeProvider> = Arc::new(Time(Arc::clone(clock)));
        let (provider, versions) = (self.provider, files.versions());
        let unusable = |error: rustls::Error| file_error(files.cert_and_key().1, error);
        let mut server =
            ServerConfig::builder_with_details(Arc::clone(&provider), Arc::clone(&time))
                .with_protocol_versions(versions)
                .map_err(unusable)?
                .with_client_cert_verifier(self.clients)
                .with_single_cert(self.chain.clone(), self.key.clone_key())
                .map_err(unusable)?;
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        let client = match self.servers {
            None => None,
            Some(roots) => {
                let client = ClientConfig::builder_with_details(provider, time)
                    .with_protocol_versions(versions)
                    .map_err(unusable)?
                    .with_root_certificates(roots);
                let mut client = match files {
                    Files::Node(_) => client
                        .with_client_auth_cert(self.chain, self.key)
                        .map_err(unusable)?,
                    // Send no client certificate. It is optional, and a listener with another client CA would reject
                    // it.
                    Files::Listeners(_) => client.with_no_client_auth(),
                };
                client.resumption = Resumption::disabled();
                Some(client)
            }
        };
        Ok(Configs {
            expiry: self.expiry,
            server,
            client,
        })
    }
}

fn owned(alpn: &[&[u8]]) -> Vec<Vec<u8>> {
    alpn.iter().map(|name| name.to_vec()).collect()
}

impl Tls {
    /// Loads the configuration for connections between nodes.
    ///
    /// # Errors
    /// A file is missing or invalid. The error names the file and the cause.
    pub fn load(env: &Env, files: TlsFiles) -> Result<Arc<Self>, TlsError> {
        Self::load_any(env, files.into())
    }

    /// Loads the configuration for the client listeners. Logs a warning if clients would reject the certificate.
    ///
    /// # Errors
    /// Fails in the same cases as [`Tls::load`].
    pub fn load_for_listeners(env: &Env, files: ListenerTlsFiles) -> Result<Arc<Self>, TlsError> {
        Self::load_any(env, files.into())
    }

    fn load_any(env: &Env, files: Files) -> Result<Arc<Self>, TlsError> {
        let (fs, clock) = (Arc::clone(&env.fs), Arc::clone(&env.clock));
        let read = LoadedFiles::new(&files, &fs)?;
        if let (Files::Listeners(_), Err(error)) = (&files, read.verify_own_cert(&files, &clock)) {
            tracing::warn!("{error}");
        }
        let configs = read.configs(&files, &clock)?;
        Ok(Arc::new(Self {
            files,
            fs,
            clock,
            configs: ArcSwap::from_pointee(configs),
        }))
    }

    /// Rereads the files and applies them to new connections. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails in the same cases as [`Tls::load`], and if the remote side would reject the certificate: it has expired,
    /// has the wrong key usage or, for a node, was not issued by the cluster CA. The current configuration then stays
    /// in effect.
    pub fn reload(&self) -> Result<(), TlsError> {
        let (files, clock) = (&self.files, &self.clock);
        let read = LoadedFiles::new(files, &self.fs)?;
        read.verify_own_cert(files, clock)?;
        self.configs.store(Arc::new(read.configs(files, clock)?));
        Ok(())
    }

    /// Returns when the certificates that are in use expire.
    pub fn expiry(&self) -> Expiry {
        self.configs.load().expiry
    }

    /// Runs the client side of the TLS handshake on a connection to `address` (`host:port`).
    ///
    /// # Errors
    /// The remote side does not support TLS or any protocol in `alpn`, its certificate is not trusted, or the
    /// connection failed.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        address: &str,
        alpn: &[&[u8]],
        stream: S,
    ) -> std::io::Result<client::TlsStream<S>> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let name = self.files.server_name().unwrap_or(host);
        let name = ServerName::try_from(name.to_owned()).map_err(std::io::Error::other)?;
        let Some(mut config) = self.configs.load().client.clone() else {
            return Err(std::io::Error::other(
                "no CA certificates are configured for verifying servers",
            ));
        };
        config.alpn_protocols = owned(alpn);
        TlsConnector::from(Arc::new(config))
            .connect(name, stream)
            .await
    }

    /// Runs the server side of the TLS handshake. An empty `alpn` accepts any protocol.
    ///
    /// # Errors
    /// Fails in the same cases as [`Tls::connect`]. The stream is returned with the error, because the client may not
    /// have read the TLS alert yet.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        alpn: &[&[u8]],
        stream: S,
    ) -> Result<server::TlsStream<S>, (std::io::Error, S)> {
        // The clone copies a few pointers, which is negligible compared to a handshake.
        let mut config = self.configs.load().server.clone();
        config.alpn_protocols = owned(alpn);
        let accepting = TlsAcceptor::from(Arc::new(config)).accept(stream);
        accepting.into_fallible().await
    }
}

/// Returns the first DNS name in the client's certificate, which the handshake has verified.
pub fn client_cert_name(connection: &ServerConnection) -> Option<Arc<str>> {
    let presented = connection.peer_certificates()?.first()?;
    let certificate = webpki::EndEntityCert::try_from(presented).ok()?;
    certificate.valid_dns_names().next().map(Arc::from)
}
