//! The connection loop: read, execute, wait for acknowledgements, write.
//!
//! Each connection is one task with an input and an output buffer. It awaits only when [`Session::step`] asks for it,
//! and moves with all its state to the blocking pool when a command has to wait for the disk. Replies are sent when all
//! received commands have run, or when [`OUT_BYTES`] are buffered, or earlier if `limits.inflight_bytes` is short. No
//! further command runs while the client does not read, so the buffer exceeds that size by at most one command's
//! replies. Input that arrives in the meantime is buffered, up to a limit.
//!
//! A command that waited runs again only after `Socket::ensure_connected`, so that a disconnected client consumes no
//! element. Messages are sent only after [`Session::check_login`].

mod caching;
mod executor;
mod pool;
mod socket;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use firn_common::cancellation::MIN_GIVE_UP_TIME;
use firn_service::budget::{Allowance, Budget, MAX_STALL, UNCOUNTED_BUFFER_BYTES};
use firn_service::error::Error;
use firn_service::input_buffer::{ClientStream, InputBuffer};
use firn_service::line::{Class, Slot, Stop, notice_departure, require_client};
use firn_service::pool::has_used_slice;
use firn_service::redis::error::fault_of;
use firn_service::redis::read_ahead;
use firn_service::store::cold::ColdRetries;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::Sleep;

use crate::client::stop_listening;
use crate::clients::{Client, ClientMessage};
use crate::command::Table;
use crate::connection::socket::{MAX_IDLE_BUFFER, RespTimeouts, Socket};
use crate::long_reads::{LONG_READ_BYTES, LongRead};
use crate::parse::{ParseStatus, Parser, ProtocolError};
use crate::session::{Session, Wait};
use crate::shared::Shared;
use crate::stats::ThreadCounters;
use crate::wait::{SessionWait, Suspension};
use crate::{sentinel_table, table};

/// Replies are flushed when this many bytes are buffered, even if more commands are pending.
pub const OUT_BYTES: usize = 1 << 20;
/// The flush threshold for a client that has not authenticated.
const UNAUTHENTICATED_OUT_BYTES: usize = 4 << 10;
/// The initial capacity of a buffer, in bytes.
const SMALL_BUFFER: usize = 2 << 10;
/// Reads grow to this size while they fill the buffer. Only a large argument or a [`LongRead`] gets more.
const MAX_SHORT_READ_BYTES: usize = 16 << 10;
/// After this many commands, a connection yields to the other connections of its thread.
const COMMANDS_PER_YIELD: usize = 1_024;
/// A scan that runs on the event loop counts as this many extra commands toward the limit for yielding.
const COMMANDS_PER_SCAN: usize = 128;
/// Maximum number of bytes reserved for one read.
const MAX_READ_BYTES: usize = 1 << 20;
/// Input buffers larger than this many bytes count against `limits.inflight_bytes`.
const FREE_BYTES: usize = 256 << 10;
/// A command that is larger than this is read only with an [`Allowance`].
const MAX_SMALL_COMMAND_BYTES: usize = 16 << 10;

/// The shared resources that a connection holds for its current input. Other connections may be waiting for them.
#[derive(Default)]
struct Grants {
    /// Held while the buffer has a large command, or a long pipeline on a node.
    allowance: Option<Allowance>,
    /// The memory for long input, if the connection keeps no buffers.
    memory: Option<Slot>,
    /// The monotonic time at which the connection got `memory`.
    memory_since: Duration,
}

/// Awaits `wait`, a read from or a write to the client. If the client stalls, releases the connection's `grants`, so
/// that other connections can proceed, and charges `input_bytes` to the memory budget instead. Fails if the budget has
/// no room for them.
#[inline]
fn wait_for_client<T>(
    grants: &mut Grants,
    budget: &Budget,
    input_bytes: usize,
    mut wait: Pin<&mut impl Future<Output = io::Result<T>>>,
) -> impl Future<Output = io::Result<T>> {
    let mut stall = None;
    poll_fn(move |cx| {
        let polled = wait.as_mut().poll(cx);
        if polled.is_pending() && (grants.allowance.is_some() || grants.memory.is_some()) {
            release_if_stalled(grants, budget, input_bytes, &mut stall, cx)?;
        }
        polled
    })
}

/// The stall timer of a wait for the client, and the permit that replaces the connection's grants after a stall.
struct Stall {
    timer: Pin<Box<Sleep>>,
    input: Option<OwnedSemaphorePermit>,
}

#[cold]
fn release_if_stalled(
    grants: &mut Grants,
    budget: &Budget,
    input_bytes: usize,
    stall: &mut Option<Stall>,
    cx: &mut Context<'_>,
) -> io::Result<()> {
    let stall = stall.get_or_insert_with(|| Stall {
        timer: Box::pin(tokio::time::sleep(MAX_STALL)),
        input: None,
    });
    if stall.timer.as_mut().poll(cx).is_pending() {
        return Ok(());
    }
    *grants = Grants::default();
    // A buffer above `FREE_BYTES` is already charged to the budget.
    let uncounted_bytes = if input_bytes > FREE_BYTES {
        0
    } else {
        input_bytes
    };
    stall.input = budget.reserve_buffer(uncounted_bytes).map_err(|error| {
        tracing::warn!(%error, "closed a connection that has stalled with unfinished commands");
        io::Error::from(io::ErrorKind::OutOfMemory)
    })?;
    Ok(())
}

/// Why command execution stopped.
#[derive(Debug)]
enum Next {
    /// All received commands have run.
    Input,
    /// The replies so far must be sent, usually because the output buffer is full.
    Flush,
    /// The connection must yield, so that other connections of its thread can run.
    Yield,
    /// The connection must close, for example after `QUIT` or a protocol error.
    Close,
    /// A command or the request has to wait.
    Wait(Suspension),
}

/// The state of a connection, apart from its socket.
struct Connection {
    session: Session,
    parser: Parser,
    buffer: Vec<u8>,
    /// A command was parsed and has not finished.
    has_command: bool,
    /// A parse error, which closes the connection after the commands before it have run. It is kept here because the
    /// parser reports it only once.
    protocol_error: Option<ProtocolError>,
    /// The size of the next read, in bytes.
    read_size: usize,
    permit: Option<OwnedSemaphorePermit>,
    grants: Grants,
    /// A permit to keep small buffers between commands. A connection that holds it never waits for buffer memory.
    kept_buffers: Option<OwnedSemaphorePermit>,
    /// A permit to keep buffers of up to [`MAX_IDLE_BUFFER`] bytes between commands.
    large_buffers: Option<OwnedSemaphorePermit>,
    /// Whether the last read has filled the buffer, so that more input is probably waiting.
    is_input_waiting: bool,
    /// Whether the last read that filled the buffer contained a pipeline of writes.
    wants_long_reads: bool,
    long_read: Option<LongRead>,
}

impl Connection {
    fn run(&mut self) -> Next {
        self.session.client.record_input(self.buffer.len());
        // On the blocking pool, run only as many commands as one read-ahead covers, and then return to the event loop.
        let mut commands_left = if self.session.may_block {
            read_ahead::MAX_COMMANDS
        } else {
            COMMANDS_PER_YIELD
        };
        loop {
            if commands_left == 0 && !self.session.may_block {
                return Next::Yield;
            }
            self.parser.is_unauthenticated = self.session.is_unauthenticated();
            let out_bytes = if self.parser.is_unauthenticated {
                UNAUTHENTICATED_OUT_BYTES
            } else {
                OUT_BYTES
            };
            let is_full =
                !self.session.may_buffer_replies() || self.session.out.bytes.len() > out_bytes;
            if is_full || commands_left == 0 {
                self.session.hold_prefetched();
                if self.session.request.is_partly_answered {
                    return Next::Flush;
                }
                return self.submit_then(Next::Flush);
            }
            if self.session.request.is_partly_answered {
                if !self.session.request.has_returned_read {
                    return Next::Wait(Suspension::Request);
                }
                match self.session.run_returned_read() {
                    Ok(()) if self.session.closing => return Next::Close,
                    Ok(()) => continue,
                    Err(reason) => return Next::Wait(reason),
                }
            }
            if !self.has_command {
                if self.session.cancellation.is_cancelled() {
                    return self.submit_then(Next::Close);
                }
                let error = self.protocol_error.take();
                match error.map_or_else(|| self.parser.next(&self.buffer), Err) {
                    Ok(ParseStatus::Request) => self.has_command = true,
                    Ok(ParseStatus::Incomplete) => {
                        self.session.clear_prefetch();
                        return self.submit_then(Next::Input);
                    }
                    Err(error) => {
                        if let Err(reason) = self.session.submit() {
                            self.protocol_error = Some(error);
                            return Next::Wait(reason);
                        }
                        self.session.out.error(&format!("ERR {error}"));
                        return Next::Close;
                    }
                }
            }
            let args = self.parser.args(&self.buffer);
            // Prevents cross-protocol attacks: a web page can make a browser send HTTP to this port.
            let name = args.get(0);
            if name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:") {
                tracing::warn!(
                    client = self.session.client.address,
                    "closed a connection that sent HTTP to the RESP port"
                );
                return Next::Close;
            }
            if name.eq_ignore_ascii_case(b"get") {
                let rest = &self.buffer[self.parser.consumed()..];
                if let Err(reason) = self.session.prefetch_gets(args, rest) {
                    return Next::Wait(reason.into());
                }
            } else {
                self.session.clear_prefetch();
            }
            if let Err(reason) = self.session.step(args) {
                return Next::Wait(reason);
            }
            self.has_command = false;
            commands_left -= 1;
            if std::mem::take(&mut self.session.has_scanned) {
                commands_left = commands_left.saturating_sub(COMMANDS_PER_SCAN);
            }
            if self.session.may_block && has_used_slice() {
                commands_left = 0;
            }
            if self.session.closing {
                return Next::Close;
            }
        }
    }

    #[inline]
    fn submit_then(&mut self, next: Next) -> Next {
        match self.session.submit() {
            Ok(()) => next,
            Err(reason) => Next::Wait(reason),
        }
    }

    /// Waits for the acknowledgement of the earlier writes, and then for what the current command needs.
    async fn wait_for(&mut self, wait: SessionWait, socket: &mut Socket) -> io::Result<()> {
        let session = &mut self.session;
        session.settle().await;
        if session.closing {
            return Ok(());
        }
        match wait {
            SessionWait::Lookup(lookup) => session.current.wait_result = Some(lookup.0.await),
            SessionWait::Pause(pause) => {
                self.grants.memory = None;
                socket.write_before_waiting(session).await?;
                socket.client.record_paused(true);
                let waited = socket.wait(pause, session).await;
                socket.client.record_paused(false);
                waited?;
                if session.may_block(self.parser.args(&self.buffer)) {
                    socket.ensure_connected(session).await?;
                }
            }
            SessionWait::Replicas { timeout, acked } => {
                self.grants = Grants::default();
                let since = session.start_clock();
                socket.write_before_waiting(session).await?;
                socket.wait(timeout, session).await?;
                session.exclude_wait(since);
                session.finish_wait(acked);
                self.has_command = false;
            }
            SessionWait::Registration(keys) => {
                Box::pin(caching::before_read(session, socket, keys)).await?;
            }
            SessionWait::Invalidations => {
                session.acked();
                Box::pin(caching::after_writes(session, socket)).await?;
            }
        }
        Ok(())
    }

    /// Discards consumed input, and gives back the memory that the rest does not need.
    fn release_input(&mut self) {
        let has_consumed = self.parser.consumed() > 0;
        if has_consumed {
            self.buffer.drain(..self.parser.consumed());
            self.parser.discard_consumed();
            self.grants.memory = None;
        }
        if let Some(long_read) = self.long_read.take() {
            self.buffer.shrink_to_fit();
            self.permit = None;
            drop(long_read);
        }
        if self.buffer.is_empty() && self.buffer.capacity() > MAX_IDLE_BUFFER {
            self.buffer = Vec::new();
            self.permit = None;
            self.read_size = SMALL_BUFFER;
        }
        if self.grants.allowance.is_some()
            && has_consumed
            && self.buffer.len() <= MAX_SMALL_COMMAND_BYTES
        {
            let budget = self.session.shared.core.store().budget();
            // A client that keeps sending keeps its allowance, unless none is free and other connections may be
            // waiting.
            if self.buffer.is_empty() || budget.free_allowances() == 0 {
                self.buffer.shrink_to(MAX_SMALL_COMMAND_BYTES);
                self.permit = None;
                self.grants.allowance = None;
            }
        }
    }

    /// Whether the connection must wait for memory before it may read long input.
    #[inline]
    fn lacks_memory(&mut self, budget: &Budget) -> bool {
        if self.grants.memory.is_some() || self.parser.is_unauthenticated {
            return false;
        }
        // Never wait for memory while holding an allowance. The holders of memory may be waiting for an allowance,
        // which would be a deadlock.
        self.grants.allowance.is_none() && !self.try_keep_buffers(budget)
    }

    async fn wait_for_memory(&mut self, socket: &mut Socket, budget: &Budget) -> io::Result<()> {
        let slot = budget
            .connections()
            .requests
            .take(Class::named("redis"), Stop::Never);
        self.grants.memory = socket.wait_for_memory(&mut self.session, slot).await?.ok();
        self.grants.memory_since = self.session.start_clock();
        Ok(())
    }

    fn try_keep_buffers(&mut self, budget: &Budget) -> bool {
        if self.kept_buffers.is_none() && !self.parser.is_unauthenticated {
            self.kept_buffers = budget.connections().try_keep_buffers();
        }
        self.kept_buffers.is_some()
    }

    /// Keeps only the input that has not run yet.
    fn free_buffers(&mut self) {
        self.session.free_buffers();
        self.buffer.shrink_to_fit();
        self.read_size = SMALL_BUFFER;
    }

    /// Frees the buffers that this connection may not keep while it waits for its client.
    fn limit_buffers(&mut self, budget: &Budget) {
        if self.large_buffers.is_none() && !self.parser.is_unauthenticated {
            self.large_buffers = budget.try_large_buffers();
        }
        if self.large_buffers.is_none() {
            self.session.free_buffers();
            if self.buffer.is_empty() {
                self.buffer = Vec::new();
                self.read_size = self.read_size.min(UNCOUNTED_BUFFER_BYTES / 2);
            }
        } else if self.session.out.bytes.capacity() > MAX_IDLE_BUFFER {
            self.session.out.bytes = Vec::new();
        }
    }

    /// Whether the next command is large, so that the rest of it must stay in the socket until the connection has an
    /// allowance.
    #[inline]
    fn lacks_allowance(&self) -> bool {
        !self.buffer.is_empty()
            && self.grants.allowance.is_none()
            && !self.parser.is_unauthenticated
            && self.buffer.len() + self.parser.missing_bytes(&self.buffer) > MAX_SMALL_COMMAND_BYTES
    }

    /// Reserves space for the next read.
    ///
    /// # Errors
    /// `limits.inflight_bytes` is exhausted.
    fn reserve_input(&mut self) -> Result<(), Error> {
        let missing = self.parser.missing_bytes(&self.buffer).min(MAX_READ_BYTES);
        // Read a little more than the large argument lacks, to learn whether other commands follow it.
        let read_size = self.read_size.max(missing + SMALL_BUFFER);
        let min_spare = (self.read_size / 2).max(SMALL_BUFFER).max(missing);
        if self.buffer.capacity() - self.buffer.len() < min_spare {
            self.buffer.reserve(read_size);
            let capacity = self.buffer.capacity();
            if capacity > FREE_BYTES {
                self.permit = None;
                self.permit = Some(
                    self.session
                        .service()
                        .store()
                        .budget()
                        .reserve_body(capacity)?,
                );
            }
        }
        Ok(())
    }

    /// Decides whether the client should get long reads, by whether the commands since the last read are part of a
    /// pipeline of writes. Does nothing if no command has finished.
    fn record_pipeline(&mut self) {
        let session = &self.session;
        if session.stats.counts.is_empty() {
            return;
        }
        let mut writes = 0;
        for calls in &session.stats.counts {
            let command = session.table.rows.get(usize::from(calls.row));
            if command.is_some_and(|command| command.flags.writes) {
                writes += calls.ok;
            }
        }
        let has_more_input = self.parser.consumed() < self.buffer.len();
        self.wants_long_reads = writes > 1 || writes == 1 && has_more_input;
    }

    /// Call after a read that has filled the buffer. Doubles the size of the next read. Also reads more input right
    /// away if that lets more writes share one commit.
    async fn read_more(&mut self, socket: &mut Socket) {
        self.read_size = (self.read_size * 2).min(MAX_SHORT_READ_BYTES);
        if self.parser.is_unauthenticated {
            return;
        }
        // Each separate read of a pipeline costs a sync, and on a node a replication round trip. So read more now.
        if self.session.is_node && self.grants.allowance.is_none() {
            self.grants.allowance = self.session.shared.core.store().budget().try_allowance();
            if self.grants.allowance.is_none() {
                self.read_size = self.read_size.min(MAX_SHORT_READ_BYTES / 2);
                return;
            }
        }
        let limit = if self.session.is_node {
            MAX_IDLE_BUFFER
        } else if self.kept_buffers.is_some() {
            MAX_SHORT_READ_BYTES
        } else {
            // The input would stay in memory, uncounted, if one of the first commands blocks.
            0
        };
        while self.buffer.len() == self.buffer.capacity() && self.buffer.len() < limit {
            let room = limit - self.buffer.len();
            self.buffer.reserve_exact(self.buffer.len().min(room));
            socket.read_waiting_input(&mut self.buffer);
        }
        let is_short = (MAX_SHORT_READ_BYTES / 2..LONG_READ_BYTES / 2).contains(&self.buffer.len());
        if !self.wants_long_reads || !is_short {
            return;
        }
        let shared = &self.session.shared;
        self.long_read = shared.long_reads.begin(shared.core.store().budget());
        if self.long_read.is_some() {
            self.buffer
                .reserve_exact(LONG_READ_BYTES - self.buffer.len());
            // The socket's buffer may be far smaller than a long read, so read repeatedly. Yield between the reads,
            // because the runtime notices that the client has refilled the socket only when this task yields.
            socket.read_waiting_input(&mut self.buffer);
            while self.buffer.len() < self.buffer.capacity() {
                let before = self.buffer.len();
                tokio::task::yield_now().await;
                socket.read_waiting_input(&mut self.buffer);
                if self.buffer.len() == before {
                    break;
                }
            }
        }
    }
}

/// Guard that unregisters the client, however the connection ends.
struct Registration {
    shared: Arc<Shared>,
    client: Arc<Client>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.shared.clients.lock().remove(&self.client.id);
    }
}

/// A client that has connected.
#[derive(derive_more::Debug)]
#[debug("Accepted({address:?})")]
pub struct Accepted {
    /// The client's byte stream, after any TLS handshake.
    pub stream: Box<dyn ClientStream>,
    /// The client's address and port. The rate limit applies to this address.
    pub address: String,
    /// The server's address and port to which the client has connected.
    pub local_address: String,
    /// The first DNS name in the client's certificate.
    pub certificate_name: Option<Arc<str>>,
}

/// Serves a client until the connection closes.
pub(crate) async fn serve_connection(
    accepted: Accepted,
    shared: Arc<Shared>,
    counters: Arc<ThreadCounters>,
) {
    let Accepted {
        stream,
        address,
        local_address,
        certificate_name,
    } = accepted;
    let timeouts = RespTimeouts {
        idle: shared.idle_timeout,
        write: shared.write_timeout,
    };
    counters.lock().connections += 1;
    let addresses = (address, local_address);
    let (mailbox, inbox) = mpsc::unbounded_channel();
    let now = shared.core.store().clock().monotonic();
    let id = shared.next_client();
    let budget = shared.core.store().budget().clone();
    let client = Arc::new(Client::new(
        id,
        addresses,
        certificate_name,
        now,
        mailbox,
        budget,
    ));
    shared.clients.lock().insert(client.id, Arc::clone(&client));
    let registration = Registration {
        shared: Arc::clone(&shared),
        client: Arc::clone(&client),
    };
    if shared.core.store().is_draining() {
        client.send(ClientMessage::Drain);
    }
    let parser = Parser::new(shared.max_bulk, shared.max_request);
    let input_buffer = InputBuffer::new(shared.core.clone());
    if !shared.core.store().access().is_loaded() {
        // Ignore a timeout of this wait. The client then starts unauthenticated, and its commands get `NOAUTH`.
        let _ = shared.core.store().wait_for_users().await;
    }
    let table: &Table = match shared.sentinel() {
        Some(_) => &sentinel_table::COMMANDS,
        None => &table::COMMANDS,
    };
    let connection = Box::new(Connection {
        session: Session::new(shared, client, table, Arc::clone(&counters)),
        parser,
        buffer: Vec::new(),
        has_command: false,
        protocol_error: None,
        read_size: SMALL_BUFFER,
        permit: None,
        grants: Grants::default(),
        kept_buffers: None,
        large_buffers: None,
        is_input_waiting: false,
        wants_long_reads: false,
        long_read: None,
    });
    let mut socket = Socket {
        stream,
        client: Arc::clone(&registration.client),
        counters,
        inbox,
        timeouts,
        input_buffer,
        messages: VecDeque::new(),
        receipts: Vec::new(),
        shutting_down: false,
        unblock: None,
    };
    if let Err(error) = run_connection(connection, &mut socket).await {
        tracing::debug!(%error, "connection ended");
    }
    drop(registration);
}

async fn run_connection(mut connection: Box<Connection>, socket: &mut Socket) -> io::Result<()> {
    let budget = connection.session.store().budget().clone();
    let is_encrypted = socket.stream.is_encrypted();
    // How long the current commands have waited in the socket.
    let mut socket_wait = Duration::ZERO;
    let mut is_mid_pipeline = false;
    loop {
        let started_at = connection.session.start_clock();
        connection.session.client.record_active(started_at);
        let mut next = connection.run();
        let mut cold_retries = ColdRetries::default();
        loop {
            match next {
                Next::Input | Next::Flush | Next::Close => {
                    connection.session.settle().await;
                    connection.session.acked();
                    if let Some(answers) = connection.session.relayed.take() {
                        answers.collect(None).await;
                    }
                    if connection.session.shared.trackers.any() {
                        Box::pin(caching::before_replies(&mut connection.session, socket)).await?;
                    } else {
                        connection.session.caching.writes = Default::default();
                    }
                    let reply_bytes = connection.session.out.bytes.len();
                    let now = connection.session.store().clock().monotonic();
                    let is_late = socket_wait + now.saturating_sub(started_at) >= MIN_GIVE_UP_TIME;
                    if is_late && reply_bytes > 0 {
                        // Once the replies are sent, the kernel no longer shows that the client has waited in vain.
                        notice_departure();
                    } else if (1..=UNCOUNTED_BUFFER_BYTES).contains(&reply_bytes) {
                        // Let other ready connections run first, so that their replies are sent together. A client
                        // process with many connections is then woken once instead of once per reply.
                        tokio::task::yield_now().await;
                    }
                    if matches!(next, Next::Flush) && !connection.session.closing {
                        let since = connection.session.start_clock();
                        wait_for_client(
                            &mut connection.grants,
                            &budget,
                            connection.buffer.capacity(),
                            pin!(socket.write(&mut connection.session)),
                        )
                        .await?;
                        connection.session.exclude_wait(since);
                        socket.client.record_idle(false);
                        socket.receipts.clear();
                        next = connection.run();
                        continue;
                    }
                    break;
                }
                Next::Yield => tokio::task::yield_now().await,
                Next::Wait(Suspension::Service(Wait::Ack)) => connection.session.settle().await,
                Next::Wait(Suspension::ReadBarrier) => {
                    let (stale, at_least) = connection.session.read_point();
                    let service = connection.session.service().clone();
                    let point = service.store().read_barrier(stale, at_least).await;
                    let session = &mut connection.session;
                    session.barrier_done(point);
                    if session.caching.tracking.is_some() && session.multi.executed.is_none() {
                        Box::pin(caching::before_commands(session, socket)).await?;
                    }
                }
                Next::Wait(Suspension::Request) => {
                    if connection.session.current.blocked.is_some() {
                        // Release the grants before blocking. The client whose write would wake this one may be waiting
                        // for them.
                        connection.grants = Grants::default();
                    }
                    executor::run(&mut connection.session, socket).await?
                }
                Next::Wait(Suspension::Session(wait)) => {
                    Box::pin(connection.wait_for(*wait, socket)).await?
                }
                Next::Wait(Suspension::Service(wait)) => {
                    let may_retry = wait == Wait::Disk && pool::has_few_reads(&connection);
                    let clock = connection.session.shared.core.store().clock();
                    if !may_retry || !cold_retries.wait_for_turn(clock).await {
                        (connection, next) = pool::run(connection, socket, wait).await?;
                        continue;
                    }
                }
            }
            let blocked = connection.session.current.blocked.as_ref();
            if blocked.is_some_and(|blocked| blocked.request.since_ms.is_some())
                && !connection.session.is_waiting()
            {
                socket.ensure_connected(&mut connection.session).await?;
            }
            if connection.session.closing {
                next = Next::Close;
                continue;
            }
            // Do not count the wait as command time.
            connection.session.start_clock();
            next = connection.run();
        }
        let closing = matches!(next, Next::Close) || connection.session.closing;
        if connection.is_input_waiting {
            connection.record_pipeline();
        }
        let session = &mut connection.session;
        session.count_commands(Some(started_at));
        wait_for_client(
            &mut connection.grants,
            &budget,
            connection.buffer.capacity(),
            pin!(socket.write(session)),
        )
        .await?;
        if closing {
            return socket.close().await;
        }
        let capacity = connection.buffer.capacity() + connection.session.out.bytes.capacity();
        let has_run_commands = connection.parser.consumed() > 0;
        connection.release_input();
        if has_run_commands && capacity > 2 * SMALL_BUFFER && !connection.try_keep_buffers(&budget)
        {
            connection.free_buffers();
        } else if capacity > UNCOUNTED_BUFFER_BYTES {
            connection.limit_buffers(&budget);
        }
        let mut reserved = Ok(());
        if connection.lacks_allowance() {
            let granted = Box::pin(socket.wait_for_allowance(&mut connection.session)).await?;
            reserved = granted.map(|allowance| connection.grants.allowance = Some(allowance));
        }
        if let Err(error) = reserved.and_then(|()| connection.reserve_input()) {
            return Box::pin(refuse(&mut connection.session, socket, error)).await;
        }
        let spare_capacity = connection.buffer.capacity() - connection.buffer.len();
        let read = loop {
            let lacks_memory = is_encrypted && connection.lacks_memory(&budget);
            let read = wait_for_client(
                &mut connection.grants,
                &budget,
                connection.buffer.capacity(),
                pin!(socket.read(
                    &mut connection.buffer,
                    &mut connection.session,
                    lacks_memory
                )),
            )
            .await;
            match read {
                Err(error) if lacks_memory && error.kind() == io::ErrorKind::WouldBlock => {
                    Box::pin(connection.wait_for_memory(socket, &budget)).await?;
                }
                read => break read?,
            }
        };
        if read == 0 {
            return Ok(());
        }
        // The rest of a pipeline that has begun is not refused.
        if !is_mid_pipeline {
            match require_client() {
                Ok(waited) => socket_wait = waited,
                Err(error) => {
                    return Box::pin(refuse(&mut connection.session, socket, error)).await;
                }
            }
        }
        connection.is_input_waiting = read == spare_capacity;
        // A client that takes too long to send its command loses its memory, and must queue for it again.
        if connection.grants.memory.is_some()
            && connection.session.start_clock() > connection.grants.memory_since + MAX_STALL
        {
            connection.grants.memory = None;
        }
        if connection.buffer.len() >= SMALL_BUFFER / 2 && connection.lacks_memory(&budget) {
            Box::pin(connection.wait_for_memory(socket, &budget)).await?;
        }
        if connection.is_input_waiting {
            connection.read_more(socket).await;
        }
        is_mid_pipeline = connection.buffer.len() == connection.buffer.capacity();
        connection.session.received();
        if connection.session.caching.tracking.is_some() {
            Box::pin(caching::before_commands(&mut connection.session, socket)).await?;
        }
    }
}

/// Answers the input that has not run with one error, and closes the connection.
async fn refuse(session: &mut Session, socket: &mut Socket, error: Error) -> io::Result<()> {
    let code = fault_of(&error).map_or("error", |code| code.name());
    session.shared.telemetry.requests("other", code).inc();
    session.write_failure(&error);
    socket.write(session).await?;
    socket.close().await
}

impl Drop for Connection {
    /// Completes the last commands, and ends subscriptions, monitoring and tracking, however the connection ended.
    fn drop(&mut self) {
        self.session.publish_last_events();
        self.session.count_commands(None);
        stop_listening(&mut self.session);
    }
}
