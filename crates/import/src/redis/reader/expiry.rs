//! Finds exact expiry times on a server that has `PTTL` but not `PEXPIRETIME`.
//!
//! `PTTL` is relative to the millisecond in which the server ran it. So each group of `PTTL`s is pipelined between two
//! reads of the server's clock. If both reads show the same millisecond T, then a key expires at exactly T + TTL. If
//! they differ, the group's keys are asked for again.

use crate::error::Result;
use crate::redis::info::Info;
use crate::redis::reader::node::{Fetched, Node, SourceClock};
use crate::redis::resp::{self, Reply};

/// The number of `PTTL`s between two readings of the clock.
const KEYS_PER_READING: usize = 16;
/// After this many round trips, the remaining keys keep a time that may be slightly early.
const MAX_ROUND_TRIPS: usize = 8;
const MICROS_PER_MS: u64 = 1_000;
const MS_PER_SECOND: u64 = 1_000;

/// The time in a reply to `TIME` or `INFO server`, in Unix milliseconds.
fn time_ms(reply: Option<Reply>) -> Option<u64> {
    match reply? {
        Reply::Array(words) => {
            let seconds: u64 = words.first()?.parse()?;
            let micros: u64 = words.get(1)?.parse()?;
            Some(seconds * MS_PER_SECOND + micros / MICROS_PER_MS)
        }
        Reply::Text(text) => {
            let info = Info(String::from_utf8_lossy_owned(text));
            Some(info.number("server_time_usec")? / MICROS_PER_MS)
        }
        _ => None,
    }
}

/// Replaces the expiry times that were computed with this machine's clock, if the server shows its own.
pub(super) fn make_exact(node: &mut Node, keys: &[Vec<u8>], values: &mut [Fetched]) -> Result<()> {
    let read_clock: &[&str] = match node.clock_for_ttls {
        Some(SourceClock::Time) => &["TIME"],
        Some(SourceClock::Info) => &["INFO", "server"],
        None => return Ok(()),
    };
    let mut inexact = Vec::new();
    for (key, value) in keys.iter().zip(values) {
        if let Fetched::Value {
            expires_at_ms: Some(at_ms),
            ..
        } = value
        {
            inexact.push((key, at_ms));
        }
    }
    for _ in 0..MAX_ROUND_TRIPS {
        if inexact.is_empty() {
            break;
        }
        let mut requests = Vec::new();
        resp::put_command(&mut requests, read_clock);
        for group in inexact.chunks(KEYS_PER_READING) {
            for (key, _) in group {
                resp::put_command(&mut requests, &[&b"PTTL"[..], key]);
            }
            resp::put_command(&mut requests, read_clock);
        }
        let count = 1 + inexact.len() + inexact.len().div_ceil(KEYS_PER_READING);
        let mut replies = node.round_trip(&requests, count)?.into_iter();
        let mut before = time_ms(replies.next());
        let mut asked = std::mem::take(&mut inexact).into_iter();
        while asked.len() > 0 {
            let group = Vec::from_iter(asked.by_ref().take(KEYS_PER_READING));
            let ttls = Vec::from_iter(replies.by_ref().take(group.len()));
            let after = time_ms(replies.next());
            for ((key, at_ms), ttl) in group.into_iter().zip(ttls) {
                if let (Some(now_ms), Reply::Integer(ttl @ 0..)) = (before, ttl) {
                    *at_ms = now_ms + ttl.unsigned_abs();
                    if before != after {
                        inexact.push((key, at_ms));
                    }
                }
            }
            before = after;
        }
    }
    Ok(())
}
