//! Changes the catalog's list of shards. Shard 0's leader makes each change, and continues unfinished ones.
//!
//! | Step | Effect | After a crash |
//! |---|---|---|
//! | Reserve | The row is `Joining`. | Repeating `add` finds the row by the cluster's ID. `remove` frees its slot. |
//! | Join | The new cluster becomes a shard, and copies the catalog. | Shard 0's leader activates it. |
//! | Activate | The row is `Active`. The shard serves clients once it has copied that. | Nothing is left. |
//! | Mark | The row is `Removing`, so no job starts. | Shard 0's leader continues. |
//! | Retire | The shard retires if it is unused. If it has ranges, the row is `Active` again. | The same. |
//! | Remove | The row is `Removed`. | Nothing is left. |
//!
//! A shard that is still `Joining` has served nothing, so it is removed without being asked. Neither is a shard that
//! the operator gives up as lost. If that one returns, it learns this from the catalog and stops serving.
//!
//! A recovered shard 0 may have lost the row of a shard. While it is suspended, it lists such a shard again. Otherwise
//! a repair would not see that shard, and its keys would keep two owners.

use std::sync::Arc;

use firn_api::code::Code;
use firn_common::wire_enum;
use firn_replica::Outcome;
use firn_replica::shard::rows::{
    CATALOG_NAMESPACE, {self},
};
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{ShardId, ShardState, Step};
use firn_store::error::{Error, Result};

use crate::agreement::position::are_apart;
use crate::catalog::Catalog;
use crate::catalog::jobs::Reason;
use crate::catalog::rows::{add_edit, unchanged};
use crate::members::list::{Phase, ShardInfo, ShardMember};
use crate::routing::owners::owned_spans;
use crate::routing::part::Part;
use crate::rpc::message::{Serve, call, kind};

/// The most shards that a store has at one time.
const MAX_SHARDS: usize = 32;

/// A change of the list of shards.
#[derive(Clone, Debug)]
pub(crate) enum MemberCall {
    /// Reserves a number for a cluster that is no shard yet.
    Reserve {
        cluster: String,
        members: Vec<ShardMember>,
    },
    /// Stores the addresses of a shard, and its cluster's ID if that is given.
    Report {
        shard: ShardId,
        cluster: Option<String>,
        members: Vec<ShardMember>,
    },
    Activate {
        shard: ShardId,
    },
    /// Removes a shard as far as that is possible now.
    Remove {
        shard: ShardId,
    },
    /// The shard has retired.
    Retired {
        shard: ShardId,
    },
    /// Removes a shard without asking it.
    GiveUp {
        shard: ShardId,
    },
    /// A shard sends its own row to a suspended shard 0.
    Relist {
        info: ShardInfo,
    },
}
wire_enum!(MemberCall {
    1 => Reserve { cluster, members },
    2 => Report { shard, cluster, members },
    3 => Activate { shard },
    4 => Remove { shard },
    5 => Retired { shard },
    6 => GiveUp { shard },
    7 => Relist { info },
});

call! {
    impl MemberCall,
    kind: kind::CHANGE_SHARDS,
    // The shard's row afterwards.
    reply: ShardInfo,
    is_repeatable: true,
    is_change: true,
    needs_leader: true,
}

impl Serve for MemberCall {
    type Server = Catalog;

    async fn serve(self, catalog: &Arc<Catalog>) -> Result<Self::Reply> {
        catalog.store.metadata_barrier().await?;
        match self {
            Self::Reserve { cluster, members } => catalog.reserve(cluster, members).await,
            Self::Report {
                shard,
                cluster,
                members,
            } => {
                catalog.agreement.check_claimant(shard, &members).await?;
                if let Some(cluster) = &cluster {
                    let info = ShardInfo {
                        shard,
                        phase: Phase::Active,
                        cluster: cluster.clone(),
                        members: members.clone(),
                        is_lost: false,
                    };
                    catalog.relist(&info).await?;
                }
                let update = |info: &mut ShardInfo| {
                    if info.phase != Phase::Removed {
                        info.members.clone_from(&members);
                        if let Some(cluster) = &cluster {
                            info.cluster.clone_from(cluster);
                        }
                    }
                };
                catalog.update_shard(shard, update).await
            }
            Self::Activate { shard } => catalog.activate(shard).await,
            Self::Remove { shard } => catalog.begin_removal(shard).await,
            Self::Retired { shard } => catalog.mark_removed(shard).await,
            Self::GiveUp { shard } => {
                let give_up = |info: &mut ShardInfo| {
                    info.is_lost |= info.phase != Phase::Removed;
                    info.phase = Phase::Removed;
                };
                catalog.update_shard(shard, give_up).await
            }
            Self::Relist { info } => {
                catalog.relist(&info).await?;
                Ok(info)
            }
        }
    }
}

call! {
    /// Tells a shard to retire if it is unused.
    pub(crate) struct RetireCall {}
    kind: kind::RETIRE,
    reply: Retirement,
    is_repeatable: true,
}

#[derive(Debug)]
pub(crate) enum Retirement {
    Done,
    /// The shard cannot retire yet: it has intents, transaction records or a released piece, all of which end by
    /// themselves.
    Later,
    Refused {
        reason: String,
    },
}
wire_enum!(Retirement { 1 => Done {}, 2 => Later {}, 3 => Refused { reason } });

impl Serve for RetireCall {
    type Server = Catalog;

    async fn serve(self, catalog: &Arc<Catalog>) -> Result<Self::Reply> {
        let own = catalog.members.shard_state()?.identity.shard;
        if let Outcome::Written { .. } = catalog.committer.step(own, Step::Retire).await? {
            return Ok(Retirement::Done);
        }
        let view = catalog.members.shard_view()?;
        let owned = owned_spans(&view.state, &view.db.namespaces());
        let count: usize = owned.values().map(Vec::len).sum();
        Ok(match owned.keys().next() {
            Some(name) => Retirement::Refused {
                reason: format!(
                    "it owns key ranges ({count}, the first in the namespace {name:?}); `firn shards drain {own}` \
                         moves them to other shards"
                ),
            },
            None => Retirement::Later,
        })
    }
}

/// The error for a number that the catalog does not have.
pub(crate) fn no_such_shard(shard: ShardId) -> Error {
    let detail = format!("the store has no shard {shard}; `firn shards status` lists its shards");
    Error::new(Code::NotFound, detail)
}

fn not_removable(shard: ShardId, reason: &str) -> Error {
    Error::invalid(format!("shard {shard} cannot be removed: {reason}"))
}

/// The error of a removal whose shard does not answer. It replaces `no_leader`, which the sender would take to mean
/// that shard 0 has no leader.
fn not_asked(error: Error) -> Error {
    let detail = format!(
        "{}. The shard stays marked, and is removed when it answers and owns no keys",
        error.detail
    );
    Error::new(Code::DeadlineExceeded, detail)
}

/// Adds the write of a shard's row.
pub(crate) fn put_shard(part: &mut Part, info: &ShardInfo) {
    let key = ShardInfo::key(info.shard);
    let value = rows::encode(info);
    add_edit(part, CATALOG_NAMESPACE, key.as_bytes(), Some(&value));
}

/// The row for a cluster that wants to become a shard.
fn reservation(all: &[ShardInfo], cluster: &str, members: &[ShardMember]) -> Result<ShardInfo> {
    let live = || all.iter().filter(|info| info.phase != Phase::Removed);
    let shard = match live().find(|info| info.cluster == cluster) {
        Some(info) if info.phase == Phase::Joining => info.shard,
        Some(ShardInfo { shard, .. }) => {
            return Err(Error::invalid(format!(
                "the cluster {cluster} is shard {shard} of this store, but it does not have that shard's data; add a \
                 cluster with a new ID, or the restored shard"
            )));
        }
        None if live().count() >= MAX_SHARDS => {
            let limit = MAX_SHARDS as u64;
            let actual = live().count() as u64 + 1;
            let error = Error::limit(Code::LimitExceeded, "the limit of shards", limit, actual);
            let detail = format!("{}; `firn shards remove` frees a slot", error.detail);
            return Err(Error { detail, ..error });
        }
        None => {
            let next = all.last().map_or(Some(1), |last| last.shard.checked_add(1));
            let detail = "the store has used all 65,535 shard numbers";
            next.ok_or_else(|| Error::new(Code::LimitExceeded, detail))?
        }
    };
    Ok(ShardInfo {
        shard,
        phase: Phase::Joining,
        cluster: cluster.to_owned(),
        members: members.to_vec(),
        is_lost: false,
    })
}

impl Catalog {
    /// Changes a shard's row in this shard's catalog, and returns it.
    pub(crate) async fn update_shard(
        &self,
        shard: ShardId,
        update: impl Fn(&mut ShardInfo),
    ) -> Result<ShardInfo> {
        let key = ShardInfo::key(shard);
        loop {
            let row = self.catalog_row(&key)?;
            let before: Option<ShardInfo> = row.as_ref().and_then(|row| rows::decode(&row.value));
            let before = before.ok_or_else(|| no_such_shard(shard))?;
            let mut after = before.clone();
            let mut part = Part::default();
            update(&mut after);
            part.require(CATALOG_NAMESPACE, key.as_bytes(), unchanged(row.as_ref()));
            put_shard(&mut part, &after);
            if after == before || self.write_own_catalog(part).await? {
                return Ok(after);
            }
        }
    }

    async fn change_phase(&self, shard: ShardId, from: Phase, to: Phase) -> Result<ShardInfo> {
        let update = |info: &mut ShardInfo| {
            if info.phase == from {
                info.phase = to;
            }
        };
        self.update_shard(shard, update).await
    }

    async fn reserve(&self, cluster: String, members: Vec<ShardMember>) -> Result<ShardInfo> {
        loop {
            let all = self.members.shard_list()?;
            let info = reservation(&all, &cluster, &members)?;
            if all.iter().any(|known| known.shard == info.shard) {
                let update = |known: &mut ShardInfo| known.members.clone_from(&members);
                return self.update_shard(info.shard, update).await;
            }
            let mut part = Part::default();
            let key = ShardInfo::key(info.shard);
            part.require(CATALOG_NAMESPACE, key.as_bytes(), unchanged(None));
            put_shard(&mut part, &info);
            if self.write_own_catalog(part).await? {
                return Ok(info);
            }
        }
    }

    /// Adds a shard's row, if this shard is suspended and lacks it.
    async fn relist(&self, info: &ShardInfo) -> Result<()> {
        if self.members.shard_state()?.suspended.is_none()
            || self.members.shard_info(info.shard)?.is_some()
        {
            return Ok(());
        }
        let mut part = Part::default();
        let key = ShardInfo::key(info.shard);
        part.require(CATALOG_NAMESPACE, key.as_bytes(), unchanged(None));
        put_shard(&mut part, info);
        self.write_own_catalog(part).await.map(drop)
    }

    /// Sends this shard's row to shard 0, if that is suspended.
    async fn ask_for_relisting(&self, shard: ShardId) -> Result<()> {
        if shard != CATALOG_SHARD
            && self.rpc.link(CATALOG_SHARD, |link| link.is_suspended)
            && let Some(mut info) = self.members.shard_info(shard)?
        {
            info.members = self.own_members()?;
            let call = MemberCall::Relist { info };
            self.rpc.call_shard(CATALOG_SHARD, &call).await?;
        }
        Ok(())
    }

    async fn activate(&self, shard: ShardId) -> Result<ShardInfo> {
        self.change_phase(shard, Phase::Joining, Phase::Active)
            .await
    }

    async fn mark_removed(&self, shard: ShardId) -> Result<ShardInfo> {
        let update = |info: &mut ShardInfo| info.phase = Phase::Removed;
        self.update_shard(shard, update).await
    }

    async fn begin_removal(&self, shard: ShardId) -> Result<ShardInfo> {
        if shard == CATALOG_SHARD {
            return Err(Error::invalid(
                "shard 0 holds the catalog and cannot be removed; `firn shards drain 0` moves its keys away",
            ));
        }
        // Refuse while a job moves keys to the shard. Marking the shard as `Removing` would make that job fail.
        if let Some(reason) = self.job_towards(shard).await? {
            return Err(not_removable(shard, &reason));
        }
        let mark = |info: &mut ShardInfo| {
            info.phase = match info.phase {
                Phase::Joining | Phase::Removed => Phase::Removed,
                Phase::Active | Phase::Removing => Phase::Removing,
            };
        };
        match self.update_shard(shard, mark).await? {
            info if info.phase == Phase::Removed => Ok(info),
            info => self.continue_removal(info).await,
        }
    }

    /// Describes an operator's unfinished job that moves keys to the shard.
    async fn job_towards(&self, shard: ShardId) -> Result<Option<String>> {
        let jobs = self.listed_jobs().await?;
        let mut ordered = jobs
            .iter()
            .filter(|job| job.reason == Reason::Operator.name());
        let job = ordered.find(|job| job.to == shard && !job.is_finished());
        Ok(job.map(|job| job.id).map(|id| {
            format!("job {id} is moving keys to it; `firn shards cancel {id}` stops the job")
        }))
    }

    /// Tries once to retire a shard that is `Removing`.
    async fn continue_removal(&self, info: ShardInfo) -> Result<ShardInfo> {
        let shard = info.shard;
        let answer = match self.job_towards(shard).await? {
            Some(reason) => Retirement::Refused { reason },
            None => self
                .rpc
                .call_shard(shard, &RetireCall {})
                .await
                .map_err(not_asked)?,
        };
        match answer {
            Retirement::Done => self.mark_removed(shard).await,
            Retirement::Later => Ok(info),
            Retirement::Refused { reason } => {
                self.change_phase(shard, Phase::Removing, Phase::Active)
                    .await?;
                Err(not_removable(shard, &reason))
            }
        }
    }

    /// The nodes of this node's cluster.
    pub(crate) fn own_members(&self) -> Result<Vec<ShardMember>> {
        Ok(ShardMember::all_of(
            self.members.shard_node()?.status().membership,
        ))
    }

    /// Sets the ID of this node's cluster, as `add` stores it in the catalog. Only the first call has an effect.
    pub fn set_cluster_id(&self, id: String) {
        let _ = self.cluster_id.set(id);
    }

    /// Stores this shard's addresses in the catalog, if they have changed.
    ///
    /// After `firn cluster recover` two clusters may claim to be the shard. Only the one that was added last may store
    /// its addresses. Otherwise they would keep overwriting each other's addresses, and each would get some of the
    /// writes.
    pub(crate) async fn report_members(&self) -> Result<()> {
        let shard = self.members.shard_state()?.identity.shard;
        let members = self.own_members()?;
        let listed = self.members.shard_info(shard)?;
        let is_outdated =
            |info: &ShardInfo| info.members != members && info.phase != Phase::Removed;
        let Some(ShardInfo { cluster, .. }) = listed.filter(is_outdated) else {
            return Ok(());
        };
        let own = self.cluster_id.get();
        if let Some(own) = own.filter(|own| !cluster.is_empty() && **own != cluster) {
            return Err(Error::invalid(format!(
                "the store has the cluster {cluster} as shard {shard}, but this is the cluster {own}. If this one was \
                 recovered, run `firn shards add` with its address on a node of shard 0; otherwise stop its nodes"
            )));
        }
        let call = MemberCall::Report {
            shard,
            cluster: None,
            members: members.clone(),
        };
        let reported = self.rpc.call_shard(CATALOG_SHARD, &call).await;
        if let Err(error) = &reported
            && error.code == Code::ConditionFailed
        {
            // Shard 0 found another cluster at the listed addresses. That may be this very cluster, if its members have
            // changed while the report was in flight.
            self.store.metadata_barrier().await?;
            if self.own_members()? != members {
                return Ok(());
            }
            self.agreement.evidence.lock().rival = Some(error.detail.clone());
        }
        reported.map(drop)
    }

    /// The ID of the cluster that has replaced this one, if the catalog lists another cluster at other addresses as
    /// this node's shard.
    fn superseded_by(&self, state: &ShardState) -> Result<Option<String>> {
        let shard = state.identity.shard;
        let (Some(own), Some(info)) = (self.cluster_id.get(), self.members.shard_info(shard)?)
        else {
            return Ok(None);
        };
        // A recovered (suspended) shard does not count as replaced. The catalog lists it only after `firn shards add`,
        // and it serves nothing until then anyway.
        let is_superseded = state.suspended.is_none()
            && !info.cluster.is_empty()
            && info.cluster != *own
            && are_apart(&info.members, &self.own_members()?);
        Ok(is_superseded.then_some(info.cluster))
    }

    /// The background task: a leader reports its addresses, and continues `add` and `remove`.
    pub(crate) async fn maintain_members(self: &Arc<Self>) -> Result<()> {
        let state = self.members.shard_state()?;
        let shard = state.identity.shard;
        let superseded = self.superseded_by(&state)?;
        self.agreement.evidence.lock().listed_cluster = superseded;
        if !self.members.shard_node()?.is_leader() {
            return Ok(());
        }
        let phase = self.members.shard_info(shard)?.map(|info| info.phase);
        match (state.is_retired, phase == Some(Phase::Removed)) {
            (true, true) => return Ok(()),
            (false, true) if self.members.is_lost(shard)? => {
                return self.committer.step(shard, Step::Evict).await.map(drop);
            }
            (false, true) => return self.committer.step(shard, Step::Retire).await.map(drop),
            (true, false) => {
                let (_, all) = self.current().await?;
                if all
                    .iter()
                    .any(|info| info.shard == shard && info.phase != Phase::Removed)
                {
                    let call = MemberCall::Retired { shard };
                    self.rpc.call_shard(CATALOG_SHARD, &call).await?;
                }
                return self.mark_removed(shard).await.map(drop);
            }
            (false, false) => {
                self.ask_for_relisting(shard).await?;
                self.report_members().await?;
            }
        }
        if state.suspended.is_some() {
            return Err(Error::invalid(format!(
                "shard {shard} was recovered, and serves nothing until `firn shards check --repair` has run"
            )));
        }
        if !state.is_catalog_shard() {
            return Ok(());
        }
        for info in self.members.shard_list()? {
            let has_copy = || self.rpc.link(info.shard, |link| link.catalog_version > 0);
            match info.phase {
                Phase::Joining if has_copy() => drop(self.activate(info.shard).await?),
                Phase::Removing => {
                    if let Err(error) = self.continue_removal(info).await {
                        tracing::warn!(%error, "a shard has not been removed");
                    }
                }
                _ => {}
            }
        }
        self.release_dropped_names().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_never_reused_and_live_shards_are_limited() {
        let mut all: Vec<ShardInfo> = Vec::new();
        for index in 0..MAX_SHARDS {
            all.push(reservation(&all, &format!("c{index}"), &[]).unwrap());
        }
        let number = |all: &[ShardInfo], cluster| reservation(all, cluster, &[]).map(|r| r.shard);
        assert_eq!(number(&all, "c4"), Ok(5), "a repeated reservation");
        assert_eq!(number(&all, "new").unwrap_err().code, Code::LimitExceeded);
        all[4].phase = Phase::Active;
        assert_eq!(number(&all, "c4").unwrap_err().code, Code::InvalidArgument);
        all[31].phase = Phase::Removed;
        assert_eq!(number(&all, "c31"), Ok(33));
    }
}
