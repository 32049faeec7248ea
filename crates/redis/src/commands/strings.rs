//! String commands.

use std::ops::Range;

use firn_kv::storage::string_value::StringEdit;
use firn_store::cost;
use firn_store::expiry::Expiry;

use crate::context::{Context, KeyEntry, max_bulk, max_request};
use crate::error::{CommandError, CommandResult, SYNTAX, command_error, command_error_with};
use crate::pubsub::event::notify;
use crate::syntax::args::{Args, int};
use crate::syntax::number::Parsed;

const TOO_LONG: CommandError =
    command_error("ERR string exceeds maximum allowed size (proto-max-bulk-len)");

// ---- expiry -------------------------------------------------------------------------------------

/// The form of an expiry argument: seconds or milliseconds, relative or absolute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Unit {
    pub(crate) seconds: bool,
    pub(crate) relative: bool,
}

impl Unit {
    /// The unit of the option `EX`, `PX`, `EXAT` or `PXAT`.
    pub(crate) fn of(option: &[u8]) -> Option<Self> {
        let (seconds, relative) = match option.to_ascii_lowercase().as_slice() {
            b"ex" => (true, true),
            b"px" => (false, true),
            b"exat" => (true, false),
            b"pxat" => (false, false),
            _ => return None,
        };
        Some(Self { seconds, relative })
    }

    /// Parses an expiry argument, which must be positive.
    pub(crate) fn at(
        self,
        text: &[u8],
        context: &Context,
        command: &str,
    ) -> Result<Expiry, CommandError> {
        let invalid =
            || command_error_with(format!("ERR invalid expire time in '{command}' command"));
        let value = int(text)?;
        if value <= 0 {
            return Err(invalid());
        }
        self.expiry(value, context).ok_or_else(invalid)
    }

    /// Converts a number to an expiry, which is in the past if the number is negative. Returns `None` on overflow.
    pub(crate) fn expiry(self, value: i64, context: &Context) -> Option<Expiry> {
        let ms = if self.seconds {
            value.checked_mul(1_000)?
        } else {
            value
        };
        let ms_from_now = u64::try_from(ms).unwrap_or(0);
        if !self.relative {
            return Some(Expiry::at(context.lead().to_store(ms_from_now)));
        }
        let now_ms = context.time_ms();
        let at = ms.checked_add(now_ms as i64)?;
        Some(match ms {
            1.. => Expiry::after(ms_from_now, now_ms),
            _ => Expiry::at(u64::try_from(at).unwrap_or(0)),
        })
    }
}

/// The condition of a conditional write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition<'a> {
    Missing,
    Present,
    Equal(&'a [u8]),
    NotEqual(&'a [u8]),
    Digest(&'a [u8]),
    NotDigest(&'a [u8]),
}

impl<'a> Condition<'a> {
    /// Parses `IFEQ`, `IFNE`, `IFDEQ` or `IFDNE`.
    fn comparing(option: &[u8], operand: &'a [u8]) -> Option<Self> {
        Some(match option.to_ascii_lowercase().as_slice() {
            b"ifeq" => Self::Equal(operand),
            b"ifne" => Self::NotEqual(operand),
            b"ifdeq" => Self::Digest(operand),
            b"ifdne" => Self::NotDigest(operand),
            _ => return None,
        })
    }

    /// Whether the condition compares the value.
    fn compares(self) -> bool {
        !matches!(self, Self::Missing | Self::Present)
    }

    fn holds(self, found: Option<&KeyEntry>) -> bool {
        match (self, found) {
            (Self::Missing, found) => found.is_none(),
            (Self::Present, found) => found.is_some(),
            (Self::Equal(_) | Self::Digest(_), None) => false,
            (Self::NotEqual(_) | Self::NotDigest(_), None) => true,
            (Self::Equal(value), Some(found)) => *found.value == *value,
            (Self::NotEqual(value), Some(found)) => *found.value != *value,
            (Self::Digest(digest), Some(found)) => {
                digest.eq_ignore_ascii_case(digest_of(&found.value).as_bytes())
            }
            (Self::NotDigest(digest), Some(found)) => {
                !digest.eq_ignore_ascii_case(digest_of(&found.value).as_bytes())
            }
        }
    }
}

fn digest_of(value: &[u8]) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(value))
}

/// The options of `SET`, `GETEX` and `MSETEX`.
#[derive(Clone, Copy, Debug, Default)]
struct SetOptions<'a> {
    condition: Option<Condition<'a>>,
    get: bool,
    keep_ttl: bool,
    persist: bool,
    expiry: Option<(Unit, &'a [u8])>,
}

/// The command whose options are being parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OptionSet {
    Set,
    GetEx,
    MSetEx,
}

impl<'a> SetOptions<'a> {
    fn read(args: Args<'a>, option_set: OptionSet) -> Result<Self, CommandError> {
        let mut options = Self::default();
        let mut at = 0;
        while at < args.len() {
            let option = args.get(at);
            let has_next = at + 1 < args.len();
            let lower = option.to_ascii_lowercase();
            // Repeating the same expiry option is allowed.
            let unit = Unit::of(option).filter(|unit| {
                let same = options.expiry.is_none_or(|(given, _)| given == *unit);
                has_next && same && !options.keep_ttl && !options.persist
            });
            let takes_condition = |wanted: Option<Condition<'_>>| {
                option_set != OptionSet::GetEx
                    && (options.condition.is_none() || options.condition == wanted)
            };
            match lower.as_slice() {
                b"nx" if takes_condition(Some(Condition::Missing)) => {
                    options.condition = Some(Condition::Missing);
                }
                b"xx" if takes_condition(Some(Condition::Present)) => {
                    options.condition = Some(Condition::Present);
                }
                b"get" if option_set == OptionSet::Set => options.get = true,
                b"keepttl" if option_set != OptionSet::GetEx && options.expiry.is_none() => {
                    options.keep_ttl = true
                }
                b"persist" if option_set == OptionSet::GetEx && options.expiry.is_none() => {
                    options.persist = true
                }
                _ if unit.is_some() => {
                    options.expiry = unit.map(|unit| (unit, args.get(at + 1)));
                    at += 1;
                }
                _ if has_next && option_set == OptionSet::Set && takes_condition(None) => {
                    let condition = Condition::comparing(option, args.get(at + 1)).ok_or(SYNTAX)?;
                    options.condition = Some(condition);
                    at += 1;
                }
                _ => return Err(SYNTAX),
            }
            at += 1;
        }
        Ok(options)
    }

    fn expires_at(&self, s: &Context, command: &str) -> Result<Option<Expiry>, CommandError> {
        match self.expiry {
            Some((unit, text)) => unit.at(text, s, command).map(Some),
            None => Ok(None),
        }
    }

    /// Whether the write needs no read of the current value.
    fn is_blind(&self) -> bool {
        self.condition.is_none() && !self.get && !self.keep_ttl
    }
}

// ---- set ----------------------------------------------------------------------------------------

fn set_events(s: &mut Context, key: &[u8], expires: bool) {
    s.blind_event(notify::STRING, "set", key);
    if expires {
        s.blind_event(notify::GENERIC, "expire", key);
    }
}

fn blind_set(
    s: &mut Context,
    key: &[u8],
    value: &[u8],
    expires_at: Option<Expiry>,
) -> CommandResult {
    s.blind_put(key, value, expires_at)?;
    set_events(s, key, expires_at.is_some());
    s.end_blind_write();
    Ok(())
}

pub(crate) fn set(s: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(1);
    let value = args.get(2);
    if args.len() == 3 {
        return blind_set(s, key, value, None);
    }
    let options = SetOptions::read(args.from(3), OptionSet::Set)?;
    let expires_at = options.expires_at(s, "set")?;
    let is_past = expires_at.is_some_and(|expiry| expiry.at_ms <= s.time_ms());
    if options.is_blind() && !is_past {
        return blind_set(s, key, value, expires_at);
    }
    s.require_transaction()?;
    let reads_old_value = options.get || matches!(options.condition, Some(c) if c.compares());
    let found = if reads_old_value {
        s.fetch_string(key)?
    } else {
        s.fetch_metadata(key)?
    };
    let holds = options.condition.is_none_or(|c| c.holds(found.as_ref()));
    if options.get {
        s.out.bulk_or_null(found.as_ref().map(|f| &*f.value));
    }
    if holds && is_past {
        if let Some(found) = &found {
            s.delete_found(key, found)?;
            s.event(notify::GENERIC, "del", key);
        }
    } else if holds {
        let kept_expiry = found
            .as_ref()
            .and_then(|f| f.expiry)
            .filter(|_| options.keep_ttl);
        s.put(key, value, expires_at.or(kept_expiry))?;
        set_events(s, key, expires_at.is_some());
    }
    if options.get {
        // The old value is the reply, and was written above.
    } else if holds {
        s.out.ok();
    } else {
        s.out.null();
    }
    Ok(())
}

pub(crate) fn setnx(s: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(1);
    let value = args.get(2);
    let free = s.fetch_metadata(key)?.is_none();
    if free {
        s.put(key, value, None)?;
        set_events(s, key, false);
    }
    s.out.int(i64::from(free));
    Ok(())
}

fn set_expiring(s: &mut Context, args: Args<'_>, seconds: bool, command: &str) -> CommandResult {
    let unit = Unit {
        seconds,
        relative: true,
    };
    let expires_at = unit.at(args.get(2), s, command)?;
    blind_set(s, args.get(1), args.get(3), Some(expires_at))
}

pub(crate) fn setex(s: &mut Context, args: Args<'_>) -> CommandResult {
    set_expiring(s, args, true, "setex")
}

pub(crate) fn psetex(s: &mut Context, args: Args<'_>) -> CommandResult {
    set_expiring(s, args, false, "psetex")
}

fn pairs_of(args: Args<'_>, command: &str) -> Result<usize, CommandError> {
    if args.len() % 2 == 1 {
        return Err(command_error_with(format!(
            "ERR wrong number of arguments for '{command}' command"
        )));
    }
    Ok(args.len() / 2)
}

pub(crate) fn mset(s: &mut Context, args: Args<'_>) -> CommandResult {
    let pairs = args.from(1);
    let count = pairs_of(pairs, "mset")?;
    for i in 0..count {
        s.check_size(pairs.get(2 * i), pairs.get(2 * i + 1).len())?;
    }
    for i in 0..count {
        let key = pairs.get(2 * i);
        s.blind_put(key, pairs.get(2 * i + 1), None)?;
        set_events(s, key, false);
    }
    s.end_blind_write();
    Ok(())
}

pub(crate) fn msetnx(s: &mut Context, args: Args<'_>) -> CommandResult {
    let pairs = args.from(1);
    let count = pairs_of(pairs, "msetnx")?;
    let mut free = true;
    for i in 0..count {
        if s.fetch_metadata(pairs.get(2 * i))?.is_some() {
            free = false;
            break;
        }
    }
    if free {
        for i in 0..count {
            let key = pairs.get(2 * i);
            s.put(key, pairs.get(2 * i + 1), None)?;
            s.event(notify::STRING, "set", key);
        }
    }
    s.out.int(i64::from(free));
    Ok(())
}

pub(crate) fn msetex(s: &mut Context, args: Args<'_>) -> CommandResult {
    let count = int(args.get(1))?;
    let count = match usize::try_from(count) {
        Ok(count) if count > 0 => count,
        _ => return Err(command_error("ERR invalid numkeys value")),
    };
    if count > (args.len() - 2) / 2 {
        return Err(command_error("ERR wrong number of key-value pairs"));
    }
    let options = SetOptions::read(args.from(2 + 2 * count), OptionSet::MSetEx)?;
    let expires_at = options.expires_at(s, "msetex")?;
    let mut kept_expiries = Vec::with_capacity(count);
    let mut holds = true;
    for i in 0..count {
        let found = s.fetch_metadata(args.get(2 + 2 * i))?;
        holds &= options.condition.is_none_or(|c| c.holds(found.as_ref()));
        kept_expiries.push(found.and_then(|f| f.expiry).filter(|_| options.keep_ttl));
    }
    if holds {
        for (i, kept_expiry) in kept_expiries.into_iter().enumerate() {
            let key = args.get(2 + 2 * i);
            s.put(key, args.get(3 + 2 * i), expires_at.or(kept_expiry))?;
            set_events(s, key, expires_at.is_some());
        }
    }
    s.out.int(i64::from(holds));
    Ok(())
}

// ---- get ----------------------------------------------------------------------------------------

pub(crate) fn get(s: &mut Context, args: Args<'_>) -> CommandResult {
    let found = match s.take_prefetched(args.get(1)) {
        Some(found) if !found.as_ref().is_some_and(|found| found.is_typed) => found,
        _ => s.view_string(args.get(1))?,
    };
    s.out.bulk_or_null(found.as_ref().map(|f| &*f.value));
    Ok(())
}

pub(crate) fn mget(s: &mut Context, args: Args<'_>) -> CommandResult {
    /// More keys than this are read on the blocking pool.
    const MAX_NONBLOCKING_KEYS: usize = 64;
    let keys = args.from(1);
    let max_bytes = max_request(s.store().limits());
    let before = s.out.bytes.len();
    let check = move |s: &Context| {
        if s.out.bytes.len() - before > max_bytes {
            return Err(command_error_with(format!(
                "ERR the reply of MGET exceeds {max_bytes} bytes: request fewer keys"
            )));
        }
        s.charge_replies()
    };
    if !s.txn.has_write_set() && keys.len() > MAX_NONBLOCKING_KEYS {
        s.require_acked()?;
        s.require_blocking_pool()?;
    }
    s.take_snapshot()?;
    s.out.array(keys.len());
    for key in keys.iter() {
        s.check_size(key, 0)?;
        let found = s.view_assembled(key)?.filter(|found| !found.is_typed);
        s.spend(cost::bytes(found.as_ref().map_or(0, |f| f.value.len())))?;
        s.out.bulk_or_null(found.as_ref().map(|f| &*f.value));
        check(s)?;
    }
    Ok(())
}

pub(crate) fn getset(s: &mut Context, args: Args<'_>) -> CommandResult {
    let found = s.fetch_string(args.get(1))?;
    s.out.bulk_or_null(found.as_ref().map(|f| &*f.value));
    s.put(args.get(1), args.get(2), None)?;
    set_events(s, args.get(1), false);
    Ok(())
}

pub(crate) fn getdel(s: &mut Context, args: Args<'_>) -> CommandResult {
    let found = s.fetch_string(args.get(1))?;
    s.out.bulk_or_null(found.as_ref().map(|f| &*f.value));
    if found.is_some() {
        s.delete(args.get(1))?;
        s.event(notify::GENERIC, "del", args.get(1));
    }
    Ok(())
}

pub(crate) fn getex(s: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(1);
    let options = SetOptions::read(args.from(2), OptionSet::GetEx)?;
    let Some(found) = s.fetch_string(key)? else {
        s.out.null();
        return Ok(());
    };
    let expires_at = options.expires_at(s, "getex")?;
    s.out.bulk_or_null(Some(&found.value));
    let now = s.time_ms();
    match expires_at {
        Some(expiry) if expiry.at_ms <= now => {
            s.delete(key)?;
            s.event(notify::GENERIC, "del", key);
        }
        Some(_) => {
            s.set_expiry(key, expires_at)?;
            s.event(notify::GENERIC, "expire", key);
        }
        None if options.persist && found.expiry.is_some() => {
            s.set_expiry(key, None)?;
            s.event(notify::GENERIC, "persist", key);
        }
        None => {}
    }
    Ok(())
}

pub(crate) fn strlen(s: &mut Context, args: Args<'_>) -> CommandResult {
    let len = s.string_len(args.get(1))?;
    s.out.count(len);
    Ok(())
}

pub(crate) fn getrange(s: &mut Context, args: Args<'_>) -> CommandResult {
    let start = int(args.get(2))?;
    let end = int(args.get(3))?;
    let part = s.view_string_part(args.get(1), &|len| range_of(len, start, end))?;
    s.out.bulk(part.as_deref().unwrap_or_default());
    Ok(())
}

/// The offsets of `start..=end` in a string of `len` bytes. Negative offsets count from the end.
fn range_of(len: usize, start: i64, end: i64) -> Range<usize> {
    let len = len as i64;
    if start < 0 && end < 0 && start > end {
        return 0..0;
    }
    let from = |at: i64| {
        if at < 0 {
            at.saturating_add(len).max(0)
        } else {
            at
        }
    };
    let start = from(start);
    let end = from(end).min(len - 1);
    if start > end || len == 0 {
        return 0..0;
    }
    start as usize..end as usize + 1
}

// ---- change -------------------------------------------------------------------------------------

fn check_length(s: &Context, len: usize) -> CommandResult {
    if len > max_bulk(s.store().limits()) {
        Err(TOO_LONG)
    } else {
        Ok(())
    }
}

pub(crate) fn append(s: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(1);
    let more = args.get(2);
    let mut string = StringEdit::fetch(s, key, more.len())?;
    let old_len = string.len();
    check_length(s, old_len + more.len())?;
    string.write(s, old_len, more)?;
    string.store(s)?;
    s.event(notify::STRING, "append", key);
    s.out.count(old_len + more.len());
    Ok(())
}

pub(crate) fn setrange(s: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(1);
    let patch = args.get(3);
    let offset = int(args.get(2))?;
    let Ok(offset) = usize::try_from(offset) else {
        return Err(command_error("ERR offset is out of range"));
    };
    if patch.is_empty() {
        let len = s.string_len(key)?;
        s.out.count(len);
        return Ok(());
    }
    let mut string = StringEdit::fetch(s, key, patch.len())?;
    check_length(s, offset.saturating_add(patch.len()))?;
    string.write(s, offset, patch)?;
    let len = string.len();
    string.store(s)?;
    s.event(notify::STRING, "setrange", key);
    s.out.count(len);
    Ok(())
}

fn add(s: &mut Context, key: &[u8], by: i64) -> CommandResult {
    let found = s.fetch_string(key)?;
    let (old, expires_at) = match &found {
        Some(found) => (int(&found.value)?, found.expiry),
        None => (0, None),
    };
    let Some(new) = old.checked_add(by) else {
        return Err(command_error("ERR increment or decrement would overflow"));
    };
    let mut text = [0; 20];
    let mut rest = &mut text[..];
    // Any `i64` fits in 20 bytes.
    let _ = std::io::Write::write_fmt(&mut rest, format_args!("{new}"));
    let len = 20 - rest.len();
    s.put(key, &text[..len], expires_at)?;
    s.event(notify::STRING, "incrby", key);
    s.out.int(new);
    Ok(())
}

pub(crate) fn incr(s: &mut Context, args: Args<'_>) -> CommandResult {
    add(s, args.get(1), 1)
}

pub(crate) fn decr(s: &mut Context, args: Args<'_>) -> CommandResult {
    add(s, args.get(1), -1)
}

pub(crate) fn incrby(s: &mut Context, args: Args<'_>) -> CommandResult {
    add(s, args.get(1), int(args.get(2))?)
}

pub(crate) fn decrby(s: &mut Context, args: Args<'_>) -> CommandResult {
    match int(args.get(2))?.checked_neg() {
        Some(by) => add(s, args.get(1), by),
        None => Err(command_error("ERR decrement would overflow")),
    }
}

pub(crate) fn incrbyfloat(s: &mut Context, args: Args<'_>) -> CommandResult {
    const NOT_A_FLOAT: CommandError = command_error("ERR value is not a valid float");
    const INFINITE: CommandError = command_error("ERR increment would produce NaN or Infinity");
    let key = args.get(1);
    let found = s.fetch_string(key)?;
    let old = match &found {
        Some(found) => Parsed::read(&found.value),
        None => Parsed::read(b"0"),
    };
    let (Some(old), Some(by)) = (old, Parsed::read(args.get(2))) else {
        return Err(NOT_A_FLOAT);
    };
    let (Parsed::Finite(old), Parsed::Finite(by)) = (old, by) else {
        return Err(INFINITE);
    };
    let sum = old.plus(by).ok_or(INFINITE)?.print();
    let expires_at = found.and_then(|f| f.expiry);
    s.put(key, sum.as_bytes(), expires_at)?;
    s.event(notify::STRING, "incrbyfloat", key);
    s.out.bulk(sum.as_bytes());
    Ok(())
}

// ---- compare ------------------------------------------------------------------------------------

fn delete_if(s: &mut Context, key: &[u8], condition: Condition<'_>) -> CommandResult {
    let found = s.fetch_string(key)?;
    let holds = found.is_some() && condition.holds(found.as_ref());
    if holds {
        s.delete(key)?;
        s.event(notify::GENERIC, "del", key);
    }
    s.out.int(i64::from(holds));
    Ok(())
}

fn delete_any(s: &mut Context, key: &[u8]) -> CommandResult {
    let found = s.fetch_metadata(key)?;
    if let Some(found) = &found {
        s.delete_found(key, found)?;
        s.event(notify::GENERIC, "del", key);
    }
    s.out.int(i64::from(found.is_some()));
    Ok(())
}

pub(crate) fn delifeq(s: &mut Context, args: Args<'_>) -> CommandResult {
    delete_if(s, args.get(1), Condition::Equal(args.get(2)))
}

pub(crate) fn delex(s: &mut Context, args: Args<'_>) -> CommandResult {
    let condition = match args.len() {
        2 => return delete_any(s, args.get(1)),
        4 => Condition::comparing(args.get(2), args.get(3)).ok_or(SYNTAX)?,
        _ => {
            return Err(command_error(
                "ERR wrong number of arguments for 'delex' command",
            ));
        }
    };
    delete_if(s, args.get(1), condition).map_err(|error| match error {
        error if error.is_wrong_type() => {
            command_error("ERR Key should be of string type if conditions are specified")
        }
        error => error,
    })
}

pub(crate) fn digest(s: &mut Context, args: Args<'_>) -> CommandResult {
    let digest = s.view_string(args.get(1))?.map(|f| digest_of(&f.value));
    s.out.bulk_or_null(digest.as_deref().map(str::as_bytes));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn substrings_match_redis() {
        for (start, end, expected) in [
            (0, -1, "This is"),
            (0, 3, "This"),
            (-2, -1, "is"),
            (-1, -2, ""),
            (5, 100, "is"),
            (7, 9, ""),
            (i64::MIN, i64::MAX, "This is"),
            (-100, 1, "Th"),
        ] {
            let part = &b"This is"[range_of(7, start, end)];
            assert_eq!(std::str::from_utf8(part), Ok(expected), "{start} {end}");
        }
        assert!(range_of(0, 0, -1).is_empty());
    }
}
