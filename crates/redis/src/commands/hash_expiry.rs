//! Commands for the expiry of hash fields.

use firn_io::lead::TOLERANCE_MS;
use firn_kv::storage::field::{index_expiry, put, remove, stored, value_of};
use firn_kv::storage::hash::{Fields, expiry_of};
use firn_kv::storage::{Type, ttl_index};
use firn_kv::txn::expired_fields::MAX_DELETED_FIELDS;

use crate::commands::hash::{delete_if_all_expired, fetch, fetch_or_new, store_with, view};
use crate::commands::reply_limit::RepeatLimit;
use crate::commands::strings::Unit;
use crate::context::Context;
use crate::error::{CommandError, CommandResult, command_error, command_error_with};
use crate::pubsub::event::notify;
use crate::syntax::args::{Args, int, integer};

/// Exclusive upper bound of a field's expiry time, in Unix milliseconds.
const MAX_EXPIRY_MS: u64 = 1 << 46;

const NO_FIELDS: CommandError =
    command_error("ERR Mandatory argument FIELDS is missing or not at the right position");
const NEGATIVE_TIME: CommandError = command_error("ERR invalid expire time, must be >= 0");
/// The errors for an invalid number of fields. `HEXPIRE` and its variants use the first, other commands the second.
const BAD_EXPIRE_COUNT: CommandError =
    command_error("ERR Parameter `numFields` should be greater than 0");
const BAD_COUNT: CommandError = command_error("ERR Number of fields must be a positive integer");

/// Parses `FIELDS count` at `at` and returns the fields that follow.
fn parse_fields<'a>(
    args: Args<'a>,
    at: usize,
    bad_count: CommandError,
) -> Result<Args<'a>, CommandError> {
    if !args.get(at).eq_ignore_ascii_case(b"fields") {
        return Err(NO_FIELDS);
    }
    let count = int(args.get(at + 1)).ok().filter(|count| *count > 0);
    let count = count.ok_or(bad_count)?;
    let fields = args.from(at + 2);
    if fields.len() as i64 == count {
        Ok(fields)
    } else {
        Err(command_error(
            "ERR The `numfields` parameter must match the number of arguments",
        ))
    }
}

/// Whether the option `NX`, `XX`, `GT` or `LT` allows changing the expiry from `old` to `new`.
fn allows(condition: &[u8], old: Option<u64>, new: u64) -> bool {
    match condition {
        b"nx" => old.is_none(),
        b"xx" => old.is_some(),
        b"gt" => old.is_some_and(|old| new > old),
        b"lt" => old.is_none_or(|old| new < old),
        _ => true,
    }
}

fn expire(s: &mut Context, args: Args<'_>, ms: i64, is_relative: bool) -> CommandResult {
    let now = s.time_ms();
    let given = int(args.get(2))?;
    if given < 0 {
        return Err(NEGATIVE_TIME);
    }
    let at = given.checked_mul(ms);
    let at = at.and_then(|at| at.checked_add(if is_relative { now as i64 } else { 0 }));
    let at = at.filter(|at| *at < MAX_EXPIRY_MS as i64).ok_or_else(|| {
        let command = String::from_utf8_lossy(args.get(0)).to_lowercase();
        command_error_with(format!("ERR invalid expire time in '{command}' command"))
    })? as u64;
    let at = if is_relative {
        at
    } else {
        s.lead().to_store(at)
    };
    let condition = args.get(3).to_ascii_lowercase();
    let has_condition = matches!(condition.as_slice(), b"nx" | b"xx" | b"gt" | b"lt");
    let fields = parse_fields(args, if has_condition { 4 } else { 3 }, BAD_EXPIRE_COUNT)?;
    let hash = fetch(s, args.get(1))?;
    s.out.array(fields.len());
    let Some(mut hash) = hash else {
        fields.iter().for_each(|_| s.out.int(-2));
        return Ok(());
    };
    let mut is_changed = false;
    let mut is_deleted = false;
    for field in fields.iter() {
        let found = hash.get(s, field)?;
        let value = found
            .as_deref()
            .and_then(|stored| value_of(stored, s.field_time_ms()));
        let (Some(value), Some(old)) = (value, found.as_deref().map(expiry_of)) else {
            s.out.int(-2);
            continue;
        };
        if !allows(if has_condition { &condition } else { b"" }, old, at) {
            s.out.int(0);
        } else if at <= now {
            remove(s, &mut hash, field)?;
            is_deleted = true;
            s.out.int(2);
        } else {
            hash.put(s, field, &stored(value, Some(at)))?;
            index_expiry(s, &mut hash, field, old, Some(at))?;
            is_changed = true;
            s.out.int(1);
        }
    }
    if is_changed || is_deleted {
        store_with(
            s,
            &mut hash,
            &[(is_deleted, "hdel"), (is_changed, "hexpire")],
        )?;
    }
    Ok(())
}

pub(crate) fn hexpire(s: &mut Context, args: Args<'_>) -> CommandResult {
    expire(s, args, 1_000, true)
}

pub(crate) fn hpexpire(s: &mut Context, args: Args<'_>) -> CommandResult {
    expire(s, args, 1, true)
}

pub(crate) fn hexpireat(s: &mut Context, args: Args<'_>) -> CommandResult {
    expire(s, args, 1_000, false)
}

pub(crate) fn hpexpireat(s: &mut Context, args: Args<'_>) -> CommandResult {
    expire(s, args, 1, false)
}

/// `FIRN.HPURGE`: deletes each given field that has expired. If no fields are given, which only the server itself can
/// do, searches the hash for expired fields.
pub(crate) fn purge(s: &mut Context, args: Args<'_>) -> CommandResult {
    let purged = s.deleting_fields(|s| {
        let Some(mut hash) = fetch(s, args.get(1))? else {
            return Ok(0);
        };
        if args.len() > 2 {
            return purge_fields(s, &mut hash, args.from(2).iter());
        }
        let Some(mut hash) = delete_if_all_expired(s, hash)? else {
            return Ok(0);
        };
        let expired = first_expired(s, &hash)?;
        purge_fields(s, &mut hash, expired.iter().map(Vec::as_slice))
    })?;
    s.out.int(purged);
    Ok(())
}

fn first_expired(s: &mut Context, hash: &Fields) -> Result<Vec<Vec<u8>>, CommandError> {
    let now = s.time_ms();
    let mut expired = Vec::new();
    hash.each(s, |field, stored| {
        if value_of(stored, now).is_none() {
            expired.push(field.to_vec());
        }
        Ok(expired.len() < MAX_DELETED_FIELDS)
    })?;
    Ok(expired)
}

/// Deletes each of `fields` that has expired, and returns their number.
fn purge_fields<'a>(
    s: &mut Context,
    hash: &mut Fields,
    fields: impl Iterator<Item = &'a [u8]>,
) -> Result<i64, CommandError> {
    let now = s.time_ms();
    let mut purged = 0;
    for field in fields {
        let found = hash.get(s, field)?;
        if found.is_some_and(|stored| value_of(&stored, now).is_none()) {
            remove(s, hash, field)?;
            purged += 1;
        }
    }
    if purged > 0 {
        store_with(s, hash, &[(true, "hexpired")])?;
    }
    Ok(purged)
}

pub(crate) fn hpersist(s: &mut Context, args: Args<'_>) -> CommandResult {
    let fields = parse_fields(args, 2, BAD_COUNT)?;
    let now = s.field_time_ms();
    let mut hash = fetch(s, args.get(1))?;
    s.out.array(fields.len());
    let mut is_changed = false;
    for field in fields.iter() {
        let found = match &hash {
            Some(hash) => hash.get(s, field)?,
            None => None,
        };
        let value = found.as_deref().and_then(|stored| value_of(stored, now));
        match (value, &mut hash) {
            (Some(value), Some(hash)) if found.as_deref().and_then(expiry_of).is_some() => {
                put(s, hash, field, value)?;
                is_changed = true;
                s.out.int(1);
            }
            (value, _) => s.out.int(if value.is_some() { -1 } else { -2 }),
        }
    }
    if let Some(mut hash) = hash.filter(|_| is_changed) {
        hash.store(s)?;
        s.event(notify::HASH, "hpersist", args.get(1));
    }
    Ok(())
}

fn write_expiry(s: &mut Context, args: Args<'_>, show: impl Fn(u64, u64) -> u64) -> CommandResult {
    let fields = parse_fields(args, 2, BAD_COUNT)?;
    let now = s.time_ms();
    let hash = view(s, args.get(1))?;
    s.out.array(fields.len());
    for field in fields.iter() {
        let found = match &hash {
            Some(hash) => hash.get(s, field)?,
            None => None,
        };
        let found = found.filter(|stored| value_of(stored, s.field_time_ms()).is_some());
        match found.map(|stored| expiry_of(&stored)) {
            None => s.out.int(-2),
            Some(None) => s.out.int(-1),
            Some(Some(at)) => s.out.number(show(at, now)),
        }
    }
    Ok(())
}

pub(crate) fn httl(s: &mut Context, args: Args<'_>) -> CommandResult {
    write_expiry(s, args, |at, now| {
        at.saturating_sub(now).max(1).div_ceil(1_000)
    })
}

pub(crate) fn hpttl(s: &mut Context, args: Args<'_>) -> CommandResult {
    write_expiry(s, args, |at, now| at.saturating_sub(now).max(1))
}

pub(crate) fn hexpiretime(s: &mut Context, args: Args<'_>) -> CommandResult {
    let lead = s.lead();
    // A converted time may be some milliseconds off, which must not round it up to the next second.
    let error_ms = lead.ms().min(TOLERANCE_MS);
    write_expiry(s, args, |at, _| {
        lead.to_wall(at).saturating_sub(error_ms).div_ceil(1_000)
    })
}

pub(crate) fn hpexpiretime(s: &mut Context, args: Args<'_>) -> CommandResult {
    let lead = s.lead();
    write_expiry(s, args, |at, _| lead.to_wall(at))
}

// ---- HSETEX, HGETEX, HGETDEL --------------------------------------------------------------------

/// A change to a field's expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpiryChange {
    /// Keep the current expiry.
    Keep,
    /// Remove the expiry.
    Persist,
    /// Expire at this time, in Unix milliseconds.
    At(u64),
}

impl ExpiryChange {
    /// The event for a field that is changed at `now_ms`.
    fn event(self, now_ms: u64) -> &'static str {
        match self {
            Self::At(at_ms) if at_ms <= now_ms => "hdel",
            Self::At(_) => "hexpire",
            Self::Keep | Self::Persist => "hpersist",
        }
    }
}

/// The options of `HSETEX` and `HGETEX`, which may come in any order.
#[derive(Debug)]
struct Options<'a> {
    change: Option<ExpiryChange>,
    /// Whether the key must exist (`XX`) or must not (`NX`).
    key: Option<bool>,
    /// Whether all fields must exist (`FXX`) or none may (`FNX`).
    fields: Option<bool>,
    /// The arguments after `FIELDS count`.
    field_args: Args<'a>,
}

impl<'a> Options<'a> {
    fn read(s: &Context, args: Args<'a>, command: &str) -> Result<Self, CommandError> {
        let mut change = None;
        let mut key = None;
        let mut fields = None;
        let mut field_args = None;
        let mut rest = args.from(2);
        let writes = command == "hsetex";
        let only_one = |is_repeated: bool, of: &str| {
            if is_repeated {
                Err(command_error_with(format!(
                    "ERR Only one of {of} arguments can be specified"
                )))
            } else {
                Ok(())
            }
        };
        let changes = if writes {
            "EX, PX, EXAT, PXAT or KEEPTTL"
        } else {
            "EX, PX, EXAT, PXAT or PERSIST"
        };
        while !rest.is_empty() {
            let option = rest.get(0).to_ascii_lowercase();
            let mut len = 1;
            match option.as_slice() {
                b"fields" if field_args.is_none() => {
                    let count = integer(rest.get(1)).and_then(|count| usize::try_from(count).ok());
                    let count = count.filter(|count| *count > 0);
                    let count = count.ok_or(command_error("ERR invalid number of fields"))?;
                    let count = count.saturating_mul(1 + usize::from(writes));
                    if count > rest.len() - 2 {
                        return Err(command_error("ERR wrong number of arguments"));
                    }
                    field_args = Some(rest.from(2).to(count));
                    len = 2 + count;
                }
                b"nx" | b"xx" if writes => {
                    only_one(key.replace(option == b"xx").is_some(), "XX or NX")?
                }
                b"fnx" | b"fxx" if writes => {
                    only_one(fields.replace(option == b"fxx").is_some(), "FXX or FNX")?
                }
                b"keepttl" if writes => {
                    only_one(change.replace(ExpiryChange::Keep).is_some(), changes)?
                }
                b"persist" if !writes => {
                    only_one(change.replace(ExpiryChange::Persist).is_some(), changes)?
                }
                _ => {
                    let Some(unit) = Unit::of(&option).filter(|_| rest.len() > 1) else {
                        let option = String::from_utf8_lossy(rest.get(0));
                        return Err(command_error_with(format!(
                            "ERR unknown argument: {option}"
                        )));
                    };
                    only_one(change.is_some(), changes)?;
                    let value = int(rest.get(1))?;
                    if value < 0 {
                        return Err(NEGATIVE_TIME);
                    }
                    let at = unit.expiry(value, s).map(|expiry| expiry.at_ms);
                    let at = at.filter(|at| *at < MAX_EXPIRY_MS).ok_or_else(|| {
                        command_error_with(format!(
                            "ERR invalid expire time in '{command}' command"
                        ))
                    })?;
                    change = Some(ExpiryChange::At(at));
                    len = 2;
                }
            }
            rest = rest.from(len);
        }
        let field_args = field_args.ok_or(NO_FIELDS)?;
        Ok(Self {
            change,
            key,
            fields,
            field_args,
        })
    }
}

/// Writes a field and updates its expiry. Removes the field if that expiry has passed.
fn write_field(
    s: &mut Context,
    hash: &mut Fields,
    field: &[u8],
    value: &[u8],
    change: ExpiryChange,
) -> CommandResult {
    let old = hash.get(s, field)?.as_deref().and_then(expiry_of);
    let now = s.time_ms();
    let at = match change {
        ExpiryChange::At(at) => Some(at),
        ExpiryChange::Keep => old.filter(|old| *old > s.field_time_ms()),
        ExpiryChange::Persist => None,
    };
    if matches!(change, ExpiryChange::At(at) if at <= now) {
        remove(s, hash, field)?;
        return Ok(());
    }
    hash.put(s, field, &stored(value, at))?;
    match (change, old) {
        (ExpiryChange::At(_), _) => index_expiry(s, hash, field, old, at),
        (ExpiryChange::Persist, Some(old)) => ttl_index::remove(s, (&hash.0.key, field), old),
        // The TTL index is already up to date.
        (ExpiryChange::Keep | ExpiryChange::Persist, _) => Ok(()),
    }
}

pub(crate) fn hsetex(s: &mut Context, args: Args<'_>) -> CommandResult {
    let options = Options::read(s, args, "hsetex")?;
    let pairs = options.field_args;
    let mut hash = fetch_or_new(s, args.get(1))?;
    let now = s.field_time_ms();
    if options.key.is_some() && hash.len() > 0 {
        hash =
            delete_if_all_expired(s, hash)?.unwrap_or_else(|| Fields::new(args.get(1), Type::Hash));
    }
    let mut is_refused = options.key.is_some_and(|wanted| wanted != (hash.len() > 0));
    for at in (0..pairs.len()).step_by(2) {
        s.check_size(&[], pairs.get(at + 1).len())?;
        if let Some(wanted) = options.fields {
            let found = hash.get(s, pairs.get(at))?;
            let exists = found.is_some_and(|stored| value_of(&stored, now).is_some());
            is_refused |= exists != wanted;
        }
    }
    if !is_refused {
        let is_new = hash.len() == 0;
        let change = options.change.unwrap_or(ExpiryChange::Persist);
        for at in (0..pairs.len()).step_by(2) {
            write_field(s, &mut hash, pairs.get(at), pairs.get(at + 1), change)?;
        }
        let expires = matches!(change, ExpiryChange::At(_));
        let event = change.event(s.time_ms());
        // A new hash whose fields expire at once is never stored, so its `new` event must be emitted here.
        if is_new && hash.len() == 0 {
            s.event(notify::NEW, "new", args.get(1));
        }
        store_with(s, &mut hash, &[(true, "hset"), (expires, event)])?;
    }
    s.out.int(i64::from(!is_refused));
    Ok(())
}

pub(crate) fn hgetex(s: &mut Context, args: Args<'_>) -> CommandResult {
    let options = Options::read(s, args, "hgetex")?;
    let fields = options.field_args;
    let hash = fetch(s, args.get(1))?;
    let now = s.field_time_ms();
    s.out.array(fields.len());
    let Some(mut hash) = hash else {
        fields.iter().for_each(|_| s.out.null());
        return Ok(());
    };
    let mut is_changed = false;
    let mut limit = RepeatLimit::new(s, fields.iter());
    for field in fields.iter() {
        let found = hash.get(s, field)?;
        let value = found.as_deref().and_then(|stored| value_of(stored, now));
        limit.add(value.map_or(0, <[u8]>::len))?;
        s.out.bulk_or_null(value);
        s.charge_replies()?;
        let has_expiry = found.as_deref().and_then(expiry_of).is_some();
        if let (Some(value), Some(change)) = (value, options.change)
            && (has_expiry || change != ExpiryChange::Persist)
        {
            write_field(s, &mut hash, field, value, change)?;
            is_changed = true;
        }
    }
    if is_changed && let Some(change) = options.change {
        let event = change.event(s.time_ms());
        store_with(s, &mut hash, &[(true, event)])?;
    }
    Ok(())
}

pub(crate) fn hgetdel(s: &mut Context, args: Args<'_>) -> CommandResult {
    let fields = parse_fields(args, 2, BAD_COUNT)?;
    let mut hash = fetch(s, args.get(1))?;
    let now = s.field_time_ms();
    s.out.array(fields.len());
    let mut is_changed = false;
    for field in fields.iter() {
        let found = match &mut hash {
            Some(hash) => hash.get(s, field)?,
            None => None,
        };
        let value = found.as_deref().and_then(|stored| value_of(stored, now));
        s.out.bulk_or_null(value);
        s.charge_replies()?;
        if let (Some(hash), true) = (&mut hash, value.is_some()) {
            remove(s, hash, field)?;
            is_changed = true;
        }
    }
    if let Some(mut hash) = hash.filter(|_| is_changed) {
        store_with(s, &mut hash, &[(true, "hdel")])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::testing::{ADMIN, call, redis, request_of, run};

    #[tokio::test]
    async fn the_events_are_those_of_redis_8() {
        let redis = redis();
        for (line, expected) in [
            ("hgetex h persist fields 1 lasting", ""),
            ("hgetex h persist fields 2 lasting expiring", "hpersist"),
            ("hgetex h ex 5 fields 1 lasting", "hexpire"),
            ("hgetex h pxat 1 fields 1 lasting", "hdel"),
            ("hgetex h ex 0 fields 2 lasting expiring", "hdel del"),
            ("hsetex h keepttl fields 1 expiring v", "hset"),
            ("hsetex h ex 5 fields 1 lasting v", "hset hexpire"),
            ("hsetex h ex 0 fields 1 missing v", "hset hdel"),
            ("hsetex missing pxat 1 fields 1 f v", "new hset hdel del"),
            ("hexpire h 0 fields 1 lasting", "hdel"),
            ("hpersist h fields 1 lasting", ""),
        ] {
            run(&redis, "hset h lasting v").await;
            run(&redis, "hsetex h ex 100 fields 1 expiring v").await;
            let mut request = request_of(&[&line.split(' ').collect::<Vec<_>>()]);
            request.notify_flags = notify::HASH | notify::GENERIC | notify::NEW;
            let events = call(&redis, ADMIN, Arc::new(request)).await.unwrap().events;
            let names: Vec<_> = events.iter().map(|event| &*event.name).collect();
            assert_eq!(names.join(" "), expected, "{line}");
        }
    }
}
