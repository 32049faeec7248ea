//! Periodic background tasks of a running server. They end when the server starts draining.

use std::sync::Arc;
use std::time::Duration;

use firn_service::Core;
use tokio::sync::watch;

use crate::drain::{Phase, reached};
use crate::http::Door;
use crate::pulse;

/// Spawns all periodic tasks.
pub(crate) fn begin(door: &Arc<Door>, phase: &watch::Receiver<Phase>) {
    tokio::spawn(sweep(door.core.clone(), phase.clone()));
    tokio::spawn(fade(door.core.clone(), phase.clone()));
    tokio::spawn(remember(Arc::clone(door), phase.clone()));
}

/// Samples metrics for the console, and records changes of leader or membership as events.
async fn remember(door: Arc<Door>, mut phase: watch::Receiver<Phase>) {
    let (pulse, mut known) = (&door.metrics.pulse, None);
    loop {
        tokio::select! {
            () = reached(&mut phase, Phase::Draining) => return,
            () = tokio::time::sleep(pulse::EVERY) => {}
        }
        pulse.sample(&door.core.figures());
        let Some(cluster) = &door.cluster else {
            continue;
        };
        let now = cluster.describe();
        let voters = now.members.iter().filter(|member| member.role != "learner");
        let seen = (now.leader, voters.count(), now.members.len());
        if known.is_some_and(|known| known != seen) || known.is_none() && seen.0.is_some() {
            let (leader, voters, members) = seen;
            let member = now
                .members
                .iter()
                .find(|member| Some(member.node) == leader);
            let leads = match (leader, member) {
                (Some(node), Some(member)) => {
                    format!("the leader is node {node} at {}", member.peer)
                }
                (Some(node), None) => format!("the leader is node {node}"),
                (None, _) => "no leader".to_owned(),
            };
            let severity = if leader.is_some() { "info" } else { "warning" };
            let text = format!(
                "{leads}, term {}; {members} members, {voters} voters",
                now.term
            );
            pulse.note_event(severity, text);
        }
        known = Some(seen);
    }
}

/// Deletes expired hash fields.
async fn fade(core: Core, mut phase: watch::Receiver<Phase>) {
    const INTERVAL: Duration = Duration::from_secs(1);
    let mut has_more = false;
    loop {
        let rest = if has_more { Duration::ZERO } else { INTERVAL };
        tokio::select! {
            () = reached(&mut phase, Phase::Draining) => return,
            () = tokio::time::sleep(rest) => {}
        }
        has_more = match core.fade().await {
            Ok(has_more) => has_more,
            Err(error) => {
                tracing::debug!(%error, "cannot delete expired hash fields");
                false
            }
        };
    }
}

/// Garbage-collects unreachable collections and removes stale checkpoint copies.
async fn sweep(core: Core, mut phase: watch::Receiver<Phase>) {
    const INTERVAL: Duration = Duration::from_secs(10);
    loop {
        tokio::select! {
            () = reached(&mut phase, Phase::Draining) => return,
            () = tokio::time::sleep(INTERVAL) => {}
        }
        let sweeper = core.clone();
        if let Err(error) = core.blocking(move || sweeper.sweep()).await {
            tracing::debug!(%error, "garbage collection of collections failed");
        }
        let keeper = core.clone();
        let forget = move || keeper.forget_copies(false);
        if let Err(error) = core.blocking(forget).await {
            tracing::debug!(%error, "cannot remove a stale checkpoint copy");
        }
    }
}
