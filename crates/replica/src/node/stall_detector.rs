//! Detects stalls of the node's thread, so that a stall does not start an election.
//!
//! The thread can stall when the machine is overloaded or the node has a burst of work. Heartbeats then sit unread
//! while the clock suggests that the leader has gone silent. After a stall, the node therefore neither campaigns nor
//! votes until it has had time to read pending messages.
//!
//! A stall of an election timeout or more is a *freeze*, as when the process was stopped or its virtual machine paused.
//! Clients may have given up meanwhile, and written newer values through other nodes. While the node is *thawing*, it
//! forwards nothing, which gives its front ends time to drop the requests of clients that have left.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use openraft_rt::AsyncRuntime as _;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::node::Inner;
use crate::planted::{self, Bug};
use crate::raft::rt::{self, LocalInstant};

/// Consecutive on-time ticks that end a stall. Pending messages are read between them.
const RECOVERY_TICKS: u32 = 2;

/// How long a node forwards nothing after a freeze. In this time, front ends check several times for clients that have
/// disconnected.
const THAW_TIME: Duration = Duration::from_millis(300);
const THAW_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A node with a slow disk campaigns only after this many election timeouts without a leader. It must campaign
/// eventually, because it may have the only complete log.
const SICK_SILENCE_TIMEOUTS: u32 = 6;

/// State of the stall detector.
pub(super) struct StallDetector {
    /// When the last entries or heartbeat arrived from a leader.
    last_heard_at: Mutex<Option<LocalInstant>>,
    /// On-time ticks since the last late one.
    timely_ticks: AtomicU32,
    /// Two monotonic times: the last tick, and the end of the thawing period after a freeze.
    times: Mutex<(Option<Duration>, Duration)>,
}

impl Default for StallDetector {
    fn default() -> Self {
        Self {
            last_heard_at: Mutex::default(),
            timely_ticks: AtomicU32::new(RECOVERY_TICKS),
            times: Mutex::default(),
        }
    }
}

impl StallDetector {
    /// Records a message from a leader.
    pub(super) fn record_leader_contact(&self, now: LocalInstant) {
        *self.last_heard_at.lock() = Some(now);
    }

    /// Whether the node has caught up on its messages since the last stall.
    pub(super) fn is_caught_up(&self) -> bool {
        self.timely_ticks.load(Ordering::Relaxed) >= RECOVERY_TICKS
    }

    fn tick(&self, is_late: bool) {
        if is_late {
            self.timely_ticks.store(0, Ordering::Relaxed)
        } else {
            let timely_ticks = self.timely_ticks.load(Ordering::Relaxed);
            self.timely_ticks
                .store(timely_ticks.saturating_add(1), Ordering::Relaxed);
        }
    }

    /// Time since the last message from a leader.
    pub(super) fn silence(&self, now: LocalInstant) -> Duration {
        self.last_heard_at
            .lock()
            .map_or(Duration::MAX, |last_heard_at| now - last_heard_at)
    }
}

impl Inner {
    /// Whether the node is frozen, or was within the last `THAW_TIME`. Checks the age of the last tick itself, because
    /// the caller may resume before the ticking task does.
    pub(super) fn is_thawing(&self) -> bool {
        let now = self.monotonic();
        let (last_tick, thawed_at) = *self.stall_detector.times.lock();
        now < thawed_at || self.is_freeze(last_tick, now)
    }

    fn is_freeze(&self, last_tick: Option<Duration>, now: Duration) -> bool {
        last_tick.is_some_and(|at| now.saturating_sub(at) >= self.options.timing.election_max)
    }

    fn record_tick(&self) {
        let now = self.monotonic();
        let (last_tick, thawed_at) = &mut *self.stall_detector.times.lock();
        if self.is_freeze(last_tick.replace(now), now) {
            *thawed_at = if planted::is(Bug::NeverThaws) {
                Duration::MAX
            } else {
                now + THAW_TIME
            };
        }
    }

    /// Whether this node may start an election: it is fit to lead, its election backoff has ended, and no lease that it
    /// promised before a restart can still hold.
    pub(super) fn may_campaign(&self) -> bool {
        let sick_silence = self.options.timing.election_max * SICK_SILENCE_TIMEOUTS;
        let is_last_resort = self.stall_detector.silence(self.now()) > sick_silence;
        self.restart_lease().is_none()
            && self.election.is_backoff_over()
            && (is_last_resort || !self.disk_monitor.health().is_sick)
            && !self.handover.is_declined()
            && !self.is_below_floor()
            && self.may_campaign_with_history()
    }

    /// Waits until the node is not thawing.
    pub(super) async fn wait_thawed(&self) {
        while self.is_thawing() && !self.is_closed.load(Ordering::Acquire) {
            sleep(THAW_POLL_INTERVAL).await;
        }
    }
}

/// Task that detects stalls, and looks at the leader's silence after each check. Enables openraft's election timer only
/// while the leader is silent, and the node may campaign and is not recovering from a stall.
pub(super) async fn detect_stalls(inner: Arc<Inner>) {
    let timing = inner.options.timing;
    let pause = timing.heartbeat / 4;
    let mut may_elect =
        inner.election.restart_lease_until().is_none() && inner.election.floor().is_none();
    while !inner.is_closed.load(Ordering::Acquire) {
        let due = inner.now() + pause;
        rt::Runtime::sleep_until(due).await;
        let now = inner.now();
        let late = if now > due { now - due } else { Duration::ZERO };
        inner.stall_detector.tick(late > timing.heartbeat / 2);
        inner.record_tick();
        inner.check_leader_loss();
        let is_allowed = inner.may_campaign()
            && inner.can_trust_silence()
            && inner.stall_detector.silence(now) > timing.election_min / 2;
        if is_allowed != may_elect {
            may_elect = is_allowed;
            inner.raft.runtime_config().elect(is_allowed);
        }
    }
}
