//! Lists the chains and bases in a destination, and summarizes what each chain holds.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Utc};
use firn_engine::SeqNo;
use firn_replica::shard::{self, ShardId};

use crate::base::{Base, FileId};
use crate::chain_info::{ChainInfo, ChainKind};
use crate::error::{Error, Result, unless_archived};
use crate::log::Segment;
use crate::names::{self, BaseName, Interval, IntervalKind};
use crate::parallel;
use crate::records::{Identity, StoreId};
use crate::repository::Repository;
use crate::shard_tag::{self, ShardTag};
use crate::storage::{OBJECT_MAGIC, ObjectInfo};

/// A continuous log and the bases taken along it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// The chain's folder in the destination.
    pub name: String,
    /// The bases, oldest first.
    pub bases: Vec<BaseName>,
}

/// What the destination shows about a chain. Times are Unix milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The chain's folder in the destination.
    pub name: String,
    /// The bases, oldest first.
    pub bases: Vec<BaseName>,
    /// The description. `None` if an earlier release wrote the chain.
    pub info: Option<ChainInfo>,
    /// Whether the folder has a description, a base or a log segment that FirnDB wrote.
    pub is_recognized: bool,
    /// Whether a server made the chain. A manual backup is a chain without a log.
    pub has_log: bool,
    /// When the chain started, in Unix milliseconds.
    pub start_ms: u64,
    /// The store's version when the chain started.
    pub start_version: SeqNo,
    /// The last time at which the store's state is known.
    pub until_ms: u64,
    /// The store's version at `until_ms`. The chain holds it unless objects are missing.
    pub last_version: SeqNo,
    /// The intervals in which the chain's timestamps are missing or unreliable, sorted by their start.
    pub intervals: Vec<Interval>,
    /// The shard, if the chain's cluster is one.
    pub shard: Option<ShardTag>,
    /// In a chain of shard 0: the shards that have left the store, and the times by which they had.
    pub removed_shards: BTreeMap<ShardId, u64>,
}

impl Summary {
    /// The ID of the chain's store.
    pub fn store(&self) -> StoreId {
        self.info.map(|info| info.identity.id).unwrap_or_default()
    }

    /// The chain's name as users see it.
    pub fn short_name(&self) -> &str {
        self.name.rsplit('/').next().unwrap_or_default()
    }

    /// The intervals that no server observed.
    pub(crate) fn skipped(&self) -> impl Iterator<Item = &Interval> {
        self.intervals
            .iter()
            .filter(|interval| interval.kind != IntervalKind::Untimed)
    }

    /// The unobserved interval that contains `ms`.
    pub(crate) fn skipped_at(&self, ms: u64) -> Option<&Interval> {
        self.skipped().find(|interval| interval.contains(ms))
    }

    /// Whether the clock of the chain's server showed `ms` while it was running.
    pub(crate) fn was_running_at(&self, ms: u64) -> bool {
        (self.start_ms..=self.until_ms).contains(&ms) && self.skipped_at(ms).is_none()
    }
}

/// Lists all chains, oldest first.
///
/// # Errors
/// The destination failed.
pub fn chains(repository: &Repository) -> Result<Vec<Chain>> {
    let mut chains = Vec::new();
    let folders = repository.storage().folders(names::CHAINS)?.into_iter();
    for name in folders.filter(|name| names::is_chain(name)) {
        let bases = bases(repository, &name)?;
        chains.push(Chain { name, bases });
    }
    chains.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(chains)
}

/// Lists the bases of a chain, oldest first.
///
/// # Errors
/// The destination failed.
pub fn bases(repository: &Repository, chain: &str) -> Result<Vec<BaseName>> {
    let mut bases = Vec::new();
    repository
        .storage()
        .list(&names::bases(chain), None, &mut |listed| {
            bases.extend(BaseName::parse(&listed.name));
            Ok(true)
        })?;
    Ok(bases)
}

/// Lists the log segments of a chain that start at or after version `from`.
///
/// # Errors
/// The destination failed.
pub fn log(repository: &Repository, chain: &str, from: SeqNo) -> Result<Vec<ObjectInfo>> {
    let mut found = Vec::new();
    visit_log(repository, chain, from, &mut |listed| found.push(listed))?;
    Ok(found)
}

fn visit_log(
    repository: &Repository,
    chain: &str,
    from: SeqNo,
    each: &mut dyn FnMut(ObjectInfo),
) -> Result<()> {
    let before = from.0.checked_sub(1).map(SeqNo);
    let before = before.map(|before| names::log(chain, before));
    let storage = repository.storage();
    storage.list(&names::logs(chain), before.as_deref(), &mut |listed| {
        if names::parse_log(&listed.name).is_some() {
            each(listed);
        }
        Ok(true)
    })
}

/// Lists the log segments that may hold writes newer than `base`.
///
/// # Errors
/// The destination failed.
pub fn log_after(repository: &Repository, base: &BaseName) -> Result<Vec<ObjectInfo>> {
    log(repository, &base.chain, base.log_from)
}

/// Lists the objects of a chain's intervals.
pub(crate) fn intervals(
    repository: &Repository,
    chain: &str,
) -> Result<Vec<(Interval, ObjectInfo)>> {
    let mut found = Vec::new();
    repository
        .storage()
        .list(&names::intervals(chain), None, &mut |listed| {
            found.extend(Interval::parse(&listed.name).map(|interval| (interval, listed)));
            Ok(true)
        })?;
    Ok(found)
}

/// The names of the first and the last log segment that start at or after version `from`.
pub(crate) fn log_ends(repository: &Repository, chain: &str, from: SeqNo) -> Result<Vec<String>> {
    let mut ends = Vec::new();
    visit_log(repository, chain, from, &mut |listed| {
        ends.truncate(1);
        ends.push(listed.name);
    })?;
    Ok(ends)
}

/// Follows the log from version `from` by reading one segment after the other, without a listing. Returns the name of
/// the last segment before a gap or the end.
fn follow_log(repository: &Repository, chain: &str, mut from: SeqNo) -> Result<Option<String>> {
    let mut last = None;
    loop {
        let name = names::log(chain, from);
        let body = unless_archived(repository.get_authentic(&name))?;
        match body.as_deref().map(Segment::decode) {
            Some(Ok(segment)) if segment.last >= from => from = SeqNo(segment.last.0 + 1),
            _ => return Ok(last),
        }
        last = Some(name);
    }
}

/// Which part of a chain's log is listed for its summary.
#[derive(Clone, Copy)]
enum Listing {
    /// The log after the newest base.
    AfterBase,
    /// Only the log after the version in the chain's `head`. That is far less than `AfterBase`, and gives the same
    /// summary.
    AfterHead,
    /// Like `AfterHead`. But if the destination cannot seek in a listing, the segments are followed one by one, up to
    /// the first gap. Holds the first version of a segment to start from, or zero.
    Following(SeqNo),
}

/// Summarizes a chain. Also returns the body of the last log segment after the newest base, if that is intact.
pub(crate) fn summarize(
    repository: &Repository,
    chain: &str,
) -> Result<(Summary, Option<Vec<u8>>)> {
    summarize_with(repository, chain, Listing::AfterBase)
}

fn summarize_with(
    repository: &Repository,
    chain: &str,
    listing: Listing,
) -> Result<(Summary, Option<Vec<u8>>)> {
    let (info, in_head) = ChainInfo::load(repository, chain)?.unzip();
    let mut bases = bases(repository, chain)?;
    // Foreign objects with the names of bases must neither be restored nor displace real backups.
    let mut has_own_base = info.is_some();
    for base in &bases {
        let object = || repository.storage().get(&base.object());
        has_own_base =
            has_own_base || object()?.is_some_and(|object| object.starts_with(OBJECT_MAGIC));
    }
    bases.retain(|_| has_own_base);
    let is_manual = matches!(info.map(|info| info.kind), Some(ChainKind::Manual { .. }));
    let (segments, intervals) = if is_manual {
        Default::default()
    } else {
        let mut from = bases.last().map_or(SeqNo::ZERO, |base| base.log_from);
        if let (Listing::AfterHead | Listing::Following(_), Some(info)) = (listing, info) {
            from = from.max(SeqNo(info.version.0 + 1));
        }
        let segments = match listing {
            Listing::Following(known)
                if info.is_some() && !repository.storage().seeks_in_listings() =>
            {
                Vec::from_iter(follow_log(repository, chain, from.max(known))?)
            }
            _ => log_ends(repository, chain, from)?,
        };
        (segments, intervals(repository, chain)?)
    };
    let body = segments
        .last()
        .map(|last| unless_archived(repository.get_authentic(last)));
    let body = body.transpose()?.flatten();
    let first_of = |name: &String| names::parse_log(name);
    // If the last segment is damaged, use the version in its name. A restore reports the damage when it needs that
    // segment.
    let log_end = match body.as_deref().map(Segment::decode) {
        Some(Ok(segment)) => segment
            .records
            .last()
            .map(|record| (segment.last, record.time_ms)),
        _ => segments.last().and_then(first_of).map(|first| (first, 0)),
    };
    let started_ms = names::started_ms(chain).unwrap_or_default();
    let ends = [
        log_end,
        bases.last().map(|base| (base.version, base.time_ms)),
        info.map(|info| (info.version, info.time_ms)),
    ];
    let ends = ends.iter().flatten();
    let before_log = || Some(SeqNo(first_of(segments.first()?)?.0.saturating_sub(1)));
    let start_version = info
        .map(|info| info.start_version)
        .or(bases.first().map(|base| base.version));
    let intervals = intervals.into_iter().map(|(interval, _)| interval);
    let intervals: BTreeSet<_> = intervals.chain(in_head.into_iter().flatten()).collect();
    // Read the shard tag after the log. It is written before the first segment that needs it, so this order cannot miss
    // it.
    let shard = if is_manual {
        None
    } else {
        ShardTag::load(repository, chain)?
    };
    let removed_shards = if shard.is_some_and(|tag| tag.is_catalog_shard()) {
        shard_tag::removed_shards(repository, chain)?
    } else {
        BTreeMap::new()
    };
    let summary = Summary {
        shard,
        removed_shards,
        name: chain.to_owned(),
        info,
        is_recognized: has_own_base || body.is_some(),
        has_log: !is_manual && (info.is_some() || !segments.is_empty() || bases.len() > 1),
        start_ms: bases
            .iter()
            .map(|base| base.time_ms)
            .fold(started_ms, u64::min),
        start_version: start_version.or_else(before_log).unwrap_or_default(),
        until_ms: ends.clone().map(|end| end.1).max().unwrap_or(started_ms),
        last_version: ends.map(|end| end.0).max().unwrap_or_default(),
        intervals: intervals.into_iter().collect(),
        bases,
    };
    Ok((summary, body))
}

/// Summarizes all chains, oldest first.
///
/// # Errors
/// The destination failed.
pub fn survey(repository: &Repository) -> Result<Vec<Summary>> {
    survey_with(repository, &|_| Listing::AfterHead)
}

/// Fails if the destination has backups of the `originals` from which this store was cloned. A restore could otherwise
/// mistake the clone's writes for theirs.
///
/// # Errors
/// The destination has such backups, or cannot be read.
pub fn refuse_originals(repository: &Repository, originals: &[StoreId]) -> Result<()> {
    if originals.is_empty() {
        return Ok(());
    }
    let chains = survey(repository)?;
    let Some(chain) = chains.iter().find(|it| originals.contains(&it.store())) else {
        return Ok(());
    };
    Err(Error::Usage(format!(
        "this store is a clone of store {}, and uploads nothing beside that store's backups: give it a destination \
         (backup.to) of its own. If it is a restored cluster that is to replace that store, stop it and run `firn \
         cluster take-over`",
        chain.store()
    )))
}

/// Like [`survey`], at a cost that does not depend on the length of the logs. `newest` is a chain, and the first
/// version of a recent segment of it.
pub(crate) fn survey_ends(
    repository: &Repository,
    newest: Option<(String, SeqNo)>,
) -> Result<Vec<Summary>> {
    survey_with(repository, &|chain| match &newest {
        Some((name, first)) if name == chain => Listing::Following(*first),
        _ => Listing::Following(SeqNo::ZERO),
    })
}

fn survey_with(
    repository: &Repository,
    listing_of: &(dyn Fn(&str) -> Listing + Sync),
) -> Result<Vec<Summary>> {
    let mut folders = repository.storage().folders(names::CHAINS)?;
    folders.retain(|name| names::is_chain(name));
    folders.sort();
    let mut summaries = Vec::new();
    let fetch = |chain: &String| Ok(summarize_with(repository, chain, listing_of(chain))?.0);
    parallel::for_each(
        &folders,
        repository.storage().concurrency(),
        fetch,
        |_, summary| {
            summaries.push(summary);
            Ok(true)
        },
    )?;
    Ok(summaries)
}

/// The shards that have left the sharded store `store`, and the times by which they had.
pub(crate) fn removed_shards(chains: &[Summary], store: shard::StoreId) -> BTreeMap<ShardId, u64> {
    let is_own = |chain: &&Summary| chain.shard.is_some_and(|tag| tag.store == store);
    let mut removed = BTreeMap::new();
    for (&shard, &time_ms) in chains.iter().filter(is_own).flat_map(|c| &c.removed_shards) {
        let earliest_ms = removed.entry(shard).or_insert(time_ms);
        *earliest_ms = time_ms.min(*earliest_ms);
    }
    removed
}

/// Links a store to the manual backups that a release without store IDs has made of it, by setting `parent_version` in
/// `identity`. The evidence is that their newest base has one of the store's `files`, or that an earlier backup of the
/// store has recorded the link.
///
/// # Errors
/// The destination failed.
pub fn link_to_earlier_release(
    repository: &Repository,
    identity: Identity,
    files: &[FileId],
) -> Result<Identity> {
    if (identity.parent, identity.parent_version) != (StoreId::UNKNOWN, SeqNo::ZERO) {
        return Ok(identity);
    }
    let chains = survey(repository)?;
    let own = chains
        .iter()
        .filter_map(|chain| chain.info)
        .filter(|info| info.identity.id == identity.id);
    let mut parent_version = own
        .map(|info| info.identity.parent_version)
        .max()
        .unwrap_or_default();
    if let Some(newest) = chains
        .iter()
        .rfind(|chain| chain.info.is_none() && !chain.bases.is_empty())
        && let Some(base) = newest.bases.last()
        && let Some(Ok(list)) = unless_archived(repository.get_authentic(&base.object()))?
            .as_deref()
            .map(Base::decode)
        && list
            .files
            .iter()
            .any(|old| old.file.modified_ns != 0 && files.contains(&old.file))
    {
        parent_version = parent_version.max(newest.last_version);
    }
    Ok(Identity {
        parent_version,
        ..identity
    })
}

/// The total size of a base's files in bytes, or `None` if its file list is damaged.
///
/// # Errors
/// The destination failed.
pub fn base_bytes(repository: &Repository, base: &BaseName) -> Result<Option<u64>> {
    match repository.get_required(&base.object()) {
        Err(Error::Damaged(_)) => Ok(None),
        list => Ok(Base::decode(&list?).ok().map(|list| list.bytes())),
    }
}

/// Like [`utc`], but rounds up to a second, so that the printed time is not before `ms`.
pub fn utc_ceil(ms: u64) -> String {
    utc(ms.saturating_add(999))
}

/// Formats Unix milliseconds as a UTC date and time.
pub fn utc(ms: u64) -> String {
    let time = DateTime::from_timestamp_secs((ms / 1_000).cast_signed());
    time.unwrap_or(DateTime::<Utc>::MAX_UTC).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_formatted_as_utc() {
        for (ms, text) in [
            (0, "1970-01-01 00:00:00 UTC"),
            (951_782_399_999, "2000-02-28 23:59:59 UTC"),
            (951_782_400_000, "2000-02-29 00:00:00 UTC"),
            (1_709_251_199_000, "2024-02-29 23:59:59 UTC"),
            (1_798_761_599_000, "2026-12-31 23:59:59 UTC"),
        ] {
            assert_eq!(utc(ms), text);
        }
    }
}
