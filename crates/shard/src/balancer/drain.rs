//! Gives a drain the sizes and the health of the shards, and finds another target for a job whose target has failed.
//!
//! A drain gives the keys to the smallest shards, and divides a range where that evens out their sizes. It passes over
//! shards that are down or suspended, or whose disk or backups would pause a job. If that leaves none, its jobs wait.
//! Drained shards get keys only if there is no other shard.
//!
//! If a target has been down for `cluster.request_timeout`, or pauses a job for one of those reasons, the rest of the
//! job goes to the smallest healthy shard. The job keeps its number. Only if the target fails just as it is given a
//! piece does the drain have to wait for that target.

use std::collections::BTreeMap;
use std::sync::Arc;

use firn_api::code::Code;
use firn_common::tasks::join_all;
use firn_replica::shard::ShardId;
use firn_store::error::Result;
use tokio::time::timeout;

use crate::balancer::Balancer;
use crate::balancer::survey::{Survey, SurveyCall};
use crate::catalog::jobs::{Job, JobState, JobsCall, Order};
use crate::members::list::{Phase, unavailable};
use crate::mover::targets::Sizes;
use crate::rpc::message::Serve;

/// The answers of the active shards.
type Surveys = [(ShardId, Result<Survey>)];

impl Serve for JobsCall {
    type Server = Balancer;

    async fn serve(self, balancer: &Arc<Balancer>) -> Result<Self::Reply> {
        balancer.store.metadata_barrier().await?;
        let mover = &balancer.mover;
        match self {
            Self::List => mover.current_jobs(),
            Self::Move {
                namespace,
                span,
                to,
            } => mover.add_move(&namespace, &span, to).await,
            Self::Drain { shard } => balancer.start_drain(shard).await,
            Self::Cancel { id } => mover.cancel_job(id, None).await,
        }
    }
}

fn survey_of(surveys: &Surveys, shard: ShardId) -> Option<&Result<Survey>> {
    let found = surveys.iter().find(|(other, _)| *other == shard);
    found.map(|(_, survey)| survey)
}

/// The bytes that a job has yet to move, as far as the shards have reported them.
fn bytes_left(surveys: &Surveys, order: &Order) -> u64 {
    let is_source = |shard: ShardId| shard != order.to && order.from.is_none_or(|it| it == shard);
    let sources = surveys.iter().filter(|(shard, _)| is_source(*shard));
    let segments = sources.flat_map(|(_, survey)| survey.iter().flat_map(|it| &it.segments));
    let moving = segments.filter(|segment| {
        segment.namespace == order.namespace.name() && segment.span.overlaps(&order.span)
    });
    moving.map(|segment| segment.bytes).sum()
}

/// The shards that can take keys now, with the sizes that they will have after the operators' jobs.
fn healthy_sizes(surveys: &Surveys, jobs: &[Job]) -> BTreeMap<ShardId, u64> {
    let mut sizes = BTreeMap::new();
    for (shard, survey) in surveys {
        if let Ok(survey) = survey
            && !survey.is_suspended
            && survey.obstacle.is_none()
        {
            sizes.insert(*shard, survey.segments.iter().map(|it| it.bytes).sum());
        }
    }
    for job in jobs.iter().filter(|job| job.is_ordered()) {
        if let Some(bytes) = sizes.get_mut(&job.order.to) {
            *bytes += bytes_left(surveys, &job.order);
        }
    }
    sizes
}

impl Balancer {
    async fn start_drain(&self, shard: ShardId) -> Result<Vec<Job>> {
        let mut listed = self.members.shard_list()?;
        listed.retain(|info| info.phase == Phase::Active);
        let ask = async |shard| {
            let asked = self.rpc.call_shard(shard, &SurveyCall {});
            let answer = timeout(self.members.request_timeout() / 4, asked).await;
            let silent = |_| Err(unavailable(shard, "it does not answer"));
            (shard, answer.unwrap_or_else(silent))
        };
        let surveys = join_all(listed.iter().map(|info| ask(info.shard))).await;
        let mut sizes = Sizes {
            healthy: healthy_sizes(&surveys, &self.catalog.stored_jobs()?),
            leaving: BTreeMap::new(),
        };
        if let Some(Ok(survey)) = survey_of(&surveys, shard) {
            for segment in &survey.segments {
                let segments = sizes.leaving.entry(segment.namespace.clone()).or_default();
                segments.push((segment.span.clone(), segment.bytes));
            }
        }
        self.mover.add_drain(shard, &sizes).await
    }

    /// Redirects each drain job whose target is down, or has paused it, to the smallest healthy shard.
    pub(super) async fn redirect_drains(&self, surveys: &Surveys) -> Result<()> {
        let jobs = self.catalog.stored_jobs()?;
        let healthy = healthy_sizes(surveys, &jobs);
        let drained = self.catalog.balance_row()?.0.drained;
        let mut others = healthy.clone();
        others.retain(|shard, _| !drained.contains(shard));
        for job in jobs.iter().filter(|job| job.is_ordered()) {
            let old = job.order.to;
            let (Some(from), Some(survey)) = (job.order.from, survey_of(surveys, old)) else {
                continue;
            };
            // `no_leader` means a real outage here, because the survey has waited for longer than an election takes.
            let is_down = survey.as_ref().is_err_and(|it| it.code == Code::NoLeader);
            let has_paused = job.state == JobState::Paused && !healthy.contains_key(&old);
            if !is_down && !has_paused {
                continue;
            }
            let candidates = others.iter_mut().filter(|(shard, _)| **shard != from);
            let Some((&new, bytes)) = candidates.min_by_key(|(_, bytes)| **bytes) else {
                continue;
            };
            *bytes += bytes_left(surveys, &job.order);
            let detail = format!("shard {old} takes no keys, so the rest goes to shard {new}");
            let redirect = |job: &mut Job| {
                if !job.is_finished() && job.order.to == old {
                    job.order.to = new;
                    job.set_state(JobState::Queued, Some(detail.clone()));
                }
            };
            self.catalog.update_job(job.id, redirect).await?;
            tracing::warn!(job = job.id, "{detail}");
        }
        Ok(())
    }
}
