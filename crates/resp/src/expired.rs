//! The `expired` keyspace notification.
//!
//! Expiry causes no write: reads skip an expired value, and compaction removes it. While the notification is enabled,
//! each server collects expiry times from the changefeed, for writes of all clients and protocols. It publishes the
//! event to its own subscribers when the [horizon](firn_service::store::expiry) has passed a key's deadline, or when a
//! write of the key has a later time. So a key has one event for each life, and none while it can still be read or
//! renewed.
//!
//! Keys that expire while the notification is disabled cause no event. In a sharded store each node follows all shards,
//! so a key that moves keeps its one event.
//!
//! If the budget has no room for all deadlines, the latest ones are *left out*. The store still has them, so a
//! [`Rescan`] fetches them before they are due. An event is lost only if more keys expire between two scans than fit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::{Change, SeqNo, WriteTimes};
use firn_service::budget::{Budget, Charge, Table};
use firn_service::error::Result;
use firn_service::range::EntryRef;
use firn_service::redis::database_name;
use firn_service::redis::databases::database_among;
use firn_service::redis::event::{Event, notify};
use firn_service::request::scan::{self, RangeQuery};
use firn_service::request::watch::{self, ChangeRef, Feed, WatchQuery};
use firn_service::store::expiry::EXPIRY_INTERVAL;
use firn_service::{Caller, Service};
use tokio::time::Instant;

use crate::host::Task;
use crate::shared::Shared;

/// After a scan, the next one waits this many times as long as it took, and at least [`MIN_REST`].
const REST_FACTOR: u32 = 10;
const MIN_REST: Duration = Duration::from_secs(1);
/// Interval between checks whether the notification is enabled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CHUNK_BYTES: usize = 1 << 20;

type Key = (usize, Vec<u8>);

/// The memory of a key in both indexes.
fn memory_of(key: &[u8]) -> usize {
    const OVERHEAD_BYTES: usize = 176;
    OVERHEAD_BYTES + 2 * key.len()
}

/// Keys with an expiry, indexed by time and by key.
#[derive(Debug)]
struct Expiries {
    /// The number of databases. Changes of other namespaces are ignored.
    databases: usize,
    due: BTreeSet<(u64, Key)>,
    at: BTreeMap<Key, u64>,
    memory: Charge,
    /// The first deadline that was left out since the last scan began, in Unix milliseconds.
    left_out_ms: Option<u64>,
    /// Whether such a deadline has passed before it was fetched, and that is not reported yet.
    has_missed_keys: bool,
    /// The keys that have expired and are not reported yet.
    expired: Vec<Key>,
    /// On a single server, whose changefeed has no times.
    write_times: Option<WriteTimes>,
    /// In a sharded store: the deadline that the shards are asked to reach, in Unix milliseconds.
    due_ms: u64,
    /// Estimated bytes of changes since the last poll.
    bytes: usize,
}

impl Expiries {
    fn of(service: &Service) -> Self {
        Self::new(service.redis().database_count(), service.store().budget())
    }

    fn new(databases: usize, budget: &Budget) -> Self {
        Self {
            databases,
            due: BTreeSet::new(),
            at: BTreeMap::new(),
            memory: budget.charge(Table::Expiries),
            left_out_ms: None,
            has_missed_keys: false,
            expired: Vec::new(),
            write_times: None,
            due_ms: 0,
            bytes: 0,
        }
    }

    /// Adds a key that is not here. If there is no room, the latest deadlines are left out.
    fn insert(&mut self, key: Key, at: u64) {
        while !self.memory.try_add(memory_of(&key.1)) {
            let latest = self.due.last().map_or(at, |(last, _)| at.max(*last));
            self.left_out_ms = Some(latest.min(self.left_out_ms.unwrap_or(u64::MAX)));
            if latest == at {
                return;
            }
            if let Some((_, evicted)) = self.due.pop_last() {
                self.at.remove(&evicted);
                self.memory.release(memory_of(&evicted.1));
            }
        }
        self.due.insert((at, key.clone()));
        self.at.insert(key, at);
    }

    /// Records a write of a key at `time_ms`.
    fn record_write(&mut self, key: Key, expires_at_ms: Option<u64>, time_ms: u64) {
        if let Some(at) = self.at.remove(&key) {
            self.due.remove(&(at, key.clone()));
            self.memory.release(memory_of(&key.1));
            if at <= time_ms {
                self.expired.push(key.clone());
            }
        }
        if let Some(at) = expires_at_ms {
            self.insert(key, at);
        }
    }

    /// Records that keys were deleted at `time_ms`.
    fn remove_where(&mut self, time_ms: u64, is_gone: impl Fn(&Key) -> bool) {
        self.expire_where(time_ms, |_, key| is_gone(key));
        for (_, key) in self.due.extract_if(.., |(_, key)| is_gone(key)) {
            self.at.remove(&key);
            self.memory.release(memory_of(&key.1));
        }
    }

    /// Of the keys that are due by `time_ms`, takes those that have expired.
    fn expire_where(&mut self, time_ms: u64, has_expired: impl Fn(u64, &Key) -> bool) {
        let due = ..(time_ms.saturating_add(1), Key::default());
        for (_, key) in self.due.extract_if(due, |(at, key)| has_expired(*at, key)) {
            self.at.remove(&key);
            self.memory.release(memory_of(&key.1));
            self.expired.push(key);
        }
    }

    /// The first deadline, in Unix milliseconds.
    fn first_due_ms(&self) -> u64 {
        self.due.first().map_or(u64::MAX, |(at, _)| *at)
    }

    /// The last deadline up to `now_ms`.
    fn last_due_ms(&self, now_ms: u64) -> Option<u64> {
        let mut due = self.due.range(..(now_ms.saturating_add(1), Key::default()));
        due.next_back().map(|(at, _)| *at)
    }
}

impl watch::Sink for Expiries {
    fn wants_values(&self) -> bool {
        false
    }

    fn due_ms(&self) -> Option<u64> {
        Some(self.due_ms)
    }

    fn change(&mut self, change: ChangeRef<'_>) -> Result<()> {
        let Some(db) = database_among(change.namespace, self.databases) else {
            return Ok(());
        };
        let recorded = || self.write_times.as_ref()?.time_ms_of(SeqNo(change.version));
        let time_ms = change.time_ms.or_else(recorded).unwrap_or(0);
        match change.change {
            Change::Put {
                key, expires_at_ms, ..
            } => self.record_write((db, key.to_vec()), expires_at_ms, time_ms),
            Change::Delete { key } => self.record_write((db, key.to_vec()), None, time_ms),
            Change::DeleteRange { start, end } => {
                self.remove_where(time_ms, |(key_db, key)| {
                    *key_db == db && key[..] >= *start && key[..] < *end
                });
            }
            Change::DropNamespace => self.remove_where(time_ms, |(key_db, _)| *key_db == db),
        }
        self.bytes += 64;
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        self.bytes
    }
}

/// A part of the keys that a database contains.
#[derive(Default)]
struct Page {
    /// Those that expire, with their deadlines.
    expiring: Vec<(Vec<u8>, u64)>,
    last_key: Vec<u8>,
    bytes: usize,
}

impl scan::Sink for Page {
    fn entry(&mut self, entry: EntryRef<'_>) -> Result<()> {
        if let Some(at) = entry.expires_at_ms {
            self.expiring.push((entry.key.to_vec(), at));
        }
        entry.key.clone_into(&mut self.last_key);
        self.bytes += memory_of(entry.key);
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        self.bytes
    }
}

/// Fetches the deadlines that were left out. It reads one page at a time, so that events go on meanwhile.
struct Rescan {
    /// Where the running scan continues.
    position: Option<Key>,
    /// The time spent since the last rest.
    spent: Duration,
    rests_until: Instant,
    /// When the last scan began, in Unix milliseconds.
    began_ms: u64,
    /// The first deadline that it fetches.
    first_due_ms: u64,
}

impl Rescan {
    fn new(now_ms: u64) -> Self {
        Self {
            position: None,
            spent: Duration::ZERO,
            rests_until: Instant::now(),
            began_ms: now_ms,
            first_due_ms: u64::MAX,
        }
    }

    /// Reads a page, if a scan is running or due. Returns whether it did.
    async fn step(&mut self, service: &Service, expiries: &mut Expiries) -> bool {
        let began = Instant::now();
        if began < self.rests_until {
            return false;
        }
        let now_ms = service.store().time_ms();
        let is_halfway = |at_ms: &mut u64| now_ms >= self.began_ms.midpoint(*at_ms);
        if self.position.is_none()
            && let Some(due_ms) = expiries.left_out_ms.take_if(is_halfway)
        {
            self.first_due_ms = due_ms;
            self.position = Some(Key::default());
            self.began_ms = now_ms;
        }
        let Some(from) = self.position.clone() else {
            return false;
        };
        let added = add_page(service, expiries, from).await;
        self.spent += began.elapsed();
        if !matches!(added, Ok(Some(_))) {
            expiries.has_missed_keys |= self.first_due_ms <= service.store().time_ms();
            let rest = std::mem::take(&mut self.spent) * REST_FACTOR;
            self.rests_until = Instant::now() + rest.max(MIN_REST);
        }
        match added {
            Ok(next) => self.position = next,
            // The deadlines that are known still get their events.
            Err(error) => tracing::warn!(
                "cannot read deadlines for `expired` events: {}",
                error.detail
            ),
        }
        true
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
    let store = service.store();
    let mut expiries = Expiries::of(&service);
    expiries.write_times = (!store.is_node()).then(|| store.engine().record_write_times());
    let mut feed = service.watch(query, expiries).await?;
    add_existing_keys(&service, &mut feed.sink).await?;
    Ok(feed)
}

async fn add_existing_keys(service: &Service, all: &mut Expiries) -> Result<()> {
    let mut position = Some(Key::default());
    while let Some(from) = position {
        position = add_page(service, all, from).await?;
    }
    Ok(())
}

/// Adds the deadlines of some keys from `from` on. Returns where to continue.
///
/// Each page has a snapshot of its own, which is not older than any change that `all` has seen.
async fn add_page(service: &Service, all: &mut Expiries, from: Key) -> Result<Option<Key>> {
    let (db, start) = from;
    let next_database = (db + 1 < all.databases).then(|| (db + 1, Vec::new()));
    let mut query = RangeQuery {
        namespace: database_name(db),
        keys_only: true,
        ..RangeQuery::default()
    };
    query.range.start = (!start.is_empty()).then_some(start);
    let scan = match service.stream(query, Page::default()).await {
        // Most numbered databases have never been created.
        Err(error) if error.code == Code::NamespaceNotFound => return Ok(next_database),
        scan => Box::new(scan?),
    };
    let (scan, filled) = scan.fill_async(CHUNK_BYTES).await?;
    filled?;
    let is_done = scan.is_done();
    let page = scan.sink;
    for (key, at) in page.expiring {
        let key = (db, key);
        // The changefeed keeps a known key up to date.
        if !all.at.contains_key(&key) {
            all.insert(key, at);
        }
    }
    Ok(if is_done {
        next_database
    } else {
        Some((db, page.last_key))
    })
}

/// Tells this server's clients about the keys that have expired. Every other node finds that out by itself.
fn report(shared: &Shared, expiries: &mut Expiries) {
    if std::mem::take(&mut expiries.has_missed_keys) {
        tracing::warn!(
            "more keys have expired together than fit in memory, so some `expired` events may be lost: raise \
             limits.inflight_bytes"
        );
        if shared.trackers.has_prefixes() {
            shared.trackers.invalidate_all(None);
        }
    }
    for key in expiries.expired.drain(..) {
        shared.trackers.expired(&key);
        let event = Event {
            db: key.0,
            class: notify::EXPIRED,
            name: "expired".into(),
            key: key.1,
        };
        shared.messages_of(&event, |message| {
            shared.broker.publish(message);
        });
    }
}

/// The pause until `at_ms` and `next_check` have both come, but no longer than [`POLL_INTERVAL`].
fn pause_until(shared: &Shared, at_ms: u64, next_check: Instant) -> Duration {
    let left_ms = at_ms.saturating_sub(shared.core.store().time_ms());
    let until_check = next_check.saturating_duration_since(Instant::now());
    Duration::from_millis(left_ms.max(1))
        .max(until_check)
        .min(POLL_INTERVAL)
}

/// Moves the horizon up to `due_ms`. Returns it, and the version that the changefeed must reach before it has all
/// writes that could have renewed a key.
async fn settle(shared: &Shared, due_ms: u64) -> Result<(u64, u64)> {
    let store = Arc::clone(shared.core.store());
    store.backend.expire_due_keys(due_ms).await;
    let read = move || {
        let (horizon_ms, version) = store.engine().expiry_horizon_with_version();
        // The changefeed has a `buffered` write only after an fsync.
        if !store.is_node() {
            store.backend.sync()?;
        }
        Ok((horizon_ms, version.0))
    };
    shared.core.store().blocking(read).await
}

/// Follows the changefeed and publishes expirations while they are needed.
async fn follow(shared: &Shared, mut feed: Feed<Expiries>, task: &dyn Task) -> Result<()> {
    let core = &shared.core;
    let mut settled = None;
    let service = core.serve(Caller::UNRESTRICTED);
    let mut next_check = Instant::now();
    let mut rescan = Rescan::new(core.store().time_ms());
    while is_wanted(shared) {
        // This feed has those versions, and a later one must not report their keys again.
        shared
            .notifications
            .expired_from
            .store(0, Ordering::Relaxed);
        let now_ms = core.store().time_ms();
        if settled.is_none()
            && next_check <= Instant::now()
            && let Some(due_ms) = feed.sink.last_due_ms(now_ms)
        {
            settled = Some(settle(shared, due_ms).await?);
            next_check = Instant::now() + EXPIRY_INTERVAL;
        }
        feed.sink.bytes = 0;
        let fill = move || {
            feed.fill(CHUNK_BYTES)
                .map(|is_caught_up| (feed, is_caught_up))
        };
        let is_caught_up;
        (feed, is_caught_up) = core.store().blocking(fill).await?;
        let is_reached =
            |(_, version): &mut (u64, u64)| is_caught_up || feed.progress() >= *version;
        if let Some((horizon_ms, _)) = settled.take_if(is_reached) {
            feed.sink.expire_where(horizon_ms, |_, _| true);
        }
        report(shared, &mut feed.sink);
        if !is_caught_up {
            continue;
        }
        task.skip();
        if rescan.step(&service, &mut feed.sink).await {
            continue;
        }
        let pause = pause_until(shared, feed.sink.first_due_ms(), next_check);
        tokio::select! {
            () = feed.changed() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
    Ok(())
}

/// Like [`follow`], over all shards. Also ends when the store is no longer sharded.
async fn follow_shards(shared: &Shared, task: &dyn Task) -> Result<()> {
    let core = &shared.core;
    let notifications = &shared.notifications;
    let service = core.serve(Caller::UNRESTRICTED);
    let feed = service.watch_shards(WatchQuery::default(), None, Expiries::of(&service));
    let mut feed = feed.await?;
    notifications.expired_from.store(0, Ordering::Relaxed);
    add_existing_keys(&service, &mut feed.sink).await?;
    // The time up to which keys are reported once all shards have said whether their expiry was postponed.
    let mut checked_at = None;
    // The keys of a shard that is unreachable or holds expiry back stay due, and are checked again from this time on.
    let mut next_check = Instant::now();
    let mut rescan = Rescan::new(core.store().time_ms());
    while is_wanted(shared) && core.store().is_sharded() {
        notifications.expired_from.store(0, Ordering::Relaxed);
        let now_ms = core.store().time_ms();
        if checked_at.is_none()
            && next_check <= Instant::now()
            && let Some(due_ms) = feed.sink.last_due_ms(now_ms)
        {
            checked_at = Some(due_ms);
            next_check = Instant::now() + EXPIRY_INTERVAL;
            feed.sink.due_ms = due_ms;
            feed.begin_catching_up(false);
        }
        feed.sink.bytes = 0;
        let is_waiting = feed.fill(CHUNK_BYTES)?;
        if let Some(due_ms) = checked_at.take_if(|_| is_waiting && feed.has_caught_up()) {
            let mut expiries = std::mem::replace(&mut feed.sink, Expiries::of(&service));
            expiries.expire_where(due_ms, |at_ms, (db, key)| {
                feed.has_expired(&database_name(*db), key, at_ms)
            });
            feed.sink = expiries;
        }
        report(shared, &mut feed.sink);
        if !is_waiting {
            tokio::task::yield_now().await;
            continue;
        }
        task.skip();
        if rescan.step(&service, &mut feed.sink).await {
            continue;
        }
        let pause = match checked_at {
            None => pause_until(shared, feed.sink.first_due_ms(), next_check),
            Some(_) => POLL_INTERVAL,
        };
        tokio::select! {
            changed = feed.changed() => changed?,
            () = notifications.changed.notified() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
    Ok(())
}

/// The background task that publishes `expired` notifications.
pub(crate) async fn run(shared: Arc<Shared>, task: Box<dyn Task>) {
    loop {
        let _ = tokio::time::timeout(POLL_INTERVAL, shared.notifications.changed.notified()).await;
        if !is_wanted(&shared) {
            task.skip();
            continue;
        }
        let followed = if shared.core.store().is_sharded() {
            follow_shards(&shared, &*task).await
        } else {
            async { follow(&shared, begin(&shared).await?, &*task).await }.await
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
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expiries() -> Expiries {
        Expiries::new(1, &Budget::new(&firn_api::limits::Limits::default()))
    }

    fn key(name: &str) -> Key {
        (0, name.as_bytes().to_vec())
    }

    #[test]
    fn only_expired_keys_are_reported_and_only_once() {
        let mut expiries = expiries();
        for (name, at) in [("a", 10), ("b", 20), ("c", 30), ("d", 10)] {
            expiries.record_write(key(name), Some(at), 0);
        }
        expiries.record_write(key("a"), Some(25), 9);
        expiries.record_write(key("d"), None, 9);
        expiries.expire_where(9, |_, _| true);
        assert_eq!(expiries.expired, []);
        expiries.expire_where(20, |_, _| true);
        assert_eq!(expiries.expired, [key("b")]);
        expiries.remove_where(21, |(_, name)| name == b"c");
        expiries.expire_where(100, |_, _| true);
        assert_eq!(expiries.expired, [key("b"), key("a")]);
        assert!(expiries.at.is_empty() && expiries.due.is_empty());
        assert_eq!(expiries.memory.bytes(), 0);
    }

    #[test]
    fn a_key_that_is_written_after_its_deadline_has_expired() {
        let mut expiries = expiries();
        for name in ["created", "deleted", "flushed"] {
            expiries.record_write(key(name), Some(10), 0);
        }
        expiries.record_write(key("created"), Some(20), 10);
        expiries.record_write(key("deleted"), None, 10);
        expiries.remove_where(10, |_| true);
        assert_eq!(expiries.expired, ["created", "deleted", "flushed"].map(key));
    }
}
