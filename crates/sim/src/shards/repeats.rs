//! Sends each write several times with one idempotency key: at once to different nodes, and again later.
//!
//! Only one client writes each counter, so it knows the value. All answers to a write must agree, and the counters
//! must show one effect of it.

use std::time::Duration;

use firn_api::code::Code;
use firn_engine::Durability;
use firn_service::error::Result;
use firn_service::request::batch::{Action, KvBatch};
use firn_service::request::group::{Call, GroupId};
use firn_service::request::kv::Condition;
use firn_service::{Consistency, IdempotencyKey, Service};
use tokio::time::sleep;

use crate::shards::requests::{Client, op};

pub(super) const CLIENTS: u64 = 3;
/// The keys at which moves split ranges. A bound that ends with a zero byte separates a key from its stored idempotency
/// results.
pub(super) const BOUNDS: &str = "once. once.a.0\0 once.a.1 once.a.2 once.z once.z.1\0 once/";
const NAMESPACE: &str = "default";
/// How many copies of a write are sent at once, and the maximum random delay of each in milliseconds.
const COPIES: usize = 3;
const MAX_DELAY_MS: u64 = 4;
/// A later repeat picks one of this many most recent writes.
const REMEMBERED_WRITES: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Put,
    Increment,
    Commands,
    /// A put whose condition fails.
    Conflict,
    /// A separate put for each key. Each copy of the write batches the puts into groups differently.
    Independent,
    /// A separate put for each key. A copy is the group with its ID, or names its first attempt there.
    Grouped,
}

#[derive(Clone, Debug)]
struct Write {
    kind: Kind,
    key: IdempotencyKey,
    group: GroupId,
    /// The keys, and their values after a success.
    counters: Vec<(String, u64)>,
}

#[derive(Debug)]
struct Answer {
    text: String,
    /// The version written for each key. One can be unknown if a shard failed during the commit.
    versions: Vec<Option<u64>>,
}

impl Answer {
    fn of(text: String) -> Self {
        Self {
            text,
            versions: Vec::new(),
        }
    }

    fn agrees_with(&self, other: &Self) -> bool {
        let mut pairs = self.versions.iter().zip(&other.versions);
        self.text == other.text && pairs.all(|(a, b)| a == b || a.is_none() || b.is_none())
    }
}

impl Write {
    async fn send(self, service: Service) -> Result<Answer> {
        if self.kind == Kind::Commands {
            let incr = |(key, _): &(String, u64)| vec![b"incr".to_vec(), key.clone().into_bytes()];
            let commands: Vec<_> = self.counters.iter().map(incr).collect();
            let replies = service
                .command_with(NAMESPACE, &commands, Some(self.key))
                .await?;
            return Ok(Answer::of(format!("{replies:?}")));
        }
        let condition = (self.kind == Kind::Conflict).then_some(Condition::Version(0));
        let op_of = |(key, next): &(String, u64)| {
            let action = match self.kind {
                Kind::Increment => Action::Increment { by: 1 },
                _ => Action::Put {
                    value: next.to_string().into(),
                    expiry: None,
                },
            };
            op(key.as_bytes(), action, condition)
        };
        let batch = KvBatch {
            namespace: NAMESPACE.into(),
            ops: self.counters.iter().map(op_of).collect(),
        };
        match service
            .apply(batch.into(), Durability::Sync, Some(self.key))
            .await
        {
            Ok(done) => {
                let values = done.results.iter().flatten().map(|(_, found)| &found.value);
                Ok(Answer {
                    text: format!("{:?}", Vec::from_iter(values)),
                    versions: done.versions,
                })
            }
            Err(error) if error.code == Code::ConditionFailed => Ok(Answer::of(error.detail)),
            Err(error) => Err(error),
        }
    }

    /// The separate puts. Those of [`Kind::Independent`] can have the same idempotency key, because their keys differ.
    fn calls(&self) -> Vec<Call> {
        let call_of = |(index, (key, next)): (u8, &(String, u64))| {
            let action = Action::Put {
                value: next.to_string().into(),
                expiry: None,
            };
            let idempotency_key = match self.kind {
                Kind::Grouped => self.group.key_of_call(index),
                _ => self.key,
            };
            Call {
                op: op(key.as_bytes(), action, None),
                idempotency_key: Some(idempotency_key),
            }
        };
        (0..).zip(&self.counters).map(call_of).collect()
    }

    async fn send_in_groups(&self, client: &mut Client) -> Result<Answer> {
        let mut calls = self.calls();
        let is_first_attempt = self.kind == Kind::Grouped && client.rng.one_in(2);
        let id = is_first_attempt.then_some(self.group);
        let mut group_size = 1 + client.rng.index(calls.len());
        if id.is_some() {
            group_size = calls.len();
            for call in &mut calls {
                call.idempotency_key = None;
            }
        }
        let mut answer = Answer::of(String::new());
        for group in calls.chunks(group_size) {
            for finished in client.group(NAMESPACE, id, group.to_vec()).await {
                answer.versions.push(finished.result?.version);
            }
        }
        Ok(answer)
    }

    /// Returns the answers of the copies that have got one.
    async fn send_copies(&self, client: &mut Client, copies: usize) -> Vec<Answer> {
        let mut tasks = Vec::new();
        for _ in 0..copies {
            let mut sender = client.fork();
            let write = self.clone();
            tasks.push(tokio::spawn(async move {
                sleep(Duration::from_millis(sender.rng.below(MAX_DELAY_MS))).await;
                if matches!(write.kind, Kind::Independent | Kind::Grouped) {
                    return write.send_in_groups(&mut sender).await;
                }
                sender.send(true, |service| write.send(service)).await
            }));
        }
        let mut answers = Vec::new();
        for task in tasks {
            answers.extend(task.await.ok().and_then(Result::ok));
        }
        answers
    }

    fn check_answers(&self, client: &Client, answers: &[Answer]) {
        if !answers
            .iter()
            .all(|a| answers.iter().all(|b| a.agrees_with(b)))
        {
            let text = format!("the answers to {self:?} differ: {answers:?}");
            client.shared.access.checker.violation(text);
        }
    }
}

async fn check_counter(client: &mut Client, key: &str, expected: u64) {
    let owned = key.to_owned();
    let get = |service: Service| async move {
        service
            .get(NAMESPACE, owned.into(), Consistency::Linearizable)
            .await
    };
    let Ok(entry) = client.send(false, get).await else {
        return;
    };
    let value = entry.as_ref().map_or(&b"0"[..], |entry| &entry.value);
    if value != expected.to_string().as_bytes() {
        let text = format!(
            "after {expected} writes, {key} holds {}",
            value.escape_ascii()
        );
        client.shared.access.checker.violation(text);
    }
}

/// Sends requests until the run is over.
pub(super) async fn run(mut client: Client, number: u64) {
    let mut counters = ["a", "z"].map(|name| (format!("once.{name}.{number}"), 0));
    let mut answered: Vec<(Write, Vec<Answer>)> = Vec::new();
    loop {
        let kinds = [
            Kind::Put,
            Kind::Increment,
            Kind::Commands,
            Kind::Conflict,
            Kind::Independent,
            Kind::Grouped,
        ];
        let kind = kinds[client.rng.index(kinds.len())];
        let choices = [0..1, 1..2, 0..2];
        let written = &mut counters[choices[client.rng.index(choices.len())].clone()];
        let name = client.shared.tick().to_string();
        let write = Write {
            kind,
            key: IdempotencyKey::parse(name.as_bytes()).expect("a valid key"),
            group: GroupId::parse(name.as_bytes()).expect("a valid ID"),
            counters: written
                .iter()
                .map(|(key, value)| (key.clone(), value + 1))
                .collect(),
        };
        let mut answers = Vec::new();
        while answers.is_empty() {
            if !client.think(1).await {
                return;
            }
            answers = write.send_copies(&mut client, COPIES).await;
        }
        write.check_answers(&client, &answers);
        if kind != Kind::Conflict {
            written.clone_from_slice(&write.counters);
        }
        if answered.len() == REMEMBERED_WRITES {
            answered.remove(0);
        }
        answered.push((write, answers));
        let earlier = client.rng.index(answered.len());
        let (write, answers) = &mut answered[earlier];
        answers.extend(write.send_copies(&mut client, 1).await);
        write.check_answers(&client, answers);
        for (key, expected) in &counters {
            check_counter(&mut client, key, *expected).await;
        }
    }
}
