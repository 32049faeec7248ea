//! Commands on the entries of streams.

use firn_kv::storage::stream::id::Id;
use firn_kv::storage::stream::{Entry, Stream};
use smallvec::SmallVec;

use crate::commands::reply_limit::RepeatLimit;
use crate::commands::stream::trim::Trim;
use crate::commands::stream::write_range;
use crate::context::Context;
use crate::context::wait::WaitKind;
use crate::error::{CommandError, CommandResult, SYNTAX, command_error};
use crate::pubsub::event::notify;
use crate::syntax::args::{ArgBuffer, Args, int};

/// The id of a new entry.
fn new_id(s: &Context, text: &[u8], last: Id) -> Result<Id, CommandError> {
    const SMALL: CommandError = command_error(
        "ERR The ID specified in XADD is equal or smaller than the target stream top item",
    );
    let next_in = |ms: u64| match ms.cmp(&last.ms) {
        std::cmp::Ordering::Greater => Some(Id { ms, seq: 0 }),
        std::cmp::Ordering::Equal => last.seq.checked_add(1).map(|seq| Id { ms, seq }),
        std::cmp::Ordering::Less => None,
    };
    let id = match text {
        b"*" => {
            let now = s.lead().to_wall(s.time_ms());
            let id = if now > last.ms {
                Id { ms: now, seq: 0 }
            } else {
                last.next()
            };
            if id == last {
                return Err(command_error(
                    "ERR The stream has exhausted the last possible ID, unable to add more items",
                ));
            }
            id
        }
        [ms @ .., b'-', b'*'] => {
            let ms = Id::parse(ms, 0)?.ms;
            next_in(ms).ok_or(SMALL)?
        }
        text => Id::parse(text, 0)?,
    };
    if id == Id::ZERO {
        return Err(command_error(
            "ERR The ID specified in XADD must be greater than 0-0",
        ));
    }
    if id <= last {
        return Err(SMALL);
    }
    Ok(id)
}

pub(crate) fn xadd(s: &mut Context, args: Args<'_>) -> CommandResult {
    let mut trim = Trim::default();
    let mut may_create = true;
    let mut at = 2;
    while args.get(at) != b"*" {
        if args.get(at).eq_ignore_ascii_case(b"nomkstream") {
            may_create = false;
            at += 1;
            continue;
        }
        match trim.read_option(args.from(at))? {
            0 => break,
            len => at += len,
        }
    }
    trim.validate(false)?;
    let fields: SmallVec<&[u8], 8> = args.from(at + 1).iter().collect();
    if fields.is_empty() || fields.len() % 2 == 1 {
        return Err(command_error(
            "ERR wrong number of arguments for 'xadd' command",
        ));
    }
    let id = args.get(at);
    if id != b"*" && !id.ends_with(b"-*") && Id::parse(id, 0)? == Id::ZERO {
        return Err(command_error(
            "ERR The ID specified in XADD must be greater than 0-0",
        ));
    }
    let mut stream = match Stream::fetch(s, args.get(1))? {
        Some(stream) => stream,
        None if may_create => Stream::new(args.get(1)),
        None => {
            s.out.null();
            return Ok(());
        }
    };
    let id = new_id(s, id, stream.last)?;
    stream.add(s, id, &fields)?;
    s.event(notify::STREAM, "xadd", args.get(1));
    let bytes = fields.iter().map(|field| field.len() as u64 + 1).sum();
    if trim.run(s, &mut stream, Some(bytes))? > 0 {
        s.event(notify::STREAM, "xtrim", args.get(1));
    }
    stream.store(s)?;
    s.out.bulk(&id.text());
    Ok(())
}

pub(crate) fn xlen(s: &mut Context, args: Args<'_>) -> CommandResult {
    let len = Stream::view(s, args.get(1))?.map_or(0, |stream| stream.len);
    s.out.number(len);
    Ok(())
}

fn range(s: &mut Context, args: Args<'_>, reverse: bool) -> CommandResult {
    let (start, end) = if reverse { (3, 2) } else { (2, 3) };
    let ids = (Id::start(args.get(start))?, Id::end(args.get(end))?);
    let count = match (args.len(), args.get(4).to_ascii_lowercase().as_slice()) {
        (4, _) => -1,
        (6, b"count") => int(args.get(5))?,
        _ => return Err(SYNTAX),
    };
    let max = if count < 0 {
        if args.len() == 4 { u64::MAX } else { 0 }
    } else {
        count as u64
    };
    let stream = Stream::view(s, args.get(1))?;
    if stream.is_some() && max == 0 {
        s.out.null_array();
        return Ok(());
    }
    match stream {
        Some(stream) => write_range(s, &stream, ids, reverse, max, true)?,
        None => s.out.array(0),
    }
    Ok(())
}

pub(crate) fn xrange(s: &mut Context, args: Args<'_>) -> CommandResult {
    range(s, args, false)
}

pub(crate) fn xrevrange(s: &mut Context, args: Args<'_>) -> CommandResult {
    range(s, args, true)
}

pub(crate) fn xsetid(s: &mut Context, args: Args<'_>) -> CommandResult {
    let id = Id::parse(args.get(2), 0)?;
    let mut added = None;
    let mut max_deleted = None;
    let mut at = 3;
    while at < args.len() {
        match args.get(at).to_ascii_lowercase().as_slice() {
            b"entriesadded" if at + 1 < args.len() => {
                let count = int(args.get(at + 1))?;
                let count = u64::try_from(count)
                    .map_err(|_| command_error("ERR entries_added must be positive"))?;
                added = Some(count);
            }
            b"maxdeletedid" if at + 1 < args.len() => {
                let deleted = Id::parse(args.get(at + 1), 0)?;
                if id < deleted {
                    return Err(command_error(
                        "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
                    ));
                }
                max_deleted = Some(deleted).filter(|deleted| *deleted != Id::ZERO);
            }
            _ => return Err(SYNTAX),
        }
        at += 2;
    }
    let mut stream = Stream::fetch(s, args.get(1))?.ok_or(command_error("ERR no such key"))?;
    if id < stream.max_deleted {
        return Err(command_error(
            "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id",
        ));
    }
    if stream.len > 0 {
        if stream
            .end_id(s, Id::ZERO, true)?
            .is_some_and(|last| id < last)
        {
            return Err(command_error(
                "ERR The ID specified in XSETID is smaller than the target stream top item",
            ));
        }
        if added.is_some_and(|added| added < stream.len) {
            return Err(command_error(
                "ERR The entries_added specified in XSETID is smaller than the target stream length",
            ));
        }
    }
    stream.last = id;
    stream.added = added.unwrap_or(stream.added);
    stream.max_deleted = max_deleted.unwrap_or(stream.max_deleted);
    stream.store(s)?;
    s.event(notify::STREAM, "xsetid", args.get(1));
    s.out.ok();
    Ok(())
}

// ---- read ---------------------------------------------------------------------------------------

/// The parsed options of `XREAD` and `XREADGROUP`.
#[derive(Clone, Debug)]
pub(crate) struct ReadOptions<'a> {
    pub(crate) count: u64,
    pub(crate) no_ack: bool,
    block_ms: Option<i64>,
    /// Group and consumer.
    pub(crate) group: Option<(&'a [u8], &'a [u8])>,
    /// Each stream's key and the ID after which to read.
    pub(crate) streams: Vec<(&'a [u8], &'a [u8])>,
}

impl<'a> ReadOptions<'a> {
    pub(crate) fn read(args: Args<'a>, is_group: bool) -> Result<Self, CommandError> {
        let mut options = Self {
            count: u64::MAX,
            no_ack: false,
            block_ms: None,
            group: None,
            streams: Vec::new(),
        };
        let mut at = 1;
        while at < args.len() {
            let left = args.len() - at;
            match args.get(at).to_ascii_lowercase().as_slice() {
                b"block" if left > 1 => {
                    let ms = int(args.get(at + 1));
                    let ms = ms.map_err(|_| {
                        command_error("ERR timeout is not an integer or out of range")
                    })?;
                    if ms < 0 {
                        return Err(command_error("ERR timeout is negative"));
                    }
                    options.block_ms = Some(ms);
                    at += 1;
                }
                b"count" if left > 1 => {
                    let count = int(args.get(at + 1))?;
                    options.count = if count <= 0 { u64::MAX } else { count as u64 };
                    at += 1;
                }
                b"noack" if is_group => options.no_ack = true,
                b"noack" => {
                    return Err(command_error(
                        "ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.",
                    ));
                }
                b"group" if left > 2 && is_group => {
                    options.group = Some((args.get(at + 1), args.get(at + 2)));
                    at += 2;
                }
                b"group" if left > 2 => {
                    return Err(command_error(
                        "ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.",
                    ));
                }
                b"streams" if left > 1 => {
                    let rest = args.from(at + 1);
                    if rest.len() % 2 == 1 {
                        let (command, ids) = if is_group {
                            ("xreadgroup", "an ID or '>'")
                        } else {
                            ("xread", "an ID or '$'")
                        };
                        return Err(crate::error::command_error_with(format!(
                            "ERR Unbalanced '{command}' list of streams: for each stream key {ids} must be specified."
                        )));
                    }
                    let keys = rest.to(rest.len() / 2);
                    let ids = rest.from(rest.len() / 2);
                    options.streams = keys.iter().zip(ids.iter()).collect();
                    break;
                }
                _ => return Err(SYNTAX),
            }
            at += 1;
        }
        if options.streams.is_empty() {
            return Err(SYNTAX);
        }
        if is_group && options.group.is_none() {
            return Err(command_error("ERR Missing GROUP option for XREADGROUP"));
        }
        Ok(options)
    }

    /// Declares the wait for the streams, if there is a `BLOCK` option.
    pub(crate) fn declare_wait(&self, s: &mut Context, args: Args<'_>) {
        if let Some(ms) = self.block_ms {
            let keys = args.from(args.len() - 2 * self.streams.len());
            let seconds = ms as f64 / 1_000.0;
            s.wait_if_null(WaitKind::Read, keys.to(self.streams.len()), seconds);
        }
    }
}

/// Writes the entries read from several streams, or null if there are none. An entry without fields
/// was deleted while it was pending, and gets null for them.
pub(crate) fn write_streams(s: &mut Context, found: &[(&[u8], Vec<Entry>)], is_v3: bool) {
    if found.is_empty() {
        return s.out.null_array();
    }
    if is_v3 {
        s.out.map(found.len());
    } else {
        s.out.array(found.len());
    }
    for (key, entries) in found {
        if !is_v3 {
            s.out.array(2);
        }
        s.out.bulk(key);
        s.out.array(entries.len());
        for (id, fields) in entries {
            s.out.array(2);
            s.out.bulk(&id.text());
            if fields.is_empty() {
                s.out.null_array();
            } else {
                s.out.bulks(fields);
            }
        }
    }
}

pub(crate) fn xread(s: &mut Context, args: Args<'_>) -> CommandResult {
    let options = ReadOptions::read(args, false)?;
    options.declare_wait(s, args);
    s.take_snapshot()?;
    let mut found = Vec::new();
    let mut retry_with: ArgBuffer = args.to(args.len() - options.streams.len()).iter().collect();
    for (key, after) in &options.streams {
        let stream = Stream::view(s, key);
        let stream = s.awaited(stream)?;
        match *after {
            b"$" | b"+" => retry_with.push(
                stream
                    .as_ref()
                    .map_or(Id::ZERO, |stream| stream.last)
                    .to_string()
                    .as_bytes(),
            ),
            after => retry_with.push(after),
        }
        // `None` selects the last entry.
        let after = match *after {
            b"$" => continue,
            b"+" => None,
            b">" => {
                return Err(command_error(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
                ));
            }
            after => Some(Id::parse(after, 0)?),
        };
        // Find the streams that have entries first, because the reply starts with their number.
        if let Some(stream) = stream.filter(|stream| after < Some(stream.last))
            && let Some(first) =
                stream.end_id(s, after.map_or(Id::ZERO, Id::next), after.is_none())?
        {
            s.memory().add(stream.rows.0.memory_bytes())?;
            found.push((*key, stream, first));
        }
    }
    if let Some(wait) = &mut s.wait {
        wait.retry_with = Some(retry_with);
    }
    let is_v3 = s.out.proto == crate::reply::Proto::V3;
    match found.len() {
        0 => s.out.null_array(),
        len if is_v3 => s.out.map(len),
        len => s.out.array(len),
    }
    let mut limit = RepeatLimit::new(s, found.iter().map(|(key, _, _)| key));
    for (key, stream, first) in &found {
        let before = s.out.bytes.len();
        if !is_v3 {
            s.out.array(2);
        }
        s.out.bulk(key);
        write_range(
            s,
            stream,
            (*first, Id::MAX),
            false,
            options.count,
            found.len() == 1,
        )?;
        limit.add(s.out.bytes.len() - before)?;
        s.charge_replies()?;
    }
    Ok(())
}
