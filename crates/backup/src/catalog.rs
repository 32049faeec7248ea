//! Lists the chains and bases in a destination, and chooses the bases for a point-in-time restore.

use firn_engine::SeqNo;

use crate::base::Base;
use crate::error::{Error, Result};
use crate::log::Segment;
use crate::names::{self, BaseName};
use crate::repository::Repository;
use crate::storage::ObjectInfo;

/// How long two chains of one store may overlap, for example during a leader change.
const OVERLAP_MS: u64 = 60_000;

/// A continuous log and the bases taken along it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// The chain's folder in the destination.
    pub name: String,
    /// The bases, oldest first.
    pub bases: Vec<BaseName>,
}

/// Extent of the log after a base.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogSize {
    /// Number of segments.
    pub objects: u64,
    /// Total size of the segments in bytes.
    pub bytes: u64,
    /// Time of the last batch in Unix milliseconds, or 0 if there is none.
    pub until_ms: u64,
    /// Version of the last write.
    pub last: SeqNo,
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
    let before = from.0.checked_sub(1).map(SeqNo);
    let before = before.map(|before| names::log(chain, before));
    let storage = repository.storage();
    storage.list(&names::logs(chain), before.as_deref(), &mut |listed| {
        if names::parse_log(&listed.name).is_some() {
            found.push(listed);
        }
        Ok(true)
    })?;
    Ok(found)
}

/// The first version in a chain's log, or `None` if the chain has no log.
///
/// # Errors
/// The destination failed.
pub fn log_start(repository: &Repository, chain: &str) -> Result<Option<SeqNo>> {
    let mut first = None;
    let storage = repository.storage();
    storage.list(&names::logs(chain), None, &mut |listed| {
        first = names::parse_log(&listed.name);
        Ok(first.is_none())
    })?;
    Ok(first)
}

/// Lists the log segments that may hold writes newer than `base`.
///
/// # Errors
/// The destination failed.
pub fn log_after(repository: &Repository, base: &BaseName) -> Result<Vec<ObjectInfo>> {
    log(repository, &base.chain, base.log_from)
}

/// Measures the log after `base`.
///
/// # Errors
/// The destination failed.
pub fn log_size(repository: &Repository, base: &BaseName) -> Result<LogSize> {
    let all = log_after(repository, base)?;
    let mut size = LogSize {
        objects: all.len() as u64,
        bytes: all.iter().map(|listed| listed.len).sum(),
        ..LogSize::default()
    };
    if let Some(last) = all.last() {
        let read = repository.get_required(&last.name);
        let read = read.and_then(|bytes| {
            let segment = Segment::read_object(&last.name, &bytes)?;
            let until_ms = segment.records.last().map_or(0, |record| record.time_ms);
            Ok((until_ms, segment.last))
        });
        (size.until_ms, size.last) = match read {
            // The damage is reported when a restore needs this segment.
            Err(Error::Damaged(_)) => (last.modified_ms, SeqNo::MAX),
            read => read?,
        };
    }
    Ok(size)
}

/// The time range that a chain can restore.
struct Coverage<'a> {
    bases: &'a [BaseName],
    start_ms: u64,
    until_ms: u64,
    last: SeqNo,
    has_log: bool,
}

impl Coverage<'_> {
    fn name(&self) -> &str {
        let name = self.bases[0].chain.rsplit('/').next();
        name.unwrap_or_default()
    }

    /// Whether writes may have happened between the end of this chain and `at_ms`. `next` is the first base of the next
    /// chain, and is later than `at_ms`.
    fn may_lack_writes(
        &self,
        repository: &Repository,
        next: &BaseName,
        at_ms: u64,
    ) -> Result<bool> {
        if next.log_from.0 > self.last.0.saturating_add(1) {
            return Ok(true);
        }
        for listed in log_after(repository, next)? {
            let bytes = repository.get_required(&listed.name)?;
            for record in Segment::read_object(&listed.name, &bytes)?.records {
                // A store that was restored to an earlier time has lower versions, so compare times too.
                if record.last > self.last || record.time_ms > self.until_ms {
                    return Ok(record.time_ms <= at_ms);
                }
            }
        }
        Ok(next.version > self.last)
    }

    /// Size of the newest base in MiB.
    fn mib(&self, repository: &Repository) -> Result<u64> {
        let newest = self.bases[self.bases.len() - 1].object();
        match repository.get_required(&newest) {
            // An unreadable file list in another chain must not prevent a restore.
            Err(Error::Damaged(_)) => Ok(0),
            list => Ok(Base::decode(&list?).map_or(0, |list| list.bytes() >> 20)),
        }
    }
}

/// Returns the bases from which the state at `at_ms` can be restored, newest first. They come from the chain that gets
/// closest to that time. `None` means the latest state.
///
/// # Errors
/// No backup covers the time, or several stores wrote to the destination and the choice is ambiguous.
pub fn choose(
    repository: &Repository,
    at_ms: Option<u64>,
    chain: Option<&str>,
) -> Result<Vec<BaseName>> {
    let all = chains(repository)?;
    let mut coverages = Vec::new();
    for candidate in &all {
        let is_wanted = chain.is_none_or(|name| candidate.name.ends_with(name));
        let (Some(last), true) = (candidate.bases.last(), is_wanted) else {
            continue;
        };
        let log = log_size(repository, last)?;
        coverages.push(Coverage {
            bases: &candidate.bases,
            start_ms: candidate.bases[0].time_ms,
            until_ms: last.time_ms.max(log.until_ms),
            last: last.version.max(log.last),
            // A manual backup is a chain without a log.
            has_log: log.objects > 0 || candidate.bases.len() > 1,
        });
    }
    let Some(first_ms) = coverages.iter().map(|coverage| coverage.start_ms).min() else {
        return Err(Error::Usage(match chain {
            Some(chain) => format!("no complete backup found in chain {chain}"),
            None => "no complete backup exists yet".into(),
        }));
    };
    let until_ms = at_ms.unwrap_or(u64::MAX);
    let before = coverages
        .iter()
        .filter(|coverage| coverage.start_ms <= until_ms);
    // Any chain that extends past the requested time will do. Otherwise take the one that ends last.
    let best = before.max_by_key(|coverage| (coverage.until_ms.min(until_ms), coverage.has_log));
    let Some(best) = best else {
        let detail = format!(
            "no backup is that old: the oldest is from {}",
            utc(first_ms)
        );
        return Err(Error::Usage(detail));
    };
    let others = coverages.iter().filter(|other| !std::ptr::eq(*other, best));
    for other in others.filter(|other| other.start_ms <= until_ms) {
        let start_ms = other.start_ms.max(best.start_ms);
        let overlap = other.until_ms.min(best.until_ms) > start_ms + OVERLAP_MS;
        if other.has_log && best.has_log && overlap {
            return Err(Error::Usage(format!(
                "two stores wrote to this destination at the same time: choose {} or {} with --chain, and give \
                 each store its own destination",
                other.name(),
                best.name()
            )));
        }
        if at_ms.is_none() && other.has_log && other.start_ms < best.start_ms {
            let (old_mib, new_mib) = (other.mib(repository)?, best.mib(repository)?);
            if old_mib > 2 * new_mib + 1 {
                return Err(Error::Usage(format!(
                    "the newest backups are of a {new_mib} MiB store, but those until {} are of a {old_mib} MiB \
                     store. A server that lost its disk may have restarted empty: choose with --chain {} or {}",
                    utc(other.until_ms),
                    best.name(),
                    other.name()
                )));
            }
        }
    }
    let later = coverages
        .iter()
        .filter(|other| other.has_log && best.has_log);
    let next = later
        .filter(|other| other.start_ms > best.until_ms)
        .min_by_key(|other| other.start_ms);
    if let (Some(at_ms), Some(next)) = (at_ms, next)
        && at_ms > best.until_ms
        && best.may_lack_writes(repository, &next.bases[0], at_ms)?
    {
        return Err(Error::Usage(format!(
            "the backups have a gap between {} and {}: choose a time before or after it",
            utc(best.until_ms),
            utc(next.start_ms)
        )));
    }
    let bases = best.bases.iter().rev();
    Ok(bases
        .filter(|base| base.time_ms <= until_ms)
        .cloned()
        .collect())
}

/// Formats Unix milliseconds as a UTC date and time.
pub fn utc(ms: u64) -> String {
    let (days, second) = (ms / 86_400_000, ms / 1_000 % 86_400);
    // Days are counted from 1 March of the year 0, so that the leap day is the last of a year.
    let days = days + 719_468;
    let (era, day) = (days / 146_097, days % 146_097);
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let month = if month < 10 { month + 3 } else { month - 9 };
    let year = era * 400 + year + u64::from(month <= 2);
    let (hour, minute, second) = (second / 3_600, second / 60 % 60, second % 60);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02} UTC")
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
