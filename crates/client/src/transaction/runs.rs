//! Commits one *run* of a transaction (one call of its function), or prepares the next run after a conflict.
//!
//! - If the run had no writes, the next one reads from a snapshot. It then cannot conflict, unless it writes. A
//!   snapshot covers only the client's namespace, so a run that has read another one is just repeated.
//! - If the run had writes, the next one gets a ticket in the client's [queue](super::queue). A snapshot would only
//!   make its reads older, and a conflict more likely.
//!
//! A writer's backoff does not grow, or the writer would lose ever more often to other clients' new transactions. To
//! hold those off, a commit with a ticket also asks the server to reserve the keys that it has read, in case it
//! conflicts.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use firn_api::code::Code;
use tokio::time::{Instant, sleep, timeout};

use crate::backoff::{random, up_to};
use crate::batch::{Batch, BatchResults};
use crate::client::{Client, Consistency};
use crate::error::{Error, ErrorKind, Result};
use crate::held_snapshot::HeldSnapshot;
use crate::task::locked;
use crate::trace::CallSpan;
use crate::transaction::Transaction;
use crate::transaction::queue::Ticket;
use crate::transaction::state::State;

const LONGEST_PAUSE: Duration = Duration::from_millis(50);
/// A ticket expires after this many runs, so that a transaction that keeps losing to plain writes does not block the
/// queue for ever.
const RUNS_PER_TICKET: u32 = 4;
/// A transaction asks the server to reserve its keys only from this age on, because that costs a message to each node.
const MIN_RESERVING_AGE: Duration = Duration::from_millis(100);
/// Keys are reserved for twice the run time of the transaction's function, plus this margin for the commit.
const RESERVED_FOR_COMMIT: Duration = Duration::from_millis(250);
const KV_TRANSACTION: &str = "kv-transaction";

/// The outcome of a commit that has not failed for good.
enum Commit {
    Done(BatchResults),
    Conflict(Error),
}

/// The runs of one transaction, for the asynchronous and the blocking client.
pub(crate) struct Runs {
    client: Client,
    /// The reads and the buffered writes of the current run.
    state: Arc<Mutex<State>>,
    count: u32,
    started_at: Instant,
    run_started_at: Instant,
    snapshot: Option<HeldSnapshot>,
    has_asked_for_snapshot: bool,
    ticket: Option<Ticket>,
    /// The value of `count` at which the ticket expires.
    ticket_ends_with: u32,
    id: u64,
    /// The tracing span of the whole transaction. The caller's function must run inside this span.
    pub(crate) span: CallSpan,
}

impl Runs {
    pub(crate) fn new(client: &Client) -> Result<Self> {
        client.refuse_own_key()?;
        let now = Instant::now();
        Ok(Self {
            client: client.consistency(Consistency::Linearizable),
            state: Arc::default(),
            count: 0,
            started_at: now,
            run_started_at: now,
            snapshot: None,
            has_asked_for_snapshot: false,
            ticket: None,
            ticket_ends_with: 0,
            id: random(),
            span: client.span("transact"),
        })
    }

    pub(crate) fn begin(&mut self) -> Transaction {
        self.state = Arc::default();
        self.count += 1;
        self.run_started_at = Instant::now();
        let mut client = if self.count == 1 {
            self.client.clone()
        } else {
            self.client.following_up()
        };
        client.at = self.snapshot.as_ref().and_then(|held| held.id.clone());
        Transaction {
            namespace: client.namespace_name().into(),
            home: client,
            state: Arc::clone(&self.state),
        }
    }

    fn time_left(&self) -> Duration {
        self.client
            .transport
            .settings
            .deadline
            .saturating_sub(self.started_at.elapsed())
    }

    /// Commits the run if its function has succeeded, and otherwise only validates its reads. Returns the results of
    /// the writes if the function's outcome stands. If not, the function must run again now.
    pub(crate) async fn finish(&mut self, has_succeeded: bool) -> Result<Option<BatchResults>> {
        let span = self.span.clone();
        let results = span.run(|| self.finish_run(has_succeeded)).await?;
        if results.is_some() && !has_succeeded {
            self.span.record_foreign_error();
        }
        Ok(results)
    }

    async fn finish_run(&mut self, has_succeeded: bool) -> Result<Option<BatchResults>> {
        if has_succeeded && Arc::strong_count(&self.state) > 1 {
            let detail = "the function has kept its transaction, whose later writes would be lost; nothing was \
                          written. Finish all work with it before the function returns";
            return Err(Error::new(ErrorKind::Usage, detail));
        }
        let mut state = std::mem::take(&mut *locked(&self.state));
        let had_snapshot = self.snapshot.take().is_some();
        let fits_snapshot = !state.has_read_outside(self.client.namespace_name());
        if let Some(error) = state.snapshot_failure.take() {
            self.pause().await;
            self.prepare_reader(error, fits_snapshot).await?;
            return Ok(None);
        }
        if !has_succeeded {
            state.writes = Batch::new();
        }
        if !state.writes.is_empty() {
            return self.finish_writer(state).await;
        }
        // Reads from one snapshot are consistent without validation, and so is a single read.
        if had_snapshot && fits_snapshot || state.read_count() <= 1 {
            return Ok(Some(BatchResults::default()));
        }
        let error = match self.commit(state).await {
            Ok(Commit::Done(results)) => return Ok(Some(results)),
            Ok(Commit::Conflict(error)) => error,
            Err(error) => {
                let is_too_large =
                    matches!(error.code(), Some(Code::LimitExceeded | Code::BodyTooLarge));
                if !is_too_large || !fits_snapshot || self.has_asked_for_snapshot {
                    return Err(error);
                }
                error
            }
        };
        self.prepare_reader(error, fits_snapshot).await?;
        Ok(None)
    }

    /// Tries to get a snapshot for the next run. The first attempt is made even if the deadline has passed.
    async fn prepare_reader(&mut self, error: Error, fits_snapshot: bool) -> Result<()> {
        self.ticket = None;
        let is_first_try = !std::mem::replace(&mut self.has_asked_for_snapshot, true);
        if fits_snapshot
            && (is_first_try || !self.time_left().is_zero())
            && let Ok(snapshot) = HeldSnapshot::of_namespace(&self.client).await
        {
            self.snapshot = Some(snapshot);
            return Ok(());
        }
        if self.time_left().is_zero() {
            return Err(error);
        }
        self.pause().await;
        Ok(())
    }

    async fn finish_writer(&mut self, mut state: State) -> Result<Option<BatchResults>> {
        let footprint = state.footprint(self.client.namespace_name());
        let gives_way = self.ticket.is_none()
            && !self.time_left().is_zero()
            && self.client.queue.is_disturbed_by(&footprint);
        if !gives_way {
            match self.commit(state).await? {
                Commit::Done(results) => return Ok(Some(results)),
                Commit::Conflict(error) if self.time_left().is_zero() => return Err(error),
                Commit::Conflict(_) => {}
            }
        }
        if self.keeps_ticket() {
            return Ok(None);
        }
        self.ticket = Some(self.client.queue.join(footprint));
        self.ticket_ends_with = self.count + RUNS_PER_TICKET;
        if !gives_way {
            self.pause().await;
        }
        if let Some(ticket) = &self.ticket {
            // Limit the wait to avoid a deadlock: the function of an earlier ticket may be waiting for this
            // transaction.
            let _ = timeout(self.time_left() / 2, ticket.wait_for_earlier()).await;
        }
        Ok(None)
    }

    /// Whether the ticket is still valid for the next run, which then starts without waiting. Only in that case is it
    /// worth reserving keys on the server.
    fn keeps_ticket(&self) -> bool {
        self.ticket.is_some() && self.count < self.ticket_ends_with
    }

    async fn send(&self, batch: Batch) -> Result<BatchResults> {
        let function_time = self.run_started_at.elapsed();
        let span = self.client.span("commit").with_batch_size(batch.len());
        let mut call = self.client.request_of(batch, None)?;
        if !call.idempotent {
            let age = self.started_at.elapsed();
            let mut reserve = Duration::ZERO;
            if self.keeps_ticket() && age >= MIN_RESERVING_AGE {
                reserve = function_time * 2 + RESERVED_FOR_COMMIT;
            }
            let header = format!(
                "{:016x},{},{}",
                self.id,
                age.as_millis(),
                reserve.as_millis()
            );
            call.headers.push((KV_TRANSACTION, header));
        }
        let response = self.client.following_up().call(span, call).await?;
        BatchResults::decode(&response.body)
    }

    /// Backs off with a probability of 50 %. Not pausing keeps up with the winner of the conflict, which does not pause
    /// either. The random pauses keep two transactions from colliding in a fixed rhythm.
    async fn pause(&self) {
        if random().is_multiple_of(2) {
            sleep(up_to(self.run_started_at.elapsed().min(LONGEST_PAUSE))).await;
        }
    }

    async fn commit(&self, mut state: State) -> Result<Commit> {
        let write_count = state.writes.len();
        let batch = state.take_batch(self.client.namespace_name());
        let check_count = batch.len() - write_count;
        let error = match self.send(batch).await {
            Ok(results) => return Ok(Commit::Done(results.without_first(check_count))),
            Err(error) if error.code() == Some(Code::ConditionFailed) => error,
            Err(error) => return Err(error),
        };
        let mut problem = error.problem().cloned().unwrap_or_default();
        let Some(index) = problem.index.map(|index| index as usize) else {
            return Ok(Commit::Conflict(error));
        };
        if let Some((_, check)) = state.checks().get(index) {
            problem.detail = format!(
                "{} was changed by another writer, and the transaction's time is up after {} runs; nothing was \
                 written. Try again, or make its function shorter",
                check.describe(),
                self.count
            );
            return Ok(Commit::Conflict(Error::api(problem)));
        }
        let write = index - check_count;
        problem.index = Some(write as u64);
        problem.detail = format!(
            "write {write} of the transaction changes the expiry of a key that does not exist; nothing was written"
        );
        Err(Error::api(problem))
    }
}
