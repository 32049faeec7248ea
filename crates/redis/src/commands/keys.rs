//! Generic commands for keys of any type: existence, expiry, renaming, scans and whole-database operations.

use std::collections::BTreeSet;
use std::ops::Bound;

use firn_engine::ScanOptions;
use firn_kv::databases::database_name;
use firn_kv::state::key_counts::MAX_EXACT_COUNT;
use firn_kv::storage::{Collection, type_name};
use firn_kv::txn::scan::{random_key, scan_range};
use firn_store::access::Right;
use firn_store::backend::ScopedNamespace;
use firn_store::cost;
use firn_store::expiry::Expiry;
use firn_store::pool::spend;
use firn_store::range::{Bounds, EntryRef, Range, bounds_of};

use crate::commands::hash;
use crate::commands::scan_options::{INVALID_CURSOR, PageOptions, write_page};
use crate::commands::strings::Unit;
use crate::context::{Context, KeyEntry};
use crate::error::{
    CommandError, CommandResult, NOT_AN_INTEGER, SYNTAX, command_error, command_error_with,
};
use crate::object::encoding;
use crate::pubsub::event::notify;
use crate::reply::ReplyBuffer;
use crate::reply::items::Items;
use crate::syntax::args::{Args, int, integer};
use crate::syntax::glob;

const NO_SUCH_KEY: CommandError = command_error("ERR no such key");

// ---- existence ----------------------------------------------------------------------------------

pub(crate) fn del(s: &mut Context, args: Args<'_>) -> CommandResult {
    let mut seen = BTreeSet::new();
    let mut deleted = 0;
    for key in args.from(1).iter() {
        if args.len() > 2 && !seen.insert(key) {
            continue;
        }
        s.spend(cost::ACCESS)?;
        if let Some(found) = s.fetch_metadata(key)? {
            s.record_read(Some(&found));
            s.delete_found(key, &found)?;
            s.event(notify::GENERIC, "del", key);
            deleted += 1;
        }
    }
    s.out.int(deleted);
    Ok(())
}

pub(crate) fn exists(s: &mut Context, args: Args<'_>) -> CommandResult {
    let mut count = 0;
    for key in args.from(1).iter() {
        s.spend(cost::ACCESS)?;
        let found = s.view_metadata(key)?;
        s.record_read(found.as_ref());
        count += i64::from(found.is_some());
    }
    s.out.int(count);
    Ok(())
}

pub(crate) fn type_of(s: &mut Context, args: Args<'_>) -> CommandResult {
    let found = s.view_metadata(args.get(1))?;
    let name = found.map_or("none", |found| type_name(&found.value, found.is_typed));
    s.out.simple(name);
    Ok(())
}

// ---- expiry -------------------------------------------------------------------------------------

/// The conditions of `EXPIRE` and its variants.
#[derive(Clone, Copy, Debug, Default)]
struct ExpireOptions {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
}

impl ExpireOptions {
    fn read(args: Args<'_>) -> Result<Self, CommandError> {
        let mut options = Self::default();
        for option in args.iter() {
            match option.to_ascii_lowercase().as_slice() {
                b"nx" => options.nx = true,
                b"xx" => options.xx = true,
                b"gt" => options.gt = true,
                b"lt" => options.lt = true,
                _ => {
                    let option = String::from_utf8_lossy(option);
                    return Err(command_error_with(format!(
                        "ERR Unsupported option {option}"
                    )));
                }
            }
        }
        if options.nx && (options.xx || options.gt || options.lt) {
            return Err(command_error(
                "ERR NX and XX, GT or LT options at the same time are not compatible",
            ));
        }
        if options.gt && options.lt {
            return Err(command_error(
                "ERR GT and LT options at the same time are not compatible",
            ));
        }
        Ok(options)
    }

    /// Whether the conditions allow the change. A key without an expiry counts as having an infinite TTL.
    fn allow(self, old: Option<Expiry>, new: Expiry) -> bool {
        match old {
            None => !self.xx && !self.gt,
            Some(old) => {
                let old = old.at_ms;
                let new = new.at_ms;
                !self.nx && (!self.gt || new > old) && (!self.lt || new < old)
            }
        }
    }
}

fn expire_with(s: &mut Context, args: Args<'_>, unit: Unit, command: &str) -> CommandResult {
    let options = ExpireOptions::read(args.from(3))?;
    let value = int(args.get(2))?;
    let now = s.time_ms();
    let Some(expiry) = unit.expiry(value, s) else {
        return Err(command_error_with(format!(
            "ERR invalid expire time in '{command}' command"
        )));
    };
    let key = args.get(1);
    let changed = match s.fetch_metadata(key)? {
        Some(found) if options.allow(found.expiry, expiry) => {
            if expiry.at_ms <= now {
                s.delete_found(key, &found)?;
                s.event(notify::GENERIC, "del", key);
            } else {
                s.set_or_renew_expiry(key, &found, expiry)?;
                s.event(notify::GENERIC, "expire", key);
            }
            true
        }
        _ => false,
    };
    s.out.int(i64::from(changed));
    Ok(())
}

pub(crate) fn expire(s: &mut Context, args: Args<'_>) -> CommandResult {
    expire_with(
        s,
        args,
        Unit {
            seconds: true,
            relative: true,
        },
        "expire",
    )
}

pub(crate) fn pexpire(s: &mut Context, args: Args<'_>) -> CommandResult {
    expire_with(
        s,
        args,
        Unit {
            seconds: false,
            relative: true,
        },
        "pexpire",
    )
}

pub(crate) fn expireat(s: &mut Context, args: Args<'_>) -> CommandResult {
    expire_with(
        s,
        args,
        Unit {
            seconds: true,
            relative: false,
        },
        "expireat",
    )
}

pub(crate) fn pexpireat(s: &mut Context, args: Args<'_>) -> CommandResult {
    expire_with(
        s,
        args,
        Unit {
            seconds: false,
            relative: false,
        },
        "pexpireat",
    )
}

fn expiry_of(s: &mut Context, args: Args<'_>, show: impl Fn(u64, u64) -> u64) -> CommandResult {
    let now = s.time_ms();
    let answer = match s.view_metadata(args.get(1))? {
        None => -2,
        Some(found) => match found.expiry {
            None => -1,
            Some(expiry) => i64::try_from(show(expiry.at_ms, now)).unwrap_or(i64::MAX),
        },
    };
    s.out.int(answer);
    Ok(())
}

pub(crate) fn ttl(s: &mut Context, args: Args<'_>) -> CommandResult {
    expiry_of(s, args, |at, now| (at.saturating_sub(now) + 500) / 1_000)
}

pub(crate) fn pttl(s: &mut Context, args: Args<'_>) -> CommandResult {
    // Reply at least 1 ms. A key can still exist after its deadline, and `RESTORE` would read a TTL of 0 as "no
    // expiry".
    expiry_of(s, args, |at, now| at.saturating_sub(now).max(1))
}

pub(crate) fn expiretime(s: &mut Context, args: Args<'_>) -> CommandResult {
    let lead = s.lead();
    expiry_of(s, args, |at, _| {
        lead.to_wall(at).saturating_add(500) / 1_000
    })
}

pub(crate) fn pexpiretime(s: &mut Context, args: Args<'_>) -> CommandResult {
    let lead = s.lead();
    expiry_of(s, args, |at, _| lead.to_wall(at))
}

pub(crate) fn persist(s: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(1);
    let found = s.fetch_metadata(key)?.filter(|f| f.expiry.is_some());
    if found.is_some() {
        s.set_expiry(key, None)?;
        s.event(notify::GENERIC, "persist", key);
    }
    s.out.int(i64::from(found.is_some()));
    Ok(())
}

// ---- names --------------------------------------------------------------------------------------

/// Renames a key. Returns `false` if the target exists and `replace` is not set. Fails if the source is missing.
fn move_value(
    s: &mut Context,
    from: &[u8],
    to: &[u8],
    replace: bool,
) -> Result<bool, CommandError> {
    let found = s.fetch(from)?.ok_or(NO_SUCH_KEY)?;
    if from == to {
        return Ok(replace);
    }
    if !prepare_target(s, to, replace)? {
        return Ok(false);
    }
    if !found.is_typed {
        s.put(to, &found.value, found.expiry)?;
    } else if is_apart(s, (from, &found), to)? {
        if let Some(whole) = s.view_assembled(from)? {
            copy_into(s, &s.ns.clone(), from, to, &whole, true)?;
        }
        s.delete_found(from, &found)?;
    } else {
        let mut renamed = Collection::load(s, from, &found)?.renamed(s, to)?;
        renamed.store(s, false)?;
        let ns = s.ns.clone();
        hash::index_all_expiries(s, renamed, &ns, to)?;
    }
    s.delete(from)?;
    s.event(notify::GENERIC, "rename_from", from);
    s.event(notify::GENERIC, "rename_to", to);
    Ok(true)
}

/// Whether the subkeys of a collection are in another shard than the key `to`, so that a rename must copy them.
fn is_apart(
    s: &Context,
    (key, found): (&[u8], &KeyEntry),
    to: &[u8],
) -> Result<bool, CommandError> {
    let Some(reads) = s.txn.shard_reads() else {
        return Ok(false);
    };
    let id = Collection::of(key, found)?.id();
    id.map_or(Ok(false), |id| reads.is_apart(id, &s.ns, to))
}

pub(crate) fn rename(s: &mut Context, args: Args<'_>) -> CommandResult {
    move_value(s, args.get(1), args.get(2), true)?;
    s.out.ok();
    Ok(())
}

pub(crate) fn renamenx(s: &mut Context, args: Args<'_>) -> CommandResult {
    let moved = move_value(s, args.get(1), args.get(2), false)?;
    s.out.int(i64::from(moved));
    Ok(())
}

pub(crate) fn copy(s: &mut Context, args: Args<'_>) -> CommandResult {
    let from = args.get(1);
    let to = args.get(2);
    let mut replace = false;
    let mut db = s.db;
    let mut at = 3;
    while at < args.len() {
        match args.get(at).to_ascii_lowercase().as_slice() {
            b"replace" => replace = true,
            b"db" if at + 1 < args.len() => {
                at += 1;
                db = database_index(s, args.get(at))?;
            }
            _ => return Err(SYNTAX),
        }
        at += 1;
    }
    if from == to && db == s.db {
        return Err(command_error(
            "ERR source and destination objects are the same",
        ));
    }
    // Reuse the selected namespace instead of looking it up by number, because it may not be a numbered database.
    let target = if db == s.db {
        s.ns.clone()
    } else {
        database_or_new(s, db)?
    };
    let copied = match s.view_assembled(from)? {
        Some(found) => with_database(s, target, db, |s, source_ns| {
            let copied = copy_into(s, source_ns, from, to, &found, replace)?;
            if copied {
                s.event(notify::GENERIC, "copy_to", to);
            }
            Ok(copied)
        })?,
        None => false,
    };
    s.out.int(i64::from(copied));
    Ok(())
}

fn database_or_new(s: &Context, db: usize) -> Result<ScopedNamespace, CommandError> {
    if let Some(ns) = s.database(db) {
        return Ok(ns);
    }
    s.require_blocking_pool()?;
    Ok(s.redis()
        .namespace_or_create(s.caller(), &database_name(db))?)
}

/// Calls `run` with another database selected, and passes it the client's own namespace.
fn with_database<T>(
    s: &mut Context,
    ns: ScopedNamespace,
    db: usize,
    run: impl FnOnce(&mut Context, &ScopedNamespace) -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    let source_ns = std::mem::replace(&mut s.ns, ns);
    let source_db = s.db;
    s.db = db;
    let done = run(s, &source_ns);
    s.ns = source_ns;
    s.db = source_db;
    done
}

pub(crate) fn move_to(s: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(1);
    let db = database_index(s, args.get(2))?;
    if db == s.db {
        return Err(command_error(
            "ERR source and destination objects are the same",
        ));
    }
    let target = database_or_new(s, db)?;
    let mut is_moved = false;
    if let Some(found) = s.view_assembled(key)? {
        is_moved = with_database(s, target.clone(), db, |s, source_ns| {
            copy_into(s, source_ns, key, key, &found, false)
        })?;
        if is_moved {
            if let Some(stored) = s.fetch_metadata(key)? {
                s.delete_found(key, &stored)?;
            }
            s.event(notify::GENERIC, "move_from", key);
            with_database(s, target, db, |s, _| {
                s.event(notify::GENERIC, "move_to", key);
                Ok(())
            })?;
        }
    }
    s.out.int(i64::from(is_moved));
    Ok(())
}

/// Prepares `key` to be overwritten by deleting any collection there. Returns `false` if it exists and not `replace`.
fn prepare_target(s: &mut Context, key: &[u8], replace: bool) -> Result<bool, CommandError> {
    match s.fetch_metadata(key)? {
        Some(_) if !replace => return Ok(false),
        Some(found) if found.is_typed => s.delete_found(key, &found)?,
        _ => {}
    }
    Ok(true)
}

fn copy_into(
    s: &mut Context,
    source_ns: &ScopedNamespace,
    from: &[u8],
    to: &[u8],
    found: &KeyEntry,
    replace: bool,
) -> Result<bool, CommandError> {
    if !prepare_target(s, to, replace)? {
        return Ok(false);
    }
    if found.is_typed {
        let target_ns = std::mem::replace(&mut s.ns, source_ns.clone());
        let original = Collection::load(s, from, found);
        s.ns = target_ns;
        let original = original?;
        original.copied(s, source_ns, to)?.store(s, false)?;
        // Read the original, because the subkeys of the copy are not visible yet.
        hash::index_all_expiries(s, original, source_ns, to)?;
    } else {
        s.put(to, &found.value, found.expiry)?;
    }
    Ok(true)
}

// ---- scans --------------------------------------------------------------------------------------

pub(crate) fn keys(s: &mut Context, args: Args<'_>) -> CommandResult {
    let pattern = args.get(1);
    let (prefix, all) = glob::literal_prefix(pattern);
    let visit = |matcher: &mut glob::Matcher<'_>, items: &mut Items, key: &[u8]| {
        if all || matcher.matches(key)? {
            items.bulk(key)
        } else {
            Ok(true)
        }
    };
    s.take_snapshot()?;
    let Some(snapshot) = &s.snapshot else {
        let ns = s.ns.clone();
        return s.write_items(ReplyBuffer::array, |s, items| {
            let mut matcher = glob::Matcher::new(pattern);
            scan_range(s, &ns, bounds_of(&prefix), false, true, &mut |entry| {
                visit(&mut matcher, items, entry.key)
            })
        });
    };
    let end = Range::new(None, None, Some(prefix.clone())).end;
    s.ns.scope
        .need_range(Right::Read, &prefix, end.as_deref())?;
    // Reuse one scan for both passes of a streaming reply. A scan checks expiry against a fixed time, so both passes
    // see the same keys.
    let mut scan = s.open_fenced(&s.ns, bounds_of(&prefix), |_| {
        Ok(snapshot.scan_keys(ScanOptions::prefix(&prefix).keys_only())?)
    })?;
    s.write_items(ReplyBuffer::array, |s, items| {
        let mut matcher = glob::Matcher::new(pattern);
        scan.seek(&prefix)?;
        while scan.next()? {
            spend(cost::ENTRY)?;
            s.first_deadline.record(scan.expires_at_ms());
            visit(&mut matcher, items, scan.key())?;
        }
        Ok(())
    })
}

/// The keys with a prefix that a `SCAN` with this cursor has not examined yet.
pub fn scan_bounds(s: &Context, prefix: &[u8], cursor: u64) -> Result<Bounds, CommandError> {
    let mut bounds = bounds_of(prefix);
    if cursor != 0 {
        let after = s.redis().cursors().get(cursor).ok_or(INVALID_CURSOR)?;
        if bounds.0 == Bound::Unbounded || after.as_ref() >= prefix {
            bounds.0 = Bound::Excluded(after.to_vec());
        }
    }
    Ok(bounds)
}

pub(crate) fn scan(s: &mut Context, args: Args<'_>) -> CommandResult {
    // Run on the client's node. A cursor is valid only on the node that issued it, and a transaction could otherwise
    // run on another shard.
    s.require_clients_node()?;
    let options = PageOptions::read(args, 1, "type")?;
    let pattern = options.pattern.unwrap_or(b"*");
    let (prefix, all) = glob::literal_prefix(pattern);
    let mut matcher = glob::Matcher::new(pattern);
    let bounds = scan_bounds(s, &prefix, options.cursor)?;
    let max_bytes = usize::try_from(s.store().limits().page_bytes).unwrap_or(usize::MAX);
    let ns = s.ns.clone();
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut seen = 0;
    let mut last = None;
    let mut more = false;
    // The type of a collection is in its value.
    let keys_only = options.kind.is_none();
    let is_kind = |entry: &EntryRef<'_>| {
        let name = type_name(entry.value.unwrap_or_default(), entry.is_typed);
        let mut wanted = options.kind.iter();
        wanted.all(|kind| kind.eq_ignore_ascii_case(name.as_bytes()))
    };
    scan_range(s, &ns, bounds, false, keys_only, &mut |entry| {
        if last.is_some() {
            more = true;
            return Ok(false);
        }
        seen += 1;
        let is_wanted = all || matcher.matches(entry.key)?;
        if is_wanted && is_kind(&entry) {
            bytes += entry.key.len() + 16;
            found.push(entry.key.to_vec());
        }
        if seen == options.count || bytes > max_bytes {
            // The next page, if there is one, starts after this key.
            last = Some(entry.key.to_vec());
        }
        Ok(true)
    })?;
    let next = match last {
        Some(last) if more => s.redis().cursors().insert(last, s.store().random()),
        _ => 0,
    };
    write_page(s, next, found.len());
    for key in &found {
        s.out.bulk(key);
    }
    Ok(())
}

pub(crate) fn randomkey(s: &mut Context, _: Args<'_>) -> CommandResult {
    let key = random_key(s, &(Bound::Unbounded, Bound::Unbounded))?;
    s.out.bulk_or_null(key.as_deref());
    Ok(())
}

// ---- the whole database -------------------------------------------------------------------------

pub(crate) fn dbsize(s: &mut Context, _: Args<'_>) -> CommandResult {
    let ns = s.ns.clone();
    let all = || (Bound::Unbounded, Bound::Unbounded);
    let estimate = match s.shard_reads_of(&ns) {
        Some(reads) => {
            ns.scope.need_range(Right::Read, &[], None)?;
            Some(reads.count(&ns)?).filter(|keys| *keys > MAX_EXACT_COUNT)
        }
        None => s.open_fenced(&ns, all(), |_| Ok(s.kv().estimated_count(&ns)?))?,
    };
    let count = if let Some(estimate) = estimate {
        estimate
    } else if !s.txn.has_write_set() {
        s.open_fenced(&ns, all(), |_| {
            Ok(s.kv().exact_count(&ns, &s.first_deadline)?)
        })?
    } else {
        let mut count = 0;
        scan_range(s, &ns, all(), false, true, &mut |_| {
            count += 1;
            Ok(true)
        })?;
        count
    };
    s.out.int(i64::try_from(count).unwrap_or(i64::MAX));
    Ok(())
}

fn flush_option(args: Args<'_>) -> CommandResult {
    let is_valid = |option: &[u8]| {
        option.eq_ignore_ascii_case(b"async") || option.eq_ignore_ascii_case(b"sync")
    };
    if args.len() > 2 || args.len() == 2 && !is_valid(args.get(1)) {
        return Err(SYNTAX);
    }
    Ok(())
}

pub(crate) fn flushdb(s: &mut Context, args: Args<'_>) -> CommandResult {
    flush_option(args)?;
    let ns = s.ns.clone();
    s.drop_indexes_of(std::slice::from_ref(&ns))?;
    s.clear_namespace(&ns)?;
    s.out.ok();
    Ok(())
}

pub(crate) fn flushall(s: &mut Context, args: Args<'_>) -> CommandResult {
    flush_option(args)?;
    let all: Vec<_> = s.databases().collect();
    s.drop_indexes_of(&all)?;
    all.iter().try_for_each(|ns| s.clear_namespace(ns))?;
    s.out.ok();
    Ok(())
}

// ---- OBJECT -------------------------------------------------------------------------------------

/// Replies through `answer` if the key exists, and with null otherwise.
fn with_existing_key(
    s: &mut Context,
    args: Args<'_>,
    answer: impl FnOnce(&mut Context) -> CommandResult,
) -> CommandResult {
    match s.view_metadata(args.get(2))? {
        Some(_) => answer(s),
        None => {
            s.out.null();
            Ok(())
        }
    }
}

pub(crate) fn object_encoding(s: &mut Context, args: Args<'_>) -> CommandResult {
    let encoding = encoding::of(s, args.get(2))?;
    s.out.bulk_or_null(encoding.map(str::as_bytes));
    Ok(())
}

pub(crate) fn object_idletime(s: &mut Context, args: Args<'_>) -> CommandResult {
    with_existing_key(s, args, |s| {
        s.out.int(0);
        Ok(())
    })
}

pub(crate) fn object_refcount(s: &mut Context, args: Args<'_>) -> CommandResult {
    with_existing_key(s, args, |s| {
        s.out.int(1);
        Ok(())
    })
}

pub(crate) fn object_freq(s: &mut Context, args: Args<'_>) -> CommandResult {
    with_existing_key(s, args, |_| {
        Err(command_error(
            "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching between policies at runtime LRU and LFU data will take some time to adjust.",
        ))
    })
}

/// Parses a database index.
pub(crate) fn database_index(s: &Context, text: &[u8]) -> Result<usize, CommandError> {
    let index = integer(text).ok_or(NOT_AN_INTEGER)?;
    if i32::try_from(index).is_err() {
        return Err(command_error(
            "ERR value is out of range, value must between -2147483648 and 2147483647",
        ));
    }
    usize::try_from(index)
        .ok()
        .filter(|&index| index < s.kv().database_count())
        .ok_or(command_error("ERR DB index is out of range"))
}

pub(crate) fn select(s: &mut Context, args: Args<'_>) -> CommandResult {
    let index = database_index(s, args.get(1))?;
    if !s.select(index) {
        s.require_blocking_pool()?;
        s.redis()
            .namespace_or_create(s.caller(), &database_name(index))?;
        s.select(index);
    }
    s.out.ok();
    Ok(())
}
