//! Authentication by client certificate, and channel permissions.

use firn_service::Caller;
use firn_service::redis::glob;

use crate::clients::Client;
use crate::command::{Channels, Command, CommandHandler};
use crate::parse::Args;
use crate::shared::Shared;

/// The user that the client's certificate names.
pub(crate) fn log_in_by_certificate(shared: &Shared, client: &Client) -> Option<Caller> {
    shared
        .core
        .store()
        .access()
        .log_in_by_name(client.certificate_name.as_deref()?)
}

/// Whether a caller may use the channels among the arguments of a command.
pub(crate) fn may_use_all(caller: &Caller, command: &Command, args: Args<'_>) -> bool {
    let CommandHandler::Channels(channels, _) = command.run else {
        return true;
    };
    let names = args.from(if command.container().is_some() { 2 } else { 1 });
    let max = match channels {
        Channels::Name => 1,
        Channels::Names | Channels::Patterns => usize::MAX,
    };
    let mut names = names.iter().take(max);
    names.all(|name| may_use(caller, name, channels == Channels::Patterns))
}

/// Whether a caller may use a channel, or subscribe to a pattern.
pub(crate) fn may_use(caller: &Caller, name: &[u8], is_pattern: bool) -> bool {
    let Some(user) = caller.user().filter(|_| !caller.has_all_channels()) else {
        return true;
    };
    let is_match = |allowed: &String| {
        if is_pattern {
            allowed == "*" || allowed.as_bytes() == name
        } else {
            glob::matches(allowed.as_bytes(), name)
        }
    };
    user.channels.iter().any(is_match)
}
