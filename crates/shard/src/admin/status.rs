//! Reports on a sharded store: its shards, the owner of a key, and the sizes of namespaces.

use std::collections::BTreeMap;
use std::sync::Arc;

use firn_api::code::Code;
use firn_api::http::NamespaceBody;
use firn_api::shards::{ShardNode, ShardRange, ShardStatus, ShardSummary};
use firn_api::text::percent_encode;
use firn_common::tasks::join_all;
use firn_common::{BoxFuture, wire_struct};
use firn_kv::state::keyspace::MAX_WAIT;
use firn_replica::NodeId;
use firn_replica::shard::ShardId;
use firn_store::access::Caller;
use firn_store::backend::{find_namespace, is_system};
use firn_store::error::{Error, Result};
use firn_store::limits;
use tokio::time::timeout;

use crate::admin::Admin;
use crate::balancer::plan::Segment;
use crate::balancer::survey::Recount;
use crate::members::list::{Phase, ShardInfo, ShardMember, serving, store_name, unavailable};
use crate::routing::owners::Retry;
use crate::rpc::message::{Serve, call, kind};

const PHASES: [(Phase, &str); 4] = [
    (Phase::Joining, "joining"),
    (Phase::Active, "active"),
    (Phase::Removing, "removing"),
    (Phase::Removed, "removed"),
];

/// Surveys count writes per minute.
const SECONDS_PER_MINUTE: u64 = 60;

/// The phase with this name in [`ShardSummary::state`].
pub(crate) fn phase_named(name: &str) -> Option<Phase> {
    let found = PHASES.iter().find(|(_, known)| *known == name);
    found.map(|(phase, _)| *phase)
}

pub(crate) fn node_body(member: &ShardMember) -> ShardNode {
    let mut node = ShardNode::default();
    node.node = member.node;
    node.address = member.address.clone();
    node.http = member.http.clone();
    node
}

/// What the catalog says about a shard.
pub(crate) fn summary_of(info: &ShardInfo) -> ShardSummary {
    let mut summary = ShardSummary::default();
    let phase = PHASES.iter().find(|(phase, _)| *phase == info.phase);
    summary.shard = info.shard;
    summary.state = phase.map_or("", |(_, name)| name).to_owned();
    summary.members = info.members.iter().map(node_body).collect();
    summary
}

/// The size of a namespace in one shard.
#[derive(Debug)]
pub(crate) struct Size {
    keys: u64,
    disk_bytes: u64,
    memtable_bytes: u64,
}
wire_struct!(Size {
    keys,
    disk_bytes,
    memtable_bytes
});

#[derive(Debug)]
pub(crate) struct Report {
    leader: Option<NodeId>,
    /// The owned ranges, each as one segment.
    ranges: Vec<Segment>,
    is_counted: bool,
    is_suspended: bool,
    /// The sizes of the users' namespaces.
    sizes: BTreeMap<String, Size>,
    disk_bytes: u64,
    intents: u64,
    catalog_version: u64,
}
wire_struct!(Report {
    leader,
    ranges,
    is_counted,
    is_suspended,
    sizes,
    disk_bytes,
    intents,
    catalog_version
});

call! {
    /// Asks a shard about its data.
    pub(crate) struct StatusCall {
        /// Whether the reply lists the ranges, which the leader counts. Without them, any node answers.
        with_ranges: bool,
    }
    kind: kind::STATUS,
    reply: Report,
    is_repeatable: true,
    needs_leader: |call| call.with_ranges,
}

impl Serve for StatusCall {
    type Server = Admin;

    async fn serve(self, admin: &Arc<Admin>) -> Result<Self::Reply> {
        if self.with_ranges || admin.members.shard_node()?.leader_id().is_some() {
            admin.store.metadata_barrier().await?;
        }
        let blocking = admin.clone();
        admin
            .store
            .blocking(move || report(&blocking, self.with_ranges))
            .await
    }
}

/// Collects this shard's report. Blocks.
fn report(admin: &Admin, with_ranges: bool) -> Result<Report> {
    let (segments, is_counted, view) = if with_ranges {
        let (survey, view) = admin.balancer.survey(Recount::All)?;
        (survey.segments, survey.is_counted, view)
    } else {
        (Vec::new(), false, admin.members.shard_view()?)
    };
    let mut report = Report {
        leader: admin.members.shard_node()?.leader_id(),
        ranges: segments,
        is_counted,
        is_suspended: view.state.suspended.is_some(),
        sizes: BTreeMap::new(),
        disk_bytes: 0,
        intents: view.state.intents.len() as u64,
        catalog_version: view.state.catalog.number,
    };
    report.ranges.dedup_by(|next, range| {
        let is_adjacent = range.precedes(next);
        if is_adjacent {
            range.span.end = next.span.end.take();
            range.keys += next.keys;
            range.bytes += next.bytes;
            range.writes += next.writes;
        }
        is_adjacent
    });
    let deadline = admin.store.clock().monotonic() + MAX_WAIT;
    for namespace in view.db.stats().namespaces {
        report.disk_bytes += namespace.disk_bytes + namespace.memtable_bytes;
        if !is_system(&namespace.name) {
            let size = Size {
                keys: admin.kv.listed_keys(&namespace.name, deadline),
                disk_bytes: namespace.disk_bytes,
                memtable_bytes: namespace.memtable_bytes,
            };
            report.sizes.insert(namespace.name, size);
        }
    }
    Ok(report)
}

call! {
    /// Asks a shard whether it owns a key. It answers `wrong_shard` if not.
    pub(crate) struct OwnsCall {
        namespace: String,
        key: Vec<u8>,
    }
    kind: kind::OWNS,
    reply: (),
    is_repeatable: true,
}

impl Serve for OwnsCall {
    type Server = Admin;

    async fn serve(self, admin: &Arc<Admin>) -> Result<Self::Reply> {
        admin.store.metadata_barrier().await?;
        let state = admin.members.shard_state()?;
        let db = admin.store.engine();
        match find_namespace(&db, &self.namespace)? {
            Some(namespace) if state.owns(namespace.id(), &self.key) => Ok(()),
            _ => Err(Error::wrong_shard()),
        }
    }
}

impl Admin {
    /// The status of these shards.
    pub(crate) async fn status_of(&self, shards: &[ShardInfo]) -> Result<ShardStatus> {
        let listed = shards.iter().filter(|info| info.phase != Phase::Removed);
        let summaries = join_all(listed.map(|info| self.summarize(info)));
        let jobs = self.catalog.listed_jobs();
        let balancer = self.balancer.balancer_status();
        let (summaries, jobs, balancer) = tokio::join!(biased; summaries, jobs, balancer);
        let mut status = ShardStatus::default();
        status.store = store_name(self.members.shard_state()?.identity.store);
        status.shards = summaries;
        status.balancer = balancer;
        let drained = self.catalog.balance_row()?.0.drained;
        for summary in &mut status.shards {
            summary.drained = drained.contains(&summary.shard);
        }
        // If the jobs cannot be listed, show none. The summary of the unreachable shard has the error.
        status.jobs = jobs.unwrap_or_default();
        Ok(status)
    }

    async fn summarize(&self, info: &ShardInfo) -> ShardSummary {
        let mut summary = summary_of(info);
        let call = StatusCall { with_ranges: true };
        let is_own = self
            .members
            .shard_identity()
            .is_some_and(|own| own.shard == info.shard);
        // The catalog has no address of this shard, so try only once.
        let answer = if info.members.is_empty() && !is_own {
            Ok(self
                .rpc
                .try_shard(info.shard, &call)
                .await
                .map(|(_, report)| report))
        } else {
            timeout(
                self.members.request_timeout() * 3 / 2,
                self.rpc.call_shard(info.shard, &call),
            )
            .await
        };
        let silent = |_| Err(unavailable(info.shard, "it does not answer"));
        let report = match answer.unwrap_or_else(silent) {
            Ok(report) => report,
            Err(error) => {
                summary.error = Some(error.detail);
                return summary;
            }
        };
        summary.writes_per_second =
            report.ranges.iter().map(|it| it.writes).sum::<u64>() / SECONDS_PER_MINUTE;
        for segment in report.ranges {
            let mut range = ShardRange::default();
            range.namespace = segment.namespace;
            range.start = percent_encode(&segment.span.start, true);
            range.end = segment.span.end.map(|end| percent_encode(&end, true));
            range.approximate_keys = segment.keys;
            range.approximate_bytes = segment.bytes;
            summary.approximate_keys += segment.keys;
            summary.bytes += segment.bytes;
            summary.ranges.push(range);
        }
        if report.is_suspended {
            "suspended".clone_into(&mut summary.state);
        }
        summary.leader = report.leader;
        summary.counted = report.is_counted;
        summary.disk_bytes = report.disk_bytes;
        summary.intents = report.intents;
        summary.catalog_version = report.catalog_version;
        summary
    }

    /// Adds the sizes in the other shards to those in this one. The estimates leave out a shard that does not answer,
    /// so that namespaces can be listed while it is down.
    pub fn add_sizes_of_shards<'a>(
        &'a self,
        list: &'a mut [NamespaceBody],
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.members.require_membership()?;
            let own = self.members.shard_state()?.identity.shard;
            let all = self.members.shard_list()?;
            let ask = async |shard| {
                let tries = async {
                    let members = all.iter().filter(|info| info.shard == shard);
                    for _ in members.flat_map(|info| &info.members) {
                        let call = StatusCall { with_ranges: false };
                        if let Ok((_, report)) = self.rpc.try_shard(shard, &call).await {
                            return Some(report);
                        }
                    }
                    None
                };
                timeout(self.members.request_timeout() / 2, tries)
                    .await
                    .ok()?
            };
            let others = serving(&all).filter(|shard| *shard != own);
            for report in join_all(others.map(ask)).await.into_iter().flatten() {
                for body in list.iter_mut() {
                    if let Some(size) = report.sizes.get(&body.name) {
                        body.approximate_keys += size.keys;
                        body.disk_bytes += size.disk_bytes;
                        body.memtable_bytes += size.memtable_bytes;
                    }
                }
            }
            Ok(())
        })
    }

    /// The shards of the store with their ranges and sizes, and the move jobs. A shard that is down is listed with the
    /// error.
    ///
    /// # Errors
    /// Permission denied; the store is not sharded.
    pub fn shard_status<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Result<ShardStatus>> {
        Box::pin(async move {
            self.members.begin_shard_admin(caller).await?;
            // Without a leader, this node's list of shards is still of use.
            if self.members.shard_node()?.leader_id().is_some()
                && let Err(error) = self.store.metadata_barrier().await
                && error.code != Code::NoLeader
            {
                return Err(error);
            }
            self.status_of(&self.members.shard_list()?).await
        })
    }

    /// The shard that owns a key, whether the key exists or not.
    ///
    /// # Errors
    /// Permission denied; the store is not sharded; namespace not found; the owner is unavailable.
    pub fn key_owner<'a>(
        &'a self,
        caller: &'a Caller,
        namespace: &'a str,
        key: &'a [u8],
    ) -> BoxFuture<'a, Result<ShardId>> {
        Box::pin(async move {
            self.members.begin_shard_admin(caller).await?;
            self.store.check_name(namespace)?;
            limits::key(self.store.limits(), key)?;
            let call = OwnsCall {
                namespace: namespace.to_owned(),
                key: key.to_vec(),
            };
            let mut retry = Retry::new(&self.router);
            loop {
                let found = self.store.backend.namespace_to_write(namespace).await?;
                let confirmed =
                    match self
                        .router
                        .owner_of(&*self.members.shard_state()?, &found, key)
                    {
                        Ok(shard) => self.rpc.call_shard(shard, &call).await.map(|()| shard),
                        unknown => unknown,
                    };
                match confirmed {
                    Ok(shard) => return Ok(shard),
                    Err(error) => retry.reroute(&self.router, error).await?,
                }
            }
        })
    }
}
