//! How far the upkeep is behind, and how far writers may therefore go on. A first build or a rebuild is no backlog.

use firn_engine::SeqNo;

/// Writers are slowed once an expired key or a span has waited this long.
const MAX_WAIT_MS: u64 = 3_000;
/// They may then write one key for so many that the upkeep gets through.
const KEYS_PER_WRITE: usize = 2;

/// What the stages of a turn have done and left.
pub(super) struct Work {
    /// The numbers of expired keys, of keys in outdated spans, and of marks.
    pub(super) removed: usize,
    pub(super) passed: usize,
    pub(super) taken: usize,
    /// If expired keys are left: the first deadline, in Unix milliseconds.
    pub(super) expired_since_ms: Option<u64>,
    /// Whether a complete generation has deleted or moved ranges left.
    pub(super) has_spans_left: bool,
    pub(super) first_mark_left: Option<SeqNo>,
    /// The marks of documents among those of the next few turns.
    pub(super) documents_left: usize,
}

/// Since when each kind of work has waited, in Unix milliseconds.
#[derive(Debug, Default)]
pub(super) struct Lag {
    expired_ms: Option<u64>,
    spans_ms: Option<u64>,
    /// With the version of the store at that time. Marks have no times, so their age starts anew once it is passed.
    marks_ms: Option<(u64, SeqNo)>,
}

impl Lag {
    /// Records a turn that has read `version`. Returns by how many marks writers may go on, or `None` for no limit.
    pub(super) fn record(&mut self, work: &Work, version: SeqNo, now_ms: u64) -> Option<usize> {
        self.expired_ms = work.expired_since_ms;
        self.spans_ms = work.has_spans_left.then(|| self.spans_ms.unwrap_or(now_ms));
        self.marks_ms = work.first_mark_left.map(|first| {
            let unfinished = self.marks_ms.filter(|(_, version)| first < *version);
            unfinished.unwrap_or((now_ms, version))
        });
        let is_old = |since_ms: &u64| now_ms.saturating_sub(*since_ms) > MAX_WAIT_MS;
        let limits = [
            self.expired_ms
                .filter(is_old)
                .map(|_| work.removed / KEYS_PER_WRITE),
            self.spans_ms
                .filter(is_old)
                .map(|_| work.passed / KEYS_PER_WRITE),
            self.marks_ms.map(|_| work.taken),
        ];
        limits.into_iter().flatten().min()
    }

    /// Since when the oldest work has waited.
    pub(super) fn since_ms(&self) -> Option<u64> {
        let marks_ms = self.marks_ms.map(|(since_ms, _)| since_ms);
        [self.expired_ms, self.spans_ms, marks_ms]
            .into_iter()
            .flatten()
            .min()
    }
}
