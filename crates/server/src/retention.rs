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
//! The engine opens with the highest limits, and this task only lowers them. A [file](record) has the time of the last
//! watch. If it is lost, the store counts as not watched until it is watched again.

mod record;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use firn_engine::feed::FeedLimit;
use firn_replica::WATCHED_FILE;
use firn_service::Core;
use firn_service::error::Result;

use crate::config::{AUTO, Config};
use crate::http::HttpFrontend;
use crate::retention::record::Record;

const UNWATCHED_BYTES: u64 = 64 << 20;
const UNWATCHED_AGE: Duration = Duration::from_secs(600);
const WATCHED_AGE: Duration = Duration::from_secs(3_600);
const DISK_DIVISOR: u64 = 20;
const WRITABLE_DIVISOR: u64 = 4;
/// How often a node tells the others of its watches, and saves its file.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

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

/// The state of the task that decides.
pub(crate) struct Retention {
    frontend: Arc<HttpFrontend>,
    pub(crate) policy: Policy,
    path: PathBuf,
    /// `None` until the file was read.
    record: Option<Record>,
    /// The monotonic time from which the file may be written again.
    save_at: Duration,
}

impl Retention {
    pub(crate) fn new(frontend: &Arc<HttpFrontend>, config: &Config) -> Self {
        Self {
            frontend: Arc::clone(frontend),
            policy: Policy::of(config),
            path: config.data_dir.join(WATCHED_FILE),
            record: None,
            save_at: Duration::ZERO,
        }
    }

    /// Sets the engine's limit, and updates the file and the metric. Blocks.
    pub(crate) fn decide(&mut self) -> Result<()> {
        let HttpFrontend { core, metrics, .. } = &*self.frontend;
        let store = core.store();
        let fs = &*store.parts.fs;
        let record = self.record.get_or_insert_with(|| {
            let record = Record::read(fs, &self.path);
            // The clock may have been set back.
            let watched_ms = record.watched_ms().min(store.clock().unix_ms());
            core.watched().record(watched_ms);
            record
        });
        let watched_ms = core.watched().last().anywhere_ms;
        let is_watched = self.policy.recent(core, watched_ms).is_some();
        let db = store.engine();
        let disk = || Some(metrics.disk.space()?.total).zip(db.writable_bytes());
        db.limit_changefeed(
            self.policy
                .limit(is_watched, is_watched.then(disk).flatten()),
        );

        // A node that has just started does not know cluster time.
        let resumable = record.resumable(
            store.clock().unix_ms(),
            db.last_seqno(),
            db.oldest_resumable()?,
        );
        let now = store.clock().monotonic();
        if let Some(watched_ms) = watched_ms.filter(|_| is_watched && now >= self.save_at) {
            self.save_at = now + REFRESH_INTERVAL;
            if let Err(error) = record.save(fs, &self.path, watched_ms) {
                tracing::debug!(%error, "the time of the last watch was not saved");
            }
        }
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
}
