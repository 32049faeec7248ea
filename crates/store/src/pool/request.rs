//! A request's wait for its job in the queue.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::code::Code;
use firn_replica::cancellation::Cancellation;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::policy::LEASE;
use super::queue::{JobState, Queue, WorkKind};
use crate::error::{Error, RETRY_LATER_MS, Result};

/// A client that has closed only its sending half looks like one that has left. So a read stops only when it is this
/// old, and other jobs wait.
const MIN_AGE_TO_STOP: Duration = Duration::from_millis(500);
const MAX_CHECK_INTERVAL: Duration = Duration::from_millis(400);
/// A read that has not begun by then is refused. Another node cannot say that its client has left.
const MAX_WAIT: Duration = Duration::from_secs(60);

pub(super) type AnyValue = Box<dyn Any + Send>;
pub(super) type AnyWork = Box<dyn FnOnce() -> AnyValue + Send>;

pub(super) fn stopped() -> Error {
    let detail = "the read was stopped, because its client closed the connection; keep it open until the reply";
    Error::new(Code::Cancelled, detail)
}

fn waited_too_long() -> Error {
    let detail = format!(
        "the read has waited {} s for its turn: try again later, with fewer large requests at a time",
        MAX_WAIT.as_secs()
    );
    Error::overloaded(detail, RETRY_LATER_MS)
}

/// Lets a read wait for its turn outside the queue.
///
/// # Errors
/// Its client has left meanwhile, or it has waited for as long as the queue allows.
pub async fn unless_client_leaves<T>(wait: impl Future<Output = T>) -> Result<T> {
    let mut wait = std::pin::pin!(timeout(MAX_WAIT, wait));
    loop {
        if let Ok(done) = timeout(MIN_AGE_TO_STOP, &mut wait).await {
            return done.map_err(|_| waited_too_long());
        }
        if Cancellation::current().has_client_left() {
            return Err(stopped());
        }
    }
}

/// The client of a read.
#[derive(Clone)]
struct Reader {
    queue: Arc<Queue>,
    client: Cancellation,
    since: Duration,
}

impl Reader {
    fn age(&self) -> Duration {
        self.queue.now().saturating_sub(self.since)
    }

    fn has_left(&self) -> bool {
        self.age() >= MIN_AGE_TO_STOP
            && self.queue.stats().waiting > 0
            && self.client.has_client_left()
    }
}

/// Tells the queue when a request stops waiting.
struct Waiting<'a> {
    queue: &'a Arc<Queue>,
    job: &'a JobState,
    is_unfinished_read: bool,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.is_unfinished_read {
            self.queue.abandon(self.job);
        }
        self.queue.collect(self.job);
    }
}

/// Runs `work` as a job. Returns `None` if it has panicked, or the server is shutting down.
pub(super) async fn run(
    queue: &Arc<Queue>,
    kind: WorkKind,
    work: AnyWork,
) -> Result<Option<AnyValue>> {
    let reader = (kind == WorkKind::Read).then(|| Reader {
        queue: Arc::clone(queue),
        client: Cancellation::current(),
        since: queue.now(),
    });
    let (sender, mut receiver) = oneshot::channel();
    let reader_of_job = reader.clone();
    let job = move || {
        let result = if reader_of_job.is_some_and(|reader| reader.has_left()) {
            Err(stopped())
        } else {
            Ok(work())
        };
        // The request may have been dropped.
        let _ = sender.send(result);
    };
    let state = queue.submit(kind, Box::new(job));
    let mut waiting = Waiting {
        queue,
        job: &state,
        is_unfinished_read: reader.is_some(),
    };
    let has_begun = || state.has_begun.load(Ordering::Relaxed);
    let mut interval = LEASE;
    let received = loop {
        if reader.is_none() && has_begun() {
            break receiver.await;
        }
        if let Ok(received) = timeout(interval, &mut receiver).await {
            break received;
        }
        interval = MAX_CHECK_INTERVAL.min(2 * interval);
        queue.dispatch();
        let Some(reader) = &reader else { continue };
        if reader.has_left() {
            return Err(stopped());
        }
        if reader.age() >= MAX_WAIT && !has_begun() {
            return Err(waited_too_long());
        }
    };
    let result = received.ok().transpose()?;
    waiting.is_unfinished_read = false;
    Ok(result)
}
