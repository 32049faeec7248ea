//! The commands of the Sentinel listener. None of them reads or writes data.

use std::fmt::Write as _;
use std::sync::LazyLock;

use crate::command::{Command, CommandHandler, Table};
use crate::commands::info;
use crate::parse::Args;
use crate::session::{Session, command_error, command_error_with};
use crate::view::View;
use crate::wait::SessionResult;
use crate::{pubsub, table};

/// The commands that are the same as on the listener for data, besides `COMMAND` and `SENTINEL`.
const COMMON: [&str; 17] = [
    "auth",
    "hello",
    "ping",
    "quit",
    "reset",
    "unsubscribe",
    "punsubscribe",
    "acl",
    "acl|whoami",
    "client",
    "client|id",
    "client|getname",
    "client|setname",
    "client|setinfo",
    "client|info",
    "client|list",
    "client|kill",
];

/// The sections of `INFO` that are the same as on the listener for data.
const INFO_SECTIONS: [&str; 3] = ["server", "clients", "cpu"];

/// The limit of a connection's subscriptions. It is low, because a client may be anonymous.
const MAX_SUBSCRIPTIONS: usize = 64;

/// All commands of the Sentinel listener.
pub(super) static COMMANDS: LazyLock<Table> = LazyLock::new(|| {
    let rows = table::COMMANDS.rows.iter();
    let rows = rows.filter_map(|command| Some(command.with(handler_of(command)?)));
    Table::new(Vec::leak(rows.collect()))
});

fn handler_of(command: &Command) -> Option<CommandHandler> {
    let own: fn(&mut Session, Args<'_>) -> SessionResult = match command.name {
        "info" => sentinel_info,
        "role" => role,
        "publish" => publish,
        // These check no permission for channels, because only the Sentinel's own events are published here.
        "subscribe" => subscribe,
        "psubscribe" => psubscribe,
        name => {
            let container = command.container().unwrap_or(name);
            let is_common = COMMON.contains(&name) || matches!(container, "command" | "sentinel");
            return is_common.then_some(command.run);
        }
    };
    Some(CommandHandler::Session(own))
}

fn role(s: &mut Session, _: Args<'_>) -> SessionResult {
    let name = s.shared.sentinel_name.clone();
    s.out.array(2);
    s.out.bulk(b"sentinel");
    s.out.array(1);
    s.out.bulk(name.as_bytes());
    Ok(())
}

fn publish(_: &mut Session, _: Args<'_>) -> SessionResult {
    let message =
        "ERR This is a Sentinel, which carries no messages of clients. Publish at the master";
    Err(command_error(message).into())
}

fn check_subscriptions(s: &Session, args: Args<'_>) -> SessionResult {
    let existing = s.subscriptions.channels.len() + s.subscriptions.patterns.len();
    if existing + args.from(1).len() <= MAX_SUBSCRIPTIONS {
        return Ok(());
    }
    let message = format!(
        "ERR a connection to a Sentinel can have at most {MAX_SUBSCRIPTIONS} subscriptions"
    );
    Err(command_error_with(message).into())
}

fn subscribe(s: &mut Session, args: Args<'_>) -> SessionResult {
    check_subscriptions(s, args)?;
    Ok(pubsub::subscribe(s, args)?)
}

fn psubscribe(s: &mut Session, args: Args<'_>) -> SessionResult {
    check_subscriptions(s, args)?;
    Ok(pubsub::psubscribe(s, args)?)
}

fn sentinel_info(s: &mut Session, args: Args<'_>) -> SessionResult {
    let names = args.from(1);
    let has = |name: &str| {
        let mut names = names.iter();
        names.any(|given| given.eq_ignore_ascii_case(name.as_bytes()))
    };
    let wants_all = args.len() == 1 || has("default") || has("all") || has("everything");
    let mut page = info::sections(s, |name| {
        INFO_SECTIONS.contains(&name) && (wants_all || has(name))
    });
    if wants_all || has("sentinel") {
        if !page.is_empty() {
            page.push_str("\r\n");
        }
        let view = View::of(&s.shared, Some(&s.client));
        let master = view.master().unwrap_or(&view.own);
        let status = if view.has_quorum { "ok" } else { "odown" };
        let _ = write!(
            page,
            "# Sentinel\r\nsentinel_masters:1\r\nsentinel_tilt:0\r\n\
             master0:name={},status={status},address={}:{},slaves={},sentinels={}\r\n",
            s.shared.sentinel_name,
            master.host,
            master.port,
            view.others.len(),
            view.other_sentinels.len() + 1,
        );
    }
    s.out.verbatim(&page);
    Ok(())
}
