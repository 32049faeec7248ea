//! Set commands.

use firn_kv::storage::Type;
use firn_kv::storage::hash::Fields;

use crate::commands::join::{Join, Joined, intset};
use crate::commands::list::{count_of, counted_keys};
use crate::commands::scan_options::{PageOptions, write_page};
use crate::context::Context;
use crate::error::{CommandError, CommandResult, SYNTAX, command_error};
use crate::pubsub::event::notify;
use crate::reply::ReplyBuffer;
use crate::syntax::args::{Args, int};

/// The error for a `numkeys` that exceeds the number of arguments.
pub(crate) const TOO_MANY_KEYS: CommandError =
    command_error("ERR Number of keys can't be greater than number of args");

fn fetch(s: &mut Context, key: &[u8]) -> Result<Option<Fields>, CommandError> {
    Fields::fetch(s, key, Type::Set)
}

fn view(s: &mut Context, key: &[u8]) -> Result<Option<Fields>, CommandError> {
    Fields::view(s, key, Type::Set)
}

fn store(s: &mut Context, set: &mut Fields, event: &'static str) -> CommandResult {
    set.store(s)?;
    s.event(notify::SET, event, &set.0.key);
    if set.len() == 0 {
        s.event(notify::GENERIC, "del", &set.0.key);
    }
    Ok(())
}

// ---- members ------------------------------------------------------------------------------------

pub(crate) fn sadd(s: &mut Context, args: Args<'_>) -> CommandResult {
    let set = fetch(s, args.get(1))?;
    let mut set = set.unwrap_or_else(|| Fields::new(args.get(1), Type::Set));
    let mut added = 0;
    for member in args.from(2).iter() {
        added += i64::from(set.put(s, member, b"")?);
    }
    if added > 0 {
        store(s, &mut set, "sadd")?;
    }
    s.out.int(added);
    Ok(())
}

pub(crate) fn srem(s: &mut Context, args: Args<'_>) -> CommandResult {
    let mut removed = 0;
    if let Some(mut set) = fetch(s, args.get(1))? {
        for member in args.from(2).iter() {
            removed += i64::from(set.remove(s, member)?);
        }
        if removed > 0 {
            store(s, &mut set, "srem")?;
        }
    }
    s.out.int(removed);
    Ok(())
}

pub(crate) fn smove(s: &mut Context, args: Args<'_>) -> CommandResult {
    let from = args.get(1);
    let to = args.get(2);
    let member = args.get(3);
    let Some(mut source) = fetch(s, from)? else {
        s.out.int(0);
        return Ok(());
    };
    let target = fetch(s, to)?;
    if from == to {
        let has = source.has(s, member)?;
        s.out.int(i64::from(has));
        return Ok(());
    }
    let is_moved = source.remove(s, member)?;
    if is_moved {
        let mut target = target.unwrap_or_else(|| Fields::new(to, Type::Set));
        let is_new = target.put(s, member, b"")?;
        store(s, &mut source, "srem")?;
        if is_new {
            store(s, &mut target, "sadd")?;
        }
    }
    s.out.int(i64::from(is_moved));
    Ok(())
}

pub(crate) fn sismember(s: &mut Context, args: Args<'_>) -> CommandResult {
    let has = match view(s, args.get(1))? {
        Some(set) => set.has(s, args.get(2))?,
        None => false,
    };
    s.out.int(i64::from(has));
    Ok(())
}

pub(crate) fn smismember(s: &mut Context, args: Args<'_>) -> CommandResult {
    let set = view(s, args.get(1))?;
    let members = args.from(2);
    s.out.array(members.len());
    for member in members.iter() {
        let has = match &set {
            Some(set) => set.has(s, member)?,
            None => false,
        };
        s.out.int(i64::from(has));
    }
    Ok(())
}

pub(crate) fn scard(s: &mut Context, args: Args<'_>) -> CommandResult {
    let len = view(s, args.get(1))?.map_or(0, |set| set.len());
    s.out.number(len);
    Ok(())
}

pub(crate) fn smembers(s: &mut Context, args: Args<'_>) -> CommandResult {
    let Some(set) = view(s, args.get(1))? else {
        s.out.set(0);
        return Ok(());
    };
    let Some(numbers) = intset(s, &set)? else {
        return s.write_items(ReplyBuffer::set, |s, items| {
            set.each(s, |member, _| items.bulk(member))
        });
    };
    s.out.set(numbers.len());
    for number in numbers {
        s.out.bulk(number.to_string().as_bytes());
    }
    Ok(())
}

pub(crate) fn sscan(s: &mut Context, args: Args<'_>) -> CommandResult {
    let options = PageOptions::read(args, 2, "")?;
    let (next, found) = match view(s, args.get(1))? {
        Some(set) => set.page(s, options.cursor, options.count)?,
        None => (0, Vec::new()),
    };
    let found = options.matching(s, found)?;
    write_page(s, next, found.len());
    found.iter().for_each(|(member, _)| s.out.bulk(member));
    Ok(())
}

// ---- random members -----------------------------------------------------------------------------

pub(crate) fn spop(s: &mut Context, args: Args<'_>) -> CommandResult {
    let count = match args.len() {
        2 => None,
        3 => Some(count_of(args.get(2))?),
        _ => return Err(SYNTAX),
    };
    let Some(mut set) = fetch(s, args.get(1))? else {
        match count {
            None => s.out.null(),
            Some(_) => s.out.set(0),
        }
        return Ok(());
    };
    let found = set.sample_distinct(s, count.unwrap_or(1))?;
    if count.is_none() {
        s.out
            .bulk_or_null(found.first().map(|(member, _)| member.as_slice()));
    } else {
        s.out.set(found.len());
        found.iter().for_each(|(member, _)| s.out.bulk(member));
    }
    if found.is_empty() {
        return Ok(());
    }
    if found.len() as u64 == set.len() {
        set.0.delete(s)?;
        s.event(notify::SET, "spop", args.get(1));
        s.event(notify::GENERIC, "del", args.get(1));
        return Ok(());
    }
    for (member, _) in &found {
        set.remove(s, member)?;
    }
    store(s, &mut set, "spop")
}

pub(crate) fn srandmember(s: &mut Context, args: Args<'_>) -> CommandResult {
    let set = view(s, args.get(1))?;
    if args.len() == 2 {
        let one = match &set {
            Some(set) => set.random(s)?,
            None => None,
        };
        s.out
            .bulk_or_null(one.as_ref().map(|(member, _)| member.as_slice()));
        return Ok(());
    }
    if args.len() > 3 {
        return Err(SYNTAX);
    }
    let count = int(args.get(2))?;
    if !(-(i64::MAX / 2)..=i64::MAX).contains(&count) {
        return Err(command_error("ERR value is out of range"));
    }
    let found = match &set {
        Some(set) if count >= 0 => set.sample_distinct(s, count.unsigned_abs())?,
        Some(set) => set.sample_repeating(s, count.unsigned_abs())?,
        None => Vec::new(),
    };
    s.out.array(found.len());
    found.iter().for_each(|(member, _)| s.out.bulk(member));
    Ok(())
}

// ---- several sets -------------------------------------------------------------------------------

fn join(s: &mut Context, args: Args<'_>, join: Join) -> CommandResult {
    let joined = Joined::open(s, args.from(1), join, false)?;
    s.write_items(ReplyBuffer::set, |s, items| {
        joined.each(s, |_, member, _| items.bulk(member))
    })
}

pub(crate) fn sunion(s: &mut Context, args: Args<'_>) -> CommandResult {
    join(s, args, Join::Union)
}

pub(crate) fn sinter(s: &mut Context, args: Args<'_>) -> CommandResult {
    join(s, args, Join::Inter)
}

pub(crate) fn sdiff(s: &mut Context, args: Args<'_>) -> CommandResult {
    join(s, args, Join::Diff)
}

pub(crate) fn sintercard(s: &mut Context, args: Args<'_>) -> CommandResult {
    let (keys, rest) = counted_keys(args, 1, TOO_MANY_KEYS)?;
    let limit = match rest.len() {
        0 => 0,
        2 if rest.get(0).eq_ignore_ascii_case(b"limit") => {
            const NEGATIVE: CommandError = command_error("ERR LIMIT can't be negative");
            let limit = int(rest.get(1)).map_err(|_| NEGATIVE)?;
            usize::try_from(limit).map_err(|_| NEGATIVE)?
        }
        _ => return Err(SYNTAX),
    };
    let count = Joined::open(s, keys, Join::Inter, false)?.count(s, limit)?;
    s.out.count(count);
    Ok(())
}

fn join_store(s: &mut Context, args: Args<'_>, join: Join, event: &'static str) -> CommandResult {
    let mut set = Fields::new(args.get(1), Type::Set);
    set.0.write_in_chunks();
    Joined::open(s, args.from(2), join, false)?
        .each(s, |s, member, _| set.insert(s, member, b"").map(|()| true))?;
    if s.clear_destination(args.get(1), set.len())? {
        store(s, &mut set, event)?;
    }
    s.out.number(set.len());
    Ok(())
}

pub(crate) fn sunionstore(s: &mut Context, args: Args<'_>) -> CommandResult {
    join_store(s, args, Join::Union, "sunionstore")
}

pub(crate) fn sinterstore(s: &mut Context, args: Args<'_>) -> CommandResult {
    join_store(s, args, Join::Inter, "sinterstore")
}

pub(crate) fn sdiffstore(s: &mut Context, args: Args<'_>) -> CommandResult {
    join_store(s, args, Join::Diff, "sdiffstore")
}
