//! Log retention policy: when to take a snapshot, and which entries to purge afterwards.
//!
//! The budget counts the bytes of entries, not spare segments that await reuse. Between two snapshots the log must grow
//! by a fraction of the budget. Otherwise a node that cannot purge yet would flush its memtables on every check.
//!
//! If possible, a snapshot is taken at the last memtable rotation, which may be well before the end of the log.
//! Fewer entries are purged then, and the next snapshot follows once the log has grown by that fraction again.
//!
//! A fixed number of entries is retained behind the snapshot, so that a follower that was briefly down does not need a
//! snapshot. If the log exceeds its budget, only as many are retained as fit in half of it. The entries from which
//! watches may resume have a limit of their own, which may be far above the budget.
//!
//! Entries that a catching-up follower needs are retained in any case. Otherwise, under load, the entries after each
//! snapshot would be purged before the follower had installed it, and it would receive snapshots forever. This
//! protection ends when the follower stops making progress or the log reaches several times its budget. Independently
//! of this, openraft retains the entries that it is sending to a responsive voter, however slow.
//!
//! A log that is within its budget is shortened too, once it has been *idle*: it has hardly grown for the changefeed's
//! age. The node then takes snapshots until they cover the log, and retains only a small part of the budget behind
//! them. Watches still keep their entries, and so do all members, also one that is down. A follower keeps those too,
//! because it may become the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use firn_io::wal::LogStats;

use crate::types::NodeId;

/// Between two snapshots the log must grow by 1/`MIN_GROWTH_DIVISOR` of the budget.
const MIN_GROWTH_DIVISOR: u64 = 8;

/// Default number of entries retained behind the snapshot.
const RETAINED_ENTRIES: u64 = 10_000;

/// A follower is considered stalled after more than this many checks without progress.
const MAX_STALLED_CHECKS: u32 = 1;

/// Followers no longer hold back a purge once the log exceeds this multiple of its budget.
const HARD_LIMIT_FACTOR: u64 = 4;

/// A log is idle while it grows by less than 1/`IDLE_DIVISOR` of the budget. An idle log is shortened to that same
/// fraction.
const IDLE_DIVISOR: u64 = 16;

/// Beyond the budget, one entry is retained for watches for this many bytes of the engine's memory. The log's index
/// takes 24 bytes for an entry, and so at most an eighth of that memory.
pub(crate) const MEMORY_PER_WATCHED_ENTRY: u64 = 8 * 24;

/// A follower's replication progress.
#[derive(Debug, Default)]
struct Progress {
    matched: u64,
    /// Consecutive checks in which `matched` did not change.
    stalled_checks: u32,
}

/// The log's size budget, and the state needed to enforce it.
#[derive(Debug)]
pub(crate) struct LogRetention {
    bytes: u64,
    /// If set, exactly this many entries are retained, whatever watches need.
    kept_entries: Option<u64>,
    /// The first entry that watches may need.
    pub(crate) watched_from: Option<u64>,
    /// The size and the number up to which those entries are retained although the log exceeds its budget.
    pub(crate) watched_bytes: u64,
    pub(crate) max_watched_entries: u64,
    /// The last entry that all other members are known to have. A leader goes by their progress instead.
    pub(crate) known_to_all: Option<u64>,
    /// The next snapshot is allowed once the log's count of appended bytes reaches this value.
    next_snapshot_at: u64,
    followers: BTreeMap<NodeId, Progress>,
    idle: IdleSpan,
}

/// The current period in which the log has hardly grown.
#[derive(Debug, Default)]
struct IdleSpan {
    length: Duration,
    /// The log's count of appended bytes when the period began.
    appended_bytes: u64,
    /// The last applied index when the period reached the idle time. `None` until then.
    last_index: Option<u64>,
}

impl LogRetention {
    pub(crate) fn new(bytes: u64, kept_entries: Option<u64>) -> Self {
        Self {
            bytes,
            kept_entries,
            watched_from: None,
            watched_bytes: 0,
            max_watched_entries: u64::MAX,
            known_to_all: None,
            next_snapshot_at: 0,
            followers: BTreeMap::new(),
            idle: IdleSpan::default(),
        }
    }

    /// Records that `elapsed` has passed, and returns whether the log has been idle for `idle_time`. Call this on every
    /// check.
    pub(crate) fn record_elapsed(
        &mut self,
        log: &LogStats,
        applied: u64,
        elapsed: Duration,
        idle_time: Duration,
    ) -> bool {
        let grown_bytes = log.appended_bytes.saturating_sub(self.idle.appended_bytes);
        if grown_bytes >= self.bytes / IDLE_DIVISOR {
            self.idle = IdleSpan {
                appended_bytes: log.appended_bytes,
                ..IdleSpan::default()
            };
        } else {
            self.idle.length += elapsed;
        }
        if self.idle.length >= idle_time {
            self.idle.last_index.get_or_insert(applied);
        }
        self.idle.last_index.is_some()
    }

    /// Whether an idle log could be shortened if the snapshot, which ends at the index `snapshot`, were newer.
    pub(crate) fn idle_snapshot_due(&self, log: &LogStats, snapshot: u64) -> bool {
        self.is_idle_and_long(log) && Some(snapshot) < self.idle.last_index
    }

    /// Whether the log is to be shortened although it is within its budget.
    pub(crate) fn is_idle_and_long(&self, log: &LogStats) -> bool {
        let is_long = log.segments > 1 && log.used_bytes > self.bytes / IDLE_DIVISOR;
        is_long && self.idle.last_index.is_some() && self.kept_entries.is_none()
    }

    /// Whether a snapshot is due. If this returns true, the caller must take one.
    pub(crate) fn snapshot_due(&mut self, log: &LogStats) -> bool {
        let is_exceeded =
            log.used_bytes > self.bytes && log.appended_bytes >= self.next_snapshot_at;
        if is_exceeded {
            // An extended log stays above its budget. It takes no more snapshots than one that is purged to half.
            let divisor = if self.extension_bytes() > 0 {
                2
            } else {
                MIN_GROWTH_DIVISOR
            };
            self.next_snapshot_at = log.appended_bytes.saturating_add(self.bytes / divisor);
        }
        is_exceeded
    }

    /// How much more than half of the budget may be retained for watches.
    fn extension_bytes(&self) -> u64 {
        match (self.kept_entries, self.watched_from) {
            (None, Some(_)) => self.watched_bytes.saturating_sub(self.bytes / 2),
            _ => 0,
        }
    }

    /// Updates follower progress and returns the index after which progressing followers still need the log, or
    /// `u64::MAX` if there are none. Call this on every check.
    ///
    /// `progress` holds each follower's matched index, `sent` the last index of each snapshot in transfer, and `purged`
    /// the last purged index.
    pub(crate) fn needed_after(
        &mut self,
        progress: &BTreeMap<NodeId, Option<u64>>,
        sent: &BTreeMap<NodeId, u64>,
        purged: u64,
    ) -> u64 {
        self.followers.retain(|id, _| progress.contains_key(id));
        let mut needed_after = u64::MAX;
        for (id, matched) in progress {
            let matched = matched.unwrap_or(0);
            let follower = self.followers.entry(*id).or_default();
            let sent = sent.get(id).copied();
            if sent.is_some() || matched != follower.matched {
                follower.stalled_checks = 0;
            } else {
                follower.stalled_checks = follower.stalled_checks.saturating_add(1);
            }
            follower.matched = matched;
            let covered_index = matched.max(sent.unwrap_or(0));
            // A snapshot older than the purge point is useless: the follower will need another one.
            let is_too_late = sent.is_some() && covered_index < purged;
            if follower.stalled_checks <= MAX_STALLED_CHECKS && !is_too_late {
                needed_after = needed_after.min(covered_index);
            }
        }
        needed_after
    }

    /// Whether the log is so large that no follower holds back a purge.
    pub(crate) fn is_beyond_hard_limit(&self, log: &LogStats) -> bool {
        let own_bytes = log.used_bytes.saturating_sub(self.extension_bytes());
        own_bytes > self.bytes.saturating_mul(HARD_LIMIT_FACTOR)
    }

    /// Returns the last index to purge. `snapshot` is the last index that the snapshot covers, and followers need the
    /// entries after `needed_after`. `retention_boundary` must behave like `LogStore::retention_boundary`.
    pub(crate) fn purge_upto(
        &self,
        log: &LogStats,
        snapshot: u64,
        needed_after: u64,
        retention_boundary: impl Fn(u64, u64) -> Option<u64>,
    ) -> u64 {
        let mut upto = snapshot.saturating_sub(self.kept_entries.unwrap_or(RETAINED_ENTRIES));
        let is_exceeded = log.used_bytes > self.bytes;
        if !is_exceeded && self.is_idle_and_long(log) {
            if let Some(beyond) = retention_boundary(self.bytes / IDLE_DIVISOR, upto) {
                upto = upto.max(beyond.min(snapshot));
            }
            // Keep the entries of all followers, even those that are down. Sending one a snapshot later would cost more
            // than the space saves.
            let matched = self.followers.values().map(|follower| follower.matched);
            upto = matched.chain(self.known_to_all).fold(upto, u64::min);
        }
        if let (None, Some(first)) = (self.kept_entries, self.watched_from) {
            upto = upto.min(first.saturating_sub(1));
        }
        if is_exceeded && let Some(beyond) = retention_boundary(self.bytes / 2, upto) {
            upto = upto.max(beyond.min(snapshot));
        }
        if let Some(first) = self.watched_from.filter(|_| self.extension_bytes() > 0) {
            let by_count = snapshot.saturating_sub(self.max_watched_entries);
            let watched = by_count.max(first.saturating_sub(1));
            let by_size = retention_boundary(self.watched_bytes, watched);
            upto = upto.min(watched.max(by_size.unwrap_or(0)));
        }
        if self.is_beyond_hard_limit(log) {
            upto
        } else {
            upto.min(needed_after)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn an_idle_log_is_shortened_as_far_as_watches_and_followers_allow() {
        const STEP: Duration = Duration::from_secs(1);
        const IDLE_TIME: Duration = Duration::from_secs(10);
        let mut retention = LogRetention::new(1_600, None);
        let mut log = LogStats {
            segments: 5,
            used_bytes: 1_000,
            appended_bytes: 1_000,
            ..LogStats::default()
        };
        // Each entry has one byte, and the last has the index 1,000.
        let boundary = |bytes: u64, _| Some(1_000 - bytes);
        for _ in 0..10 {
            assert!(!retention.record_elapsed(&log, 1_000, STEP, IDLE_TIME));
            assert!(!retention.idle_snapshot_due(&log, 0));
            assert_eq!(retention.purge_upto(&log, 1_000, u64::MAX, boundary), 0);
            log.appended_bytes += 1;
        }
        assert!(retention.record_elapsed(&log, 1_000, STEP, IDLE_TIME));
        assert!(retention.idle_snapshot_due(&log, 999));
        // A trickle of further entries takes no further snapshots.
        assert!(retention.record_elapsed(&log, 1_005, STEP, IDLE_TIME));
        assert!(!retention.idle_snapshot_due(&log, 1_000));
        assert_eq!(retention.purge_upto(&log, 1_000, u64::MAX, boundary), 900);

        retention.watched_from = Some(701);
        assert_eq!(retention.purge_upto(&log, 1_000, u64::MAX, boundary), 700);
        let down = BTreeMap::from([(2, Some(500))]);
        for _ in 0..5 {
            let needed_after = retention.needed_after(&down, &BTreeMap::new(), 0);
            assert_eq!(
                retention.purge_upto(&log, 1_000, needed_after, boundary),
                500
            );
        }

        log.appended_bytes += 100;
        assert!(!retention.record_elapsed(&log, 1_100, STEP, IDLE_TIME));
    }

    #[test]
    fn entries_are_retained_for_followers_that_make_progress() {
        let mut budget = LogRetention::new(800, None);
        let mut check = |matched: Option<u64>, sent: &[(NodeId, u64)]| {
            let progress = [(1, Some(50)), (2, matched)].into();
            budget.needed_after(&progress, &sent.iter().copied().collect(), 30)
        };
        assert_eq!(check(None, &[]), 0);
        // A snapshot transfer counts as progress for as long as it lasts.
        for _ in 0..3 * MAX_STALLED_CHECKS {
            assert_eq!(check(None, &[(2, 40)]), 40);
        }
        assert_eq!(check(None, &[(2, 30)]), 30);
        assert_eq!(check(None, &[(2, 29)]), u64::MAX);
        // The transfer has finished, but the matched index is not updated yet.
        assert_eq!(check(None, &[]), 0);
        assert_eq!(check(Some(40), &[]), 40);
        assert_eq!(check(Some(45), &[]), 45);
        for _ in 0..MAX_STALLED_CHECKS {
            assert_eq!(check(Some(45), &[]), 45);
        }
        assert_eq!(check(Some(45), &[]), u64::MAX);
        assert_eq!(check(Some(46), &[]), 46);
        // This node is not the leader.
        assert_eq!(
            budget.needed_after(&BTreeMap::new(), &BTreeMap::new(), 0),
            u64::MAX
        );
    }

    #[test]
    fn entries_are_retained_for_watches_within_the_budget() {
        let mut budget = LogRetention::new(800, None);
        budget.watched_from = Some(100);
        let upto = |used_bytes| {
            let log = LogStats {
                used_bytes,
                ..LogStats::default()
            };
            budget.purge_upto(&log, 50_000, u64::MAX, |_, _| Some(300))
        };
        assert_eq!(upto(800), 99);
        assert_eq!(upto(801), 300);
    }

    #[test]
    fn watches_extend_the_log_up_to_their_own_size_and_count() {
        let mut retention = LogRetention::new(800, None);
        retention.watched_from = Some(100);
        // Each entry has one byte.
        let boundary = |bytes: u64, _| 50_000_u64.checked_sub(bytes);
        let log = LogStats {
            used_bytes: 50_000,
            appended_bytes: 50_000,
            ..LogStats::default()
        };
        let upto =
            |retention: &LogRetention| retention.purge_upto(&log, 50_000, u64::MAX, boundary);
        assert_eq!(upto(&retention), 49_600);
        assert!(retention.is_beyond_hard_limit(&log));
        retention.watched_bytes = 30_000;
        assert_eq!(upto(&retention), 20_000);
        retention.watched_bytes = u64::MAX;
        assert_eq!(upto(&retention), 99);
        assert!(!retention.is_beyond_hard_limit(&log));
        retention.max_watched_entries = 1_000;
        assert_eq!(upto(&retention), 49_000);

        assert!(retention.snapshot_due(&log));
        let grown = |bytes: u64| LogStats {
            appended_bytes: 50_000 + bytes,
            ..log
        };
        assert!(!retention.snapshot_due(&grown(399)));
        assert!(retention.snapshot_due(&grown(400)));
    }

    #[test]
    fn a_snapshot_is_due_when_the_log_is_large_and_has_grown() {
        let mut budget = LogRetention::new(800, None);
        let log = |used_bytes, appended_bytes| LogStats {
            used_bytes,
            appended_bytes,
            // Spare segments do not count.
            disk_bytes: 10_000,
            ..LogStats::default()
        };
        assert!(!budget.snapshot_due(&log(800, 800)));
        assert!(budget.snapshot_due(&log(801, 801)));
        // The snapshot freed nothing.
        assert!(!budget.snapshot_due(&log(801, 801)));
        assert!(!budget.snapshot_due(&log(900, 900)));
        assert!(budget.snapshot_due(&log(901, 901)));
        // The snapshot freed most of the log.
        assert!(!budget.snapshot_due(&log(100, 1100)));
        assert!(!budget.snapshot_due(&log(800, 1800)));
        assert!(budget.snapshot_due(&log(801, 1801)));
    }

    #[test]
    fn entries_in_a_snapshot_are_purged_beyond_the_count_or_size_limit() {
        let budget = LogRetention::new(800, Some(5));
        let log = |used_bytes| LogStats {
            used_bytes,
            ..LogStats::default()
        };
        let needed_after = Cell::new(u64::MAX);
        let upto = |used, snapshot, last| {
            budget.purge_upto(&log(used), snapshot, needed_after.get(), |bytes, after| {
                assert_eq!((bytes, after), (400, snapshot.saturating_sub(5)));
                last
            })
        };
        assert_eq!(upto(800, 4, Some(7)), 0);
        assert_eq!(upto(800, 9, Some(7)), 4);
        assert_eq!(upto(801, 9, Some(7)), 7);
        assert_eq!(upto(801, 9, Some(2)), 4);
        assert_eq!(upto(801, 6, Some(7)), 6);
        assert_eq!(upto(801, 4, None), 0);
        assert_eq!(upto(801, 0, Some(7)), 0);
        needed_after.set(3);
        assert_eq!(upto(800, 9, Some(7)), 3);
        assert_eq!(upto(3200, 9, Some(7)), 3);
        assert_eq!(upto(3201, 9, Some(7)), 7);
    }
}
