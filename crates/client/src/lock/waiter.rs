//! Takes a lock with a put that waits in the server until the key is free, in the order of arrival.
//!
//! Unless the lock is known to be contended, the first request does not wait, and so needs no further connection. Each
//! later one waits for up to a second, and keeps its place by saying how long the caller has waited so far. The callers
//! of one client that wait for the same key stand in a local line, and only the first of them has a request.
//!
//! # Invariants
//!
//! 1. All requests of a call have the same idempotency key. So if one of them takes the lock and its reply is lost, the
//!    next one learns that.
//! 2. A request that waits does not count against `connections`, or waiters could keep the holder from releasing.
//! 3. If the caller's time ends during a request, it still awaits the result. Only cancelling the call abandons the
//!    request, and closes its connection. A lock that it may have taken is then given back.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use firn_api::code::Code;
use firn_api::duration;
use serde::Deserialize;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use crate::backoff::{random_fraction, with_jitter};
use crate::batch::Batch;
use crate::client::{Condition, PutOptions};
use crate::error::{Error, ErrorKind, Result};
use crate::lock::{Holder, Lease};
use crate::task::locked;
use crate::transport::Purpose;

/// The longest wait of one request.
const ROUND: Duration = Duration::from_secs(1);
/// Each waiting request has a connection. Further callers poll, so that the process keeps some file descriptors.
const MAX_WAITING_REQUESTS: usize = 256;

/// A namespace and a key.
type LockName = (String, Vec<u8>);
/// The first caller in a line holds its mutex, which Tokio grants in the order of arrival.
type Line = Arc<tokio::sync::Mutex<()>>;

/// The lines of a client and its clones, one for each lock that has a waiter.
#[derive(Debug, Default)]
pub(crate) struct Lines {
    by_name: Mutex<BTreeMap<LockName, Line>>,
    /// The last lock for which a caller had to wait.
    last_busy: Mutex<LockName>,
    /// Each request that waits in the server has a clone of this.
    waiting: Arc<()>,
}

/// A caller's share of a line. Dropping the last one removes the line.
struct Place<'a> {
    lines: &'a Lines,
    name: LockName,
    line: Line,
}

impl Lines {
    fn join(&self, name: LockName) -> Place<'_> {
        let line = Arc::clone(locked(&self.by_name).entry(name.clone()).or_default());
        Place {
            lines: self,
            name,
            line,
        }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut lines = locked(&self.lines.by_name);
        // Give up the share under the lock, so that two callers that leave at once do not count each other.
        drop(std::mem::take(&mut self.line));
        if lines.get(&self.name).map(Arc::strong_count) == Some(1) {
            lines.remove(&self.name);
        }
    }
}

/// Releases the lock in the background if it is dropped while it has a holder. That is repeated after a round, because
/// a proxy may hide that the request was closed, so that it can still take the lock.
struct GiveBack<'a>(Option<&'a Holder>);

impl Drop for GiveBack<'_> {
    fn drop(&mut self) {
        if let Some(holder) = self.0
            && let Ok(runtime) = Handle::try_current()
        {
            let client = holder.client.untraced();
            let release = holder.release_batch();
            runtime.spawn(async move {
                if client.batch(release.clone()).await.is_err() {
                    sleep(ROUND).await;
                    let _ = client.batch(release).await;
                }
            });
        }
    }
}

/// A lock whose key has been created.
pub(super) struct Taken {
    pub(super) token: u64,
    /// `None` if the reply was the stored result of an earlier attempt, so that the lock may be of any age.
    pub(super) lease: Option<Lease>,
}

impl Holder {
    /// Takes the lock for the time `ttl`, or fails after `wait`.
    pub(super) async fn take(&self, ttl: Duration, wait: Duration) -> Result<Taken> {
        let since = Instant::now();
        let time_left = || wait.saturating_sub(since.elapsed());
        let name = (self.client.namespace_name().to_owned(), self.key.clone());
        let place = self.client.lock_lines.join(name);
        let mut is_contended = *locked(&place.lines.last_busy) == place.name;
        let _turn = match place.line.try_lock() {
            Ok(turn) => Some(turn),
            Err(_) if wait.is_zero() => None,
            Err(_) => {
                is_contended = true;
                timeout(wait, place.line.lock()).await.ok()
            }
        };
        loop {
            let has_room = Arc::strong_count(&place.lines.waiting) <= MAX_WAITING_REQUESTS;
            let waiting = (is_contended && has_room).then(|| Arc::clone(&place.lines.waiting));
            let limit = waiting
                .as_ref()
                .map_or(Duration::ZERO, |_| time_left().min(ROUND));
            let busy = match self.put_when_free(ttl, since, limit).await {
                Err(error) if error.code() == Some(Code::LockBusy) => error,
                outcome => return outcome,
            };
            if time_left().is_zero() {
                let detail = format!("another holder has the lock {}", self.key.escape_ascii());
                return Err(Error::new(ErrorKind::LockBusy, detail));
            }
            drop(waiting);
            // The server or this client may have no room for another waiter.
            let retry_after_ms = busy.problem().and_then(|problem| problem.retry_after_ms);
            if let Some(pause) = retry_after_ms
                .map(Duration::from_millis)
                .or((!has_room).then_some(ROUND))
            {
                sleep(with_jitter(pause, random_fraction()).min(time_left())).await;
            }
            is_contended = true;
            locked(&place.lines.last_busy).clone_from(&place.name);
        }
    }

    /// Sends one put that waits for up to `limit`, for a caller that has waited `since` then.
    async fn put_when_free(&self, ttl: Duration, since: Instant, limit: Duration) -> Result<Taken> {
        #[derive(Deserialize)]
        struct Reply {
            versions: [u64; 1],
            waited_ms: Option<u64>,
        }
        let mut client = self.client.untraced().idempotency_key(&self.id);
        if !limit.is_zero() {
            let settings = &mut client.transport.settings;
            settings.purpose = Purpose::LockWait { since, limit };
            settings.deadline = settings.deadline.saturating_add(limit);
        }
        let options = PutOptions::default()
            .with_condition(Condition::Absent)
            .with_ttl(ttl);
        let put = Batch::new().put_with(&self.key, &self.id, &options);
        let mut call = client.request_of(put, None)?;
        call.add_parameter("wait", &duration::print(limit));
        let sent = Lease::starting_now(ttl);
        let mut give_back = GiveBack(Some(self));
        let outcome: Result<Reply> = client.json(client.span("lock"), call).await;
        if !outcome.as_ref().is_err_and(Error::is_outcome_unknown) {
            give_back.0 = None;
        }
        let reply = outcome?;
        let waited = reply.waited_ms.map(Duration::from_millis);
        Ok(Taken {
            token: reply.versions[0],
            lease: waited.map(|waited| sent.later_by(waited)),
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinHandle;

    use super::*;
    use crate::mock::{Mock, TIMEOUT};
    use crate::{Client, Lock};

    fn spawn_waiter(client: &Client) -> JoinHandle<Result<Lock>> {
        let client = client.clone();
        tokio::spawn(async move { client.lock("a", TIMEOUT, Duration::MAX).await })
    }

    #[tokio::test]
    async fn a_line_has_one_request_which_leaves_the_connections_free_and_ends_with_its_caller() {
        let mut mock = Mock::start().await;
        let builder = Client::builder(&mock.address).connections(1);
        let client = builder.deadline(TIMEOUT).build().unwrap();
        let first = spawn_waiter(&client);
        let second = spawn_waiter(&client);
        let attempt = mock.next().await;
        let holder = attempt.ops()[0]["value"].as_str().unwrap().to_owned();
        let expected = format!("POST /v1/batch?wait=0s&idempotency_key={holder}");
        assert_eq!(attempt.line, expected);
        attempt.refuse(Code::LockBusy).await;
        let waiting = mock.next().await;
        let expected = format!("POST /v1/batch?wait=1s&idempotency_key={holder}&waited=");
        assert!(waiting.line.starts_with(&expected), "{}", waiting.line);

        let follow_up = client.following_up();
        let read = tokio::spawn(async move { follow_up.get("b").await });
        mock.next().await.return_value("1").await;
        assert!(read.await.unwrap().is_ok());

        first.abort();
        waiting.closed().await;
        let mut requests = [mock.next().await, mock.next().await];
        requests.sort_by_key(|request| request.ops().len());
        let [waiting, release] = requests;
        assert_eq!(release.ops()[0]["if_value"], holder);
        assert!(waiting.line.contains("wait=1s") && !waiting.line.contains(&holder));
        let granted = r#"{"versions":[7],"waited_ms":0}"#;
        waiting.respond(200, "", granted).await;
        assert_eq!(second.await.unwrap().unwrap().token(), 7);
        assert!(locked(&client.lock_lines.by_name).is_empty());
    }

    #[tokio::test]
    async fn the_wait_goes_on_if_a_lock_of_unknown_age_is_gone() {
        let mut mock = Mock::start().await;
        let waiter = spawn_waiter(&Client::connect(&mock.address).unwrap());
        let stored = r#"{"versions":[7]}"#;
        mock.next().await.respond(200, "", stored).await;
        mock.next().await.return_value("another holder").await;
        let granted = r#"{"versions":[9],"waited_ms":0}"#;
        mock.next().await.respond(200, "", granted).await;
        assert_eq!(waiter.await.unwrap().unwrap().token(), 9);
    }
}
