//! Changefeed subscription with automatic reconnection.
//!
//! A [`Watch`] reads JSON lines from `GET /v1/watch` and tracks its position from changes and progress lines. If the
//! connection breaks, the server stops or heartbeats cease, it resumes at the next version and address, so every
//! change is delivered exactly once and in order. It fails if the server rejects the request (for example with 410
//! `version_too_old` after a long disconnection) or stays unreachable for [`WatchOptions::patience`].
//!
//! In a sharded store the position is a [token](Watch::token) instead of a version, and the order holds for each key.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::{NDJSON, PREFER, PREFER_TIME, WatchLine};
use http::Method;
use serde::Deserialize;
use tokio::time::Instant;

use crate::backoff::{pause_after_refusal, random_fraction};
use crate::client::{Client, Query, member};
use crate::error::{Error, ErrorKind, Result};
use crate::key::{IntoKey, earlier_end};
use crate::lines::Lines;
use crate::trace::log_retry;
use crate::transport::{ApiRequest, AttemptError};
use crate::tuple::{FromElements, unpack};

/// The heartbeat interval that the client requests.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// The client reconnects after this long without a line.
const SILENCE_LIMIT: Duration = Duration::from_secs(4);
/// The data type of a put event that has no `type` field.
pub(crate) const STRING_TYPE: &str = "string";

/// Options of a watch. The default delivers every future change in the client's namespace.
#[derive(Clone, Debug)]
pub struct WatchOptions {
    /// The first version to deliver. `None` starts with the next commit.
    pub from: Option<u64>,
    /// The first key, inclusive.
    pub start: Option<Vec<u8>>,
    /// The end, exclusive.
    pub end: Option<Vec<u8>>,
    /// Only keys with this prefix.
    pub prefix: Option<Vec<u8>>,
    /// Watch all namespaces instead of the client's.
    pub all_namespaces: bool,
    /// Omit values.
    pub keys_only: bool,
    /// How long the server may be unreachable before the watch fails. Default: 60 s.
    pub patience: Duration,
}

impl Default for WatchOptions {
    fn default() -> Self {
        Self {
            from: None,
            start: None,
            end: None,
            prefix: None,
            all_namespaces: false,
            keys_only: false,
            patience: Duration::from_secs(60),
        }
    }
}

impl WatchOptions {
    /// Watches every change from `version` on.
    pub fn from(version: u64) -> Self {
        Self {
            from: Some(version),
            ..Self::default()
        }
    }

    /// Only keys with this prefix. A [tuple](crate::tuple) selects itself and the tuples that extend it, for which it
    /// also narrows the end.
    #[must_use]
    pub fn prefix(self, prefix: impl IntoKey) -> Self {
        let (prefix, end) = prefix.into_prefix();
        Self {
            prefix: Some(prefix),
            end: earlier_end(self.end, end),
            ..self
        }
    }
}

/// A change to a key, a range or a namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// The key was set to this value.
    Put {
        /// The key.
        key: Bytes,
        /// The value. Empty if the event has none. Use [`TypedEvent::has_value`] to distinguish that from an empty
        /// string.
        value: Bytes,
        /// Expiry time in Unix milliseconds. The expiry itself produces no event.
        expires_at_ms: Option<u64>,
    },
    /// The key was deleted.
    Delete {
        /// The key.
        key: Bytes,
    },
    /// All keys from `start` (inclusive) to `end` (exclusive) were deleted.
    DeleteRange {
        /// The first key of the range.
        start: Bytes,
        /// The end of the range, exclusive.
        end: Bytes,
    },
    /// The namespace was dropped with all its keys.
    DropNamespace,
}

/// One change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    /// The sequence number of the change.
    pub version: u64,
    /// The last sequence number of the batch, shared by all changes in that batch.
    pub commit: u64,
    /// Another change of the same batch follows.
    pub more: bool,
    /// The namespace of the change.
    pub namespace: String,
    /// The change itself.
    pub change: Change,
}

impl WatchEvent {
    /// Decodes the key of a put or a delete that is a [tuple](crate::tuple). Returns `None` for other changes.
    ///
    /// # Errors
    /// Fails like [`unpack`].
    pub fn key_tuple<T: FromElements>(&self) -> Result<Option<T>> {
        match &self.change {
            Change::Put { key, .. } | Change::Delete { key } => unpack(key).map(Some),
            Change::DeleteRange { .. } | Change::DropNamespace => Ok(None),
        }
    }
}

/// A change, with the type of the key and whether the change has its value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TypedEvent {
    /// The change.
    pub event: WatchEvent,
    /// For a [`Change::Put`], the type of the key as Redis's `TYPE` names it, such as `string` or `hash`.
    pub data_type: Option<Cow<'static, str>>,
    /// Whether the change is a [`Change::Put`] with the key's value. It has none for a collection, for a large string
    /// or JSON document whose version is no longer stored, and with [`WatchOptions::keys_only`].
    pub has_value: bool,
}

/// A fast check of whether a JSON line may have a [`TypeMember`]. The text cannot match inside a key or a value, where
/// its quotes would be escaped.
fn has_type_member(line: &[u8]) -> bool {
    std::str::from_utf8(line).is_ok_and(|line| line.contains("\"type\":"))
}

/// The `type` field of a put event. A collection has this field instead of a value, and a JSON document has both.
#[derive(Debug, Deserialize)]
struct TypeMember {
    #[serde(rename = "type")]
    name: Option<String>,
}

/// The extra JSON fields of a watch line in a sharded store, and the store's time in a heartbeat.
#[derive(Debug, Default, Deserialize)]
struct ShardMembers {
    token: Option<String>,
    shard: Option<u16>,
    txn: Option<String>,
    time_ms: Option<u64>,
    #[serde(default)]
    unreachable_shards: Vec<u16>,
}

/// A changefeed subscription.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    options: WatchOptions,
    /// The next version to deliver. `None` until the server's first line, unless the options set `from`.
    next: Option<u64>,
    /// The shard fields of the last line. Before the first line, only the token to resume from, if any.
    sharded: ShardMembers,
    lines: Option<Lines>,
    /// Whether the connection of `lines` has sent a line.
    has_first_line: bool,
    /// The index of the address in use.
    address: usize,
    /// The number of failures since the last successful line.
    failures: usize,
    /// How many of the `failures` were `version_too_old` errors.
    too_old_refusals: usize,
    first_failed_at: Option<Instant>,
    wants_time: bool,
    /// The time of the last line, in Unix milliseconds.
    time_ms: Option<u64>,
    /// Total backoff since the last successful line. Approximates how long the server has been unreachable.
    unreachable_for: Duration,
}

/// What [`Watch::step`] has found.
pub(crate) enum Step {
    /// A line was read. It may have a change, and it may have a time (Unix milliseconds) up to which all changes,
    /// including this one, have been delivered.
    Line(Option<TypedEvent>, Option<u64>),
    /// The connection was lost.
    Interrupted,
}

/// The reason why reading a line failed.
enum WatchFailure {
    /// Reconnect after the longer of the server's suggested delay and the client's backoff.
    Retry(AttemptError),
    Fatal(Error),
}

impl Watch {
    pub(crate) fn new(client: Client, options: WatchOptions) -> Self {
        Self {
            next: options.from,
            address: client.transport().current_address(),
            failures: 0,
            too_old_refusals: 0,
            client,
            options,
            sharded: ShardMembers::default(),
            lines: None,
            has_first_line: false,
            first_failed_at: None,
            wants_time: false,
            time_ms: None,
            unreachable_for: Duration::ZERO,
        }
    }

    /// Returns the version from which a new watch would resume: all earlier changes were delivered or filtered out.
    /// `None` until the server has reported its current version. A store with several shards refuses it: use
    /// [`Watch::token`] if there is one.
    pub fn next_version(&self) -> Option<u64> {
        self.next
    }

    /// Continues at the [token](Watch::token) of a watch or [of a range](crate::Scan::watch_token), through any node.
    /// Replaces [`WatchOptions::from`].
    #[must_use]
    pub fn resume(mut self, token: impl Into<String>) -> Self {
        let token: String = token.into();
        // The token of a store without shards is a version.
        self.next = token.parse().ok();
        self.sharded.token = self.next.is_none().then_some(token);
        self.lines = None;
        self
    }

    /// Returns the token from which a new watch would [resume](Watch::resume). `None` unless the store is sharded.
    pub fn token(&self) -> Option<&str> {
        self.sharded.token.as_deref()
    }

    /// Returns the shard of the change that [`Watch::next`] has just returned. Its versions are those of that shard.
    pub fn shard(&self) -> Option<u16> {
        self.sharded.shard
    }

    /// Returns the ID of the cross-shard transaction that made the change last returned by [`Watch::next`], if any.
    pub fn transaction(&self) -> Option<&str> {
        self.sharded.txn.as_deref()
    }

    /// Returns the shards that the server could not reach at its last heartbeat, if no change has arrived since. Their
    /// changes are delivered when they return.
    pub fn unreachable_shards(&self) -> &[u16] {
        &self.sharded.unreachable_shards
    }

    /// Returns the first version that the watch will deliver, asking the server if `from` was not set. Every change
    /// committed after this call returns is delivered, so call it before reading the initial state.
    ///
    /// # Errors
    /// Fails like [`Watch::next`].
    pub async fn begin(&mut self) -> Result<u64> {
        loop {
            if let Some(next) = self.next {
                return Ok(next);
            }
            // The server's first line reports the start position, so no change is discarded here.
            self.step().await?;
        }
    }

    /// Waits for the next change, reconnecting as needed. Cancel safe.
    ///
    /// # Errors
    /// The server rejected the watch or was unreachable for [`WatchOptions::patience`]. The call can be retried.
    pub async fn next(&mut self) -> Result<WatchEvent> {
        Ok(self.next_typed().await?.event)
    }

    /// Like [`Watch::next`], and also returns the type of the key and whether the change has its value.
    ///
    /// # Errors
    /// Fails like [`Watch::next`].
    pub async fn next_typed(&mut self) -> Result<TypedEvent> {
        loop {
            if let Step::Line(Some(event), _) = self.step().await? {
                return Ok(event);
            }
        }
    }

    /// Configures the watch for a mirror: it retries for ever, and asks for the store's time.
    pub(crate) fn with_time(mut self) -> Self {
        self.wants_time = true;
        self.options.patience = Duration::MAX;
        self
    }

    /// Reads one line, or deals with one failure.
    pub(crate) async fn step(&mut self) -> Result<Step> {
        self.time_ms = None;
        match self.advance().await {
            Ok(event) => Ok(Step::Line(event, self.time_ms)),
            Err(failure) => self.back_off(failure).await.map(|()| Step::Interrupted),
        }
    }

    /// Sleeps for the reconnection backoff. Fails if the error is permanent or the server has been unreachable too
    /// long.
    async fn back_off(&mut self, failure: WatchFailure) -> Result<()> {
        self.lines = None;
        let addresses = self.client.transport().address_count();
        let failed = match failure {
            // Try the next address: another node may have retained older changes.
            WatchFailure::Fatal(error)
                if error.code() == Some(Code::VersionTooOld)
                    && self.too_old_refusals + 1 < addresses =>
            {
                self.too_old_refusals += 1;
                self.address = (self.address + 1) % addresses;
                return Ok(());
            }
            WatchFailure::Fatal(error) => {
                self.forget_failures();
                return Err(error);
            }
            WatchFailure::Retry(failed) => failed,
        };
        let transport = self.client.transport().clone();
        let failed_at = transport.base(self.address);
        self.address = transport.leave_address(self.address);
        self.failures += 1;
        if !self.failures.is_multiple_of(addresses) {
            log_retry(failed_at, &failed.error, Duration::ZERO);
            return Ok(());
        }
        if self.unreachable_for >= self.options.patience {
            self.forget_failures();
            return Err(failed.error);
        }
        let failing_for = self
            .first_failed_at
            .get_or_insert_with(Instant::now)
            .elapsed();
        let code = failed.error.code();
        let wait = pause_after_refusal(failing_for, code, failed.retry_after, random_fraction());
        self.unreachable_for = self.unreachable_for.saturating_add(wait);
        log_retry(failed_at, &failed.error, wait);
        tokio::time::sleep(wait).await;
        Ok(())
    }

    fn forget_failures(&mut self) {
        self.failures = 0;
        self.too_old_refusals = 0;
        self.first_failed_at = None;
        self.unreachable_for = Duration::ZERO;
    }

    /// Reads one line, or connects if there is no connection.
    async fn advance(&mut self) -> std::result::Result<Option<TypedEvent>, WatchFailure> {
        let Some(lines) = &mut self.lines else {
            let started_at = Instant::now();
            let connected = self.connect().await;
            if connected.is_err() {
                // Count the failed attempt as downtime too. The server may have waited for a leader far longer than the
                // backoff.
                self.unreachable_for += started_at.elapsed();
            }
            return connected.map(|()| None);
        };
        match lines.next(SILENCE_LIMIT).await {
            Ok(Some(line)) => self.handle_line(&line),
            Ok(None) => {
                let error = Error::new(ErrorKind::Unknown, "the stream ended unexpectedly");
                Err(WatchFailure::Retry(error.into()))
            }
            Err(error) if matches!(error.kind, ErrorKind::Protocol) => {
                Err(WatchFailure::Fatal(error))
            }
            Err(error) => Err(WatchFailure::Retry(error.into())),
        }
    }

    fn handle_line(
        &mut self,
        text: &[u8],
    ) -> std::result::Result<Option<TypedEvent>, WatchFailure> {
        let protocol_error =
            |detail: String| WatchFailure::Fatal(Error::new(ErrorKind::Protocol, detail));
        let invalid = |e| protocol_error(format!("invalid line in the watch stream: {e}"));
        // In a sharded store, a progress line brings a token before the first change. So while there is no token, a
        // change has no shard fields, and this extra parse can be skipped.
        let may_have_token = self.sharded.token.is_some() || !text.starts_with(b"{\"op\"");
        let sharded: ShardMembers = if may_have_token {
            serde_json::from_slice(text).map_err(invalid)?
        } else {
            ShardMembers::default()
        };
        let line: WatchLine = serde_json::from_slice(text).map_err(invalid)?;
        if let Some(problem) = line.error {
            let error = Error::api(problem);
            return Err(match error.code() {
                Some(code) if code.is_transient() => WatchFailure::Retry(error.into()),
                _ => WatchFailure::Fatal(error),
            });
        }
        self.time_ms = sharded.time_ms;
        // Reset the failure count only from the second line on. The first line just reports the start position, and the
        // node may still fail to deliver anything.
        if self.has_first_line {
            self.forget_failures();
        }
        self.has_first_line = true;
        self.unreachable_for = Duration::ZERO;
        if sharded.token.is_some() {
            self.sharded = sharded;
        }
        if let Some(progress) = line.progress {
            self.next = self.next.max(Some(progress.saturating_add(1)));
        }
        if line.end {
            let error = Error::new(ErrorKind::Unknown, "the server ended the stream");
            return Err(WatchFailure::Retry(error.into()));
        }
        let Some(op) = line.op.as_deref() else {
            return Ok(None);
        };
        let (Some(version), Some(namespace)) = (line.version, line.ns) else {
            return Err(protocol_error(
                "a watch event has no version or namespace".into(),
            ));
        };
        let member = |name, text, b64| member(name, text, b64).map_err(WatchFailure::Fatal);
        // `next` is a version of shard 0, so a change from another shard does not advance it.
        let next = match self.sharded.shard {
            None | Some(0) => Some(version.saturating_add(1)),
            Some(_) => self.next,
        };
        let missing = |name: &str| protocol_error(format!("a watch event lacks {name}"));
        let key = member("key", line.key, line.key_b64)?;
        let has_value = line.value.is_some() || line.value_b64.is_some();
        let data_type = match op {
            "put" if has_value && !has_type_member(text) => Some(Cow::Borrowed(STRING_TYPE)),
            "put" => {
                let member: TypeMember = serde_json::from_slice(text).map_err(invalid)?;
                Some(member.name.map_or(Cow::Borrowed(STRING_TYPE), Cow::Owned))
            }
            _ => None,
        };
        let change = match op {
            "put" => Change::Put {
                key: key.ok_or_else(|| missing("a key"))?,
                value: member("value", line.value, line.value_b64)?.unwrap_or_default(),
                expires_at_ms: line.expires_at_ms,
            },
            "delete" => Change::Delete {
                key: key.ok_or_else(|| missing("a key"))?,
            },
            "delete_range" => Change::DeleteRange {
                start: member("start", line.start, line.start_b64)?
                    .ok_or_else(|| missing("a start"))?,
                end: member("to", line.to, line.to_b64)?.ok_or_else(|| missing("an end"))?,
            },
            "drop_namespace" => Change::DropNamespace,
            // Unknown operation from a newer server: skip it and advance the position.
            _ => {
                self.next = next;
                return Ok(None);
            }
        };
        self.next = next;
        let event = WatchEvent {
            version,
            commit: line.commit.unwrap_or(version),
            more: line.more,
            namespace,
            change,
        };
        Ok(Some(TypedEvent {
            event,
            data_type,
            has_value,
        }))
    }

    async fn connect(&mut self) -> std::result::Result<(), WatchFailure> {
        let options = &self.options;
        let mut query = Query::default();
        match self.token() {
            Some(token) => query.add("token", Some(token.to_owned())),
            None => query.add("from", self.next.map(|next| next.to_string())),
        }
        query.add_bytes("start", options.start.as_deref());
        query.add_bytes("end", options.end.as_deref());
        query.add_bytes("prefix", options.prefix.as_deref());
        query.add("all_ns", options.all_namespaces.then(|| "true".into()));
        query.add("keys_only", options.keys_only.then(|| "true".into()));
        query.add("heartbeat", Some(firn_api::duration::print(HEARTBEAT)));
        let path = if options.all_namespaces {
            "/v1/watch".into()
        } else {
            self.client.target("watch")
        };
        let mut call = ApiRequest::new(Method::GET, query.append_to(path));
        call.headers.push(("accept", NDJSON.into()));
        if self.wants_time {
            call.headers.push((PREFER, PREFER_TIME.into()));
        }
        let span = self.client.span("watch");
        // Only the first connection has a span. The others are logged as retries.
        self.client = self.client.untraced();
        let transport = self.client.transport();
        let address = self.address;
        // If the caller cancels while this address is silent, the next call uses another.
        self.address = (address + 1) % transport.address_count();
        let opening = transport.open(&call, address, self.failures > 0);
        let opened = span.instrument(Box::pin(opening)).await;
        self.address = address;
        match opened {
            Ok(response) => {
                self.lines = Some(Lines::new(response.into_body()));
                self.has_first_line = false;
                Ok(())
            }
            Err(failed) => {
                span.record_error(&failed.error);
                let should_retry = match &failed.error.kind {
                    ErrorKind::Unreachable | ErrorKind::Unknown | ErrorKind::Deadline => true,
                    ErrorKind::Tls => self.failures + 1 < transport.address_count(),
                    _ if failed.error.code() == Some(Code::RateLimited) => true,
                    _ => failed.retry_after.is_some(),
                };
                Err(if should_retry {
                    WatchFailure::Retry(failed)
                } else {
                    WatchFailure::Fatal(failed.error)
                })
            }
        }
    }
}
