//! The liveness checker. It runs on a healed cluster, makes disks slow or stops a node, and requires:
//!
//! * While a quorum is healthy, every write through a healthy node succeeds within [`BOUND_TIMEOUTS`] election
//!   timeouts.
//! * Once the affected node is healthy again, a write through it succeeds within [`RECOVERY_TIME`].
//! * While all disks are slow, the leader changes at most [`MAX_LEADER_CHANGES`] times.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_io::rng::Rng;
use firn_replica::{NodeId, Replicator, Write};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, put};

/// The time that a write may take with all its retries, in election timeouts.
pub const BOUND_TIMEOUTS: u32 = 12;
/// The time in which a node must have caught up.
pub const RECOVERY_TIME: Duration = Duration::from_secs(10);
/// How often the leader may change while all disks are slow.
pub const MAX_LEADER_CHANGES: usize = 2;

/// The writes go on for at least this many election timeouts, and until they would have filled this many memtables.
const FAULT_TIMEOUTS: u32 = 4;
const MEMTABLES: usize = 5;
const WRITES_PER_MEMTABLE: usize = 4;
/// All disks are slow for this many election timeouts.
const ALL_SLOW_TIMEOUTS: u32 = 30;
/// After this many election timeouts, a node's measured disk delay must be back to normal, even after the slowest disk.
const FADING_TIMEOUTS: u32 = 50;
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// What is wrong with one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ailment {
    /// Each job of its disk takes up to ten election timeouts.
    SlowDisk,
    /// No job of its disk runs.
    StoppedDisk,
    /// Its process does not run.
    Frozen,
}

/// Retries a write through a node until it succeeds. Fails if that takes longer than `bound`.
async fn write_within(
    cluster: &Cluster,
    via: NodeId,
    write: &Write,
    bound: Duration,
) -> Result<(), String> {
    let begin = Instant::now();
    loop {
        let outcome = cluster.node(via).propose(write.clone()).await;
        if begin.elapsed() > bound {
            let statuses = cluster.statuses();
            return Err(format!(
                "no write through node {via} within {bound:?}: {outcome:?}, {statuses:?}"
            ));
        }
        if outcome.is_ok() {
            return Ok(());
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Waits until no node still measures its disk as slow because of earlier faults.
pub async fn wait_until_well(cluster: &Cluster) -> Result<(), String> {
    let election_timeout = cluster.settings.timing.election_max;
    let end = Instant::now() + election_timeout * FADING_TIMEOUTS;
    loop {
        let alive = cluster.alive().into_iter();
        let mut disks = alive.map(|id| (id, cluster.node(id).disk_health()));
        let Some((id, disk)) =
            disks.find(|(_, disk)| disk.is_sick || disk.delay > election_timeout / 2)
        else {
            return Ok(());
        };
        if Instant::now() > end {
            return Err(format!(
                "the disk of node {id} is well, but counts as {disk:?}"
            ));
        }
        sleep(election_timeout).await;
    }
}

fn slow_down(cluster: &Cluster, id: NodeId, max_delay: Duration) {
    let machine = &cluster.machines[&id];
    let max_delay_ms = max_delay.as_millis() as u64;
    machine.log_ms.store(max_delay_ms, Ordering::Relaxed);
    machine.work_ms.store(max_delay_ms, Ordering::Relaxed);
}

/// Injects `ailment` into one node, usually the leader, and checks that writes go on. Returns `false`, without a check,
/// if the other nodes could not take over.
pub async fn with_one_ill(
    cluster: &Cluster,
    ailment: Ailment,
    rng: &mut Rng,
) -> Result<bool, String> {
    let leader = cluster.wait_for_leader().await?;
    let voters = cluster.node(leader).status().voters();
    let mut well = cluster.alive();
    well.retain(|id| voters.contains(id));
    let ill = if rng.one_in(4) {
        well[rng.index(well.len())]
    } else {
        leader
    };
    well.retain(|id| *id != ill);
    if well.len() <= voters.len() / 2 {
        return Ok(false);
    }
    let election_timeout = cluster.settings.timing.election_max;
    match ailment {
        Ailment::SlowDisk => slow_down(cluster, ill, election_timeout * 10),
        Ailment::StoppedDisk => cluster.stop_disk(ill, Duration::from_secs(3600)),
        Ailment::Frozen => cluster.process(ill).expect("it is running").pause(),
    }
    let describe = |error| format!("{ailment:?} on node {ill}: {error}");
    let value = vec![b'p'; cluster.settings.memtable_bytes / WRITES_PER_MEMTABLE];
    let end = Instant::now() + election_timeout * FAULT_TIMEOUTS;
    let mut writes = 0;
    while writes < MEMTABLES * WRITES_PER_MEMTABLE || Instant::now() < end {
        let (via, write) = (well[writes % well.len()], put(b"progress", &value, None));
        let written = write_within(cluster, via, &write, election_timeout * BOUND_TIMEOUTS);
        written.await.map_err(describe)?;
        writes += 1;
        sleep(election_timeout / 8).await;
    }
    cluster.heal();
    let write = put(b"progress", b"again", None);
    let written = write_within(cluster, ill, &write, RECOVERY_TIME);
    written
        .await
        .map_err(|error| describe(format!("afterwards, {error}")))?;
    Ok(true)
}

/// Makes all disks equally slow under a steady load.
pub async fn with_all_slow(cluster: &Cluster) -> Result<(), String> {
    cluster.wait_for_leader().await?;
    let election_timeout = cluster.settings.timing.election_max;
    for id in cluster.alive() {
        slow_down(cluster, id, election_timeout * 2);
    }
    let mut leaders = BTreeSet::new();
    let end = Instant::now() + election_timeout * ALL_SLOW_TIMEOUTS;
    while Instant::now() < end {
        if let Some(leader) = cluster.leader() {
            let node = cluster.node(leader);
            leaders.insert((node.status().term, leader));
            // A write may time out on such disks.
            tokio::spawn(async move { node.propose(put(b"progress", b"slow", None)).await });
        }
        sleep(election_timeout / 2).await;
    }
    cluster.heal();
    if leaders.len() > MAX_LEADER_CHANGES + 1 {
        return Err(format!(
            "all disks are slow, and the leader keeps changing: {leaders:?}"
        ));
    }
    Ok(())
}
