//! A connection's part in client-side caching: it registers the keys that it reads, and records the keys that it
//! writes.

use firn_engine::Durability;
use firn_service::Service;
use firn_service::access::Right;
use firn_service::redis::database_name;
use firn_service::redis::event::RedisEvent;
use firn_service::redis::spec::ExecMode;
use firn_service::store::ScopedNamespace;

use super::{Session, read_or_stop};
use crate::command::Command;
use crate::parse::Args;
use crate::tracking::options::TrackingOptions;
use crate::tracking::table::Trackers;
use crate::wait::{SessionResult, SessionWait};

/// Maximum attempts to read the version of a tracked key that keeps changing.
const MAX_ATTEMPTS: usize = 4;

/// Registers a key for a client. Returns the version that it has now (0: none), or `None` if it was registered already.
fn track(
    (trackers, service): (&Trackers, &Service),
    (db, ns): (usize, &ScopedNamespace),
    key: &[u8],
    id: u64,
) -> Option<u64> {
    if !trackers.track_read(db, key, id) {
        return None;
    }
    (1..=MAX_ATTEMPTS).find_map(|attempt| {
        // If the read fails, the command itself reports the error, such as a denied permission. Return a version that
        // no key has.
        let Ok(entry) = service.store().read_metadata(ns, key) else {
            return Some(u64::MAX - 1);
        };
        let version = entry.as_ref().map_or(0, |entry| entry.version.0);
        let found = (version, entry.and_then(|entry| entry.expires_at_ms));
        let is_last = attempt == MAX_ATTEMPTS;
        (trackers.finish_read((db, key), id, found, is_last) || is_last).then_some(version)
    })
}

/// Like [`track`] in a sharded store. If the keys cannot be followed, invalidates them and returns no versions.
async fn track_over_shards(
    (trackers, service): (&Trackers, &Service),
    (db, ns): (usize, &ScopedNamespace),
    keys: &[Vec<u8>],
    id: u64,
) -> Vec<u64> {
    if keys.is_empty() {
        return Vec::new();
    }
    for key in keys {
        trackers.track_read(db, key, id);
    }
    let found = if trackers.progress.has_gap() {
        None
    } else {
        service.versions_and_expiries(ns, keys).await.ok()
    };
    for (at, key) in keys.iter().enumerate() {
        let found = found.as_ref().and_then(|found| found.get(at));
        if !found.is_some_and(|found| trackers.finish_read((db, key), id, *found, true)) {
            trackers.invalidate_for(id, Some((db, key.clone())));
        }
    }
    found.into_iter().flatten().map(|found| found.0).collect()
}

impl Session {
    /// Whether the keys that the current command reads are tracked.
    #[inline]
    pub(super) fn tracks_reads(&self) -> bool {
        self.caching
            .tracking
            .as_ref()
            .is_some_and(TrackingOptions::tracks_reads)
    }

    /// Registers the keys that a command will read.
    #[cold]
    pub(crate) fn record_reads(&mut self, command: &Command, args: Args<'_>) -> SessionResult {
        // In a cluster, register a script's declared keys in advance. A script normally reports the keys that it has
        // read, but not if it raises an error.
        let may_read = match command.group {
            "scripting" => self.service().store().is_node(),
            _ => command.is("readonly"),
        };
        if may_read && self.service().store().is_sharded() {
            return self.require_registration(command, args);
        }
        if !self.tracks_reads() || !may_read {
            return Ok(());
        }
        let server = (&self.shared.trackers, self.service());
        let database = (self.db, &self.ns);
        for at in command.key_positions(args) {
            // If this read must wait for the disk, the key stays registered without a version, and the retry reads it
            // again.
            let read = || Ok(track(server, database, args.get(at), self.client.id));
            read_or_stop(self.may_block, read)?;
        }
        Ok(())
    }

    /// In a sharded store: waits for the earlier invalidations, and until the command's keys are registered.
    fn require_registration(&mut self, command: &Command, args: Args<'_>) -> SessionResult {
        let trackers = &self.shared.trackers;
        let id = self.client.id;
        let keys = command.key_positions(args).map(|at| args.get(at));
        let wanted = keys.filter(|key| {
            self.tracks_reads()
                && !self.caching.reads.registered.contains(*key)
                && !trackers.is_tracked((self.db, key), id)
        });
        let wanted: Vec<_> = wanted.map(<[u8]>::to_vec).collect();
        if wanted.is_empty() && self.caching.reads.has_caught_up {
            return Ok(());
        }
        Err(SessionWait::Registration(wanted).into())
    }

    /// Registers the keys that the current command waits for.
    pub(crate) async fn register_keys(&mut self, mut keys: Vec<Vec<u8>>) {
        self.caching.reads.registered.extend(keys.iter().cloned());
        // Skip the keys that the client may not read. The command itself reports the denied permission.
        keys.retain(|key| self.ns.need(Right::Read, key).is_ok());
        let server = (&self.shared.trackers, self.service());
        let ns = self.ns.clone();
        track_over_shards(server, (self.db, &ns), &keys, self.client.id).await;
    }

    /// Registers the keys that transactions and scripts have read. A key that another client has changed since is
    /// invalidated.
    pub(crate) async fn record_script_reads(&mut self) {
        let mut reads = std::mem::take(&mut self.caching.script_reads);
        let id = self.client.id;
        let shared = self.shared.clone();
        let service = self.service().clone();
        let trackers = &self.shared.trackers;
        reads.retain(|event| {
            event
                .read()
                .is_none_or(|(key, _)| !trackers.is_tracked((event.db, key), id))
        });
        if reads.is_empty() || self.caching.tracking.is_none() {
            return;
        }
        if service.store().is_sharded() {
            for group in reads.chunk_by(|a, b| a.db == b.db) {
                let db = group[0].db;
                let trackers = &shared.trackers;
                let read = group
                    .iter()
                    .map(|it| it.read().map(|(key, seen)| (key.to_vec(), seen)));
                let read: Option<(Vec<_>, Vec<_>)> = read.collect();
                let ns = service
                    .store()
                    .scoped_namespace(service.caller(), &database_name(db));
                let (Some((keys, seen)), Ok(ns)) = (read, ns) else {
                    return trackers.invalidate_for(id, None);
                };
                let now = track_over_shards((trackers, &service), (db, &ns), &keys, id).await;
                for ((key, seen), now) in keys.into_iter().zip(seen).zip(now) {
                    if now != seen {
                        trackers.invalidate_for(id, Some((db, key)));
                    }
                }
            }
            return;
        }
        let own_writes = self.connection.recent_writes.clone();
        let register = move || {
            let trackers = &shared.trackers;
            for event in reads {
                let ns = service
                    .store()
                    .scoped_namespace(service.caller(), &database_name(event.db));
                let (Some((key, seen)), Ok(ns)) = (event.read(), ns) else {
                    return Ok(false);
                };
                let now = track((trackers, &service), (event.db, &ns), key, id);
                let is_own = |now| own_writes.as_ref().is_some_and(|own| own.has(key, now));
                if now.is_some_and(|now| now != seen && !is_own(now)) {
                    trackers.invalidate_for(id, Some((event.db, key.to_vec())));
                }
            }
            Ok(true)
        };
        if !matches!(self.shared.core.store().blocking(register).await, Ok(true)) {
            self.shared.trackers.invalidate_for(id, None);
        }
    }

    /// Records that a command writes, so that its reply waits for the invalidations that it causes.
    #[inline]
    pub(crate) fn record_writes(&mut self, command: &Command, args: Args<'_>) {
        self.caching.writes.any = true;
        let is_buffered = self.durability == Durability::Buffered;
        if self.shared.trackers.any() {
            self.record_written_keys(command, args, is_buffered)
        } else {
            self.caching.writes.has_unknown_buffered_keys |= is_buffered;
        }
    }

    #[cold]
    fn record_written_keys(&mut self, command: &Command, args: Args<'_>, is_buffered: bool) {
        if !is_buffered && self.caching.tracking.is_none() {
            return;
        }
        let is_unknown = command.group == "scripting"
            || command.exec_mode == ExecMode::RangeWrite
            || matches!(command.name, "move" | "copy" | "select");
        let written = command
            .uses(args)
            .filter(|(right, _)| *right == Right::Write);
        let keys: Vec<_> = written.map(|(_, key)| (self.db, key.to_vec())).collect();
        if self.connection.recent_writes.is_some() && self.request.is_plain() {
            let names = keys.iter().map(|(_, key)| key.clone());
            self.caching.writes.plain_keys.extend(names);
        }
        // Check the mailbox too. If the invalidation is already queued there, the key is not tracked any more.
        self.caching.writes.concern_own_cache |= self.caching.tracking.is_some()
            && (is_unknown || self.shared.trackers.concern(&keys) || self.client.has_messages());
        if is_buffered {
            self.caching.writes.has_unknown_buffered_keys |= is_unknown;
            self.caching.writes.buffered_keys.extend(keys);
        }
    }

    /// Whether a command must wait for the invalidations that this client's earlier writes cause. Another write need
    /// not, so that pipelined writes still share an fsync.
    #[cold]
    pub(super) fn must_invalidate_before(&self, command: Option<&Command>) -> bool {
        command.is_some_and(|command| !command.flags.writes)
            && self.multi.queue.is_none()
            && self.multi.executed.is_none()
            && self.current.waiting.is_none()
            && self.current.blocked.is_none()
    }

    /// Resets `CLIENT CACHING`, which applies to one command or one transaction.
    #[cold]
    pub(super) fn reset_caching_override(&mut self, command: &Command) {
        let is_finished = self.multi.queue.is_none() && command.container() != Some("client");
        if let Some(opts) = self.caching.tracking.as_mut().filter(|_| is_finished) {
            opts.has_caching_override = false;
        }
    }

    /// Turns tracking off.
    pub(crate) fn stop_tracking(&mut self) {
        if self.caching.tracking.take().is_some() {
            self.shared.trackers.leave(self.client.id);
            self.charges.prefixes.clear();
            self.client.record_tracking(None);
            self.connection.recent_writes = None;
            self.caching.script_reads.clear();
            self.caching.reads.registered.clear();
        }
    }
}
