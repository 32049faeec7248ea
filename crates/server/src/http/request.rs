//! Tracks a request from its headers to the end of its reply, for metrics and logs.

use std::sync::Arc;
use std::sync::Mutex;
use std::time::Duration;

use firn_api::code::Code;
use firn_service::Core;
use firn_service::access::rate_limit::Client;
use http::Uri;

use crate::http::calls::Listed;
use crate::net::timeouts::Activity;
use crate::telemetry::metrics::Metrics;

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
    /// Whether the request is a group. The metrics then count each of its calls instead of the request.
    is_counted_by_calls: bool,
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
            is_counted_by_calls: false,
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

    pub(crate) fn set_counted_by_calls(&self) {
        self.lock().is_counted_by_calls = true;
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

impl Drop for Request {
    fn drop(&mut self) {
        let Outcome {
            op,
            code,
            is_long_lived,
            processing_time,
            is_counted_by_calls,
            ..
        } = *self.lock();
        let elapsed = processing_time.unwrap_or_else(|| self.now().saturating_sub(self.begin));
        if !is_counted_by_calls {
            self.metrics.request(self.proto, op, code, elapsed);
        }
        self.metrics.in_flight.dec();
        let took_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        if elapsed >= self.slow && !is_long_lived {
            let path = self.uri.path();
            match self.metrics.slow_warnings.take(self.now()) {
                Some(0) => tracing::warn!(op, code, path, took_ms, "slow request"),
                Some(skipped) => tracing::warn!(op, code, path, took_ms, skipped, "slow request"),
                None => tracing::debug!(op, code, path, took_ms, "slow request"),
            }
            let history = &self.metrics.history;
            history.record_slow(self.proto, op, code, path, elapsed);
        } else {
            let path = self.uri.path();
            tracing::debug!(
                op,
                code,
                path,
                took_us = elapsed.as_micros() as u64,
                "request"
            );
        }
        self.activity.idle();
    }
}
