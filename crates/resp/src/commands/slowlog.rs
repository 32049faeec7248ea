//! `SLOWLOG` and its subcommands.

use std::sync::Arc;

use crate::commands::CommandResult;
use crate::parse::{Args, integer};
use crate::session::{Session, bad_subcommand, command_error};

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
    shared.slow_log.with(|entries| {
        s.out.array(entries.len().min(count));
        for entry in entries.iter().take(count) {
            s.out.array(6);
            s.out.int(number(entry.id));
            s.out.int(number(entry.at));
            s.out.int(number(entry.micros));
            s.out.array(entry.args.len());
            for arg in &entry.args {
                s.out.bulk(arg);
            }
            s.out.bulk(entry.address.as_bytes());
            s.out.bulk(entry.name.as_bytes());
        }
    });
    Ok(())
}

pub(crate) fn slowlog_len(s: &mut Session, _: Args<'_>) -> CommandResult {
    let len = s.shared.slow_log.with(|entries| entries.len());
    s.out.count(len);
    Ok(())
}

pub(crate) fn slowlog_reset(s: &mut Session, _: Args<'_>) -> CommandResult {
    s.shared.slow_log.reset();
    s.out.ok();
    Ok(())
}
