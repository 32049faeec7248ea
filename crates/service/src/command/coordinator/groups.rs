//! Group commit for cross-shard transactions: this node's transactions on the same keys share one two-phase commit.
//!
//! The first transaction on a key runs at once, and holds the *permit* of the key's queue. Later ones wait in that
//! queue. When the permit is released, the queued transactions run as a *group*: one after the other in one attempt,
//! with one commit.
//!
//! # Invariants
//!
//! 1. **Permits provide no safety.** A transaction waits in at most one queue and for a limited time, and may always
//!    run alone instead.
//! 2. **Only transactions on the same set of shards share a queue,** so a shard that is down delays no others. If a
//!    script turns out to need another shard, it first releases its permit, and its group is dissolved.
//! 3. **A member is run again alone only if its group has committed none of its writes.** That happens if the member is
//!    slow, or if the group fails for a reason that one member may have caused.

use std::collections::BTreeSet;
use std::hash::BuildHasher as _;
use std::sync::{Arc, Weak};

use firn_common::cancellation::Cancellation;
use firn_common::tasks;
use firn_redis::context::wait::Unblock;
use firn_redis::execute::detached::Coordinated;
use firn_redis::{CommandRequest, CommandResponse, database_name};
use firn_shard::commit::two_phase::has_left;
use firn_store::access::Caller;
use firn_store::error::unacknowledged;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::sleep;
use xxhash_rust::xxh3::Xxh3DefaultBuilder;

use crate::command::coordinator::Coordinator;
use crate::command::coordinator::queues::{Entry, Footprint, Outcome, Waiting};
use crate::command::coordinator::run::{Answer, SharedCommit};

/// A transaction with more keys or bytes than these runs alone.
const MAX_KEYS: usize = 64;
const MAX_REQUEST_BYTES: usize = 64 << 10;
/// A transaction waits in its queue for at most the request timeout divided by this. It then runs alone.
const WAIT_DIVISOR: u32 = 4;

/// The right to run the transactions of one queue. Dropping it starts those that are waiting.
struct QueuePermit {
    coordinator: Arc<Coordinator>,
    queue: u64,
}

impl Drop for QueuePermit {
    fn drop(&mut self) {
        let mut next = self.coordinator.queues.lock().take_next(self.queue);
        if next.is_empty() {
            return;
        }
        let permit = Self {
            coordinator: Arc::clone(&self.coordinator),
            queue: self.queue,
        };
        // Take out the transactions whose clients have left, because they would abort the whole group's commit.
        for waiting in next.extract_if(.., |waiting| has_left(&waiting.client)) {
            waiting.end(Outcome::Alone(None));
        }
        if next.len() > 1
            && let Ok(runtime) = Handle::try_current()
        {
            tasks::spawn_on(&runtime, permit.run_group(next));
            return;
        }
        let mut permit: Option<Box<dyn Send>> = Some(Box::new(permit));
        for waiting in next {
            waiting.end(Outcome::Alone(permit.take()));
        }
    }
}

impl QueuePermit {
    async fn run_group(self, all: Vec<Waiting>) {
        let group = SharedCommit {
            members: all.iter().map(|it| it.member.clone()).collect(),
            clients: all.iter().map(|it| Weak::clone(&it.client)).collect(),
            shards: all[0].footprint.shards.clone(),
        };
        let coordinator = Arc::clone(&self.coordinator);
        let unblock = Unblock::default();
        let answers = coordinator.run_rounds(&group, &unblock, || ()).await;
        // Release the permit before replying, so that the queued transactions start before these clients' next ones.
        drop(self);
        for (waiting, answer) in all.into_iter().zip(answers) {
            waiting.end(
                answer
                    .map(Box::new)
                    .map_or(Outcome::Alone(None), Outcome::Answered),
            );
        }
    }
}

impl Coordinator {
    /// Runs a request of one step, whichever shards own its keys. `unblock` says that the client has left.
    ///
    /// # Errors
    /// As [`Service::execute`](crate::service::Service::execute).
    /// [`CommandError::Fenced`](firn_redis::error::CommandError::Fenced) if it changes the catalog, and this node is in
    /// another shard.
    pub(crate) async fn run_over_shards(
        self: &Arc<Self>,
        caller: &Caller,
        request: &Arc<CommandRequest>,
        unblock: &Unblock,
    ) -> Answer {
        if request
            .watched
            .iter()
            .any(|watched| self.store.replaced(caller, &watched.ns).is_some())
        {
            return Ok(CommandResponse::aborted());
        }
        let member = Coordinated {
            caller: caller.clone(),
            request: Arc::clone(request),
            seed: self.store.random(),
        };
        let footprint = self.footprint_of(request);
        let outcome = match footprint.clone() {
            Some(footprint) => self.wait_in_queue(&member, footprint, unblock).await,
            None => Outcome::Alone(None),
        };
        let permit = match outcome {
            Outcome::Answered(answer) => return *answer,
            Outcome::Alone(permit) => permit,
        };
        let group = SharedCommit {
            members: vec![member],
            clients: Vec::new(),
            shards: footprint.map(|it| it.shards).unwrap_or_default(),
        };
        let release_permit = move || drop(permit);
        let answer = self.run_rounds(&group, unblock, release_permit).await.pop();
        answer
            .flatten()
            .unwrap_or_else(|| Err(self.store.pool().lost_job().into()))
    }

    /// The shards and keys that a request declares. `None` if it must run alone, without joining a queue.
    fn footprint_of(&self, request: &CommandRequest) -> Option<Footprint> {
        let commands = request.commands();
        if !request.watched.is_empty()
            || request.blocking.is_some()
            || request.is_slow()
            || request.size() > MAX_REQUEST_BYTES
            || request.keys().nth(MAX_KEYS).is_some()
            || commands.changes_catalog_among(commands.len())
        {
            return None;
        }
        let name = match (request.batch(), &request.namespace) {
            (Some(batch), _) => batch.only_namespace()?.to_owned(),
            (None, Some(name)) => name.clone(),
            (None, None) => database_name(request.db),
        };
        let namespace = self.store.backend.namespace(&name).ok()?;
        let state = self.members.shard_state().ok()?;
        let owner = |key| self.router.owner_of(&state, &namespace, key).ok();
        let shards: BTreeSet<_> = request.keys().map(owner).collect::<Option<_>>()?;
        let hash = |key| Xxh3DefaultBuilder.hash_one((&shards, &name, key));
        let keys = request.keys().map(hash).collect();
        Some(Footprint { shards, keys })
    }

    async fn wait_in_queue(
        self: &Arc<Self>,
        member: &Coordinated,
        footprint: Footprint,
        unblock: &Unblock,
    ) -> Outcome {
        let client = Arc::new(Cancellation::current());
        let (reply, mut replied) = oneshot::channel();
        let weak_client = Arc::downgrade(&client);
        let entry = self.queues.lock().enter(Waiting {
            member: member.clone(),
            footprint,
            client: Weak::clone(&weak_client),
            reply,
        });
        let queue = match entry {
            Entry::Queued(queue) => queue,
            Entry::First(queue) => {
                let coordinator = Arc::clone(self);
                return Outcome::Alone(Some(Box::new(QueuePermit { coordinator, queue })));
            }
        };
        let client_left = async move {
            unblock.wait().await;
            drop(client);
            std::future::pending().await
        };
        let withdrawal = async {
            sleep(self.members.request_timeout() / WAIT_DIVISOR).await;
            let is_withdrawn = self.queues.lock().withdraw(queue, &weak_client);
            if !is_withdrawn {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            never = client_left => never,
            () = withdrawal => Outcome::Alone(None),
            outcome = &mut replied => {
                let unknown = |_| Outcome::Answered(Box::new(Err(unacknowledged(None).into())));
                outcome.unwrap_or_else(unknown)
            }
        }
    }
}
