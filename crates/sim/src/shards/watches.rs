//! A client that watches a namespace, and its checker. The client reads changes through a random node for a moment,
//! keeps only some of them, pauses, and resumes from the token of the last change that it kept.
//!
//! From each shard, it must get exactly the client writes that the shard has committed since the watch began. The
//! versions of each key must grow in the order of delivery. A watch may fail with `version_too_old`, because simulated
//! nodes keep short logs. What it has delivered until then must have no gaps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::Span;
use firn_engine::Change;
use firn_io::rng::Rng;
use firn_replica::shard::ShardId;
use firn_service::Service;
use firn_service::error::Result as ServiceResult;
use firn_service::request::watch::{ChangeRef, Sink, WatchQuery};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};

use crate::shards::committed::{ClusterLog, Effect};
use crate::shards::store::{Access, REST_TIMEOUT, ask};

/// The last version of a write's batch, its keys, and the value of a put.
type Write = (u64, Span, Option<Vec<u8>>);

#[derive(Debug)]
struct Delivered {
    shard: ShardId,
    version: u64,
    write: Write,
    token: String,
}

/// Keeps the changes of strings and the deletes, as [`ClusterLog`] does.
#[derive(Debug, Default)]
struct Changes(Vec<Delivered>);

impl Sink for Changes {
    fn change(&mut self, change: ChangeRef<'_>) -> ServiceResult<()> {
        let (span, value) = match change.change {
            Change::Put { .. } if change.kind.is_some() => return Ok(()),
            Change::Put { key, value, .. } => (Span::of_key(key), Some(value.to_vec())),
            Change::Delete { key } => (Span::of_key(key), None),
            Change::DeleteRange { start, end } => (Span::new(start, Some(end)), None),
            Change::DropNamespace => (Span::ALL, None),
        };
        let origin = change.origin.expect("the store is sharded");
        self.0.push(Delivered {
            shard: origin.shard,
            version: change.version,
            write: (change.commit, span, value),
            token: origin.token.to_owned(),
        });
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        0
    }

    fn wants_values(&self) -> bool {
        true
    }

    fn wants_tokens(&self) -> bool {
        true
    }
}

/// One watch, across its resumes.
#[derive(Debug)]
struct History {
    /// For each cluster, an upper bound on how many batches it had committed when the watch began.
    began_by: Vec<usize>,
    delivered: Vec<Delivered>,
    token: String,
    has_failed: bool,
    /// The error of the last attempt to resume this watch, or to start the next.
    last_error: Option<String>,
}

/// The client writes to `namespace` in a cluster's log, from batch number `first` on.
fn writes_of(log: &ClusterLog, first: usize, namespace: &str) -> Vec<Write> {
    let batches = log.batches[first..].iter();
    let of_clients = batches
        .filter(|it| it.step.is_none() || matches!(it.step_name(), Some("commit" | "finish")));
    let effects = of_clients.flat_map(|it| it.effects.iter().map(|effect| (it.last.0, effect)));
    let writes = effects.filter(|(_, (name, _))| name == namespace);
    let write = |(commit, (_, effect)): (u64, &(String, Effect))| match effect {
        Effect::Put(key, value) => (commit, Span::of_key(key), Some(value.clone())),
        Effect::Delete(span) => (commit, span.clone(), None),
    };
    writes.map(write).collect()
}

impl History {
    /// Checks the delivered changes against the logs. Returns a description of a committed change that has not been
    /// delivered yet, if there is one.
    fn check(&self, logs: &[ClusterLog], namespace: &str) -> Result<Option<String>, String> {
        let mut missing = None;
        // A cluster that has not joined is no part of the store.
        let shards = logs.iter().zip(&self.began_by);
        for (log, &began_by) in shards.filter(|(log, _)| log.shard().is_some()) {
            let own = self
                .delivered
                .iter()
                .filter(|it| Some(it.shard) == log.shard());
            let got: Vec<&Write> = own.map(|it| &it.write).collect();
            let all = writes_of(log, 0, namespace);
            let latest_start = all.len() - writes_of(log, began_by, namespace).len();
            let first = got
                .first()
                .map(|got| all.partition_point(|it| it.0 < got.0));
            let expected = &all[first.unwrap_or(usize::MAX).min(latest_start)..];
            if let Some(at) = (0..got.len()).find(|&at| expected.get(at) != Some(got[at])) {
                return Err(format!(
                    "a watch got {:?} from shard {:?}, whose next write is {:?}",
                    got[at],
                    log.shard(),
                    expected.get(at)
                ));
            }
            if let Some((version, span, _)) = expected.get(got.len()) {
                let (shard, key, error) =
                    (log.shard(), span.start.escape_ascii(), &self.last_error);
                missing = Some(format!(
                    "version {version} of {key} in shard {shard:?}, after {} of {} changes; last error: {error:?}",
                    got.len(),
                    expected.len()
                ));
            }
        }
        let mut newest = BTreeMap::<(&[u8], Option<&[u8]>), &Delivered>::new();
        for change in &self.delivered {
            let span = &change.write.1;
            let mut earlier = newest.values().filter(|it| it.write.1.overlaps(span));
            if let Some(newer) = earlier.find(|it| it.version >= change.version) {
                return Err(format!("a watch got {change:?} after the newer {newer:?}"));
            }
            newest.insert((&span.start, span.end.as_deref()), change);
        }
        Ok(missing)
    }
}

/// The running client.
#[derive(Debug)]
pub(crate) struct Watcher {
    access: Arc<Access>,
    namespace: &'static str,
    histories: Arc<Mutex<Vec<History>>>,
    task: JoinHandle<()>,
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Reads for a while. Returns the changes, and the token after them.
async fn read(
    service: Service,
    (namespace, token): (&str, Option<String>),
    length: Duration,
) -> ServiceResult<(Vec<Delivered>, String)> {
    let query = WatchQuery {
        namespace: Some(namespace.to_owned()),
        ..WatchQuery::default()
    };
    let feed = service.watch_shards(query, token.as_deref(), Changes::default());
    let (mut feed, end) = (feed.await?, Instant::now() + length);
    feed.fill(usize::MAX)?;
    while let Ok(changed) = timeout_at(end, feed.changed()).await {
        changed?;
        feed.fill(usize::MAX)?;
    }
    let token = feed.token();
    Ok((feed.sink.0, token))
}

async fn run(
    access: Arc<Access>,
    namespace: &'static str,
    all: Arc<Mutex<Vec<History>>>,
    mut rng: Rng,
) {
    loop {
        let max_pause_ms = [10, 100, 600][rng.index(3)];
        sleep(Duration::from_millis(rng.between(1, max_pause_ms))).await;
        let token = (all.lock().last()).and_then(|it| (!it.has_failed).then(|| it.token.clone()));
        let is_new = token.is_none();
        let length = Duration::from_millis(if is_new { 0 } else { rng.between(1, 400) });
        let node = access.any_node(&mut rng);
        let answer = ask(node, |service| read(service, (namespace, token), length)).await;
        let mut all = all.lock();
        if let Some(history) = all.last_mut() {
            history.last_error = answer.as_ref().err().map(ToString::to_string);
        }
        match (answer, all.last_mut().filter(|_| !is_new)) {
            (Ok((delivered, token)), None) => all.push(History {
                began_by: (access.committed.logs().iter().map(|log| log.batches.len())).collect(),
                delivered,
                token,
                has_failed: false,
                last_error: None,
            }),
            (Ok((mut delivered, mut token)), Some(history)) => {
                if delivered.len() > 1 && rng.one_in(3) {
                    delivered.truncate(1 + rng.index(delivered.len()));
                    token.clone_from(&delivered[delivered.len() - 1].token);
                }
                history.delivered.append(&mut delivered);
                history.token = token;
            }
            (Err(error), Some(history)) if error.code == Code::VersionTooOld => {
                history.has_failed = true;
            }
            // The store may not be sharded yet, or the node may have left it.
            (Err(error), _)
                if error.code.is_transient()
                    || matches!(error.code, Code::OutcomeUnknown | Code::Unsupported)
                    || error.code.http_status() >= 500 && error.code != Code::Internal => {}
            (Err(error), _) => access.checker.violation(format!("a watch failed: {error}")),
        }
    }
}

impl Watcher {
    /// Starts the client. It begins to watch once the store is sharded.
    pub(crate) fn start(access: &Arc<Access>, namespace: &'static str, seed: u64) -> Self {
        let (histories, rng) = (Arc::default(), Rng::new(seed ^ 0x3a7c4));
        let task = run(Arc::clone(access), namespace, Arc::clone(&histories), rng);
        Self {
            access: Arc::clone(access),
            namespace,
            histories,
            task: tokio::spawn(task),
        }
    }

    /// Waits until the client has all changes of a store that has come to rest, and checks them. Returns its counts.
    pub(crate) async fn check(self) -> Result<[(&'static str, u64); 2], String> {
        let deadline = Instant::now() + REST_TIMEOUT;
        loop {
            let mut missing = Some("anything".to_owned());
            for history in self.histories.lock().iter() {
                missing = history.check(&self.access.committed.logs(), self.namespace)?;
            }
            let Some(missing) = missing else {
                let all = self.histories.lock();
                let changes = all.iter().map(|it| it.delivered.len() as u64).sum();
                let too_old = all.iter().filter(|it| it.has_failed).count() as u64;
                return Ok([("watched changes", changes), ("watches too old", too_old)]);
            };
            if Instant::now() >= deadline {
                return Err(format!(
                    "a watch of a healed store has not delivered {missing}"
                ));
            }
            sleep(Duration::from_millis(200)).await;
        }
    }
}
