//! Applies the retention policy.
//!
//! A base is removed if it is neither within the retention period nor one of the newest. Each chain that extends into
//! the period keeps its last base before the period, because restores to the start of the period need it. The newest
//! base of the newest chain with a log also stays, because a server may be appending to that chain. Next the log that
//! no base needs is removed, then the chunks that no file list references.
//!
//! # Proof of ownership
//!
//! A destination may hold foreign objects under any name. An object is removed only if it has exactly a name that
//! FirnDB generates, and this proof:
//!
//! | Object | Proof |
//! |---|---|
//! | file list of a base, `part` | its checksum or tag, which covers its name |
//! | log segment | its header, and an authentic file list or segment in the same chain |
//! | chunk | its header, and an authentic file list that references it, or else its own checksum or tag |
//!
//! Everything else stays, including FirnDB's own damaged file lists and damaged unreferenced chunks. All file lists are
//! read before anything is removed. Removal goes from file lists to the log to chunks, so a crash leaves only
//! unreferenced objects, and the next run removes those.

use std::collections::HashSet;
use std::time::Duration;

use firn_engine::SeqNo;

use crate::base::Base;
use crate::catalog::{self, Chain};
use crate::error::{Error, Result};
use crate::names::{self, BaseName};
use crate::repository::{ChunkId, Repository};
use crate::storage::{OBJECT_MAGIC, ObjectInfo};

/// Minimum age of an unreferenced chunk before it is removed: an upload may be about to write its file list.
const GRACE_MS: u64 = 24 * 3_600_000;
/// Objects per delete call.
const DELETE_BATCH_SIZE: usize = 1_000;

/// The retention policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// Any time within this period before now stays restorable. `None` keeps everything.
    pub age: Option<Duration>,
    /// Number of newest bases that are kept regardless of age.
    pub count: usize,
}

impl Default for Retention {
    fn default() -> Self {
        Self {
            age: None,
            count: 1,
        }
    }
}

/// Counts of the objects that were removed, or that a dry run would remove.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// Number of bases.
    pub bases: u64,
    /// Number of log segments.
    pub logs: u64,
    /// Number of chunks.
    pub chunks: u64,
    /// Total size of the log segments and chunks in bytes.
    pub bytes: u64,
}

/// The bases that the retention policy does not keep.
fn expired_bases(
    repository: &Repository,
    chains: &[Chain],
    keep: &Retention,
    now_ms: u64,
) -> Result<HashSet<BaseName>> {
    let Some(age) = keep.age else {
        return Ok(HashSet::new());
    };
    let oldest_ms = now_ms.saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
    let mut kept: HashSet<&BaseName> = HashSet::new();
    let mut is_newest = true;
    for chain in chains.iter().rev() {
        let Some(last) = chain.bases.last() else {
            continue;
        };
        let log = catalog::log_size(repository, last)?;
        let old = chain.bases.partition_point(|base| base.time_ms < oldest_ms);
        kept.extend(&chain.bases[old..]);
        let has_log = log.objects > 0 || chain.bases.len() > 1;
        if has_log && log.until_ms.max(last.time_ms) >= oldest_ms {
            kept.extend(chain.bases[..old].last());
        }
        if has_log && std::mem::take(&mut is_newest) {
            kept.insert(last);
        }
    }
    let mut all: Vec<_> = chains.iter().flat_map(|chain| &chain.bases).collect();
    all.sort_by_key(|base| std::cmp::Reverse((base.time_ms, base.version)));
    kept.extend(all.iter().take(keep.count));
    Ok(all
        .into_iter()
        .filter(|base| !kept.contains(base))
        .cloned()
        .collect())
}

fn chunks_of(list: Base) -> impl Iterator<Item = ChunkId> {
    list.files.into_iter().flat_map(|file| file.chunks)
}

/// Lists all chains, but clears the bases of any chain in which no base has FirnDB's magic number. Such foreign objects
/// would otherwise count toward retention and displace real backups.
fn own_chains(repository: &Repository) -> Result<Vec<Chain>> {
    let mut chains = catalog::chains(repository)?;
    for chain in &mut chains {
        let mut is_own = false;
        for base in &chain.bases {
            let object = repository.storage().get(&base.object())?;
            is_own = object.is_some_and(|object| object.starts_with(OBJECT_MAGIC));
            if is_own {
                break;
            }
        }
        if !is_own {
            chain.bases.clear();
        }
    }
    Ok(chains)
}

/// Removes objects in batches, or only counts them.
struct Remover<'a> {
    repository: &'a Repository,
    dry_run: bool,
    pruned: Pruned,
}

impl Remover<'_> {
    fn remove(&self, names: &[String]) -> Result<()> {
        match self.dry_run || names.is_empty() {
            true => Ok(()),
            false => self.repository.storage().remove(names),
        }
    }

    /// Removes the `objects` that have FirnDB's header and satisfy `is_verified_ours`. Returns their number.
    fn remove_own(
        &mut self,
        objects: Vec<ObjectInfo>,
        is_verified_ours: &mut dyn FnMut(&str) -> Result<bool>,
    ) -> Result<u64> {
        let mut names = Vec::new();
        for listed in self.repository.retain_own(objects)? {
            if is_verified_ours(&listed.name)? {
                self.pruned.bytes += listed.len;
                names.push(listed.name);
            }
        }
        self.remove(&names)?;
        Ok(names.len() as u64)
    }

    /// Removes a chain's log segments before `needed_from`, or all of them for `None`. `is_own` says that a file list
    /// has proved the chain to be FirnDB's.
    fn remove_log(
        &mut self,
        chain: &str,
        needed_from: Option<SeqNo>,
        mut is_own: bool,
    ) -> Result<()> {
        let repository = self.repository;
        let mut is_verified_ours = |name: &str| {
            is_own = is_own || repository.get_authentic(name)?.is_some();
            Ok(is_own)
        };
        let (mut batch, mut previous) = (Vec::new(), None);
        repository
            .storage()
            .list(&names::logs(chain), None, &mut |listed| {
                let Some(first) = names::parse_log(&listed.name) else {
                    return Ok(true);
                };
                let is_needed = needed_from.is_some_and(|from| first >= from);
                batch.extend(previous.take());
                previous = (!is_needed).then_some(listed);
                if batch.len() >= DELETE_BATCH_SIZE {
                    self.pruned.logs +=
                        self.remove_own(std::mem::take(&mut batch), &mut is_verified_ours)?;
                }
                Ok(!is_needed)
            })?;
        // Keep the last segment before `needed_from`: a restarted server may need it to recognize its chain.
        batch.extend(previous.filter(|_| needed_from.is_none()));
        self.pruned.logs += self.remove_own(batch, &mut is_verified_ours)?;
        Ok(())
    }

    /// Removes old chunks that are not `needed`. `listed` has the chunks that an authentic file list references.
    fn remove_chunks(
        &mut self,
        needed: &HashSet<ChunkId>,
        listed: &HashSet<ChunkId>,
        now_ms: u64,
    ) -> Result<()> {
        let repository = self.repository;
        let mut is_verified_ours = |name: &str| {
            let is_listed = names::parse_chunk(name).is_some_and(|id| listed.contains(&id));
            Ok(is_listed || repository.get_authentic(name)?.is_some())
        };
        let mut batch = Vec::new();
        repository
            .storage()
            .list(names::DATA, None, &mut |object| {
                let is_unused =
                    names::parse_chunk(&object.name).is_some_and(|id| !needed.contains(&id));
                if is_unused && object.modified_ms + GRACE_MS < now_ms {
                    batch.push(object);
                }
                if batch.len() >= DELETE_BATCH_SIZE {
                    self.pruned.chunks +=
                        self.remove_own(std::mem::take(&mut batch), &mut is_verified_ours)?;
                }
                Ok(true)
            })?;
        self.pruned.chunks += self.remove_own(batch, &mut is_verified_ours)?;
        Ok(())
    }
}

/// Removes the backups that `keep` does not retain. With `dry_run`, only counts them.
///
/// # Errors
/// A retained file list is damaged, in which case nothing is removed. The destination failed.
pub fn prune(
    repository: &Repository,
    keep: &Retention,
    now_ms: u64,
    dry_run: bool,
) -> Result<Pruned> {
    // Chunks uploaded after this listing are protected by the grace period.
    let chains = own_chains(repository)?;
    let expired = expired_bases(repository, &chains, keep, now_ms)?;
    let mut remover = Remover {
        repository,
        dry_run,
        pruned: Pruned::default(),
    };
    let (mut needed, mut released) = (HashSet::new(), HashSet::new());
    let (mut old_lists, mut old_logs) = (Vec::new(), Vec::new());
    let read = |name: &str| -> Result<Option<Base>> {
        Ok(repository
            .get_authentic(name)?
            .and_then(|body| Base::decode(&body).ok()))
    };
    for (at, chain) in chains.iter().enumerate() {
        let (old, kept): (Vec<_>, Vec<_>) =
            chain.bases.iter().partition(|base| expired.contains(base));
        let mut is_own = !kept.is_empty();
        for name in kept.iter().map(|base| base.object()) {
            let list = Base::decode(&repository.get_required(&name)?);
            let list = list.map_err(|detail| Error::Damaged(format!("{name}: {detail}")))?;
            needed.extend(chunks_of(list));
        }
        for name in old.iter().map(|base| base.object()) {
            if let Some(list) = read(&name)? {
                released.extend(chunks_of(list));
                remover.pruned.bases += 1;
                old_lists.push(name);
                is_own = true;
            }
        }
        let mut is_uploading = false;
        if let Some(list) = read(&names::part(&chain.name))? {
            is_uploading = list.time_ms + GRACE_MS >= now_ms;
            if is_uploading {
                needed.extend(chunks_of(list));
            } else {
                released.extend(chunks_of(list));
                old_lists.push(names::part(&chain.name));
            }
        }
        // The chain's first base may still be uploading.
        let is_in_progress = at + 1 == chains.len()
            || names::started_ms(&chain.name) > Some(now_ms.saturating_sub(GRACE_MS));
        if !kept.is_empty() || !(is_in_progress || is_uploading) {
            old_logs.push((&chain.name, kept.first().map(|base| base.log_from), is_own));
        }
    }
    for names in old_lists.chunks(DELETE_BATCH_SIZE) {
        remover.remove(names)?;
    }
    for (chain, needed_from, is_own) in old_logs {
        remover.remove_log(chain, needed_from, is_own)?;
    }
    remover.remove_chunks(&needed, &released, now_ms)?;
    Ok(remover.pruned)
}
