//! Persistence and replication commands: `SAVE`, `BGSAVE`, `WAIT`, `WAITAOF`, `READONLY` and related ones.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::http::MemberReply;
use firn_common::tasks;
use firn_service::redis::blocking::{replica_wait_args, sync_wait_args};

use crate::commands::CommandResult;
use crate::host::Cluster;
use crate::parse::Args;
use crate::session::{SYNTAX, Session};
use crate::wait::{SessionResult, SessionWait};

pub(crate) fn readonly(s: &mut Session, _: Args<'_>) -> CommandResult {
    s.consistency.stale = true;
    s.out.ok();
    Ok(())
}

pub(crate) fn readwrite(s: &mut Session, _: Args<'_>) -> CommandResult {
    s.consistency.stale = false;
    s.out.ok();
    Ok(())
}

/// A lower bound on the number of other nodes that have this connection's writes on disk.
fn acked_replicas(s: &Session, cluster: &dyn Cluster) -> i64 {
    let status = cluster.describe();
    let voters = status.members.iter().filter(|m| m.role != "learner");
    let majority = voters.clone().count() / 2;
    let written = s.written().unwrap_or(0);
    let last = status.last_index.unwrap_or(0);
    let has_writes =
        |m: &&MemberReply| m.lag.is_some_and(|lag| last.saturating_sub(lag) >= written);
    let confirmed = voters
        .filter(|m| m.node != status.node)
        .filter(has_writes)
        .count();
    i64::try_from(confirmed.max(majority)).unwrap_or(i64::MAX)
}

pub(crate) fn wait(s: &mut Session, args: Args<'_>) -> SessionResult {
    let (replicas, ms) = replica_wait_args(args)?;
    // An acknowledged write is already on a quorum. If fewer replicas have it than the client asks for (a standalone
    // server has none), the client waits for its whole timeout, capped at one hour. As in Redis, `WAIT` does not block
    // inside a transaction.
    if replicas <= 0 || s.multi.is_in_exec {
        s.out.int(0);
        return Ok(());
    }
    const HOUR_MS: u64 = 3_600_000;
    let ms = if ms == 0 { HOUR_MS } else { ms.min(HOUR_MS) };
    let mut acked = 0;
    if let Some(cluster) = s.shared.cluster.clone() {
        acked = acked_replicas(s, &*cluster);
        if acked >= replicas {
            s.out.int(acked);
            return Ok(());
        }
    }
    let timeout = Duration::from_millis(ms);
    Err(SessionWait::Replicas { timeout, acked }.into())
}

pub(crate) fn waitaof(s: &mut Session, args: Args<'_>) -> CommandResult {
    sync_wait_args(args)?;
    s.service().sync_now()?;
    let cluster = s.shared.cluster.clone();
    let acked = cluster.map_or(0, |cluster| acked_replicas(s, &*cluster));
    s.out.array(2);
    s.out.int(1);
    s.out.int(acked);
    Ok(())
}

pub(crate) fn save(s: &mut Session, _: Args<'_>) -> CommandResult {
    let flushed = s.service().flush_now();
    s.shared.record_save(flushed.is_ok());
    flushed?;
    s.out.ok();
    Ok(())
}

pub(crate) fn bgsave(s: &mut Session, args: Args<'_>) -> CommandResult {
    if args.len() > 2 || args.len() == 2 && !args.get(1).eq_ignore_ascii_case(b"schedule") {
        return Err(SYNTAX);
    }
    let shared = Arc::clone(&s.shared);
    let service = s.service().clone();
    shared.running_saves.fetch_add(1, Ordering::Relaxed);
    tasks::spawn_blocking(move || {
        let flushed = service.flush_now();
        let flushed = flushed.inspect_err(|error| tracing::warn!(%error, "BGSAVE failed"));
        shared.record_save(flushed.is_ok());
        shared.running_saves.fetch_sub(1, Ordering::Release);
    });
    s.out.simple("Background saving started");
    Ok(())
}

pub(crate) fn bgrewriteaof(s: &mut Session, _: Args<'_>) -> CommandResult {
    s.out
        .simple("Background append only file rewriting started");
    Ok(())
}

pub(crate) fn lastsave(s: &mut Session, _: Args<'_>) -> CommandResult {
    let at = s.shared.last_save.load(Ordering::Relaxed);
    s.out.int(i64::try_from(at).unwrap_or(i64::MAX));
    Ok(())
}
