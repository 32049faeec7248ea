//! Consumer groups: each entry is delivered to one consumer of a group, which acknowledges it after processing.

use firn_io::codec::{Reader, put_bytes, put_u64, put_varint_u64};

use crate::redis::args::Args;
use crate::redis::commands::stream::entries::{ReadOptions, write_streams};
use crate::redis::commands::stream::id::Id;
use crate::redis::commands::stream::{
    Entry, Stream, all_of, rows_of, size_of_entries, size_of_fields, write_entries,
};
use crate::redis::commands::strings::int;
use crate::redis::context::Context;
use crate::redis::error::{CommandError, CommandResult, SYNTAX, command_error, command_error_with};
use crate::redis::event::notify;
use crate::redis::reply::{Proto, ReplyBuffer};
use crate::redis::reply_limit::RepeatLimit;
use crate::redis::wait::WaitKind;

/// A consumer group.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub(crate) name: Vec<u8>,
    pub(crate) last: Id,
    /// Number of entries that the group has read, if known.
    pub(crate) read: Option<u64>,
}

/// An entry that a consumer has not acknowledged.
#[derive(Clone, Debug)]
pub(crate) struct Pending {
    pub(crate) consumer: Vec<u8>,
    pub(crate) delivered_ms: u64,
    pub(crate) delivery_count: u64,
}

/// The times of a consumer's last attempt and last successful read or claim, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Consumer {
    pub(crate) seen_ms: u64,
    pub(crate) active_ms: Option<u64>,
}

fn pending_row(group: &[u8], id: Id) -> Vec<u8> {
    [&rows_of(b'p', &[group])[..], &id.bytes()].concat()
}

fn own_row(group: &[u8], consumer: &[u8], id: Id) -> Vec<u8> {
    [&rows_of(b'q', &[group, consumer])[..], &id.bytes()].concat()
}

impl Pending {
    fn read(value: &[u8]) -> Option<Self> {
        let mut r = Reader::new(value);
        Some(Self {
            consumer: r.bytes()?.to_vec(),
            delivered_ms: r.u64()?,
            delivery_count: r.varint_u64()?,
        })
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_bytes(&mut out, &self.consumer);
        put_u64(&mut out, self.delivered_ms);
        put_varint_u64(&mut out, self.delivery_count);
        out
    }
}

impl Stream {
    pub(crate) fn group(
        &self,
        s: &mut Context,
        name: &[u8],
    ) -> Result<Option<Group>, CommandError> {
        let value = self.rows.get(s, &rows_of(b'g', &[name]))?;
        Ok(value.map(|value| Group::read(name, &value)))
    }

    pub(crate) fn groups(&self, s: &mut Context) -> Result<Vec<Group>, CommandError> {
        let (mut found, memory) = (Vec::new(), s.memory());
        self.rows.walk(s, all_of(b"g"), false, 1, |row, value| {
            memory.add_element(row.len())?;
            let name = Reader::new(&row[1..]).bytes().unwrap_or_default();
            found.push(Group::read(name, value));
            Ok(true)
        })?;
        Ok(found)
    }

    pub(crate) fn put_group(&mut self, s: &mut Context, group: &Group) -> CommandResult {
        let mut value = group.last.bytes().to_vec();
        put_varint_u64(
            &mut value,
            group.read.map_or(0, |read| read.saturating_add(1)),
        );
        self.rows.put(s, &rows_of(b'g', &[&group.name]), &value)
    }

    pub(crate) fn consumers(
        &self,
        s: &mut Context,
        group: &[u8],
    ) -> Result<Vec<(Vec<u8>, Consumer)>, CommandError> {
        let (start, mut found, memory) = (rows_of(b'c', &[group]), Vec::new(), s.memory());
        self.rows.walk(s, all_of(&start), false, 1, |row, value| {
            memory.add_element(row.len())?;
            let name = Reader::new(&row[start.len()..]).bytes().unwrap_or_default();
            found.push((name.to_vec(), Consumer::read(value)));
            Ok(true)
        })?;
        // Subkeys start with the length of the name, so they are not in name order.
        found.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(found)
    }

    fn consumer(
        &self,
        s: &mut Context,
        group: &[u8],
        name: &[u8],
    ) -> Result<Option<Consumer>, CommandError> {
        let value = self.rows.get(s, &rows_of(b'c', &[group, name]))?;
        Ok(value.map(|value| Consumer::read(&value)))
    }

    pub(super) fn put_consumer(
        &mut self,
        s: &mut Context,
        group: &[u8],
        name: &[u8],
        consumer: Consumer,
    ) -> CommandResult {
        let mut value = Vec::new();
        put_u64(&mut value, consumer.seen_ms);
        put_u64(
            &mut value,
            consumer.active_ms.map_or(0, |ms| ms.saturating_add(1)),
        );
        self.rows.put(s, &rows_of(b'c', &[group, name]), &value)
    }

    /// Updates a consumer's timestamps, creating the consumer if needed. Returns whether it is new.
    fn touch_consumer(
        &mut self,
        s: &mut Context,
        group: &[u8],
        name: &[u8],
        is_active: bool,
    ) -> Result<bool, CommandError> {
        let (known, now) = (self.consumer(s, group, name)?, s.time_ms());
        let consumer = Consumer {
            seen_ms: now,
            active_ms: match is_active {
                true => Some(now),
                false => known.and_then(|known| known.active_ms),
            },
        };
        self.put_consumer(s, group, name, consumer)?;
        Ok(known.is_none())
    }

    fn pending(
        &self,
        s: &mut Context,
        group: &[u8],
        id: Id,
    ) -> Result<Option<Pending>, CommandError> {
        let value = self.rows.get(s, &pending_row(group, id))?;
        Ok(value.and_then(|value| Pending::read(&value)))
    }

    pub(super) fn put_pending(
        &mut self,
        s: &mut Context,
        group: &[u8],
        id: Id,
        pending: &Pending,
    ) -> CommandResult {
        self.rows
            .put(s, &pending_row(group, id), &pending.encode())?;
        self.rows
            .put(s, &own_row(group, &pending.consumer, id), b"")
    }

    fn remove_pending(
        &mut self,
        s: &mut Context,
        group: &[u8],
        id: Id,
        consumer: &[u8],
    ) -> CommandResult {
        self.rows.remove(s, &pending_row(group, id))?;
        self.rows.remove(s, &own_row(group, consumer, id))
    }

    /// Visits a group's pending entries in `from..=to` until `visit` returns `false`.
    pub(crate) fn each_pending(
        &self,
        s: &mut Context,
        group: &[u8],
        (from, to): (Id, Id),
        mut visit: impl FnMut(Id, Pending) -> Result<bool, CommandError>,
    ) -> CommandResult {
        if from > to {
            return Ok(());
        }
        let start = rows_of(b'p', &[group]).len();
        let bounds = (
            std::ops::Bound::Included(pending_row(group, from)),
            std::ops::Bound::Included(pending_row(group, to)),
        );
        self.rows.walk(s, bounds, false, 1, |row, value| {
            match Pending::read(value) {
                Some(pending) => visit(Id::read(&row[start..]), pending),
                None => Ok(true),
            }
        })
    }

    /// Up to `max` pending IDs of a consumer, starting at `from`.
    pub(crate) fn own_pending(
        &self,
        s: &mut Context,
        (group, consumer): (&[u8], &[u8]),
        from: Id,
        max: u64,
    ) -> Result<Vec<Id>, CommandError> {
        let start = rows_of(b'q', &[group, consumer]);
        let (_, end) = all_of(&start);
        let first = std::ops::Bound::Included(own_row(group, consumer, from));
        let (mut found, memory) = (Vec::new(), s.memory());
        self.rows.walk(s, (first, end), false, max, |row, _| {
            memory.add(size_of::<Id>())?;
            found.push(Id::read(&row[start.len()..]));
            Ok((found.len() as u64) < max)
        })?;
        Ok(found)
    }
}

impl Group {
    fn read(name: &[u8], value: &[u8]) -> Self {
        let read = value
            .get(16..)
            .and_then(|rest| Reader::new(rest).varint_u64());
        Self {
            name: name.to_vec(),
            last: Id::read(value),
            read: read.and_then(|read| read.checked_sub(1)),
        }
    }

    /// Number of entries not yet delivered to the group, if known.
    pub(crate) fn lag(&self, stream: &Stream) -> Option<u64> {
        if stream.added == 0 {
            return Some(0);
        }
        let read = match self.read.filter(|_| !stream.has_gaps(self.last)) {
            Some(read) => read,
            None => stream.read_up_to(self.last)?,
        };
        Some(stream.added.saturating_sub(read))
    }
}

impl Consumer {
    fn read(value: &[u8]) -> Self {
        let mut r = Reader::new(value);
        Self {
            seen_ms: r.u64().unwrap_or(0),
            active_ms: r.u64().and_then(|ms| ms.checked_sub(1)),
        }
    }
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
) -> Result<(Stream, Group), CommandError> {
    let missing = || no_group(key, name, extra);
    let stream = Stream::fetch(s, key)?.ok_or_else(missing)?;
    let group = stream.group(s, name)?.ok_or_else(missing)?;
    Ok((stream, group))
}

// ---- XGROUP -------------------------------------------------------------------------------------

/// Parses `MKSTREAM` and `ENTRIESREAD` for `XGROUP CREATE` and `XGROUP SETID`.
fn group_options(
    args: Args<'_>,
    may_make: bool,
) -> Result<(bool, Option<Option<u64>>), CommandError> {
    let (mut makes, mut read, mut at) = (false, None, 5);
    while at < args.len() {
        match args.get(at).to_ascii_lowercase().as_slice() {
            b"mkstream" if may_make => makes = true,
            b"entriesread" if at + 1 < args.len() => {
                at += 1;
                let count = int(args.get(at))?;
                if count < -1 {
                    return Err(command_error(
                        "ERR value for ENTRIESREAD must be positive or -1",
                    ));
                }
                read = Some(u64::try_from(count).ok());
            }
            _ => return Err(SYNTAX),
        }
        at += 1;
    }
    Ok((makes, read))
}

const NEEDS_STREAM: CommandError = command_error(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.",
);

fn start_of(text: &[u8], stream: &Stream) -> Result<Id, CommandError> {
    match text {
        b"$" => Ok(stream.last),
        text => Id::start(text),
    }
}

pub(crate) fn create(s: &mut Context, args: Args<'_>) -> CommandResult {
    let (makes, read) = group_options(args, true)?;
    let stream = Stream::fetch(s, args.get(2))?;
    let mut stream = stream
        .or(makes.then(|| Stream::new(args.get(2))))
        .ok_or(NEEDS_STREAM)?;
    let last = start_of(args.get(4), &stream)?;
    if stream.group(s, args.get(3))?.is_some() {
        return Err(command_error(
            "BUSYGROUP Consumer Group name already exists",
        ));
    }
    let group = Group {
        name: args.get(3).to_vec(),
        last,
        read: read.flatten(),
    };
    stream.put_group(s, &group)?;
    stream.store(s)?;
    s.event(notify::STREAM, "xgroup-create", args.get(2));
    s.out.ok();
    Ok(())
}

fn fetch_for_group(s: &mut Context, args: Args<'_>) -> Result<(Stream, Group), CommandError> {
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
    group.last = start_of(args.get(4), &stream)?;
    group.read = read.flatten();
    stream.put_group(s, &group)?;
    stream.store(s)?;
    s.event(notify::STREAM, "xgroup-setid", args.get(2));
    s.out.ok();
    Ok(())
}

pub(crate) fn destroy(s: &mut Context, args: Args<'_>) -> CommandResult {
    let mut stream = Stream::fetch(s, args.get(2))?.ok_or(NEEDS_STREAM)?;
    let exists = stream.group(s, args.get(3))?.is_some();
    if exists {
        stream.rows.remove(s, &rows_of(b'g', &[args.get(3)]))?;
        for kind in [b'c', b'p', b'q'] {
            let start = rows_of(kind, &[args.get(3)]);
            if let (_, std::ops::Bound::Excluded(end)) = all_of(&start) {
                stream.rows.remove_range(s, &start, &end)?;
            }
        }
        stream.store(s)?;
        s.event(notify::STREAM, "xgroup-destroy", args.get(2));
    }
    s.out.int(i64::from(exists));
    Ok(())
}

pub(crate) fn create_consumer(s: &mut Context, args: Args<'_>) -> CommandResult {
    let (mut stream, group) = fetch_for_group(s, args)?;
    let is_new = stream.consumer(s, &group.name, args.get(4))?.is_none();
    if is_new {
        stream.touch_consumer(s, &group.name, args.get(4), false)?;
        stream.store(s)?;
        s.event(notify::STREAM, "xgroup-createconsumer", args.get(2));
    }
    s.out.int(i64::from(is_new));
    Ok(())
}

pub(crate) fn delete_consumer(s: &mut Context, args: Args<'_>) -> CommandResult {
    let (mut stream, group) = fetch_for_group(s, args)?;
    let consumer = args.get(4);
    let pending = stream.own_pending(s, (&group.name, consumer), Id::ZERO, u64::MAX)?;
    if stream.consumer(s, &group.name, consumer)?.is_some() {
        for id in &pending {
            stream.remove_pending(s, &group.name, *id, consumer)?;
        }
        stream
            .rows
            .remove(s, &rows_of(b'c', &[&group.name, consumer]))?;
        stream.store(s)?;
        s.event(notify::STREAM, "xgroup-delconsumer", args.get(2));
    }
    s.out.count(pending.len());
    Ok(())
}

// ---- read and acknowledge -----------------------------------------------------------------------

pub(crate) fn xreadgroup(s: &mut Context, args: Args<'_>) -> CommandResult {
    let options = ReadOptions::read(args, true)?;
    let Some((name, consumer)) = options.group else {
        return Err(SYNTAX);
    };
    options.declare_wait(s, WaitKind::ReadGroup, args);
    let mut found = Vec::new();
    let mut limit = RepeatLimit::new(s, options.streams.iter().map(|(key, _)| key));
    for (key, after) in &options.streams {
        let extra = " in XREADGROUP with GROUP option";
        let (mut stream, mut group) = fetch(s, key, name, extra)?;
        if *after == b"$" {
            return Err(command_error(
                "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.",
            ));
        }
        if *after != b">" {
            // An explicit ID reads the consumer's pending entries, including deleted ones.
            let from = Id::parse(after, 0)?;
            let ids = stream.own_pending(s, (name, consumer), from.next(), options.count)?;
            let mut entries: Vec<Entry> = Vec::new();
            // The successor of the greatest id is that id itself.
            for id in ids.into_iter().filter(|id| *id > from) {
                entries.push((id, stream.get(s, id)?.unwrap_or_default()));
            }
            limit.add(size_of_entries(&entries))?;
            stream.touch_consumer(s, name, consumer, false)?;
            stream.store(s)?;
            found.push((*key, entries));
            continue;
        }
        let entries = match group.last < stream.last {
            true => stream.range(s, (group.last.next(), Id::MAX), false, options.count)?,
            false => Vec::new(),
        };
        let is_new = stream.consumer(s, name, consumer)?.is_none();
        if entries.is_empty() && !is_new {
            continue;
        }
        let now = s.time_ms();
        for (id, _) in &entries {
            group.read = match group.read.filter(|_| !stream.has_gaps(*id)) {
                Some(read) => read.checked_add(1),
                None => stream.read_up_to(*id),
            };
            group.last = *id;
            if !options.no_ack {
                if let Some(old) = stream.pending(s, name, *id)? {
                    stream.remove_pending(s, name, *id, &old.consumer)?;
                }
                let pending = Pending {
                    consumer: consumer.to_vec(),
                    delivered_ms: now,
                    delivery_count: 1,
                };
                stream.put_pending(s, name, *id, &pending)?;
            }
        }
        stream.touch_consumer(s, name, consumer, !entries.is_empty())?;
        stream.put_group(s, &group)?;
        stream.store(s)?;
        if is_new {
            s.event(notify::STREAM, "xgroup-createconsumer", key);
        }
        if !entries.is_empty() {
            found.push((*key, entries));
        }
    }
    let is_v3 = s.out.proto == Proto::V3;
    write_group_streams(s, &found, is_v3);
    Ok(())
}

/// Writes a reply like that of `XREAD`, with null for the fields of deleted entries.
fn write_group_streams(s: &mut Context, found: &[(&[u8], Vec<Entry>)], is_v3: bool) {
    let is_gone = |entries: &[Entry]| entries.iter().any(|(_, fields)| fields.is_empty());
    if !found.iter().any(|(_, entries)| is_gone(entries)) {
        return write_streams(s, found, is_v3);
    }
    match is_v3 {
        true => s.out.map(found.len()),
        false => s.out.array(found.len()),
    }
    for (key, entries) in found {
        if !is_v3 {
            s.out.array(2);
        }
        s.out.bulk(key);
        s.out.array(entries.len());
        for (id, fields) in entries {
            s.out.array(2);
            s.out.bulk(id.to_string().as_bytes());
            match fields.is_empty() {
                true => s.out.null_array(),
                false => s.out.bulks(fields),
            }
        }
    }
}

pub(crate) fn xack(s: &mut Context, args: Args<'_>) -> CommandResult {
    let ids: Result<Vec<Id>, CommandError> =
        args.from(3).iter().map(|id| Id::parse(id, 0)).collect();
    let (ids, name, mut done) = (ids?, args.get(2), 0);
    if let Some(mut stream) = Stream::fetch(s, args.get(1))? {
        for id in ids {
            if let Some(pending) = stream.pending(s, name, id)? {
                stream.remove_pending(s, name, id, &pending.consumer)?;
                done += 1;
            }
        }
        if done > 0 {
            stream.store(s)?;
        }
    }
    s.out.int(done);
    Ok(())
}

fn summary(s: &mut Context, stream: &Stream, name: &[u8]) -> CommandResult {
    let (mut count, mut ends, memory) = (0, None, s.memory());
    let mut by_consumer = std::collections::BTreeMap::<Vec<u8>, u64>::new();
    stream.each_pending(s, name, (Id::ZERO, Id::MAX), |id, pending| {
        count += 1;
        ends = Some((ends.map_or(id, |(first, _)| first), id));
        if !by_consumer.contains_key(&pending.consumer) {
            memory.add_element(pending.consumer.len())?;
        }
        *by_consumer.entry(pending.consumer).or_default() += 1;
        Ok(true)
    })?;
    s.out.array(4);
    s.out.int(count);
    let Some((first, last)) = ends else {
        s.out.null();
        s.out.null();
        s.out.null_array();
        return Ok(());
    };
    s.out.bulk(first.to_string().as_bytes());
    s.out.bulk(last.to_string().as_bytes());
    s.out.array(by_consumer.len());
    for (consumer, count) in &by_consumer {
        s.out.array(2);
        s.out.bulk(consumer);
        s.out.bulk(count.to_string().as_bytes());
    }
    Ok(())
}

pub(crate) fn xpending(s: &mut Context, args: Args<'_>) -> CommandResult {
    let (mut at, mut idle) = (3, 0);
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
            int(range.get(2))?.max(0) as usize,
        )),
    };
    let (key, name) = (args.get(1), args.get(2));
    let stream = Stream::view(s, key)?.ok_or_else(|| no_group(key, name, ""))?;
    stream
        .group(s, name)?
        .ok_or_else(|| no_group(key, name, ""))?;
    let Some((from, to, count)) = wanted else {
        return summary(s, &stream, name);
    };
    let now = s.time_ms();
    s.write_items(ReplyBuffer::array, |s, items| {
        let mut left = count;
        stream.each_pending(s, name, (from, to), |id, pending| {
            let is_owner = range.len() < 4 || pending.consumer == range.get(3);
            let idle_ms = now.saturating_sub(pending.delivered_ms);
            if left > 0 && is_owner && idle_ms >= idle {
                left -= 1;
                items.push(pending.consumer.len(), |out| {
                    out.array(4);
                    out.bulk(id.to_string().as_bytes());
                    out.bulk(&pending.consumer);
                    out.number(idle_ms);
                    out.number(pending.delivery_count);
                })?;
            }
            Ok(left > 0)
        })
    })
}

// ---- claim --------------------------------------------------------------------------------------

pub(crate) fn xclaim(s: &mut Context, args: Args<'_>) -> CommandResult {
    let (key, name, consumer) = (args.get(1), args.get(2), args.get(3));
    let (mut stream, mut group) = fetch(s, key, name, "")?;
    let idle = int(args.get(4))
        .map_err(|_| command_error("ERR Invalid min-idle-time argument for XCLAIM"))?;
    let idle = idle.max(0) as u64;
    let (mut ids, mut at) = (Vec::new(), 5);
    while at < args.len() {
        match Id::parse(args.get(at), 0) {
            Ok(id) => ids.push(id),
            Err(_) => break,
        }
        at += 1;
    }
    let now = s.time_ms();
    let (mut delivered, mut times, mut forces, mut only_ids) = (now, None, false, false);
    while at < args.len() {
        let (option, value) = (args.get(at).to_ascii_lowercase(), args.get(at + 1));
        let has_value = at + 1 < args.len();
        match option.as_slice() {
            b"force" => forces = true,
            b"justid" => only_ids = true,
            b"idle" if has_value => delivered = now.saturating_sub(int(value)?.max(0) as u64),
            b"time" if has_value => delivered = (int(value)?.max(0) as u64).min(now),
            b"retrycount" if has_value => {
                let count = int(value)?;
                let count = u64::try_from(count).map_err(|_| {
                    command_error("ERR Invalid RETRYCOUNT option argument for XCLAIM")
                })?;
                times = Some(count);
            }
            b"lastid" if has_value => group.last = group.last.max(Id::parse(value, 0)?),
            other => {
                let other = String::from_utf8_lossy(other).into_owned();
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
    let (mut found, mut limit) = (Vec::new(), RepeatLimit::new(s, ids.iter()));
    for &id in &ids {
        let fields = stream.get(s, id)?;
        let old = stream.pending(s, name, id)?;
        let Some(fields) = fields else {
            // The entry was deleted, so drop it from the pending list.
            if let Some(old) = old {
                stream.remove_pending(s, name, id, &old.consumer)?;
            }
            continue;
        };
        match &old {
            None if !forces => continue,
            Some(old) if now.saturating_sub(old.delivered_ms) < idle => continue,
            Some(old) => stream.remove_pending(s, name, id, &old.consumer)?,
            None => {}
        }
        let before = old.map_or(0, |old| old.delivery_count);
        let pending = Pending {
            consumer: consumer.to_vec(),
            delivered_ms: delivered,
            delivery_count: times.unwrap_or(before.saturating_add(u64::from(!only_ids))),
        };
        stream.put_pending(s, name, id, &pending)?;
        limit.add(size_of_fields(&fields))?;
        found.push((id, fields));
    }
    if stream.touch_consumer(s, name, consumer, !found.is_empty())? {
        s.event(notify::STREAM, "xgroup-createconsumer", args.get(1));
    }
    stream.put_group(s, &group)?;
    stream.store(s)?;
    write_claimed(s, &found, only_ids);
    Ok(())
}

fn write_claimed(s: &mut Context, found: &[Entry], only_ids: bool) {
    if !only_ids {
        return write_entries(s, found);
    }
    s.out.array(found.len());
    found
        .iter()
        .for_each(|(id, _)| s.out.bulk(id.to_string().as_bytes()));
}

pub(crate) fn xautoclaim(s: &mut Context, args: Args<'_>) -> CommandResult {
    let (key, name, consumer) = (args.get(1), args.get(2), args.get(3));
    let idle = int(args.get(4))
        .map_err(|_| command_error("ERR Invalid min-idle-time argument for XAUTOCLAIM"))?;
    let (idle, from) = (idle.max(0) as u64, Id::start(args.get(5))?);
    let (mut count, mut only_ids, mut at) = (100, false, 6);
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
    let (mut stream, _) = fetch(s, key, name, "")?;
    let (now, mut left) = (s.time_ms(), count.saturating_mul(10));
    let (mut chosen, mut next, memory) = (Vec::new(), Id::ZERO, s.memory());
    stream.each_pending(s, name, (from, Id::MAX), |id, pending| {
        if left == 0 || chosen.len() as u64 == count {
            next = id;
            return Ok(false);
        }
        left -= 1;
        if now.saturating_sub(pending.delivered_ms) >= idle {
            memory.add_element(pending.consumer.len())?;
            chosen.push((id, pending));
        }
        Ok(true)
    })?;
    let (mut found, mut deleted) = (Vec::new(), Vec::new());
    for (id, old) in chosen {
        stream.remove_pending(s, name, id, &old.consumer)?;
        let Some(fields) = stream.get(s, id)? else {
            deleted.push(id);
            continue;
        };
        let pending = Pending {
            consumer: consumer.to_vec(),
            delivered_ms: now,
            delivery_count: old.delivery_count.saturating_add(u64::from(!only_ids)),
        };
        stream.put_pending(s, name, id, &pending)?;
        found.push((id, fields));
    }
    if stream.touch_consumer(s, name, consumer, !found.is_empty())? {
        s.event(notify::STREAM, "xgroup-createconsumer", args.get(1));
    }
    stream.store(s)?;
    s.out.array(3);
    s.out.bulk(next.to_string().as_bytes());
    write_claimed(s, &found, only_ids);
    s.out.array(deleted.len());
    deleted
        .iter()
        .for_each(|id| s.out.bulk(id.to_string().as_bytes()));
    Ok(())
}
