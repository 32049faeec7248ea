//! The health of background tasks: failure counters, log lines, and detection of hangs and panics.
//!
//! A task gets a [`Task`] from [`TaskHealth::register`] and records the result of each run. No method blocks or needs a
//! runtime, except [`Task::spawn`].
//!
//! | Event | State | Log level |
//! |---|---|---|
//! | a run fails | `failing` | `warn` for the first failure, at most once a minute; `debug` for the rest |
//! | runs keep failing for five minutes | `failing` | `error`, every five minutes |
//! | a run exceeds its time limit, or a periodic task is silent for that long | `stuck` | `error` |
//! | the task panics | `panicked`, until the server is restarted | `error` |
//! | a run succeeds or is skipped | `ok` | `info`, if a problem was logged |
//!
//! Each failed run, hang and panic counts as one failure. Hangs are detected by [`TaskHealth::check`], so that they do
//! not depend on the task itself.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use firn_api::duration;
use firn_api::status::{TaskState, TaskStatus};
use firn_common::task_report::{TaskEvent, TaskReporter};
use firn_common::{BoxFuture, tasks};
use firn_io::clock::Clock;
use parking_lot::Mutex;
use tracing::Level;

use crate::denied;

/// The default time limit of a run.
const TIME_LIMIT: Duration = Duration::from_secs(300);
/// A task that has been failing for this long is logged as an error. The rule `FirnTaskFailing` has the same threshold.
const ERROR_AFTER: Duration = Duration::from_secs(300);
/// Minimum interval between the warnings of a task that alternately fails and recovers.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// The registry of a server's background tasks.
#[derive(Debug)]
pub struct TaskHealth {
    clock: Arc<dyn Clock>,
    tasks: Mutex<BTreeMap<&'static str, Task>>,
}

/// The handle of one background task. Clones share the state.
#[derive(Clone, Debug)]
pub struct Task {
    name: &'static str,
    clock: Arc<dyn Clock>,
    state: Arc<Mutex<State>>,
}

/// Marks its task as panicked if it is dropped by a panic.
#[derive(Debug)]
#[must_use = "the guard must live as long as the task"]
pub struct PanicGuard(Task);

/// A line for the log.
type Line = Option<(Level, String)>;

/// The state of a task. Times are monotonic.
#[derive(Debug, Default)]
struct State {
    time_limit: Duration,
    is_periodic: bool,
    /// The start of the current run, or the last event of a periodic task.
    waiting_since: Option<Duration>,
    failing_since: Option<Duration>,
    is_stuck: bool,
    has_panicked: bool,
    failures: u64,
    last_error: Option<String>,
    warned_at: Option<Duration>,
    error_logged_at: Option<Duration>,
    /// Whether the current problem was logged. If so, the recovery is logged too.
    is_logged: bool,
}

impl State {
    fn apply(&mut self, event: TaskEvent, now: Duration) -> Line {
        if self.has_panicked {
            return None;
        }
        self.is_stuck = false;
        self.waiting_since = (self.is_periodic || event == TaskEvent::Started).then_some(now);
        match event {
            TaskEvent::Started => None,
            TaskEvent::Succeeded => {
                self.failing_since = None;
                self.error_logged_at = None;
                let is_logged = std::mem::take(&mut self.is_logged);
                is_logged.then(|| (Level::INFO, "has recovered".into()))
            }
            TaskEvent::Failed(error) => {
                let is_first = !self.is_logged;
                let level = self.level_of_failure(is_first, now);
                self.is_logged |= level == Level::WARN;
                self.failing_since.get_or_insert(now);
                Some((level, format!("failed: {}", self.count(error))))
            }
            TaskEvent::FellBack(error) => {
                self.failing_since = None;
                let level = self.level_of_failure(true, now);
                Some((level, format!("failed: {}", self.count(error))))
            }
            TaskEvent::Panicked => {
                self.has_panicked = true;
                self.waiting_since = None;
                self.escalate("panicked; restart the server to run it again".into(), now)
            }
        }
    }

    fn count(&mut self, error: String) -> &str {
        self.failures += 1;
        self.last_error.insert(error)
    }

    fn level_of_failure(&mut self, is_first: bool, now: Duration) -> Level {
        let is_due = |at| now.saturating_sub(at) >= WARN_INTERVAL;
        if !is_first || !self.warned_at.is_none_or(is_due) {
            return Level::DEBUG;
        }
        self.warned_at = Some(now);
        Level::WARN
    }

    /// Counts a hang or a panic.
    fn escalate(&mut self, problem: String, now: Duration) -> Line {
        self.failing_since.get_or_insert(now);
        self.is_logged = true;
        self.error_logged_at = Some(now);
        Some((Level::ERROR, self.count(problem).into()))
    }

    /// Detects a hang, or a failure that has lasted.
    fn check(&mut self, now: Duration) -> Line {
        let is_overdue = |since| now.saturating_sub(since) > self.time_limit;
        if !self.is_stuck && self.waiting_since.is_some_and(is_overdue) {
            self.is_stuck = true;
            let limit = duration::print(self.time_limit);
            return self.escalate(format!("has been stuck for more than {limit}"), now);
        }
        let since = self.failing_since?;
        if now.saturating_sub(self.error_logged_at.unwrap_or(since)) < ERROR_AFTER {
            return None;
        }
        self.is_logged = true;
        self.error_logged_at = Some(now);
        let minutes = now.saturating_sub(since).as_secs() / 60;
        let error = self.last_error.as_deref().unwrap_or_default();
        let text = format!("has been failing for {minutes} minutes: {error}");
        Some((Level::ERROR, text))
    }

    fn state(&self) -> TaskState {
        match self.failing_since {
            _ if self.has_panicked => TaskState::Panicked,
            _ if self.is_stuck => TaskState::Stuck,
            Some(_) => TaskState::Failing,
            None => TaskState::Ok,
        }
    }

    fn status(&self, name: &str, now: Duration) -> TaskStatus {
        let mut status = TaskStatus::default();
        status.name = name.into();
        status.state = self.state();
        status.failures = self.failures;
        let elapsed_ms = |since| now.saturating_sub(since).as_millis() as u64;
        status.failing_ms = self.failing_since.map(elapsed_ms);
        status.last_error.clone_from(&self.last_error);
        status
    }
}

impl TaskHealth {
    /// Creates an empty registry.
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        let tasks = Mutex::default();
        Arc::new(Self { clock, tasks })
    }

    /// Returns the task called `name`, and adds it if it is new. The name is the label `task` of its metrics.
    pub fn register(&self, name: &'static str) -> Task {
        let new = || Task {
            name,
            clock: Arc::clone(&self.clock),
            state: Arc::new(Mutex::new(State {
                time_limit: TIME_LIMIT,
                ..State::default()
            })),
        };
        self.tasks.lock().entry(name).or_insert_with(new).clone()
    }

    /// Records the events of tasks in lower crates.
    pub fn observe(self: &Arc<Self>, reporter: &TaskReporter) {
        let tasks = Arc::clone(self);
        reporter.observe(Box::new(move |name, event| {
            tasks.register(name).report(event);
        }));
    }

    /// Logs the tasks that are stuck or keep failing, and returns the status of all tasks, sorted by name.
    pub fn check(&self) -> Vec<TaskStatus> {
        let tasks: Vec<Task> = self.tasks.lock().values().cloned().collect();
        let check = |task: &Task| {
            task.update(State::check);
            task.state.lock().status(task.name, self.clock.monotonic())
        };
        tasks.iter().map(check).collect()
    }
}

impl Task {
    /// Sets the time after which a run counts as stuck. The default is five minutes.
    #[must_use]
    pub fn time_limit(self, time_limit: Duration) -> Self {
        self.state.lock().time_limit = time_limit;
        self
    }

    /// Declares that the task reports more often than its time limit, from now on. Silence then counts as stuck, so the
    /// task need not call [`Task::start`].
    #[must_use]
    pub fn periodic(self) -> Self {
        self.state.lock().is_periodic = true;
        self.start();
        self
    }

    /// Starts a run, which is stuck unless it is recorded or skipped within the time limit. A long run may call this
    /// again whenever it makes progress.
    pub fn start(&self) {
        self.report(TaskEvent::Started);
    }

    /// Records the result of a run.
    pub fn record<T, E: Display>(&self, result: &Result<T, E>) {
        match result {
            Ok(_) => self.skip(),
            Err(error) => self.fail(error),
        }
    }

    /// Records a failed run.
    pub fn fail(&self, error: impl Display) {
        self.report(TaskEvent::Failed(denied::explain(error.to_string())));
    }

    /// Records a failed run that the caller has logged already.
    pub fn fail_logged(&self, error: impl Display) {
        let event = TaskEvent::Failed(denied::explain(error.to_string()));
        self.state.lock().apply(event, self.clock.monotonic());
    }

    /// Records a run that had nothing to do, for example because this node is not the leader. Counts as a success.
    pub fn skip(&self) {
        self.report(TaskEvent::Succeeded);
    }

    /// Returns the current state.
    pub fn state(&self) -> TaskState {
        self.state.lock().state()
    }

    /// Returns a guard that reports a panic of the calling thread.
    pub fn panic_guard(&self) -> PanicGuard {
        PanicGuard(self.clone())
    }

    /// Spawns the future that `work` returns on the current runtime, and reports its panic.
    pub fn spawn<F>(self, work: impl FnOnce(Self) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let work = Box::pin(work(self.clone()));
        self.spawn_boxed(work);
    }

    fn spawn_boxed(self, work: BoxFuture<'static, ()>) {
        tasks::spawn(async move {
            let _guard = self.panic_guard();
            work.await;
        });
    }

    fn report(&self, event: TaskEvent) {
        self.update(|state, now| state.apply(event, now));
    }

    fn update(&self, change: impl FnOnce(&mut State, Duration) -> Line) {
        let line = change(&mut self.state.lock(), self.clock.monotonic());
        let (task, Some((level, text))) = (self.name, line) else {
            return;
        };
        match level {
            Level::ERROR => tracing::error!("background task {task} {text}"),
            Level::WARN => tracing::warn!("background task {task} {text}"),
            Level::INFO => tracing::info!("background task {task} {text}"),
            _ => tracing::debug!("background task {task} {text}"),
        }
    }
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.report(TaskEvent::Panicked);
        }
    }
}

#[cfg(test)]
mod tests {
    use firn_io::clock::ManualClock;

    use super::*;

    #[test]
    fn log_levels_follow_the_course_of_a_failure() {
        let mut state = State::default();
        let failed = || Some(TaskEvent::Failed("no".into()));
        // `None` stands for a check.
        for (seconds, event, level) in [
            (0, Some(TaskEvent::Succeeded), None),
            (1, failed(), Some(Level::WARN)),
            (100, failed(), Some(Level::DEBUG)),
            (300, None, None),
            (301, None, Some(Level::ERROR)),
            (302, None, None),
            (601, None, Some(Level::ERROR)),
            (602, Some(TaskEvent::Succeeded), Some(Level::INFO)),
            (603, failed(), Some(Level::WARN)),
            (604, Some(TaskEvent::Succeeded), Some(Level::INFO)),
            // A task that flaps does not flood the log.
            (605, failed(), Some(Level::DEBUG)),
            (606, Some(TaskEvent::Succeeded), None),
            (
                700,
                Some(TaskEvent::FellBack("no".into())),
                Some(Level::WARN),
            ),
            (2000, None, None),
        ] {
            let now = Duration::from_secs(seconds);
            let line = match event {
                Some(event) => state.apply(event, now),
                None => state.check(now),
            };
            assert_eq!(line.map(|(level, _)| level), level, "at {seconds} s");
        }
        assert_eq!(state.failures, 5);
    }

    #[test]
    fn a_long_run_and_a_silent_periodic_task_are_stuck() {
        let clock = Arc::new(ManualClock::new(0));
        let tasks = TaskHealth::new(clock.clone());
        let states = || -> Vec<_> {
            tasks
                .check()
                .iter()
                .map(|t| (t.state, t.failures))
                .collect()
        };
        let _idle = tasks.register("idle");
        let periodic = tasks.register("periodic").periodic();
        let running = tasks.register("running").time_limit(TIME_LIMIT * 2);
        running.start();
        let ok = (TaskState::Ok, 0);
        let stuck = (TaskState::Stuck, 1);
        clock.advance(TIME_LIMIT * 3 / 2);
        assert_eq!(states(), [ok, stuck, ok]);
        clock.advance(TIME_LIMIT);
        assert_eq!(states(), [ok, stuck, stuck]);
        periodic.skip();
        running.fail("late");
        assert_eq!(states(), [ok, (TaskState::Ok, 1), (TaskState::Failing, 2)]);
    }

    #[tokio::test]
    async fn a_panic_is_reported_and_is_permanent() {
        let tasks = TaskHealth::new(Arc::new(ManualClock::new(0)));
        let reporter = TaskReporter::default();
        tasks.observe(&reporter);
        async fn crash() {
            tokio::task::yield_now().await;
            panic!("on purpose");
        }
        tasks.register("spawned").spawn(|_| crash());
        let supervised = tokio::spawn(reporter.supervise("supervised", crash()));
        assert!(supervised.await.is_err());
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        tasks.register("spawned").skip();
        let states: Vec<_> = tasks.check().iter().map(|task| task.state).collect();
        assert_eq!(states, [TaskState::Panicked; 2]);
    }
}
