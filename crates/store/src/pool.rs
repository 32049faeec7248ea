//! The blocking pool, for work that must not run on an event loop.

use std::sync::Arc;

use firn_api::code::Code;
use firn_io::exec::{Executor, Priority};
use firn_io::read_gate::ReadGate;
use firn_replica::task_report::TaskReporter;
use firn_replica::tasks;
use tokio::sync::watch;

use crate::error::{Error, Result};

/// A handle to the blocking pool. It also knows whether the server is shutting down, which explains a lost job.
#[derive(Clone, Debug)]
pub struct Pool {
    threads: Arc<dyn Executor>,
    is_draining: watch::Sender<bool>,
    /// Limits the large values that jobs read at once.
    pub(crate) gate: ReadGate,
    /// Receives the results of the background tasks that run on this pool.
    pub(crate) tasks: TaskReporter,
}

impl Pool {
    pub(crate) fn new(threads: Arc<dyn Executor>, gate: ReadGate) -> Self {
        Self {
            threads,
            gate,
            is_draining: watch::Sender::new(false),
            tasks: TaskReporter::default(),
        }
    }

    /// Runs `work` on the pool. Fails if it panicked or the server is shutting down.
    pub async fn run<T, F>(&self, work: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        self.run_boxed(Box::new(work)).await
    }

    /// [`Pool::run`], compiled once for each type of result.
    pub(crate) async fn run_boxed<T: Send + 'static>(
        &self,
        work: Box<dyn FnOnce() -> T + Send>,
    ) -> Result<T> {
        let gate = self.gate.clone();
        match tasks::submit(&*self.threads, Priority::High, move || gate.scope(work)).await {
            Some(result) => Ok(result),
            None => Err(self.lost_job()),
        }
    }

    /// The error for work that was dropped before it finished.
    pub fn lost_job(&self) -> Error {
        if self.is_draining() {
            Error::shutting_down()
        } else {
            Error::new(Code::Internal, "a task ended without a result")
        }
    }

    pub(crate) fn begin_drain(&self) {
        self.is_draining.send_replace(true);
    }

    pub(crate) fn is_draining(&self) -> bool {
        *self.is_draining.borrow()
    }

    /// Resolves when shutdown begins.
    pub(crate) async fn draining(&self) {
        let mut is_draining = self.is_draining.subscribe();
        // Cannot fail: `self` owns a sender.
        let _ = is_draining.wait_for(|is_draining| *is_draining).await;
    }
}
