//! The retry loop of a call. Each attempt is sent alone, as a request of its own, or in a *group*: one request that
//! carries the operations of many calls.
//!
//! A group carries only one attempt of each of its calls. Each call keeps its own deadline, idempotency key and retry
//! state. The server recognizes a repeated write by that key, or by its `first_attempt`, whether it comes alone or in a
//! group. So a call may switch between the two ways from one attempt to the next.

use std::time::Duration;

use http::Method;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use crate::error::{Error, ErrorKind, Result};
use crate::key_types::Consistency;
use crate::op::{Op, add_member};
use crate::routes::RouteKey;
use crate::task::locked;
use crate::transport::attempts::{Attempts, SharedFailure};
use crate::transport::dispatcher::{Kind, QueueId};
use crate::transport::gather::{CallHandle, Entry, Lane, Member, Outcome, SendRecord};
use crate::transport::group_reply::OpResult;
use crate::transport::{
    ApiRequest, ApiResponse, AttemptError, AttemptPlan, Body, SilencePolicy, Transport,
    timeout_error,
};

type Attempt<T> = std::result::Result<T, AttemptError>;

/// The successful reply to a get, a put or a delete.
pub(crate) enum OpReply {
    Alone(ApiResponse),
    Grouped(OpResult),
}

impl Transport {
    /// Sends a request and reads its response, with retries where they are safe.
    pub(crate) async fn call(&self, request: ApiRequest) -> Result<ApiResponse> {
        let mut attempts = Attempts::new(self, &request);
        loop {
            let queue = attempts.queue(Kind::Other, self.node_of(request.route.as_ref()));
            let attempt = self.attempt_alone(&mut attempts, &queue, request.clone());
            if let Some(response) = attempt.await? {
                return Ok(response);
            }
        }
    }

    /// Runs a get, a put or a delete of one key. While the client is busy, the operation is grouped with others.
    /// `request` builds the HTTP request for the case that it is sent alone.
    pub(crate) async fn call_op(
        &self,
        op: &Op<'_>,
        request: &(dyn Fn() -> ApiRequest + Sync),
    ) -> Result<OpReply> {
        let mut attempts = Attempts::new(self, &flags_of(op));
        let route = self.route(|| Some(RouteKey::new(op.namespace, op.key)));
        let mut is_groupable = op.is_groupable();
        loop {
            let kind = match (is_groupable, op.is_write()) {
                (false, _) => Kind::Other,
                (true, false) => Kind::Get,
                (true, true) => Kind::Write,
            };
            let queue = attempts.queue(kind, self.node_of(route.as_ref()));
            if is_groupable
                && attempts.permit.is_none()
                && self.shared.groups.are_useful_for(op)
                && let Some(handle) = self.enter(&mut attempts, &queue, op, route.as_ref())
            {
                match self.wait_in_group(&mut attempts, handle).await {
                    Outcome::Done(result) => {
                        attempts.record_success();
                        return Ok(OpReply::Grouped(result));
                    }
                    Outcome::Failed(failed, shared) => {
                        pause(attempts.record_failure(failed, &shared)?).await;
                    }
                    Outcome::Unsent => return Err(attempts.unsent_error()),
                    Outcome::GoAlone => is_groupable = false,
                    Outcome::Repeat => {}
                }
                continue;
            }
            // Boxed, so that the futures of thousands of grouped calls stay small.
            let attempt = Box::pin(self.attempt_alone(&mut attempts, &queue, request()));
            if let Some(response) = attempt.await? {
                return Ok(OpReply::Alone(response));
            }
        }
    }

    /// Records the size of the value that a get has returned, which is 0 for a missing key.
    pub(crate) fn record_value_size(&self, bytes: usize) {
        self.shared.groups.record_value_size(bytes);
    }

    /// Adds the call to a group. If few requests are in flight, gives the call a permit to send its own request
    /// instead, and returns `None`.
    fn enter(
        &self,
        attempts: &mut Attempts<'_>,
        queue: &QueueId,
        op: &Op<'_>,
        route: Option<&RouteKey>,
    ) -> Option<CallHandle> {
        let consistency = if op.is_write() {
            Consistency::default()
        } else {
            self.settings.consistency
        };
        let lane = Lane {
            queue: queue.clone(),
            runtime: Handle::current().id(),
            is_write: op.is_write(),
            durability: op.durability,
            consistency,
            address: attempts.own_address(),
            silence_policy: attempts.silence_policy().rounded(),
        };
        let member = || {
            let mut json = Vec::with_capacity(op.estimated_bytes());
            op.encode(&mut json);
            if let Some((name, key)) = attempts.named_key() {
                add_member(&mut json, name, key);
            }
            Member {
                json,
                needs_key: attempts.needs_key(),
                is_keyless: !attempts.policy.has_key,
                deadline: attempts.deadline,
                queued_at: Instant::now(),
                expiring_key: attempts.expiring_key(),
            }
        };
        match self
            .shared
            .groups
            .enter(&self.shared.dispatcher, &lane, member)
        {
            Entry::Alone(permit) => {
                attempts.permit = Some(permit);
                None
            }
            Entry::Joined(handle) => Some(handle),
            Entry::Opened(handle, gathering) => {
                tokio::spawn(self.clone().send_group(gathering, route.cloned()));
                Some(handle)
            }
        }
    }

    /// Waits for the outcome of a call in a group, until the call's own deadline.
    async fn wait_in_group(&self, attempts: &mut Attempts<'_>, mut handle: CallHandle) -> Outcome {
        let queued_at = handle.queued_at;
        let mut received = None;
        let mut limit = attempts.deadline.time_to_start(queued_at);
        while received.is_none() && !limit.is_zero() {
            received = timeout(limit, handle.outcome()).await.ok();
            if received.is_none() {
                limit = self.further_wait(attempts, &handle);
            }
        }
        let Some(send_record) = handle.leave() else {
            return match received {
                Some(Some(outcome)) => outcome,
                Some(None) => lost_group(ErrorKind::Unreachable),
                None => Outcome::Unsent,
            };
        };
        attempts.deadline = attempts
            .deadline
            .after_wait(queued_at, send_record.answered_at);
        attempts.record_sending(send_record.address, send_record.age);
        let outcome = match received {
            Some(Some(outcome)) => outcome,
            Some(None) => lost_group(ErrorKind::Unknown),
            None => handle
                .late_outcome()
                .unwrap_or_else(|| Outcome::failed_alone(attempts.time_out())),
        };
        if attempts.needs_key() && !matches!(outcome, Outcome::Done(_)) {
            attempts.random_key = send_record.key_of(handle.position);
        }
        outcome
    }

    /// Returns how much longer a grouped call may wait: for the reply if its group has been sent, and otherwise for the
    /// group to be sent.
    fn further_wait(&self, attempts: &Attempts<'_>, handle: &CallHandle) -> Duration {
        let now = Instant::now();
        let after_wait = |answered_at| attempts.deadline.after_wait(handle.queued_at, answered_at);
        match handle.send_record() {
            Some(SendRecord { answered_at, .. }) => after_wait(answered_at).time_left(now),
            None => after_wait(self.answered_at()).time_to_start(now),
        }
    }

    /// Makes one attempt in a request of its own. Returns `None`, after the pause, if another attempt should follow.
    async fn attempt_alone(
        &self,
        attempts: &mut Attempts<'_>,
        queue: &QueueId,
        request: ApiRequest,
    ) -> Result<Option<ApiResponse>> {
        attempts.wait_for_permit(queue).await?;
        let request = attempts.complete(request);
        let plan = attempts.plan()?;
        let outcome = timeout(plan.time_left, Box::pin(self.send_and_read(&request, plan))).await;
        match outcome.unwrap_or_else(|_| Err(attempts.time_out())) {
            Ok(response) => {
                attempts.record_success();
                locked(&self.shared.budget).record_success();
                self.record_answer();
                Ok(Some(response))
            }
            Err(failed) => {
                self.retry_alone(attempts, failed).await?;
                Ok(None)
            }
        }
    }

    /// Waits until the next attempt is due, or returns the error of the call.
    async fn retry_alone(&self, attempts: &mut Attempts<'_>, failed: AttemptError) -> Result<()> {
        if failed.is_rate_limit_of_store() {
            self.shared.groups.suspension.begin();
        }
        if failed.is_final() {
            self.record_answer();
        }
        pause(attempts.record_failure(failed, &SharedFailure::new())?).await;
        Ok(())
    }

    async fn send_and_read(&self, request: &ApiRequest, plan: AttemptPlan) -> Attempt<ApiResponse> {
        let (parts, body) = self.send(request, plan).await?.response.into_parts();
        let limit = if plan.silence_policy.may_be_repeated {
            plan.silence_policy.silence_limit
        } else {
            Duration::MAX
        };
        let body = body.read(limit).await?;
        Ok(ApiResponse {
            status: parts.status,
            headers: parts.headers,
            body,
        })
    }

    /// Opens a streaming response, with retries. Returns when the headers arrive.
    pub(crate) async fn open_with_retries(&self, request: ApiRequest) -> Result<Body> {
        let mut attempts = Attempts::new(self, &request);
        loop {
            let queue = attempts.queue(Kind::Other, self.node_of(request.route.as_ref()));
            attempts.wait_for_permit(&queue).await?;
            let plan = attempts.plan()?;
            let outcome = timeout(plan.time_left, Box::pin(self.send(&request, plan))).await;
            match outcome.unwrap_or_else(|_| Err(attempts.time_out())) {
                Ok(reply) => return Ok(reply.response.into_body()),
                Err(failed) => self.retry_alone(&mut attempts, failed).await?,
            }
        }
    }

    /// Opens a streaming response at one of the given addresses, without a permit or retries.
    pub(crate) async fn open(
        &self,
        request: &ApiRequest,
        address: usize,
        follows_silence: bool,
    ) -> Attempt<http::Response<Body>> {
        let deadline = self.settings.deadline;
        let plan = AttemptPlan {
            address,
            time_left: deadline,
            silence_policy: SilencePolicy {
                silence_limit: self.settings.silence_limit(),
                is_trusting: follows_silence,
                is_renewal: false,
                may_be_repeated: true,
                is_only_chance: self.has_only_one_chance(),
            },
        };
        match timeout(deadline, Box::pin(self.send(request, plan))).await {
            Ok(outcome) => Ok(outcome?.response),
            Err(_) => Err(timeout_error(self.shared.addresses.base(address), deadline).into()),
        }
    }
}

/// Returns a dummy request for `Attempts::new`. It has only the flags that decide how `op` is retried.
fn flags_of(op: &Op<'_>) -> ApiRequest {
    if !op.is_write() {
        return ApiRequest::new(Method::GET, String::new());
    }
    let mut request = ApiRequest::write(Method::POST, String::new());
    request.unconditional_write = op.condition().is_none();
    request
}

/// The outcome of a call whose group's task was dropped.
fn lost_group(kind: ErrorKind) -> Outcome {
    let detail = "the runtime that was sending the call has shut down";
    Outcome::failed_alone(Error::new(kind, detail).into())
}

async fn pause(time: Duration) {
    if !time.is_zero() {
        sleep(time).await;
    }
}
