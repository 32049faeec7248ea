//! Commits one *run* of a transaction (one call of its function), or prepares the next run after a conflict.
//!
//! - If the run had no writes, the next one reads from a snapshot. It then cannot conflict, unless it writes.
//! - If the run had writes, the next one gets a ticket in the client's [queue](super::queue). A snapshot would only
//!   make its reads older, and a conflict more likely.
//!
//! A writer's backoff does not grow, or the writer would lose ever more often to other clients' new transactions. To
//! hold those off, a commit with a ticket also asks the server to reserve the keys that it has read, in case it
//! conflicts.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use firn_api::code::Code;
use firn_api::http::BatchReply;
use tokio::time::{Instant, sleep, timeout};

use crate::backoff::{random, up_to};
use crate::client::{Client, Consistency};
use crate::error::{Error, ErrorKind, Result};
use crate::held_snapshot::HeldSnapshot;
use crate::task::locked;
use crate::trace::CallSpan;
use crate::transaction::queue::Ticket;
use crate::transaction::{State, Transaction};

const LONGEST_PAUSE: Duration = Duration::from_millis(50);
/// A ticket expires after this many runs, so that a transaction that keeps losing to plain writes does not block the
/// queue for ever.
const RUNS_PER_TICKET: u32 = 4;
/// A transaction asks the server to reserve its keys only from this age on, because that costs a message to each node.
const MIN_RESERVING_AGE: Duration = Duration::from_millis(100);
/// Keys are reserved for twice the run time of the transaction's function, plus this margin for the commit.
const RESERVED_FOR_COMMIT: Duration = Duration::from_millis(250);
const KV_TRANSACTION: &str = "kv-transaction";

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
            client,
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

    /// Commits the run if its function has succeeded, and otherwise only validates its reads. Returns whether the
    /// function's outcome stands. If not, the function must run again now.
    pub(crate) async fn finish(&mut self, has_succeeded: bool) -> Result<bool> {
        let span = self.span.clone();
        let stands = span.run(|| self.finish_run(has_succeeded)).await?;
        if stands && !has_succeeded {
            self.span.record_foreign_error();
        }
        Ok(stands)
    }

    async fn finish_run(&mut self, has_succeeded: bool) -> Result<bool> {
        if has_succeeded && Arc::strong_count(&self.state) > 1 {
            let detail = "the function has kept its transaction, whose later writes would be lost; nothing was \
                          written. Finish all work with it before the function returns";
            return Err(Error::new(ErrorKind::Usage, detail));
        }
        let mut state = std::mem::take(&mut *locked(&self.state));
        let had_snapshot = self.snapshot.take().is_some();
        if let Some(error) = state.snapshot_failure.take() {
            self.pause().await;
            return self.prepare_reader(error).await.map(|()| false);
        }
        if !has_succeeded {
            state.writes.clear();
        }
        if !state.writes.is_empty() {
            return self.finish_writer(state).await;
        }
        // Reads from one snapshot are consistent without validation, and so is a single read.
        if had_snapshot || state.reads.len() + state.ranges.len() <= 1 {
            return Ok(true);
        }
        let Err(error) = self.commit(&mut state).await else {
            return Ok(true);
        };
        match error.code() {
            Some(Code::ConditionFailed) => {}
            Some(Code::LimitExceeded | Code::BodyTooLarge) if !self.has_asked_for_snapshot => {}
            _ => return Err(error),
        }
        self.prepare_reader(error).await.map(|()| false)
    }

    /// Tries to get a snapshot for the next run. The first attempt is made even if the deadline has passed.
    async fn prepare_reader(&mut self, error: Error) -> Result<()> {
        self.ticket = None;
        let is_first_try = !std::mem::replace(&mut self.has_asked_for_snapshot, true);
        if (is_first_try || !self.time_left().is_zero())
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

    async fn finish_writer(&mut self, mut state: State) -> Result<bool> {
        let queue = self.client.queue.as_ref();
        let footprint = state.footprint(self.client.namespace_name());
        let gives_way = self.ticket.is_none()
            && !self.time_left().is_zero()
            && queue.is_some_and(|queue| queue.is_disturbed_by(&footprint));
        if !gives_way {
            match self.commit(&mut state).await {
                Err(error)
                    if error.code() == Some(Code::ConditionFailed)
                        && !self.time_left().is_zero() => {}
                outcome => return outcome.map(|()| true),
            }
        }
        if self.keeps_ticket() {
            return Ok(false);
        }
        self.ticket = queue.map(|queue| queue.join(footprint));
        self.ticket_ends_with = self.count + RUNS_PER_TICKET;
        if !gives_way {
            self.pause().await;
        }
        if let Some(ticket) = &self.ticket {
            // Limit the wait to avoid a deadlock: the function of an earlier ticket may be waiting for this
            // transaction.
            let _ = timeout(self.time_left() / 2, ticket.wait_for_earlier()).await;
        }
        Ok(false)
    }

    /// Whether the ticket is still valid for the next run, which then starts without waiting. Only in that case is it
    /// worth reserving keys on the server.
    fn keeps_ticket(&self) -> bool {
        self.ticket.is_some() && self.count < self.ticket_ends_with
    }

    async fn send(&self, state: &State, function_time: Duration) -> Result<()> {
        let batch = state.to_batch();
        let span = self.client.span("commit").with_batch_size(batch.len());
        let mut call = self.client.request_of(batch, None)?;
        if self.client.queue.is_some() && !state.writes.is_empty() {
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
        self.client
            .following_up()
            .json::<BatchReply>(span, call)
            .await
            .map(drop)
    }

    /// Backs off with a probability of 50 %. Not pausing keeps up with the winner of the conflict, which does not pause
    /// either. The random pauses keep two transactions from colliding in a fixed rhythm.
    async fn pause(&self) {
        if random().is_multiple_of(2) {
            sleep(up_to(self.run_started_at.elapsed().min(LONGEST_PAUSE))).await;
        }
    }

    async fn commit(&self, state: &mut State) -> Result<()> {
        let started_at = Instant::now();
        loop {
            let Err(error) = self.send(state, started_at - self.run_started_at).await else {
                return Ok(());
            };
            let conflict = error
                .problem()
                .filter(|_| error.code() == Some(Code::ConditionFailed));
            let Some((problem, index)) = conflict.and_then(|it| Some((it, it.index? as usize)))
            else {
                return Err(error);
            };
            let has_time = started_at.elapsed() < self.client.transport.settings.deadline;
            if has_time && self.follow_renewal(state, index).await? {
                continue;
            }
            let mut problem = problem.clone();
            problem.detail = format!(
                "{} was changed by another writer, and the transaction's time is up after {} runs; nothing was \
                 written. Try again, or make its function shorter",
                state.describe_check(index),
                self.count
            );
            return Err(Error::api(problem));
        }
    }

    /// If check `index` of the commit has failed only because a lock was renewed (same holder, new version), records
    /// the new version in `state` and returns `true`.
    async fn follow_renewal(&self, state: &mut State, index: usize) -> Result<bool> {
        let Some((key, Some(read))) = state
            .reads
            .iter_mut()
            .nth(index)
            .filter(|(key, _)| state.locks.contains(*key))
        else {
            return Ok(false);
        };
        match self.client.following_up().get(key).await? {
            Some(current) if current.value == read.value && current.version != read.version => {
                *read = current;
                Ok(true)
            }
            _ => Ok(false),
        }
    }
}
