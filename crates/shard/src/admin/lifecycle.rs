//! The requests that make a cluster a sharded store and back, and that add and remove shards.
//!
//! `add` has four steps, which alternate between the new cluster and the store: [`Admin::shard_candidate`],
//! [`Admin::invite_shard`], [`Admin::join_store`] and [`Admin::activate_shard`]. Each may be repeated. For a cluster
//! that already is a shard of the store, the same steps exchange the current addresses.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::shards::{Candidate, Invitation, ShardNode, ShardStatus};
use firn_common::BoxFuture;
use firn_common::tasks::join_all;
use firn_common::wire::Wire;
use firn_engine::{ScanOptions, SeqNo, formats};
use firn_replica::shard::rows::CATALOG_NAMESPACE;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{Causes, Identity, NamespaceKind, ShardId, Step};
use firn_replica::{Error as ReplicaError, Outcome};
use firn_store::access::{Caller, Right, USERS};
use firn_store::backend::read_error;
use firn_store::error::{Error, RETRY_LATER_MS, Result};
use firn_store::store::users::CHANGED;
use tokio::time::{sleep, timeout};

use crate::admin::Admin;
use crate::admin::status::{node_body, phase_named, summary_of};
use crate::catalog::balance::BALANCE;
use crate::catalog::members::{MemberCall, no_such_shard, put_shard};
use crate::catalog::publish::VersionCall;
use crate::catalog::rows::{FUNCTIONS, add_edit};
use crate::members::list::{Phase, ShardInfo, ShardMember, serving, store_name};
use crate::routing::part::Part;
use crate::rpc::message::UPGRADE_FOR_SHARDS;
use crate::rpc::transport::ShardPeer;

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long `remove` waits for the last transactions of a shard. Their records stay for 10 s or more.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(25);
/// How long `add` waits for the first copy of the catalog, which may be large.
const FIRST_COPY_TIMEOUT: Duration = Duration::from_secs(20);

fn members_of(nodes: &[ShardNode]) -> Vec<ShardMember> {
    let member = |node: &ShardNode| ShardMember {
        node: node.node,
        address: node.address.clone(),
        http: node.http.clone(),
    };
    nodes.iter().map(member).collect()
}

fn was_removed(shard: ShardId) -> Error {
    Error::invalid(format!(
        "shard {shard} was removed from the store, and numbers are never used again; start its nodes with new \
         directories, and add them as a new shard"
    ))
}

fn of_another_store(store: &str) -> Error {
    Error::invalid(format!(
        "the cluster is a shard of another store ({store}); add a new cluster without data. If the shards were \
         restored separately, restore them again into new directories, with the same restore.at"
    ))
}

impl Admin {
    fn require_cluster(&self) -> Result<()> {
        let detail = "only a cluster can be a shard, and this server is standalone; start it as a node of a cluster, \
                      which may have a single node";
        if self.store.is_node() {
            Ok(())
        } else {
            Err(Error::new(Code::Unsupported, detail))
        }
    }

    /// Raises the cluster's format version to that of shards, through its leader.
    async fn upgrade_for_shards(&self) -> Result<()> {
        let node = self.members.shard_node()?;
        let deadline = self.store.clock().monotonic() + self.members.request_timeout();
        while self.store.engine().format_level() < formats::SHARDED {
            let upgraded = match node.forward(vec![UPGRADE_FOR_SHARDS].into(), true).await? {
                None => self.upgrade_as_leader().await,
                Some(answer) => decode_upgrade(&answer),
            };
            match upgraded {
                Ok(()) => return self.store.read_barrier(false, None).await,
                Err(error)
                    if error.code == Code::NoLeader
                        && self.store.clock().monotonic() < deadline =>
                {
                    sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn upgrade_as_leader(&self) -> Result<()> {
        match self.members.shard_node()?.upgrade(formats::SHARDED).await {
            Err(ReplicaError::InvalidArgument(detail)) => {
                Err(Error::new(Code::Unsupported, detail))
            }
            upgraded => Ok(upgraded.map(drop)?),
        }
    }

    /// Serves a follower's [`UPGRADE_FOR_SHARDS`]. The answer is that byte and the result.
    pub fn answer_upgrade(&self) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(async move {
            let mut answer = vec![UPGRADE_FOR_SHARDS];
            self.upgrade_as_leader().await.put(&mut answer);
            answer
        })
    }

    /// Checks that this cluster has no keys and no functions, and returns the version at which that was so.
    async fn version_without_data(self: &Arc<Self>) -> Result<SeqNo> {
        self.store.read_barrier(false, None).await?;
        let admin = Arc::clone(self);
        self.store.blocking(move || {
            let db = admin.store.engine();
            let snapshot = db.snapshot();
            for namespace in db.namespaces() {
                let name = namespace.name();
                let what = match NamespaceKind::of(name) {
                    NamespaceKind::User => format!("keys in the namespace {name:?}"),
                    _ if name == FUNCTIONS => "Redis functions".to_owned(),
                    _ => continue,
                };
                let options = ScanOptions {
                    keys_only: true,
                    ..ScanOptions::all()
                };
                let mut scan = snapshot.scan(&namespace, options).map_err(read_error)?;
                while scan.next().map_err(read_error)? {
                    // The empty key in the namespace of functions is a change stamp, and not a function.
                    if name != FUNCTIONS || !scan.key().is_empty() {
                        return Err(Error::invalid(format!(
                            "the cluster has {what}, and only a cluster without data can become a shard; export and \
                             delete that data, or add a new cluster"
                        )));
                    }
                }
            }
            Ok(snapshot.seqno())
        })
        .await
    }

    /// The first step of `add`, on the new cluster: describes it. The caller checks the join secret, and sets the ID.
    ///
    /// # Errors
    /// The server is standalone; the cluster has data and is no shard; there is no leader.
    pub fn shard_candidate(self: &Arc<Self>) -> BoxFuture<'_, Result<Candidate>> {
        Box::pin(async move {
            self.require_cluster()?;
            self.store.read_barrier(false, None).await?;
            let mut candidate = Candidate::default();
            let identity = self.members.shard_identity();
            match identity {
                Some(identity) if self.store.is_retired() => {
                    return Err(was_removed(identity.shard));
                }
                Some(_) => {}
                None if self.members.shard_state().is_ok() => {
                    return Err(Error::invalid(
                        "the cluster was shard 0 of a store, and can only become that again; add a new cluster",
                    ));
                }
                None => drop(self.version_without_data().await?),
            }
            candidate.members = self.catalog.own_members()?.iter().map(node_body).collect();
            candidate.store = identity.map(|identity| store_name(identity.store));
            candidate.shard = identity.map(|identity| identity.shard);
            candidate.format_version = Some(self.store.engine().format_level());
            Ok(candidate)
        })
    }

    /// The third step of `add`, on the new cluster: makes it a shard. If it is that shard already, it learns the
    /// addresses of the others. The caller checks the join secret and the cluster's ID.
    ///
    /// # Errors
    /// The cluster has data, or is another shard; the invitation is malformed; there is no leader.
    pub fn join_store(self: &Arc<Self>, invitation: Invitation) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.require_cluster()?;
            let (identity, shards) = parse_invitation(&invitation)?;
            let deadline = self.store.clock().monotonic() + self.members.request_timeout();
            loop {
                self.store.read_barrier(false, None).await?;
                match self.members.shard_identity() {
                    Some(own) if own == identity => return self.learn_addresses(&shards).await,
                    Some(own) if own.store != identity.store => {
                        return Err(of_another_store(&store_name(own.store)));
                    }
                    Some(Identity { shard, .. }) => {
                        let detail = format!("the cluster is already shard {shard} of this store");
                        return Err(Error::invalid(detail));
                    }
                    None if identity.shard == CATALOG_SHARD => {
                        return Err(Error::invalid("a cluster cannot join a store as shard 0"));
                    }
                    None => {}
                }
                if self.try_join(identity, &shards).await? {
                    return Ok(());
                }
                if self.store.clock().monotonic() >= deadline {
                    let detail = "the new cluster keeps taking writes; stop its clients, and repeat the command";
                    return Err(Error::overloaded(detail, RETRY_LATER_MS));
                }
            }
        })
    }

    /// Proposes the `Join` step once. Returns `false` if another write came between the check for data and the step.
    async fn try_join(self: &Arc<Self>, identity: Identity, shards: &[ShardInfo]) -> Result<bool> {
        // Check for data before the upgrade of the format version, which cannot be undone.
        self.version_without_data().await?;
        self.upgrade_for_shards().await?;
        let mut part = Part::default();
        for name in [CATALOG_NAMESPACE, USERS] {
            self.store.ensure_system_namespace(name).await?;
        }
        for mut info in shards.iter().cloned() {
            // The shard serves clients only after it has copied a catalog in which it is active.
            if info.shard == identity.shard {
                info.phase = Phase::Joining;
            }
            put_shard(&mut part, &info);
        }
        // Write a random change stamp for the users. The first copy of the catalog then differs in this entry, which
        // makes every node load the store's users.
        let stamp = self.store.random().to_le_bytes();
        add_edit(&mut part, USERS, CHANGED, Some(&stamp));
        let mut batch = self.router.batch_of(&part).await?;
        let step = Step::Join {
            identity,
            at_version: self.version_without_data().await?,
        };
        let outcome = self
            .committer
            .propose_step(&step, &Causes::new(), &mut batch)
            .await?;
        Ok(matches!(outcome, Outcome::Written { .. }))
    }

    /// Writes the addresses of shard 0 to this shard's copy of the catalog. The next copy brings the rest.
    async fn learn_addresses(&self, shards: &[ShardInfo]) -> Result<()> {
        let state = self.members.shard_state()?;
        if state.is_retired {
            return Err(was_removed(state.identity.shard));
        }
        let first = shards.iter().find(|info| info.shard == CATALOG_SHARD);
        if let Some(first) = first.filter(|_| !state.is_catalog_shard()) {
            self.agreement
                .check_claimant(CATALOG_SHARD, &first.members)
                .await?;
            let update = |info: &mut ShardInfo| info.members.clone_from(&first.members);
            self.catalog.update_shard(CATALOG_SHARD, update).await?;
        }
        Ok(())
    }

    /// Waits until the reachable shards have the current catalog. The others copy it when they return.
    async fn copy_to_reachable(&self) -> Result<()> {
        let own = self.members.shard_identity();
        let (number, all) = self.catalog.current().await?;
        let is_own = |shard| own.is_some_and(|own| own.shard == shard);
        let is_reachable = |shard| self.rpc.link(shard, |link| link.is_reachable);
        let shards = serving(&all).filter(|shard| is_own(*shard) || is_reachable(*shard));
        join_all(shards.map(|shard| self.catalog.copy_to(shard, Some(number)))).await;
        Ok(())
    }

    /// Makes the nodes of a shard load the users now, so that they serve the next request. Others do so by themselves.
    async fn reload_users_of(&self, info: &ShardInfo) {
        let reload = async |member: &ShardMember| {
            let peer = ShardPeer {
                shard: info.shard,
                node: member.node,
                address: member.address.clone(),
            };
            let call = VersionCall {
                reloads_users: true,
            };
            let _ = timeout(
                self.members.request_timeout() / 2,
                self.rpc.call_node(&peer, &call),
            )
            .await;
        };
        join_all(info.members.iter().map(reload)).await;
    }
}

fn decode_upgrade(answer: &[u8]) -> Result<()> {
    let result = answer.strip_prefix(&[UPGRADE_FOR_SHARDS]);
    result.and_then(Wire::from_bytes).unwrap_or_else(|| {
        Err(Error::new(
            Code::Internal,
            "cannot decode the leader's reply",
        ))
    })
}

/// The status that a node of a removed shard can give. The other shards refuse its calls, and it closes its clients'
/// connections sooner than those calls would end.
fn status_without_reports(own: Identity, shards: &[ShardInfo]) -> ShardStatus {
    let mut status = ShardStatus::default();
    status.store = store_name(own.store);
    for info in shards.iter().filter(|info| info.phase != Phase::Removed) {
        let mut summary = summary_of(info);
        summary.error = Some("not asked, because this node has left the store".to_owned());
        status.shards.push(summary);
    }
    status
}

fn parse_invitation(invitation: &Invitation) -> Result<(Identity, Vec<ShardInfo>)> {
    let malformed = |what| Error::invalid(format!("the invitation {what}; use `firn shards add`"));
    let store = u64::from_str_radix(&invitation.store, 16);
    let store = store.map_err(|_| malformed("has no valid store ID"))?;
    let mut shards = Vec::new();
    for summary in &invitation.shards {
        shards.push(ShardInfo {
            shard: summary.shard,
            phase: phase_named(&summary.state).ok_or_else(|| malformed("has an unknown state"))?,
            cluster: String::new(),
            members: members_of(&summary.members),
            is_lost: false,
        });
    }
    let shard = invitation.shard;
    for needed in [CATALOG_SHARD, shard] {
        if !shards
            .iter()
            .any(|info| info.shard == needed && !info.members.is_empty())
        {
            return Err(malformed(
                "lacks the addresses of shard 0 or of the new shard",
            ));
        }
    }
    Ok((Identity { store, shard }, shards))
}

impl Admin {
    /// Makes this cluster shard 0 of a new store, and the owner of all keys. Raises its format version. Does nothing if
    /// the store is already sharded.
    ///
    /// # Errors
    /// Permission denied; the server is standalone; a member is down or runs an older build; there is no leader.
    pub fn enable_shards<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Result<ShardStatus>> {
        Box::pin(async move {
            caller.require_global(Right::Admin)?;
            self.require_cluster()?;
            self.store.read_barrier(false, None).await?;
            if !self.store.is_sharded() {
                self.upgrade_for_shards().await?;
                self.store
                    .ensure_system_namespace(CATALOG_NAMESPACE)
                    .await?;
                let mut part = Part::default();
                let first = ShardInfo {
                    shard: CATALOG_SHARD,
                    phase: Phase::Active,
                    cluster: String::new(),
                    members: self.catalog.own_members()?,
                    is_lost: false,
                };
                put_shard(&mut part, &first);
                // Delete the balancer's row, which may be left from an earlier time when the store was sharded.
                add_edit(&mut part, CATALOG_NAMESPACE, BALANCE.as_bytes(), None);
                let store = self.store.random();
                let mut batch = self.router.batch_of(&part).await?;
                // The step is refused only if the cluster has become a shard in the meantime.
                self.committer
                    .propose_step(&Step::Enable { store }, &Causes::new(), &mut batch)
                    .await?;
                tracing::warn!(target: "audit", by = caller.name(), "enabled shards");
                return self.shard_status(caller).await.map_err(Error::after_commit);
            }
            self.shard_status(caller).await
        })
    }

    /// Makes a store that has only shard 0 an ordinary cluster again. Does nothing if it already is one again.
    ///
    /// # Errors
    /// Permission denied; the store never was sharded, has other shards or needs a repair; there is no leader.
    pub fn disable_shards<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            caller.require_global(Right::Admin)?;
            let deadline = self.store.clock().monotonic() + self.members.request_timeout();
            loop {
                self.store.read_barrier(false, None).await?;
                let state = self.members.shard_state()?;
                if state.is_disabled {
                    return Ok(());
                }
                self.members.require_membership()?;
                let mut others = self.members.other_shards()?;
                others.push(state.identity.shard);
                if let Some(shard) = others.into_iter().find(|shard| *shard != CATALOG_SHARD) {
                    return Err(Error::invalid(format!(
                        "the store still has shard {shard}, and sharding ends only when shard 0 is the last; run `firn \
                         shards drain {shard} --wait` and `firn shards remove {shard}` first"
                    )));
                }
                let catalog_version = state.catalog.number;
                let outcome = self
                    .committer
                    .step(CATALOG_SHARD, Step::Disable { catalog_version });
                if let Outcome::Written { .. } = outcome.await? {
                    tracing::warn!(target: "audit", by = caller.name(), "disabled shards");
                    return Ok(());
                }
                if self.store.clock().monotonic() >= deadline {
                    return Err(Error::invalid(
                        "shard 0 does not own all keys, or a move or a write over several shards holds some; run `firn \
                         shards check --repair`, and repeat the command",
                    ));
                }
                sleep(RETRY_PAUSE).await;
            }
        })
    }

    /// The second step of `add`: reserves a number for a cluster, or stores the addresses of a known shard.
    ///
    /// # Errors
    /// Permission denied; the candidate cannot be added; the store has 32 shards; shard 0 is unavailable.
    pub fn invite_shard<'a>(
        &'a self,
        caller: &'a Caller,
        candidate: Candidate,
    ) -> BoxFuture<'a, Result<Invitation>> {
        Box::pin(async move {
            let own = self.members.begin_shard_admin(caller).await?;
            let store = store_name(own.store);
            let cluster = candidate.cluster.clone();
            let members = members_of(&candidate.members);
            let is_addressed = !members.is_empty() && members.iter().all(|m| !m.address.is_empty());
            if cluster.is_empty() || !is_addressed {
                let detail =
                    "the candidate lacks its cluster's ID or addresses; use `firn shards add`";
                return Err(Error::invalid(detail));
            }
            let own_version = self.store.engine().format_level();
            let newer_version = candidate.format_version.filter(|it| *it > own_version);
            if let Some(version) = newer_version.filter(|_| candidate.shard.is_none()) {
                return Err(Error::invalid(format!(
                    "the new cluster has format version {version} and the store has {own_version}, but all shards need \
                     the same: run `firn cluster upgrade` on the store first, once you will not roll it back"
                )));
            }
            let call = match (candidate.store, candidate.shard) {
                (None, None) => MemberCall::Reserve { cluster, members },
                (Some(other), _) if other != store => return Err(of_another_store(&other)),
                (Some(_), Some(CATALOG_SHARD)) if own.shard == CATALOG_SHARD => {
                    return Err(Error::invalid(
                        "that node belongs to shard 0 of this store; name a node of the new cluster",
                    ));
                }
                (Some(_), Some(CATALOG_SHARD)) => {
                    let update = |info: &mut ShardInfo| info.members.clone_from(&members);
                    self.catalog.update_shard(CATALOG_SHARD, update).await?;
                    MemberCall::Report {
                        shard: own.shard,
                        cluster: None,
                        members: self.catalog.own_members()?,
                    }
                }
                (Some(_), Some(shard)) => MemberCall::Report {
                    shard,
                    cluster: Some(cluster),
                    members,
                },
                _ => {
                    return Err(Error::invalid(
                        "the candidate needs both a store and a shard",
                    ));
                }
            };
            let info = self.rpc.call_shard(CATALOG_SHARD, &call).await?;
            if info.phase == Phase::Removed {
                return Err(was_removed(info.shard));
            }
            let (_, mut all) = self.catalog.current().await?;
            all.retain(|info| info.phase != Phase::Removed);
            // After a restore, shard 0's leader may not have stored its addresses yet.
            let local = match own.shard {
                CATALOG_SHARD => self.catalog.own_members()?,
                _ => self
                    .members
                    .shard_info(CATALOG_SHARD)?
                    .map_or_else(Vec::new, |info| info.members),
            };
            if let Some(first) = all.first_mut() {
                first.members = local;
            }
            let mut invitation = Invitation::default();
            invitation.store = store;
            invitation.cluster = candidate.cluster;
            invitation.shard = candidate.shard.unwrap_or(info.shard);
            invitation.shards = all.iter().map(summary_of).collect();
            Ok(invitation)
        })
    }

    /// The last step of `add`: waits until the shard has the catalog and is active.
    ///
    /// # Errors
    /// Permission denied; there is no such shard; it or shard 0 is unavailable.
    pub fn activate_shard<'a>(
        &'a self,
        caller: &'a Caller,
        shard: ShardId,
    ) -> BoxFuture<'a, Result<ShardStatus>> {
        Box::pin(async move {
            self.members.begin_shard_admin(caller).await?;
            self.catalog.catch_up().await?;
            match self.members.shard_info(shard)?.map(|info| info.phase) {
                None => return Err(no_such_shard(shard)),
                Some(Phase::Removed) => return Err(was_removed(shard)),
                Some(_) => {}
            }
            let deadline = self.store.clock().monotonic() + FIRST_COPY_TIMEOUT;
            while let Err(error) = self.catalog.copy_to(shard, None).await {
                let is_late =
                    self.store.clock().monotonic() >= deadline || self.store.is_draining();
                if error.code != Code::NoLeader || is_late {
                    let advice = "check that the shards reach each other's peer addresses, and repeat the command";
                    let detail = format!("{}; {advice}", error.detail);
                    return Err(Error { detail, ..error });
                }
                sleep(RETRY_PAUSE).await;
            }
            let call = MemberCall::Activate { shard };
            let info = self.rpc.call_shard(CATALOG_SHARD, &call).await?;
            if info.phase == Phase::Removed {
                return Err(was_removed(shard));
            }
            tracing::warn!(target: "audit", by = caller.name(), "added shard {shard}");
            self.announce_shard(caller, &info)
                .await
                .map_err(Error::after_commit)
        })
    }

    /// Waits until the new shard and all reachable shards have the catalog in which the new shard is active.
    async fn announce_shard(&self, caller: &Caller, info: &ShardInfo) -> Result<ShardStatus> {
        let (number, _) = self.catalog.current().await?;
        self.catalog.copy_to(info.shard, Some(number)).await?;
        self.copy_to_reachable().await?;
        self.reload_users_of(info).await;
        self.shard_status(caller).await
    }

    /// Removes a shard that owns no keys, after its last transactions have ended. Its nodes can then be stopped.
    ///
    /// # Errors
    /// Permission denied; the shard is shard 0, owns ranges or is the target of a job; it or shard 0 is unavailable.
    pub fn remove_shard<'a>(
        &'a self,
        caller: &'a Caller,
        shard: ShardId,
    ) -> BoxFuture<'a, Result<ShardStatus>> {
        Box::pin(async move {
            let own = self.members.begin_shard_admin(caller).await?;
            let deadline = self.store.clock().monotonic() + REMOVAL_TIMEOUT;
            let call = MemberCall::Remove { shard };
            let mut info = self.rpc.call_shard(CATALOG_SHARD, &call).await?;
            while info.phase != Phase::Removed {
                if self.store.clock().monotonic() >= deadline || self.store.is_draining() {
                    let detail = format!(
                        "shard {shard} still takes part in a transaction or a move; stop sending requests to its nodes. \
                         It is removed as soon as those have ended, which `firn shards status` shows"
                    );
                    return Err(Error::new(Code::OutcomeUnknown, detail));
                }
                sleep(RETRY_PAUSE).await;
                let row = self.follow_removal(shard).await;
                info = row.map_err(Error::after_commit)?;
            }
            tracing::warn!(target: "audit", by = caller.name(), "removed shard {shard}");
            let status = async {
                if own.shard == shard {
                    let (_, all) = self.catalog.current().await?;
                    return Ok(status_without_reports(own, &all));
                }
                self.copy_to_reachable().await?;
                let (_, all) = self.catalog.current().await?;
                self.status_of(&all).await
            };
            status.await.map_err(Error::after_commit)
        })
    }

    /// The row of a shard whose removal shard 0's leader continues.
    ///
    /// This reads the catalog instead of repeating the removal, because the node may belong to that very shard. Once a
    /// shard is removed, it may still read the catalog, but its requests for changes are refused.
    async fn follow_removal(&self, shard: ShardId) -> Result<ShardInfo> {
        let (_, all) = self.catalog.current().await?;
        let row = all.into_iter().find(|info| info.shard == shard);
        let info = row.ok_or_else(|| no_such_shard(shard))?;
        if info.phase != Phase::Active {
            return Ok(info);
        }
        // The shard has refused meanwhile. Ask again, to learn the reason.
        let call = MemberCall::Remove { shard };
        self.rpc.call_shard(CATALOG_SHARD, &call).await
    }
}
