//! Offline operations on a node's directory: converting a standalone database into the first node of a cluster, and
//! forcing a surviving node into a single-node cluster.
//!
//! # Adopting a database
//!
//! The database's files stay in place. They become the state after entry 0.0, which bootstraps a single-node cluster.
//! The Raft log starts after that entry, so joining nodes receive a snapshot.
//!
//! 1. Open the database with its WAL, flush it and close it.
//! 2. Write HOME: the state is the directory itself and starts at entry 0.0.
//! 3. Open the database without its WAL, and write the log position, time and membership in one manifest edit. **From
//!    here on it is a node**, and the engine refuses to open it standalone.
//! 4. Rename the WAL directory to `wal.gone` and remove its segments. Other files in it are kept.
//! 5. Start the node, which creates its Raft log (see [`crate::node`]).
//!
//! After a crash before step 3, the directory is still a usable standalone database, and the next attempt starts over.
//! After step 3 only step 4 remains. Step 5 runs whenever there is no Raft log.
//!
//! # Recovering from quorum loss
//!
//! 1. [`recover`] appends a membership entry that makes this node the only member, in a term above any it has seen. A
//!    shard first gets the step that [suspends](Step::Suspend) it.
//! 2. It applies the whole log, including entries that never reached a quorum, because that log is the only remaining
//!    record of acknowledged writes. Entries that only other nodes had are lost, and this node cannot detect that.
//! 3. A last, blank entry leaves a [gap](crate::version_gap) for their versions.
//! 4. The log does not tell that, so it is purged. Joining nodes of any release get the gap with a snapshot, and every
//!    earlier watch is too old.
//!
//! After a crash, the caller must repeat the recovery before the node runs. The other nodes must never rejoin with
//! their old data.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use firn_engine::batch::BatchReader;
use firn_engine::filenames::{CURRENT, WAL_DIR};
use firn_engine::state_machine::apply::Change;
use firn_engine::version::edit::Applied;
use firn_engine::{Db, Options, SeqNo, WriteBatch};
use firn_io::Env;
use firn_io::clock::Clock;
use firn_io::stable_clock::StableClock;
use firn_io::wal::segment::is_log_file;

use crate::command::{Command, CommandBuilder, Write};
use crate::data_dir::{DataDir, RETIRED_WAL_DIR};
use crate::error::{Error, Result};
use crate::log_store::{LogStore, LogStoreOptions};
use crate::machine::{LogLink, RaftMetadata, StateMachine};
use crate::shard::{Causes, Step};
use crate::types::{Entry, LogId, Member, Membership, NodeId, Payload, Vote};
use crate::version_gap::{self, VersionGap};

/// The entry that bootstraps a cluster.
const FIRST: LogId = LogId { term: 0, index: 0 };
/// Bytes read from the log per batch.
const READ_BYTES: usize = 16 << 20;

fn single_node(node: NodeId, member: Member) -> Membership {
    Membership {
        voters: vec![[node].into()],
        nodes: [(node, member)].into(),
    }
}

/// Whether `root` is a standalone database, or one whose adoption is unfinished.
///
/// # Errors
/// The directory cannot be read.
pub fn is_adoptable(env: &Env, root: &Path) -> Result<bool> {
    let fs = &env.fs;
    Ok(fs.exists(&root.join(CURRENT))? && !fs.exists(&root.join("raft"))?)
}

/// Converts the database in `root` into node `node` of a single-node cluster that others can join. Returns `false` and
/// changes nothing if the directory is empty or already a node.
///
/// # Errors
/// The database is open elsewhere or damaged; an I/O error; the directory belongs to another node. An error leaves the
/// same state as a crash at that step, so the call can be retried.
pub fn adopt(
    env: &Env,
    root: &Path,
    node: NodeId,
    member: Member,
    options: &Options,
) -> Result<bool> {
    if !is_adoptable(env, root)? {
        return Ok(false);
    }
    DataDir::check_claim(&*env.fs, root)?;
    if !env.fs.exists(&root.join("HOME"))? {
        // This fails for a replica's database that has lost its HOME.
        let db = Db::open_with(env.clone(), root, options.clone())?;
        db.flush()?;
        db.close()?;
    }
    let mut data_dir = DataDir::open(Arc::clone(&env.fs), root, node, &*env.entropy)?;
    if data_dir.state_dir() != root {
        return Ok(false);
    }
    data_dir.begin_at(FIRST)?;
    let link: Arc<LogLink> = Arc::default();
    let open = || Db::open_external(env.clone(), root, options.clone(), Arc::clone(&link) as _);
    let (db, applier) = match open() {
        // The database was used standalone after an earlier attempt, so its WAL must be flushed again.
        Err(firn_engine::Error::InvalidArgument(_)) => {
            let db = Db::open_with(env.clone(), root, options.clone())?;
            db.flush()?;
            db.close()?;
            open()?
        }
        opened => opened?,
    };
    let first = Applied {
        term: FIRST.term,
        index: FIRST.index,
    };
    match applier.applied().0 {
        Some(at) if at == first => {}
        Some(at) => {
            let detail = format!(
                "{}: its state is at entry {}.{}, but its replicated log is missing",
                root.display(),
                at.term,
                at.index
            );
            return Err(Error::Failed(detail));
        }
        None => {
            let metadata = RaftMetadata {
                membership_id: Some(FIRST),
                membership: single_node(node, member),
            };
            // Cluster time continues from the server's time, which may be ahead of the wall clock.
            let clock = StableClock::resume(Arc::clone(&env.clock), &*env.fs, root);
            applier.apply(first, clock.unix_ms(), Some(metadata.encode()), &[])?;
            db.flush()?;
        }
    }
    db.close()?;
    drop((db, applier));
    let (wal, retired_wal) = (root.join(WAL_DIR), root.join(RETIRED_WAL_DIR));
    if env.fs.exists(&wal)? && !env.fs.exists(&retired_wal)? {
        env.fs.rename(&wal, &retired_wal)?;
        env.fs.sync_dir(root)?;
    }
    if env.fs.exists(&retired_wal)? {
        for entry in env.fs.list(&retired_wal)? {
            if !entry.is_dir && is_log_file(&entry.name) {
                env.fs.remove_file(&retired_wal.join(entry.name))?;
            }
        }
        // This fails harmlessly if the directory holds other files or is a symbolic link to another disk.
        let _ = env.fs.remove_dir(&retired_wal);
    }
    Ok(true)
}

/// The node's state before [`recover`] changed it.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// The last entry of the surviving log.
    pub last: Option<LogId>,
    /// The last entry that the node knew to be committed.
    pub committed: Option<LogId>,
    /// The cluster membership as of the end of the log.
    pub before: Membership,
    /// Whether the cluster is a shard, which is now suspended.
    pub is_shard: bool,
}

/// The membership after the whole log, and whether the cluster is then a shard.
fn state_after(log: &LogStore, machine: &StateMachine) -> Result<(Membership, bool)> {
    let (mut found, mut is_shard) = (machine.membership().1, machine.fence().is_sharded());
    let (purged, last) = log.bounds();
    let mut next = purged.map_or(0, |id| id.index + 1);
    while let Some(last) = last.filter(|last| next <= last.index) {
        let entries = log.entries(next, last.index + 1, READ_BYTES)?;
        let Some(end) = entries.last() else { break };
        next = end.id.index + 1;
        for entry in entries {
            match entry.payload {
                Payload::Membership(membership) => found = membership,
                Payload::Command(bytes) if Some(entry.id) > machine.applied() => {
                    is_shard = is_shard || begins_sharding(&bytes);
                }
                Payload::Command(_) | Payload::Blank => {}
            }
        }
    }
    Ok((found, is_shard))
}

fn begins_sharding(command: &[u8]) -> bool {
    let writes = Command::decode(command).and_then(|command| command.parse());
    writes.unwrap_or_default().iter().any(|write| {
        (write.parsed.change().err())
            .is_some_and(|write| matches!(write.step, Step::Enable { .. } | Step::Join { .. }))
    })
}

fn open_stopped(
    env: &Env,
    log_env: &Env,
    root: &Path,
    node: NodeId,
    options: &Options,
) -> Result<(StateMachine, LogStore)> {
    if !env.fs.exists(&root.join("HOME"))? {
        let detail = format!("{}: not the directory of a cluster node", root.display());
        return Err(Error::InvalidArgument(detail));
    }
    let data_dir = DataDir::open(Arc::clone(&env.fs), root, node, &*env.entropy)?;
    let machine = StateMachine::open(env.clone(), data_dir, options.clone(), Arc::default(), None)?;
    let log = machine.open_log(log_env.clone(), node, &LogStoreOptions::default())?;
    if machine.floor().is_some() && log.bounds().1.is_none() {
        return Err(Error::InvalidArgument(format!(
            "{}: this node has discarded its outdated data to make room for a snapshot, which has not arrived. Use \
             the directory of another node",
            root.display()
        )));
    }
    Ok((machine, log))
}

fn summarize(log: &LogStore, machine: &StateMachine) -> Result<Recovered> {
    let (before, is_shard) = state_after(log, machine)?;
    Ok(Recovered {
        last: log.bounds().1,
        committed: log.committed(),
        before,
        is_shard,
    })
}

/// What [`recover`] would find in the directory of a stopped node.
///
/// # Errors
/// As [`recover`].
pub fn inspect(env: &Env, root: &Path, node: NodeId, options: &Options) -> Result<Recovered> {
    let (machine, log) = open_stopped(env, env, root, node, options)?;
    let found = summarize(&log, &machine)?;
    machine.close(Duration::MAX)?;
    log.close()?;
    Ok(found)
}

/// Makes a stopped node the only member of its cluster. Writes that only other nodes had are lost, and those nodes must
/// not rejoin with their data. Repeating the call is harmless.
///
/// # Errors
/// The node is running; the directory is damaged, belongs to another node or is not a node's.
pub fn recover(
    env: &Env,
    log_env: &Env,
    root: &Path,
    node: NodeId,
    options: &Options,
) -> Result<Recovered> {
    let (machine, log) = open_stopped(env, log_env, root, node, options)?;
    let (last, vote) = (log.bounds().1, log.vote());
    let found = summarize(&log, &machine)?;
    let member = found.before.nodes.get(&node).cloned().unwrap_or_default();
    let term = vote.map_or(0, |vote| vote.term);
    let newest = last.max(machine.floor());
    let term = term.max(newest.map_or(0, |id| id.term)) + 1;
    let vote = Vote {
        term,
        node,
        committed: false,
    };
    let suspend = found.is_shard.then(|| {
        let (mut command, mut batch) = (CommandBuilder::new(machine.time_ms()), WriteBatch::new());
        command.add(&Write::step(&Step::Suspend, &Causes::new(), &mut batch));
        Payload::Command(command.finish())
    });
    let membership = Payload::Membership(single_node(node, member));
    let payloads = suspend.into_iter().chain([membership]);
    let indexes = last.map_or(0, |last| last.index + 1)..;
    let entries = indexes.zip(payloads).map(|(index, payload)| Entry {
        id: LogId { term, index },
        payload,
    });
    // The sync below reports any failure of these writes.
    log.save_vote(vote, Box::new(|_| {}))?;
    log.append(entries.collect(), Box::new(|_| {}))?;
    log.sync()?;
    apply_log(&log, &machine)?;
    let index = machine.applied().map_or(0, |id| id.index + 1);
    skip_lost_versions(env, &log, &machine, LogId { term, index })?;
    machine.close(Duration::MAX)?;
    log.close()?;
    Ok(found)
}

/// Applies and flushes all entries, whether or not they are committed.
fn apply_log(log: &LogStore, machine: &StateMachine) -> Result<()> {
    loop {
        let next = machine.applied().map_or(0, |id| id.index + 1);
        let entries = log.entries(next, u64::MAX, READ_BYTES)?;
        if entries.is_empty() {
            return Ok(());
        }
        for entry in &entries {
            machine.apply(entry)?;
        }
        machine.db().flush()?;
    }
}

/// Appends the blank entry `id` that skips the versions of lost writes, and then purges the log (steps 3 and 4 of a
/// recovery). `id` must follow the last entry, which must be applied.
fn skip_lost_versions(env: &Env, log: &LogStore, machine: &StateMachine, id: LogId) -> Result<()> {
    let payload = Payload::Blank;
    log.append(vec![Entry { id, payload }], Box::new(|_| {}))?;
    log.sync()?;
    let db = machine.db();
    let gap = VersionGap::after(db.last_seqno(), env.clock.unix_ms());
    let mut gaps = version_gap::recorded(&db)?;
    gaps.push(gap);
    let position = Applied {
        term: id.term,
        index: id.index,
    };
    machine.applier().apply_with(position, 0, None, |entry| {
        entry.skip_versions_to(gap.last_skipped);
        if let Some(namespace) = entry.namespace_id(version_gap::NAMESPACE) {
            let mut record = WriteBatch::new();
            record.put(namespace, version_gap::KEY, &version_gap::encode(&gaps))?;
            let batch = BatchReader::new(record.seal(SeqNo::ZERO))
                .map_err(|detail| firn_engine::Error::InvalidArgument(detail.into()))?;
            entry.apply(&Change::Write {
                requirements: &[],
                batch,
            })?;
        }
        Ok(())
    })?;
    db.flush()?;
    log.purge(id)?;
    Ok(log.sync()?)
}

/// Copies the contents of a stopped node, with its whole log applied, to `to` as a standalone database. Entries that
/// the node does not know to be committed may have been acknowledged too. The node must never run again afterwards.
/// Returns the cluster time of the last entry, in Unix milliseconds.
///
/// # Errors
/// The node is running; the directory is damaged; `to` exists.
pub fn salvage(env: &Env, root: &Path, node: NodeId, options: &Options, to: &Path) -> Result<u64> {
    let data_dir = DataDir::open(Arc::clone(&env.fs), root, node, &*env.entropy)?;
    let machine = StateMachine::open(env.clone(), data_dir, options.clone(), Arc::default(), None)?;
    let log = machine.open_log(env.clone(), node, &LogStoreOptions::default())?;
    apply_log(&log, &machine)?;
    machine.db().checkpoint(to)?;
    machine.close(Duration::MAX)?;
    log.close()?;
    Ok(machine.time_ms())
}

#[cfg(test)]
mod tests {
    use firn_engine::WriteOptions;
    use firn_io::clock::ManualClock;
    use firn_io::exec::ThreadPool;
    use firn_io::fs::Fs;
    use firn_io::fs::fault::{FaultFs, Verdict};
    use firn_io::fs::mem::{CrashMode, MemFs};
    use firn_io::rng::SeededEntropy;
    use parking_lot::Mutex;

    use super::*;

    const ROOT: &str = "/data";

    fn env(fs: Arc<dyn firn_io::fs::Fs>) -> Env {
        Env {
            fs,
            clock: Arc::new(ManualClock::new(1_800_000_000_000)),
            exec: Arc::new(ThreadPool::new(2)),
            entropy: Arc::new(SeededEntropy::new(7)),
        }
    }

    fn options() -> Options {
        Options {
            memory_bytes: 16 << 20,
            log_mapped: false,
            ..Options::default()
        }
    }

    fn member() -> Member {
        Member {
            address: "a:1".into(),
            ..Member::default()
        }
    }

    /// Creates a database with data both in SSTables and only in the WAL.
    fn fill(disk: &MemFs) {
        let db = Db::open_with(env(Arc::new(disk.clone())), ROOT, options()).unwrap();
        db.put(b"old", b"1").unwrap();
        db.flush().unwrap();
        let shop = db.create_namespace("shop").unwrap();
        let mut batch = firn_engine::WriteBatch::new();
        batch.put(&shop, b"new", b"2").unwrap();
        db.write(batch, &WriteOptions::sync()).unwrap();
        db.close().unwrap();
    }

    fn check(db: &Db) {
        assert_eq!(db.get(b"old").unwrap().as_deref(), Some(&b"1"[..]));
        let shop = db.namespace("shop").unwrap();
        let new = db.get_in(&shop, b"new").unwrap();
        assert_eq!(new.as_deref(), Some(&b"2"[..]));
    }

    /// Checks that node 1 is the only member at entry 0.0, has all data, and has a log that starts after that entry.
    fn check_node(disk: &MemFs) {
        let env = env(Arc::new(disk.clone()));
        let data_dir =
            DataDir::open(Arc::clone(&env.fs), Path::new(ROOT), 1, &*env.entropy).unwrap();
        let machine =
            StateMachine::open(env.clone(), data_dir, options(), Arc::default(), None).unwrap();
        assert_eq!(machine.applied(), Some(FIRST));
        assert_eq!(
            machine.membership(),
            (Some(FIRST), single_node(1, member()))
        );
        check(&machine.db());
        let log_options = LogStoreOptions {
            mapped: false,
            ..LogStoreOptions::default()
        };
        let log = machine.open_log(env, 1, &log_options).unwrap();
        assert_eq!(log.bounds(), (Some(FIRST), Some(FIRST)));
        machine.close(Duration::MAX).unwrap();
        log.close().unwrap();
    }

    #[test]
    fn a_database_becomes_a_node_once() {
        let disk = MemFs::new();
        fill(&disk);
        let env = env(Arc::new(disk.clone()));
        let root = Path::new(ROOT);
        assert!(adopt(&env, root, 1, member(), &options()).unwrap());
        assert!(!disk.exists(Path::new("/data/wal")).unwrap());
        assert!(!disk.exists(Path::new("/data/wal.gone")).unwrap());
        let refused = Db::open_with(env.clone(), ROOT, options()).unwrap_err();
        assert!(
            refused.to_string().contains("a node of a cluster"),
            "{refused}"
        );
        check_node(&disk);
        assert!(!adopt(&env, root, 1, member(), &options()).unwrap());
        check_node(&disk);
        // An empty directory has nothing to adopt.
        assert!(!adopt(&env, Path::new("/none"), 1, member(), &options()).unwrap());
    }

    /// Simulates a power loss before every operation of an adoption. Each crash image, whether a database, a node or in
    /// between, can be adopted without data loss.
    #[test]
    fn adoption_survives_power_loss_at_every_step() {
        let disk = MemFs::new();
        fill(&disk);
        let images = Arc::new(Mutex::new(Vec::new()));
        let fault = FaultFs::new(Arc::new(disk.clone()), 1);
        let (base_disk, seen) = (disk.clone(), Arc::clone(&images));
        fault.set_hook(Box::new(move |_, _| {
            let mut seen = seen.lock();
            for mode in [CrashMode::DropUnsynced, CrashMode::KeepAll, CrashMode::Torn] {
                let seed = seen.len() as u64;
                seen.push(base_disk.crash(seed, mode));
            }
            Verdict::Proceed
        }));
        let env_of_fault = env(Arc::new(fault));
        adopt(&env_of_fault, Path::new(ROOT), 1, member(), &options()).unwrap();
        images.lock().push(disk.crash(0, CrashMode::DropUnsynced));
        let (mut databases, mut nodes) = (0, 0);
        let images = images.lock();
        assert!(images.len() > 50, "{}", images.len());
        for (number, image) in images.iter().enumerate() {
            let env = env(Arc::new(image.clone()));
            // Use every second image as a standalone database first, if it still opens as one.
            if number % 2 == 0 {
                match Db::open_with(env.clone(), ROOT, options()) {
                    Ok(db) => {
                        databases += 1;
                        check(&db);
                        db.put(b"late", b"3").unwrap();
                        db.close().unwrap();
                    }
                    Err(error) => {
                        nodes += 1;
                        assert!(error.to_string().contains("a node of a cluster"), "{error}");
                    }
                }
            }
            adopt(&env, Path::new(ROOT), 1, member(), &options()).unwrap();
            check_node(image);
        }
        assert!(databases > 0 && nodes > 0, "{databases} {nodes}");
    }

    #[test]
    fn a_recovery_can_be_repeated_after_power_loss_at_every_step() {
        let disk = MemFs::new();
        let root = Path::new(ROOT);
        fill(&disk);
        adopt(&env(Arc::new(disk.clone())), root, 1, member(), &options()).unwrap();
        check_node(&disk);
        let images = Arc::new(Mutex::new(Vec::new()));
        let fault = FaultFs::new(Arc::new(disk.clone()), 1);
        let seen = Arc::clone(&images);
        fault.set_hook(Box::new(move |_, _| {
            let mut seen = seen.lock();
            let seed = seen.len() as u64;
            seen.push(disk.crash(seed, CrashMode::Torn));
            Verdict::Proceed
        }));
        let faulty = env(Arc::new(fault));
        recover(&faulty, &faulty, root, 1, &options()).unwrap();
        let images = std::mem::take(&mut *images.lock());
        assert!(images.len() > 20, "{}", images.len());
        for image in images {
            let env = env(Arc::new(image));
            recover(&env, &env, root, 1, &options()).unwrap();
            let (machine, log) = open_stopped(&env, &env, root, 1, &options()).unwrap();
            check(&machine.db());
            let gap = VersionGap::after(SeqNo(2), env.clock.unix_ms());
            assert!(machine.db().last_seqno() >= gap.last_skipped);
            assert_eq!(log.bounds(), (machine.applied(), machine.applied()));
            machine.close(Duration::MAX).unwrap();
            log.close().unwrap();
        }
    }

    #[test]
    fn a_recovered_node_is_the_only_member() {
        let disk = MemFs::new();
        let env = env(Arc::new(disk.clone()));
        let root = Path::new(ROOT);
        let refused = recover(&env, &env, root, 1, &options()).unwrap_err();
        assert!(refused.to_string().contains("cluster node"), "{refused}");
        fill(&disk);
        adopt(&env, root, 1, member(), &options()).unwrap();
        let found = recover(&env, &env, root, 1, &options()).unwrap();
        assert_eq!(found.last, Some(FIRST));
        let recovered_again = recover(&env, &env, root, 1, &options()).unwrap();
        let last = LogId { term: 1, index: 2 };
        assert_eq!(recovered_again.last, Some(last));
        assert_eq!(recovered_again.before, single_node(1, member()));
        let other = recover(&env, &env, root, 2, &options()).unwrap_err();
        assert!(other.to_string().contains("belongs to node 1"), "{other}");
    }
}
