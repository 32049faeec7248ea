//! Periodic background tasks of a running server. They end when the server starts draining.

use std::sync::Arc;
use std::time::Duration;

use firn_service::Core;
use tokio::sync::watch;

use crate::drain::{Phase, reached};
use crate::http::HttpFrontend;
use crate::telemetry::history;

/// Spawns all periodic tasks.
pub(crate) fn spawn_all(frontend: &Arc<HttpFrontend>, phase: &watch::Receiver<Phase>) {
    tokio::spawn(collect_garbage(frontend.core.clone(), phase.clone()));
    tokio::spawn(expire_fields(frontend.core.clone(), phase.clone()));
    tokio::spawn(record_history(Arc::clone(frontend), phase.clone()));
}

/// Samples metrics for the console, and records changes of leader or membership as events.
async fn record_history(frontend: Arc<HttpFrontend>, mut phase: watch::Receiver<Phase>) {
    let (history, mut previous) = (&frontend.metrics.history, None);
    loop {
        tokio::select! {
            () = reached(&mut phase, Phase::Draining) => return,
            () = tokio::time::sleep(history::SAMPLE_INTERVAL) => {}
        }
        history.sample(&frontend.core.engine_stats());
        let Some(cluster) = &frontend.cluster else {
            continue;
        };
        let status = cluster.describe();
        let voters = status
            .members
            .iter()
            .filter(|member| member.role != "learner");
        let current = (status.leader, voters.count(), status.members.len());
        if previous.is_some_and(|previous| previous != current)
            || previous.is_none() && current.0.is_some()
        {
            let (leader, voters, members) = current;
            let member = status
                .members
                .iter()
                .find(|member| Some(member.node) == leader);
            let leader_text = match (leader, member) {
                (Some(node), Some(member)) => {
                    format!("the leader is node {node} at {}", member.peer)
                }
                (Some(node), None) => format!("the leader is node {node}"),
                (None, _) => "no leader".to_owned(),
            };
            let severity = if leader.is_some() { "info" } else { "warning" };
            let text = format!(
                "{leader_text}, term {}; {members} members, {voters} voters",
                status.term
            );
            history.record_event(severity, text);
        }
        previous = Some(current);
    }
}

/// Deletes expired hash fields.
async fn expire_fields(core: Core, mut phase: watch::Receiver<Phase>) {
    const INTERVAL: Duration = Duration::from_secs(1);
    let mut has_more = false;
    loop {
        let delay = if has_more { Duration::ZERO } else { INTERVAL };
        tokio::select! {
            () = reached(&mut phase, Phase::Draining) => return,
            () = tokio::time::sleep(delay) => {}
        }
        has_more = match core.expire_fields().await {
            Ok(has_more) => has_more,
            Err(error) => {
                tracing::debug!(%error, "cannot delete expired hash fields");
                false
            }
        };
    }
}

/// Garbage-collects unreachable collections and removes idle temporary checkpoints.
async fn collect_garbage(core: Core, mut phase: watch::Receiver<Phase>) {
    const MIN_PAUSE: Duration = Duration::from_secs(10);
    /// A pass visits every large collection. Pausing this many times as long keeps it below 5 % of one CPU.
    const PAUSE_FACTOR: u32 = 20;
    let mut pause = MIN_PAUSE;
    loop {
        tokio::select! {
            () = reached(&mut phase, Phase::Draining) => return,
            () = tokio::time::sleep(pause) => {}
        }
        let (gc_core, began) = (core.clone(), tokio::time::Instant::now());
        if let Err(error) = core.blocking(move || gc_core.collect_garbage()).await {
            tracing::debug!(%error, "garbage collection of collections failed");
        }
        pause = MIN_PAUSE.max(began.elapsed() * PAUSE_FACTOR);
        let task_core = core.clone();
        let remove = move || task_core.remove_idle_checkpoints();
        if let Err(error) = core.blocking(remove).await {
            tracing::warn!(%error, "cannot remove an idle temporary checkpoint");
        }
    }
}
