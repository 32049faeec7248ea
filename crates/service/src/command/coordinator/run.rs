//! The retry loop of a cross-shard transaction, or of a group of them. Each *round* fetches keys, runs the commands,
//! and validates or commits the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::cancellation::Cancellation;
use firn_common::tasks::{self, try_join_all};
use firn_redis::context::wait::Unblock;
use firn_redis::error::{CommandError, Fenced};
use firn_redis::execute::detached::{Attempted, Coordinated, Unvalidated};
use firn_redis::spec::ExecMode;
use firn_redis::{CommandResponse, database_name};
use firn_replica::planted::{
    Bug, {self},
};
use firn_replica::shard::{NamespaceKind, ShardId, results};
use firn_shard::commit::owner::{QUEUE_WAIT, ValidateCall};
use firn_shard::commit::ranges::ScannedRanges;
use firn_shard::commit::two_phase::{CommitTry, has_left};
use firn_shard::commit::write::versions_of;
use firn_shard::routing::owners::Retry;
use firn_shard::routing::part::reader;
use firn_store::backend::ScopedNamespace;
use firn_store::error::{Error, Result, unacknowledged};
use firn_store::store::overdue::{MAX_EXPIRY_WAIT, ReadTime};
use firn_store::store::write::Versions;
use firn_store::txn::executor::is_caused_by_content;
use futures_util::future::{OptionFuture, try_join};
use tokio::time::sleep;

use crate::command::coordinator::Coordinator;
use crate::command::coordinator::cache::Need;
use crate::command::coordinator::fetch::{PriorityTicket, Reads, Stop};

/// After this many restarts, an attempt gets a thread that waits for its fetches.
const QUICK_RESTARTS: u32 = 4;
const MAX_RESTARTS: u32 = 1_000;
/// An attempt that has blocked on fetches for this long restarts with the keys fetched so far, so that the waits do not
/// use up a script's time limit. Such restarts stop after [`MAX_FETCH_TIME`], because a script may read new keys
/// forever.
const ATTEMPT_WAIT: Duration = Duration::from_secs(2);
const MAX_FETCH_TIME: Duration = Duration::from_secs(60);
/// A transaction fails after this many conflicts. Reservations normally end conflicts within a few rounds, unless they
/// keep being lost, for example to leader changes.
const MAX_CONFLICTS: u32 = 100;
/// When a client should repeat a transaction that has given up, in milliseconds.
const RETRY_AFTER_MS: u64 = 100;
/// The minimum lease of a reservation, which is long enough for a few renewals. Twice the duration of the last round's
/// attempts is added to it.
const MIN_LEASE: Duration = QUEUE_WAIT.saturating_mul(3);
/// The longest random backoff after a round has found a key locked, in microseconds.
const MAX_LOCK_PAUSE_MICROS: u64 = 5_000;

type Keys = Vec<(ScopedNamespace, Vec<Bytes>)>;
pub(super) type Answer = Result<CommandResponse, CommandError>;
/// One answer for each member of a group. `None` means that the member has written nothing, and must run again alone.
type Answers = Vec<Option<Answer>>;

/// Transactions that commit together. One that watches keys or blocks has a group of its own.
pub(super) struct SharedCommit {
    /// The transactions. There is at least one.
    pub(super) members: Vec<Coordinated>,
    /// One for each member. It can be upgraded only while that member's client is still waiting.
    pub(super) clients: Vec<Weak<Cancellation>>,
    /// The shards that own the members' declared keys. If the group needs any other shard, queued transactions stop
    /// waiting for it, because that shard may be down.
    pub(super) shards: BTreeSet<ShardId>,
}

impl SharedCommit {
    fn is_shared(&self) -> bool {
        self.members.len() > 1
    }

    /// After how many restarts the attempt counts as slow, so that the members must run alone.
    ///
    /// What a member must fetch can depend on the writes of earlier members. For example, a large sorted set reads a
    /// node of its rank index whenever a buffer overflows. So each further member allows one more restart, which costs
    /// less than a commit of its own. That does not hold once the cache has dropped pages and must fetch them again.
    fn quick_restarts(&self, reads: &Reads) -> u32 {
        if reads.cache.lock().has_dropped_pages {
            return QUICK_RESTARTS;
        }
        let other_members = self.members.len() as u32 - 1;
        QUICK_RESTARTS + other_members
    }

    fn without_answers(&self) -> Answers {
        self.members.iter().map(|_| None).collect()
    }

    /// The answers after a round that has written nothing. A single member gets `answer`. Several members get none and
    /// run again alone, because `answer` may apply to only one of them.
    fn answer_if_alone(&self, answer: Answer) -> Answers {
        if self.is_shared() {
            self.without_answers()
        } else {
            vec![Some(answer)]
        }
    }

    /// Whether a fetch goes only to [`SharedCommit::shards`].
    fn stays_within_shards(&self, need: &Need, reads: &Reads) -> bool {
        match need {
            Need::Entries(ns, keys, _) => keys.iter().all(|key| {
                let owner = reads.owner_of(ns, key);
                owner.is_ok_and(|owner| self.shards.contains(&owner))
            }),
            Need::Subkeys(_, shard, _) => self.shards.contains(shard),
            Need::Keys(_) | Need::Count(_) | Need::Thread => false,
        }
    }

    /// Whether the members must be retried one by one after a round has failed with `error`.
    fn is_split_by(&self, error: &Error) -> bool {
        self.is_shared()
            && match error.code {
                Code::OutcomeUnknown => false,
                Code::ConditionFailed | Code::KeyLocked | Code::NoLeader => {
                    self.clients.iter().any(has_left)
                }
                _ => is_caused_by_content(error),
            }
    }
}

/// The versions to report for an attempt that has written nothing.
static NO_VERSIONS: Versions = Versions::ByOperation(Vec::new());

async fn answers_of(results: Vec<Option<Unvalidated>>, versions: &Versions) -> Answers {
    let mut answers = Vec::with_capacity(results.len());
    for result in results {
        let response = result.map(|result| result.into_response(versions));
        answers.push(OptionFuture::from(response).await);
    }
    answers
}

/// What the earlier rounds of a transaction have found.
#[derive(Default)]
struct History<'a> {
    /// Releases the queue's permit. Called when the transaction turns out to be slow, or to use undeclared shards.
    release_permit: Option<Box<dyn FnOnce() + Send + 'a>>,
    /// The number of rounds that failed because a key was locked or had moved.
    refusals: u32,
    /// The number of rounds that failed because a key that they read had changed.
    conflicts: u32,
    /// The keys that the next round is expected to read.
    keys: Keys,
    /// Whether the transaction needs a thread of its own.
    is_slow: bool,
    /// How long the attempts of the last round took. Attempts that spent [`ATTEMPT_WAIT`] on fetches are not counted,
    /// because the next round fetches their keys up front.
    duration: Duration,
    /// The monotonic time from which `duration` is measured.
    since: Duration,
}

impl History<'_> {
    /// Called before a wait that may be long. Returns `false` if the members of the group must go on alone instead.
    fn prepare_long_wait(&mut self, group: &SharedCommit) -> bool {
        if let Some(release_permit) = self.release_permit.take() {
            release_permit();
        }
        !group.is_shared()
    }
}

impl Coordinator {
    /// Runs rounds until a group has committed or failed. `unblock` is set when the client of its only member has left.
    /// `release_permit` is called once queued transactions should stop waiting for that member.
    pub(super) async fn run_rounds(
        self: &Arc<Self>,
        group: &SharedCommit,
        unblock: &Unblock,
        release_permit: impl FnOnce() + Send,
    ) -> Answers {
        let history = History {
            keys: self.declared_keys(group),
            release_permit: Some(Box::new(release_permit)),
            ..History::default()
        };
        match self.try_until_done(group, unblock, history).await {
            Ok(answers) => answers,
            Err(error) => {
                let failure = |_| Some(Err(error.clone().into()));
                group.members.iter().map(failure).collect()
            }
        }
    }

    async fn try_until_done(
        self: &Arc<Self>,
        group: &SharedCommit,
        unblock: &Unblock,
        mut history: History<'_>,
    ) -> Result<Answers> {
        if self.store.lacks_time() && group.members.iter().any(|member| member.request.writes()) {
            self.store
                .wait_for_expiry(ReadTime::UNKNOWN, MAX_EXPIRY_WAIT)
                .await?;
        }
        let mut ticket = None;
        let mut retry = None;
        let mut deadline = self.store.clock().monotonic() + self.members.request_timeout();
        loop {
            let lease = MIN_LEASE + 2 * history.duration;
            let reads = Arc::new(Reads::new(
                self,
                ticket.clone().map(|t| (t, lease)),
                deadline,
            ));
            let abandonment = async {
                // For a blocking command, `unblock` does not always mean that the client has left, so the round must
                // still run.
                if group.members[0].request.blocking.is_none() {
                    unblock.wait().await;
                    *reads.deadline.lock() = Duration::ZERO;
                }
                std::future::pending().await
            };
            let error = tokio::select! {
                biased;
                never = abandonment => never,
                tried = self.try_transaction(group, &reads, &mut history) => match tried {
                    Ok(answers) => return Ok(answers),
                    Err(error) => error,
                },
            };
            if group.is_split_by(&error) {
                return Ok(group.without_answers());
            }
            // Extend the deadline by the time that the commands themselves took, because it limits only the waiting.
            deadline = *reads.deadline.lock() + history.duration;
            let used = reads.cache.lock().used_keys();
            for (ns, mut keys) in used {
                let earlier = history
                    .keys
                    .extract_if(.., |(other, _)| other.id() == ns.id());
                keys.extend(earlier.flat_map(|(_, keys)| keys));
                keys.sort_unstable();
                keys.dedup();
                history.keys.push((ns, keys));
            }
            history.refusals += u32::from(error.is_fenced());
            // After a conflict or a wait behind older tickets, restart the timeout for locks and moves.
            if error.code == Code::ConditionFailed || reads.has_queued.load(Ordering::Relaxed) {
                retry = None;
            }
            let retry = retry.get_or_insert_with(|| Retry::new(&self.router));
            match error.code {
                Code::ConditionFailed if self.store.clock().monotonic() >= deadline => {
                    let detail = format!(
                        "other clients kept using the keys of this transaction for longer than \
                         cluster.request_timeout ({:?}); nothing was written. Try again, or spread the writes over \
                         more keys",
                        self.members.request_timeout()
                    );
                    return Err(Error::overloaded(detail, RETRY_AFTER_MS));
                }
                Code::ConditionFailed if history.conflicts < MAX_CONFLICTS => {
                    history.conflicts += 1
                }
                Code::ConditionFailed => {
                    let detail = format!(
                        "other clients changed the keys of this transaction {MAX_CONFLICTS} times before it could \
                         commit; nothing was written. Try again"
                    );
                    return Err(Error::overloaded(detail, RETRY_AFTER_MS));
                }
                Code::KeyLocked if self.store.clock().monotonic() < retry.deadline => {
                    sleep(Duration::from_micros(
                        self.store.random() % MAX_LOCK_PAUSE_MICROS,
                    ))
                    .await;
                }
                _ => {
                    retry.reroute(&self.router, error).await?;
                    continue;
                }
            }
            ticket.get_or_insert_with(|| Arc::new(PriorityTicket::new(self)));
        }
    }

    /// The watched keys, and those that the commands declare and may read.
    fn declared_keys(&self, group: &SharedCommit) -> Keys {
        let mut all = BTreeMap::new();
        let mut add = |ns: &ScopedNamespace, key: &[u8]| {
            if self.store.check_size(key, 0).is_ok() {
                let (_, keys) = all
                    .entry(ns.id())
                    .or_insert_with(|| (ns.clone(), Vec::new()));
                keys.push(Bytes::copy_from_slice(key));
            }
        };
        for Coordinated {
            caller, request, ..
        } in &group.members
        {
            for watched in &request.watched {
                add(&watched.ns, &watched.key);
            }
            if let Some(slot) = &request.result_slot
                && let Ok(Some(rows)) = self.store.system_namespace(results::NAMESPACE)
            {
                add(&rows, &slot.row_key);
            }
            if let Some(batch) = request.batch() {
                for op in batch.ops_that_read(request.notify_flags) {
                    if let Ok(ns) = self.store.scoped_namespace(caller, batch.namespace_of(op)) {
                        add(&ns, &op.key);
                    }
                }
            }
            let name = request
                .namespace
                .clone()
                .unwrap_or_else(|| database_name(request.db));
            let Ok(ns) = self.store.scoped_namespace(caller, &name) else {
                continue;
            };
            for (command, args) in request.commands().commands() {
                if let Some(command) = command.filter(|c| c.exec_mode != ExecMode::Blind) {
                    command
                        .key_positions(args)
                        .for_each(|at| add(&ns, args.get(at)));
                }
            }
        }
        for (_, keys) in all.values_mut() {
            keys.sort_unstable();
            keys.dedup();
        }
        all.into_values().collect()
    }

    /// Runs one round. Returns the answers for the clients, or an error if the round has written nothing.
    async fn try_transaction(
        self: &Arc<Self>,
        group: &SharedCommit,
        reads: &Arc<Reads>,
        history: &mut History<'_>,
    ) -> Result<Answers> {
        history.duration = Duration::ZERO;
        let mut fetches = Vec::with_capacity(history.keys.len());
        for (ns, keys) in &history.keys {
            fetches.push(reads.fetch_entries(ns, keys.clone(), false));
        }
        // Pass a read barrier too, because namespaces, scripts and functions are read from this node's copy of the
        // catalog.
        try_join(self.store.read_barrier(false, None), try_join_all(fetches)).await?;
        let watched = &group.members[0].request.watched;
        let Some(absences) = Box::pin(self.check_absences(watched)).await? else {
            return Ok(group.answer_if_alone(Ok(CommandResponse::aborted())));
        };
        history.since = self.store.clock().monotonic();
        let attempted = self.attempt_until_complete(group, reads, history).await;
        history.duration = self.store.clock().monotonic().saturating_sub(history.since);
        let (mut batch, results) = match attempted? {
            Ok(Attempted::Ran(batch, results)) => (batch, results),
            Ok(Attempted::Stopped(result)) => {
                return Ok(answers_of(vec![Some(result)], &NO_VERSIONS).await);
            }
            Ok(Attempted::TooSlow) => {
                return Ok(group.answer_if_alone(Err(self.store.pool().lost_job().into())));
            }
            Err(error) => return Ok(group.answer_if_alone(Err(error))),
        };
        reads.check_fields_read().await?;
        let mut ranges = {
            let scans = reads.scans.lock();
            // If the transaction consists of a single scan, that scan is a consistent snapshot by itself, and needs no
            // validation.
            let is_alone = batch.is_empty() && batch.conditions().is_empty() && scans.count() == 1;
            if is_alone {
                ScannedRanges::new()
            } else {
                scans.ranges()?
            }
        };
        for (shard, absences) in absences {
            ranges.entry(shard).or_default().extend(absences);
        }
        if batch.is_empty() && self.validate(reads).await? {
            self.committer.check_ranges(&ranges, None).await?;
            return Ok(answers_of(results, &NO_VERSIONS).await);
        }
        let state = self.members.shard_state()?;
        let changes_catalog = reader(&mut batch)?
            .operations()
            .flatten()
            .any(|operation| state.kind_of(operation.namespace) == NamespaceKind::Catalog);
        if changes_catalog && !state.is_catalog_shard() {
            return Ok(group.answer_if_alone(Err(Fenced::catalog(false))));
        }
        let (mut shares, at_commit) = reads.split(&mut batch)?;
        let stays = shares.keys().all(|shard| group.shards.contains(shard));
        if !stays && !history.prepare_long_wait(group) {
            return Ok(group.without_answers());
        }
        reads.convert_written(&mut shares).await?;
        let coordinator = Arc::clone(self);
        let ticket = reads.ticket.clone();
        let client = Arc::new(Cancellation::current());
        let commit = CommitTry {
            number: history.refusals,
            ticket: ticket.as_ref().map(|(ticket, _)| ticket.number),
            at_commit,
            ranges,
            clients: [&group.clients[..], &[Arc::downgrade(&client)]].concat(),
        };
        let operations = batch.len();
        let committed = tasks::spawn(async move {
            let committer = &coordinator.committer;
            let commits = committer.commit_shares(&shares, commit).await?;
            let versions = versions_of(operations, &shares, &commits);
            if let Some((ticket, _)) = ticket {
                // Release the ticket first. It has also reserved the idempotency results, which `complete_results`
                // writes.
                ticket.leave();
            }
            committer.complete_results(&shares, &versions).await;
            Ok(versions)
        });
        match committed
            .await
            .unwrap_or_else(|_| Err(unacknowledged(None)))
        {
            Ok(versions) => Ok(answers_of(results, &versions).await),
            // A member without a result has no writes in the commit, so its outcome is not unknown.
            Err(error) if error.code == Code::OutcomeUnknown => {
                let unknown = |result: Option<_>| result.map(|_| Err(error.clone().into()));
                Ok(results.into_iter().map(unknown).collect())
            }
            Err(error) => Err(error),
        }
    }

    /// Repeats the attempt, fetching what it missed, until it runs to its end. Returns `TooSlow` if a group of several
    /// members must be dissolved.
    async fn attempt_until_complete(
        &self,
        group: &SharedCommit,
        reads: &Arc<Reads>,
        history: &mut History<'_>,
    ) -> Result<Result<Attempted, CommandError>> {
        // The simulator's pool runs on the node's only thread, so an attempt must not block there.
        let can_wait = !self.store.parts.exec.is_stepped();
        let fetch_until = self.store.clock().monotonic() + MAX_FETCH_TIME;
        for restarts in 1..=MAX_RESTARTS {
            if history.is_slow && !history.prepare_long_wait(group) {
                return Ok(Ok(Attempted::TooSlow));
            }
            let now = self.store.clock().monotonic();
            if reads.has_waited_enough() {
                history.since = now;
            }
            *reads.wait_left.lock() = if now < fetch_until {
                ATTEMPT_WAIT
            } else {
                Duration::MAX
            };
            reads
                .may_wait
                .store(history.is_slow && can_wait, Ordering::Relaxed);
            reads.scans.lock().begin_attempt();
            let source = Arc::<Reads>::clone(reads);
            let attempt = self
                .redis
                .attempt_with(&group.members, source, history.is_slow);
            let attempted = attempt.await;
            let mut stops = std::mem::take(&mut *reads.stops.lock());
            // Keep only as many stops as there are members. A request's further stops may be caused by its first.
            stops.truncate(group.members.len());
            let mut needs = Vec::new();
            for stop in stops {
                match stop {
                    Stop::Failed(error) => return Err(error),
                    Stop::Lacks(need) => needs.push(need),
                }
            }
            match attempted {
                Ok(_) if !needs.is_empty() => {
                    let needs_thread = needs.iter().any(|need| matches!(need, Need::Thread));
                    history.is_slow |= restarts >= group.quick_restarts(reads) || needs_thread;
                    let stays = |need| group.stays_within_shards(need, reads);
                    if !needs.iter().all(stays) && !history.prepare_long_wait(group) {
                        return Ok(Ok(Attempted::TooSlow));
                    }
                    reads.fetch_all(needs).await?;
                }
                Ok(Attempted::TooSlow) => history.is_slow = true,
                attempted => return Ok(attempted),
            }
        }
        let detail = format!(
            "a transaction or script over shards was restarted {MAX_RESTARTS} times to fetch the keys that it scans; \
             nothing was written. Scan outside of it, and pass the keys in batches"
        );
        Err(Error::new(Code::LimitExceeded, detail))
    }

    /// Validates a read-only round by reading the versions of its keys again. All keys were read before any is read
    /// again, so if none has changed, all were current at one instant. Returns `false` if a shard cannot tell, so that
    /// the keys must be locked to validate them.
    async fn validate(&self, reads: &Reads) -> Result<bool> {
        let mut calls = BTreeMap::<(ShardId, u32), ValidateCall>::new();
        for (ns, known) in reads.cache.lock().keys.values() {
            for (key, fetched) in known.iter().filter(|(_, fetched)| fetched.is_used) {
                let call = calls.entry((fetched.shard, ns.id()));
                let call = call.or_insert_with(|| ValidateCall {
                    namespace: ns.name().to_owned(),
                    keys: Vec::new(),
                    versions: Vec::new(),
                    since: fetched.at,
                });
                call.keys.push(key.clone());
                call.versions
                    .push(fetched.stored.as_ref().map(|stored| stored.version));
                call.since = call.since.min(fetched.at);
            }
        }
        if planted::is(Bug::UnvalidatedShardReads) {
            return Ok(true);
        }
        let mut replies = Vec::with_capacity(calls.len());
        for ((shard, _), call) in &calls {
            replies.push(self.rpc.call_shard(*shard, call));
        }
        let replies = try_join_all(replies).await?;
        if replies.contains(&Some(false)) {
            Err(Error::conflict())
        } else {
            Ok(!replies.contains(&None))
        }
    }
}
