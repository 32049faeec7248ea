//! Tracks a request from its headers to the end of its reply, for metrics and logs.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::Mutex;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::limits::MAX_NAMESPACE_BYTES;
use firn_service::access::rate_limit::Client;
use firn_service::request::batch::Wait;
use firn_service::traffic::load::Load;
use firn_service::traffic::slow_log::{MAX_WORD_BYTES, SlowRequest};
use firn_service::{Caller, Core, DEFAULT_NAMESPACE};
use http::Uri;

use crate::http::calls::Listed;
use crate::http::subject::Keys;
use crate::net::timeouts::Activity;
use crate::telemetry::metrics::Metrics;

/// The label `op` of a put that may wait for its key.
const WAIT_OP: &str = "wait";

/// Records the request on drop, which happens when the reply has been sent or the client has disconnected.
#[derive(derive_more::Debug)]
#[debug("Request")]
pub(crate) struct Request {
    service: Core,
    metrics: Arc<Metrics>,
    activity: Arc<Activity>,
    proto: &'static str,
    slow: Duration,
    begin: Duration,
    uri: Uri,
    outcome: Mutex<Outcome>,
}

struct Outcome {
    op: &'static str,
    code: &'static str,
    is_long_lived: bool,
    client_wait: Duration,
    /// The server's processing time. `None` until the reply starts.
    processing_time: Option<Duration>,
    /// The number of calls, if the request is a group. The metrics then count each of them instead of the request.
    calls: Option<usize>,
    /// `None` until the caller is known.
    caller: Option<Caller>,
    /// Empty if the request concerns none.
    namespace: Cow<'static, str>,
    keys: Keys,
    listed: Option<Listed>,
}

impl Request {
    pub(crate) fn begin(
        service: Core,
        metrics: Arc<Metrics>,
        activity: Arc<Activity>,
        proto: &'static str,
        slow: Duration,
        uri: Uri,
    ) -> Arc<Self> {
        activity.busy();
        metrics.in_flight.inc();
        let begin = service.store().clock().monotonic();
        // A request that is dropped before it has a reply was cancelled by the client.
        let outcome = Outcome {
            op: "other",
            code: "cancelled",
            is_long_lived: false,
            client_wait: Duration::ZERO,
            processing_time: None,
            calls: None,
            caller: None,
            namespace: Cow::Borrowed(""),
            keys: Keys::None,
            listed: None,
        };
        Arc::new(Self {
            service,
            metrics,
            activity,
            proto,
            slow,
            begin,
            uri,
            outcome: Mutex::new(outcome),
        })
    }

    pub(crate) fn proto(&self) -> &'static str {
        self.proto
    }

    /// When the request arrived, on the monotonic clock.
    pub(crate) fn began(&self) -> Duration {
        self.begin
    }

    /// Identifies the request's client for the rate limit.
    pub(crate) fn client(&self) -> Client {
        self.activity.client()
    }

    pub(crate) fn set_counted_by_calls(&self, calls: usize) {
        self.lock().calls = Some(calls);
    }

    pub(crate) fn set_caller(&self, caller: &Caller) {
        self.lock().caller = Some(caller.clone());
    }

    /// Records what the request concerns, for the slow log and the load by namespace.
    pub(crate) fn set_subject(&self, namespace: &str, keys: Keys) {
        let mut outcome = self.lock();
        outcome.namespace = match namespace {
            DEFAULT_NAMESPACE => Cow::Borrowed(DEFAULT_NAMESPACE),
            name => name[..name.floor_char_boundary(MAX_NAMESPACE_BYTES as usize)]
                .to_owned()
                .into(),
        };
        outcome.keys = keys;
    }

    /// Records that the request may wait for a key. That is no slowness, and it ends if the client disconnects.
    pub(crate) fn set_wait(&self, wait: Option<Wait>) {
        if wait.is_some_and(|wait| !wait.limit.is_zero()) {
            self.set_op(WAIT_OP);
            self.set_long_lived();
            self.activity.wait_started();
        }
    }

    pub(crate) fn is_long_lived(&self) -> bool {
        self.lock().is_long_lived
    }

    /// Keeps the request in the list of running requests, which clients probe, until its reply has ended.
    pub(super) fn keep_listed(&self, listed: Option<Listed>) {
        self.lock().listed = listed;
    }

    pub(crate) fn set_op(&self, op: &'static str) {
        self.lock().op = op;
    }

    pub(crate) fn set_code(&self, code: &'static str) {
        self.lock().code = code;
    }

    /// Marks the request as a long-lived stream, which is never logged as slow.
    pub(crate) fn set_long_lived(&self) {
        self.lock().is_long_lived = true;
    }

    /// Records that the client's deadline has ended the reply. That is how a long-lived stream is meant to end.
    pub(crate) fn reached_deadline(&self) {
        let mut outcome = self.lock();
        if !outcome.is_long_lived {
            outcome.code = Code::DeadlineExceeded.name();
        }
    }

    /// Records that the reply has started. From here on the client sets the pace, so only time in
    /// [`Request::time_processing`] is counted.
    /// Returns the time since the request began.
    pub(crate) fn reply_started(&self) -> Duration {
        let elapsed = self.now().saturating_sub(self.begin);
        let mut outcome = self.lock();
        outcome.processing_time = Some(elapsed.saturating_sub(outcome.client_wait));
        elapsed
    }

    /// Records that the client has authenticated.
    pub(crate) fn authenticated(&self) {
        self.activity.authenticated();
    }

    /// Records time spent waiting for the client, which does not count as processing time.
    pub(crate) fn add_client_wait(&self, time: Duration) {
        self.lock().client_wait += time;
    }

    /// Runs `work`, which renders more of the reply, and adds its duration to the processing time.
    pub(crate) async fn time_processing<T>(&self, work: impl Future<Output = T>) -> T {
        let begin = self.now();
        let done = work.await;
        let elapsed = self.now().saturating_sub(begin);
        if let Some(processing_time) = &mut self.lock().processing_time {
            *processing_time += elapsed;
        }
        done
    }

    fn now(&self) -> Duration {
        self.service.store().clock().monotonic()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Outcome> {
        self.outcome
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

impl Request {
    #[cold]
    fn log_as_slow(&self, outcome: &mut Outcome, took: Duration) {
        let Outcome { op, code, .. } = *outcome;
        let mut words = vec![op.into()];
        if !outcome.namespace.is_empty() {
            words.push(format!("namespace={}", outcome.namespace).into());
        }
        words.extend(std::mem::take(&mut outcome.keys).into_words(&self.uri));
        let path = self.uri.path();
        let slow = SlowRequest {
            proto: self.proto,
            op,
            code,
            took,
            user: outcome.caller.as_ref().map_or("", Caller::name).to_owned(),
            address: self.activity.peer().to_string(),
            connection: String::new(),
            path: path[..path.floor_char_boundary(MAX_WORD_BYTES)].to_owned(),
            words,
        };
        let took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        let SlowRequest { user, address, .. } = &slow;
        let request = slow.text();
        match self.metrics.slow_warnings.take(self.now()) {
            Some(skipped) => {
                let skipped = (skipped > 0).then_some(skipped);
                tracing::warn!(
                    op,
                    code,
                    path,
                    took_ms,
                    user,
                    address,
                    request,
                    skipped,
                    "slow request"
                );
            }
            None => tracing::debug!(
                op,
                code,
                path,
                took_ms,
                user,
                address,
                request,
                "slow request"
            ),
        }
        self.service.store().record_slow(slow);
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        let outcome = &mut *self.lock();
        let Outcome { op, code, .. } = *outcome;
        let now = self.now();
        let elapsed = match outcome.processing_time {
            _ if op == WAIT_OP => Duration::ZERO,
            Some(time) => time,
            None => now.saturating_sub(self.begin),
        };
        if outcome.calls.is_none() {
            self.metrics.request(self.proto, op, code, elapsed);
        }
        self.metrics.in_flight.dec();
        if let Some(caller) = &outcome.caller
            && !outcome.namespace.is_empty()
        {
            let load = Load::new(outcome.calls.unwrap_or(1) as u64, elapsed);
            let loads = &self.service.store().traffic.loads;
            loads.add(caller.name(), &outcome.namespace, load, now);
        }
        if elapsed >= self.slow && !outcome.is_long_lived {
            self.log_as_slow(outcome, elapsed);
        } else {
            let path = self.uri.path();
            let took_us = elapsed.as_micros() as u64;
            tracing::debug!(op, code, path, took_us, "request");
        }
        self.activity.idle();
    }
}
