//! Detects that the receiver of a slow call has stopped answering, and that its shard has elected another leader.
//!
//! The connection to such a node fails only long after the election. So while calls wait for a node, one of them
//! periodically asks that node whether it is the leader. If the answer is overdue, the other nodes of the shard are
//! asked too. The calls are abandoned only when one of those is the leader. A node that still answers keeps its calls,
//! even after it has handed over its leadership.

use std::time::Duration;

use firn_common::BoxFuture;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::rpc::transport::ShardPeer;

/// The interval between checks of the slow node, and the timeout of each.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The pause between checks of each other node.
const SEARCH_PAUSE: Duration = Duration::from_millis(50);

/// Asks a node whether it leads its shard.
type Leads<'a> = &'a (dyn Fn(&ShardPeer) -> BoxFuture<'static, bool> + Sync);

#[derive(Debug, Default)]
struct Findings {
    asked_at: Option<Instant>,
    successor: Option<(Instant, ShardPeer)>,
}

/// The state that all slow calls to one node share. The call that holds the lock does the checks for all of them.
#[derive(Debug, Default)]
pub(super) struct FailoverDetector(Mutex<Findings>);

impl FailoverDetector {
    /// Resolves to the member that is found to lead while `peer` is silent, at some time after `since`.
    pub(super) async fn successor(
        &self,
        peer: &ShardPeer,
        members: &[ShardPeer],
        since: Instant,
        leads: Leads<'_>,
    ) -> ShardPeer {
        let mut findings = self.0.lock().await;
        loop {
            if let Some((found_at, successor)) = &findings.successor
                && *found_at >= since
            {
                return successor.clone();
            }
            if let Some(asked_at) = findings.asked_at {
                sleep_until(asked_at + CHECK_INTERVAL).await;
            }
            findings.asked_at = Some(Instant::now());
            let mut searches = FuturesUnordered::new();
            for member in members {
                if member.node != peer.node {
                    searches.push(once_leading(member, leads));
                }
            }
            tokio::select! {
                biased;
                _ = leads(peer) => {}
                Some(leader) = searches.next() => findings.successor = Some((Instant::now(), leader)),
            }
        }
    }
}

async fn once_leading(member: &ShardPeer, leads: Leads<'_>) -> ShardPeer {
    sleep(CHECK_INTERVAL).await;
    while !leads(member).await {
        sleep(SEARCH_PAUSE).await;
    }
    member.clone()
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::sync::atomic::{AtomicUsize, Ordering};

    use firn_replica::NodeId;
    use futures_util::future::join_all;
    use tokio::time::timeout;

    use super::*;

    const ELECTION: Duration = Duration::from_millis(510);

    /// Lets 100 calls wait for node 1, in a shard that elects node 3. Returns how many of them are given up soon after
    /// the election, and the number of questions.
    async fn wait(detector: &FailoverDetector, silent: &[NodeId]) -> (usize, usize) {
        let members = [1, 2, 3].map(|node| ShardPeer {
            shard: 1,
            node,
            address: String::new(),
        });
        let began = Instant::now();
        let questions = AtomicUsize::new(0);
        let leads = |peer: &ShardPeer| -> BoxFuture<'static, bool> {
            questions.fetch_add(1, Ordering::Relaxed);
            if silent.contains(&peer.node) {
                return Box::pin(pending());
            }
            Box::pin(ready(peer.node == 3 && began.elapsed() >= ELECTION))
        };
        let mut calls = Vec::new();
        for _ in 0..100 {
            let successor = detector.successor(&members[0], &members, began, &leads);
            calls.push(timeout(ELECTION + CHECK_INTERVAL, successor));
        }
        let found: Vec<_> = join_all(calls).await.into_iter().flatten().collect();
        assert!(found.iter().all(|leader| leader.node == 3));
        (found.len(), questions.load(Ordering::Relaxed))
    }

    #[tokio::test(start_paused = true)]
    async fn one_search_ends_all_calls_to_a_replaced_node() {
        for silent in [&[1][..], &[1, 2][..]] {
            let (given_up, questions) = wait(&FailoverDetector::default(), silent).await;
            assert_eq!(given_up, 100);
            assert!(questions < 20, "{questions}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_keeps_its_calls_while_no_other_leads() {
        assert_eq!(wait(&FailoverDetector::default(), &[1, 3]).await.0, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_answers_again_keeps_its_calls_although_another_leads() {
        let detector = FailoverDetector::default();
        assert_eq!(wait(&detector, &[1]).await.0, 100);
        sleep(CHECK_INTERVAL).await;
        assert_eq!(wait(&detector, &[]).await, (0, 4));
    }
}
