//! Deletes obsolete files in the background. A thread that waits for the deletions performs them itself, because it may
//! be a background thread and would otherwise deadlock.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use firn_io::Env;
use firn_io::exec::{Priority, give_way};
use firn_io::fs::{Advice, OpenMode};
use parking_lot::{Condvar, Mutex};

use crate::core::remove_quietly;

/// The queue of obsolete files to delete.
pub struct Removals {
    env: Env,
    state: Mutex<State>,
    /// Notified, with the `state` lock, when a deletion ends.
    done: Condvar,
}

#[derive(Debug, Default)]
struct State {
    waiting: BTreeSet<PathBuf>,
    /// Files that are being removed at this moment.
    running: usize,
}

impl fmt::Debug for Removals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.state.fmt(f)
    }
}

impl Removals {
    /// Creates an empty queue.
    pub fn new(env: Env) -> Self {
        Self {
            env,
            state: Mutex::default(),
            done: Condvar::new(),
        }
    }

    /// Schedules a file for deletion.
    pub fn add(self: &Arc<Self>, path: PathBuf) {
        self.state.lock().waiting.insert(path.clone());
        let removals = Arc::clone(self);
        let job = move || removals.remove(&path);
        self.env.exec.submit(Priority::Low, Box::new(job));
    }

    /// Deletes all queued files on this thread and waits for deletions in progress.
    pub fn finish(&self) {
        loop {
            let next = self.state.lock().waiting.first().cloned();
            let Some(path) = next else { break };
            self.remove(&path);
        }
        let mut state = self.state.lock();
        while state.running > 0 {
            self.done.wait(&mut state);
        }
    }

    /// Deletes a queued file, unless another thread has already taken it.
    fn remove(&self, path: &Path) {
        {
            let mut state = self.state.lock();
            if !state.waiting.remove(path) {
                return;
            }
            state.running += 1;
        }
        evict_page_cache(&self.env, path);
        remove_quietly(&self.env, path);
        self.state.lock().running -= 1;
        self.done.notify_all();
    }
}

/// A guard for a deletion performed elsewhere: [`Removals::finish`] waits until it is dropped.
#[derive(Debug)]
pub struct Removal(Arc<Removals>);

impl Removals {
    /// Registers a deletion in progress.
    pub fn begin(removals: &Arc<Self>) -> Removal {
        removals.state.lock().running += 1;
        Removal(Arc::clone(removals))
    }
}

impl Drop for Removal {
    fn drop(&mut self) {
        self.0.state.lock().running -= 1;
        self.0.done.notify_all();
    }
}

/// Evicts a file from the OS page cache in chunks, yielding between them. Unlinking would evict everything in one
/// system call, which delayed other threads by 5 ms.
fn evict_page_cache(env: &Env, path: &Path) {
    const CHUNK_BYTES: u64 = 4 << 20;
    let Ok(file) = env.fs.open(path, OpenMode::Read) else {
        return;
    };
    let bytes = file.len().unwrap_or(0);
    for at in (0..bytes).step_by(CHUNK_BYTES as usize) {
        file.advise(at, CHUNK_BYTES.min(bytes - at), Advice::DontNeed);
        give_way();
    }
}
