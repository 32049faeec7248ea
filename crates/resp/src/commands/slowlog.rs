//! `SLOWLOG` and its subcommands.

use std::sync::Arc;
use std::time::Duration;

use firn_service::traffic::slow_log::{MAX_WORD_BYTES, SlowRequest};

use crate::commands::CommandResult;
use crate::monitor::redact;
use crate::parse::{Args, integer};
use crate::session::{Session, bad_subcommand, command_error};

/// The name of this protocol in the slow log.
const PROTO: &str = "resp";
/// The most arguments of an entry.
const MAX_ARGS: usize = 32;

/// Adds the command in `row` to the slow log.
#[cold]
pub(crate) fn add(s: &Session, row: u16, args: Args<'_>, has_failed: bool, took: Duration) {
    let shortened = |arg: &[u8]| match arg.get(..MAX_WORD_BYTES) {
        Some(head) if arg.len() > MAX_WORD_BYTES => {
            let more = format!("... ({} more bytes)", arg.len() - MAX_WORD_BYTES);
            [head, more.as_bytes()].concat()
        }
        _ => arg.to_vec(),
    };
    let mut shown = redact::client_args(args, has_failed);
    let mut words: Vec<_> = shown.by_ref().take(MAX_ARGS).map(shortened).collect();
    if shown.next().is_some() {
        let more = args.len() - MAX_ARGS + 1;
        words[MAX_ARGS - 1] = format!("... ({more} more arguments)").into_bytes();
    }
    s.shared.core.store().record_slow(SlowRequest {
        proto: PROTO,
        op: s.shared.names[usize::from(row)],
        code: if has_failed { "error" } else { "ok" },
        took,
        user: s.caller().name().to_owned(),
        address: s.client.address.clone(),
        connection: s.client.name(),
        path: String::new(),
        words,
    });
}

pub(crate) fn slowlog_get(s: &mut Session, args: Args<'_>) -> CommandResult {
    let count = match args.len() {
        2 => 10,
        3 => match integer(args.get(2)) {
            Some(-1) => i64::MAX,
            Some(count) if count >= 0 => count,
            _ => {
                return Err(command_error(
                    "ERR count should be greater than or equal to -1",
                ));
            }
        },
        _ => return Err(bad_subcommand("SLOWLOG", args)),
    };
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let shared = Arc::clone(&s.shared);
    let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    shared.slow_log().with(|entries| {
        s.out.array(entries.len().min(count));
        for entry in entries.iter().take(count) {
            s.out.array(6);
            s.out.int(number(entry.id));
            let request = &entry.request;
            s.out.int(number(entry.at_ms / 1_000));
            s.out.int(number(request.took.as_micros() as u64));
            s.out.array(request.words.len());
            for word in &request.words {
                s.out.bulk(word);
            }
            s.out.bulk(request.address.as_bytes());
            if request.proto == PROTO {
                s.out.bulk(request.connection.as_bytes());
            } else {
                s.out
                    .bulk(format!("{}:{}", request.proto, request.user).as_bytes());
            }
        }
    });
    Ok(())
}

pub(crate) fn slowlog_len(s: &mut Session, _: Args<'_>) -> CommandResult {
    let len = s.shared.slow_log().with(|entries| entries.len());
    s.out.count(len);
    Ok(())
}

pub(crate) fn slowlog_reset(s: &mut Session, _: Args<'_>) -> CommandResult {
    s.shared.slow_log().reset();
    s.out.ok();
    Ok(())
}
