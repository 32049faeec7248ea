//! A server on a cold and slow disk: no thread that serves connections waits for it, reads overlap, and writers queue.
//!
//! Every runtime in these tests has one thread. Before a thread waits for the disk, it asks its runtime to run a task.
//! That cannot happen if it is the runtime's own thread, or if that one needs a lock that it holds.

mod backpressure;
mod commands;
mod overlap;
mod pipelines;
mod requests;

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use firn_engine::Durability;
use firn_io::Env;
use firn_io::clock::ManualClock;
use firn_io::fs::slow::{DiskWait, SlowFs};
use firn_server::config::Config;
use firn_testkit::resp::Resp;
use firn_testkit::server::Running;
use parking_lot::Mutex;
use tokio::runtime::Handle;

/// A runtime that has not run a task after this time is taken to be blocked.
const BLOCKED_AFTER: Duration = Duration::from_secs(20);

struct SlowServer {
    disk: SlowFs,
    server: Running,
    /// The first wait that has blocked a runtime.
    blocking_wait: Arc<Mutex<Option<String>>>,
}

impl Drop for SlowServer {
    fn drop(&mut self) {
        // A failed test must not hang. The database may be closed on a runtime's thread, which then serves nobody.
        self.disk.resume();
        *self.blocking_wait.lock() = Some("the test has ended".to_owned());
    }
}

fn is_runtime_blocked() -> bool {
    let Ok(runtime) = Handle::try_current() else {
        return false;
    };
    let (sender, receiver) = mpsc::channel();
    runtime.spawn(async move { sender.send(()) });
    receiver.recv_timeout(BLOCKED_AFTER) == Err(mpsc::RecvTimeoutError::Timeout)
}

impl SlowServer {
    /// Starts a server whose clock stands still, so that replies do not depend on the time.
    async fn start(change: impl FnOnce(&mut Config)) -> Self {
        let env = Env {
            clock: Arc::new(ManualClock::new(1_800_000_000_000)),
            ..Env::os(2)
        };
        Self::start_with_env(env, change).await
    }

    async fn start_with_env(mut env: Env, change: impl FnOnce(&mut Config)) -> Self {
        let disk = SlowFs::new(env.fs);
        env.fs = Arc::new(disk.clone());
        let configure = |config: &mut Config| {
            config.durability = Durability::Buffered;
            change(config);
        };
        let server = Running::start_with_env(env, tempfile::tempdir().unwrap(), configure).await;
        let blocking_wait = Arc::new(Mutex::new(None));
        let first = Arc::clone(&blocking_wait);
        disk.observe(move |kind: DiskWait, path: &Path| {
            let is_known = first.lock().is_some();
            if !is_known && is_runtime_blocked() {
                *first.lock() = Some(format!("{kind:?} of {}", path.display()));
            }
        });
        Self {
            disk,
            server,
            blocking_wait,
        }
    }

    fn disk(&self) -> &SlowFs {
        &self.disk
    }

    async fn resp(&self) -> Resp {
        Resp::connect(self.server.resp.unwrap()).await
    }

    /// Moves what was written since the last call to new files, of which nothing is in the page cache.
    async fn cool(&self) {
        let core = self.server.service.clone();
        let flush = tokio::task::spawn_blocking(move || core.store().engine().flush());
        flush.await.unwrap().unwrap();
        self.disk().evict();
    }

    #[track_caller]
    fn assert_never_blocked(&self, what: &str) {
        let wait = self.blocking_wait.lock().clone();
        assert_eq!(
            wait, None,
            "{what}: a serving thread has waited for the disk"
        );
    }
}

/// Letters that do not compress well, and that depend on `seed`.
fn noise(seed: usize, len: usize) -> String {
    let mut rng = firn_io::rng::Rng::new(seed as u64);
    (0..len)
        .map(|_| char::from(b'a' + rng.index(26) as u8))
        .collect()
}
