//! Reports of background tasks to the program that runs them, which logs and counts their failures.

use std::fmt;
use std::sync::{Arc, OnceLock};

/// What happened in a background task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskEvent {
    /// A run has started. Also shows that a periodic task is alive.
    Started,
    /// A run has succeeded, or there was nothing to do.
    Succeeded,
    /// A run has failed, and the task will try again.
    Failed(String),
    /// A run has failed, but a fallback does its work, so no retry may follow.
    FellBack(String),
    /// The task has panicked.
    Panicked,
}

/// Receives each event with the name of its task. Must not block.
pub type TaskObserver = Box<dyn Fn(&'static str, TaskEvent) + Send + Sync>;

/// Passes events to the observer, once there is one. Clones share the observer.
#[derive(Clone, Default)]
pub struct TaskReporter(Arc<OnceLock<TaskObserver>>);

impl fmt::Debug for TaskReporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskReporter").finish_non_exhaustive()
    }
}

impl TaskReporter {
    /// Installs the observer. Only the first call has an effect.
    pub fn observe(&self, observer: TaskObserver) {
        self.0.get_or_init(|| observer);
    }

    /// Reports an event.
    pub fn report(&self, task: &'static str, event: TaskEvent) {
        if let Some(observer) = self.0.get() {
            observer(task, event);
        }
    }

    /// Reports the result of a run.
    pub fn record<T, E: fmt::Display>(&self, task: &'static str, result: &Result<T, E>) {
        let event = match result {
            Ok(_) => TaskEvent::Succeeded,
            Err(error) => TaskEvent::Failed(error.to_string()),
        };
        self.report(task, event);
    }

    /// Wraps the future of a task, so that its panic is reported.
    pub fn supervise<F: Future>(
        &self,
        task: &'static str,
        work: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let (reporter, work) = (self.clone(), Box::pin(work));
        async move {
            let _guard = PanicGuard(reporter, task);
            work.await
        }
    }
}

struct PanicGuard(TaskReporter, &'static str);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.report(self.1, TaskEvent::Panicked);
        }
    }
}
