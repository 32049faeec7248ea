//! `WATCH` of absent keys over shards.
//!
//! A key that is created and deleted again looks the same afterwards. So `WATCH` notes its owner and that shard's
//! version, and `EXEC` has the owner search the writes since. A shard that runs the whole transaction does that itself.
//! A coordinator asks, and then validates the key like a [scanned range](super::ranges).
//!
//! A key that has moved counts as changed. A shard before format version 6 gives no version, and is not asked.

use std::collections::BTreeMap;

use bytes::Bytes;
use firn_api::code::Code;
use firn_engine::{ReadSet, SeqNo};
use firn_replica::shard::{ShardId, ShardView, Span};
use firn_replica::transport::BoxFuture;
use firn_replica::wire_struct;

use crate::error::{Error, Result};
use crate::redis::Watched;
use crate::service::{Core, Service};
use crate::shard::message::{Call, kind};
use crate::shard::route::Retry;
use crate::shard::transaction::ranges::{ScannedRange, ScannedRanges};
use crate::store::history::may_have_written;
use crate::store::{ScopedNamespace, find_namespace, read_error};

/// Reads the versions of keys together with that of their shard.
#[derive(Clone, Debug)]
pub(crate) struct BeginWatchCall {
    namespace: String,
    keys: Vec<Bytes>,
}
wire_struct!(BeginWatchCall { namespace, keys });

impl Call for BeginWatchCall {
    const KIND: u8 = kind::BEGIN_WATCH;
    /// `None` if the shard may have a leader of an earlier release.
    type Reply = Option<(SeqNo, Vec<Option<SeqNo>>)>;

    fn is_repeatable(&self) -> bool {
        true
    }

    fn serve(self, core: &Core) -> BoxFuture<'_, Result<Self::Reply>> {
        Box::pin(async move {
            let (view, namespace) = core.settled_view(&self.namespace, &self.keys).await?;
            if core.version_for_watch().is_none() {
                return Ok(None);
            }
            let read = core.blocking(move || {
                let mut versions = Vec::with_capacity(self.keys.len());
                for key in &self.keys {
                    let found = view.snapshot.get_part(&namespace, key, &|_| 0..0)?;
                    versions.push(found.map(|part| part.entry.version));
                }
                Ok(Some((view.snapshot.seqno(), versions)))
            });
            read.await.map_err(|error| core.explain_closed(error))
        })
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

/// Asks whether keys have stayed absent.
#[derive(Clone, Debug)]
pub(crate) struct CheckAbsencesCall {
    absences: Vec<Absence>,
}
wire_struct!(CheckAbsencesCall { absences });

impl Call for CheckAbsencesCall {
    const KIND: u8 = kind::CHECK_ABSENCES;
    /// The shard's version up to which they have. `None` if one may have existed.
    type Reply = Option<SeqNo>;

    fn is_repeatable(&self) -> bool {
        true
    }

    fn serve(self, core: &Core) -> BoxFuture<'_, Result<Self::Reply>> {
        Box::pin(async move {
            core.read_barrier(false, None).await?;
            let view = core.shard_view()?;
            let check = core.blocking(move || {
                for absence in &self.absences {
                    if !absence.has_lasted(&view)? {
                        return Ok(None);
                    }
                }
                Ok(Some(view.snapshot.seqno()))
            });
            check.await.map_err(|error| core.explain_closed(error))
        })
    }
}

impl Service {
    /// What `WATCH` notes in a sharded store, from the owners of the keys.
    ///
    /// # Errors
    /// Permission denied, key too large, or a shard is unavailable.
    pub async fn watch_over_shards(
        &self,
        ns: &ScopedNamespace,
        keys: Vec<Vec<u8>>,
    ) -> Result<Vec<Watched>> {
        let versions = self.versions_over_shards(ns, keys.clone()).await?;
        let noted = keys.into_iter().zip(versions);
        let noted = noted.map(|(key, version)| Watched::new(ns.clone(), key, version));
        let mut watched: Vec<Watched> = noted.collect();
        let mut retry = Retry::new(self);
        while let Err(error) = self.note_absences(ns, &mut watched).await {
            retry.reroute(self, error).await?;
        }
        Ok(watched)
    }

    /// Reads the absent keys again, and notes the versions of their shards.
    async fn note_absences(&self, ns: &ScopedNamespace, watched: &mut [Watched]) -> Result<()> {
        let state = self.shard_state()?;
        let mut by_shard = BTreeMap::<ShardId, Vec<&mut Watched>>::new();
        for absent in watched.iter_mut().filter(|it| it.version.is_none()) {
            let shard = self.owner_of(&state, &ns.namespace, &absent.key)?;
            by_shard.entry(shard).or_default().push(absent);
        }
        for (shard, absent) in by_shard {
            let call = BeginWatchCall {
                namespace: ns.name().to_owned(),
                keys: absent.iter().map(|it| it.key.clone().into()).collect(),
            };
            let (at, versions) = match self.call_shard(shard, &call).await {
                Ok(Some(reply)) => reply,
                Ok(None) => continue,
                Err(error) if error.code == Code::Unsupported => continue,
                Err(error) => return Err(error),
            };
            if versions.len() != absent.len() {
                let detail = format!("shard {shard} did not answer for every key");
                return Err(Error::new(Code::Internal, detail));
            }
            for (watched, version) in absent.into_iter().zip(versions) {
                watched.version = version;
                watched.absent_at = version.is_none().then_some(at);
                watched.absent_in = version.is_none().then_some(shard);
            }
        }
        Ok(())
    }

    /// The shard whose version [`Watched::absent_at`] is.
    pub(in crate::shard) fn shard_of_absence(&self, watched: &Watched) -> Option<ShardId> {
        watched.absent_at?;
        let own = || self.shard_identity().map(|identity| identity.shard);
        watched.absent_in.or_else(own)
    }

    /// Returns the absent keys as ranges that must stay unchanged. `None` if one of them may have existed.
    pub(in crate::shard) async fn check_absences(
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
            // The shard that noted the key may have been removed.
            let state = self.shard_state()?;
            let has_moved = |absence: &Absence| {
                let namespace = self.inner.store.namespace(&absence.namespace);
                let owner = namespace.and_then(|ns| self.owner_of(&state, &ns, &absence.key));
                owner.is_ok_and(|owner| owner != shard)
            };
            if absences.iter().any(has_moved) {
                return Ok(None);
            }
            let call = CheckAbsencesCall { absences };
            let Some(since) = self.call_shard(shard, &call).await? else {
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
