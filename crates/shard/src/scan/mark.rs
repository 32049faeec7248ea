//! The owner's side of a pin: `Mark`, `Confirm`, renewal and expiry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::{Span, wire_struct};
use firn_engine::Namespace;
use firn_engine::key::NamespaceId;
use firn_replica::ReadLevel;
use firn_replica::node::WriteHold;
use firn_replica::planted::{
    Bug, {self},
};
use firn_replica::shard::operations::deleted_span;
use firn_replica::shard::{Intent, ShardState};
use firn_store::backend::{Consistency, find_namespace};
use firn_store::error::{Error, RETRY_LATER_MS, Result};
use firn_store::store::read::SnapshotTime;
use tokio::time::sleep;

use crate::rpc::message::{Serve, call, kind};
use crate::rpc::outage::LeaderCall;
use crate::scan::Scanner;
use crate::scan::pins::{IntentSummary, Pin, PinSlot, PinSummary};

/// A pin expires this long after its last request.
pub(super) const PIN_LIFETIME: Duration = Duration::from_secs(60);
/// A node that is shutting down waits for a pin's reader until the pin has been idle for this long. The reader may have
/// crashed.
const PIN_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a node that is shutting down checks whether its pins are still in use.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The most pins that a node keeps.
pub(super) const MAX_PINS: usize = 4_096;
/// After a hold that delayed writes, the shard is not marked again for this many times the hold's duration, up to
/// [`MAX_PAUSE`].
pub(super) const PAUSE_FACTOR: u32 = 4;
pub(super) const MAX_PAUSE: Duration = Duration::from_millis(250);

call! {
    /// Pins a snapshot. The reply has the pin's ID.
    pub(crate) struct MarkCall {
        pub(super) namespaces: Vec<String>,
        /// Set for a `stale` read: any node pins its current state. Otherwise the leader pins its state and holds
        /// writes.
        pub(super) is_stale: bool,
    }
    kind: kind::MARK,
    reply: (u64, PinSummary),
    is_repeatable: true,
    needs_leader: |call| !call.is_stale,
}

impl Serve for MarkCall {
    type Server = Scanner;

    async fn serve(self, scanner: &Arc<Scanner>) -> Result<Self::Reply> {
        let node = scanner.members.shard_node()?;
        let mut hold = None;
        if !self.is_stale && !planted::is(Bug::ScanWithoutConfirm) {
            // This barrier only brings the shard's time up to date. It needs no quorum, because `Confirm` asks one.
            node.read_barrier(ReadLevel::Unconfirmed).await?;
        }
        // `ScanWithoutConfirm` skips the hold too. A hold waits for the writes in flight, which needs a quorum and
        // would hide that planted bug.
        let skips_hold = planted::is(Bug::ScanWithoutHold) || planted::is(Bug::ScanWithoutConfirm);
        if !self.is_stale && !skips_hold {
            hold = Some(node.hold_writes().await?);
            scanner.stats.marks.add(1);
        }
        let level = if self.is_stale {
            Consistency::Stale
        } else {
            Consistency::Linearizable
        };
        let pin = scanner.pin(&self.namespaces, level)?;
        let summary = summarize(&pin);
        Ok((scanner.keep_pin(Arc::new(pin), hold)?, summary))
    }
}

call! {
    /// Ends the hold of a pin.
    pub(crate) struct ConfirmCall {
        pub(super) pin: u64,
    }
    kind: kind::CONFIRM,
    reply: Confirmation,
    is_repeatable: true,
    is_served_while_stopping: true,
}

#[derive(Debug)]
pub(crate) struct Confirmation {
    /// Whether the pin was the shard's current state when the call arrived.
    pub(super) is_current: bool,
    /// How long the sender should wait before it marks this shard again.
    pub(super) pause_micros: u64,
}
wire_struct!(Confirmation {
    is_current,
    pause_micros
});

impl Serve for ConfirmCall {
    type Server = Scanner;

    async fn serve(self, scanner: &Arc<Scanner>) -> Result<Self::Reply> {
        let (pin, hold) = scanner.with_pin(self.pin, |slot| {
            (slot.pin.view.snapshot.seqno(), slot.hold.take())
        })?;
        let confirmed = if planted::is(Bug::ScanWithoutConfirm) {
            Ok(())
        } else {
            scanner.members.shard_node()?.confirm_applied().await
        };
        let last = scanner.store.engine().last_seqno();
        let pause = scanner.end_hold(hold);
        confirmed?;
        Ok(Confirmation {
            is_current: last == pin || planted::is(Bug::ScanWithoutHold),
            pause_micros: pause.as_micros() as u64,
        })
    }
}

call! {
    /// Renews a pin, or releases it.
    pub(crate) struct RenewCall {
        pub(super) pin: u64,
        pub(super) is_needed: bool,
    }
    kind: kind::RENEW,
    reply: (),
    is_repeatable: true,
    is_served_while_stopping: true,
}

impl Serve for RenewCall {
    type Server = Scanner;

    async fn serve(self, scanner: &Arc<Scanner>) -> Result<Self::Reply> {
        if self.is_needed {
            return scanner.with_pin(self.pin, |_| ());
        }
        let slot = scanner.pins.slots.lock().remove(&self.pin);
        scanner.end_hold(slot.and_then(|slot| slot.hold));
        Ok(())
    }
}

// After a failed round, a reader waits for this call to succeed before it holds the writes of the other shards again.
impl Serve for LeaderCall {
    type Server = Scanner;

    async fn serve(self, scanner: &Arc<Scanner>) -> Result<Self::Reply> {
        scanner.store.read_barrier(false, None).await
    }
}

/// The spans of a namespace that may be read in a snapshot with this state.
fn readable_spans(state: &ShardState, namespace: NamespaceId) -> Vec<Span> {
    let owned = state.ranges(namespace).spans().iter();
    let incoming = state.incoming.iter().map(|state| &state.piece);
    let incoming = incoming
        .filter(|piece| piece.namespace == namespace && planted::is(Bug::ScanReturnsIncoming));
    let spans = owned.map(|(span, _)| span);
    let spans = spans.chain(incoming.map(|piece| &piece.span));
    spans.cloned().collect()
}

/// The smallest span that includes all keys that an intent writes in a namespace.
fn bounds_of(intent: &Intent, namespace: NamespaceId) -> Option<Span> {
    let operations = intent.operations().filter(|op| op.namespace == namespace);
    let spans = operations.map(|op| deleted_span(&op).unwrap_or_else(|| Span::of_key(op.key)));
    spans.reduce(|a, b| Span {
        start: a.start.min(b.start),
        end: a.end.zip(b.end).map(|(a, b)| a.max(b)),
    })
}

fn summarize(pin: &Pin) -> PinSummary {
    let state = &pin.view.state;
    let namespaces = || pin.namespaces.iter().map(|(name, ns)| (name, ns.id()));
    let intents = state.intents.values().map(|intent| IntentSummary {
        id: intent.txn.id,
        home: intent.txn.home,
        bounds: namespaces()
            .filter_map(|(name, id)| Some((name.clone(), bounds_of(intent, id)?)))
            .collect(),
    });
    let committed = state.records.values().filter(|record| record.is_committed);
    PinSummary {
        owned: namespaces()
            .map(|(name, id)| (name.clone(), readable_spans(state, id)))
            .collect(),
        committed: committed.map(|record| record.id).collect(),
        intents: intents.filter(|i| !i.bounds.is_empty()).collect(),
    }
}

impl Pin {
    /// A pinned namespace.
    ///
    /// # Errors
    /// `wrong_shard` if the shard did not have it, and so owned none of its keys.
    pub(super) fn namespace(&self, name: &str) -> Result<&Namespace> {
        self.namespaces.get(name).ok_or_else(Error::wrong_shard)
    }
}

impl Scanner {
    /// Takes a snapshot of this node's state for reading the namespaces in `names`. Those that do not exist are left
    /// out.
    pub(super) fn pin(&self, names: &[String], level: Consistency) -> Result<Pin> {
        let view = self.members.shard_view()?;
        let mut namespaces = BTreeMap::new();
        for name in names {
            namespaces.extend(find_namespace(&view.db, name)?.map(|ns| (name.clone(), ns)));
        }
        let time = self.store.read_time(level);
        Ok(Pin {
            view,
            namespaces,
            time,
            fixed_time: None,
        })
    }

    /// Keeps a pin for later requests, and returns its ID. IDs are random, so none is valid after a restart.
    pub(super) fn keep_pin(&self, pin: Arc<Pin>, hold: Option<WriteHold>) -> Result<u64> {
        let id = self.store.random();
        let time = Arc::new(SnapshotTime::now(&self.store, &pin.view.db));
        let used_at = self.store.clock().monotonic();
        let mut slots = self.pins.slots.lock();
        if slots.len() >= MAX_PINS {
            let detail = format!(
                "a node serves at most {MAX_PINS} scans over shards at a time; close unfinished streams, or try again later"
            );
            return Err(Error::overloaded(detail, RETRY_LATER_MS));
        }
        let slot = PinSlot {
            pin,
            hold,
            time,
            is_kept: false,
            used_at,
        };
        slots.insert(id, slot);
        Ok(id)
    }

    /// Uses and renews a pin.
    ///
    /// # Errors
    /// `no_leader` if it is gone.
    pub(super) fn with_pin<T>(&self, id: u64, with: impl FnOnce(&mut PinSlot) -> T) -> Result<T> {
        let mut slots = self.pins.slots.lock();
        let Some(slot) = slots.get_mut(&id) else {
            let detail = "the snapshot of the scan has expired, or its node has restarted";
            return Err(Error::new(Code::NoLeader, detail));
        };
        slot.used_at = self.store.clock().monotonic();
        Ok(with(slot))
    }

    /// Ends a hold and resumes writes. Returns how long readers should wait before they mark this shard again.
    ///
    /// The pauses of all readers add up, so writers keep most of the time however many nodes scan. A shard without
    /// writers asks for no pause.
    fn end_hold(&self, hold: Option<WriteHold>) -> Duration {
        let cost = hold.map(WriteHold::release).unwrap_or_default();
        let now = self.store.clock().monotonic();
        let micros = cost.duration.as_micros() as u64;
        self.stats.mark_hold_micros.add(micros);
        let mut until = self.pins.writers_until.lock();
        if cost.has_delayed_writes {
            *until = (now.max(*until) + cost.duration * PAUSE_FACTOR).min(now + MAX_PAUSE);
        }
        until.saturating_sub(now)
    }

    /// Waits until no reader is using a pin of this node.
    pub(crate) async fn let_readers_finish(&self) {
        let is_in_use = |slot: &PinSlot| {
            !slot.is_kept && self.store.clock().monotonic() < slot.used_at + PIN_IDLE_TIMEOUT
        };
        let has_readers = || self.pins.slots.lock().values().any(is_in_use);
        while has_readers() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Releases the pins whose readers are gone.
    pub(crate) fn expire_pins(&self) {
        let now = self.store.clock().monotonic();
        let mut slots = self.pins.slots.lock();
        let expired = slots.extract_if(.., |_, slot| now >= slot.used_at + PIN_LIFETIME);
        let expired: Vec<_> = expired.collect();
        drop(slots);
        for (_, slot) in expired {
            self.end_hold(slot.hold);
        }
    }
}
