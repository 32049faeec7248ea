//! Begins a `WATCH` in a sharded store, and checks that watched keys that were absent have stayed absent.
//!
//! A key that is created and deleted again looks unchanged afterwards. So `WATCH` records the key's shard and that
//! shard's version, and `EXEC` has the shard search its later writes for the key. If one shard runs the whole
//! transaction, it searches its own writes, without this module. Otherwise the transaction's coordinator asks the key's
//! shard to search, and covers the time from that answer to the commit by validating the key like a [scanned
//! range](firn_shard::commit::ranges).
//!
//! This module's check reports a key that has moved to another shard as changed.
//! [`moved_watches`](super::moved_watches) then finds out whether the key was really written. A shard before format
//! version 6 reports no version, and is not asked.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::tasks::try_join_all;
use firn_common::{BoxFuture, Span, wire_struct};
use firn_engine::{ReadSet, SeqNo};
use firn_redis::Watched;
use firn_replica::shard::{ShardId, ShardView};
use firn_shard::commit::ranges::{ScannedRange, ScannedRanges};
use firn_shard::routing::owners::Retry;
use firn_shard::rpc::message::{Serve, call, kind};
use firn_store::access::Right;
use firn_store::backend::history::may_have_written;
use firn_store::backend::{Consistency, ScopedNamespace, find_namespace, read_error};
use firn_store::error::{Error, Result};
use firn_store::pool::WorkKind;

use crate::command::coordinator::Coordinator;

/// The versions of a shard and of some keys. `None` if the shard's format version is below 6.
type Versions = Option<(SeqNo, Vec<Option<SeqNo>>)>;

call! {
    /// Reads the versions of keys together with that of their shard.
    pub(crate) struct BeginWatchCall {
        namespace: String,
        keys: Vec<Bytes>,
    }
    kind: kind::BEGIN_WATCH,
    reply: Versions,
    is_repeatable: true,
}

impl Serve for BeginWatchCall {
    type Server = Coordinator;

    async fn serve(self, coordinator: &Arc<Coordinator>) -> Result<Self::Reply> {
        let (reply, first_expiry_ms) = self.read(coordinator).await?;
        let backend = &coordinator.store.backend;
        let Some(at_ms) = first_expiry_ms.filter(|at_ms| backend.is_overdue(*at_ms)) else {
            return Ok(reply);
        };
        backend.expire_up_to(at_ms).await;
        Ok(self.read(coordinator).await?.0)
    }
}

impl BeginWatchCall {
    /// The reply, and the earliest expiry of the keys.
    async fn read(&self, coordinator: &Coordinator) -> Result<(Versions, Option<u64>)> {
        let (view, namespace) = coordinator
            .committer
            .settled_view(&self.namespace, &self.keys)
            .await?;
        if coordinator.store.version_for_watch().is_none() {
            return Ok((None, None));
        }
        let keys = self.keys.clone();
        let read = coordinator.store.queue(WorkKind::Small, move || {
            let mut versions = Vec::with_capacity(keys.len());
            let mut expiries = Vec::new();
            for key in &keys {
                let found = view.snapshot.get_part(&namespace, key, &|_| 0..0)?;
                expiries.extend(found.as_ref().and_then(|part| part.entry.expires_at_ms));
                versions.push(found.map(|part| part.entry.version));
            }
            let reply = Some((view.snapshot.seqno(), versions));
            Ok((reply, expiries.into_iter().min()))
        });
        read.await
            .map_err(|error| coordinator.store.explain_closed(error))
    }
}

/// A key, and a version of its shard at which it was absent.
#[derive(Clone, Debug)]
struct Absence {
    namespace: String,
    key: Vec<u8>,
    since: SeqNo,
}
wire_struct!(Absence {
    namespace,
    key,
    since
});

impl Absence {
    /// Whether the shard has owned the key since, and nothing has created it. Blocks.
    fn has_lasted(&self, view: &ShardView) -> Result<bool> {
        let Some(namespace) = find_namespace(&view.db, &self.namespace)? else {
            return Ok(false);
        };
        if !view.state.owns(namespace.id(), &self.key) {
            return Ok(false);
        }
        let mut reads = ReadSet::new();
        reads.add_key(namespace.id(), &self.key, self.since);
        if view.db.is_unchanged(&reads).map_err(read_error)? {
            return Ok(true);
        }
        let versions = self.since..view.snapshot.seqno();
        Ok(!may_have_written(
            &view.db,
            &self.namespace,
            &self.key,
            versions,
        ))
    }
}

call! {
    /// Asks whether keys have stayed absent.
    pub(crate) struct CheckAbsencesCall {
        absences: Vec<Absence>,
    }
    kind: kind::CHECK_ABSENCES,
    // The shard's version up to which all keys have stayed absent. `None` if one of them may have existed.
    reply: Option<SeqNo>,
    is_repeatable: true,
}

impl Serve for CheckAbsencesCall {
    type Server = Coordinator;

    async fn serve(self, coordinator: &Arc<Coordinator>) -> Result<Self::Reply> {
        coordinator.store.read_barrier(false, None).await?;
        let view = coordinator.members.shard_view()?;
        let check = coordinator.store.queue(WorkKind::Small, move || {
            for absence in &self.absences {
                if !absence.has_lasted(&view)? {
                    return Ok(None);
                }
            }
            Ok(Some(view.snapshot.seqno()))
        });
        check
            .await
            .map_err(|error| coordinator.store.explain_closed(error))
    }
}

impl Coordinator {
    /// Runs `WATCH` in a sharded store: reads the keys' versions from the shards that own them.
    ///
    /// # Errors
    /// Permission denied, key too large, or a shard is unavailable.
    pub fn watch_over_shards<'a>(
        &'a self,
        ns: &'a ScopedNamespace,
        keys: Vec<Vec<u8>>,
    ) -> BoxFuture<'a, Result<Vec<Watched>>> {
        Box::pin(async move {
            let mut watched = Vec::with_capacity(keys.len());
            for key in keys {
                ns.need(Right::Read, &key)?;
                self.store.check_size(&key, 0)?;
                watched.push(Watched::new(ns.clone(), key, None));
            }
            self.store
                .catch_up_with_namespace(ns.name(), Consistency::Linearizable)
                .await?;
            let mut retry = Retry::new(&self.router);
            while let Err(error) = self.read_at_owners(ns, &mut watched).await {
                retry.reroute(&self.router, error).await?;
            }
            Ok(watched)
        })
    }

    async fn read_at_owners(&self, ns: &ScopedNamespace, watched: &mut [Watched]) -> Result<()> {
        let state = self.members.shard_state()?;
        let mut by_shard = BTreeMap::<ShardId, Vec<&mut Watched>>::new();
        for watched in watched {
            let shard = self.router.owner_of(&state, &ns.namespace, &watched.key)?;
            by_shard.entry(shard).or_default().push(watched);
        }
        let mut reads = Vec::with_capacity(by_shard.len());
        for (shard, watched) in by_shard {
            reads.push(self.read_at_owner(shard, ns, watched));
        }
        try_join_all(reads).await.map(drop)
    }

    /// Reads the current versions of the keys, and that of their shard, into `watched`.
    async fn read_at_owner(
        &self,
        shard: ShardId,
        ns: &ScopedNamespace,
        watched: Vec<&mut Watched>,
    ) -> Result<()> {
        let call = BeginWatchCall {
            namespace: ns.name().to_owned(),
            keys: watched.iter().map(|it| it.key.clone().into()).collect(),
        };
        let Some((at, versions)) = self.rpc.call_shard(shard, &call).await? else {
            let level = Consistency::Linearizable;
            let read = self
                .scanner
                .read_metadata_over_shards(ns.name(), call.keys, level);
            for (watched, entry) in watched.into_iter().zip(read.await?) {
                let version = entry.map(|entry| SeqNo(entry.version));
                *watched = Watched::new(ns.clone(), watched.key.clone(), version);
            }
            return Ok(());
        };
        if versions.len() != watched.len() {
            let detail = format!("shard {shard} did not answer for every key");
            return Err(Error::new(Code::Internal, detail));
        }
        for (watched, version) in watched.into_iter().zip(versions) {
            watched.restart_at(shard, at, version);
        }
        Ok(())
    }

    /// The shard that owned a key when its watch began, and that shard's version then. `None` if it reported no
    /// version.
    pub(super) fn start_of(&self, watched: &Watched) -> Option<(ShardId, SeqNo)> {
        if watched.read_at.is_some() {
            return watched.read_at;
        }
        let since = watched.absent_at?;
        Some((self.members.shard_identity()?.shard, since))
    }

    /// The shard to which the version in [`Watched::absent_at`] belongs.
    pub(crate) fn shard_of_absence(&self, watched: &Watched) -> Option<ShardId> {
        watched.absent_at?;
        self.start_of(watched).map(|(shard, _)| shard)
    }

    /// Whether a shard has left the store, so that it cannot be asked about the keys that it has had.
    pub(super) fn is_removed(&self, shard: ShardId) -> Result<bool> {
        let is_own = self.members.shard_state()?.identity.shard == shard;
        Ok(!is_own && !self.members.other_shards()?.contains(&shard))
    }

    /// Returns the absent keys as ranges that must stay unchanged. `None` if one of them may have existed.
    pub(crate) async fn check_absences(
        &self,
        watched: &[Watched],
    ) -> Result<Option<ScannedRanges>> {
        let mut by_shard = BTreeMap::<ShardId, Vec<Absence>>::new();
        for watched in watched {
            if let Some((shard, since)) = self.shard_of_absence(watched).zip(watched.absent_at) {
                by_shard.entry(shard).or_default().push(Absence {
                    namespace: watched.ns.name().to_owned(),
                    key: watched.key.clone(),
                    since,
                });
            }
        }
        let mut ranges = ScannedRanges::new();
        for (shard, absences) in by_shard {
            if self.is_removed(shard)? {
                return Ok(None);
            }
            let call = CheckAbsencesCall { absences };
            let Some(since) = self.rpc.call_shard(shard, &call).await? else {
                return Ok(None);
            };
            let as_range = |absence: Absence| ScannedRange {
                namespace: absence.namespace,
                span: Span::of_key(&absence.key),
                since,
                expires_at_ms: None,
            };
            ranges.insert(shard, call.absences.into_iter().map(as_range).collect());
        }
        Ok(Some(ranges))
    }
}
