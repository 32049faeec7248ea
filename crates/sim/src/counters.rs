//! Counter workload on the service layer, and its checker. Clients increment counters on random nodes, also in
//! transactions.
//!
//! A counter exposes lost and duplicated writes: no two increments may return the same number, and later increments
//! must return larger numbers. A pair of counters that only change together exposes partial transactions. A client
//! without permission for a key must be denied, even if its node forwards the request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::Durability;
use firn_io::rng::Rng;
use firn_service::access::{Grant, User};
use firn_service::redis::error::CommandError;
use firn_service::redis::{CommandList, CommandRequest, CommandResponse};
use firn_service::request::batch::{Action, Op};
use firn_service::request::kv::Condition;
use firn_service::{Caller, Consistency, Service};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Endpoints;

/// Counters that change together.
const PAIR: [&str; 2] = ["pair.a", "pair.b"];

/// A counter value that a client observed.
#[derive(Clone, Copy, Debug)]
struct Observation {
    number: i64,
    begin: Instant,
    end: Instant,
    /// The value came from a read rather than an increment.
    is_read: bool,
}

/// The history of client observations.
#[derive(Debug, Default)]
pub struct CounterHistory {
    /// Observations by counter key.
    observed: BTreeMap<String, Vec<Observation>>,
    violations: Vec<String>,
}

impl CounterHistory {
    fn record(&mut self, key: &str, observed: Observation) {
        self.observed
            .entry(key.to_owned())
            .or_default()
            .push(observed);
    }

    /// Checks the history and returns up to five violations.
    fn check_history(mut self) -> Vec<String> {
        for (key, observed) in &mut self.observed {
            observed.sort_by_key(|observed| observed.number);
            for (at, low) in observed.iter().enumerate() {
                for high in &observed[at + 1..] {
                    let is_duplicate = low.number == high.number && !low.is_read && !high.is_read;
                    // The counter went back: the larger value was returned before the request for the smaller one
                    // began.
                    let went_backwards = low.number < high.number && high.end < low.begin;
                    if is_duplicate || went_backwards {
                        self.violations.push(format!("{key}: {low:?} and {high:?}"));
                    }
                }
            }
        }
        self.violations.truncate(5);
        self.violations
    }
}

/// The running counter clients.
#[derive(Debug, Default)]
pub struct CounterClients {
    shared_history: Arc<Mutex<CounterHistory>>,
    is_over: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl CounterClients {
    /// Starts `clients` clients that send requests to random running nodes.
    pub fn start(endpoints: &Arc<Mutex<Endpoints>>, seed: u64, clients: u64) -> Self {
        let mut counter_clients = Self::default();
        for number in 0..clients {
            let one = Client {
                rng: Rng::new(seed ^ number),
                endpoints: Arc::clone(endpoints),
                shared_history: Arc::clone(&counter_clients.shared_history),
            };
            let task = tokio::spawn(one.run(Arc::clone(&counter_clients.is_over)));
            counter_clients.tasks.push(task);
        }
        counter_clients
    }

    /// Stops the clients and returns the violations found.
    pub async fn stop(&mut self) -> Vec<String> {
        self.is_over.store(true, Ordering::Relaxed);
        for task in self.tasks.drain(..) {
            // The panic hook records panics.
            let _ = task.await;
        }
        std::mem::take(&mut *self.shared_history.lock()).check_history()
    }
}

struct Client {
    rng: Rng,
    endpoints: Arc<Mutex<Endpoints>>,
    shared_history: Arc<Mutex<CounterHistory>>,
}

/// Extracts the integers from RESP replies, which are integers or bulk strings. A null counts as 0.
fn numbers(answer: &CommandResponse) -> Vec<i64> {
    let replies = String::from_utf8_lossy(&answer.reply).into_owned();
    let mut lines = replies.lines();
    let mut found = Vec::new();
    while let Some(line) = lines.next() {
        let number = match line.strip_prefix(':') {
            Some(number) => Some(number),
            None if line.starts_with("$-1") => Some("0"),
            None if line.starts_with('$') => lines.next(),
            None => None,
        };
        found.extend(number.and_then(|number| number.parse::<i64>().ok()));
    }
    found
}

/// Runs commands as one transaction. Returns `None` if it failed or its outcome is unknown.
async fn call(
    service: &Service,
    commands: &[&[&str]],
) -> Result<Option<CommandResponse>, CommandError> {
    let mut program = CommandList::default();
    for command in commands {
        program.add(command).expect("a command");
    }
    match service.call(Arc::new(CommandRequest::of(program))).await {
        Ok(answer) => Ok(Some(answer)),
        Err(CommandError::Failed(error)) if error.code != Code::PermissionDenied => Ok(None),
        Err(stop) => Err(stop),
    }
}

/// Increments both counters with a conditional batch, which fails if they change concurrently.
async fn batch(service: &Service) -> Option<i64> {
    let (mut ops, mut next) = (Vec::new(), 0);
    for key in PAIR {
        let found = service.get("default", key.as_bytes().into(), Consistency::Stale);
        let entry = found.await.ok()?;
        let condition = match &entry {
            Some(entry) => Condition::Version(entry.version.0),
            None => Condition::Absent,
        };
        let value = entry.map_or(0, |entry| {
            let text = String::from_utf8_lossy(&entry.value).into_owned();
            text.parse::<i64>().expect("a number")
        });
        next = value + 1;
        ops.push(Op {
            namespace: None,
            key: key.as_bytes().into(),
            action: Action::Put {
                value: next.to_string().into(),
                expiry: None,
            },
            condition: Some(condition),
        });
    }
    let written = service.batch("default", ops, Durability::Sync).await;
    written.ok().map(|_| next)
}

impl Client {
    async fn run(mut self, is_over: Arc<AtomicBool>) {
        while !is_over.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(self.rng.between(10, 150))).await;
            let chosen = {
                let endpoints = self.endpoints.lock();
                let at = self.rng.index(endpoints.len().max(1));
                endpoints.values().nth(at).cloned()
            };
            let Some(endpoint) = chosen else { continue };
            let what = self.rng.below(6);
            let begin = Instant::now();
            let core = endpoint.core.clone();
            let done = endpoint
                .process
                .spawn(async move { run_action(&core, what).await });
            let Ok(Ok(done)) = timeout(Duration::from_secs(4), done).await else {
                continue;
            };
            let end = Instant::now();
            let mut shared_history = self.shared_history.lock();
            match done {
                Ok(observed) => {
                    for (key, number, is_read) in observed {
                        shared_history.record(
                            key,
                            Observation {
                                number,
                                begin,
                                end,
                                is_read,
                            },
                        );
                    }
                }
                Err(violation) => shared_history.violations.push(violation),
            }
        }
    }
}

/// The observed `(counter, value, is_read)` triples, or a description of a violation.
type ActionResult = Result<Vec<(&'static str, i64, bool)>, String>;

async fn run_action(core: &firn_service::Core, what: u64) -> ActionResult {
    let service = core.serve(Caller::UNRESTRICTED);
    let refused =
        |error: CommandError| format!("a user with all permissions was denied: {error:?}");
    if what == 0 {
        let grants = vec![Grant::parse("write:default/guest.").expect("a permission")];
        let restricted = core.serve(Caller::of("guest", Arc::new(User::default()), grants));
        let counted = call(&restricted, &[&["incr", "count"]]).await;
        return match counted {
            Ok(Some(_)) => Err("a guest changed a counter without permission".into()),
            _ => Ok(Vec::new()),
        };
    }
    if what == 1 {
        let next = batch(&service).await;
        return Ok(next.map_or_else(Vec::new, |next| PAIR.map(|key| (key, next, false)).into()));
    }
    let is_read = what == 2;
    let (keys, command): (&[&'static str], _) = match what {
        2 => (&PAIR, "get"),
        3 | 4 => (&PAIR, "incr"),
        _ => (&["count"], "incr"),
    };
    let commands: Vec<_> = keys.iter().map(|key| [command, *key]).collect();
    let commands: Vec<&[&str]> = commands.iter().map(|command| &command[..]).collect();
    let Some(answer) = call(&service, &commands).await.map_err(refused)? else {
        return Ok(Vec::new());
    };
    let numbers = numbers(&answer);
    if numbers.len() != keys.len() || numbers.iter().any(|&number| number != numbers[0]) {
        return Err(format!("{command} {keys:?} returned {numbers:?}"));
    }
    let observed = keys.iter().zip(numbers);
    Ok(observed
        .map(|(&key, number)| (key, number, is_read))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_or_decreasing_counter_values_are_detected() {
        let zero = Instant::now();
        let at = |seconds| zero + Duration::from_secs(seconds);
        let observed = |number, begin, is_read| Observation {
            number,
            begin: at(begin),
            end: at(begin + 1),
            is_read,
        };
        for (second, expected) in [
            (observed(7, 3, false), 1),
            (observed(7, 3, true), 0),
            (observed(8, 3, false), 0),
            (observed(6, 3, false), 1),
            (observed(6, 3, true), 1),
            (observed(6, 0, true), 0),
        ] {
            let mut shared_history = CounterHistory::default();
            shared_history.record("count", observed(7, 0, false));
            shared_history.record("count", second);
            assert_eq!(shared_history.check_history().len(), expected, "{second:?}");
        }
    }
}
