//! Merges the levels of a tree, and checks that newer entries of a key lie above older ones.

use crate::base::key::{NamespaceId, Trailer};
use crate::integrity::verify::Checker;
use crate::integrity::verify::tables::Source;

/// Source indexes, ordered by their current entry.
#[derive(Default)]
pub(super) struct Merge {
    pub(super) order: Vec<usize>,
}

impl Merge {
    /// Restores the order after the first source advanced. Removes that source unless `more` is set.
    pub(super) fn moved(&mut self, sources: &[Source], more: bool) {
        if !more {
            self.order.remove(0);
            return;
        }
        let mut at = 0;
        while at + 1 < self.order.len()
            && Source::compare(sources, self.order[at + 1], self.order[at]).is_lt()
        {
            self.order.swap(at, at + 1);
            at += 1;
        }
    }
}

/// All entries of one key, newest first.
#[derive(Default)]
pub(super) struct KeyVersions {
    pub(super) key: Vec<u8>,
    /// For each source that has the key: the source's index (0 is the newest), and its newest and oldest entry of the
    /// key.
    pub(super) ranks: Vec<(usize, Trailer, Trailer)>,
}

impl KeyVersions {
    pub(super) fn begin(&mut self, key: &[u8]) {
        self.key.clear();
        self.key.extend_from_slice(key);
        self.ranks.clear();
    }

    /// Adds an entry of the key from source `rank`. Entries arrive newest first, so each must come from the same source
    /// as the previous one or from a deeper source. Otherwise reports the tree as misordered.
    pub(super) fn add(
        &mut self,
        checker: &mut Checker<'_>,
        tree: NamespaceId,
        sources: &[Source],
        rank: usize,
        trailer: Trailer,
    ) {
        match self.ranks.last_mut() {
            Some((last, _, oldest)) if *last == rank => *oldest = trailer,
            Some(&mut (last, _, oldest)) => {
                if rank < last || oldest.seqno() == trailer.seqno() {
                    let (newer, older) = (rank.min(last), rank.max(last));
                    checker.report_misordered(tree, &sources[newer], &sources[older], &self.key);
                }
                self.ranks.push((rank, trailer, trailer));
            }
            None => self.ranks.push((rank, trailer, trailer)),
        }
    }

    /// Checks that each range tombstone is newer than the entries of deeper sources and older than those of upper ones.
    pub(super) fn check_tombstones(
        &self,
        checker: &mut Checker<'_>,
        tree: NamespaceId,
        sources: &[Source],
    ) {
        if self.ranks.is_empty() {
            return;
        }
        for (rank, source) in sources.iter().enumerate().filter(|(_, s)| s.has_tombstones) {
            let Some(fragment) = source.tombstones.fragment_at(&self.key) else {
                continue;
            };
            let (Some(&newest), Some(&oldest)) = (fragment.seqnos.first(), fragment.seqnos.last())
            else {
                continue;
            };
            for &(other, newest_entry, oldest_entry) in &self.ranks {
                if other > rank && newest_entry.seqno() > oldest {
                    checker.report_misordered(tree, source, &sources[other], &self.key);
                } else if other < rank && oldest_entry.seqno() < newest {
                    checker.report_misordered(tree, &sources[other], source, &self.key);
                }
            }
        }
    }
}
