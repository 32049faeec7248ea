//! Connections to a Redis or Valkey server.

use std::collections::BTreeSet;
use std::io::{self, BufReader, Write as _};
use std::time::Duration;

use firn_api::text::percent_decode;
use firn_connect::blocking::{Socket, Tls, Trust};

use crate::error::{Cause, Failure, Result};
use crate::redis::password::Password;
use crate::redis::resp::{self, Reply};

/// The read timeout for a source server. It equals the default of Redis's `repl-timeout`.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
const DEFAULT_PORT: u16 = 6379;

/// Prefixes of Redis's transient errors: the same request can succeed later.
const TRANSIENT_ERRORS: [&str; 9] = [
    "LOADING ",
    "BUSY ",
    "NOMASTERLINK ",
    "MASTERDOWN ",
    "TRYAGAIN ",
    "OOM ",
    "ERR max number of clients",
    "ERR BGSAVE failed",
    "ERR Unable to perform background save",
];
/// The advice attached to transient errors. [`is_transient`] recognizes them by this text.
const TRANSIENT_ADVICE: &str = "the source cannot serve this for the moment: try again";

/// The address and credentials of a server. Its `Debug` output shows no credentials.
#[derive(Clone, derive_more::Debug)]
#[debug("{}", self.address())]
pub struct Source {
    host: String,
    port: u16,
    user: Option<Vec<u8>>,
    password: Option<Password>,
    tls: Option<Tls>,
    /// The database that the URL names.
    pub db: Option<u64>,
    /// Names that may be aliases of its search indexes.
    pub aliases: BTreeSet<Vec<u8>>,
    pub(super) accepts_shard: bool,
    pub(super) accepts_missing: bool,
}

/// Settings of a [`Source`] that are not part of its URL.
#[derive(Default, derive_more::Debug)]
#[debug("Secrets")]
pub struct Secrets {
    /// The password, if the URL has none.
    pub password: Option<Password>,
    /// The trusted CAs, in PEM.
    pub ca: Option<Vec<u8>>,
    /// The only certificates that the servers may have, in PEM.
    pub pinned: Option<Vec<u8>>,
    /// The name in the certificate, if it is not the host of the URL.
    pub name: Option<String>,
    /// A client certificate and its key, in PEM.
    pub identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl Secrets {
    fn tls(&self, host: &str) -> Result<Tls> {
        let trust = match &self.pinned {
            Some(pem) => Trust::Pinned(pem),
            None => Trust::Authorities(self.ca.as_deref()),
        };
        let identity = (self.identity.as_ref()).map(|(pem, key)| (&pem[..], &key[..]));
        let name = self.name.as_deref().unwrap_or(host);
        Tls::new(host, name, trust, identity).map_err(Failure::usage)
    }

    fn needs_tls(&self) -> bool {
        self.ca.is_some() || self.pinned.is_some() || self.name.is_some() || self.identity.is_some()
    }
}

impl Source {
    /// Parses a URL. An error never repeats it, because it may contain a password.
    pub fn new(url: &str, secrets: Secrets) -> Result<Self> {
        let invalid = || {
            Failure::usage(
                "the source must be redis://[USER[:PASSWORD]@]HOST[:PORT][/DB], or rediss:// for TLS",
            )
        };
        let (scheme, rest) = url.split_once("://").ok_or_else(invalid)?;
        let has_tls = match scheme.to_ascii_lowercase().as_str() {
            "rediss" | "valkeys" => true,
            "redis" | "valkey" if !secrets.needs_tls() => false,
            "redis" | "valkey" => return Err(Failure::usage("certificates require rediss://")),
            _ => return Err(invalid()),
        };
        let (login, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = match login.split_once(':') {
            Some(both) => both,
            // As for `redis-cli`, a single word is the password.
            None if secrets.password.is_none() => ("", login),
            None => (login, ""),
        };
        let decode = |text: &str| match text {
            "" => Ok(None),
            text => percent_decode(text).map(Some).map_err(|_| invalid()),
        };
        let (address, db) = rest.split_once('/').unwrap_or((rest, ""));
        let (host, port) = match address.rsplit_once(':').filter(|_| !address.ends_with(']')) {
            Some((host, port)) => (host, port.parse().map_err(|_| invalid())?),
            None => (address, DEFAULT_PORT),
        };
        let db = (!db.is_empty()).then(|| db.parse().map_err(|_| invalid()));
        if host.is_empty() {
            return Err(invalid());
        }
        let host = host.trim_matches(['[', ']']);
        Ok(Self {
            host: host.to_owned(),
            port,
            user: decode(user)?,
            tls: has_tls.then(|| secrets.tls(host)).transpose()?,
            password: decode(password)?.map(Password::fixed).or(secrets.password),
            db: db.transpose()?,
            aliases: BTreeSet::new(),
            accepts_shard: false,
            accepts_missing: false,
        })
    }

    /// Accepts a node of a Redis Cluster, although it has only the keys of its shard.
    pub fn accept_shard(&mut self) {
        self.accepts_shard = true;
    }

    /// Accepts a cut-over that leaves out skipped keys, and databases that are not followed or cannot be selected.
    pub fn accept_missing(&mut self) {
        self.accepts_missing = true;
    }

    /// The host and port.
    pub fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// Another node of the same Redis Cluster, with the same credentials. `address` is as from [`Source::address`].
    pub(super) fn at(&self, address: &str) -> Result<Self> {
        let invalid = || {
            let message = format!("a node of the source has the invalid address {address}");
            Failure::new(Cause::Unreachable, message)
        };
        let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
        Ok(Self {
            host: host.to_owned(),
            port: port.parse().map_err(|_| invalid())?,
            ..self.clone()
        })
    }

    pub(super) fn has_password(&self) -> bool {
        self.password.is_some()
    }

    pub(super) fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Connects and authenticates. An error of [`Cause::Unreachable`] may go away.
    pub(crate) fn connect(&self) -> Result<Connection> {
        self.connect_with(TIMEOUT)
    }

    /// Like [`Source::connect`], with the given timeout.
    pub(super) fn connect_with(&self, timeout: Duration) -> Result<Connection> {
        let address = self.address();
        let socket = Socket::connect(&self.host, self.port, self.tls.as_ref(), timeout);
        let socket = socket.map_err(|error| lost(&address, &error))?;
        let input = BufReader::with_capacity(64 << 10, socket);
        let mut connection = Connection { input, address };
        if let Some(password) = &self.password {
            let current = password.current();
            let mut words = vec![&b"AUTH"[..]];
            words.extend(self.user.as_deref());
            words.push(&current);
            match connection.call(&words) {
                Ok(_) => password.record_acceptance(),
                Err(failure) if failure.cause == Cause::Usage && password.may_be_renewed() => {
                    let message = failure.message.unwrap_or_default();
                    return Err(transient(format!(
                        "{message} (renew the token in its file)"
                    )));
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(connection)
    }
}

/// The failure for a broken connection. Invalid data and TLS errors are permanent.
pub(crate) fn lost(address: &str, error: &io::Error) -> Failure {
    let detail = match error.kind() {
        io::ErrorKind::InvalidData => {
            let text = error.to_string().replace("unexpected error: ", "");
            let advice = if text.contains("pinned") {
                "the file of --source-pin needs the current certificate of each node"
            } else if text.contains("invalid peer certificate") {
                "pass the issuer with --source-ca, the name in the certificate with --source-name, or the certificate \
                 itself with --source-pin"
            } else {
                "use rediss:// for a TLS port, with --source-ca and --source-cert as it requires"
            };
            return Failure::usage(format!("the source {address}: {text}")).advise(advice);
        }
        io::ErrorKind::UnexpectedEof => "the connection was closed".into(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => "no answer in time".into(),
        _ => error.to_string(),
    };
    Failure::new(
        Cause::Unreachable,
        format!("the source {address}: {detail}"),
    )
}

/// Builds the failure for a transient error of the source.
pub(super) fn transient(message: String) -> Failure {
    Failure::new(Cause::Unreachable, message).advise(TRANSIENT_ADVICE)
}

/// Whether the server answered with a transient error, such as `LOADING`. The address is then right, so even the first
/// connection attempt is worth retrying.
pub(super) fn is_transient(failure: &Failure) -> bool {
    failure.advice.as_deref() == Some(TRANSIENT_ADVICE)
}

#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) input: BufReader<Socket>,
    pub(crate) address: String,
}

impl Connection {
    pub(crate) fn send(&mut self, bytes: &[u8]) -> Result<()> {
        let socket = self.input.get_mut();
        let sent = socket.write_all(bytes).and_then(|()| socket.flush());
        sent.map_err(|error| lost(&self.address, &error))
    }

    /// Reads the reply to the command `name`. An error reply becomes a failure.
    pub(crate) fn reply(&mut self, name: &[u8]) -> Result<Reply> {
        let reply = resp::reply(&mut self.input, 0).map_err(|error| lost(&self.address, &error))?;
        let Reply::Error(text) = reply else {
            return Ok(reply);
        };
        let (address, name) = (&self.address, name.escape_ascii());
        let message = format!("the source {address} refused {name}: {text}");
        if TRANSIENT_ERRORS.iter().any(|start| text.starts_with(start)) {
            return Err(transient(message));
        }
        Err(match text.split(' ').next() {
            Some("MOVED" | "ASK") => Failure::usage(message)
                .advise("a slot of the Redis Cluster has moved: run the command again when no slot is moving"),
            Some("NOAUTH" | "WRONGPASS") => Failure::usage(message).advise(
                "name the user in the URL, and pass its password with --source-password-file",
            ),
            _ => Failure::usage(message),
        })
    }

    pub(crate) fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Reply> {
        let mut bytes = Vec::new();
        resp::put_command(&mut bytes, words);
        self.send(&bytes)?;
        self.reply(words[0].as_ref())
    }

    /// Runs a command whose reply is a string.
    pub(crate) fn text(&mut self, words: &[&str]) -> Result<String> {
        match self.call(words)? {
            Reply::Text(text) => Ok(String::from_utf8_lossy_owned(text)),
            _ => Err(self.unexpected(words[0])),
        }
    }

    pub(crate) fn unexpected(&self, command: &str) -> Failure {
        let address = &self.address;
        Failure::usage(format!(
            "the source {address} sent an unexpected reply to {command}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed() {
        let parse = |url: &str, password: Option<&str>| {
            let secrets = Secrets {
                password: password.map(|text| Password::fixed(text.into())),
                ..Secrets::default()
            };
            let source = Source::new(url, secrets).ok()?;
            let text = |bytes: &Option<Vec<u8>>| {
                bytes.as_deref().unwrap_or(b"-").escape_ascii().to_string()
            };
            let user = text(&source.user);
            let password = text(&source.password.as_ref().map(Password::current));
            Some(format!("{user} {password} {source:?} {:?}", source.db))
        };
        for (url, password, expected) in [
            ("redis://db", None, "- - db:6379 None"),
            ("redis://[::1]/2", None, "- - ::1:6379 Some(2)"),
            ("redis://ada:p%40@[::1]:7/", None, "ada p@ ::1:7 None"),
            ("redis://secret@db:1", None, "- secret db:1 None"),
            ("redis://ada@db:1", Some("file"), "ada file db:1 None"),
        ] {
            assert_eq!(parse(url, password).as_deref(), Some(expected));
        }
        for url in [
            "db:6379",
            "http://db",
            "redis://",
            "redis://db:x",
            "redis://db/x",
        ] {
            assert_eq!(parse(url, None), None, "{url}");
        }
    }
}
