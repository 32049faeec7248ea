//! The `FIRN.*` commands, which Redis lacks: ordered range scans, range deletes and versioned access.

use std::ops::Bound;

use firn_api::limits::DEFAULT_PAGE_ENTRIES;
use firn_common::Span;
use firn_kv::storage::document::{Document, is_document};
use firn_kv::storage::segments::{DAMAGED, Segmented, is_segmented};
use firn_kv::txn::scan::scan_range;
use firn_store::backend::write::durability_name;
use firn_store::range::{self, Bounds, bounds_of, span_of};

use crate::commands::strings::Unit;
use crate::context::Context;
use crate::error::{
    CommandError, CommandResult, NOT_AN_INTEGER, SYNTAX, command_error, command_error_with,
};
use crate::pubsub::event::notify;
use crate::syntax::args::{Args, integer};

pub(crate) const NOT_IN_MULTI: CommandError =
    command_error("ERR not allowed inside a transaction or script: run the command on its own");

/// Parses a bound in the syntax of `ZRANGEBYLEX`.
fn bound(text: &[u8]) -> Result<Bound<Vec<u8>>, CommandError> {
    match text {
        b"-" | b"+" => Ok(Bound::Unbounded),
        [b'[', key @ ..] => Ok(Bound::Included(key.to_vec())),
        [b'(', key @ ..] => Ok(Bound::Excluded(key.to_vec())),
        _ => Err(command_error("ERR a bound must be [key, (key, - or +")),
    }
}

fn bounds(start: &[u8], end: &[u8]) -> Result<Bounds, CommandError> {
    if start == b"+" || end == b"-" {
        return Err(command_error("ERR a range cannot start at + or end at -"));
    }
    Ok((bound(start)?, bound(end)?))
}

/// A key, and its value unless it is a collection.
pub type PageEntry = (Vec<u8>, Option<Vec<u8>>);

/// The options of a range scan.
#[derive(Clone, Copy, Debug)]
pub struct Page {
    /// Whether the order is descending.
    pub reverse: bool,
    /// Whether values are left out.
    pub keys_only: bool,
    /// The most entries to return.
    pub limit: u64,
}

/// Parses the arguments of `FIRN.RANGE` or `FIRN.PREFIX`.
pub fn parse_page(s: &Context, args: Args<'_>) -> Result<(Bounds, Page), CommandError> {
    let (bounds, page) = if args.get(0).eq_ignore_ascii_case(b"firn.prefix") {
        parse_prefix(args)?
    } else {
        let page = options(args, 3, None)?;
        (bounds(args.get(1), args.get(2))?, page)
    };
    let limits = s.store().limits();
    if page.limit > limits.page_entries {
        return Err(command_error_with(format!(
            "ERR limits.page_entries is {}, got {}",
            limits.page_entries, page.limit
        )));
    }
    Ok((bounds, page))
}

/// `FIRN.RANGE` and `FIRN.PREFIX`.
pub(crate) fn page(s: &mut Context, args: Args<'_>) -> CommandResult {
    let (bounds, page) = parse_page(s, args)?;
    let max_bytes = usize::try_from(s.store().limits().page_bytes).unwrap_or(usize::MAX);
    let ns = s.ns.clone();
    // The indexes in `found` of segmented strings. Their segments must come from the same snapshot as the scan.
    let mut segmented = Vec::new();
    if !page.keys_only {
        s.take_snapshot()?;
    }
    let mut found: Vec<PageEntry> = Vec::new();
    let mut bytes = 0;
    let mut more = false;
    scan_range(s, &ns, bounds, page.reverse, page.keys_only, &mut |entry| {
        let value = entry.value.unwrap_or_default();
        let string = is_segmented(value, entry.is_typed)
            .then(|| Segmented::decode(entry.key, value, None).ok_or(DAMAGED))
            .transpose()?;
        let is_collection = entry.is_typed && string.is_none();
        let value = (!is_collection).then_some(value);
        let stored_len = value.map_or(0, <[u8]>::len);
        let size = entry.key.len() + string.as_ref().map_or(stored_len, Segmented::len);
        if found.len() as u64 == page.limit || !found.is_empty() && bytes + size > max_bytes {
            more = true;
            return Ok(false);
        }
        bytes += size;
        segmented.extend(string.map(|_| found.len()));
        found.push((entry.key.to_vec(), value.map(<[u8]>::to_vec)));
        Ok(true)
    })?;
    for index in segmented {
        // Read the key again, so that a transaction depends on its version.
        let string = s.view_string(&found[index].0)?;
        found[index].1 = string.map(|string| string.value.into_vec());
    }
    write_entries(s, &found, page, more);
    Ok(())
}

/// Writes the reply with a page's keys and values. `more` says whether another page follows.
pub fn write_entries(s: &mut Context, found: &[PageEntry], page: Page, more: bool) {
    s.out.array(2);
    match found.last() {
        Some((key, _)) if more => s.out.bulk(&[b"(", key.as_slice()].concat()),
        _ => s.out.null(),
    }
    s.out
        .array(found.len() * if page.keys_only { 1 } else { 2 });
    for (key, value) in found {
        s.out.bulk(key);
        if !page.keys_only {
            s.out.bulk_or_null(value.as_deref());
        }
    }
}

/// Parses the options from `at` on. `AFTER` is accepted only if `after` is given.
fn options<'a>(
    args: Args<'a>,
    mut at: usize,
    after: Option<&mut Option<&'a [u8]>>,
) -> Result<Page, CommandError> {
    let mut page = Page {
        reverse: false,
        keys_only: false,
        limit: DEFAULT_PAGE_ENTRIES,
    };
    let mut after = after;
    while at < args.len() {
        let has_operand = at + 1 < args.len();
        match args.get(at).to_ascii_lowercase().as_slice() {
            b"rev" => page.reverse = true,
            b"keysonly" => page.keys_only = true,
            b"limit" if has_operand => {
                at += 1;
                let limit = integer(args.get(at)).ok_or(NOT_AN_INTEGER)?;
                page.limit = u64::try_from(limit)
                    .ok()
                    .filter(|&limit| limit > 0)
                    .ok_or(command_error("ERR LIMIT must be at least 1"))?;
            }
            b"after" if has_operand && after.is_some() => {
                at += 1;
                if let Some(after) = &mut after {
                    **after = Some(args.get(at));
                }
            }
            _ => return Err(SYNTAX),
        }
        at += 1;
    }
    Ok(page)
}

fn parse_prefix(args: Args<'_>) -> Result<(Bounds, Page), CommandError> {
    let mut after = None;
    let options = options(args, 2, Some(&mut after))?;
    let (mut start, mut end) = bounds_of(args.get(1));
    if let Some(after) = after {
        // Accept the cursor `(key` that `FIRN.RANGE` and this command return.
        let after = after.strip_prefix(b"(").unwrap_or(after);
        let is_before_end = match &end {
            Bound::Excluded(end) => after < end.as_slice(),
            _ => true,
        };
        // A cursor that comes before the prefix in scan order must not widen the range.
        if !options.reverse && after >= args.get(1) {
            start = Bound::Excluded(after.to_vec());
        } else if options.reverse && is_before_end {
            end = Bound::Excluded(after.to_vec());
        }
    }
    Ok(((start, end), options))
}

/// Deletes a range, after converting its bounds to the engine's half-open form.
fn delete_bounds(s: &mut Context, bounds: Bounds) -> CommandResult {
    if s.is_nested() {
        return Err(NOT_IN_MULTI);
    }
    if range::is_empty(&bounds) {
        s.out.ok();
        return Ok(());
    }
    let Span { start, end } = span_of(&bounds);
    for key in [Some(&start), end.as_ref()].into_iter().flatten() {
        s.check_size(key, 0)?;
    }
    let ns = s.ns.clone();
    if end.as_ref().is_none_or(|end| start < *end) {
        s.delete_range(&ns, start, end)?;
    }
    s.out.ok();
    Ok(())
}

pub(crate) fn delrange(s: &mut Context, args: Args<'_>) -> CommandResult {
    let bounds = bounds(args.get(1), args.get(2))?;
    // An empty start, as from a variable that is not set, must not select every key.
    if let (Bound::Included(start) | Bound::Excluded(start), Bound::Unbounded) = &bounds
        && start.is_empty()
    {
        return Err(command_error(
            "ERR the start is empty; to delete every key, use FIRN.DELRANGE - + or FLUSHDB",
        ));
    }
    delete_bounds(s, bounds)
}

pub(crate) fn delprefix(s: &mut Context, args: Args<'_>) -> CommandResult {
    // An empty prefix, as from a variable that is not set, must not select every key.
    if args.get(1).is_empty() {
        return Err(command_error(
            "ERR the prefix is empty; to delete every key, use FIRN.DELRANGE - + or FLUSHDB",
        ));
    }
    delete_bounds(s, bounds_of(args.get(1)))
}

pub(crate) fn getv(s: &mut Context, args: Args<'_>) -> CommandResult {
    s.require_version(args.get(1))?;
    match s.view_assembled(args.get(1))? {
        Some(found) if is_document(&found.value, found.is_typed) => {
            match Document::view(s, args.get(1))? {
                Some(document) => {
                    s.out.array(2);
                    s.out.number(document.version);
                    s.out.bulk(document.text());
                }
                None => s.out.null_array(),
            }
        }
        Some(found) => {
            s.out.array(2);
            s.out.int(i64::try_from(found.version).unwrap_or(i64::MAX));
            s.out.bulk(&found.value);
        }
        None => s.out.null_array(),
    }
    Ok(())
}

fn version(text: &[u8]) -> Result<u64, CommandError> {
    let version = integer(text).and_then(|version| u64::try_from(version).ok());
    version.ok_or(command_error(
        "ERR the version must be a non-negative integer",
    ))
}

pub(crate) fn cas(s: &mut Context, args: Args<'_>) -> CommandResult {
    if s.is_nested() {
        return Err(NOT_IN_MULTI);
    }
    let key = args.get(1);
    let wanted = version(args.get(2))?;
    let value = args.get(3);
    let option = args.get(4).to_ascii_lowercase();
    let mut expires_at = None;
    let mut keep = false;
    match (args.len(), option.as_slice()) {
        (4, _) => {}
        (5, b"keepttl") => keep = true,
        (6, b"ex" | b"px") => {
            let unit = Unit {
                seconds: option == b"ex",
                relative: true,
            };
            expires_at = Some(unit.at(args.get(5), s, "firn.cas")?);
        }
        _ => return Err(SYNTAX),
    }
    s.require_version(key)?;
    let found = s.fetch_metadata(key)?;
    if found.as_ref().map_or(0, |f| f.version) != wanted {
        s.out.null();
        return Ok(());
    }
    let kept_expiry = found.and_then(|f| f.expiry).filter(|_| keep);
    s.put(key, value, expires_at.or(kept_expiry))?;
    s.event(notify::STRING, "set", key);
    s.reply_with_version();
    Ok(())
}

pub(crate) fn cad(s: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(1);
    let wanted = version(args.get(2))?;
    s.require_version(key)?;
    let found = s
        .fetch_metadata(key)?
        .filter(|f| f.version == wanted && wanted != 0);
    if found.is_some() {
        s.delete(key)?;
        s.event(notify::GENERIC, "del", key);
    }
    s.out.int(i64::from(found.is_some()));
    Ok(())
}

pub(crate) fn durability(s: &mut Context, args: Args<'_>) -> CommandResult {
    match (args.len(), args.get(1).to_ascii_lowercase().as_slice()) {
        (1, _) => {}
        (2, b"sync") => s.durability = firn_engine::Durability::Sync,
        (2, b"buffered") => {
            s.durability = s
                .store()
                .effective_durability(firn_engine::Durability::Buffered);
        }
        _ => return Err(command_error("ERR durability must be sync or buffered")),
    }
    let name = durability_name(s.durability);
    s.out.bulk(name.as_bytes());
    Ok(())
}
