//! Runs openraft's storage test suite on our log and state machine.

use std::io;
use std::path::Path;
use std::sync::Arc;

use firn_engine::Options;
use firn_io::Env;
use firn_io::clock::SystemClock;
use firn_io::exec::ThreadPool;
use firn_io::fs::mem::MemFs;
use firn_io::rng::SeededEntropy;
use futures_util::Stream;
use openraft::RaftLogReader as _;
use openraft::storage::RaftLogStorageExt as _;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{OptionalSend, RaftSnapshotBuilder, StorageError};

use crate::data_dir::DataDir;
use crate::log_store::{LogStore, LogStoreOptions};
use crate::machine::{LogLink, StateMachine};
use crate::raft::config::{RaftLogId, RaftSnapshotMeta, RaftStoredMembership, Types};
use crate::raft::config::{entry, raft_entry};
use crate::raft::election_backoff::ElectionBackoff;
use crate::raft::log::{RaftLog, io_error};
use crate::raft::machine::{RaftMachine, RaftSnapshot, raft_snapshot};
use crate::snapshot::Snapshot;
use crate::types::{Entry, LogId, Payload};

struct Builder;

/// Wraps the state machine so that its snapshots include their files. Normally those are created only for a transfer,
/// but the suite installs snapshots directly.
#[derive(Clone)]
struct WithFiles(RaftMachine);

impl WithFiles {
    async fn snapshot(&self) -> io::Result<RaftSnapshot> {
        let machine = &self.0.machine;
        let wanted = machine
            .purge_point()
            .and_then(|purge_point| purge_point.last);
        let snapshot = machine.snapshot_with(wanted).await.map_err(io_error)?;
        let meta = snapshot.meta.clone();
        raft_snapshot(&meta, Some(snapshot))
    }
}

impl RaftSnapshotBuilder<Types> for WithFiles {
    type SnapshotData = Option<Snapshot>;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        self.0.build_snapshot().await?;
        self.snapshot().await
    }
}

impl RaftStateMachine<Types> for WithFiles {
    type SnapshotData = Option<Snapshot>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<RaftLogId>, RaftStoredMembership)> {
        self.0.applied_state().await
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        self.0.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &RaftSnapshotMeta,
        snapshot: Option<Snapshot>,
    ) -> io::Result<()> {
        self.0.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        match self.0.get_current_snapshot().await? {
            Some(_) => Ok(Some(self.snapshot().await?)),
            None => Ok(None),
        }
    }
}

fn env(disk: &MemFs) -> Env {
    Env {
        fs: Arc::new(disk.clone()),
        clock: Arc::new(SystemClock::new()),
        entropy: Arc::new(SeededEntropy::new(1)),
        exec: Arc::new(ThreadPool::new(2)),
    }
}

impl StoreBuilder<Types, RaftLog, WithFiles> for Builder {
    async fn build(&self) -> Result<((), RaftLog, WithFiles), StorageError<Types>> {
        let disk = MemFs::new();
        let root = Path::new("/node");
        let env = env(&disk);
        let options = Options {
            memory_bytes: 8 << 20,
            ballast_bytes: 0,
            ..Options::default()
        };
        let data_dir =
            DataDir::open(Arc::clone(&env.fs), root, 1, &*env.entropy).expect("a fresh directory");
        let log_dir = data_dir.log_dir();
        let link = Arc::new(LogLink::default());
        let machine = StateMachine::open(env.clone(), data_dir, options, Arc::clone(&link), None);
        let machine = machine.expect("a fresh engine");
        let log_options = LogStoreOptions {
            segment_bytes: 64 << 10,
            ..LogStoreOptions::default()
        };
        let exec = Arc::clone(&env.exec);
        let election_backoff =
            Arc::new(ElectionBackoff::new(env.clone(), std::time::Duration::ZERO));
        let log = LogStore::open(env, &log_dir, 1, None, &log_options).expect("a fresh log");
        link.set_log(log.clone());
        let log = RaftLog::new(log, Arc::clone(&exec), election_backoff);
        let machine = RaftMachine {
            machine,
            log: log.clone(),
            compute: exec,
            inline_bytes: usize::MAX,
        };
        Ok(((), log, WithFiles(machine)))
    }
}

#[test]
fn the_storage_passes_the_openraft_suite() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    runtime.block_on(async {
        Suite::test_all(Builder).await.unwrap();
    });
}

#[tokio::test]
async fn a_backlog_is_loaded_in_small_parts() {
    let ((), mut log, _machine) = Builder.build().await.unwrap();
    let entry_at = |index: u64| Entry {
        id: LogId { term: 1, index },
        payload: match index % 50 {
            0 => Payload::Blank,
            _ => Payload::Command(vec![index as u8; 40_000].into()),
        },
    };
    let entries = (0..120).map(|index| raft_entry(entry_at(index)).unwrap());
    log.blocking_append(entries).await.unwrap();
    let backlog = log.try_get_log_entries(..).await.unwrap();
    assert_eq!(backlog.len(), 120);
    let mut ahead = Default::default();
    for (index, waiting) in backlog.into_iter().enumerate() {
        assert!(!matches!(entry(&waiting).payload, Payload::Command(bytes) if !bytes.is_empty()));
        let loaded = log.load(waiting, 119 - index, &mut ahead).await.unwrap();
        assert!(entry(&loaded) == entry_at(index as u64));
        assert!(ahead.len() < 60);
    }
    let replicated = log.limited_get_log_entries(1, 2).await.unwrap();
    assert!(entry(&replicated[0]) == entry_at(1));
}
