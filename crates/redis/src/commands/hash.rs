//! Hash commands.

use std::cell::Cell;

use firn_kv::storage::field::{put, remove, stored, value_of};
use firn_kv::storage::hash::{Fields, expiry_of};
use firn_kv::storage::{Collection, Type, ttl_index};
use firn_store::backend::ScopedNamespace;

use crate::commands::reply_limit::RepeatLimit;
use crate::commands::scan_options::{PageOptions, write_page};
use crate::context::Context;
use crate::error::{CommandError, CommandResult, SYNTAX, command_error, command_error_with};
use crate::pubsub::event::notify;
use crate::reply::{Proto, ReplyBuffer};
use crate::syntax::args::{Args, int};
use crate::syntax::number::Parsed;

/// A read of a whole hash with at most this many fields restarts as a transaction to delete expired fields. For a
/// larger hash it only skips them, so that the reply can stream.
const MAX_FIELDS_READ_IN_TRANSACTION: u64 = 10_000;

pub(crate) fn fetch(s: &mut Context, key: &[u8]) -> Result<Option<Fields>, CommandError> {
    Fields::fetch(s, key, Type::Hash)
}

/// Loads a hash to add fields to it, or creates one.
pub(crate) fn fetch_or_new(s: &mut Context, key: &[u8]) -> Result<Fields, CommandError> {
    let found = Collection::fetch_without_pages(s, key, Type::Hash)?;
    load_or_new(s, key, found)
}

/// The second half of [`fetch_or_new`], for a caller that has already read the metadata into `found`.
#[inline]
fn load_or_new(
    s: &mut Context,
    key: &[u8],
    found: Option<Box<Collection>>,
) -> Result<Fields, CommandError> {
    let found = found.map(|found| found.with_pages(s)).transpose()?;
    let found = match found.map(|found| Fields(found).checked(s)) {
        // If all fields have expired, the hash counts as deleted, and new fields must not inherit the key's expiry.
        Some(hash) if hash.0.expiry.is_some() => delete_if_all_expired(s, hash)?,
        found => found,
    };
    Ok(found.unwrap_or_else(|| Fields::new(key, Type::Hash)))
}

/// Returns the hash, or deletes it if all its fields have expired.
pub(crate) fn delete_if_all_expired(
    s: &mut Context,
    hash: Fields,
) -> Result<Option<Fields>, CommandError> {
    let now = s.field_time_ms();
    let mut is_alive = hash.0.meta.is_empty();
    if !is_alive {
        is_alive = hash.any(s, |stored| value_of(stored, now).is_some())?;
    }
    if !is_alive {
        hash.0.delete(s)?;
        s.event(notify::HASH, "hexpired", &hash.0.key);
        s.event(notify::GENERIC, "del", &hash.0.key);
    }
    Ok(is_alive.then_some(hash))
}

/// Writes a hash from which fields may have been removed, and emits `events`.
pub(crate) fn store_with(
    s: &mut Context,
    hash: &mut Fields,
    events: &[(bool, &'static str)],
) -> CommandResult {
    hash.store(s)?;
    for (_, event) in events.iter().filter(|(occurred, _)| *occurred) {
        s.event(notify::HASH, event, &hash.0.key);
    }
    if hash.len() == 0 {
        s.event(notify::GENERIC, "del", &hash.0.key);
    }
    Ok(())
}

pub(crate) fn view(s: &mut Context, key: &[u8]) -> Result<Option<Fields>, CommandError> {
    Fields::view(s, key, Type::Hash)
}

/// A field's value, if the hash and the field exist and the field has not expired.
fn get(
    s: &mut Context,
    hash: Option<&Fields>,
    field: &[u8],
) -> Result<Option<Vec<u8>>, CommandError> {
    let Some(hash) = hash else {
        return Ok(None);
    };
    let found = hash.get(s, field)?;
    let now = s.field_time_ms();
    Ok(found.and_then(|stored| value_of(&stored, now).map(<[u8]>::to_vec)))
}

/// A field's value in the hash at `key`. Returns `None` instead of failing if the key has another type.
pub(crate) fn field_of(
    s: &mut Context,
    key: &[u8],
    field: &[u8],
) -> Result<Option<Vec<u8>>, CommandError> {
    match view(s, key) {
        Ok(hash) => get(s, hash.as_ref(), field),
        Err(error) if error.is_result() => Ok(None),
        Err(stop) => Err(stop),
    }
}

/// Indexes the expiring fields of a renamed or copied hash under its new key `to`. `hash` is read from `ns`.
pub(crate) fn index_all_expiries(
    s: &mut Context,
    hash: Box<Collection>,
    ns: &ScopedNamespace,
    to: &[u8],
) -> CommandResult {
    if hash.kind != Type::Hash || hash.meta.is_empty() {
        return Ok(());
    }
    let mut other = std::mem::replace(&mut s.ns, ns.clone());
    let indexed = Fields(hash).each_paged(s, |s, field, stored| {
        let Some(at) = expiry_of(stored) else {
            return Ok(true);
        };
        std::mem::swap(&mut s.ns, &mut other);
        let inserted = ttl_index::insert(s, (to, field), None, at);
        std::mem::swap(&mut s.ns, &mut other);
        inserted.map(|()| true)
    });
    s.ns = other;
    indexed
}

/// Writes a field and keeps its expiry.
fn put_keeping_expiry(
    s: &mut Context,
    hash: &mut Fields,
    field: &[u8],
    value: &[u8],
) -> CommandResult {
    let old = hash.get(s, field)?;
    let now = s.field_time_ms();
    let expires_at = old.as_deref().and_then(expiry_of).filter(|at| *at > now);
    hash.put(s, field, &stored(value, expires_at)).map(drop)
}

fn unexpired(all: Vec<(Vec<u8>, Vec<u8>)>, now: u64) -> Vec<(Vec<u8>, Vec<u8>)> {
    let value = |(field, stored): (Vec<u8>, Vec<u8>)| {
        value_of(&stored, now).map(|value| (field, value.to_vec()))
    };
    all.into_iter().filter_map(value).collect()
}

// ---- write --------------------------------------------------------------------------------------

fn set_all(s: &mut Context, args: Args<'_>, command: &str) -> Result<i64, CommandError> {
    let pairs = args.from(2);
    if pairs.len() % 2 == 1 {
        return Err(command_error_with(format!(
            "ERR wrong number of arguments for '{command}' command"
        )));
    }
    let mut found = Collection::fetch_without_pages(s, args.get(1), Type::Hash)?;
    if let Some(hash) = &mut found
        && overwrite_one(s, hash, pairs)?
    {
        hash.store(s, false)?;
        s.event(notify::HASH, "hset", args.get(1));
        return Ok(0);
    }
    let mut hash = load_or_new(s, args.get(1), found)?;
    let mut new = 0;
    for at in (0..pairs.len()).step_by(2) {
        s.check_size(&[], pairs.get(at + 1).len())?;
        new += i64::from(put(s, &mut hash, pairs.get(at), pairs.get(at + 1))?);
    }
    hash.store(s)?;
    s.event(notify::HASH, "hset", args.get(1));
    Ok(new)
}

/// The fast path for one existing field of a paged hash. Returns whether it has written the field.
#[inline]
fn overwrite_one(
    s: &mut Context,
    hash: &mut Collection,
    pairs: Args<'_>,
) -> Result<bool, CommandError> {
    let has_expiring_fields = !hash.meta.is_empty();
    if pairs.len() != 2 || !hash.has_unread_pages() || has_expiring_fields {
        return Ok(false);
    }
    s.check_size(&[], pairs.get(1).len())?;
    hash.overwrite_in_pages(s, (pairs.get(0), &stored(pairs.get(1), None)))
}

pub(crate) fn hset(s: &mut Context, args: Args<'_>) -> CommandResult {
    let new = set_all(s, args, "hset")?;
    s.out.int(new);
    Ok(())
}

pub(crate) fn hmset(s: &mut Context, args: Args<'_>) -> CommandResult {
    set_all(s, args, "hmset")?;
    s.out.ok();
    Ok(())
}

pub(crate) fn hsetnx(s: &mut Context, args: Args<'_>) -> CommandResult {
    let mut hash = fetch_or_new(s, args.get(1))?;
    let is_free = get(s, Some(&hash), args.get(2))?.is_none();
    if is_free {
        put(s, &mut hash, args.get(2), args.get(3))?;
        hash.store(s)?;
        s.event(notify::HASH, "hset", args.get(1));
    }
    s.out.int(i64::from(is_free));
    Ok(())
}

pub(crate) fn hdel(s: &mut Context, args: Args<'_>) -> CommandResult {
    let mut deleted = 0;
    if let Some(mut hash) = fetch(s, args.get(1))? {
        let len = hash.len();
        for field in args.from(2).iter() {
            deleted += i64::from(remove(s, &mut hash, field)?);
        }
        if hash.len() < len {
            store_with(s, &mut hash, &[(deleted > 0, "hdel")])?;
        }
    }
    s.out.int(deleted);
    Ok(())
}

pub(crate) fn hincrby(s: &mut Context, args: Args<'_>) -> CommandResult {
    let by = int(args.get(3))?;
    let mut hash = fetch_or_new(s, args.get(1))?;
    let old = match get(s, Some(&hash), args.get(2))? {
        Some(value) => {
            int(&value).map_err(|_| command_error("ERR hash value is not an integer"))?
        }
        None => 0,
    };
    let new = old
        .checked_add(by)
        .ok_or(command_error("ERR increment or decrement would overflow"))?;
    put_keeping_expiry(s, &mut hash, args.get(2), new.to_string().as_bytes())?;
    hash.store(s)?;
    s.event(notify::HASH, "hincrby", args.get(1));
    s.out.int(new);
    Ok(())
}

pub(crate) fn hincrbyfloat(s: &mut Context, args: Args<'_>) -> CommandResult {
    const INFINITE: CommandError = command_error("ERR increment would produce NaN or Infinity");
    let by = Parsed::read(args.get(3)).ok_or(command_error("ERR value is not a valid float"))?;
    if !matches!(by, Parsed::Finite(_)) {
        return Err(command_error("ERR value is NaN or Infinity"));
    }
    let mut hash = fetch_or_new(s, args.get(1))?;
    let old = match get(s, Some(&hash), args.get(2))? {
        Some(value) => Parsed::read(&value),
        None => Parsed::read(b"0"),
    };
    let old = old.ok_or(command_error("ERR hash value is not a float"))?;
    let (Parsed::Finite(old), Parsed::Finite(by)) = (old, by) else {
        return Err(INFINITE);
    };
    let sum = old.plus(by).ok_or(INFINITE)?.print();
    put_keeping_expiry(s, &mut hash, args.get(2), sum.as_bytes())?;
    hash.store(s)?;
    s.event(notify::HASH, "hincrbyfloat", args.get(1));
    s.out.bulk(sum.as_bytes());
    Ok(())
}

// ---- read ---------------------------------------------------------------------------------------

pub(crate) fn hget(s: &mut Context, args: Args<'_>) -> CommandResult {
    let hash = view(s, args.get(1))?;
    let value = get(s, hash.as_ref(), args.get(2))?;
    s.out.bulk_or_null(value.as_deref());
    Ok(())
}

pub(crate) fn hmget(s: &mut Context, args: Args<'_>) -> CommandResult {
    let hash = view(s, args.get(1))?;
    let fields = args.from(2);
    s.out.array(fields.len());
    let mut limit = RepeatLimit::new(s, fields.iter());
    for field in fields.iter() {
        let value = get(s, hash.as_ref(), field)?;
        limit.add(value.as_ref().map_or(0, Vec::len))?;
        s.out.bulk_or_null(value.as_deref());
        s.charge_replies()?;
    }
    Ok(())
}

pub(crate) fn hlen(s: &mut Context, args: Args<'_>) -> CommandResult {
    let len = view(s, args.get(1))?.map_or(0, |hash| hash.len());
    s.out.number(len);
    Ok(())
}

pub(crate) fn hstrlen(s: &mut Context, args: Args<'_>) -> CommandResult {
    let hash = view(s, args.get(1))?;
    let value = get(s, hash.as_ref(), args.get(2))?;
    s.out.count(value.map_or(0, |value| value.len()));
    Ok(())
}

pub(crate) fn hexists(s: &mut Context, args: Args<'_>) -> CommandResult {
    let hash = view(s, args.get(1))?;
    let value = get(s, hash.as_ref(), args.get(2))?;
    s.out.int(i64::from(value.is_some()));
    Ok(())
}

/// Replies with the names of all fields, their values, or both.
fn write_all(s: &mut Context, key: &[u8], names: bool, values: bool) -> CommandResult {
    let header = if names && values {
        ReplyBuffer::map
    } else {
        ReplyBuffer::array
    };
    let Some(hash) = view(s, key)? else {
        header(&mut s.out, 0);
        return Ok(());
    };
    let now = s.field_time_ms();
    let is_in_transaction = s.txn.has_write_set();
    let must_stop = !is_in_transaction
        && s.deletes_expired_fields()
        && hash.len() <= MAX_FIELDS_READ_IN_TRANSACTION;
    let mut has_expired = false;
    let written = s.write_items(header, |s, items| {
        hash.each(s, |name, stored| {
            let Some(value) = value_of(stored, now) else {
                has_expired = is_in_transaction;
                // An expired field needs a transaction to delete it. Restart now, before any part of the reply is sent.
                return if must_stop {
                    Err(CommandError::NeedsTransaction)
                } else {
                    Ok(true)
                };
            };
            match (names, values) {
                (true, true) => items.push(name.len() + value.len(), |out| {
                    out.bulk(name);
                    out.bulk(value);
                }),
                (true, false) => items.bulk(name),
                (false, _) => items.bulk(value),
            }
        })
    });
    if has_expired {
        s.meet_expired_field(key, None);
    }
    written
}

pub(crate) fn hgetall(s: &mut Context, args: Args<'_>) -> CommandResult {
    write_all(s, args.get(1), true, true)
}

pub(crate) fn hkeys(s: &mut Context, args: Args<'_>) -> CommandResult {
    write_all(s, args.get(1), true, false)
}

pub(crate) fn hvals(s: &mut Context, args: Args<'_>) -> CommandResult {
    write_all(s, args.get(1), false, true)
}

pub(crate) fn hscan(s: &mut Context, args: Args<'_>) -> CommandResult {
    let options = PageOptions::read(args, 2, "novalues")?;
    let hash = view(s, args.get(1))?;
    let (next, found) = match &hash {
        Some(hash) => hash.page(s, options.cursor, options.count)?,
        None => (0, Vec::new()),
    };
    if let Some(hash) = &hash {
        for (field, stored) in &found {
            hash.report_if_expired(s, field, stored);
        }
    }
    let found = unexpired(found, s.field_time_ms());
    let found = options.matching(s, found)?;
    let with_values = !options.has_flag;
    write_page(s, next, found.len() * if with_values { 2 } else { 1 });
    for (field, value) in &found {
        s.out.bulk(field);
        if with_values {
            s.out.bulk(value);
        }
    }
    Ok(())
}

pub(crate) fn hrandfield(s: &mut Context, args: Args<'_>) -> CommandResult {
    let now = s.field_time_ms();
    let has_expired = Cell::new(false);
    write_random_fields(s, args, |stored| {
        let is_alive = value_of(stored, now).is_some();
        has_expired.set(has_expired.get() || !is_alive);
        is_alive
    })?;
    if has_expired.get() {
        s.meet_expired_field(args.get(1), None);
    }
    Ok(())
}

fn write_random_fields(
    s: &mut Context,
    args: Args<'_>,
    is_alive: impl Fn(&[u8]) -> bool,
) -> CommandResult {
    let hash = view(s, args.get(1))?;
    if args.len() == 2 {
        let found = match &hash {
            Some(hash) => hash.sample_repeating_where(s, 1, is_alive)?.pop(),
            None => None,
        };
        s.out
            .bulk_or_null(found.as_ref().map(|(field, _)| field.as_slice()));
        return Ok(());
    }
    let count = int(args.get(2))?;
    let with_values = match args.len() {
        3 => false,
        4 if args.get(3).eq_ignore_ascii_case(b"withvalues") => true,
        _ => return Err(SYNTAX),
    };
    if with_values && !(-(i64::MAX / 2)..=i64::MAX / 2).contains(&count) || count == i64::MIN {
        return Err(command_error("ERR value is out of range"));
    }
    let found = match &hash {
        Some(hash) if count >= 0 => {
            hash.sample_distinct_where(s, count.unsigned_abs(), is_alive)?
        }
        Some(hash) => hash.sample_repeating_where(s, count.unsigned_abs(), is_alive)?,
        None => Vec::new(),
    };
    let found = unexpired(found, s.field_time_ms());
    let is_nested = with_values && s.out.proto == Proto::V3;
    let each = if with_values && !is_nested { 2 } else { 1 };
    s.out.array(found.len() * each);
    for (field, value) in &found {
        if is_nested {
            s.out.array(2);
        }
        s.out.bulk(field);
        if with_values {
            s.out.bulk(value);
        }
    }
    Ok(())
}
