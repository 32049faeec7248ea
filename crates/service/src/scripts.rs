//! Server-wide state of Lua scripts: the cache of sources, and the scripts that are running.
//! [`crate::redis::script`] runs them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{Error, Result};

/// Bytes of cached sources. A client that gets `NOSCRIPT` sends its script again.
const MAX_CACHE_BYTES: usize = 64 << 20;
/// Scripts that run on the blocking pool at a time. More wait, so that threads remain for reads from disk.
const MAX_BLOCKING: usize = 64;
/// Longest wait for one of them to end.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Scripts that are remembered as completed.
const MAX_COMPLETED: usize = 100_000;

/// Which of `SCRIPT KILL` and `FUNCTION KILL` stops running code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Script,
    Function,
}

#[derive(Debug, Default)]
struct State {
    /// Sources by their SHA-1 in hexadecimal.
    sources: BTreeMap<String, Arc<[u8]>>,
    bytes: usize,
    /// Running scripts, with the flag that stops each.
    running: Vec<(Kind, Arc<AtomicBool>)>,
    /// Hashes of the scripts that this node has forwarded and the leader has answered.
    completed: BTreeSet<u64>,
}

/// The scripts of a server.
#[derive(Debug)]
pub struct Scripts {
    state: Mutex<State>,
    is_disabled: AtomicBool,
    blocking: Arc<Semaphore>,
}

impl Default for Scripts {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            is_disabled: AtomicBool::new(false),
            blocking: Arc::new(Semaphore::new(MAX_BLOCKING)),
        }
    }
}

/// Lists a script as running until it is dropped.
#[derive(Debug)]
pub(crate) struct Running<'a> {
    scripts: &'a Scripts,
    flag: Arc<AtomicBool>,
}

impl Running<'_> {
    /// The flag that is set when the script must stop.
    pub(crate) fn flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.flag)
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let running = &mut self.scripts.state.lock().running;
        running.retain(|(_, flag)| !Arc::ptr_eq(flag, &self.flag));
    }
}

impl Scripts {
    pub(crate) fn get(&self, name: &str) -> Option<Arc<[u8]>> {
        self.state.lock().sources.get(name).cloned()
    }

    pub(crate) fn add(&self, name: &str, source: &Arc<[u8]>) {
        let mut state = self.state.lock();
        if state.sources.contains_key(name) {
            return;
        }
        if state.bytes + source.len() > MAX_CACHE_BYTES {
            state.sources.clear();
            state.bytes = 0;
        }
        state.bytes += source.len();
        state.sources.insert(name.to_owned(), Arc::clone(source));
    }

    pub(crate) fn clear(&self) {
        let mut state = self.state.lock();
        state.sources.clear();
        state.bytes = 0;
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
        self.state.lock().running.len()
    }

    /// Stops all running scripts and refuses new ones.
    pub fn disable(&self) {
        self.is_disabled.store(true, Ordering::Relaxed);
        self.kill(Kind::Script);
        self.kill(Kind::Function);
    }

    pub(crate) fn need_enabled(&self) -> Result<()> {
        match self.is_disabled.load(Ordering::Relaxed) {
            false => Ok(()),
            true => Err(Error::new(
                Code::PermissionDenied,
                "scripts and functions are turned off on this server; see the setting no_scripts",
            )),
        }
    }

    pub(crate) fn begin(&self, kind: Kind) -> Result<Running<'_>> {
        let flag = Arc::new(AtomicBool::new(false));
        self.state.lock().running.push((kind, Arc::clone(&flag)));
        let running = Running {
            scripts: self,
            flag,
        };
        // After the script is listed, so that `disable` cannot miss it.
        self.need_enabled()?;
        Ok(running)
    }

    /// Stops the running scripts of a kind, and returns whether there was one.
    pub(crate) fn kill(&self, kind: Kind) -> bool {
        let mut found = false;
        for (_, flag) in self.state.lock().running.iter().filter(|run| run.0 == kind) {
            flag.store(true, Ordering::Relaxed);
            found = true;
        }
        found
    }

    /// Waits until a script may take a thread of the blocking pool.
    pub(crate) async fn blocking_permit(&self) -> Result<OwnedSemaphorePermit> {
        let permit = Arc::clone(&self.blocking).acquire_owned();
        let permit = tokio::time::timeout(PERMIT_TIMEOUT, permit).await;
        permit.ok().and_then(|permit| permit.ok()).ok_or_else(|| {
            let detail = format!(
                "{MAX_BLOCKING} long scripts are running, so this one was not run; try again later"
            );
            Error::overloaded(detail, 1_000)
        })
    }

    /// Records that a leader ran a script and survived. `script` is its source, SHA-1 or function name.
    pub(crate) fn record_completed(&self, script: &[u8]) {
        let hash = xxh3_64(script);
        let completed = &mut self.state.lock().completed;
        if completed.insert(hash) && completed.len() > MAX_COMPLETED {
            completed.pop_first();
        }
    }

    /// Whether [`Scripts::record_completed`] was called for a script.
    pub(crate) fn has_completed(&self, script: &[u8]) -> bool {
        let hash = xxh3_64(script);
        self.state.lock().completed.contains(&hash)
    }
}
