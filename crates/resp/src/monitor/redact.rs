//! Hides passwords and tokens in the commands that `MONITOR`, `SLOWLOG` and error messages echo.

use firn_service::access::secret::is_token;
use firn_service::redis::table::COMMANDS;

use crate::parse::Args;

/// Shown in place of a secret.
pub(crate) const REDACTED: &[u8] = b"(redacted)";

fn is_any(arg: &[u8], words: &[&str]) -> bool {
    let mut words = words.iter();
    words.any(|word| arg.eq_ignore_ascii_case(word.as_bytes()))
}

/// Returns the first `shown` arguments with access tokens redacted, then one placeholder for any remaining arguments.
fn redact_after(args: Args<'_>, shown: usize) -> impl Iterator<Item = &[u8]> {
    let head = args.iter().take(shown);
    head.map(|arg| if is_token(arg) { REDACTED } else { arg })
        .chain((shown < args.len()).then_some(REDACTED))
}

/// The number of arguments up to and including the first keyword that a password follows.
fn until_keyword(args: Args<'_>) -> usize {
    let keywords = ["auth", "auth2", "setuser", "requirepass", "masterauth"];
    let keyword = args.iter().position(|arg| is_any(arg, &keywords));
    keyword.map_or(args.len(), |at| at + 1)
}

/// The arguments of a command that a client ran.
pub(crate) fn client_args(args: Args<'_>, has_failed: bool) -> impl Iterator<Item = &[u8]> {
    let name = args.get(0);
    let shown = match () {
        () if is_any(name, &["auth", "hello", "acl"]) => 1,
        // FirnDB's `CONFIG` parameters hold no secrets, but a rejected command may contain a Redis password.
        () if has_failed && is_any(name, &["config"]) => 1,
        // `COMMAND GETKEYS` carries another command.
        () if is_any(name, &["command"]) => until_keyword(args),
        () => args.len(),
    };
    redact_after(args, shown)
}

/// The redacted arguments of a command that a script called. If scripts cannot run the command, only its name is shown.
pub(crate) fn script_args(args: Args<'_>) -> impl Iterator<Item = &[u8]> {
    let is_runnable = COMMANDS.row_of(args).is_some()
        || is_any(
            args.get(0),
            &["ping", "echo", "time", "publish", "spublish"],
        );
    redact_after(args, if is_runnable { args.len() } else { 1 })
}

/// The arguments of an unknown command. If the server has users, any of them may belong to a mistyped `AUTH`.
pub(crate) fn unknown_command_args(args: Args<'_>, has_users: bool) -> impl Iterator<Item = &[u8]> {
    redact_after(args, if has_users { 1 } else { until_keyword(args) })
}
