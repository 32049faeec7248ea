//! The `expired` keyspace notification.
//!
//! Expiry causes no write: reads skip an expired value, and compaction removes it. While the notification is enabled,
//! each server collects expiry times from the changefeed, for writes of all clients and protocols, and publishes the
//! event to its own subscribers when a key is due. Keys that expire while it is disabled cause no event. In
//! a sharded store each node follows all shards, so a key that moves keeps its one event.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::Change;
use firn_service::error::Result;
use firn_service::range::EntryRef;
use firn_service::redis::database_name;
use firn_service::redis::databases::database_among;
use firn_service::redis::event::{Event, notify};
use firn_service::request::scan::{self, RangeQuery};
use firn_service::request::watch::{self, ChangeRef, Feed, WatchQuery};
use firn_service::{Caller, Service};
use tokio::sync::watch::Receiver;

use crate::drain::{Phase, reached};
use crate::resp::shared::Shared;
use crate::task_health::Task;

/// Maximum number of keys with a pending expiry. Further keys cause no event.
const MAX_KEYS: usize = 1 << 20;
/// Interval between checks whether the notification is enabled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CHUNK_BYTES: usize = 1 << 20;

type Key = (usize, Vec<u8>);

/// Keys with an expiry, indexed by time and by key.
#[derive(Debug, Default)]
struct Expiries {
    /// The number of databases. Changes of other namespaces are ignored.
    databases: usize,
    due: BTreeSet<(u64, Key)>,
    at: HashMap<Key, u64>,
    /// Estimated bytes of changes since the last poll.
    bytes: usize,
}

impl Expiries {
    fn of(service: &Service) -> Self {
        Self {
            databases: service.redis().database_count(),
            ..Self::default()
        }
    }

    fn record_expiry(&mut self, key: Key, expires_at_ms: Option<u64>) {
        if let Some(at) = self.at.remove(&key) {
            self.due.remove(&(at, key.clone()));
        }
        if let Some(at) = expires_at_ms.filter(|_| self.at.len() < MAX_KEYS) {
            self.due.insert((at, key.clone()));
            self.at.insert(key, at);
        }
    }

    fn remove_where(&mut self, is_gone: impl Fn(&Key) -> bool) {
        self.at.retain(|key, _| !is_gone(key));
        self.due.retain(|(_, key)| !is_gone(key));
    }

    /// Removes and returns the keys that are due.
    fn take(&mut self, now_ms: u64) -> Vec<Key> {
        let later = self.due.split_off(&(now_ms + 1, (0, Vec::new())));
        let due = std::mem::replace(&mut self.due, later);
        let due = due.into_iter().map(|(_, key)| key);
        due.inspect(|key| {
            self.at.remove(key);
        })
        .collect()
    }
}

impl watch::Sink for Expiries {
    fn wants_values(&self) -> bool {
        false
    }

    fn change(&mut self, change: ChangeRef<'_>) -> Result<()> {
        let Some(db) = database_among(change.namespace, self.databases) else {
            return Ok(());
        };
        match change.change {
            Change::Put {
                key, expires_at_ms, ..
            } => self.record_expiry((db, key.to_vec()), expires_at_ms),
            Change::Delete { key } => self.record_expiry((db, key.to_vec()), None),
            Change::DeleteRange { start, end } => {
                self.remove_where(|(key_db, key)| {
                    *key_db == db && key[..] >= *start && key[..] < *end
                });
            }
            Change::DropNamespace => self.remove_where(|(key_db, _)| *key_db == db),
        }
        self.bytes += 64;
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        self.bytes
    }
}

/// Collects the expiring keys that a database already contains.
struct ExistingKeys {
    db: usize,
    expiries: Expiries,
}

impl scan::Sink for ExistingKeys {
    fn entry(&mut self, entry: EntryRef<'_>) -> Result<()> {
        if entry.expires_at_ms.is_some() {
            let key = (self.db, entry.key.to_vec());
            self.expiries.record_expiry(key, entry.expires_at_ms);
        }
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        0
    }
}

/// Whether the notification is enabled, or a `BCAST` client needs invalidations for expired keys.
fn is_wanted(shared: &Shared) -> bool {
    let is_enabled = shared.notifications.enabled() & notify::EXPIRED != 0;
    is_enabled || shared.trackers.has_prefixes()
}

async fn begin(shared: &Shared) -> Result<Feed<Expiries>> {
    let service = shared.core.serve(Caller::UNRESTRICTED);
    // Start at the version at which the notification was enabled: keys written since may already have expired.
    let from = shared.notifications.expired_from.swap(0, Ordering::Relaxed);
    let query = WatchQuery {
        from: (from > 0).then_some(from),
        ..WatchQuery::default()
    };
    let mut feed = service.watch(query, Expiries::of(&service)).await?;
    add_existing_keys(&service, &mut feed.sink).await?;
    Ok(feed)
}

async fn add_existing_keys(service: &Service, all: &mut Expiries) -> Result<()> {
    for db in 0..service.redis().database_count() {
        let query = RangeQuery {
            namespace: database_name(db),
            keys_only: true,
            ..RangeQuery::default()
        };
        let expiries = Expiries::of(service);
        let scan = match service.stream(query, ExistingKeys { db, expiries }).await {
            // Most numbered databases have never been created.
            Err(error) if error.code == Code::NamespaceNotFound => continue,
            scan => Box::new(scan?),
        };
        let (scan, filled) = scan.fill_async(usize::MAX).await?;
        filled?;
        for (at, key) in scan.sink.expiries.due {
            all.record_expiry(key, Some(at));
        }
    }
    Ok(())
}

/// Tells this server's clients that a key has expired. Every other node finds that out by itself.
fn report(shared: &Shared, (db, key): Key) {
    shared.trackers.expired(&key);
    let event = Event {
        db,
        class: notify::EXPIRED,
        name: "expired".into(),
        key,
    };
    shared.messages_of(&event, |message| {
        shared.broker.publish(message);
    });
}

/// Follows the changefeed and publishes expirations while they are needed.
async fn follow(shared: &Shared, mut feed: Feed<Expiries>, task: &Task) -> Result<()> {
    let core = &shared.core;
    while is_wanted(shared) {
        // This feed has those versions, and a later one must not report their keys again.
        shared
            .notifications
            .expired_from
            .store(0, Ordering::Relaxed);
        let now_ms = core.store().time_ms();
        let mut is_due = feed.sink.due.first().is_some_and(|(at, _)| *at <= now_ms);
        // A node that lags must not report a key whose expiry was postponed.
        if is_due && core.store().read_barrier(false, None).await.is_err() {
            is_due = false;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let newest = core.store().engine().last_seqno().0;
        feed.sink.bytes = 0;
        let fill = move || {
            feed.fill(CHUNK_BYTES)
                .map(|is_caught_up| (feed, is_caught_up))
        };
        let is_caught_up;
        (feed, is_caught_up) = core.store().blocking(fill).await?;
        if is_due && (is_caught_up || feed.progress() >= newest) {
            feed.sink
                .take(now_ms)
                .into_iter()
                .for_each(|key| report(shared, key));
        }
        if !is_caught_up {
            continue;
        }
        let next = feed.sink.due.first().map_or(u64::MAX, |(at, _)| *at);
        task.skip();
        let delay = Duration::from_millis(next.saturating_sub(core.store().time_ms()).max(1));
        tokio::select! {
            () = feed.changed() => {}
            () = tokio::time::sleep(delay.min(POLL_INTERVAL)) => {}
        }
    }
    Ok(())
}

/// Like [`follow`], over all shards. Also ends when the store is no longer sharded.
async fn follow_shards(shared: &Shared, task: &Task) -> Result<()> {
    let core = &shared.core;
    let notifications = &shared.notifications;
    let service = core.serve(Caller::UNRESTRICTED);
    let feed = service.watch_shards(WatchQuery::default(), None, Expiries::of(&service));
    let mut feed = feed.await?;
    notifications.expired_from.store(0, Ordering::Relaxed);
    add_existing_keys(&service, &mut feed.sink).await?;
    // The time up to which keys are reported once all shards have said whether their expiry was postponed.
    let mut checked_at = None;
    // The keys of an unreachable shard stay due, and are not checked again before this time.
    let mut next_check_ms = 0;
    while is_wanted(shared) && core.store().is_sharded() {
        notifications.expired_from.store(0, Ordering::Relaxed);
        let first_due = |expiries: &Expiries| expiries.due.first().map_or(u64::MAX, |(at, _)| *at);
        if checked_at.is_none()
            && first_due(&feed.sink).max(next_check_ms) <= core.store().time_ms()
        {
            checked_at = Some(core.store().time_ms());
            feed.begin_catching_up(false);
        }
        feed.sink.bytes = 0;
        if !feed.fill(CHUNK_BYTES)? {
            tokio::task::yield_now().await;
            continue;
        }
        if let Some(now_ms) = checked_at.take_if(|_| feed.has_caught_up()) {
            for key in feed.sink.take(now_ms) {
                if feed.has_caught_up_with(&database_name(key.0), &key.1) {
                    report(shared, key);
                } else {
                    feed.sink.record_expiry(key, Some(now_ms));
                    next_check_ms = now_ms + POLL_INTERVAL.as_millis() as u64;
                }
            }
        }
        task.skip();
        let next = first_due(&feed.sink).max(next_check_ms);
        let delay = match checked_at {
            None => Duration::from_millis(next.saturating_sub(core.store().time_ms()).max(1)),
            Some(_) => POLL_INTERVAL,
        };
        tokio::select! {
            changed = feed.changed() => changed?,
            () = notifications.changed.notified() => {}
            () = tokio::time::sleep(delay.min(POLL_INTERVAL)) => {}
        }
    }
    Ok(())
}

/// The background task that publishes `expired` notifications until shutdown.
pub(crate) async fn run(shared: Arc<Shared>, mut phase: Receiver<Phase>, task: Task) {
    let work = async {
        loop {
            let _ =
                tokio::time::timeout(POLL_INTERVAL, shared.notifications.changed.notified()).await;
            if !is_wanted(&shared) {
                task.skip();
                continue;
            }
            let followed = if shared.core.store().is_sharded() {
                follow_shards(&shared, &task).await
            } else {
                async { follow(&shared, begin(&shared).await?, &task).await }.await
            };
            match followed {
                // The store has become sharded.
                Err(error) if error.code == Code::WrongShard => {
                    shared.notifications.changed.notify_one();
                }
                Err(error) => task.fail(&error.detail),
                Ok(()) => {}
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = reached(&mut phase, Phase::Draining) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_expired_keys_are_reported_and_only_once() {
        let mut expiries = Expiries::default();
        let key = |name: &str| (0, name.as_bytes().to_vec());
        for (name, at) in [("a", 10), ("b", 20), ("c", 30), ("d", 10)] {
            expiries.record_expiry(key(name), Some(at));
        }
        expiries.record_expiry(key("a"), Some(25));
        expiries.record_expiry(key("d"), None);
        assert_eq!(expiries.take(9), []);
        assert_eq!(expiries.take(20), [key("b")]);
        expiries.remove_where(|(_, name)| name == b"c");
        assert_eq!(expiries.take(100), [key("a")]);
        assert!(expiries.at.is_empty() && expiries.due.is_empty());
    }
}
