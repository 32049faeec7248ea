//! Sorted set commands.

use std::collections::BTreeMap;
use std::ops::Bound;

use firn_kv::storage::hash::Fields;
use firn_kv::storage::list::range_of;
use firn_kv::storage::short_bytes::ShortBytes;
use firn_kv::storage::zset::{MemberRange, SortedSet, read_score};
use firn_store::cost;
use smallvec::SmallVec;

use crate::commands::join::{Join, Joined, Scores};
use crate::commands::list::{count_of, counted_keys, timeout};
use crate::commands::scan_options::{PageOptions, write_page};
use crate::context::Context;
use crate::context::wait::WaitKind;
use crate::error::{CommandError, CommandResult, SYNTAX, command_error, command_error_with};
use crate::pubsub::event::notify;
use crate::reply::{Proto, ReplyBuffer};
use crate::syntax::args::{Args, int};

/// A member and its score.
pub(crate) type Member = (Vec<u8>, f64);

const NOT_A_FLOAT: CommandError = command_error("ERR value is not a valid float");
const NOT_A_NUMBER: CommandError = command_error("ERR resulting score is not a number (NaN)");

/// Parses a float. Accepts infinity but not NaN.
pub(crate) fn float(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok()?;
    let number = text.parse::<f64>().ok()?;
    (!number.is_nan()).then_some(number)
}

fn store(s: &mut Context, set: &mut SortedSet, event: &'static str) -> CommandResult {
    set.store(s)?;
    s.event(notify::SORTED_SET, event, &set.0.key);
    if set.len() == 0 {
        s.event(notify::GENERIC, "del", &set.0.key);
    }
    Ok(())
}

fn write_member(s: &mut Context, (member, score): &Member) {
    s.out.bulk(member);
    s.out.double(*score);
}

/// Writes the header of a reply in the format of `ZRANGE`.
fn write_range_header(out: &mut ReplyBuffer, members: usize, with_scores: bool) {
    let is_flat = with_scores && out.proto == Proto::V2;
    out.array(if is_flat { 2 * members } else { members });
}

/// Writes one member of a reply in the format of `ZRANGE`.
fn write_range_item(out: &mut ReplyBuffer, member: &[u8], score: Option<f64>) {
    if score.is_some() && out.proto == Proto::V3 {
        out.array(2);
    }
    out.bulk(member);
    if let Some(score) = score {
        out.double(score);
    }
}

/// Writes members, optionally with scores, in the reply format of `ZRANGE`.
fn write_members(s: &mut Context, found: &[Member], with_scores: bool) -> CommandResult {
    let header = |out: &mut ReplyBuffer, len| write_range_header(out, len, with_scores);
    s.write_items(header, |_, items| {
        for (member, score) in found {
            let score = with_scores.then_some(*score);
            items.push(member.len(), |out| write_range_item(out, member, score))?;
        }
        Ok(())
    })
}

// ---- add ----------------------------------------------------------------------------------------

/// The parsed options of `ZADD`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AddOptions {
    pub(crate) nx: bool,
    pub(crate) xx: bool,
    pub(crate) gt: bool,
    pub(crate) lt: bool,
    pub(crate) ch: bool,
    pub(crate) incr: bool,
}

/// Adds or updates members and writes the reply.
pub(crate) fn add(
    s: &mut Context,
    key: &[u8],
    members: &[(f64, &[u8])],
    options: AddOptions,
) -> CommandResult {
    let found = SortedSet::fetch(s, key)?;
    if found.is_none() && options.xx {
        if options.incr {
            s.out.null();
        } else {
            s.out.int(0);
        }
        return Ok(());
    }
    let mut set = found.unwrap_or_else(|| SortedSet::new(key));
    let mut added = 0;
    let mut changed = 0;
    let mut last = None;
    for &(given, member) in members {
        let old = set.score(s, member)?;
        let score = match old {
            Some(old) if options.incr => old + given,
            _ => given,
        };
        if score.is_nan() {
            return Err(NOT_A_NUMBER);
        }
        let is_wanted = match old {
            None => !options.xx,
            Some(old) => {
                !options.nx && (!options.gt || score > old) && (!options.lt || score < old)
            }
        };
        if !is_wanted {
            continue;
        }
        last = Some(score);
        added += i64::from(old.is_none());
        if old != Some(score) {
            changed += 1;
            set.put(s, member, score, old)?;
        }
    }
    if changed > 0 {
        store(s, &mut set, if options.incr { "zincr" } else { "zadd" })?;
    }
    match last {
        _ if !options.incr => s.out.int(if options.ch { changed } else { added }),
        Some(score) => s.out.double(score),
        None => s.out.null(),
    }
    Ok(())
}

pub(crate) fn zadd(s: &mut Context, args: Args<'_>) -> CommandResult {
    let mut options = AddOptions::default();
    let mut at = 2;
    while at < args.len() {
        let mut option = ShortBytes::from(args.get(at));
        option.make_ascii_lowercase();
        match option.as_slice() {
            b"nx" => options.nx = true,
            b"xx" => options.xx = true,
            b"gt" => options.gt = true,
            b"lt" => options.lt = true,
            b"ch" => options.ch = true,
            b"incr" => options.incr = true,
            _ => break,
        }
        at += 1;
    }
    let pairs = args.from(at);
    if pairs.is_empty() || pairs.len() % 2 == 1 {
        return Err(SYNTAX);
    }
    if options.nx && options.xx {
        return Err(command_error(
            "ERR XX and NX options at the same time are not compatible",
        ));
    }
    if options.gt && options.lt || (options.gt || options.lt) && options.nx {
        return Err(command_error(
            "ERR GT, LT, and/or NX options at the same time are not compatible",
        ));
    }
    if options.incr && pairs.len() > 2 {
        return Err(command_error(
            "ERR INCR option supports a single increment-element pair",
        ));
    }
    let mut members = SmallVec::<_, 4>::with_capacity(pairs.len() / 2);
    for at in (0..pairs.len()).step_by(2) {
        members.push((float(pairs.get(at)).ok_or(NOT_A_FLOAT)?, pairs.get(at + 1)));
    }
    add(s, args.get(1), &members, options)
}

pub(crate) fn zincrby(s: &mut Context, args: Args<'_>) -> CommandResult {
    let by = float(args.get(2)).ok_or(NOT_A_FLOAT)?;
    let options = AddOptions {
        incr: true,
        ..AddOptions::default()
    };
    add(s, args.get(1), &[(by, args.get(3))], options)
}

// ---- remove -------------------------------------------------------------------------------------

fn remove_all(s: &mut Context, set: &SortedSet, event: &'static str) -> CommandResult {
    set.0.delete(s)?;
    s.event(notify::SORTED_SET, event, &set.0.key);
    s.event(notify::GENERIC, "del", &set.0.key);
    Ok(())
}

/// Removes `found` and stores the set. `are_first` means that they are the lowest members, in ascending order.
fn remove(
    s: &mut Context,
    mut set: SortedSet,
    found: &[Member],
    are_first: bool,
    event: &'static str,
) -> CommandResult {
    if found.is_empty() {
        return Ok(());
    }
    if found.len() as u64 == set.len() {
        return remove_all(s, &set, event);
    }
    for (member, score) in found {
        if are_first {
            set.remove_first(s, member, *score)?
        } else {
            set.remove(s, member, *score)?
        }
    }
    store(s, &mut set, event)
}

pub(crate) fn zrem(s: &mut Context, args: Args<'_>) -> CommandResult {
    let Some(set) = SortedSet::fetch(s, args.get(1))? else {
        s.out.int(0);
        return Ok(());
    };
    let mut found = BTreeMap::new();
    for member in args.from(2).iter() {
        if let Some(score) = set.score(s, member)? {
            found.insert(member.to_vec(), score);
        }
    }
    let found: Vec<Member> = found.into_iter().collect();
    s.out.count(found.len());
    remove(s, set, &found, false, "zrem")
}

fn remove_range(s: &mut Context, args: Args<'_>, by: By, event: &'static str) -> CommandResult {
    let query = Query::read(args.get(2), args.get(3), by)?;
    let Some(set) = SortedSet::fetch(s, args.get(1))? else {
        s.out.int(0);
        return Ok(());
    };
    // Beyond this many members, the first pass only counts: if the range covers the whole set, no list is needed.
    const MAX_UNCOUNTED: u64 = 1_000;
    let mut found = Vec::new();
    let memory = s.memory();
    for max_collected in [MAX_UNCOUNTED, u64::MAX] {
        let mut count = 0;
        found.clear();
        query.each(s, &set, |member, score| {
            count += 1;
            if count <= max_collected {
                memory.add_element(member.len())?;
                found.push((member.to_vec(), score));
            }
            Ok(true)
        })?;
        if count == set.len() {
            s.out.number(count);
            return remove_all(s, &set, event);
        }
        if count <= max_collected {
            break;
        }
    }
    s.out.count(found.len());
    let are_first = query.starts_at_first(set.len());
    remove(s, set, &found, are_first, event)
}

pub(crate) fn zremrangebyrank(s: &mut Context, args: Args<'_>) -> CommandResult {
    remove_range(s, args, By::Rank, "zremrangebyrank")
}

pub(crate) fn zremrangebyscore(s: &mut Context, args: Args<'_>) -> CommandResult {
    remove_range(s, args, By::Score, "zremrangebyscore")
}

pub(crate) fn zremrangebylex(s: &mut Context, args: Args<'_>) -> CommandResult {
    remove_range(s, args, By::Member, "zremrangebylex")
}

fn pop_from(
    s: &mut Context,
    set: SortedSet,
    is_max: bool,
    count: u64,
) -> Result<Vec<Member>, CommandError> {
    let mut found = Vec::new();
    let memory = s.memory();
    if count > 0 {
        set.each(s, &MemberRange::All, is_max, count, |member, score| {
            memory.add_element(member.len())?;
            found.push((member.to_vec(), score));
            Ok((found.len() as u64) < count)
        })?;
    }
    let event = if is_max { "zpopmax" } else { "zpopmin" };
    remove(s, set, &found, !is_max, event)?;
    Ok(found)
}

fn pop(s: &mut Context, args: Args<'_>, is_max: bool) -> CommandResult {
    if args.len() > 3 {
        return Err(SYNTAX);
    }
    let count = match args.len() {
        2 => None,
        _ => Some(count_of(args.get(2))?),
    };
    let found = match SortedSet::fetch(s, args.get(1))? {
        Some(set) => pop_from(s, set, is_max, count.unwrap_or(1))?,
        None => Vec::new(),
    };
    match (count, found.first()) {
        (None, Some(one)) => {
            s.out.array(2);
            write_member(s, one);
        }
        _ => write_members(s, &found, true)?,
    }
    Ok(())
}

pub(crate) fn zpopmin(s: &mut Context, args: Args<'_>) -> CommandResult {
    pop(s, args, false)
}

pub(crate) fn zpopmax(s: &mut Context, args: Args<'_>) -> CommandResult {
    pop(s, args, true)
}

fn pop_first(s: &mut Context, args: Args<'_>, is_max: bool) -> CommandResult {
    let seconds = timeout(args.get(args.len() - 1))?;
    s.wait_if_null(WaitKind::Pop, args.to(args.len() - 1).from(1), seconds);
    for at in 1..args.len() - 1 {
        let set = SortedSet::fetch(s, args.get(at));
        // A damaged sorted set may have a count and no members.
        if let Some(set) = s.awaited(set)?
            && let Some(member) = pop_from(s, set, is_max, 1)?.first()
        {
            s.out.array(3);
            s.out.bulk(args.get(at));
            write_member(s, member);
            return Ok(());
        }
    }
    s.out.null_array();
    Ok(())
}

pub(crate) fn bzpopmin(s: &mut Context, args: Args<'_>) -> CommandResult {
    pop_first(s, args, false)
}

pub(crate) fn bzpopmax(s: &mut Context, args: Args<'_>) -> CommandResult {
    pop_first(s, args, true)
}

fn pop_many(s: &mut Context, args: Args<'_>, at: usize) -> CommandResult {
    let (keys, rest) = counted_keys(args, at, SYNTAX)?;
    let is_max = match rest.get(0).to_ascii_lowercase().as_slice() {
        b"min" => false,
        b"max" => true,
        _ => return Err(SYNTAX),
    };
    let count = match rest.len() {
        1 => 1,
        3 if rest.get(1).eq_ignore_ascii_case(b"count") => {
            let count = int(rest.get(2)).ok().filter(|count| *count > 0);
            count.ok_or(command_error("ERR count should be greater than 0"))? as u64
        }
        _ => return Err(SYNTAX),
    };
    for key in keys.iter() {
        let set = SortedSet::fetch(s, key);
        if let Some(set) = s.awaited(set)? {
            let found = pop_from(s, set, is_max, count)?;
            s.out.array(2);
            s.out.bulk(key);
            s.out.array(found.len());
            for one in &found {
                s.out.array(2);
                write_member(s, one);
            }
            return Ok(());
        }
    }
    s.out.null_array();
    Ok(())
}

pub(crate) fn zmpop(s: &mut Context, args: Args<'_>) -> CommandResult {
    pop_many(s, args, 1)
}

pub(crate) fn bzmpop(s: &mut Context, args: Args<'_>) -> CommandResult {
    let seconds = timeout(args.get(1))?;
    s.wait_if_null(WaitKind::Pop, counted_keys(args, 2, SYNTAX)?.0, seconds);
    pop_many(s, args, 2)
}

// ---- ranges -------------------------------------------------------------------------------------

/// The kind of bounds that a range has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Member,
}

/// A parsed range query.
#[derive(Clone, Debug)]
struct Query {
    /// `None` if the bounds exclude every member.
    span: Option<MemberRange>,
    /// Inclusive range of ranks. Negative ranks count from the end.
    ranks: (i64, i64),
    offset: i64,
    count: i64,
    reverse: bool,
    with_scores: bool,
}

fn score_bound(text: &[u8]) -> Option<Bound<f64>> {
    match text {
        [b'(', rest @ ..] => float(rest).map(Bound::Excluded),
        text => float(text).map(Bound::Included),
    }
}

/// Parses a lexicographic bound. Returns `Some(None)` if the bound is `beyond`, which makes the range empty.
fn member_bound(text: &[u8], beyond: &[u8]) -> Option<Option<Bound<Vec<u8>>>> {
    match text {
        b"-" | b"+" => Some((text != beyond).then_some(Bound::Unbounded)),
        [b'[', member @ ..] => Some(Some(Bound::Included(member.to_vec()))),
        [b'(', member @ ..] => Some(Some(Bound::Excluded(member.to_vec()))),
        _ => None,
    }
}

impl Query {
    fn read(min: &[u8], max: &[u8], by: By) -> Result<Self, CommandError> {
        let mut ranks = (0, -1);
        let span = match by {
            By::Rank => {
                ranks = (int(min)?, int(max)?);
                Some(MemberRange::All)
            }
            By::Score => {
                let bounds = score_bound(min).zip(score_bound(max));
                let (min, max) = bounds.ok_or(command_error("ERR min or max is not a float"))?;
                Some(MemberRange::Scores(min, max))
            }
            By::Member => {
                let bounds = member_bound(min, b"+").zip(member_bound(max, b"-"));
                let (min, max) =
                    bounds.ok_or(command_error("ERR min or max not valid string range item"))?;
                min.zip(max)
                    .map(|(min, max)| MemberRange::Members(min, max))
            }
        };
        Ok(Self {
            span,
            ranks,
            offset: 0,
            count: -1,
            reverse: false,
            with_scores: false,
        })
    }

    /// Whether a query without options starts at the lowest member of any set with `len` members.
    fn starts_at_first(&self, len: u64) -> bool {
        match &self.span {
            Some(MemberRange::All) => {
                matches!(range_of(self.ranks.0, self.ranks.1, len), Some((0, _)))
            }
            Some(MemberRange::Scores(min, _)) => *min == Bound::Included(f64::NEG_INFINITY),
            Some(MemberRange::Members(min, _)) => *min == Bound::Unbounded,
            Some(MemberRange::Elements(..)) | None => false,
        }
    }

    /// The range of `set` to scan, and how many members of that scan to skip and to use. `None` if the query selects
    /// nothing.
    fn window(
        &self,
        s: &mut Context,
        set: &SortedSet,
    ) -> Result<Option<(MemberRange, Window)>, CommandError> {
        let Some(span) = &self.span else {
            return Ok(None);
        };
        let wanted = match span {
            MemberRange::All => range_of(self.ranks.0, self.ranks.1, set.len())
                .map(|(first, last)| (first, last - first + 1)),
            _ => u64::try_from(self.offset)
                .ok()
                .map(|skip| (skip, u64::try_from(self.count).unwrap_or(u64::MAX))),
        };
        let Some((skip, left @ 1..)) = wanted else {
            return Ok(None);
        };
        let (span, skip) = set.skip(s, span, self.reverse, skip)?;
        Ok(Some((span, Window { skip, left })))
    }

    /// Visits the members that the query selects.
    fn each(
        &self,
        s: &mut Context,
        set: &SortedSet,
        mut visit: impl FnMut(&[u8], f64) -> Result<bool, CommandError>,
    ) -> CommandResult {
        let Some((span, mut window)) = self.window(s, set)? else {
            return Ok(());
        };
        let size_hint = window.skip.saturating_add(window.left);
        set.each(s, &span, self.reverse, size_hint, |member, score| {
            window.step(|| visit(member, score))
        })
    }
}

/// The part of a scan that a query uses: `left` members, after the first `skip`.
#[derive(Clone, Copy, Debug)]
struct Window {
    skip: u64,
    left: u64,
}

impl Window {
    /// Calls `visit` unless the next member is skipped. Returns whether the scan continues.
    fn step(
        &mut self,
        visit: impl FnOnce() -> Result<bool, CommandError>,
    ) -> Result<bool, CommandError> {
        if self.skip > 0 {
            self.skip -= 1;
            return Ok(true);
        }
        self.left -= 1;
        Ok(visit()? && self.left > 0)
    }
}

/// Parses `ZRANGE` and its variants. `legacy` is the bound kind and direction that a legacy command's name implies.
fn query(
    args: Args<'_>,
    legacy: Option<(By, bool)>,
    is_stored: bool,
) -> Result<Query, CommandError> {
    let (mut by, mut reverse) = legacy.unwrap_or((By::Rank, false));
    let mut limit = None;
    let mut with_scores = false;
    let mut at = 2;
    while at < args.len() {
        match args.get(at).to_ascii_lowercase().as_slice() {
            b"withscores" if !is_stored => with_scores = true,
            b"limit" if at + 2 < args.len() => {
                limit = Some((int(args.get(at + 1))?, int(args.get(at + 2))?));
                at += 2;
            }
            b"rev" if legacy.is_none() => reverse = true,
            b"byscore" if legacy.is_none() => by = By::Score,
            b"bylex" if legacy.is_none() => by = By::Member,
            _ => return Err(SYNTAX),
        }
        at += 1;
    }
    if limit.is_some() && by == By::Rank {
        return Err(command_error(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        ));
    }
    if with_scores && by == By::Member {
        return Err(command_error(
            "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
        ));
    }
    let (min, max) = if reverse && by != By::Rank {
        (args.get(1), args.get(0))
    } else {
        (args.get(0), args.get(1))
    };
    let (offset, count) = limit.unwrap_or((0, -1));
    Ok(Query {
        reverse,
        with_scores,
        offset,
        count,
        ..Query::read(min, max, by)?
    })
}

fn range(s: &mut Context, args: Args<'_>, legacy: Option<(By, bool)>) -> CommandResult {
    let query = query(args.from(2), legacy, false)?;
    let Some(set) = SortedSet::view(s, args.get(1))? else {
        s.out.array(0);
        return Ok(());
    };
    let header = |out: &mut ReplyBuffer, len| write_range_header(out, len, query.with_scores);
    s.write_items(header, |s, items| {
        query.each(s, &set, |member, score| {
            let score = query.with_scores.then_some(score);
            items.push(member.len(), |out| write_range_item(out, member, score))
        })
    })
}

pub(crate) fn zrange(s: &mut Context, args: Args<'_>) -> CommandResult {
    range(s, args, None)
}

pub(crate) fn zrevrange(s: &mut Context, args: Args<'_>) -> CommandResult {
    range(s, args, Some((By::Rank, true)))
}

pub(crate) fn zrangebyscore(s: &mut Context, args: Args<'_>) -> CommandResult {
    range(s, args, Some((By::Score, false)))
}

pub(crate) fn zrevrangebyscore(s: &mut Context, args: Args<'_>) -> CommandResult {
    range(s, args, Some((By::Score, true)))
}

pub(crate) fn zrangebylex(s: &mut Context, args: Args<'_>) -> CommandResult {
    range(s, args, Some((By::Member, false)))
}

pub(crate) fn zrevrangebylex(s: &mut Context, args: Args<'_>) -> CommandResult {
    range(s, args, Some((By::Member, true)))
}

/// Replaces the value at `key` with the distinct members that `fill` adds, and replies with their number.
pub(crate) fn replace(
    s: &mut Context,
    key: &[u8],
    event: &'static str,
    fill: impl FnOnce(&mut Context, &mut SortedSet) -> CommandResult,
) -> CommandResult {
    let mut set = SortedSet::new(key);
    set.0.write_in_chunks();
    fill(s, &mut set)?;
    if s.clear_destination(key, set.len())? {
        store(s, &mut set, event)?;
    }
    s.out.number(set.len());
    Ok(())
}

pub(crate) fn zrangestore(s: &mut Context, args: Args<'_>) -> CommandResult {
    let query = query(args.from(3), None, true)?;
    let source = SortedSet::fetch(s, args.get(2))?;
    replace(s, args.get(1), "zrangestore", |s, result| {
        if let Some(source) = &source
            && let Some((span, mut window)) = query.window(s, source)?
        {
            source.each_paged(s, &span, query.reverse, |s, member, score| {
                window.step(|| result.put(s, member, score, None).map(|()| true))
            })?;
        }
        Ok(())
    })
}

fn count(s: &mut Context, args: Args<'_>, by: By) -> CommandResult {
    let query = Query::read(args.get(2), args.get(3), by)?;
    let count = match (SortedSet::view(s, args.get(1))?, &query.span) {
        (Some(set), Some(span)) => set.count(s, span)?,
        _ => 0,
    };
    s.out.number(count);
    Ok(())
}

pub(crate) fn zcount(s: &mut Context, args: Args<'_>) -> CommandResult {
    count(s, args, By::Score)
}

pub(crate) fn zlexcount(s: &mut Context, args: Args<'_>) -> CommandResult {
    count(s, args, By::Member)
}

// ---- read ---------------------------------------------------------------------------------------

pub(crate) fn zcard(s: &mut Context, args: Args<'_>) -> CommandResult {
    let len = SortedSet::view(s, args.get(1))?.map_or(0, |set| set.len());
    s.out.number(len);
    Ok(())
}

fn write_score(s: &mut Context, set: Option<&SortedSet>, member: &[u8]) -> CommandResult {
    let score = match set {
        Some(set) => set.score(s, member)?,
        None => None,
    };
    match score {
        Some(score) => s.out.double(score),
        None => s.out.null(),
    }
    Ok(())
}

pub(crate) fn zscore(s: &mut Context, args: Args<'_>) -> CommandResult {
    let set = SortedSet::view(s, args.get(1))?;
    write_score(s, set.as_ref(), args.get(2))
}

pub(crate) fn zmscore(s: &mut Context, args: Args<'_>) -> CommandResult {
    let set = SortedSet::view(s, args.get(1))?;
    let members = args.from(2);
    s.out.array(members.len());
    let mut members = members.iter();
    members.try_for_each(|member| write_score(s, set.as_ref(), member))
}

fn rank(s: &mut Context, args: Args<'_>, reverse: bool) -> CommandResult {
    let with_score = match args.len() {
        3 => false,
        4 if args.get(3).eq_ignore_ascii_case(b"withscore") => true,
        _ => return Err(SYNTAX),
    };
    let set = SortedSet::view(s, args.get(1))?;
    let mut found = None;
    if let Some(set) = &set
        && let Some(score) = set.score(s, args.get(2))?
    {
        found = Some((set.rank(s, args.get(2), score, reverse)?, score));
    }
    match found {
        Some((rank, score)) if with_score => {
            s.out.array(2);
            s.out.number(rank);
            s.out.double(score);
        }
        Some((rank, _)) => s.out.number(rank),
        None if with_score => s.out.null_array(),
        None => s.out.null(),
    }
    Ok(())
}

pub(crate) fn zrank(s: &mut Context, args: Args<'_>) -> CommandResult {
    rank(s, args, false)
}

pub(crate) fn zrevrank(s: &mut Context, args: Args<'_>) -> CommandResult {
    rank(s, args, true)
}

pub(crate) fn zscan(s: &mut Context, args: Args<'_>) -> CommandResult {
    let options = PageOptions::read(args, 2, "")?;
    let (next, found) = match SortedSet::view(s, args.get(1))? {
        Some(set) => Fields(set.0).page(s, options.cursor, options.count)?,
        None => (0, Vec::new()),
    };
    let found = options.matching(s, found)?;
    write_page(s, next, 2 * found.len());
    for (member, score) in &found {
        s.out.bulk(member);
        s.out.double_bulk(read_score(score));
    }
    Ok(())
}

pub(crate) fn zrandmember(s: &mut Context, args: Args<'_>) -> CommandResult {
    let set = SortedSet::view(s, args.get(1))?.map(|set| Fields(set.0));
    if args.len() == 2 {
        let one = match &set {
            Some(set) => set.random(s)?,
            None => None,
        };
        s.out
            .bulk_or_null(one.as_ref().map(|(member, _)| member.as_slice()));
        return Ok(());
    }
    let count = int(args.get(2))?;
    let with_scores = match args.len() {
        3 => false,
        4 if args.get(3).eq_ignore_ascii_case(b"withscores") => true,
        _ => return Err(SYNTAX),
    };
    if with_scores && !(-(i64::MAX / 2)..=i64::MAX / 2).contains(&count) || count == i64::MIN {
        return Err(command_error("ERR value is out of range"));
    }
    let found = match &set {
        Some(set) if count >= 0 => set.sample_distinct(s, count.unsigned_abs())?,
        Some(set) => set.sample_repeating(s, count.unsigned_abs())?,
        None => Vec::new(),
    };
    let found: Vec<Member> = found
        .into_iter()
        .map(|(member, score)| (member, read_score(&score)))
        .collect();
    write_members(s, &found, with_scores)
}

// ---- several sets -------------------------------------------------------------------------------

/// Redis treats NaN, such as the sum of opposite infinities, as 0.
fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// Combines two scores with `SUM`, `MIN` or `MAX`. If the scores compare equal, as 0 and -0 do, `MIN` and `MAX` return
/// `a`.
fn aggregate(function: &[u8], a: f64, b: f64) -> f64 {
    match function {
        b"min" if b < a => b,
        b"max" if b > a => b,
        b"min" | b"max" => a,
        _ => zero_if_nan(a + b),
    }
}

/// Turns -0 into 0, which is the same score.
fn without_negative_zero(score: f64) -> f64 {
    score + 0.0
}

/// The options of a union, intersection or difference.
#[derive(Debug)]
struct JoinOptions {
    join: Join,
    weights: Vec<f64>,
    aggregate: Vec<u8>,
    with_scores: bool,
}

impl JoinOptions {
    /// Combines the scores that a member has in the inputs.
    fn score(&self, scores: &Scores) -> f64 {
        if self.aggregate == b"count" {
            // Each input counts with its weight.
            let weights = scores.iter().map(|(at, _)| self.weights[*at]);
            return weights.fold(0.0, |a, b| aggregate(b"sum", a, b));
        }
        // Infinity times 0 is NaN. Redis counts it as 0, except in the later inputs of an intersection.
        let weigh = |(nth, (at, score)): (usize, &(usize, f64))| match score * self.weights[*at] {
            weighed if nth > 0 && self.join == Join::Inter => weighed,
            weighed => zero_if_nan(weighed),
        };
        let weighed = scores.iter().enumerate().map(weigh);
        let score = weighed.reduce(|a, b| aggregate(&self.aggregate, a, b));
        score.unwrap_or_default()
    }
}

/// Parses a union, intersection or difference whose `numkeys` is at `at`, and opens its inputs.
fn joined(
    s: &mut Context,
    args: Args<'_>,
    at: usize,
    join: Join,
    command: &str,
    is_stored: bool,
) -> Result<(Joined, JoinOptions), CommandError> {
    let count = int(args.get(at))?;
    if count < 1 {
        return Err(command_error_with(format!(
            "ERR at least 1 input key is needed for '{command}' command"
        )));
    }
    let rest = args.from(at + 1);
    let count = usize::try_from(count)
        .ok()
        .filter(|count| *count <= rest.len());
    let (keys, rest) = match count {
        Some(count) => (rest.to(count), rest.from(count)),
        None => return Err(SYNTAX),
    };
    let mut weights = vec![1.0; keys.len()];
    let mut function = b"sum".to_vec();
    let mut with_scores = false;
    let mut at = 0;
    while at < rest.len() {
        match rest.get(at).to_ascii_lowercase().as_slice() {
            b"weights" if join != Join::Diff && at + keys.len() < rest.len() => {
                for weight in &mut weights {
                    at += 1;
                    *weight = float(rest.get(at))
                        .ok_or(command_error("ERR weight value is not a float"))?;
                }
            }
            b"aggregate" if join != Join::Diff && at + 1 < rest.len() => {
                at += 1;
                function = rest.get(at).to_ascii_lowercase();
                if !matches!(function.as_slice(), b"sum" | b"min" | b"max" | b"count") {
                    return Err(SYNTAX);
                }
            }
            b"withscores" if !is_stored => with_scores = true,
            _ => return Err(SYNTAX),
        }
        at += 1;
    }
    let options = JoinOptions {
        join,
        weights,
        aggregate: function,
        with_scores,
    };
    Ok((Joined::open(s, keys, join, true)?, options))
}

fn join(s: &mut Context, args: Args<'_>, join: Join, command: &str) -> CommandResult {
    let (joined, options) = joined(s, args, 1, join, command, false)?;
    // The reply is in score order, which is known only at the end.
    let mut found = Vec::<Member>::new();
    let memory = s.memory();
    joined.each(s, |s, member, scores| {
        s.spend(cost::ELEMENT)?;
        memory.add_element(member.len())?;
        found.push((member.to_vec(), options.score(scores)));
        Ok(true)
    })?;
    found.sort_unstable_by(|a, b| {
        let by_score = without_negative_zero(a.1).total_cmp(&without_negative_zero(b.1));
        by_score.then_with(|| a.0.cmp(&b.0))
    });
    write_members(s, &found, options.with_scores)
}

fn join_store(s: &mut Context, args: Args<'_>, join: Join, command: &'static str) -> CommandResult {
    let (joined, options) = joined(s, args, 2, join, command, true)?;
    replace(s, args.get(1), command, |s, result| {
        joined.each(s, |s, member, scores| {
            let score = without_negative_zero(options.score(scores));
            result.put(s, member, score, None).map(|()| true)
        })
    })
}

pub(crate) fn zunion(s: &mut Context, args: Args<'_>) -> CommandResult {
    join(s, args, Join::Union, "zunion")
}

pub(crate) fn zinter(s: &mut Context, args: Args<'_>) -> CommandResult {
    join(s, args, Join::Inter, "zinter")
}

pub(crate) fn zdiff(s: &mut Context, args: Args<'_>) -> CommandResult {
    join(s, args, Join::Diff, "zdiff")
}

pub(crate) fn zunionstore(s: &mut Context, args: Args<'_>) -> CommandResult {
    join_store(s, args, Join::Union, "zunionstore")
}

pub(crate) fn zinterstore(s: &mut Context, args: Args<'_>) -> CommandResult {
    join_store(s, args, Join::Inter, "zinterstore")
}

pub(crate) fn zdiffstore(s: &mut Context, args: Args<'_>) -> CommandResult {
    join_store(s, args, Join::Diff, "zdiffstore")
}

pub(crate) fn zintercard(s: &mut Context, args: Args<'_>) -> CommandResult {
    let keys = int(args.get(1))?.clamp(0, args.len() as i64) as usize;
    if keys == 0 {
        joined(s, args, 1, Join::Inter, "zintercard", false)?;
    }
    let rest = args.from(2 + keys);
    let limit = match rest.len() {
        0 => 0,
        2 if rest.get(0).eq_ignore_ascii_case(b"limit") => {
            const NEGATIVE: CommandError = command_error("ERR LIMIT can't be negative");
            let limit = int(rest.get(1)).map_err(|_| NEGATIVE)?;
            usize::try_from(limit).map_err(|_| NEGATIVE)?
        }
        _ => return Err(SYNTAX),
    };
    let (joined, _) = joined(s, args.to(2 + keys), 1, Join::Inter, "zintercard", false)?;
    let count = joined.count(s, limit)?;
    s.out.count(count);
    Ok(())
}
