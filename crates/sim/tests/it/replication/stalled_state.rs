//! Reads and watches while a node's state machine is stalled or replaced by a snapshot.

use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_engine::Error;
use firn_engine::key::SeqNo;
use firn_engine::watch::{Step, Watch, WatchOptions};
use firn_replica::{ReadLevel, Replicator};
use firn_sim::cluster::{Settings, put};
use tokio::time::sleep;

use crate::scenarios::{booted_with, fill, follower_of, simulate};

/// A follower's engine stalls on a flush, so committed entries remain unapplied there. When it takes the lead, reads
/// must wait for those entries.
#[test]
fn a_read_waits_until_committed_entries_are_applied() {
    simulate(async {
        let mut settings = Settings {
            request_timeout: Duration::from_secs(600),
            ..Settings::default()
        };
        // The flush ends before the node counts as sick.
        settings.timing.election_min = Duration::from_secs(20);
        settings.timing.election_max = Duration::from_secs(40);
        let (mut cluster, first_leader) = booted_with(51, 3, settings).await;
        let slow = follower_of(&cluster, first_leader);
        let (node, other) = (cluster.node(slow), cluster.node(first_leader));
        let work_ms = &cluster.machines[&slow].work_ms;
        work_ms.store(60_000, Ordering::Relaxed);
        fill(&cluster, first_leader, 200).await;
        other.transfer_leadership(slow).await.unwrap();
        sleep(Duration::from_millis(200)).await;
        let status = node.status();
        let applied = status.applied.unwrap().index;
        let committed = status.committed.unwrap().index;
        assert!(
            applied < committed,
            "the node applied all entries: {status:?}"
        );
        let key = (0..200).map(|n| format!("key{n:05}")).find(|key| {
            let has_key =
                |node: &firn_replica::Node| node.db().get(key.as_bytes()).unwrap().is_some();
            has_key(&other) && !has_key(&node)
        });
        let key = key.expect("a key that is committed and not applied by the leader");
        let start_read = |level| {
            let node = node.clone();
            tokio::spawn(async move { node.read_barrier(level).await })
        };
        let reads = [
            start_read(ReadLevel::Linearizable),
            start_read(ReadLevel::Lease),
        ];
        let point = other.read_barrier(ReadLevel::Linearizable).await.unwrap();
        assert!(point.index.unwrap() >= committed, "{point:?}");
        assert!(point.db.get(key.as_bytes()).unwrap().is_some());
        sleep(Duration::from_millis(200)).await;
        let waiting = reads.iter().filter(|read| !read.is_finished()).count();
        assert_eq!(
            node.status().applied.unwrap().index,
            applied,
            "the node applies no entries"
        );
        assert_eq!(waiting, 2, "a read that did not wait for what is committed");

        work_ms.store(1, Ordering::Relaxed);
        for read in reads {
            let point = read.await.unwrap().unwrap();
            assert!(point.index.unwrap() >= committed, "{point:?}");
            assert!(point.db.get(key.as_bytes()).unwrap().is_some());
        }
        cluster.settle().await.unwrap();
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

/// Consumes all changes that a watch has ready.
fn listen(watch: &mut Watch, next: &mut u64) -> Result<(), Error> {
    loop {
        match watch.step()? {
            Step::Batch(batch) => {
                for event in batch.events() {
                    assert_eq!(event.version.0, *next, "each version once, in order");
                    *next += 1;
                }
            }
            Step::Passed => {}
            Step::CaughtUp => return Ok(()),
        }
    }
}

/// A snapshot replaces a node's state while a watch is open. The watch ends without skipping a change, and resuming
/// from its position fails with `WatchTooOld`.
#[test]
fn a_watch_ends_where_a_snapshot_replaces_its_state() {
    simulate(async {
        let (mut cluster, leader) = booted_with(52, 3, Settings::default()).await;
        let absent_node = follower_of(&cluster, leader);
        fill(&cluster, leader, 20).await;
        cluster.settle().await.unwrap();
        let node = cluster.node(absent_node);
        let mut watch = node.db().watch(WatchOptions::from(SeqNo(1))).unwrap();
        let mut next = 1;
        listen(&mut watch, &mut next).unwrap();
        let resume_version = next;
        assert!(resume_version > 20, "{resume_version}");
        cluster.partition(&[absent_node].into());
        fill(&cluster, leader, 400).await;
        cluster.node(leader).snapshot().await.unwrap();
        sleep(Duration::from_secs(4)).await;
        let purged = cluster.node(leader).status().purged.unwrap().index;
        assert!(purged > node.status().last_index.unwrap(), "{purged}");
        listen(&mut watch, &mut next).unwrap();
        assert_eq!(next, resume_version, "the node is partitioned");
        cluster.settle().await.unwrap();
        assert!(
            node.status().purged.unwrap().index >= purged,
            "by a snapshot"
        );

        let ended = listen(&mut watch, &mut next).unwrap_err();
        assert!(matches!(ended, Error::Closed(_)), "{ended}");
        assert_eq!(next, resume_version, "no event is reported after the gap");
        match node.db().watch(WatchOptions::from(SeqNo(resume_version))) {
            Err(Error::WatchTooOld { wanted, oldest }) => {
                assert!(
                    wanted == resume_version && oldest >= resume_version + 400,
                    "{wanted} {oldest}"
                );
            }
            other => panic!("{other:?}"),
        }
        // A new watch from the current version works.
        let mut watch = node.db().watch(WatchOptions::default()).unwrap();
        next = watch.next_version().0;
        let begin = next;
        fill(&cluster, leader, 3).await;
        cluster.settle().await.unwrap();
        listen(&mut watch, &mut next).unwrap();
        assert!(next >= begin + 3, "from {begin} to {next}");
        assert_eq!(cluster.invariant_checker.violations(), Vec::<String>::new());
    });
}

/// The leader makes all nodes switch memtables after the same entries, so their blob files are identical. A node that
/// was away is then not sent the files that it already has.
#[test]
fn large_values_are_in_the_same_files_on_all_nodes() {
    simulate(async {
        let (mut cluster, leader) = booted_with(54, 3, Settings::default()).await;
        for n in 0..150_u32 {
            let value: Vec<u8> = (0..900).map(|i| (n * 31 + i * i % 251) as u8).collect();
            let write = put(format!("key{n:05}").as_bytes(), &value, None);
            cluster.node(leader).propose(write).await.unwrap();
        }
        cluster.settle().await.unwrap();
        let blobs = |id| {
            let disk = &cluster.machines[&id].disk;
            let mut files = disk.files();
            files.retain(|path| {
                let is_blob = path
                    .extension()
                    .is_some_and(|extension| extension == "blob");
                // Exclude the hard links in snapshots.
                is_blob
                    && path
                        .components()
                        .all(|part| part.as_os_str() != "snapshots")
            });
            let read = |path: std::path::PathBuf| {
                let bytes = disk.read_file(&path).unwrap();
                (path.file_name().unwrap().to_owned(), bytes)
            };
            files.into_iter().map(read).collect::<Vec<_>>()
        };
        let (leader_blobs, others) = (blobs(leader), [1, 2, 3].map(blobs));
        let is_common = |file| others.iter().all(|files| files.contains(file));
        let common = leader_blobs.iter().filter(|file| is_common(file)).count();
        assert!(
            common >= 5 && common * 4 >= leader_blobs.len() * 3,
            "{common} of {}",
            leader_blobs.len()
        );
    });
}
