//! A local copy of a range, which a task keeps up to date through a watch.
//!
//! # Invariants
//!
//! 1. **Readers see all of a batch or none of it.** When the range is read again, all entries are replaced at once.
//! 2. **Keys expire by the store's time, as the watch reports it,** and not by the local clock. So a copy that is
//!    disconnected or lags drops no key whose TTL may have been extended.
//! 3. **Receiving a change does not prove that the copy is current.** Only a reported time does.

mod copy;

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::DOCUMENT_TYPE;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::backoff::pause_after;
use crate::client::{Client, Consistency, Entry};
use crate::error::{Error, ErrorKind, Result};
use crate::key::AsKey;
use crate::mirror::copy::{LocalCopy, Update};
use crate::scan::ScanOptions;
use crate::stopwatch::Stopwatch;
use crate::task::Task;
use crate::watch::{Change, STRING_TYPE, Step, TypedEvent, Watch};

/// The copy counts as current while it is known to have all writes that are older than this.
const MAX_AGE: Duration = Duration::from_secs(3);
/// Longer than a usual backoff, because the store hashes a wrong password for each attempt.
const ACCESS_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Allowance for clock drift: the store's clock may run slower than this machine's by `1 / DRIFT_DIVISOR`.
const DRIFT_DIVISOR: u32 = 16;

/// The server's confirmation that the copy has all writes up to some moment.
#[derive(Clone, Copy, Debug)]
struct Confirmation {
    since: Stopwatch,
    /// An estimate of how old the confirmation already was when it arrived.
    delay: Duration,
    /// The store's time in Unix milliseconds, if the confirmation came from the current connection.
    time_ms: Option<u64>,
}

impl Confirmation {
    fn now() -> Self {
        Self {
            since: Stopwatch::start(),
            delay: Duration::ZERO,
            time_ms: None,
        }
    }

    fn age(&self) -> Duration {
        self.delay + self.since.elapsed()
    }

    /// Returns the next confirmation, which reports the store's time `time_ms`. The age of the copy drops only by as
    /// much as the store's time has advanced, so a heartbeat that was stuck in a buffer does not make the copy look
    /// current.
    fn followed_by(&self, time_ms: u64) -> Self {
        let mut next = Self::now();
        next.time_ms = Some(time_ms);
        if let Some(before_ms) = self.time_ms {
            let advance = Duration::from_millis(time_ms.saturating_sub(before_ms));
            next.delay = self.age().saturating_sub(advance + advance / DRIFT_DIVISOR);
        }
        next
    }
}

#[derive(Debug)]
struct State {
    copy: LocalCopy,
    /// Counts the changes of `copy`.
    revision: u64,
    confirmation: Confirmation,
    /// The refusal of the user, until the range has been read again.
    failure: Option<Error>,
}

impl State {
    /// How much longer the copy counts as current without a new confirmation. `None` if it is not current.
    fn time_left(&self) -> Option<Duration> {
        MAX_AGE
            .checked_sub(self.confirmation.age())
            .filter(|_| self.failure.is_none())
    }
}

/// A local copy of the strings and documents of a range. Dropping it ends its watch.
#[derive(Debug)]
pub struct Mirror {
    state: watch::Receiver<State>,
    /// The revision, and whether it was current, when [`Mirror::changed`] last returned.
    seen: (u64, bool),
    _follower: Task,
}

impl Client {
    /// Reads a range into memory, and keeps that copy up to date in the background. It drops expired keys, outlasts
    /// outages, and reads the range again if it has missed too much.
    ///
    /// ```
    /// # use firn_client::ScanOptions;
    /// # firn_testkit::example::server().run(async |client| {
    /// let mut services = client.mirror(ScanOptions::prefix("service/")).await?;
    /// client.put("service/mail", "10.0.0.7").await?;
    /// while services.get("service/mail").is_none() {
    ///     services.changed().await?;
    /// }
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The options have a limit. Otherwise fails like [`Client::read_range`].
    pub async fn mirror(&self, options: ScanOptions) -> Result<Mirror> {
        if options.limit.is_some() {
            return Err(Error::new(
                ErrorKind::Usage,
                "a mirror has a whole range: leave the limit out",
            ));
        }
        let (sender, state) = watch::channel(State {
            copy: LocalCopy::default(),
            revision: 0,
            confirmation: Confirmation::now(),
            failure: None,
        });
        let mut follower = Follower {
            client: self.untraced().consistency(Consistency::Linearizable),
            options,
            state: sender,
            first_failed_at: None,
        };
        let watch = self.span("mirror").run(|| follower.read()).await?;
        let revision = state.borrow().revision;
        let is_current = state.borrow().time_left().is_some();
        Ok(Mirror {
            state,
            seen: (revision, is_current),
            _follower: Task(tokio::spawn(follower.run(watch))),
        })
    }
}

impl Mirror {
    /// Returns the entry of a key, without a request.
    pub fn get(&self, key: impl AsKey) -> Option<Entry> {
        self.state.borrow().copy.entries.get(key.as_key()).cloned()
    }

    /// Returns all keys with their entries, in ascending order.
    pub fn entries(&self) -> Vec<(Bytes, Entry)> {
        let state = self.state.borrow();
        state
            .copy
            .entries
            .iter()
            .map(|(key, entry)| (key.clone(), entry.clone()))
            .collect()
    }

    /// Returns whether the store has confirmed in the last 3 seconds that the copy lacks no write.
    pub fn is_current(&self) -> bool {
        self.state.borrow().time_left().is_some()
    }

    /// Waits until the entries or [`Mirror::is_current`] have changed since this last returned. Cancel safe.
    ///
    /// # Errors
    /// The user may not read the range. The mirror keeps trying, and this fails until it has succeeded.
    pub async fn changed(&mut self) -> Result<()> {
        loop {
            let (revision, time_left) = {
                let state = self.state.borrow_and_update();
                if let Some(error) = &state.failure {
                    return Err(error.clone());
                }
                (state.revision, state.time_left())
            };
            let now = (revision, time_left.is_some());
            if std::mem::replace(&mut self.seen, now) != now {
                return Ok(());
            }
            if let Ok(Err(_)) =
                timeout(time_left.unwrap_or(Duration::MAX), self.state.changed()).await
            {
                return Err(Error::new(
                    ErrorKind::Usage,
                    "the runtime of the mirror has stopped",
                ));
            }
        }
    }
}

/// Whether keys of this type are mirrored. Only strings and documents are, because watch events of other types carry no
/// value.
fn is_mirrored(kind: Option<&str>) -> bool {
    matches!(kind, None | Some(STRING_TYPE | DOCUMENT_TYPE))
}

/// The task of a mirror.
struct Follower {
    client: Client,
    options: ScanOptions,
    state: watch::Sender<State>,
    first_failed_at: Option<Instant>,
}

impl Follower {
    async fn run(mut self, first: Watch) {
        let Err(mut error) = self.follow(first).await;
        loop {
            sleep(self.on_error(error)).await;
            let Err(next) = self.start_over().await;
            error = next;
        }
    }

    /// Returns the pause before the next attempt.
    fn on_error(&mut self, error: Error) -> Duration {
        match error.code() {
            Some(Code::Unauthenticated | Code::PermissionDenied) => {
                self.state.send_modify(|state| state.failure = Some(error));
                return ACCESS_POLL_INTERVAL;
            }
            Some(Code::NamespaceNotFound) => self.apply(vec![Update::RemoveAll]),
            _ => {}
        }
        let first_failed_at = self.first_failed_at.get_or_insert_with(Instant::now);
        pause_after(first_failed_at.elapsed())
    }

    async fn start_over(&mut self) -> Result<Infallible> {
        let watch = self.read().await?;
        self.follow(watch).await
    }

    /// Replaces the copy, and returns the watch that continues it.
    async fn read(&mut self) -> Result<Watch> {
        let confirmation = Confirmation::now();
        let snapshot = self
            .client
            .read_range_of_types(self.options.clone(), is_mirrored)
            .await?;
        let watch = self.client.watch_after(&snapshot).with_time();
        let mut copy = LocalCopy::default();
        for found in snapshot.entries {
            let entry = Entry {
                value: found.value,
                version: found.version,
                expires_at_ms: found.expires_at_ms,
            };
            copy.apply(Update::Key(found.key, Some(entry)));
        }
        let has_changed = self.state.borrow().copy != copy;
        self.state.send_modify(|state| {
            std::mem::swap(&mut state.copy, &mut copy);
            state.revision += u64::from(has_changed);
            state.confirmation = confirmation;
            state.failure = None;
        });
        Ok(watch)
    }

    async fn follow(&mut self, mut watch: Watch) -> Result<Infallible> {
        let mut batch = Vec::new();
        loop {
            let Step::Line(event, time_ms) = watch.step().await? else {
                self.state
                    .send_modify(|state| state.confirmation.time_ms = None);
                continue;
            };
            if let Some(typed) = event {
                let ends_batch = !typed.event.more;
                batch.push(self.update_of(typed).await?);
                if ends_batch {
                    self.apply(std::mem::take(&mut batch));
                }
            }
            if let Some(time_ms) = time_ms.filter(|_| batch.is_empty()) {
                self.first_failed_at = None;
                self.state.send_modify(|state| {
                    state.revision += u64::from(state.copy.expire(time_ms));
                    state.confirmation = state.confirmation.followed_by(time_ms);
                });
            }
        }
    }

    fn apply(&self, batch: Vec<Update>) {
        self.state.send_modify(|state| {
            for update in batch {
                state.revision += u64::from(state.copy.apply(update));
            }
        });
    }

    async fn update_of(&self, typed: TypedEvent) -> Result<Update> {
        let version = typed.event.version;
        Ok(match typed.event.change {
            Change::Put { key, .. } if !is_mirrored(typed.data_type.as_deref()) => {
                Update::Key(key, None)
            }
            Change::Put {
                key,
                value,
                expires_at_ms,
            } if typed.has_value || self.options.keys_only => Update::Key(
                key,
                Some(Entry {
                    value,
                    version,
                    expires_at_ms,
                }),
            ),
            // The event has no value, because the server no longer stores that version of a large value. Read the
            // current one.
            Change::Put { key, .. } => match self.client.get(&key).await {
                Err(error) if error.code() == Some(Code::WrongType) => Update::Key(key, None),
                found => Update::Key(key, found?),
            },
            Change::Delete { key } => Update::Key(key, None),
            Change::DeleteRange { start, end } => Update::RemoveRange(start, end),
            Change::DropNamespace => Update::RemoveAll,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock::{Mock, TIMEOUT};

    async fn answer_with_empty_range(mock: &mut Mock) {
        let page = r#"{"entries":[],"count":0,"watch_token":"token"}"#;
        mock.next().await.respond(200, "", page).await;
    }

    #[tokio::test]
    async fn a_mirror_fails_without_access_and_goes_on_when_that_returns() {
        let mut mock = Mock::start().await;
        let client = Client::builder(&mock.address).deadline(TIMEOUT);
        let client = client.build().unwrap();
        let opening = client.mirror(ScanOptions::default());
        let (mirror, ()) = tokio::join!(opening, answer_with_empty_range(&mut mock));
        let mut mirror = mirror.unwrap();
        mock.next().await.refuse(Code::PermissionDenied).await;
        while mirror.changed().await.is_ok() {}
        assert!(!mirror.is_current());

        tokio::time::pause();
        tokio::time::advance(TIMEOUT).await;
        tokio::time::resume();
        answer_with_empty_range(&mut mock).await;
        let _watch = mock.next().await;
        assert!(mirror.state.borrow().failure.is_none());
    }

    #[test]
    fn a_heartbeat_that_has_waited_in_the_socket_makes_no_copy_current() {
        let mut first = Confirmation::now().followed_by(0);
        first.since.pretend_to_sleep(Duration::from_secs(3_600));
        let waited = first.followed_by(1_000);
        assert!(waited.delay > MAX_AGE);
        assert_eq!(waited.followed_by(3_600_000).delay, Duration::ZERO);
    }
}
