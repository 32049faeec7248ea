//! Runs the attempts of a blocking command, and lets writes wake the commands that wait for their keys.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::code::Code;
use firn_redis::context::wait::Unblock;
use firn_redis::error::CommandError;
use firn_redis::pubsub::event::{Event, RedisEvent, notify};
use firn_redis::request::{Blocked, Blocking};
use firn_redis::syntax::args::Args;
use firn_redis::{CommandRequest, CommandResponse, DataCommand, Form, database_name};
use firn_store::access::Caller;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::command::blocking::Waiters;
use crate::command::blocking::queue::{AwaitedWrite, QueueEntry};
use crate::command::blocking::state::WakeReceipt;

/// The delay before a blocked command is retried after a transient error.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The longest that a writer waits for blocked commands to make their attempts. It applies both before and after the
/// write.
const MAX_WAIT: Duration = Duration::from_secs(2);

type Answer = Result<CommandResponse, CommandError>;

/// The keys in which a command waits for data.
fn awaited_keys<'a>(command: &DataCommand, args: Args<'a>) -> BTreeSet<&'a [u8]> {
    let count = match command.name {
        "blmove" | "brpoplpush" => 1,
        _ => usize::MAX,
    };
    let positions = command.key_positions(args).take(count);
    positions.map(|at| args.get(at)).collect()
}

/// A hash of a blocking pop's data type and keys. If one command finds no data, neither will others of the same class.
/// `None` for stream reads, whose result also depends on their position or consumer group.
fn class_of(command: &DataCommand, keys: &BTreeSet<&[u8]>) -> Option<u64> {
    let parts = std::iter::once(command.group.as_bytes()).chain(keys.iter().copied());
    (command.group != "stream").then(|| parts.fold(0, |hash, part| xxh3_64_with_seed(part, hash)))
}

async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// A request's writes that are in flight, registered with the queues of their keys.
pub(crate) struct AnnouncedWrites<'a> {
    write: AwaitedWrite<'a>,
    receipts: [WakeReceipt; 1],
    all_dropped: mpsc::Receiver<()>,
}

impl Waiters {
    /// Prepares for a request that may write keys for which commands wait. `None` if no command waits.
    pub(crate) async fn before_writes(
        self: &Arc<Self>,
        request: &CommandRequest,
    ) -> Option<AnnouncedWrites<'_>> {
        if !self.has_waiters() {
            return None;
        }
        let keys: Vec<&[u8]> = request
            .commands()
            .commands()
            .flat_map(written_keys)
            .collect();
        self.let_waiters_arrive(&keys).await;
        let (receipt, all_dropped) = mpsc::channel(1);
        let receipts = [receipt];
        Some(AnnouncedWrites {
            write: AwaitedWrite::begin(self, &keys, &receipts),
            receipts,
            all_dropped,
        })
    }

    /// Wakes the commands that wait for the keys that a request has written, and waits until they have made their
    /// attempts.
    pub(crate) async fn after_writes(
        self: &Arc<Self>,
        request: &CommandRequest,
        response: &CommandResponse,
        announced: Option<AnnouncedWrites<'_>>,
    ) {
        if !self.has_waiters() {
            return;
        }
        let count = match request.form {
            Form::Pipeline => response.ends.len(),
            Form::Single | Form::Transaction => request.commands().len(),
        };
        let commands = request.commands().commands().take(count);
        let written: Vec<&[u8]> = commands.flat_map(written_keys).collect();
        let Some(mut announced) = announced else {
            return self.serve_waiters(written).await;
        };
        self.wake_keys(written.into_iter(), &announced.receipts);
        drop(announced.write);
        drop(announced.receipts);
        let _ = timeout(MAX_WAIT, announced.all_dropped.recv()).await;
    }

    /// Before a write, waits until newly queued commands on `keys` have made their first attempt. An attempt that ran
    /// just after the write could take its data ahead of older commands.
    async fn let_waiters_arrive(&self, keys: &[&[u8]]) {
        let (receipt, mut all_dropped) = mpsc::channel(1);
        self.await_arrivals(keys, &receipt);
        drop(receipt);
        let _ = timeout(MAX_WAIT, all_dropped.recv()).await;
    }

    /// Waits until the commands that wait for these keys have tried again.
    async fn serve_waiters(self: &Arc<Self>, keys: Vec<&[u8]>) {
        let (receipt, mut all_dropped) = mpsc::channel(1);
        self.wake_keys(keys.into_iter(), &[receipt]);
        let _ = timeout(MAX_WAIT, all_dropped.recv()).await;
    }

    /// Cuts a pipeline after its first write to a key for which a command waits, so that the woken command runs before
    /// the rest of the pipeline. `None` if there is no such write.
    pub(crate) fn up_to_awaited_write(
        &self,
        request: &CommandRequest,
    ) -> Option<Arc<CommandRequest>> {
        if request.form != Form::Pipeline || !self.has_waiters() {
            return None;
        }
        let mut commands = request.commands().commands();
        let last = commands.position(|it| written_keys(it).any(|key| self.is_awaited(key)))?;
        let step = request
            .commands()
            .steps()
            .find(|step| step.contains(&last))?;
        Some(Arc::new(
            request.with_commands(request.commands().slice(0..step.end)),
        ))
    }

    async fn try_once(
        &self,
        caller: &Caller,
        attempt: &Arc<CommandRequest>,
        unblock: &Unblock,
    ) -> Answer {
        // A command with keys of several shards may run on this node, where the owners of its data do not check it.
        if self.store.lacks_lease_for(caller) {
            self.store.confirm_users().await?;
        }
        let router = &self.command_router;
        router.execute_over_shards(caller, attempt, unblock).await
    }

    /// Runs a blocking command until it has data, or its wait ends.
    pub(crate) async fn try_until_served(
        self: &Arc<Self>,
        caller: &Caller,
        request: &CommandRequest,
        command: &'static DataCommand,
        args: Args<'_>,
        blocking: Blocking,
        unblock: &Unblock,
    ) -> Answer {
        let began = Instant::now();
        let users = self.store.access().generation();
        let mut blocked = Blocked {
            since_ms: blocking.since_ms.unwrap_or_else(|| self.store.time_ms()),
            timeout: Duration::MAX,
        };
        let namespace = request
            .namespace
            .clone()
            .unwrap_or_else(|| database_name(request.db));
        let keys = awaited_keys(command, args);
        let class = class_of(command, &keys);
        // A command such as `BLMOVE` writes to a destination key, for which other commands may be waiting.
        let destinations: Vec<&[u8]> = written_keys((Some(command), args))
            .skip(keys.len())
            .collect();
        let names = keys.iter().map(|key| (key.to_vec(), namespace.clone()));
        let mut entry = QueueEntry::new(
            self,
            blocked.since_ms,
            names.collect(),
            command.flags.writes,
        );
        let mut has_blocked = blocking.since_ms.is_some();
        let mut events = Vec::new();
        let mut retry_at = (!entry.is_behind_others).then_some(began);
        let mut is_failing = false;
        loop {
            let deadline = began.checked_add(blocking.limit.min(blocked.timeout));
            let wakeup = tokio::select! {
                biased;
                // Always make the first attempt, even if the client has already left.
                () = unblock.wait() => if has_blocked { break } else { None },
                () = until(deadline), if has_blocked => break,
                Some(wakeup) = entry.wakeups.recv() => Some(wakeup),
                () = std::future::ready(()), if retry_at == Some(began) => None,
                () = until(retry_at) => None,
            };
            // Skip this wakeup if an older command of the same class has just found nothing. The queue sent it before
            // our class was known, and another attempt could take new data ahead of that older command.
            let is_needless = wakeup
                .as_ref()
                .zip(class)
                .is_some_and(|(wakeup, class)| wakeup.failed.contains(&class));
            if has_blocked && is_needless {
                continue;
            }
            // The front end must check the command again if users have changed, or the store has become full.
            let is_refusable = users != self.store.access().generation()
                || self.redis.kv.is_full() && command.flags.adds_data;
            if has_blocked && is_refusable {
                break;
            }
            let attempt = Arc::new(CommandRequest {
                blocking: Some(Blocking {
                    since_ms: has_blocked.then_some(blocked.since_ms),
                    limit: Duration::ZERO,
                }),
                is_fresh: false,
                is_stale: false,
                notify_flags: request.notify_flags | notify::TIME,
                ..request.clone()
            });
            let write = wakeup
                .as_ref()
                .filter(|_| !destinations.is_empty())
                .map(|wakeup| AwaitedWrite::begin(self, &destinations, &entry.writers(wakeup)));
            entry.is_trying.store(true, Ordering::Relaxed);
            let answer = self.try_once(caller, &attempt, unblock).await;
            entry.is_trying.store(false, Ordering::Relaxed);
            let mut response = match answer {
                Ok(response) => response,
                // A blocked client keeps waiting through an outage.
                Err(CommandError::Failed(error))
                    if has_blocked
                        && error.code.is_transient()
                        && error.code != Code::OutcomeUnknown =>
                {
                    is_failing = true;
                    retry_at = Some(Instant::now() + RETRY_INTERVAL);
                    entry.set_failing(true);
                    continue;
                }
                Err(error) => return Err(error),
            };
            let Some(found) = response.blocked else {
                let writers = wakeup.as_ref().map(|wakeup| entry.writers(wakeup));
                drop(entry);
                match writers {
                    Some(writers) => self.wake_keys(destinations.into_iter(), &writers),
                    None => self.serve_waiters(destinations).await,
                }
                drop(write);
                return Ok(response);
            };
            has_blocked = true;
            // A key that expires causes no wakeup, so schedule a retry for its expiry time.
            let expiry = Event::take_time(&mut response.events);
            let pause = expiry.map(|micros| self.redis.time_until_expiry(micros / 1_000));
            retry_at = pause.and_then(|pause| Instant::now().checked_add(pause));
            blocked.timeout = found.timeout;
            entry.block(class);
            if std::mem::take(&mut is_failing) {
                // The command got no wakeups while it was marked as failing, so retry at once.
                entry.set_failing(false);
                retry_at = Some(Instant::now());
            }
            if let Some(wakeup) = wakeup {
                // The queue may have stopped waiting.
                let _ = wakeup.found_nothing.send(class);
            }
            // An attempt without data can still cause events, for example by creating a stream consumer. Return them:
            // the front end publishes them, and sends the command again.
            events.append(&mut response.events);
            if !events.is_empty() {
                break;
            }
        }
        Ok(CommandResponse {
            blocked: Some(blocked),
            events,
            db: request.db,
            ..CommandResponse::default()
        })
    }
}

/// The declared keys of a command that may write.
fn written_keys<'a>(
    (command, args): (Option<&'static DataCommand>, Args<'a>),
) -> impl Iterator<Item = &'a [u8]> {
    let writer = command.filter(|command| command.flags.writes || command.runs_script());
    let positions = writer
        .into_iter()
        .flat_map(move |command| command.key_positions(args));
    positions.map(move |at| args.get(at))
}
