//! List and sorted-set workload on the service layer. Checks that each pair of lists and each sorted set is
//! linearizable.
//!
//! Collections need the latest format version, so the first client upgrades the cluster. From then on forwarded
//! commands are deduplicated across leader changes, and the checker also finds elements that were pushed or popped
//! twice.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use firn_api::code::Code;
use firn_io::rng::Rng;
use firn_replica::{Replicator, Write};
use firn_service::redis::value::Reply;
use firn_service::{Caller, Core};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Endpoint, Endpoints};
use crate::commands::{HIDDEN_NAMESPACES, UpgradedNodes};
use crate::lincheck::{Call, Model, Value, Verdict, check};

/// How long each collection is used. Short histories are fast to check.
const EPOCH: Duration = Duration::from_millis(1_500);
const MAX_STEPS: u64 = 300_000;

/// Two lists between which elements are moved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lists {
    /// Appends an element to a list. Holds the resulting length, if known.
    Push(usize, Value, Option<usize>),
    /// Pops the first element of a list. Holds the element if known, with 0 for an empty list.
    Pop(usize, Option<Value>),
    /// Moves the first element of a list to the end of the other one.
    Move(usize, Option<Value>),
    /// Reads a whole list.
    Read(usize, Vec<Value>),
}

impl Model for Lists {
    type Op = Self;
    type State = [Vec<Value>; 2];

    fn step(state: &Self::State, op: &Self) -> Option<Self::State> {
        let mut state = state.clone();
        let take = |list: &mut Vec<Value>| if list.is_empty() { 0 } else { list.remove(0) };
        let holds = match op {
            Self::Push(list, value, len) => {
                state[*list].push(*value);
                len.is_none_or(|len| len == state[*list].len())
            }
            Self::Pop(list, found) => {
                let first = take(&mut state[*list]);
                found.is_none_or(|found| found == first)
            }
            Self::Move(list, found) => {
                let first = take(&mut state[*list]);
                if first != 0 {
                    state[1 - list].push(first);
                }
                found.is_none_or(|found| found == first)
            }
            Self::Read(list, found) => state[*list] == *found,
        };
        holds.then_some(state)
    }
}

/// A sorted set with few members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scores {
    /// Increments a member's score. Holds the resulting score, if known.
    Add(u8, i64, Option<i64>),
    /// Pops the member with the lowest score. The result is empty if the set was empty.
    Pop(Option<Vec<(u8, i64)>>),
    /// Reads the whole set in score order.
    Read(Vec<(u8, i64)>),
}

impl Model for Scores {
    type Op = Self;
    type State = BTreeMap<u8, i64>;

    fn step(state: &Self::State, op: &Self) -> Option<Self::State> {
        let mut state = state.clone();
        let sorted = |state: &Self::State| {
            let mut all: Vec<_> = state
                .iter()
                .map(|(&member, &score)| (member, score))
                .collect();
            all.sort_by_key(|&(member, score)| (score, member));
            all
        };
        let holds = match op {
            Self::Add(member, by, score) => {
                let now = state.entry(*member).or_default();
                *now += by;
                score.is_none_or(|score| score == *now)
            }
            Self::Pop(found) => {
                let first: Vec<_> = sorted(&state).into_iter().take(1).collect();
                if let Some((member, _)) = first.first() {
                    state.remove(member);
                }
                found.as_ref().is_none_or(|found| *found == first)
            }
            Self::Read(found) => sorted(&state) == *found,
        };
        holds.then_some(state)
    }
}

/// The history of operations, by epoch.
#[derive(Debug, Default)]
struct CollectionHistory {
    lists: BTreeMap<u64, Vec<Call<Lists>>>,
    scores: BTreeMap<u64, Vec<Call<Scores>>>,
    violations: Vec<String>,
}

impl CollectionHistory {
    fn check_history(mut self) -> Vec<String> {
        let mut record_verdict = |what: &str, epoch: u64, verdict: Verdict| {
            if let Verdict::Violation(text) = verdict {
                self.violations
                    .push(format!("{what} of epoch {epoch}: {text}"));
            }
        };
        for (epoch, calls) in &self.lists {
            record_verdict("lists", *epoch, check::<Lists>(calls, MAX_STEPS));
        }
        for (epoch, calls) in &self.scores {
            record_verdict("scores", *epoch, check::<Scores>(calls, MAX_STEPS));
        }
        self.violations
    }
}

/// State shared by all clients.
#[derive(Debug, Default)]
struct Shared {
    history: Mutex<CollectionHistory>,
    /// A logical clock that gives each event a unique timestamp.
    ticks: AtomicU64,
    is_over: AtomicBool,
    is_raised: AtomicBool,
}

impl Shared {
    fn tick(&self) -> u64 {
        self.ticks.fetch_add(1, Ordering::Relaxed)
    }
}

/// The running collection clients.
#[derive(Debug, Default)]
pub struct CollectionClients {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<()>>,
}

impl CollectionClients {
    /// Starts `clients` clients that send requests to random running nodes. They pad each element to `width` bytes.
    /// With wide elements, a few are enough to make a collection external: stored as subkeys instead of inline.
    pub fn start(endpoints: &Arc<Mutex<Endpoints>>, seed: u64, clients: u64, width: usize) -> Self {
        let mut all = Self::default();
        for number in 0..clients {
            let one = Client {
                rng: Rng::new(seed ^ number),
                endpoints: Arc::clone(endpoints),
                shared: Arc::clone(&all.shared),
                next: number + 1,
                step: clients,
                width,
                started: Instant::now(),
            };
            all.tasks.push(tokio::spawn(one.run(number == 0)));
        }
        all
    }

    /// Stops the clients and returns the violations found.
    pub async fn stop(&mut self) -> Vec<String> {
        self.shared.is_over.store(true, Ordering::Relaxed);
        for task in self.tasks.drain(..) {
            // The panic hook records panics.
            let _ = task.await;
        }
        std::mem::take(&mut *self.shared.history.lock()).check_history()
    }
}

struct Client {
    rng: Rng,
    endpoints: Arc<Mutex<Endpoints>>,
    shared: Arc<Shared>,
    /// The last value used by this client. Each client's values are disjoint from the others'.
    next: Value,
    step: u64,
    width: usize,
    started: Instant,
}

/// Creates the hidden namespaces, then raises the format version. Returns whether both succeeded.
async fn upgrade_cluster(endpoint: &Endpoint) -> bool {
    let node = &endpoint.node;
    for name in HIDDEN_NAMESPACES {
        if node.propose(Write::create_namespace(name)).await.is_err() {
            return false;
        }
    }
    node.upgrade().await.is_ok()
}

/// Runs a command.
async fn run(core: Core, words: Vec<String>) -> Result<Option<Reply>, Code> {
    let words = words.into_iter().map(String::into_bytes).collect();
    let service = core.serve(Caller::UNRESTRICTED);
    let replies = service.command("default", &[words]).await;
    Ok(replies.map_err(|error| error.code)?.pop())
}

fn value(reply: &Reply) -> Option<Value> {
    match reply {
        Reply::Null => Some(0),
        Reply::Bytes(text) => std::str::from_utf8(text).ok()?.parse().ok(),
        _ => None,
    }
}

fn members(reply: &Reply) -> Option<Vec<(u8, i64)>> {
    let member = |reply: &Reply| u8::try_from(value(reply)?).ok();
    let score = |reply: &Reply| match reply {
        Reply::Double(score) => Some(*score as i64),
        _ => None,
    };
    let pair = |pair: &[Reply]| Some((member(&pair[0])?, score(&pair[1])?));
    let Reply::List(items) = reply else {
        return None;
    };
    match items.first() {
        Some(Reply::List(_)) => items
            .iter()
            .map(|item| match item {
                Reply::List(items) if items.len() == 2 => pair(items),
                _ => None,
            })
            .collect(),
        // ZPOPMIN replies with a flat array.
        _ => items
            .as_chunks::<2>()
            .0
            .iter()
            .map(|two| pair(two))
            .collect(),
    }
}

impl Client {
    async fn run(mut self, is_first: bool) {
        let mut upgraded = UpgradedNodes::default();
        while !self.shared.is_over.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(self.rng.between(5, 80))).await;
            let chosen = {
                let endpoints = self.endpoints.lock();
                let at = self.rng.index(endpoints.len().max(1));
                endpoints.values().nth(at).cloned()
            };
            let Some(endpoint) = chosen else { continue };
            if !self.shared.is_raised.load(Ordering::Relaxed) {
                if is_first {
                    let raised = {
                        let endpoint = endpoint.clone();
                        endpoint
                            .process
                            .clone()
                            .spawn(async move { upgrade_cluster(&endpoint).await })
                    };
                    let raised = timeout(Duration::from_secs(4), raised).await;
                    let is_raised = matches!(raised, Ok(Ok(true)));
                    self.shared.is_raised.store(is_raised, Ordering::Relaxed);
                }
                continue;
            }
            if !upgraded.allow(&self.endpoints, &endpoint) {
                continue;
            }
            let epoch = (self.started.elapsed().as_millis() / EPOCH.as_millis()) as u64;
            if self.rng.one_in(2) {
                self.lists(&endpoint, epoch).await
            } else {
                self.scores(&endpoint, epoch).await
            }
        }
    }

    /// Runs a command and returns its start time, end time and reply. Returns `None` if it was refused.
    async fn call(
        &self,
        endpoint: &Endpoint,
        words: &[String],
    ) -> Option<(u64, Option<u64>, Option<Reply>)> {
        let begin = self.shared.tick();
        let done = endpoint
            .process
            .spawn(run(endpoint.core.clone(), words.to_vec()));
        let done = timeout(Duration::from_secs(4), done).await;
        match done {
            Ok(Ok(Ok(Some(reply)))) => Some((begin, Some(self.shared.tick()), Some(reply))),
            Ok(Ok(Err(code))) if code.is_transient() => None,
            _ => Some((begin, None, None)),
        }
    }

    fn element(&self, number: Value) -> String {
        format!("{number:0width$}", width = self.width)
    }

    fn unexpected_reply(&self, words: &[String], reply: &Reply) {
        let mut history = self.shared.history.lock();
        history
            .violations
            .push(format!("{words:?} returned {reply:?}"));
    }

    async fn lists(&mut self, endpoint: &Endpoint, epoch: u64) {
        let list = self.rng.index(2);
        let key = |list: usize| format!("list.{epoch}.{list}");
        let what = self.rng.below(8);
        self.next += self.step;
        let fresh = self.next;
        let words = match what {
            0..=3 => vec!["rpush".into(), key(list), self.element(fresh)],
            4 | 5 => vec!["lpop".into(), key(list)],
            6 => ["lmove", &key(list), &key(1 - list), "left", "right"]
                .map(String::from)
                .into(),
            _ => ["lrange", &key(list), "0", "-1"].map(String::from).into(),
        };
        let Some((begin, end, reply)) = self.call(endpoint, &words).await else {
            return;
        };
        let parsed = match (what, &reply) {
            (0..=3, None) => Some(Lists::Push(list, fresh, None)),
            (4 | 5, None) => Some(Lists::Pop(list, None)),
            (6, None) => Some(Lists::Move(list, None)),
            // An unanswered read does not constrain the history.
            (_, None) => return,
            (0..=3, Some(Reply::Integer(len))) => {
                Some(Lists::Push(list, fresh, usize::try_from(*len).ok()))
            }
            (4 | 5, Some(reply)) => value(reply).map(|found| Lists::Pop(list, Some(found))),
            (6, Some(reply)) => value(reply).map(|found| Lists::Move(list, Some(found))),
            (_, Some(Reply::List(all))) => {
                let all: Option<Vec<_>> = all.iter().map(value).collect();
                all.map(|all| Lists::Read(list, all))
            }
            _ => None,
        };
        match (parsed, reply) {
            (Some(op), _) => {
                let call = Call { begin, end, op };
                let mut history = self.shared.history.lock();
                history.lists.entry(epoch).or_default().push(call);
            }
            (None, Some(reply)) => self.unexpected_reply(&words, &reply),
            (None, None) => {}
        }
    }

    async fn scores(&mut self, endpoint: &Endpoint, epoch: u64) {
        let key = format!("scores.{epoch}");
        let (member, by) = (self.rng.below(4) as u8, self.rng.between(1, 9) as i64);
        let what = self.rng.below(8);
        let words = match what {
            0..=4 => vec![
                "zincrby".into(),
                key,
                by.to_string(),
                self.element(member.into()),
            ],
            5 | 6 => vec!["zpopmin".into(), key],
            _ => ["zrange", &key, "0", "-1", "withscores"]
                .map(String::from)
                .into(),
        };
        let Some((begin, end, reply)) = self.call(endpoint, &words).await else {
            return;
        };
        let parsed = match (what, &reply) {
            (0..=4, None) => Some(Scores::Add(member, by, None)),
            (5 | 6, None) => Some(Scores::Pop(None)),
            (_, None) => return,
            (0..=4, Some(Reply::Double(score))) => {
                Some(Scores::Add(member, by, Some(*score as i64)))
            }
            (5 | 6, Some(reply)) => members(reply).map(|found| Scores::Pop(Some(found))),
            (_, Some(reply)) => members(reply).map(Scores::Read),
        };
        match (parsed, reply) {
            (Some(op), _) => {
                let call = Call { begin, end, op };
                let mut history = self.shared.history.lock();
                history.scores.entry(epoch).or_default().push(call);
            }
            (None, Some(reply)) => self.unexpected_reply(&words, &reply),
            (None, None) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict<M: Model<Op = M> + Clone>(ops: &[M]) -> bool {
        let calls = ops.iter().zip((0..).step_by(2));
        let calls: Vec<_> = calls
            .map(|(op, begin)| Call {
                begin,
                end: Some(begin + 1),
                op: op.clone(),
            })
            .collect();
        check::<M>(&calls, MAX_STEPS) == Verdict::Linearizable
    }

    #[test]
    fn elements_that_are_lost_or_doubled_are_found() {
        use Lists::{Move, Pop, Push, Read};
        let first = [Push(0, 7, Some(1)), Push(0, 8, Some(2)), Move(0, Some(7))];
        let with = |last: Lists| verdict(&[&first[..], &[last]].concat());
        assert!(with(Read(1, vec![7])) && with(Pop(0, Some(8))) && with(Pop(1, None)));
        assert!(!with(Pop(0, Some(7))) && !with(Read(0, vec![7, 8])) && !with(Pop(1, Some(0))));
    }

    #[test]
    fn scores_are_added_once() {
        use Scores::{Add, Pop, Read};
        let first = [Add(1, 5, Some(5)), Add(2, 3, Some(3)), Add(1, 1, None)];
        let with = |last: Scores| verdict(&[&first[..], &[last]].concat());
        assert!(with(Read(vec![(2, 3), (1, 6)])) && with(Pop(Some(vec![(2, 3)]))));
        assert!(!with(Read(vec![(2, 3), (1, 5)])) && !with(Pop(Some(vec![(1, 6)]))));
    }
}
