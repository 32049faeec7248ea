//! The owner's side of a pin: `Mark`, `Confirm`, renewal and expiry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::Namespace;
use firn_engine::key::NamespaceId;
use firn_replica::ReadLevel;
use firn_replica::node::WriteHold;
use firn_replica::planted::{self, Bug};
use firn_replica::shard::operations::deleted_span;
use firn_replica::shard::{Intent, ShardState, Span};
use firn_replica::transport::BoxFuture;
use firn_replica::wire_struct;

use crate::error::{Error, Result};
use crate::service::Core;
use crate::shard::message::{Call, kind};
use crate::shard::pins::{IntentSummary, Pin, PinSlot, PinSummary};
use crate::store::find_namespace;

/// A pin expires this long after its last request.
pub(super) const PIN_LIFETIME: Duration = Duration::from_secs(60);
/// The most pins that a node keeps.
const MAX_PINS: usize = 4_096;
/// After a hold that delayed writes, writers are left alone for this many times its duration, up to [`MAX_PAUSE`].
pub(super) const PAUSE_FACTOR: u32 = 4;
pub(super) const MAX_PAUSE: Duration = Duration::from_millis(250);

/// Pins a snapshot. The reply has the pin's ID.
#[derive(Clone, Debug)]
pub(crate) struct MarkCall {
    pub(super) namespaces: Vec<String>,
    /// Whether any node may pin its state as it is, instead of the leader under a hold.
    pub(super) is_stale: bool,
}
wire_struct!(MarkCall {
    namespaces,
    is_stale
});

impl Call for MarkCall {
    const KIND: u8 = kind::MARK;
    type Reply = (u64, PinSummary);

    fn is_repeatable(&self) -> bool {
        true
    }

    fn needs_leader(&self) -> bool {
        !self.is_stale
    }

    fn serve(self, core: &Core) -> BoxFuture<'_, Result<Self::Reply>> {
        Box::pin(async move {
            let (node, mut hold) = (core.shard_node()?, None);
            if !self.is_stale && !planted::is(Bug::ScanWithoutConfirm) {
                // The barrier brings the time up to date. The lease is enough, because `Confirm` asks a quorum.
                node.read_barrier(ReadLevel::Lease).await?;
            }
            // The wait for the writes in flight needs a quorum too, and would hide the second bug.
            let skips_hold =
                planted::is(Bug::ScanWithoutHold) || planted::is(Bug::ScanWithoutConfirm);
            if !self.is_stale && !skips_hold {
                hold = Some(node.hold_writes().await?);
                core.inner.shards.stats.marks.add(1);
            }
            let pin = core.pin(&self.namespaces)?;
            let summary = summarize(&pin);
            Ok((core.keep_pin(Arc::new(pin), hold)?, summary))
        })
    }
}

/// Ends the hold of a pin.
#[derive(Clone, Debug)]
pub(crate) struct ConfirmCall {
    pub(super) pin: u64,
}
wire_struct!(ConfirmCall { pin });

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

impl Call for ConfirmCall {
    const KIND: u8 = kind::CONFIRM;
    type Reply = Confirmation;

    fn is_repeatable(&self) -> bool {
        true
    }

    fn serve(self, core: &Core) -> BoxFuture<'_, Result<Confirmation>> {
        Box::pin(async move {
            let (pin, hold) = core.with_pin(self.pin, |slot| {
                (slot.pin.view.snapshot.seqno(), slot.hold.take())
            })?;
            let confirmed = match planted::is(Bug::ScanWithoutConfirm) {
                true => Ok(()),
                false => core.shard_node()?.confirm_applied().await,
            };
            let last = core.engine().last_seqno();
            let pause = core.end_hold(hold);
            confirmed?;
            Ok(Confirmation {
                is_current: last == pin || planted::is(Bug::ScanWithoutHold),
                pause_micros: pause.as_micros() as u64,
            })
        })
    }
}

/// Renews a pin, or releases it.
#[derive(Clone, Debug)]
pub(crate) struct RenewCall {
    pub(super) pin: u64,
    pub(super) is_needed: bool,
}
wire_struct!(RenewCall { pin, is_needed });

impl Call for RenewCall {
    const KIND: u8 = kind::RENEW;
    type Reply = ();

    fn is_repeatable(&self) -> bool {
        true
    }

    fn serve(self, core: &Core) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if self.is_needed {
                return core.with_pin(self.pin, |_| ());
            }
            let slot = core.inner.shards.pins.slots.lock().remove(&self.pin);
            core.end_hold(slot.and_then(|slot| slot.hold));
            Ok(())
        })
    }
}

/// Succeeds on a leader that has a quorum. A reader waits for that before it holds the writes of other shards again.
#[derive(Clone, Debug)]
pub(crate) struct LeaderCall {}
wire_struct!(LeaderCall {});

impl Call for LeaderCall {
    const KIND: u8 = kind::LEADER;
    type Reply = ();

    fn is_repeatable(&self) -> bool {
        true
    }

    fn needs_leader(&self) -> bool {
        true
    }

    fn serve(self, core: &Core) -> BoxFuture<'_, Result<()>> {
        Box::pin(core.read_barrier(false, None))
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

impl Core {
    /// Takes a snapshot of this node's state, for reading those of the namespaces that exist.
    pub(super) fn pin(&self, names: &[String]) -> Result<Pin> {
        let (view, mut namespaces) = (self.shard_view()?, BTreeMap::new());
        for name in names {
            namespaces.extend(find_namespace(&view.db, name)?.map(|ns| (name.clone(), ns)));
        }
        Ok(Pin { view, namespaces })
    }

    /// Keeps a pin for later requests, and returns its ID. IDs are random, so none is valid after a restart.
    pub(super) fn keep_pin(&self, pin: Arc<Pin>, hold: Option<WriteHold>) -> Result<u64> {
        let (id, used_at) = (self.random(), self.clock().monotonic());
        let mut slots = self.inner.shards.pins.slots.lock();
        if slots.len() >= MAX_PINS {
            let detail = format!(
                "a node serves at most {MAX_PINS} scans over shards at a time; close unfinished streams, or try again later"
            );
            return Err(Error::overloaded(detail, 1_000));
        }
        slots.insert(id, PinSlot { pin, hold, used_at });
        Ok(id)
    }

    /// Uses and renews a pin.
    ///
    /// # Errors
    /// `no_leader` if it is gone.
    pub(super) fn with_pin<T>(&self, id: u64, with: impl FnOnce(&mut PinSlot) -> T) -> Result<T> {
        let mut slots = self.inner.shards.pins.slots.lock();
        let Some(slot) = slots.get_mut(&id) else {
            let detail = "the snapshot of the scan has expired, or its node has restarted";
            return Err(Error::new(Code::NoLeader, detail));
        };
        slot.used_at = self.clock().monotonic();
        Ok(with(slot))
    }

    /// Resumes writes. Returns how long readers should leave them alone.
    ///
    /// The pauses of all readers add up, so writers keep most of the time however many nodes scan. A shard without
    /// writers asks for no pause.
    fn end_hold(&self, hold: Option<WriteHold>) -> Duration {
        let cost = hold.map(WriteHold::release).unwrap_or_default();
        let (shards, now) = (&self.inner.shards, self.clock().monotonic());
        let micros = cost.duration.as_micros() as u64;
        shards.stats.mark_hold_micros.add(micros);
        let mut until = shards.pins.writers_until.lock();
        if cost.has_delayed_writes {
            *until = (now.max(*until) + cost.duration * PAUSE_FACTOR).min(now + MAX_PAUSE);
        }
        until.saturating_sub(now)
    }

    /// Releases the pins whose readers are gone.
    pub(crate) fn expire_pins(&self) {
        let now = self.clock().monotonic();
        let mut slots = self.inner.shards.pins.slots.lock();
        let expired = slots.extract_if(.., |_, slot| now >= slot.used_at + PIN_LIFETIME);
        let expired: Vec<_> = expired.collect();
        drop(slots);
        for (_, slot) in expired {
            self.end_hold(slot.hold);
        }
    }
}
