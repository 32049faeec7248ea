//! The input and output of a connection: reads and writes with their timeouts, and the messages that others push to it.

use std::collections::VecDeque;
use std::future::{Future as _, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use firn_common::BoxFuture;
use firn_service::budget::{Allowance, COUNTED_REPLY_BYTES, UNCOUNTED_BUFFER_BYTES};
use firn_service::error::Error;
use firn_service::input_buffer::{BUFFER_INPUT_AFTER, ClientStream, InputBuffer, Peer};
use firn_service::reserved_bytes::ReservedBytes;
use tokio::io::{AsyncReadExt as _, AsyncWrite as _};
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::time::Sleep;

use crate::clients::{Client, ClientMessage};
use crate::session::Session;
use crate::stats::ThreadCounters;

/// The largest capacity of a buffer that an idle connection keeps, in bytes.
pub(super) const MAX_IDLE_BUFFER: usize = 64 << 10;
/// Queued messages are joined into writes of up to this size.
const MESSAGE_WRITE_BYTES: usize = 32 << 10;
/// Unsent replies of up to this many bytes are not charged to the memory budget, so they never get a slow client
/// disconnected.
const UNCOUNTED_REPLY_BYTES: usize = 2 * UNCOUNTED_BUFFER_BYTES;

/// The timeouts of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct RespTimeouts {
    /// Timeout for the next command. Zero disables it.
    pub(super) idle: Duration,
    /// Timeout for a write to the client that makes no progress.
    pub(super) write: Duration,
}

/// The write timeout for a reply that exceeds the memory budget but can no longer be refused, such as the leader's
/// reply to a forwarded command.
const OVER_BUDGET_TIMEOUT: Duration = Duration::from_millis(250);

/// The socket and the mailbox of a connection.
pub(super) struct Socket {
    pub(super) stream: Box<dyn ClientStream>,
    pub(super) client: Arc<Client>,
    pub(super) counters: Arc<ThreadCounters>,
    pub(super) inbox: UnboundedReceiver<ClientMessage>,
    pub(super) timeouts: RespTimeouts,
    /// Input that arrived while the connection was waiting.
    pub(super) input_buffer: InputBuffer,
    /// Pushed messages that have not been sent yet.
    pub(super) messages: VecDeque<bytes::Bytes>,
    /// The flush markers from the mailbox. They are dropped once `messages` are sent, or when the client does not read.
    pub(super) receipts: Vec<mpsc::Sender<()>>,
    /// The server is shutting down: close once no commands are pending.
    pub(super) shutting_down: bool,
    /// Set by `CLIENT UNBLOCK`. The flag says whether to reply with an error.
    pub(super) unblock: Option<bool>,
}

fn killed() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "closed by the server")
}

pub(super) fn disconnected() -> io::Error {
    io::Error::new(
        io::ErrorKind::UnexpectedEof,
        "the client left while its command waited",
    )
}

/// The error for a blocking command whose client has sent more input behind it than the connection can buffer.
const OVERFLOW: &str = "ERR the requests behind this blocked command exceed limits.body_bytes or \
                        limits.inflight_bytes; nothing was taken. Connect again, and wait for its reply before \
                        sending that much";

impl Socket {
    /// Drains the mailbox. Call this before every wait, because a wakeup consumes the registered waker.
    pub(super) fn poll_mailbox(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while let Poll::Ready(received) = self.inbox.poll_recv(cx) {
            match received {
                Some(ClientMessage::Message(message)) => self.messages.push_back(message),
                Some(ClientMessage::Changed(changed, reserved)) => {
                    self.client.dequeue_bytes(changed.size());
                    let message = changed.message(self.client.proto(), self.client.is_subscribed());
                    if let Some(message) = message {
                        self.client.queue_bytes(message.len());
                        self.messages
                            .push_back(ReservedBytes::wrap(message.into(), reserved));
                    }
                }
                Some(ClientMessage::Receipt(receipt)) => self.receipts.push(receipt),
                // This message only wakes the task, which then checks whether users have changed.
                Some(ClientMessage::CheckLogin) => {}
                Some(ClientMessage::Drain) => self.shutting_down = true,
                Some(ClientMessage::Unblock(with_error)) => self.unblock = Some(with_error),
                Some(ClientMessage::Close) | None => return Err(killed()),
            }
        }
        Ok(())
    }

    /// Reads input, and sends pushed messages while it waits. Returns 0 if the connection should close. With
    /// `lacks_memory`, fails with `WouldBlock` instead of decrypting a long TLS record.
    pub(super) async fn read(
        &mut self,
        buffer: &mut Vec<u8>,
        session: &mut Session,
        lacks_memory: bool,
    ) -> io::Result<usize> {
        let idle = self.timeouts.idle;
        let mut timer = (!idle.is_zero()).then(|| Box::pin(tokio::time::sleep(idle)));
        self.client.record_idle(true);
        while session.check_login() {
            let mut has_waited = false;
            let read = poll_fn(|cx| {
                // Skip an empty mailbox after a wakeup. Most wakeups bring input, and registering the mailbox's waker
                // is then wasted work.
                let skips_mailbox = has_waited && self.inbox.is_empty();
                has_waited = !skips_mailbox;
                if !skips_mailbox {
                    self.poll_mailbox(cx)?;
                }
                if !self.messages.is_empty() {
                    return Poll::Ready(Ok(None));
                }
                if !self.receipts.is_empty() && !session.is_login_outdated() {
                    self.receipts.clear();
                }
                if !self.input_buffer.is_empty() {
                    let before = buffer.len();
                    let spare_capacity = buffer.capacity() - before;
                    self.input_buffer
                        .take(spare_capacity, |bytes| buffer.extend_from_slice(bytes));
                    return Poll::Ready(Ok(Some(buffer.len() - before)));
                }
                if lacks_memory && self.stream.is_long_record_next() {
                    return Poll::Ready(Err(io::ErrorKind::WouldBlock.into()));
                }
                if let Poll::Ready(read) = pin!(self.stream.read_buf(buffer)).poll(cx) {
                    return Poll::Ready(read.map(Some));
                }
                if skips_mailbox {
                    // The mailbox was skipped and has no waker. Wake this task, so that the next poll registers one.
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                if self.shutting_down {
                    return Poll::Ready(Ok(Some(0)));
                }
                if session.is_login_outdated() {
                    return Poll::Ready(Ok(None));
                }
                match poll_timer(&mut timer, cx) {
                    Poll::Ready(()) => Poll::Ready(Ok(Some(0))),
                    Poll::Pending => Poll::Pending,
                }
            });
            match read.await? {
                Some(read) => {
                    self.client.record_idle(false);
                    self.counters.lock().traffic.input_bytes += read as u64;
                    return Ok(read);
                }
                None => self.send_messages(session).await?,
            }
        }
        Ok(0)
    }

    /// Fills the spare capacity of `buffer` with the input that has arrived.
    pub(super) fn read_waiting_input(&mut self, buffer: &mut Vec<u8>) {
        let before = buffer.len();
        let mut cx = Context::from_waker(std::task::Waker::noop());
        while buffer.len() < buffer.capacity() {
            if !self.input_buffer.is_empty() {
                let spare_capacity = buffer.capacity() - buffer.len();
                self.input_buffer
                    .take(spare_capacity, |bytes| buffer.extend_from_slice(bytes));
                continue;
            }
            // After the end of the input or an error, the commands so far run, and the next read or write fails.
            let Poll::Ready(Ok(1..)) = pin!(self.stream.read_buf(buffer)).poll(&mut cx) else {
                break;
            };
        }
        self.counters.lock().traffic.input_bytes += (buffer.len() - before) as u64;
    }

    /// Writes all replies; messages that arrived meanwhile follow.
    pub(super) async fn write(&mut self, session: &mut Session) -> io::Result<()> {
        let may_read_ahead = !session.is_unauthenticated();
        let time_limit = self.timeouts.write;
        // Shrink the buffer if earlier replies have made it much larger than needed. Only its length is charged to the
        // memory budget, not its capacity.
        let capacity = MAX_IDLE_BUFFER.max(2 * session.out.bytes.len());
        session.out.bytes.shrink_to(capacity);
        let mut reserved = None;
        if session.out.bytes.len() > UNCOUNTED_REPLY_BYTES {
            // Reserve only the first `COUNTED_REPLY_BYTES` here. `hold_replies` charges larger replies to the session.
            let bytes = session.out.bytes.len().min(COUNTED_REPLY_BYTES);
            reserved = session.store().budget().reserve_buffer(bytes).ok();
            if !session.hold_replies() || reserved.is_none() {
                self.timeouts.write = time_limit.min(OVER_BUDGET_TIMEOUT);
            }
        }
        self.write_bytes(&session.out.bytes, may_read_ahead).await?;
        drop(reserved);
        self.timeouts.write = time_limit;
        session.out.bytes.clear();
        session.release_replies();
        if self.messages.is_empty() {
            return Ok(());
        }
        self.send_messages(session).await
    }

    pub(super) async fn send_messages(&mut self, session: &mut Session) -> io::Result<()> {
        while !self.messages.is_empty() {
            // Copy only a part at a time. The messages keep their memory reserved until they are sent.
            let mut sending = Vec::new();
            let mut bytes = 0;
            while let Some(next) = self.messages.front()
                && (sending.is_empty() || bytes + next.len() <= MESSAGE_WRITE_BYTES)
                && let Some(message) = self.messages.pop_front()
            {
                bytes += message.len();
                sending.push(message);
            }
            if self.messages.is_empty() {
                self.messages.shrink_to_fit();
            }
            // All receivers share one copy of a large message.
            let concatenated = match &sending[..] {
                [only] => only.clone(),
                several => several.concat().into(),
            };
            if session.store().lacks_lease_for(session.service().caller()) {
                // A node that has just returned gets messages before it learns of revocations.
                let core = session.shared.core.clone();
                core.store().try_confirm_users_after_return().await;
            }
            if session.check_login() {
                let may_read_ahead = !session.is_unauthenticated();
                self.write_bytes(&concatenated, may_read_ahead).await?;
            }
            self.client.dequeue_bytes(concatenated.len());
        }
        Ok(())
    }

    pub(super) async fn write_bytes(
        &mut self,
        bytes: &[u8],
        may_read_ahead: bool,
    ) -> io::Result<()> {
        let mut rest = bytes;
        let mut timer = None;
        let mut is_stuck = false;
        loop {
            let written = poll_fn(|cx| {
                let stream = Pin::new(&mut self.stream);
                let written = match rest {
                    // TLS may still have buffered output.
                    [] => stream.poll_flush(cx).map_ok(|()| 0),
                    rest => stream.poll_write(cx, rest),
                };
                if let Poll::Ready(written) = written {
                    return Poll::Ready(written);
                }
                self.poll_mailbox(cx)?;
                self.receipts.clear();
                loop {
                    if is_stuck
                        && may_read_ahead
                        && let Poll::Ready(read) =
                            self.input_buffer.poll_more(&mut *self.stream, cx)
                    {
                        read?;
                        // The client is still sending, so restart the timeout.
                        timer = None;
                        continue;
                    }
                    let time_limit = if is_stuck {
                        self.timeouts.write
                    } else {
                        BUFFER_INPUT_AFTER
                    };
                    timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(time_limit)));
                    if poll_timer(&mut timer, cx).is_pending() {
                        return Poll::Pending;
                    }
                    if is_stuck {
                        return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                    }
                    timer = None;
                    is_stuck = true;
                    self.client.record_stalled(true);
                }
            });
            let written = written.await?;
            if is_stuck {
                self.client.record_stalled(false);
            }
            match written {
                0 if rest.is_empty() => return Ok(()),
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => {
                    self.counters.lock().traffic.output_bytes += written as u64;
                    rest = &rest[written..];
                }
            }
            timer = None;
            is_stuck = false;
        }
    }

    /// Waits for an allowance, for at most the write timeout.
    pub(super) async fn wait_for_allowance(
        &mut self,
        session: &mut Session,
    ) -> io::Result<Result<Allowance, Error>> {
        let budget = session.shared.core.store().budget().clone();
        let began = tokio::time::Instant::now();
        loop {
            let granted = self.wait_for_memory(session, budget.allowance()).await?;
            if granted.is_ok() || self.shutting_down || began.elapsed() >= self.timeouts.write {
                return Ok(granted);
            }
        }
    }

    /// Waits for `grant`, and keeps sending pushed messages meanwhile. The connections that hold the memory may be
    /// waiting for those messages to be sent.
    pub(super) async fn wait_for_memory<T>(
        &mut self,
        session: &mut Session,
        mut grant: BoxFuture<'_, T>,
    ) -> io::Result<T> {
        loop {
            let granted = poll_fn(|cx| {
                if let Poll::Ready(granted) = grant.as_mut().poll(cx) {
                    return Poll::Ready(Ok(Some(granted)));
                }
                self.poll_mailbox(cx)?;
                if !session.check_login() {
                    return Poll::Ready(Err(killed()));
                }
                if !self.messages.is_empty() {
                    return Poll::Ready(Ok(None));
                }
                if !session.is_login_outdated() {
                    self.receipts.clear();
                }
                Poll::Pending
            });
            match granted.await? {
                Some(granted) => return Ok(granted),
                None => self.send_messages(session).await?,
            }
        }
    }

    /// Waits for `time`. Fails if the client disconnects or is killed, or if its access is revoked.
    pub(super) async fn wait(&mut self, time: Duration, session: &mut Session) -> io::Result<()> {
        let mut timer = Some(Box::pin(tokio::time::sleep(time)));
        poll_fn(|cx| {
            self.poll_mailbox(cx)?;
            if !session.check_login() {
                return Poll::Ready(Err(killed()));
            }
            if !session.is_unauthenticated()
                && self.input_buffer.poll_peer(&mut *self.stream, cx) == Peer::Gone
            {
                return Poll::Ready(Err(disconnected()));
            }
            if self.shutting_down {
                return Poll::Ready(Ok(()));
            }
            poll_timer(&mut timer, cx).map(Ok)
        })
        .await
    }

    /// Fails if the client has disconnected. If the input buffer is too full to detect that, refuses the blocking
    /// command and closes the session.
    pub(super) async fn ensure_connected(&mut self, session: &mut Session) -> io::Result<()> {
        let peer = poll_fn(
            |cx| match self.input_buffer.poll_peer(&mut *self.stream, cx) {
                Peer::Sending => Poll::Pending,
                peer => Poll::Ready(peer),
            },
        );
        match peer.await {
            Peer::Gone => return Err(disconnected()),
            Peer::Overflowing if !session.closing => {
                session.out.error(OVERFLOW);
                session.closing = true;
                session.current.blocked = None;
            }
            Peer::Connected | Peer::Sending | Peer::Overflowing => {}
        }
        Ok(())
    }

    /// Shuts down the write half and briefly drains the input. Closing with unread input would reset the connection and
    /// could discard the last reply.
    pub(super) async fn close(&mut self) -> io::Result<()> {
        use tokio::io::AsyncWriteExt as _;
        // Close the mailbox first. A client whose invalidations are redirected to this connection then learns that they
        // stop arriving.
        self.inbox.close();
        let drain_input = async {
            self.stream.shutdown().await?;
            let mut rest = [0; 1024];
            while self.stream.read(&mut rest).await? > 0 {}
            Ok(())
        };
        tokio::time::timeout(Duration::from_millis(500), drain_input)
            .await
            .unwrap_or(Ok(()))
    }
}

/// Polls an optional timer. `None` never fires.
fn poll_timer(timer: &mut Option<Pin<Box<Sleep>>>, cx: &mut Context<'_>) -> Poll<()> {
    match timer {
        Some(timer) => timer.as_mut().poll(cx),
        None => Poll::Pending,
    }
}
