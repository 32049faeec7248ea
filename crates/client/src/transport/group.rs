//! Sends one group of calls to `POST /v1/group`. The reply has one JSON line for each operation, and each call gets its
//! outcome as soon as its line arrives.
//!
//! | The reply | The calls |
//! |---|---|
//! | has a line for each operation | get their own results and errors |
//! | breaks off, or never comes | fail together, except those whose line has arrived |
//! | is a permanent error, such as a proxy's 404 | were not run, and are sent alone; grouping is suspended |

#[cfg(test)]
mod tests;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::http::{KV_DURABILITY, NDJSON};
use http::{Method, StatusCode};
use tokio::time::timeout;

use crate::backoff::random_128;
use crate::error::{Error, ErrorKind};
use crate::key_types::{Durability, durability_of};
use crate::lines::Lines;
use crate::op::{add_member, encode_ops};
use crate::routes::{Node, RouteKey};
use crate::stopwatch::Stopwatch;
use crate::task::locked;
use crate::transport::attempts::{IDEMPOTENCY_KEY, SharedFailure};
use crate::transport::direct::{Reply, is_refusal_of_node};
use crate::transport::gather::{Caller, Gathering, Lane, Outcome, SendRecord};
use crate::transport::group_reply::Line;
use crate::transport::policy::REPEAT_LIMIT;
use crate::transport::{ApiRequest, AttemptError, AttemptPlan, Transport};

const GROUP_TARGET: &str = "/v1/group";
/// The header of a reply that welcomes the IDs of groups.
const KV_GROUP_IDS: &str = "kv-group-ids";

type Attempt<T> = Result<T, AttemptError>;

/// A group whose request is in flight.
struct Flight<'a> {
    transport: &'a Transport,
    is_write: bool,
    /// The channels to the calls, indexed like the operations in the request. `None` once a call has got its outcome.
    callers: Vec<Option<Caller>>,
    unanswered: usize,
    /// Whether a call has got a result or a final error.
    has_answer: bool,
    failure: Arc<SharedFailure>,
}

impl Transport {
    /// The task of a group. `route` is that of its first call; the others were routed to the same node.
    pub(super) async fn send_group(self, gathering: Gathering, route: Option<RouteKey>) {
        // Yield, so that the other tasks that are ready can add their calls to this group.
        tokio::task::yield_now().await;
        let lane = gathering.lane();
        let _permit = self.shared.dispatcher.admit(&lane.queue).await;
        let Some((mut flight, mut request, plan)) = self.begin_sending(&gathering) else {
            return;
        };
        request.route = route;
        let outcome = tokio::select! {
            biased;
            outcome = Box::pin(flight.exchange(&request, plan)) => outcome,
            // Dropping the exchange closes its connection.
            () = gathering.abandoned() => return,
        };
        match outcome {
            Ok(mut lines) => {
                locked(&self.shared.budget).record_success();
                // The connection returns to the pool only at the end of the reply.
                drop(timeout(plan.silence_policy.silence_limit, lines.next(Duration::MAX)).await);
            }
            Err(failed) => flight.fail(&failed),
        }
    }

    /// Closes a group, and builds the request for those of its calls that are still to be sent, if any.
    fn begin_sending(
        &self,
        gathering: &Gathering,
    ) -> Option<(Flight<'_>, ApiRequest, AttemptPlan)> {
        let lane = gathering.lane();
        let members = gathering.close();
        let groups = &self.shared.groups;
        let has_id = members.iter().any(|(member, _)| member.needs_key)
            && !members.iter().any(|(member, _)| member.is_keyless)
            && groups.are_ids_welcome.load(Ordering::Relaxed);
        let mut send_record = SendRecord {
            address: lane.address.unwrap_or(self.current_address()),
            age: Stopwatch::start(),
            answered_at: self.answered_at(),
            random: random_128(),
            has_id,
            skipped: Vec::new(),
        };
        let now = send_record.age.started_at();
        let is_suspended = groups.suspension.is_active();
        let mut callers = Vec::with_capacity(members.len());
        let mut ops = Vec::with_capacity(members.len());
        let mut time_left = Duration::ZERO;
        gathering.publish(|| {
            for (position, (mut member, caller)) in members.into_iter().enumerate() {
                let deadline = member
                    .deadline
                    .after_wait(member.queued_at, send_record.answered_at);
                let is_key_stale = member
                    .expiring_key
                    .is_some_and(|age| age.elapsed() >= REPEAT_LIMIT);
                if caller.is_closed() || is_key_stale || deadline.time_to_start(now).is_zero() {
                    send_record.skipped.push(position);
                    drop(caller.send(Outcome::Unsent));
                } else if is_suspended {
                    send_record.skipped.push(position);
                    drop(caller.send(Outcome::Repeat));
                } else {
                    if member.needs_key && !has_id {
                        let key = send_record.key_text(ops.len());
                        add_member(&mut member.json, IDEMPOTENCY_KEY, &key);
                    }
                    time_left = time_left.max(deadline.time_left(now));
                    callers.push(Some(caller));
                    ops.push(member.json);
                }
            }
            send_record.clone()
        });
        if ops.is_empty() {
            return None;
        }
        let flight = Flight {
            transport: self,
            is_write: lane.is_write,
            unanswered: callers.len(),
            has_answer: false,
            callers,
            failure: Arc::new(SharedFailure::new()),
        };
        let plan = AttemptPlan {
            address: send_record.address,
            time_left,
            silence_policy: lane.silence_policy,
        };
        let request = request_of(lane, send_record.group_id().as_deref(), &ops);
        Some((flight, request, plan))
    }
}

fn request_of(lane: &Lane, group_id: Option<&str>, ops: &[Vec<u8>]) -> ApiRequest {
    let consistency = lane.consistency.parameter();
    let parameters = [
        ("durability", lane.durability.map(Durability::name)),
        ("consistency", consistency.as_deref()),
        ("group_id", group_id),
    ];
    let mut target = GROUP_TARGET.to_owned();
    let mut separator = '?';
    for (name, value) in parameters {
        if let Some(value) = value {
            target += &format!("{separator}{name}={value}");
            separator = '&';
        }
    }
    let mut request = ApiRequest::new(Method::POST, target);
    request.headers.push(("accept", NDJSON.into()));
    request.idempotent = !lane.is_write;
    let bytes = ops.iter().map(|json| json.len() + 1).sum();
    request.body = encode_ops(ops, bytes, |json, out| out.extend_from_slice(json));
    request
}

impl Flight<'_> {
    /// Sends the request, and delivers the lines until each call has had one. Returns the rest of the reply.
    async fn exchange(&mut self, request: &ApiRequest, plan: AttemptPlan) -> Attempt<Lines> {
        let reply = self.transport.send(request, plan).await;
        let welcomes_ids = |reply: &Reply| reply.response.headers().contains_key(KV_GROUP_IDS);
        let are_ids_welcome = &self.transport.shared.groups.are_ids_welcome;
        are_ids_welcome.store(reply.as_ref().is_ok_and(welcomes_ids), Ordering::Relaxed);
        let Reply { response, source } = reply?;
        let header = response.headers().get(KV_DURABILITY);
        let durability = header.and_then(|name| durability_of(name.to_str().ok()?));
        let mut lines = Lines::new(response.into_body());
        while self.unanswered > 0 {
            // Each piece of the reply is a sign of life, so the silence begins anew.
            let silence = pin!(self.transport.silence_of_reply(&source, plan));
            let mut next = tokio::select! {
                biased;
                line = lines.next(Duration::MAX) => line?,
                error = silence => return Err(error.into()),
            };
            if next.is_none() {
                let detail = "the reply to a group has ended without the result of this call";
                return Err(Error::new(ErrorKind::Unknown, detail).into());
            }
            while let Some(line) = next {
                self.deliver(Line::parse(&line)?, durability, source.owner.as_ref())?;
                next = lines.next_buffered();
            }
        }
        Ok(lines)
    }

    fn deliver(
        &mut self,
        line: Line,
        durability: Option<Durability>,
        owner: Option<&Node>,
    ) -> Attempt<()> {
        let Some(caller) = self.callers.get_mut(line.index).and_then(Option::take) else {
            let detail = format!(
                "the reply to a group has the unexpected index {}",
                line.index
            );
            return Err(Error::new(ErrorKind::Protocol, detail).into());
        };
        self.unanswered -= 1;
        let outcome = match line.into_result(durability) {
            Ok(result) => {
                self.record_answer();
                Outcome::Done(result)
            }
            Err(failed) => self.outcome_of(failed, owner),
        };
        drop(caller.send(outcome));
        Ok(())
    }

    /// Records, once per group, that the client has got a reply. That extends the default timeouts of queued calls.
    fn record_answer(&mut self) {
        if !std::mem::replace(&mut self.has_answer, true) {
            self.transport.record_answer();
        }
    }

    /// The outcome of an operation that has failed. `owner` is the node, if the group was routed to one.
    fn outcome_of(&mut self, failed: AttemptError, owner: Option<&Node>) -> Outcome {
        let code = failed.error.code();
        match code {
            // Retry in a request of its own, where the server waits for the locked key instead of failing.
            Some(Code::KeyLocked) => return Outcome::GoAlone,
            Some(Code::ValueTooLarge) if !self.is_write => return Outcome::GoAlone,
            // Retry in a request of its own, which falls back to the configured address if only this node refuses.
            Some(Code::PermissionDenied | Code::Unsupported) if owner.is_some() => {
                return Outcome::GoAlone;
            }
            Some(Code::RateLimited) => self.transport.shared.groups.suspension.begin(),
            _ => {}
        }
        let is_refusal = is_refusal_of_node(&failed.error);
        if let Some(node) = owner
            && (is_refusal || failed.error.is_outcome_unknown())
        {
            self.transport.avoid(node);
            if is_refusal || !self.is_write {
                return Outcome::Repeat;
            }
        }
        if failed.is_final() {
            self.record_answer();
        }
        Outcome::Failed(failed, Arc::clone(&self.failure))
    }

    /// Fails or repeats the calls whose result has not arrived.
    fn fail(self, failed: &AttemptError) {
        let was_not_run = is_refusal_of_groups(failed);
        if was_not_run || failed.is_rate_limit_of_store() {
            self.transport.shared.groups.suspension.begin();
        }
        for caller in self.callers.into_iter().flatten() {
            let outcome = if was_not_run {
                Outcome::Repeat
            } else {
                Outcome::Failed(failed.clone(), Arc::clone(&self.failure))
            };
            drop(caller.send(outcome));
        }
    }
}

/// Whether a group was refused for good, and none of its operations was run.
fn is_refusal_of_groups(failed: &AttemptError) -> bool {
    let Some(problem) = failed.error.problem() else {
        return false;
    };
    // A proxy's error has no code. If it is a server error, the proxy may have forwarded the request.
    let is_server_error = problem.status >= StatusCode::INTERNAL_SERVER_ERROR.as_u16();
    let may_have_run = problem.code.is_empty() && is_server_error;
    failed.is_final() && !may_have_run
}
