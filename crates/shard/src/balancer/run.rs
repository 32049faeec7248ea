//! Runs the balancer on the leader of the catalog shard, and reports its state.

use std::sync::Arc;
use std::time::Duration;

use firn_api::shards::{Balancer as BalancerBody, MoveJob};
use firn_common::BoxFuture;
use firn_common::tasks::join_all;
use firn_replica::shard::ShardId;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_store::access::Caller;
use firn_store::error::{Error, Result};
use tokio::time::{sleep, timeout};

use crate::balancer::Balancer;
use crate::balancer::plan::{Move, Shard, Thresholds, is_busy, plan};
use crate::balancer::state::{Activity, Balancing, Verdict};
use crate::balancer::survey::{Survey, SurveyCall};
use crate::catalog::balance::BalanceRow;
use crate::catalog::jobs::Reason;
use crate::members::list::Phase;
use crate::rpc::message::{Serve, call, kind};

/// The intervals for which the balancer waits after one of its jobs was cancelled.
const CANCELLED_INTERVALS: u32 = 30;
/// The intervals for which the balancer waits after one of its jobs has failed. Each further failure doubles the wait,
/// up to an hour by default.
const FAILED_INTERVALS: u32 = 7;
const MAX_DOUBLINGS: u32 = 9;
/// After this many intervals a paused job is given up, because another target may be ready.
const PAUSED_INTERVALS: u32 = 120;
/// How often per interval the balancer checks whether its job has ended.
const POLLS: u32 = 20;

/// Surveys count writes per minute.
const SECONDS_PER_MINUTE: u64 = 60;

call! {
    /// Asks for the balancer's state, after switching it on or off.
    pub(crate) struct BalancerCall {
        is_enabled: Option<bool>,
    }
    kind: kind::BALANCER,
    reply: Verdict,
    is_repeatable: true,
    is_change: |call| call.is_enabled.is_some(),
    needs_leader: true,
}

impl Serve for BalancerCall {
    type Server = Balancer;

    async fn serve(self, balancer: &Arc<Balancer>) -> Result<Self::Reply> {
        balancer.store.metadata_barrier().await?;

        if let Some(is_enabled) = self.is_enabled {
            balancer
                .catalog
                .update_balance_row(|row| row.is_off = !is_enabled)
                .await?;
            if is_enabled {
                balancer.balancing.lock().pause = None;
            } else {
                let stopped = balancer
                    .mover
                    .stop_balancer_jobs("the balancer was switched off");
                stopped.await.map_err(Error::after_commit)?;
            }
        }
        let row = balancer.catalog.balance_row()?.0;
        let jobs = balancer.catalog.described_jobs()?;
        // Use the last verdict only if the catalog is unchanged since: an older one may predate a new shard.
        let version = balancer.members.shard_state()?.catalog.number;
        let last = balancer.balancing.lock().verdict.clone();
        let last = last
            .filter(|(at, _)| *at == version)
            .map(|(_, verdict)| verdict);
        let looking = || {
            verdict(
                Activity::Counting,
                "it is asking the shards for their sizes",
            )
        };
        Ok(occupation(&row, &jobs).or(last).unwrap_or_else(looking))
    }
}

fn verdict(activity: Activity, detail: impl Into<String>) -> Verdict {
    let detail = detail.into();
    Verdict { activity, detail }
}

fn is_own(job: &MoveJob) -> bool {
    job.reason != Reason::Operator.name()
}

/// The state of a balancer that is off, or that has to wait for a job.
fn occupation(row: &BalanceRow, jobs: &[MoveJob]) -> Option<Verdict> {
    if row.is_off {
        return Some(verdict(Activity::Off, "`firn shards balance on` starts it"));
    }
    let job = jobs.iter().rfind(|job| !job.is_finished())?;
    let id = job.id;
    let from = job.from.unwrap_or_default();
    let to = job.to;
    Some(match &job.detail {
        _ if !is_own(job) => verdict(
            Activity::Yielding,
            format!("job {id} of an operator goes first"),
        ),
        Some(cause) => verdict(Activity::Blocked, format!("job {id} is paused: {cause}")),
        None => verdict(
            Activity::Moving,
            format!(
                "job {id} moves keys from shard {from} to shard {to}, to even out the {}",
                job.reason
            ),
        ),
    })
}

/// Why these surveys allow no decision, for example because a shard did not answer or is still counting.
fn impediment(surveys: &[(ShardId, Result<Survey>)]) -> Option<Verdict> {
    let reasons = surveys.iter().filter_map(|(shard, survey)| match survey {
        Err(error) => Some(verdict(
            Activity::Blocked,
            format!("the size of shard {shard} is unknown: {}", error.detail),
        )),
        Ok(survey) if survey.is_suspended => Some(verdict(
            Activity::Blocked,
            format!("shard {shard} is suspended until `firn shards check --repair` has run"),
        )),
        Ok(survey) if !survey.is_counted => Some(verdict(
            Activity::Counting,
            format!("shard {shard} is counting its keys"),
        )),
        Ok(survey) if survey.is_moving => Some(verdict(
            Activity::Yielding,
            format!("shard {shard} is finishing a move"),
        )),
        Ok(_) => None,
    });
    reasons.min_by_key(|verdict| verdict.activity != Activity::Blocked)
}

/// Explains why there is no move.
fn rest(shards: &[Shard<'_>], thresholds: Thresholds, obstacle: Option<String>) -> Verdict {
    let accepting = shards.iter().filter(|shard| shard.accepts);
    let smallest = accepting.map(Shard::bytes).min().unwrap_or(u64::MAX);
    let large = shards
        .iter()
        .find(|shard| thresholds.are_apart(shard.bytes(), smallest));
    let busy = shards
        .iter()
        .find(|shard| is_busy(shards, shard, thresholds.min_writes));
    let detail = match (obstacle, large, busy) {
        _ if shards.len() < 2 => "the store has one shard; `firn shards add` adds another".to_owned(),
        (Some(obstacle), ..) => return verdict(Activity::Blocked, obstacle),
        (_, Some(Shard { id, segments, .. }), _) => {
            if segments.iter().any(|s| s.is_stuck) {
                format!("shard {id} stays larger: it has a collection above shards.largest_move, or a damaged one")
            } else {
                format!("shard {id} stays larger: its single keys are too large to even out the sizes")
            }
        }
        (.., Some(Shard { id, .. })) => format!(
            "shard {id} takes over twice the writes of another; if that lasts, and the writes go to enough different \
             keys, some of those will move"
        ),
        _ => "the sizes differ by at most 20 % or shards.balance_difference, and no shard is overloaded".to_owned(),
    };
    verdict(Activity::Resting, detail)
}

impl Balancing {
    /// Pauses after a job of the balancer that has not succeeded.
    fn learn_from(&mut self, job: &MoveJob, now: Duration, interval: Duration) {
        if self.last_job.take() != Some(job.id) {
            return;
        }
        let id = job.id;
        let cause = job.detail.as_deref();
        let (intervals, detail) = match (&*job.state, cause) {
            ("failed", _) => {
                let intervals = FAILED_INTERVALS << self.failures.min(MAX_DOUBLINGS);
                self.failures += 1;
                (
                    intervals,
                    format!(
                        "job {id} has failed, and another follows later: {}",
                        cause.unwrap_or_default()
                    ),
                )
            }
            ("cancelled", None) => (
                CANCELLED_INTERVALS,
                format!(
                    "job {id} was cancelled, and another follows soon; `firn shards balance off` prevents that"
                ),
            ),
            _ => {
                self.failures = 0;
                return;
            }
        };
        self.pause = Some((now + interval * intervals, detail));
    }
}

impl Balancer {
    /// The background task: one round of the balancer, and the wait for the next.
    pub(crate) async fn balance(&self) -> Result<()> {
        let memory = &self.balancing;
        let interval = self.mover.move_options().balance.interval;
        let state = self.members.shard_state()?;
        let mut result = Ok(());
        if state.is_catalog_shard() && self.store.backend.is_leader() {
            let decided = match state.suspended {
                None => self.balance_once().await,
                Some(_) => Ok(verdict(
                    Activity::Blocked,
                    "shard 0 is suspended until `firn shards check --repair` has run",
                )),
            };
            result = decided
                .map(|verdict| memory.lock().verdict = Some((state.catalog.number, verdict)));
        } else {
            memory.lock().forget();
        }
        let job = memory.lock().last_job;
        let polls = if job.is_some() { POLLS } else { 1 };
        for _ in 0..polls {
            sleep(interval / polls).await;
            if job.is_some() && result.is_ok() && self.catalog.unfinished_jobs() == 0 {
                break;
            }
        }
        result
    }

    async fn balance_once(&self) -> Result<Verdict> {
        let memory = &self.balancing;
        let options = self.mover.move_options().balance;
        let (row, row_version) = self.catalog.balance_row()?;
        let jobs = self.catalog.described_jobs()?;
        let mut listed = self.members.shard_list()?;
        listed.retain(|info| info.phase == Phase::Active);
        // Survey the shards even while the balancer is off or has a job, so that their sizes stay known.
        let ask = async |shard| (shard, self.rpc.call_shard(shard, &SurveyCall {}).await);
        let surveys = join_all(listed.iter().map(|info| ask(info.shard))).await;
        self.redirect_drains(&surveys).await?;
        let now = self.store.clock().monotonic();
        self.follow_own_job(&jobs, now).await?;
        let pause = memory
            .lock()
            .pause
            .clone()
            .filter(|(until, _)| now < *until);
        let pause = pause.map(|(_, detail)| verdict(Activity::Blocked, detail));
        if let Some(verdict) = occupation(&row, &jobs)
            .or(pause)
            .or_else(|| impediment(&surveys))
        {
            memory.lock().busy_since.clear();
            return Ok(verdict);
        }
        let surveys = surveys
            .iter()
            .filter_map(|(id, survey)| Some((*id, survey.as_ref().ok()?)));
        let describe = |(id, survey): (ShardId, _)| describe_shard(id, survey, &row);
        let mut shards: Vec<Shard<'_>> = surveys.clone().map(describe).collect();
        let thresholds = Thresholds {
            min_difference: options.min_difference,
            min_writes: options.min_writes * SECONDS_PER_MINUTE,
            is_settling: memory.lock().is_settling,
        };
        mark_overloaded(
            &mut shards,
            &mut memory.lock(),
            now,
            options.load_window,
            thresholds,
        );
        let planned = plan(&shards, thresholds);
        memory.lock().is_settling = planned.iter().any(|job| job.reason == Reason::Size);
        if let Some(job) = planned {
            return self
                .start_own_job(&job, jobs.last().map(|job| job.id), row_version)
                .await;
        }
        // Report that a shard refuses keys only if the plan would otherwise move keys to it.
        let mut unhindered = shards.clone();
        unhindered
            .iter_mut()
            .for_each(|shard| shard.accepts = !row.drained.contains(&shard.id));
        let obstacle = surveys.clone().find_map(|(id, survey)| {
            let cause = survey.obstacle.as_ref()?;
            let is_needed = plan(&unhindered, thresholds)?.to == id;
            is_needed.then(|| format!("shard {id} takes no keys because {cause}"))
        });
        let is_settling = false;
        Ok(rest(
            &shards,
            Thresholds {
                is_settling,
                ..thresholds
            },
            obstacle,
        ))
    }

    /// Learns how the balancer's last job has ended, or ends it if it stays paused.
    async fn follow_own_job(&self, jobs: &[MoveJob], now: Duration) -> Result<()> {
        let memory = &self.balancing;
        let interval = self.mover.move_options().balance.interval;
        let Some(job) = jobs.iter().rfind(|job| is_own(job)) else {
            return Ok(());
        };
        let is_overdue = {
            let mut memory = memory.lock();
            if job.is_finished() {
                memory.learn_from(job, now, interval);
            } else {
                memory.last_job = Some(job.id);
            }
            memory.paused_since =
                (job.state == "paused").then(|| memory.paused_since.unwrap_or(now));
            memory
                .paused_since
                .is_some_and(|since| now >= since + interval * PAUSED_INTERVALS)
        };
        if is_overdue {
            self.mover
                .stop_balancer_jobs("it was paused for too long")
                .await
        } else {
            Ok(())
        }
    }

    async fn start_own_job(
        &self,
        job: &Move,
        last_job: Option<u64>,
        row_version: firn_engine::Condition,
    ) -> Result<Verdict> {
        let keys = (&*job.namespace, &job.span);
        let added = self.mover.add_balancer_job(
            keys,
            [job.from, job.to],
            job.reason,
            last_job,
            row_version,
        );
        let Some(id) = added.await? else {
            return Ok(verdict(Activity::Counting, "the catalog has just changed"));
        };
        tracing::info!(
            job = id,
            job.from,
            job.to,
            reason = job.reason.name(),
            "the balancer started a job"
        );
        let mut memory = self.balancing.lock();
        memory.last_job = Some(id);
        memory.busy_since.clear();
        Ok(verdict(
            Activity::Moving,
            format!("it has started job {id}"),
        ))
    }

    /// The balancer's state for a status. Only the switch is known if the catalog shard does not answer soon.
    pub(crate) async fn balancer_status(&self) -> BalancerBody {
        let asked = self
            .rpc
            .call_shard(CATALOG_SHARD, &BalancerCall { is_enabled: None });
        let detail = match timeout(self.members.request_timeout() / 4, asked).await {
            Ok(Ok(verdict)) => return body_of(verdict),
            Ok(Err(error)) => error.detail,
            Err(_) => "shard 0 does not answer".to_owned(),
        };
        let mut body = BalancerBody::default();
        body.enabled = self.catalog.balance_row().is_ok_and(|(row, _)| !row.is_off);
        body.state = "unknown".into();
        body.detail = detail;
        body
    }
}

fn describe_shard<'a>(id: ShardId, survey: &'a Survey, row: &BalanceRow) -> Shard<'a> {
    Shard {
        id,
        segments: survey.segments.iter().collect(),
        accepts: survey.obstacle.is_none() && !row.drained.contains(&id),
        is_overloaded: false,
    }
}

/// Marks the shards that have been busy for a whole `window` as overloaded, and restarts their windows.
fn mark_overloaded(
    shards: &mut [Shard<'_>],
    memory: &mut Balancing,
    now: Duration,
    window: Duration,
    thresholds: Thresholds,
) {
    let before = std::mem::take(&mut memory.busy_since);
    for at in 0..shards.len() {
        if is_busy(shards, &shards[at], thresholds.min_writes) {
            let since = before.get(&shards[at].id).copied().unwrap_or(now);
            shards[at].is_overloaded = now >= since + window;
            let since = if shards[at].is_overloaded { now } else { since };
            memory.busy_since.insert(shards[at].id, since);
        }
    }
}

fn body_of(verdict: Verdict) -> BalancerBody {
    let mut body = BalancerBody::default();
    body.enabled = verdict.activity != Activity::Off;
    body.state = String::from(match verdict.activity {
        Activity::Off => "off",
        Activity::Counting => "counting",
        Activity::Moving => "moving",
        Activity::Yielding | Activity::Blocked => "waiting",
        Activity::Resting => "resting",
    });
    body.detail = verdict.detail;
    body
}

impl Balancer {
    /// Switches the balancer on or off. Switching it off stops its job after the current piece.
    ///
    /// # Errors
    /// Permission denied; the store is not sharded; shard 0 is unavailable.
    pub fn set_balancing<'a>(
        &'a self,
        caller: &'a Caller,
        is_enabled: bool,
    ) -> BoxFuture<'a, Result<BalancerBody>> {
        Box::pin(async move {
            self.members.begin_shard_admin(caller).await?;
            let call = BalancerCall {
                is_enabled: Some(is_enabled),
            };
            let verdict = self.rpc.call_shard(CATALOG_SHARD, &call).await?;
            tracing::warn!(target: "audit", by = caller.name(), is_enabled, "switched the balancer");
            Ok(body_of(verdict))
        })
    }
}
