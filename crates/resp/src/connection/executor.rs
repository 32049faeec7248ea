//! Waits for the outcome of a connection's request.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use firn_common::cancellation::Cancellation;
use firn_service::Service;
use firn_service::error::client_left;
use firn_service::forwarding::Unblock;
use firn_service::input_buffer::Peer;
use firn_service::redis::CommandRequest;
use tokio::time::timeout;

use super::caching;
use super::socket::{Socket, disconnected};
use crate::blocked::UnblockReason;
use crate::pubsub::publish_all;
use crate::session::replies::Outcome;
use crate::session::{CallResult, Session};

/// How long a blocked command may take to leave its queue after its client is gone. Then it is cancelled, so that it
/// consumes no element once a leader is available again.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(200);
/// Replaces `LEAVE_TIMEOUT` for a command that has not yet made its first attempt to get data.
const FIRST_TRY_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the session's call or request, and hands it the result.
pub(super) async fn run(session: &mut Session, socket: &mut Socket) -> io::Result<()> {
    session.split_plain_by_shard();
    let queued = &session.request;
    if queued.is_plain() {
        Box::pin(write_plain(session)).await;
        return Ok(());
    }
    let needs_executor =
        queued.is_pipeline() && (queued.is_command_next() || !queued.is_partly_answered);
    if !needs_executor && !session.is_waiting() {
        Box::pin(publish_and_reply(session, Outcome::Written(0))).await;
        return Ok(());
    }
    let request = session.take_request();
    let service = session.service().clone();
    let unblock = Unblock::default();
    let mut outcome = {
        let mut call = pin!(service.execute(&request, &unblock));
        match poll_fn(|cx| Poll::Ready(call.as_mut().poll(cx))).await {
            Poll::Ready(outcome) => outcome,
            Poll::Pending if session.current.blocked.is_some() => {
                let blocked = session.current.blocked.as_ref();
                let asks_to_wait = blocked.is_some_and(|blocked| blocked.asks_to_wait);
                let since = session.start_clock();
                let outcome = Box::pin(wait_blocked(session, socket, call, &unblock)).await?;
                if asks_to_wait {
                    session.exclude_wait(since);
                }
                outcome
            }
            Poll::Pending if may_take_long(&service, &request) => {
                wait_while_connected(socket, call, &unblock).await
            }
            Poll::Pending => call.await,
        }
    };
    if let Ok(response) = &outcome
        && session.current.blocked.is_some()
        && session.caching.tracking.is_some()
    {
        Box::pin(caching::after_blocking(session, socket, &request, response)).await?;
    }
    session.complete(&request, &mut outcome);
    if session.is_waiting() {
        session.end_call(outcome);
        return Ok(());
    }
    match session.outcome_of_pipeline(request, &mut outcome) {
        Some(outcome) if session.request.messages.is_empty() => session.reply(outcome, &[]),
        Some(outcome) => Box::pin(publish_and_reply(session, outcome)).await,
        None => return Ok(()),
    }
    if !session.connection.watched.is_empty() {
        Box::pin(session.record_created_watched_keys()).await;
    }
    if !session.request.is_empty() {
        // The pipeline took long, so yield to other connections.
        tokio::task::yield_now().await;
    }
    Ok(())
}

async fn write_plain(session: &mut Session) {
    let written = session.write_plain().await;
    let result = session.accept_plain(written);
    if let Some(outcome) = session.outcome_of_plain(&result) {
        publish_and_reply(session, outcome).await;
    }
}

/// Publishes the messages that have waited for an outcome, and writes the replies.
async fn publish_and_reply(session: &mut Session, outcome: Outcome<'_>) {
    let count = session.request.messages_within(outcome.commands());
    let mut published = Vec::new();
    if count > 0 && matches!(outcome, Outcome::Refused(..)) && session.cancellation.is_cancelled() {
        published.resize_with(count, || Err(client_left().into()));
    } else if count > 0 {
        // Publish the notifications of earlier commands before these messages.
        session.acked();
        let messages = &session.request.messages;
        published = publish_all(&session.shared, &session.client, messages, count).await;
    }
    session.reply(outcome, &published);
}

/// Whether a request can take long: a slow script may be retried many times, and a request in a sharded store may wait
/// for keys of other shards.
fn may_take_long(service: &Service, request: &CommandRequest) -> bool {
    service.store().is_sharded() || request.commands().scripts().next().is_some()
}

/// Awaits a request that may take long. Sets `unblock` if the client disconnects, which makes the request give up.
async fn wait_while_connected<T>(
    socket: &mut Socket,
    mut call: Pin<&mut impl Future<Output = T>>,
    unblock: &Unblock,
) -> T {
    // Do not check for a disconnect at first. A client that has closed only its sending side still expects a reply.
    if let Ok(outcome) = timeout(FIRST_TRY_TIMEOUT, call.as_mut()).await {
        return outcome;
    }
    poll_fn(|cx| {
        if !unblock.is_set() && socket.input_buffer.poll_peer(&mut *socket.stream, cx) == Peer::Gone
        {
            unblock.set();
        }
        call.as_mut().poll(cx)
    })
    .await
}

/// Waits for a blocking command, and ends its wait if the client or the server needs that.
async fn wait_blocked(
    session: &mut Session,
    socket: &mut Socket,
    mut call: Pin<&mut impl Future<Output = CallResult>>,
    unblock: &Unblock,
) -> io::Result<CallResult> {
    let core = session.shared.core.clone();
    let mut has_waited = false;
    if let Some(blocked) = &mut session.current.blocked {
        has_waited = blocked.request.since_ms.is_some();
        if blocked.blocked_guard.is_none() {
            // Ignore a `CLIENT UNBLOCK` that arrived too late for the previous command.
            socket.poll_mailbox(&mut Context::from_waker(std::task::Waker::noop()))?;
            socket.unblock = None;
            blocked.blocked_guard = Some(core.redis().count_blocked());
            socket.client.record_blocked(true);
        }
    }
    let wait = async {
        // The replies to earlier commands must not wait for this one.
        session.settle().await;
        session.acked();
        if !session.out.bytes.is_empty() {
            socket.write_before_waiting(session).await?;
        }
        session.release_replies();
        loop {
            let ended = poll_fn(|cx| {
                if let Some(is_gone) = must_end(session, socket, cx)? {
                    return Poll::Ready(io::Result::Ok(Some((None, is_gone))));
                }
                socket.receipts.clear();
                match call.as_mut().poll(cx) {
                    Poll::Ready(outcome) => Poll::Ready(Ok(Some((Some(outcome), false)))),
                    Poll::Pending if socket.messages.is_empty() => Poll::Pending,
                    Poll::Pending => Poll::Ready(Ok(None)),
                }
            });
            match ended.await? {
                Some(ended) => break Ok(ended),
                // Messages and invalidations do not wait for the command either.
                None => socket.send_messages(session).await?,
            }
        }
    };
    let waited: io::Result<_> = wait.await;
    unblock.set();
    match waited {
        Ok((Some(outcome), _)) => Ok(outcome),
        Ok((None, false)) => Ok(call.await),
        // A client that has only closed its sending side gets the data that was there when it sent the command.
        Ok((None, true)) if !has_waited => Ok(cancel_after(FIRST_TRY_TIMEOUT, call).await),
        gone => {
            if let Ok(mut response) = cancel_after(LEAVE_TIMEOUT, call).await {
                // The client is gone, but the command may have consumed an element. Its notifications must still be
                // published.
                session.accept(&mut response);
            }
            Err(gone.err().unwrap_or_else(disconnected))
        }
    }
}

/// Awaits `call`. After `limit`, cancels it so that it cannot start any more, and awaits its result.
async fn cancel_after(
    limit: Duration,
    mut call: Pin<&mut impl Future<Output = CallResult>>,
) -> CallResult {
    if let Ok(outcome) = timeout(limit, call.as_mut()).await {
        return outcome;
    }
    Cancellation::current().cancel();
    call.await
}

/// Returns `Some` if the wait must end, with `true` if the client has disconnected.
fn must_end(
    session: &mut Session,
    socket: &mut Socket,
    cx: &mut Context<'_>,
) -> io::Result<Option<bool>> {
    socket.poll_mailbox(cx)?;
    let needs_check = session.have_users_changed() || session.closing;
    let is_paused = session.shared.pause.is_on();
    let Some(blocked) = &mut session.current.blocked else {
        return Ok(Some(false));
    };
    match socket.unblock.take() {
        Some(true) => blocked.unblock_reason = Some(UnblockReason::WithError),
        Some(false) => blocked.unblock_reason = Some(UnblockReason::AsTimeout),
        None if socket.shutting_down => drop(
            blocked
                .unblock_reason
                .get_or_insert(UnblockReason::AsTimeout),
        ),
        None => {}
    }
    Ok(
        match socket.input_buffer.poll_peer(&mut *socket.stream, cx) {
            Peer::Gone => Some(true),
            Peer::Overflowing => Some(false),
            Peer::Connected | Peer::Sending => {
                (needs_check || blocked.unblock_reason.is_some() || is_paused && blocked.writes)
                    .then_some(false)
            }
        },
    )
}
