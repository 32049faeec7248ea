//! Set commands.

use std::collections::BTreeSet;

use crate::redis::args::{Args, integer};
use crate::redis::commands::list::{count_of, counted_keys};
use crate::redis::commands::strings::int;
use crate::redis::context::Context;
use crate::redis::error::{CommandError, CommandResult, SYNTAX, command_error};
use crate::redis::event::notify;
use crate::redis::scan_options::{PageOptions, write_page};
use crate::redis::types::Type;
use crate::redis::types::hash::Fields;

/// The error for a `numkeys` that exceeds the number of arguments.
pub(crate) const TOO_MANY_KEYS: CommandError =
    command_error("ERR Number of keys can't be greater than number of args");

fn fetch(s: &mut Context, key: &[u8]) -> Result<Option<Fields>, CommandError> {
    Fields::fetch(s, key, Type::Set)
}

fn view(s: &mut Context, key: &[u8]) -> Result<Option<Fields>, CommandError> {
    Fields::view(s, key, Type::Set)
}

/// Returns all members. A small set of integers is sorted numerically, like Redis's intset.
fn members(s: &mut Context, set: Option<&Fields>) -> Result<Vec<Vec<u8>>, CommandError> {
    let Some(set) = set else {
        return Ok(Vec::new());
    };
    let all = set.all(s)?.into_iter().map(|(member, _)| member);
    let mut all: Vec<Vec<u8>> = all.collect();
    if all.len() <= 512 && all.iter().all(|member| integer(member).is_some()) {
        all.sort_by_key(|member| integer(member));
    }
    Ok(all)
}

fn store(s: &mut Context, set: &Fields, event: &'static str) -> CommandResult {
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
        store(s, &set, "sadd")?;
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
            store(s, &set, "srem")?;
        }
    }
    s.out.int(removed);
    Ok(())
}

pub(crate) fn smove(s: &mut Context, args: Args<'_>) -> CommandResult {
    let (from, to, member) = (args.get(1), args.get(2), args.get(3));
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
        store(s, &source, "srem")?;
        if is_new {
            store(s, &target, "sadd")?;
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
    let set = view(s, args.get(1))?;
    let all = members(s, set.as_ref())?;
    write_set(s, &all);
    Ok(())
}

fn write_set(s: &mut Context, members: &[Vec<u8>]) {
    s.out.set(members.len());
    members.iter().for_each(|member| s.out.bulk(member));
}

pub(crate) fn sscan(s: &mut Context, args: Args<'_>) -> CommandResult {
    let options = PageOptions::read(args, 2, "")?;
    let (next, found) = match view(s, args.get(1))? {
        Some(set) => set.page(s, options.cursor, options.count)?,
        None => (0, Vec::new()),
    };
    let found = options.matching(found)?;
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
    store(s, &set, "spop")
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Join {
    Union,
    Inter,
    Diff,
}

/// Computes a union, intersection or difference. The latter two stop after `max_members` members.
fn joined(
    s: &mut Context,
    keys: Args<'_>,
    join: Join,
    max_members: usize,
) -> Result<Vec<Vec<u8>>, CommandError> {
    s.take_snapshot()?;
    let (mut sets, mut seen) = (Vec::new(), BTreeSet::new());
    for (nth, key) in keys.iter().enumerate() {
        // A repeated key changes nothing, except that the first set of a difference can be subtracted from itself.
        if nth == 0 || seen.insert(key) {
            sets.push(view(s, key)?);
        }
    }
    if join == Join::Union {
        let mut all = BTreeSet::new();
        for set in &sets {
            all.extend(members(s, set.as_ref())?);
        }
        return Ok(all.into_iter().collect());
    }
    let is_inter = join == Join::Inter;
    if is_inter && sets.iter().any(Option::is_none) {
        return Ok(Vec::new());
    }
    if is_inter {
        // Iterate over the smallest set.
        sets.sort_by_key(|set| set.as_ref().map_or(0, |set| set.len()));
    }
    let mut found = Vec::new();
    let first = sets.first().and_then(Option::as_ref);
    for member in members(s, first)? {
        let mut is_wanted = true;
        for set in sets.iter().skip(1).flatten() {
            is_wanted &= set.has(s, &member)? == is_inter;
            if !is_wanted {
                break;
            }
        }
        if is_wanted {
            found.push(member);
        }
        if found.len() == max_members {
            break;
        }
    }
    Ok(found)
}

fn join(s: &mut Context, args: Args<'_>, join: Join) -> CommandResult {
    let found = joined(s, args.from(1), join, usize::MAX)?;
    write_set(s, &found);
    Ok(())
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
    let max_members = if limit == 0 { usize::MAX } else { limit };
    let found = joined(s, keys, Join::Inter, max_members)?;
    s.out.count(found.len());
    Ok(())
}

fn join_store(s: &mut Context, args: Args<'_>, join: Join, event: &'static str) -> CommandResult {
    let found = joined(s, args.from(2), join, usize::MAX)?;
    let key = args.get(1);
    let old = s.fetch(key)?;
    if let Some(old) = &old {
        s.delete_found(key, old)?;
    }
    let mut set = Fields::new(key, Type::Set);
    for member in &found {
        set.put(s, member, b"")?;
    }
    if !found.is_empty() {
        store(s, &set, event)?;
    } else if old.is_some() {
        s.event(notify::GENERIC, "del", key);
    }
    s.out.count(found.len());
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
