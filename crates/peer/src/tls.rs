//! TLS: which certificate a server shows, whom it trusts, and how both are renewed.
//!
//! | | between nodes ([`TlsFiles`]) | at the doors for clients ([`DoorFiles`]) |
//! |---|---|---|
//! | versions | 1.3 | 1.2 and 1.3 |
//! | who connects | must show a certificate of the cluster's authority | may show one, if `client_ca` is given |
//! | who is called | must show one of the same authority | must show one of `server_ca`, or of whom the system trusts |
//!
//! Whoever opens or takes a connection names the protocols that are spoken within it (ALPN).
//!
//! # What is authenticated between nodes, and what is not
//!
//! Both ends prove that they have the key of a certificate that the authority in `ca` issued, so that
//! nobody else can listen, alter, or take part. The caller also checks that the certificate it is
//! shown is for the host that it called, or for [`TlsFiles::server_name`] if that is given. The
//! *number* that a node gives in its hello is not in its certificate: any node of the cluster could
//! claim to be another one. Use the authority for nothing but one cluster, for the same reason:
//! whoever has a certificate of it is let in.
//!
//! A node's certificate needs the extended key usages *server authentication* and *client
//! authentication*, if it has any, since every node is both.
//!
//! # Files
//!
//! PEM. `cert` holds the certificate first, then intermediate ones if there are any; `key` its
//! private key (PKCS#8, PKCS#1 or SEC1; ECDSA P-256 or P-384, Ed25519, RSA). [`Tls::reload`] reads all
//! files anew, for the connections from then on. If anything is wrong with them, or the other ends
//! would refuse the certificate, what was in force stays. [`Tls::load`] takes such a certificate: nothing
//! better would be in force, and the clock of a machine that has just started may be wrong for a while.
//!
//! Sessions are not resumed, so that a renewal is in force for every connection that comes after it.
//!
//! The cryptography is AWS-LC, which detects the features of the CPU at run time.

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

/// What nodes speak.
static LATEST: [&SupportedProtocolVersion; 1] = [&rustls::version::TLS13];
/// Longest file.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Where certificates and keys of a node are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The node's certificate, and those between it and the authority's.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The certificates of the cluster's authority.
    pub ca: PathBuf,
    /// What the certificates of the other nodes are for. `None`: for the host in their address.
    pub server_name: Option<String>,
}

/// Where certificates and keys of the doors for clients are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DoorFiles {
    /// The server's certificate, and those between it and its authority's.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The certificates of the authorities that signed those of clients. `None`: clients are not asked
    /// for a certificate.
    pub client_ca: Option<PathBuf>,
    /// The certificates of the authorities that signed those of the doors of other servers. Empty: the
    /// authorities that the system trusts. `None`: this server calls no other.
    pub server_ca: Option<Vec<PathBuf>>,
}

#[derive(Debug)]
enum Files {
    Node(TlsFiles),
    Doors(DoorFiles),
}

impl From<TlsFiles> for Files {
    fn from(files: TlsFiles) -> Self {
        Self::Node(files)
    }
}

impl From<DoorFiles> for Files {
    fn from(files: DoorFiles) -> Self {
        Self::Doors(files)
    }
}

impl Files {
    /// The certificate and its key.
    fn own(&self) -> (&Path, &Path) {
        match self {
            Self::Node(files) => (&files.cert, &files.key),
            Self::Doors(files) => (&files.cert, &files.key),
        }
    }

    fn server_name(&self) -> Option<&str> {
        match self {
            Self::Node(files) => files.server_name.as_deref(),
            Self::Doors(_) => None,
        }
    }

    fn versions(&self) -> &'static [&'static SupportedProtocolVersion] {
        match self {
            Self::Node(_) => &LATEST,
            Self::Doors(_) => rustls::DEFAULT_VERSIONS,
        }
    }
}

/// What is wrong with certificates and keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsError(String);

impl fmt::Display for TlsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for TlsError {}

struct Configs {
    server: ServerConfig,
    /// `None`: it calls nobody.
    client: Option<ClientConfig>,
}

/// What the files say.
struct Read {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: Arc<CryptoProvider>,
    /// Decides about those who connect.
    clients: Arc<dyn ClientCertVerifier>,
    /// The authorities of those who are called, if anybody is.
    servers: Option<Arc<RootCertStore>>,
}

/// Certificates and keys in force.
pub struct Tls {
    files: Files,
    fs: Arc<dyn Fs>,
    clock: Arc<dyn Clock>,
    configs: ArcSwap<Configs>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("files", &self.files)
            .finish_non_exhaustive()
    }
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

fn wrong(path: &Path, detail: impl fmt::Display) -> TlsError {
    TlsError(format!("{}: {detail}", path.display()))
}

fn read(fs: &Arc<dyn Fs>, path: &Path) -> Result<Vec<u8>, TlsError> {
    let read = || {
        let file = fs.open(path, OpenMode::Read)?;
        let len = file.len()?;
        if len > MAX_FILE_BYTES {
            return Ok(Err(wrong(
                path,
                format!("{len} bytes, at most {MAX_FILE_BYTES} are read"),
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
    let certificates = certificates.map_err(|error| wrong(path, error))?;
    if certificates.is_empty() {
        return Err(wrong(path, "there is no certificate in it (PEM)"));
    }
    Ok(certificates)
}

/// The authorities in these files.
fn authorities(fs: &Arc<dyn Fs>, paths: &[PathBuf]) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for path in paths {
        for root in certificates(fs, path)? {
            roots.add(root).map_err(|error| wrong(path, error))?;
        }
    }
    Ok(Arc::new(roots))
}

/// The authorities that the system trusts.
fn authorities_of_system() -> Result<Arc<RootCertStore>, TlsError> {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    if roots.is_empty() {
        let why = found.errors.first().map(|error| format!(" ({error})"));
        let why = why.unwrap_or_default();
        return Err(TlsError(format!("the system trusts no authority{why}")));
    }
    Ok(Arc::new(roots))
}

fn is_of_authority(error: &CertificateError) -> bool {
    let CertificateError::Other(error) = error else {
        return false;
    };
    let error = error.0.downcast_ref::<webpki::Error>();
    matches!(error, Some(webpki::Error::CaUsedAsEndEntity))
}

impl Read {
    fn new(files: &Files, fs: &Arc<dyn Fs>) -> Result<Self, TlsError> {
        if let Some(name) = files.server_name() {
            ServerName::try_from(name)
                .map_err(|error| TlsError(format!("the name of nodes, {name:?}: {error}")))?;
        }
        let (cert, key) = files.own();
        let chain = certificates(fs, cert)?;
        let key = PrivateKeyDer::from_pem_slice(&read(fs, key)?)
            .map_err(|error| wrong(key, format!("there is no private key in it: {error}")))?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = |roots: &Arc<RootCertStore>| {
            let (roots, provider) = (Arc::clone(roots), Arc::clone(&provider));
            WebPkiClientVerifier::builder_with_provider(roots, provider)
        };
        let unusable = |error: &dyn fmt::Display| TlsError(error.to_string());
        let (clients, servers) = match files {
            Files::Node(files) => {
                let roots = authorities(fs, from_ref(&files.ca))?;
                (verifier(&roots).build(), Some(roots))
            }
            Files::Doors(files) => {
                let clients = match &files.client_ca {
                    None => Ok(WebPkiClientVerifier::no_client_auth()),
                    Some(ca) => {
                        let roots = authorities(fs, from_ref(ca))?;
                        verifier(&roots).allow_unauthenticated().build()
                    }
                };
                let servers = match files.server_ca.as_deref() {
                    None => None,
                    Some([]) => Some(authorities_of_system()?),
                    Some(paths) => Some(authorities(fs, paths)?),
                };
                (clients, servers)
            }
        };
        Ok(Self {
            chain,
            key,
            clients: clients.map_err(|error| unusable(&error))?,
            provider,
            servers,
        })
    }

    /// Whether the other ends would take this server's certificate, as far as that can be known here.
    fn check_own(&self, files: &Files, clock: &Arc<dyn Clock>) -> Result<(), TlsError> {
        let (own, between) = (&self.chain[0], &self.chain[1..]);
        let now = Time(Arc::clone(clock)).now();
        let algorithms = self.provider.signature_verification_algorithms.all;
        let as_server = |roots: &RootCertStore| {
            let own = ParsedCertificate::try_from(own)?;
            verify_server_cert_signed_by_trust_anchor(&own, roots, between, now, algorithms)
        };
        let (verified, who) = match (files, &self.servers) {
            (Files::Node(files), Some(roots)) => {
                let as_client = || self.clients.verify_client_cert(own, between, now);
                let verified = as_server(roots).and_then(|()| as_client().map(drop));
                (verified, format!("nodes that trust {}", files.ca.display()))
            }
            // Whom clients trust is not known. All of them look at the dates and at what it is for.
            _ => {
                let verified = match as_server(&RootCertStore::empty()) {
                    Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                        Ok(())
                    }
                    Err(rustls::Error::InvalidCertificate(error)) if is_of_authority(&error) => {
                        let cert = files.own().0.display();
                        tracing::warn!(
                            "{cert}: it says that it is an authority's (CA:TRUE), and some clients refuse such a \
                             certificate from a server; docs/security.md says how to make one"
                        );
                        Ok(())
                    }
                    verified => verified,
                };
                (verified, "clients".into())
            }
        };
        verified.map_err(|error| wrong(files.own().0, format!("{who} would refuse it: {error}")))
    }

    fn configs(self, files: &Files, clock: &Arc<dyn Clock>) -> Result<Configs, TlsError> {
        let time: Arc<dyn TimeProvider> = Arc::new(Time(Arc::clone(clock)));
        let (provider, versions) = (self.provider, files.versions());
        let unusable = |error: rustls::Error| wrong(files.own().1, error);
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
                    // A door that trusts other authorities would refuse a certificate that it need not see.
                    Files::Doors(_) => client.with_no_client_auth(),
                };
                client.resumption = Resumption::disabled();
                Some(client)
            }
        };
        Ok(Configs { server, client })
    }
}

fn owned(alpn: &[&[u8]]) -> Vec<Vec<u8>> {
    alpn.iter().map(|name| name.to_vec()).collect()
}

impl Tls {
    /// Reads the files of a node.
    ///
    /// # Errors
    /// Which of them is missing or wrong, and why.
    pub fn load(env: &Env, files: TlsFiles) -> Result<Arc<Self>, TlsError> {
        Self::load_any(env, files.into())
    }

    /// Reads the files of the doors for clients. The log warns if clients would refuse the certificate.
    ///
    /// # Errors
    /// As [`Tls::load`].
    pub fn load_for_doors(env: &Env, files: DoorFiles) -> Result<Arc<Self>, TlsError> {
        Self::load_any(env, files.into())
    }

    fn load_any(env: &Env, files: Files) -> Result<Arc<Self>, TlsError> {
        let (fs, clock) = (Arc::clone(&env.fs), Arc::clone(&env.clock));
        let read = Read::new(&files, &fs)?;
        if let (Files::Doors(_), Err(error)) = (&files, read.check_own(&files, &clock)) {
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

    /// Reads the files anew, for the connections from now on. Blocks.
    ///
    /// # Errors
    /// As [`Tls::load`]; also a certificate that the other ends would not take: it has expired, is for
    /// another use, or, of a node, is not the authority's. What was in force stays.
    pub fn reload(&self) -> Result<(), TlsError> {
        let (files, clock) = (&self.files, &self.clock);
        let read = Read::new(files, &self.fs)?;
        read.check_own(files, clock)?;
        self.configs.store(Arc::new(read.configs(files, clock)?));
        Ok(())
    }

    /// Encrypts a connection that this server made to `address`, which is `host:port`.
    ///
    /// # Errors
    /// The other end speaks no TLS, none of these protocols, or is not trusted; the connection broke.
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
            return Err(std::io::Error::other("no authorities of servers are known"));
        };
        config.alpn_protocols = owned(alpn);
        TlsConnector::from(Arc::new(config))
            .connect(name, stream)
            .await
    }

    /// Encrypts a connection that somebody made to this server. Without `alpn` any protocol is taken.
    ///
    /// # Errors
    /// As [`Tls::connect`], with the connection: the other end was told why, and may not have read it yet.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        alpn: &[&[u8]],
        stream: S,
    ) -> Result<server::TlsStream<S>, (std::io::Error, S)> {
        // Copies some pointers, which is nothing beside a handshake.
        let mut config = self.configs.load().server.clone();
        config.alpn_protocols = owned(alpn);
        let accepting = TlsAcceptor::from(Arc::new(config)).accept(stream);
        accepting.into_fallible().await
    }
}

/// The first DNS name in the certificate that a client showed, which was verified in the handshake.
pub fn certified_name(connection: &ServerConnection) -> Option<Arc<str>> {
    let shown = connection.peer_certificates()?.first()?;
    let certificate = webpki::EndEntityCert::try_from(shown).ok()?;
    certificate.valid_dns_names().next().map(Arc::from)
}
