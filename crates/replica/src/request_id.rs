//! Request IDs, by which a sender can learn the outcome of a request whose response was lost.
//!
//! A sender has a set of *slots*, and uses each for one request at a time. An ID consists of the sender's process, the
//! slot, and a sequence number that grows with each use of the slot. A slot is reused only when the sender no longer
//! waits for its last request. So a receiver needs only one record per slot, and drops a request if the record has a
//! higher number. A restarted process has new slots.

use std::cmp::Ordering;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use firn_common::wire::Wire;
use firn_io::codec::{Reader, put_u32, put_u64};
use parking_lot::Mutex;

use crate::planted::{self, Bug};

/// The system namespace of cached replies.
pub const REPLY_NAMESPACE: &str = "\u{1}answers";

/// The unique ID of one attempt at a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId {
    /// Random ID of the sender's [`Slots`].
    pub(crate) process_id: u64,
    pub(crate) slot: u32,
    pub(crate) number: u64,
}

/// The status of a request, according to its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestStatus<'v> {
    /// The request was not applied.
    NotApplied,
    /// The request was applied. Holds the cached reply.
    Applied(&'v [u8]),
    /// The slot holds a later request, so the sender no longer waits for this one.
    Superseded,
}

impl Wire for RequestId {
    fn put(&self, out: &mut Vec<u8>) {
        self.encode(out);
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        Self::decode(r)
    }
}

impl RequestId {
    /// The length of the wire form.
    pub(crate) const BYTES: usize = 20;

    /// Appends the wire form.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_u64(out, self.process_id);
        put_u32(out, self.slot);
        put_u64(out, self.number);
    }

    /// Reads the wire form.
    pub fn decode(r: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            process_id: r.u64()?,
            slot: r.u32()?,
            number: r.u64()?,
        })
    }

    /// The key of the cached reply.
    pub fn key(&self) -> Vec<u8> {
        let mut key = Vec::with_capacity(12);
        put_u64(&mut key, self.process_id);
        put_u32(&mut key, self.slot);
        key
    }

    /// The value to store: the sequence number followed by the reply.
    pub fn value(&self, reply: &[u8]) -> Vec<u8> {
        let mut value = Vec::with_capacity(8 + reply.len());
        put_u64(&mut value, self.number);
        value.extend_from_slice(reply);
        value
    }

    /// The status of this request, given the stored value of its slot.
    pub fn status<'v>(&self, value: &'v [u8]) -> RequestStatus<'v> {
        let mut r = Reader::new(value);
        match r.u64().map(|number| number.cmp(&self.number)) {
            _ if planted::is(Bug::SkippedDedup) => RequestStatus::NotApplied,
            Some(Ordering::Equal) => RequestStatus::Applied(r.rest()),
            Some(Ordering::Greater) => RequestStatus::Superseded,
            Some(Ordering::Less) | None => RequestStatus::NotApplied,
        }
    }
}

/// The slots of this process.
#[derive(Debug, Default)]
pub struct Slots {
    process_id: OnceLock<u64>,
    /// Free slots, each with the sequence number of its last request.
    free: Mutex<Vec<(u32, u64)>>,
    next: AtomicU32,
}

/// A slot in use. Dropping it frees it.
#[derive(Debug)]
pub struct Slot<'s> {
    slots: &'s Slots,
    slot: u32,
    number: u64,
}

impl Slots {
    /// Allocates a slot for a request.
    pub fn take(&self) -> Slot<'_> {
        let free = self.free.lock().pop();
        let new = || (self.next.fetch_add(1, Relaxed), 0);
        let (slot, last) = free.unwrap_or_else(new);
        Slot {
            slots: self,
            slot,
            number: last + 1,
        }
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.slots.free.lock().push((self.slot, self.number));
    }
}

impl Slot<'_> {
    /// The ID of this slot's request. `random` supplies the ID of the process on first use.
    pub fn request_id(&self, random: impl FnOnce() -> u64) -> RequestId {
        RequestId {
            process_id: *self.slots.process_id.get_or_init(random),
            slot: self.slot,
            number: self.number,
        }
    }
}

/// Calls a function if it is dropped before [`OnCancel::disarm`]. A sender uses it to withdraw an attempt whose caller
/// has stopped waiting.
#[derive(Debug)]
pub struct OnCancel<F: FnOnce()>(Option<F>);

impl<F: FnOnce()> OnCancel<F> {
    /// Arms the guard.
    pub fn new(withdraw: F) -> Self {
        Self(Some(withdraw))
    }

    /// Drops the guard without effect.
    pub fn disarm(mut self) {
        self.0 = None;
    }
}

impl<F: FnOnce()> Drop for OnCancel<F> {
    fn drop(&mut self) {
        if let Some(withdraw) = self.0.take() {
            withdraw();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_records_which_requests_were_applied() {
        let slots = Slots::default();
        let first = slots.take();
        let second = slots.take();
        let one = first.request_id(|| 7);
        let other = second.request_id(|| 8);
        assert_ne!(one.key(), other.key());
        drop(first);
        let next = slots.take().request_id(|| 9);
        assert_eq!(one.key(), next.key());
        assert_eq!(
            one.status(&one.value(b"yes")),
            RequestStatus::Applied(b"yes")
        );
        assert_eq!(next.status(&one.value(b"yes")), RequestStatus::NotApplied);
        assert_eq!(one.status(&next.value(b"yes")), RequestStatus::Superseded);
        assert_eq!(one.status(b"short"), RequestStatus::NotApplied);
        let mut bytes = Vec::new();
        next.encode(&mut bytes);
        assert_eq!(RequestId::decode(&mut Reader::new(&bytes)), Some(next));
    }
}
