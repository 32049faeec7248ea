//! `XINFO`: introspection of streams, groups and consumers.

use firn_kv::storage::stream::Stream;
use firn_kv::storage::stream::group::ConsumerGroup;
use firn_kv::storage::stream::id::Id;

use crate::commands::stream::{write_entry, write_range};
use crate::context::Context;
use crate::error::{CommandError, CommandResult, SYNTAX, command_error, command_error_with};
use crate::syntax::args::{Args, int};

/// The entries in a node of Redis's radix tree, from which its reported size is derived.
const ENTRIES_PER_NODE: u64 = 100;

fn view(s: &mut Context, key: &[u8]) -> Result<Stream, CommandError> {
    Stream::view(s, key)?.ok_or(command_error("ERR no such key"))
}

fn write_head(s: &mut Context, stream: &Stream) {
    let number = |s: &mut Context, name: &[u8], value: u64| {
        s.out.bulk(name);
        s.out.number(value);
    };
    let id = |s: &mut Context, name: &[u8], id: Id| {
        s.out.bulk(name);
        s.out.bulk(&id.text());
    };
    number(s, b"length", stream.len);
    // FirnDB has no radix tree. These two values are derived from the length, for compatibility.
    number(s, b"radix-tree-keys", stream.len.div_ceil(ENTRIES_PER_NODE));
    number(
        s,
        b"radix-tree-nodes",
        stream.len.div_ceil(ENTRIES_PER_NODE) + 1,
    );
    id(s, b"last-generated-id", stream.last);
    id(s, b"max-deleted-entry-id", stream.max_deleted);
    number(s, b"entries-added", stream.added);
    id(
        s,
        b"recorded-first-entry-id",
        if stream.len == 0 {
            Id::ZERO
        } else {
            stream.first
        },
    );
}

fn write_number_or_null(s: &mut Context, value: Option<u64>) {
    match value {
        Some(value) => s.out.number(value),
        None => s.out.null(),
    }
}

pub(crate) fn stream(s: &mut Context, args: Args<'_>) -> CommandResult {
    let mut full = None;
    if args.len() > 3 {
        let count = match args.len() {
            4 => 10,
            6 if args.get(4).eq_ignore_ascii_case(b"count") => int(args.get(5))?.max(0),
            _ => return Err(SYNTAX),
        };
        if !args.get(3).eq_ignore_ascii_case(b"full") {
            return Err(SYNTAX);
        }
        full = Some(if count == 0 { u64::MAX } else { count as u64 });
    }
    let stream = view(s, args.get(2))?;
    let groups = stream.groups(s)?;
    let Some(max) = full else {
        s.out.map(10);
        write_head(s, &stream);
        s.out.bulk(b"groups");
        s.out.count(groups.len());
        for (name, reverse) in [(&b"first-entry"[..], false), (b"last-entry", true)] {
            s.out.bulk(name);
            let entry = stream.range(s, (Id::ZERO, Id::MAX), reverse, 1)?;
            match entry.first() {
                Some(entry) => write_entry(s, entry),
                None => s.out.null(),
            }
        }
        return Ok(());
    };
    s.out.map(9);
    write_head(s, &stream);
    s.out.bulk(b"entries");
    write_range(s, &stream, (Id::ZERO, Id::MAX), false, max, false)?;
    s.out.bulk(b"groups");
    s.out.array(groups.len());
    for group in &groups {
        write_group_in_full(s, &stream, group, max)?;
        s.charge_replies()?;
    }
    Ok(())
}

fn write_group_in_full(
    s: &mut Context,
    stream: &Stream,
    group: &ConsumerGroup,
    max: u64,
) -> CommandResult {
    let all = (Id::ZERO, Id::MAX);
    let mut pending = Vec::new();
    let memory = s.memory();
    stream.each_pending(s, group, all, |id, one| {
        memory.add_element(one.consumer.len())?;
        pending.push((id, one));
        Ok((pending.len() as u64) < max)
    })?;
    let consumers = stream.consumers(s, group)?;
    s.out.map(7);
    s.out.bulk(b"name");
    s.out.bulk(&group.name);
    s.out.bulk(b"last-delivered-id");
    s.out.bulk(&group.last.text());
    s.out.bulk(b"entries-read");
    write_number_or_null(s, group.read);
    s.out.bulk(b"lag");
    write_number_or_null(s, group.lag(stream));
    s.out.bulk(b"pel-count");
    s.out.number(consumers.values().map(|c| c.pending).sum());
    s.out.bulk(b"pending");
    s.out.array(pending.len());
    let lead = s.lead();
    for (id, one) in &pending {
        s.out.array(4);
        s.out.bulk(&id.text());
        s.out.bulk(&one.consumer);
        s.out.number(lead.to_wall(one.delivered_ms));
        s.out.number(one.delivery_count);
    }
    s.out.bulk(b"consumers");
    s.out.array(consumers.len());
    for (name, consumer) in &consumers {
        let mut consumer_pending = Vec::new();
        stream.each_consumer_pending(s, group, name, all, max, |id, one| {
            memory.add_element(one.consumer.len())?;
            consumer_pending.push((id, one));
            Ok((consumer_pending.len() as u64) < max)
        })?;
        s.out.map(5);
        s.out.bulk(b"name");
        s.out.bulk(name);
        s.out.bulk(b"seen-time");
        s.out.number(lead.to_wall(consumer.seen_ms));
        s.out.bulk(b"active-time");
        s.out
            .int(consumer.active_ms.map_or(-1, |ms| lead.to_wall(ms) as i64));
        s.out.bulk(b"pel-count");
        s.out.number(consumer.pending);
        s.out.bulk(b"pending");
        s.out.array(consumer_pending.len());
        for (id, one) in consumer_pending {
            s.out.array(3);
            s.out.bulk(&id.text());
            s.out.number(lead.to_wall(one.delivered_ms));
            s.out.number(one.delivery_count);
        }
    }
    Ok(())
}

pub(crate) fn groups(s: &mut Context, args: Args<'_>) -> CommandResult {
    let stream = view(s, args.get(2))?;
    let groups = stream.groups(s)?;
    s.out.array(groups.len());
    for group in &groups {
        let consumers = stream.consumer_count(s, group)?;
        let pending = stream.pending_count(s, group)?;
        s.out.map(6);
        s.out.bulk(b"name");
        s.out.bulk(&group.name);
        s.out.bulk(b"consumers");
        s.out.number(consumers);
        s.out.bulk(b"pending");
        s.out.number(pending);
        s.out.bulk(b"last-delivered-id");
        s.out.bulk(&group.last.text());
        s.out.bulk(b"entries-read");
        write_number_or_null(s, group.read);
        s.out.bulk(b"lag");
        write_number_or_null(s, group.lag(&stream));
    }
    Ok(())
}

pub(crate) fn consumers(s: &mut Context, args: Args<'_>) -> CommandResult {
    let stream = view(s, args.get(2))?;
    let name = args.get(3);
    let Some(group) = stream.group(s, name)? else {
        return Err(command_error_with(format!(
            "NOGROUP No such consumer group '{}' for key name '{}'",
            String::from_utf8_lossy(name),
            String::from_utf8_lossy(args.get(2))
        )));
    };
    let consumers = stream.consumers(s, &group)?;
    let now = s.time_ms();
    s.out.array(consumers.len());
    for (consumer, details) in &consumers {
        s.out.map(4);
        s.out.bulk(b"name");
        s.out.bulk(consumer);
        s.out.bulk(b"pending");
        s.out.number(details.pending);
        s.out.bulk(b"idle");
        s.out.number(now.saturating_sub(details.seen_ms));
        s.out.bulk(b"inactive");
        let inactive = details.active_ms.map(|ms| now.saturating_sub(ms) as i64);
        s.out.int(inactive.unwrap_or(-1));
    }
    Ok(())
}
