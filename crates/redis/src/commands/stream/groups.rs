//! Consumer groups: each entry is delivered to one consumer of a group, which acknowledges it after processing.

use firn_kv::storage::stream::group::{ConsumerGroup, Pending};
use firn_kv::storage::stream::id::Id;
use firn_kv::storage::stream::{Entry, Stream, size_of_fields};

use crate::commands::reply_limit::RepeatLimit;
use crate::commands::stream::entries::{ReadOptions, write_streams};
use crate::commands::stream::{size_of_entries, write_entries};
use crate::context::Context;
use crate::error::{CommandError, CommandResult, SYNTAX, command_error, command_error_with};
use crate::pubsub::event::notify;
use crate::reply::{Proto, ReplyBuffer};
use crate::syntax::args::{Args, int};

/// The default `COUNT` of `XAUTOCLAIM`.
const DEFAULT_CLAIM_COUNT: u64 = 100;
/// `XAUTOCLAIM` examines at most this many times `COUNT` entries.
const CLAIM_ATTEMPTS_FACTOR: u64 = 10;

/// A read that finds no entries resets its consumer's idle time only if that time has reached this many milliseconds,
/// because each reset costs a write.
const SEEN_INTERVAL_MS: u64 = 5_000;

/// Updates a consumer's timestamps, creating the consumer if needed.
fn touch_consumer(
    s: &mut Context,
    stream: &Stream,
    group: &mut ConsumerGroup,
    name: &[u8],
    is_active: bool,
) -> CommandResult {
    let (consumer, is_new) = stream.consumer_mut(s, group, name)?;
    consumer.seen_ms = s.time_ms();
    if is_active {
        consumer.active_ms = Some(consumer.seen_ms);
    }
    if is_new {
        s.event(notify::STREAM, "xgroup-createconsumer", &stream.rows.0.key);
    }
    Ok(())
}

/// Whether a consumer exists, and its idle time is below [`SEEN_INTERVAL_MS`].
fn was_seen_recently(
    s: &mut Context,
    stream: &Stream,
    group: &ConsumerGroup,
    name: &[u8],
) -> Result<bool, CommandError> {
    let Some(consumer) = stream.consumer(s, group, name)? else {
        return Ok(false);
    };
    Ok(s.time_ms().saturating_sub(consumer.seen_ms) < SEEN_INTERVAL_MS)
}

/// Writes a group and the metadata of its stream.
fn store(s: &mut Context, stream: &mut Stream, group: &mut ConsumerGroup) -> CommandResult {
    stream.save_group(s, group)?;
    stream.store(s)
}

fn no_group(key: &[u8], group: &[u8], extra: &str) -> CommandError {
    command_error_with(format!(
        "NOGROUP No such key '{}' or consumer group '{}'{extra}",
        String::from_utf8_lossy(key),
        String::from_utf8_lossy(group)
    ))
}

/// Loads a stream and one of its groups, or fails with `NOGROUP`.
fn fetch(
    s: &mut Context,
    key: &[u8],
    name: &[u8],
    extra: &str,
) -> Result<(Stream, ConsumerGroup), CommandError> {
    let missing = || no_group(key, name, extra);
    let stream = Stream::fetch(s, key)?.ok_or_else(missing)?;
    let group = stream.group(s, name)?.ok_or_else(missing)?;
    Ok((stream, group))
}

// ---- XGROUP -------------------------------------------------------------------------------------

/// Parses `MKSTREAM` and `ENTRIESREAD` for `XGROUP CREATE` and `XGROUP SETID`.
fn group_options(
    args: Args<'_>,
    allows_mkstream: bool,
) -> Result<(bool, Option<u64>), CommandError> {
    let mut mkstream = false;
    let mut read = None;
    let mut at = 5;
    while at < args.len() {
        match args.get(at).to_ascii_lowercase().as_slice() {
            b"mkstream" if allows_mkstream => mkstream = true,
            b"entriesread" if at + 1 < args.len() => {
                at += 1;
                let count = int(args.get(at))?;
                if count < -1 {
                    return Err(command_error(
                        "ERR value for ENTRIESREAD must be positive or -1",
                    ));
                }
                read = u64::try_from(count).ok();
            }
            _ => return Err(SYNTAX),
        }
        at += 1;
    }
    Ok((mkstream, read))
}

const NEEDS_STREAM: CommandError = command_error(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.",
);

fn parse_last_id(text: &[u8], stream: &Stream) -> Result<Id, CommandError> {
    match text {
        b"$" => Ok(stream.last),
        text => Id::parse(text, 0),
    }
}

/// Limits `ENTRIESREAD` to the entries that were ever added.
fn entries_read(given: Option<u64>, stream: &Stream) -> Option<u64> {
    given.map(|read| read.min(stream.added))
}

pub(crate) fn create(s: &mut Context, args: Args<'_>) -> CommandResult {
    let (mkstream, read) = group_options(args, true)?;
    let stream = Stream::fetch(s, args.get(2))?;
    let mut stream = stream
        .or(mkstream.then(|| Stream::new(args.get(2))))
        .ok_or(NEEDS_STREAM)?;
    let last = parse_last_id(args.get(4), &stream)?;
    if stream.group(s, args.get(3))?.is_some() {
        return Err(command_error(
            "BUSYGROUP Consumer Group name already exists",
        ));
    }
    let mut group = ConsumerGroup::new(args.get(3), last, entries_read(read, &stream));
    store(s, &mut stream, &mut group)?;
    s.event(notify::STREAM, "xgroup-create", args.get(2));
    s.out.ok();
    Ok(())
}

fn fetch_for_group(
    s: &mut Context,
    args: Args<'_>,
) -> Result<(Stream, ConsumerGroup), CommandError> {
    let stream = Stream::fetch(s, args.get(2))?.ok_or(NEEDS_STREAM)?;
    let group = stream.group(s, args.get(3))?.ok_or_else(|| {
        command_error_with(format!(
            "NOGROUP No such consumer group '{}' for key name '{}'",
            String::from_utf8_lossy(args.get(3)),
            String::from_utf8_lossy(args.get(2))
        ))
    })?;
    Ok((stream, group))
}

pub(crate) fn setid(s: &mut Context, args: Args<'_>) -> CommandResult {
    let (_, read) = group_options(args, false)?;
    let (mut stream, mut group) = fetch_for_group(s, args)?;
    group.last = match args.get(4) {
        text @ (b"-" | b"+") => Id::start(text)?,
        text => parse_last_id(text, &stream)?,
    };
    group.read = entries_read(read, &stream);
    store(s, &mut stream, &mut group)?;
    s.event(notify::STREAM, "xgroup-setid", args.get(2));
    s.out.ok();
    Ok(())
}

pub(crate) fn destroy(s: &mut Context, args: Args<'_>) -> CommandResult {
    let mut stream = Stream::fetch(s, args.get(2))?.ok_or(NEEDS_STREAM)?;
    let exists = stream.group(s, args.get(3))?.is_some();
    if exists {
        stream.remove_group(s, args.get(3))?;
        stream.store(s)?;
        s.event(notify::STREAM, "xgroup-destroy", args.get(2));
    }
    s.out.int(i64::from(exists));
    Ok(())
}

pub(crate) fn create_consumer(s: &mut Context, args: Args<'_>) -> CommandResult {
    let (mut stream, mut group) = fetch_for_group(s, args)?;
    let is_new = stream.consumer(s, &group, args.get(4))?.is_none();
    if is_new {
        touch_consumer(s, &stream, &mut group, args.get(4), false)?;
        store(s, &mut stream, &mut group)?;
    }
    s.out.int(i64::from(is_new));
    Ok(())
}

pub(crate) fn delete_consumer(s: &mut Context, args: Args<'_>) -> CommandResult {
    let (mut stream, mut group) = fetch_for_group(s, args)?;
    let mut pending = 0;
    if stream.consumer(s, &group, args.get(4))?.is_some() {
        pending = stream.remove_consumer(s, &mut group, args.get(4))?;
        store(s, &mut stream, &mut group)?;
        s.event(notify::STREAM, "xgroup-delconsumer", args.get(2));
    }
    s.out.count(pending);
    Ok(())
}

// ---- read and acknowledge -----------------------------------------------------------------------

/// Delivers up to `count` of a consumer's pending entries after `after` again. Deleted ones have no fields.
fn redeliver(
    s: &mut Context,
    stream: &mut Stream,
    group: &mut ConsumerGroup,
    consumer: &[u8],
    after: Id,
    count: u64,
) -> Result<Vec<Entry>, CommandError> {
    let ids = stream.consumer_pending_ids(s, group, consumer, after.next(), Id::MAX, count)?;
    let mut entries = Vec::new();
    let now = s.time_ms();
    // Filter again, because `Id::next` saturates: if `after` is the greatest ID, the range includes `after` itself.
    for id in ids.into_iter().filter(|id| *id > after) {
        let fields = stream.get(s, id)?;
        if fields.is_some()
            && let Some(old) = stream.pending(s, group, id)?
        {
            let new = Pending {
                consumer: consumer.to_vec(),
                delivered_ms: now,
                delivery_count: old.delivery_count.saturating_add(1),
            };
            stream.put_pending(s, group, id, Some(&old), &new)?;
        }
        entries.push((id, fields.unwrap_or_default()));
    }
    Ok(entries)
}

pub(crate) fn xreadgroup(s: &mut Context, args: Args<'_>) -> CommandResult {
    let options = ReadOptions::read(args, true)?;
    let Some((name, consumer)) = options.group else {
        return Err(SYNTAX);
    };
    options.declare_wait(s, args);
    let mut found = Vec::new();
    let mut limit = RepeatLimit::new(s, options.streams.iter().map(|(key, _)| key));
    for (key, after) in &options.streams {
        let extra = " in XREADGROUP with GROUP option";
        let (mut stream, mut group) = fetch(s, key, name, extra)?;
        if let Some((wait, at_ms)) = s.wait.as_mut().zip(stream.expires_at_ms()) {
            wait.ends_at_ms = Some(
                wait.ends_at_ms
                    .map_or(at_ms, |first_ms| first_ms.min(at_ms)),
            );
        }
        if let b"$" | b"+" = *after {
            let id = char::from(after[0]);
            return Err(command_error_with(format!(
                "ERR The {id} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. The {id} ID would just return an empty result set.",
            )));
        }
        if *after != b">" {
            let after = Id::parse(after, 0)?;
            touch_consumer(s, &stream, &mut group, consumer, false)?;
            let entries = redeliver(s, &mut stream, &mut group, consumer, after, options.count)?;
            limit.add(size_of_entries(&entries))?;
            store(s, &mut stream, &mut group)?;
            found.push((*key, entries));
            continue;
        }
        let entries = if group.last < stream.last {
            stream.range(s, (group.last.next(), Id::MAX), false, options.count)?
        } else {
            Vec::new()
        };
        if entries.is_empty() && was_seen_recently(s, &stream, &group, consumer)? {
            continue;
        }
        let is_active = !entries.is_empty() && !options.no_ack;
        touch_consumer(s, &stream, &mut group, consumer, is_active)?;
        let pending = Pending {
            consumer: consumer.to_vec(),
            delivered_ms: s.time_ms(),
            delivery_count: 1,
        };
        for (id, _) in &entries {
            group.advance(&stream, *id);
            if !options.no_ack {
                let old = stream.pending(s, &group, *id)?;
                stream.put_pending(s, &mut group, *id, old.as_ref(), &pending)?;
            }
        }
        store(s, &mut stream, &mut group)?;
        if !entries.is_empty() {
            found.push((*key, entries));
        }
    }
    let is_v3 = s.out.proto == Proto::V3;
    write_streams(s, &found, is_v3);
    Ok(())
}

pub(crate) fn xack(s: &mut Context, args: Args<'_>) -> CommandResult {
    let mut done = 0;
    if let Some(mut stream) = Stream::fetch(s, args.get(1))?
        && let Some(mut group) = stream.group(s, args.get(2))?
    {
        for id in Id::parse_all(args.from(3).iter())? {
            done += i64::from(stream.acknowledge(s, &mut group, id)?);
        }
        if done > 0 {
            store(s, &mut stream, &mut group)?;
        }
    }
    s.out.int(done);
    Ok(())
}

fn summary(s: &mut Context, stream: &Stream, group: &ConsumerGroup) -> CommandResult {
    s.out.array(4);
    let Some((first, last)) = stream.pending_bounds(s, group)? else {
        s.out.int(0);
        s.out.null();
        s.out.null();
        s.out.null_array();
        return Ok(());
    };
    let mut consumers = stream.consumers(s, group)?;
    consumers.retain(|_, consumer| consumer.pending > 0);
    s.out.number(consumers.values().map(|c| c.pending).sum());
    s.out.bulk(&first.text());
    s.out.bulk(&last.text());
    s.out.array(consumers.len());
    for (name, consumer) in &consumers {
        s.out.array(2);
        s.out.bulk(name);
        s.out.bulk(consumer.pending.to_string().as_bytes());
    }
    Ok(())
}

pub(crate) fn xpending(s: &mut Context, args: Args<'_>) -> CommandResult {
    let mut at = 3;
    let mut idle = 0;
    if args.get(3).eq_ignore_ascii_case(b"idle") {
        idle = int(args.get(4))?.max(0) as u64;
        at = 5;
    }
    let range = args.from(at);
    if args.len() > 3 && !(3..=4).contains(&range.len()) {
        return Err(SYNTAX);
    }
    let wanted = match args.len() {
        3 => None,
        _ => Some((
            Id::start(range.get(0))?,
            Id::end(range.get(1))?,
            int(range.get(2))?.max(0) as u64,
        )),
    };
    let key = args.get(1);
    let name = args.get(2);
    let stream = Stream::view(s, key)?.ok_or_else(|| no_group(key, name, ""))?;
    let group = stream
        .group(s, name)?
        .ok_or_else(|| no_group(key, name, ""))?;
    let Some((from, to, count)) = wanted else {
        return summary(s, &stream, &group);
    };
    let now = s.time_ms();
    s.write_items(ReplyBuffer::array, |s, items| {
        let mut left = count;
        let visit = |id: Id, pending: Pending| {
            let idle_ms = now.saturating_sub(pending.delivered_ms);
            if left > 0 && idle_ms >= idle {
                left -= 1;
                items.push(pending.consumer.len(), |out| {
                    out.array(4);
                    out.bulk(&id.text());
                    out.bulk(&pending.consumer);
                    out.number(idle_ms);
                    out.number(pending.delivery_count);
                })?;
            }
            Ok(left > 0)
        };
        match range.len() {
            3 => stream.each_pending(s, &group, (from, to), visit),
            _ => stream.each_consumer_pending(s, &group, range.get(3), (from, to), count, visit),
        }
    })
}

// ---- claim --------------------------------------------------------------------------------------

pub(crate) fn xclaim(s: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(1);
    let name = args.get(2);
    let consumer = args.get(3);
    let (mut stream, mut group) = fetch(s, key, name, "")?;
    let idle = int(args.get(4))
        .map_err(|_| command_error("ERR Invalid min-idle-time argument for XCLAIM"))?;
    let idle = idle.max(0) as u64;
    let mut ids = Vec::new();
    let mut at = 5;
    while at < args.len() {
        match Id::parse(args.get(at), 0) {
            Ok(id) => ids.push(id),
            Err(_) => break,
        }
        at += 1;
    }
    let now = s.time_ms();
    let mut delivered = now;
    let mut retry_count = None;
    let mut forces = false;
    let mut only_ids = false;
    while at < args.len() {
        let option = args.get(at).to_ascii_lowercase();
        let value = args.get(at + 1);
        let has_value = at + 1 < args.len();
        let number = |name: &str| {
            int(value).map_err(|_| {
                command_error_with(format!("ERR Invalid {name} option argument for XCLAIM"))
            })
        };
        // A time before 1970 or in the future means now.
        let time = |ms: i64| u64::try_from(ms).map_or(now, |ms| ms.min(now));
        match option.as_slice() {
            b"force" => forces = true,
            b"justid" => only_ids = true,
            b"idle" if has_value => delivered = time((now as i64).saturating_sub(number("IDLE")?)),
            b"time" if has_value => {
                let wall_ms = u64::try_from(number("TIME")?);
                delivered = wall_ms.map_or(now, |ms| s.lead().to_store(ms).min(now));
            }
            b"retrycount" if has_value => retry_count = u64::try_from(number("RETRYCOUNT")?).ok(),
            b"lastid" if has_value => group.last = group.last.max(Id::parse(value, 0)?),
            _ => {
                let other = String::from_utf8_lossy(args.get(at));
                return Err(command_error_with(format!(
                    "ERR Unrecognized XCLAIM option '{other}'"
                )));
            }
        }
        at += if matches!(option.as_slice(), b"force" | b"justid") {
            1
        } else {
            2
        };
    }
    let mut found = Vec::new();
    let mut limit = RepeatLimit::new(s, ids.iter());
    touch_consumer(s, &stream, &mut group, consumer, false)?;
    for &id in &ids {
        let Some(fields) = stream.get(s, id)? else {
            // The entry was deleted, so drop it from the pending list.
            stream.acknowledge(s, &mut group, id)?;
            continue;
        };
        let old = stream.pending(s, &group, id)?;
        let before = match &old {
            None if !forces => continue,
            Some(old) if now.saturating_sub(old.delivered_ms) < idle => continue,
            Some(old) => old.delivery_count,
            None => 1,
        };
        let pending = Pending {
            consumer: consumer.to_vec(),
            delivered_ms: delivered,
            delivery_count: retry_count.unwrap_or(before.saturating_add(u64::from(!only_ids))),
        };
        stream.put_pending(s, &mut group, id, old.as_ref(), &pending)?;
        limit.add(size_of_fields(&fields))?;
        found.push((id, fields));
    }
    touch_consumer(s, &stream, &mut group, consumer, !found.is_empty())?;
    store(s, &mut stream, &mut group)?;
    write_claimed(s, &found, only_ids);
    Ok(())
}

fn write_claimed(s: &mut Context, found: &[Entry], only_ids: bool) {
    if !only_ids {
        return write_entries(s, found);
    }
    s.out.array(found.len());
    found.iter().for_each(|(id, _)| s.out.bulk(&id.text()));
}

pub(crate) fn xautoclaim(s: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(1);
    let name = args.get(2);
    let consumer = args.get(3);
    let idle = int(args.get(4))
        .map_err(|_| command_error("ERR Invalid min-idle-time argument for XAUTOCLAIM"))?;
    let idle = idle.max(0) as u64;
    let from = Id::start(args.get(5))?;
    let mut count = DEFAULT_CLAIM_COUNT;
    let mut only_ids = false;
    let mut at = 6;
    while at < args.len() {
        match args.get(at).to_ascii_lowercase().as_slice() {
            b"justid" => only_ids = true,
            b"count" if at + 1 < args.len() => {
                at += 1;
                let given = int(args.get(at))
                    .ok()
                    .filter(|n| (1..=i64::MAX / 16).contains(n));
                count = given.ok_or(command_error("ERR COUNT must be > 0"))? as u64;
            }
            _ => return Err(SYNTAX),
        }
        at += 1;
    }
    let (mut stream, mut group) = fetch(s, key, name, "")?;
    touch_consumer(s, &stream, &mut group, consumer, false)?;
    let now = s.time_ms();
    let mut attempts = count.saturating_mul(CLAIM_ATTEMPTS_FACTOR);
    let memory = s.memory();
    let mut found = Vec::new();
    let mut deleted = Vec::new();
    let mut next = Some(from);
    while let Some(from) = next.filter(|_| attempts > 0 && count > 0) {
        // Collect the entries that are idle or may have been deleted. Either kind counts towards `COUNT`.
        let mut candidates = Vec::new();
        next = None;
        stream.each_pending(s, &group, (from, Id::MAX), |id, pending| {
            if attempts == 0 || candidates.len() as u64 == count {
                next = Some(id);
                return Ok(false);
            }
            attempts -= 1;
            let is_idle = now.saturating_sub(pending.delivered_ms) >= idle;
            if is_idle || stream.len == 0 || id < stream.first || id <= stream.max_deleted {
                memory.add_element(pending.consumer.len())?;
                candidates.push((id, pending, is_idle));
            }
            Ok(true)
        })?;
        for (id, old, is_idle) in candidates {
            if !is_idle && stream.has(s, id)? {
                continue;
            }
            count -= 1;
            let Some(fields) = stream.get(s, id)? else {
                stream.remove_pending(s, &mut group, id, &old.consumer)?;
                deleted.push(id);
                continue;
            };
            let pending = Pending {
                consumer: consumer.to_vec(),
                delivered_ms: now,
                delivery_count: old.delivery_count.saturating_add(u64::from(!only_ids)),
            };
            stream.put_pending(s, &mut group, id, Some(&old), &pending)?;
            found.push((id, fields));
        }
    }
    touch_consumer(s, &stream, &mut group, consumer, !found.is_empty())?;
    store(s, &mut stream, &mut group)?;
    s.out.array(3);
    s.out.bulk(next.unwrap_or(Id::ZERO).to_string().as_bytes());
    write_claimed(s, &found, only_ids);
    s.out.array(deleted.len());
    deleted.iter().for_each(|id| s.out.bulk(&id.text()));
    Ok(())
}
