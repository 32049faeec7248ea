//! Server-wide state of Lua scripts: the cache of sources, and the scripts that are running.
//! [`crate::script`] runs them.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use firn_api::code::Code;
use firn_engine::key::SeqNo;
use firn_store::budget::{Budget, Charge, Table};
use firn_store::error::{Error, Result};
use firn_store::line::{Class, Slot, Slots, Stop};
use parking_lot::Mutex;
use sha1::{Digest, Sha1};
use xxhash_rust::xxh3::xxh3_64;

/// The memory of a cached script, besides the bytes of its source.
const SCRIPT_BYTES: usize = 128;
/// Maximum number of one user's scripts on the blocking pool. Others wait, so that threads remain for reads.
const MAX_BLOCKING: usize = 64;
/// Maximum number of scripts that are remembered as completed.
const MAX_COMPLETED: usize = 100_000;
/// Number of lists of running scripts. Threads use different lists, to avoid lock contention.
const SHARDS: usize = 32;

/// Which of `SCRIPT KILL` and `FUNCTION KILL` stops running code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A script of `EVAL`.
    Script,
    /// A function of `FCALL`.
    Function,
}

/// The SHA-1 of a script in lower-case hexadecimal, by which `EVALSHA` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScriptId([u8; 40]);

impl ScriptId {
    /// The ID of a script with this source.
    pub fn of(source: &[u8]) -> Self {
        let digit = |half: u8| b"0123456789abcdef"[usize::from(half)];
        let mut hex = [0; 40];
        let (pairs, _) = hex.as_chunks_mut();
        for (pair, byte) in pairs.iter_mut().zip(Sha1::digest(source)) {
            *pair = [digit(byte >> 4), digit(byte & 15)];
        }
        Self(hex)
    }

    /// Ignores case. `None`: no script can have this name.
    pub fn parse(name: &[u8]) -> Option<Self> {
        let mut hex: [u8; 40] = name.try_into().ok()?;
        hex.make_ascii_lowercase();
        Some(Self(hex))
    }

    /// The 40 digits, which are also the key of a stored script.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl Hash for ScriptId {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        // The ID is already a SHA-1, so a prefix of it is enough.
        hasher.write(&self.0[..16]);
    }
}

/// A version number of the script cache, which changes whenever a script is removed. It is unique in the process,
/// because one thread may work for several servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Generation(u64);

fn next_generation() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

#[derive(Debug)]
struct State {
    sources: BTreeMap<ScriptId, Arc<[u8]>>,
    memory: Charge,
    /// The last `SCRIPT FLUSH` deletes the stored scripts up to this version, once its write is committed.
    flushed: Option<SeqNo>,
    /// Hashes of the scripts that this node has forwarded and the leader has answered.
    completed: BTreeSet<u64>,
}

/// Running scripts, with the flag that stops each. Aligned to avoid false sharing.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Shard(Mutex<Vec<(Kind, Arc<AtomicBool>)>>);

/// The scripts of a server.
#[derive(Debug)]
pub struct Scripts {
    state: Mutex<State>,
    /// The current `Generation`. It changes only while `state` is locked.
    generation: AtomicU64,
    running: [Arc<Shard>; SHARDS],
    is_disabled: AtomicBool,
    blocking: Slots,
}

impl Scripts {
    pub(crate) fn new(budget: &Budget) -> Self {
        Self {
            state: Mutex::new(State {
                sources: BTreeMap::new(),
                memory: budget.charge(Table::Scripts),
                flushed: None,
                completed: BTreeSet::new(),
            }),
            generation: AtomicU64::new(next_generation()),
            running: Default::default(),
            is_disabled: AtomicBool::new(false),
            blocking: Slots::new(MAX_BLOCKING),
        }
    }
}

/// Lists a script as running until it is dropped.
#[derive(Debug)]
pub(crate) struct Running {
    shard: Arc<Shard>,
    flag: Arc<AtomicBool>,
}

impl Running {
    /// The flag that is set when the script must stop.
    pub(crate) fn flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.flag)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut running = self.shard.0.lock();
        running.retain(|(_, flag)| !Arc::ptr_eq(flag, &self.flag));
    }
}

impl Scripts {
    /// The current generation of the cache. A script that was cached in this generation is still cached.
    pub(crate) fn generation(&self) -> Generation {
        Generation(self.generation.load(Ordering::Acquire))
    }

    /// The source and generation of a script that is in memory.
    pub fn get(&self, id: &ScriptId) -> Option<(Arc<[u8]>, Generation)> {
        let state = self.state.lock();
        Some((Arc::clone(state.sources.get(id)?), self.generation()))
    }

    /// Caches a script that a client has sent.
    pub fn add(&self, id: ScriptId, source: Arc<[u8]>) -> Generation {
        self.insert(&mut self.state.lock(), id, source)
    }

    /// Caches a script that was read from the store, unless `SCRIPT FLUSH` is about to delete that version.
    pub(crate) fn add_stored(
        &self,
        id: ScriptId,
        source: &Arc<[u8]>,
        version: SeqNo,
    ) -> Option<Generation> {
        let mut state = self.state.lock();
        let is_kept = state.flushed.is_none_or(|flushed| version > flushed);
        is_kept.then(|| self.insert(&mut state, id, Arc::clone(source)))
    }

    fn insert(&self, state: &mut State, id: ScriptId, source: Arc<[u8]>) -> Generation {
        if !state.sources.contains_key(&id) {
            while !state.memory.try_add(SCRIPT_BYTES + source.len()) {
                // Evict the script with the next ID, which is a random choice because IDs are hashes. Its client gets
                // `NOSCRIPT` and sends the script again.
                let next = state.sources.range(id..).chain(&state.sources).next();
                let Some((&evicted, text)) = next else {
                    // The script does not fit even into the empty cache. Return an unused generation, so that it never
                    // counts as cached.
                    return Generation(next_generation());
                };
                state.memory.release(SCRIPT_BYTES + text.len());
                state.sources.remove(&evicted);
                self.generation.store(next_generation(), Ordering::Release);
            }
            state.sources.insert(id, source);
        }
        self.generation()
    }

    fn clear(&self, state: &mut State) {
        state.sources.clear();
        state.memory.clear();
        self.generation.store(next_generation(), Ordering::Release);
    }

    /// Empties the cache, for a write that deletes the stored scripts up to a version. Until that write is committed,
    /// and if it fails, those scripts are read from the store at each call.
    pub fn flush(&self, stored_up_to: SeqNo) {
        let mut state = self.state.lock();
        state.flushed = Some(stored_up_to);
        self.clear(&mut state);
    }

    /// The number of cached scripts.
    pub fn len(&self) -> usize {
        self.state.lock().sources.len()
    }

    /// Whether no script is cached.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of scripts and functions that are running.
    pub fn running(&self) -> usize {
        self.running.iter().map(|shard| shard.0.lock().len()).sum()
    }

    /// Stops all running scripts and refuses new ones.
    pub fn disable(&self) {
        self.is_disabled.store(true, Ordering::Relaxed);
        self.kill(Kind::Script);
        self.kill(Kind::Function);
    }

    /// Fails if scripts are disabled on this server.
    pub fn require_enabled(&self) -> Result<()> {
        if self.is_disabled.load(Ordering::Relaxed) {
            Err(Error::new(
                Code::PermissionDenied,
                "scripts and functions are turned off on this server; see the setting no_scripts",
            ))
        } else {
            Ok(())
        }
    }

    pub(crate) fn begin(&self, kind: Kind) -> Result<Running> {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local! {
            static SHARD: usize = THREADS.fetch_add(1, Ordering::Relaxed) % SHARDS;
        }
        let running = Running {
            shard: Arc::clone(&self.running[SHARD.with(|shard| *shard)]),
            flag: Arc::new(AtomicBool::new(false)),
        };
        running.shard.0.lock().push((kind, running.flag()));
        // Check only after the script is listed, so that a concurrent `disable` cannot miss it.
        self.require_enabled()?;
        Ok(running)
    }

    /// Stops the running scripts of a kind, and returns whether there was one.
    pub fn kill(&self, kind: Kind) -> bool {
        let mut found = false;
        for shard in &self.running {
            for (_, flag) in shard.0.lock().iter().filter(|run| run.0 == kind) {
                flag.store(true, Ordering::Relaxed);
                found = true;
            }
        }
        found
    }

    /// Waits until a script may take a thread of the blocking pool.
    pub async fn blocking_permit(&self) -> Result<Slot> {
        self.blocking
            .take(Class::named("script"), Stop::AtDeadline)
            .await
    }

    /// Records that a leader ran a script without crashing, so that it may be retried after a leader failure. `script`
    /// is its source, SHA-1 or function name.
    pub fn record_completed(&self, script: &[u8]) {
        let hash = xxh3_64(script);
        let completed = &mut self.state.lock().completed;
        if completed.insert(hash) && completed.len() > MAX_COMPLETED {
            completed.pop_first();
        }
    }

    /// Whether [`Scripts::record_completed`] was called for a script.
    pub fn has_completed(&self, script: &[u8]) -> bool {
        let hash = xxh3_64(script);
        self.state.lock().completed.contains(&hash)
    }
}
