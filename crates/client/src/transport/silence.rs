//! Tells a slow attempt from a lost one.
//!
//! Each attempt has a number. While one gets no response, probes ask its address which numbers it is working on. They
//! use new connections, so that behind a load balancer they reach all nodes in turn. All attempts share them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use firn_api::http::{KV_CALLS, KV_NODE, KV_PROBE};
use http_body_util::Full;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::backoff::random;
use crate::task::locked;
use crate::transport::pool::Pool;
use crate::transport::{AttemptPlan, request_to};

const PROBE_INTERVAL: Duration = Duration::from_millis(250);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// What a node has told a probe. Both are empty for a server that knows no such probes.
#[derive(Clone, Debug)]
struct Answer {
    node: String,
    running: Vec<u64>,
}

#[derive(Clone, Debug)]
struct Probe {
    ended_at: Instant,
    answer: Option<Answer>,
}

/// The last probe of an address. Whoever sends the next one holds the lock.
type LastProbe = Arc<tokio::sync::Mutex<Option<Probe>>>;

/// Names the attempts of a client, and asks after them.
#[derive(Debug)]
pub(super) struct Prober {
    client: String,
    attempts: AtomicU64,
    addresses: Mutex<BTreeMap<String, LastProbe>>,
}

impl Prober {
    pub(super) fn new() -> Self {
        Self {
            client: format!("{:016x}", random()),
            attempts: AtomicU64::default(),
            addresses: Mutex::default(),
        }
    }

    /// The number of a new attempt, and its header `KV-Call`.
    pub(super) fn name_attempt(&self) -> (u64, String) {
        let number = self.attempts.fetch_add(1, Ordering::Relaxed);
        (number, format!("{}-{number}", self.client))
    }

    /// Resolves once nothing was heard of an attempt for its silence limit.
    pub(super) async fn silence(&self, pool: &Pool, base: &str, number: u64, plan: AttemptPlan) {
        let limit = plan.silence_limit;
        sleep(limit / 3).await;
        let interval = PROBE_INTERVAL.min(limit / 4);
        let mut seen_at = Instant::now();
        // A process that has paused still gets the time to ask.
        let mut ends_at = seen_at + (limit - limit / 3);
        let mut nodes = BTreeSet::new();
        loop {
            let next = Box::pin(self.probe_after(pool, base, seen_at, interval));
            let Ok(probe) = tokio::time::timeout_at(ends_at, next).await else {
                // Behind a load balancer, they may lead to the same frozen node.
                pool.close_idle(base);
                return;
            };
            seen_at = probe.ended_at;
            let Some(answer) = probe.answer else {
                continue;
            };
            nodes.insert(answer.node);
            // A second request that the only node does not list is more likely queued than lost.
            if answer.running.contains(&number) || plan.follows_silence && nodes.len() == 1 {
                ends_at = probe.ended_at + limit;
            }
        }
    }

    /// A probe that has ended after `seen_at`.
    async fn probe_after(
        &self,
        pool: &Pool,
        base: &str,
        seen_at: Instant,
        interval: Duration,
    ) -> Probe {
        let last = Arc::clone(locked(&self.addresses).entry(base.to_owned()).or_default());
        let mut last = last.lock().await;
        if let Some(probe) = &*last {
            if probe.ended_at > seen_at {
                return probe.clone();
            }
            sleep_until(probe.ended_at + interval).await;
        }
        let answer = timeout(PROBE_TIMEOUT, self.ask(pool, base))
            .await
            .ok()
            .flatten();
        let ended_at = Instant::now();
        last.insert(Probe { ended_at, answer }).clone()
    }

    async fn ask(&self, pool: &Pool, base: &str) -> Option<Answer> {
        let request = request_to(base, "/livez").header(KV_PROBE, &self.client);
        let request = request.body(Full::default()).ok()?;
        let reply = pool.send_alone(base, request, PROBE_TIMEOUT).await.ok()?;
        let text = |name| {
            reply
                .headers()
                .get(name)
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default()
        };
        (!reply.status().is_server_error()).then(|| Answer {
            node: text(KV_NODE).to_owned(),
            running: text(KV_CALLS)
                .split(',')
                .filter_map(|it| it.parse().ok())
                .collect(),
        })
    }
}
