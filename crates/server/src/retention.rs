//! Decides how many changes the server retains, so that a consumer can stop and resume.
//!
//! A store counts as *watched* until the longest retained age has passed since any node had a watch. With `auto`:
//!
//! | | `changefeed.bytes` | `changefeed.age` |
//! |---|---|---|
//! | watched | a twentieth of the disk, but at most a quarter of what can still be written | an hour |
//! | not watched | 64 MiB | ten minutes |
//!
//! So retention shrinks as the disk fills, long before writes are refused.
//!
//! # What a crash leaves
//!
//! The engine opens with the highest limits, and this task only lowers them. A file has the time of the last watch. If
//! it is lost, the store counts as not watched until it is watched again.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use firn_engine::SeqNo;
use firn_engine::feed::FeedLimit;
use firn_io::fs::{Fs, OpenMode, number_file};
use firn_replica::{WATCHED_FILE, WATCHED_MAGIC};
use firn_service::Core;
use firn_service::error::Result;

use crate::config::{AUTO, Config};
use crate::http::HttpFrontend;

const UNWATCHED_BYTES: u64 = 64 << 20;
const UNWATCHED_AGE: Duration = Duration::from_secs(600);
const WATCHED_AGE: Duration = Duration::from_secs(3_600);
const DISK_DIVISOR: u64 = 20;
const WRITABLE_DIVISOR: u64 = 4;
/// How often a node tells the others of its watches, and how much the time in the file may lag.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The most samples from which the metric is computed.
const MAX_SAMPLES: usize = 4_096;

/// The settings `changefeed.bytes` and `changefeed.age`. `None` is `auto`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Policy {
    bytes: Option<u64>,
    age: Option<Duration>,
}

impl Policy {
    pub(crate) fn of(config: &Config) -> Self {
        Self {
            bytes: (config.changefeed_bytes != AUTO).then_some(config.changefeed_bytes),
            age: config.changefeed_age,
        }
    }

    pub(crate) fn longest_age(self) -> Duration {
        self.age.unwrap_or(WATCHED_AGE)
    }

    /// How long ago a watch was open, if that makes the store watched.
    pub(crate) fn recent(self, core: &Core, watched_ms: Option<u64>) -> Option<Duration> {
        let ago = Duration::from_millis(core.store().clock().unix_ms().saturating_sub(watched_ms?));
        (ago < self.longest_age().saturating_add(REFRESH_INTERVAL)).then_some(ago)
    }

    /// The limit, given the size of the disk and what can still be written, if those are known.
    fn limit(self, is_watched: bool, disk: Option<(u64, u64)>) -> FeedLimit {
        let (bytes, age) = if is_watched {
            let (total_bytes, writable_bytes) = disk.unwrap_or_default();
            let share = (total_bytes / DISK_DIVISOR).min(writable_bytes / WRITABLE_DIVISOR);
            (share.max(UNWATCHED_BYTES), WATCHED_AGE)
        } else {
            (UNWATCHED_BYTES, UNWATCHED_AGE)
        };
        FeedLimit {
            bytes: self.bytes.unwrap_or(bytes),
            age: self.age.unwrap_or(age),
            extends_log: self.bytes.is_some() || bytes > UNWATCHED_BYTES,
        }
    }
}

/// The store's last version at some monotonic times, oldest first.
#[derive(Debug, Default)]
struct Samples(VecDeque<(Duration, SeqNo)>);

impl Samples {
    /// Adds a sample. Returns for how long a consumer may have been away, if watches can begin at `oldest`.
    fn resumable(&mut self, now: Duration, last: SeqNo, oldest: SeqNo) -> Duration {
        let samples = &mut self.0;
        if samples.len() == MAX_SAMPLES {
            *samples = samples.iter().copied().step_by(2).collect();
        }
        if samples.back().is_none_or(|(_, known)| *known != last) {
            samples.push_back((now, last));
        }
        while samples
            .pop_front_if(|(_, seen)| seen.0 + 1 < oldest.0)
            .is_some()
        {}
        samples.front().map_or(Duration::ZERO, |(at, _)| now - *at)
    }
}

fn save(fs: &dyn Fs, path: &Path, watched_ms: u64) -> firn_io::Result<()> {
    let mode = if fs.exists(path)? {
        OpenMode::ReadWrite
    } else {
        OpenMode::CreateNew
    };
    let file = fs.open(path, mode)?;
    file.write_at(&number_file::encode(WATCHED_MAGIC, watched_ms), 0)
}

/// The state of the task that decides.
pub(crate) struct Retention {
    frontend: Arc<HttpFrontend>,
    pub(crate) policy: Policy,
    path: PathBuf,
    /// The time in the file. `None` until it was read.
    saved_ms: Option<u64>,
    samples: Samples,
}

impl Retention {
    pub(crate) fn new(frontend: &Arc<HttpFrontend>, config: &Config) -> Self {
        Self {
            frontend: Arc::clone(frontend),
            policy: Policy::of(config),
            path: config.data_dir.join(WATCHED_FILE),
            saved_ms: None,
            samples: Samples::default(),
        }
    }

    /// Sets the engine's limit, and updates the file and the metric. Blocks.
    pub(crate) fn decide(&mut self) -> Result<()> {
        let HttpFrontend { core, metrics, .. } = &*self.frontend;
        let store = core.store();
        let fs = &*store.parts.fs;
        let saved_ms = self.saved_ms.get_or_insert_with(|| {
            let saved_ms = number_file::read(fs, &self.path, WATCHED_MAGIC).unwrap_or(0);
            // The clock may have been set back.
            let saved_ms = saved_ms.min(store.clock().unix_ms());
            core.watched().record(saved_ms);
            saved_ms
        });
        let watched_ms = core.watched().last().anywhere_ms;
        let is_watched = self.policy.recent(core, watched_ms).is_some();
        let db = store.engine();
        let disk = || Some(metrics.disk.space()?.total).zip(db.writable_bytes());
        db.limit_changefeed(
            self.policy
                .limit(is_watched, is_watched.then(disk).flatten()),
        );

        let is_due = |watched_ms: &u64| {
            Duration::from_millis(watched_ms.saturating_sub(*saved_ms)) > REFRESH_INTERVAL
        };
        if let Some(watched_ms) = watched_ms.filter(is_due) {
            *saved_ms = watched_ms;
            if let Err(error) = save(fs, &self.path, watched_ms) {
                tracing::debug!(%error, "the time of the last watch was not saved");
            }
        }

        let oldest = db.oldest_watchable()?;
        let resumable = self
            .samples
            .resumable(store.clock().monotonic(), db.last_seqno(), oldest);
        metrics
            .resumable_seconds
            .set(resumable.as_secs().cast_signed());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;
    const AUTOMATIC: Policy = Policy {
        bytes: None,
        age: None,
    };

    #[test]
    fn only_a_watched_store_gets_a_share_of_its_disk_and_gives_it_up_as_it_fills() {
        let limit = |is_watched, writable_bytes| {
            let limit = AUTOMATIC.limit(is_watched, Some((100 * GIB, writable_bytes)));
            (limit.bytes, limit.age.as_secs(), limit.extends_log)
        };
        assert_eq!(limit(false, 90 * GIB), (64 << 20, 600, false));
        assert_eq!(limit(true, 90 * GIB), (5 * GIB, 3_600, true));
        assert_eq!(limit(true, 4 * GIB), (GIB, 3_600, true));
        assert_eq!(limit(true, 0), (64 << 20, 3_600, false));
    }

    #[test]
    fn a_setting_holds_whether_or_not_the_store_is_watched() {
        let age = Duration::from_secs(5);
        let policy = Policy {
            bytes: Some(GIB),
            age: Some(age),
        };
        let expected = FeedLimit {
            bytes: GIB,
            age,
            extends_log: true,
        };
        assert_eq!(policy.limit(false, None), expected);
        assert_eq!(policy.limit(true, Some((100 * GIB, 90 * GIB))), expected);
    }

    #[test]
    fn the_metric_reaches_back_to_the_first_sample_whose_next_version_is_retained() {
        let mut samples = Samples::default();
        let mut resumable = |second, last, oldest| {
            let now = Duration::from_secs(second);
            samples.resumable(now, SeqNo(last), SeqNo(oldest)).as_secs()
        };
        assert_eq!(resumable(0, 10, 1), 0);
        assert_eq!(resumable(5, 20, 11), 5);
        assert_eq!(resumable(9, 30, 12), 4);
        // An idle store can be resumed for ever.
        assert_eq!(resumable(1_000, 30, 31), 991);
        for second in 1_001..20_000 {
            assert_eq!(resumable(second, second, 31), second - 9);
        }
        assert!(samples.0.len() <= MAX_SAMPLES);
    }
}
