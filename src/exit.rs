//! Exit codes, and the error type that carries one.

use std::io;
use std::process::ExitCode;

use firn_api::code::Code;
use firn_import::error::Cause;
use firn_import::redis::target::{Reason, Refusal};

/// The result type of all commands.
pub(crate) type Result<T> = std::result::Result<T, Failure>;

/// Process exit codes. Scripts rely on these numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    Ok = 0,
    NotFound = 1,
    Usage = 2,
    Unreachable = 3,
    Refused = 4,
    Corruption = 5,
    NodeFailed = 6,
}

/// The exit codes with their descriptions, for the help and the documentation.
pub(crate) const EXIT_CODES: [(Exit, &str); 7] = [
    (Exit::Ok, "success"),
    (
        Exit::NotFound,
        "the key or namespace was not found, a condition failed, or a check produced a warning",
    ),
    (Exit::Usage, "invalid command line, configuration or input"),
    (
        Exit::Unreachable,
        "the server is unreachable or has no leader; a retry may succeed",
    ),
    (
        Exit::Refused,
        "refused: limit, quota, lock, overload, full or failing disk",
    ),
    (Exit::Corruption, "stored data is damaged"),
    (
        Exit::NodeFailed,
        "`serve`: the cluster node failed while running; restart it",
    ),
];

/// A command's error: an exit code, with an optional message and advice.
#[derive(Debug)]
pub(crate) struct Failure {
    exit: Exit,
    message: Option<String>,
    advice: Option<String>,
    /// Classifies a failed request for an import, which decides from it whether to retry, skip or stop.
    reason: Reason,
}

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self {
            exit,
            message: Some(message.into()),
            advice: None,
            reason: Reason::Other,
        }
    }

    /// A failure without a message, for when the exit code or earlier output is enough.
    pub(crate) fn silent(exit: Exit) -> Self {
        Self {
            exit,
            message: None,
            advice: None,
            reason: Reason::Other,
        }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Sets the advice line, which suggests a next step.
    #[must_use]
    pub(crate) fn advise(mut self, advice: impl Into<String>) -> Self {
        self.advice = Some(advice.into());
        self
    }

    /// Prints the failure to stderr.
    pub(crate) fn print(&self) {
        if let Some(message) = &self.message {
            crate::output::warn(format_args!("firn: {message}"));
        }
        // Suggest a fix for file permissions, but not for connection errors: a firewall can cause "permission denied"
        // too.
        if !matches!(self.reason, Reason::Transient)
            && let Some(message) = &self.message
            && let Some(remedy) = firn_server::denied::remedy("this command", message)
        {
            crate::output::warn(format_args!("      {remedy}"));
        }
        if let Some(advice) = &self.advice {
            crate::output::warn(format_args!("      {advice}"));
        }
    }

    /// Prints the failure, and returns the exit code of the process.
    pub(crate) fn report(&self) -> ExitCode {
        self.print();
        ExitCode::from(self.exit as u8)
    }

    /// Whether the store refused the request. `firn bench` counts refusals and continues.
    pub(crate) fn is_refusal(&self) -> bool {
        self.exit == Exit::Refused
    }

    /// Sets the advice line unless the failure already has one.
    #[must_use]
    pub(crate) fn advise_if_unset(self, advice: impl FnOnce() -> String) -> Self {
        match self.advice {
            None => self.advise(advice()),
            Some(_) => self,
        }
    }

    fn with_code(code: u8, message: String) -> Self {
        let exit = EXIT_CODES
            .iter()
            .map(|row| row.0)
            .find(|exit| *exit as u8 == code);
        Self::new(exit.unwrap_or(Exit::Refused), message)
    }
}

impl From<firn_engine::Error> for Failure {
    fn from(error: firn_engine::Error) -> Self {
        use firn_engine::Error as E;
        let message = error.to_string();
        match &error {
            E::InvalidArgument(_) => Self::usage(message),
            E::NamespaceNotFound(_) => Self::new(Exit::NotFound, message)
                .advise("`firn ns list` shows the namespaces, and `firn ns create NAME` creates one"),
            E::ConditionFailed { .. } => Self::new(Exit::NotFound, message),
            E::Corruption { .. } => Self::new(Exit::Corruption, message)
                .advise("run `firn verify --data-dir DIR` to assess the damage, then restore a backup or run `firn \
                    repair`"),
            E::Locked(_) => Self::new(Exit::Refused, message).advise(
                "connect to the server that uses this directory (--server ADDR), or stop that process first",
            ),
            E::DiskFull(_) => Self::new(Exit::Refused, message)
                .advise("delete data or add space; deletes are still accepted"),
            _ => Self::new(Exit::Refused, message),
        }
    }
}

impl From<firn_io::Error> for Failure {
    fn from(error: firn_io::Error) -> Self {
        Self::from(firn_engine::Error::from(error))
    }
}

impl From<firn_client::Error> for Failure {
    fn from(error: firn_client::Error) -> Self {
        let mut failure = Self::with_code(error.exit_code(), error.to_string());
        failure.reason = match (error.code(), error.problem()) {
            (Some(code), _) => reason_of(code),
            (None, Some(problem)) if problem.status == 413 => Reason::Rejected,
            (None, _) if failure.exit == Exit::Unreachable => Reason::Transient,
            (None, _) => Reason::Other,
        };
        if matches!(error.kind, firn_client::ErrorKind::Unreachable) {
            return failure.advise(
                "is the server running? Start one with `firn serve`, select another with --server ADDR, or open a \
                 data directory directly with --data-dir DIR",
            );
        }
        let is_foreign =
            |problem: &firn_api::http::Problem| problem.status == 404 && problem.code.is_empty();
        if error.problem().is_some_and(is_foreign) {
            return failure.advise(
                "this port does not serve FirnDB's native API: it belongs to another program or to a listener for \
                 an older dialect",
            );
        }
        if error.problem().is_some_and(|problem| problem.status == 401) {
            return failure.advise(
                "authenticate with --user NAME and --password-file FILE, or with --token-file FILE; a server's one \
                 password is that of the user default, and the password of the user admin is in the file admin-secret \
                 in the data directory",
            );
        }
        // A message that mentions a URL scheme already suggests the fix.
        if matches!(error.kind, firn_client::ErrorKind::Tls) && !error.detail.contains("http://") {
            return failure.advise(
                "pass the CA certificate for the server with --ca FILE, and a client certificate with --cert FILE \
                 if the server requires one",
            );
        }
        failure
    }
}

impl From<firn_service::error::Error> for Failure {
    fn from(error: firn_service::error::Error) -> Self {
        Self {
            reason: reason_of(error.code),
            ..Self::with_code(error.code.exit_code(), error.detail)
        }
    }
}

fn reason_of(code: Code) -> Reason {
    match code {
        Code::InvalidArgument | Code::WrongType => Reason::Rejected,
        Code::PermissionDenied => Reason::Denied,
        Code::RateLimited | Code::Overloaded | Code::TooManyConnections => Reason::Transient,
        Code::Internal => Reason::Other,
        _ if code.http_status() == 413 => Reason::Rejected,
        _ if code.exit_code() == Exit::Unreachable as u8 => Reason::Transient,
        _ => Reason::Other,
    }
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        let (reason, failure) = (failure.reason, failure.into());
        Self { reason, failure }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        refusal.failure.into()
    }
}

/// Engine errors from `serve` get the same advice as those from commands that open a data directory directly.
impl From<firn_server::serve::ServeError> for Failure {
    fn from(error: firn_server::serve::ServeError) -> Self {
        match error {
            firn_server::serve::ServeError::Engine(error) => Self::from(error),
            other => Self::with_code(other.exit_code(), other.to_string()),
        }
    }
}

impl From<firn_server::config::ConfigError> for Failure {
    fn from(error: firn_server::config::ConfigError) -> Self {
        Self::usage(error.to_string())
    }
}

/// Converts errors on stdin and stdout. A broken pipe (`firn scan | head`) ends the command silently with success.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::silent(Exit::Ok),
            io::ErrorKind::InvalidData => Self::usage(error.to_string()),
            _ => Self::new(Exit::Refused, error.to_string()),
        }
    }
}

impl From<firn_import::error::Failure> for Failure {
    fn from(error: firn_import::error::Failure) -> Self {
        let exit = match error.cause {
            Cause::NotFound => Exit::NotFound,
            Cause::Usage => Exit::Usage,
            Cause::Refused => Exit::Refused,
            Cause::Corruption => Exit::Corruption,
            Cause::Unreachable => Exit::Unreachable,
            Cause::BrokenPipe => Exit::Ok,
            Cause::Callback(code) => Self::with_code(code, String::new()).exit,
        };
        Self {
            message: error.message,
            advice: error.advice,
            ..Self::silent(exit)
        }
    }
}

/// Passes the error of an import callback through the reader, which returns it to the command.
impl From<Failure> for firn_import::error::Failure {
    fn from(failure: Failure) -> Self {
        Self {
            cause: Cause::Callback(failure.exit as u8),
            message: failure.message,
            advice: failure.advice,
        }
    }
}
