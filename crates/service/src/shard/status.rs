//! Reports on a sharded store: its shards, the owner of a key, and the sizes of namespaces.

use std::collections::BTreeMap;

use firn_api::code::Code;
use firn_api::http::NamespaceBody;
use firn_api::shards::{ShardNode, ShardRange, ShardStatus, ShardSummary};
use firn_api::text::percent_encode;
use firn_replica::shard::{ShardId, StoreId};
use firn_replica::transport::BoxFuture;
use firn_replica::{NodeId, wire_struct};
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::error::{Error, Result};
use crate::limits;
use crate::redis::keyspace::MAX_WAIT;
use crate::service::{Core, Service};
use crate::shard::balancer::{Recount, Segment};
use crate::shard::call::unavailable;
use crate::shard::catalog::publish::serving;
use crate::shard::member::{Phase, ShardInfo, ShardMember};
use crate::shard::message::{Call, kind};
use crate::shard::route::Retry;
use crate::store::{find_namespace, is_system};

const PHASES: [(Phase, &str); 4] = [
    (Phase::Joining, "joining"),
    (Phase::Active, "active"),
    (Phase::Removing, "removing"),
    (Phase::Removed, "removed"),
];

/// The ID of a store as clients see it.
pub(crate) fn store_name(store: StoreId) -> String {
    format!("{store:016x}")
}

/// The phase with this name in [`ShardSummary::state`].
pub(crate) fn phase_named(name: &str) -> Option<Phase> {
    let found = PHASES.iter().find(|(_, known)| *known == name);
    found.map(|(phase, _)| *phase)
}

pub(crate) fn node_body(member: &ShardMember) -> ShardNode {
    let mut node = ShardNode::default();
    node.node = member.node;
    (node.address, node.http) = (member.address.clone(), member.http.clone());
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

/// Asks a shard about its data.
#[derive(Clone, Debug)]
pub(crate) struct StatusCall {
    /// Whether the reply lists the ranges, which the leader counts. Without them, any node answers.
    with_ranges: bool,
}
wire_struct!(StatusCall { with_ranges });

impl Call for StatusCall {
    const KIND: u8 = kind::STATUS;
    type Reply = Report;

    fn is_repeatable(&self) -> bool {
        true
    }

    fn needs_leader(&self) -> bool {
        self.with_ranges
    }

    fn serve(self, core: &Core) -> BoxFuture<'_, Result<Report>> {
        Box::pin(async move {
            if self.with_ranges || core.shard_node()?.leader_id().is_some() {
                core.read_barrier(false, None).await?;
            }
            let blocking = core.clone();
            core.blocking(move || report(&blocking, self.with_ranges))
                .await
        })
    }
}

/// Blocks.
fn report(core: &Core, with_ranges: bool) -> Result<Report> {
    let (segments, is_counted, view) = match with_ranges {
        true => {
            let (survey, view) = core.survey(Recount::All)?;
            (survey.segments, survey.is_counted, view)
        }
        false => (Vec::new(), false, core.shard_view()?),
    };
    let mut report = Report {
        leader: core.shard_node()?.leader_id(),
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
    let deadline = core.clock().monotonic() + MAX_WAIT;
    for namespace in view.db.stats().namespaces {
        report.disk_bytes += namespace.disk_bytes + namespace.memtable_bytes;
        if !is_system(&namespace.name) {
            let size = Size {
                keys: core.listed_keys(&namespace.name, deadline),
                disk_bytes: namespace.disk_bytes,
                memtable_bytes: namespace.memtable_bytes,
            };
            report.sizes.insert(namespace.name, size);
        }
    }
    Ok(report)
}

/// Asks a shard whether it owns a key. It answers `wrong_shard` if not.
#[derive(Clone, Debug)]
pub(crate) struct OwnsCall {
    namespace: String,
    key: Vec<u8>,
}
wire_struct!(OwnsCall { namespace, key });

impl Call for OwnsCall {
    const KIND: u8 = kind::OWNS;
    type Reply = ();

    fn is_repeatable(&self) -> bool {
        true
    }

    fn serve(self, core: &Core) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            core.read_barrier(false, None).await?;
            let (state, db) = (core.shard_state()?, core.engine());
            match find_namespace(&db, &self.namespace)? {
                Some(namespace) if state.owns(namespace.id(), &self.key) => Ok(()),
                _ => Err(Error::wrong_shard()),
            }
        })
    }
}

impl Core {
    /// The status of these shards.
    pub(crate) async fn status_of(&self, shards: &[ShardInfo]) -> Result<ShardStatus> {
        let listed = shards.iter().filter(|info| info.phase != Phase::Removed);
        let summaries = join_all(listed.map(|info| self.summarize(info)));
        let (summaries, jobs, balancer) =
            tokio::join!(biased; summaries, self.listed_jobs(), self.balancer_status());
        let mut status = ShardStatus::default();
        status.store = store_name(self.shard_state()?.identity.store);
        (status.shards, status.balancer) = (summaries, balancer);
        let drained = self.balance_row()?.0.drained;
        for summary in &mut status.shards {
            summary.drained = drained.contains(&summary.shard);
        }
        // The summary of the shard that cannot be asked says why.
        status.jobs = jobs.unwrap_or_default();
        Ok(status)
    }

    async fn summarize(&self, info: &ShardInfo) -> ShardSummary {
        let (mut summary, call) = (summary_of(info), StatusCall { with_ranges: true });
        let is_own = (self.shard_identity()).is_some_and(|own| own.shard == info.shard);
        // Without addresses, further tries are in vain.
        let answer = match info.members.is_empty() && !is_own {
            true => Ok((self.try_shard(info.shard, &call).await).map(|(_, report)| report)),
            false => {
                timeout(
                    self.shard_timeout() * 3 / 2,
                    self.call_shard(info.shard, &call),
                )
                .await
            }
        };
        let silent = |_| Err(unavailable(info.shard, "it does not answer"));
        let report = match answer.unwrap_or_else(silent) {
            Ok(report) => report,
            Err(error) => {
                summary.error = Some(error.detail);
                return summary;
            }
        };
        summary.writes_per_second = report.ranges.iter().map(|it| it.writes).sum::<u64>() / 60;
        for segment in report.ranges {
            let mut range = ShardRange::default();
            range.namespace = segment.namespace;
            range.start = percent_encode(&segment.span.start, true);
            range.end = segment.span.end.map(|end| percent_encode(&end, true));
            (range.approximate_keys, range.approximate_bytes) = (segment.keys, segment.bytes);
            summary.approximate_keys += segment.keys;
            summary.bytes += segment.bytes;
            summary.ranges.push(range);
        }
        if report.is_suspended {
            "suspended".clone_into(&mut summary.state);
        }
        (summary.leader, summary.counted) = (report.leader, report.is_counted);
        summary.disk_bytes = report.disk_bytes;
        (summary.intents, summary.catalog_version) = (report.intents, report.catalog_version);
        summary
    }

    /// Adds the sizes in the other shards to those in this one. The estimates leave out a shard that does not answer,
    /// so that namespaces can be listed while it is down.
    pub(crate) async fn add_sizes_of_shards(&self, list: &mut [NamespaceBody]) -> Result<()> {
        self.require_membership()?;
        let (own, all) = (self.shard_state()?.identity.shard, self.shard_list()?);
        let ask = async |shard| {
            let tries = async {
                let members = all.iter().filter(|info| info.shard == shard);
                for _ in members.flat_map(|info| &info.members) {
                    let call = StatusCall { with_ranges: false };
                    if let Ok((_, report)) = self.try_shard(shard, &call).await {
                        return Some(report);
                    }
                }
                None
            };
            timeout(self.shard_timeout() / 2, tries).await.ok()?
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
    }
}

impl Service {
    /// The shards of the store with their ranges and sizes, and the move jobs. A shard that is down is listed with the
    /// error.
    ///
    /// # Errors
    /// Permission denied; the store is not sharded.
    pub async fn shard_status(&self) -> Result<ShardStatus> {
        self.begin_shard_admin().await?;
        // Without a leader, this node's list of shards is still of use.
        if self.shard_node()?.leader_id().is_some()
            && let Err(error) = self.read_barrier(false, None).await
            && error.code != Code::NoLeader
        {
            return Err(error);
        }
        self.status_of(&self.shard_list()?).await
    }

    /// The shard that owns a key, whether the key exists or not.
    ///
    /// # Errors
    /// Permission denied; the store is not sharded; namespace not found; the owner is unavailable.
    pub async fn key_owner(&self, namespace: &str, key: &[u8]) -> Result<ShardId> {
        self.begin_shard_admin().await?;
        self.check_name(namespace)?;
        limits::key(self.limits(), key)?;
        let call = OwnsCall {
            namespace: namespace.to_owned(),
            key: key.to_vec(),
        };
        let mut retry = Retry::new(self);
        loop {
            let found = self.inner.store.namespace_to_write(namespace).await?;
            let confirmed = match self.owner_of(&*self.shard_state()?, &found, key) {
                Ok(shard) => self.call_shard(shard, &call).await.map(|()| shard),
                unknown => unknown,
            };
            match confirmed {
                Ok(shard) => return Ok(shard),
                Err(error) => retry.reroute(self, error).await?,
            }
        }
    }
}
