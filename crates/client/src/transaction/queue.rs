//! Orders the transactions of one client that conflict, so that a slow one is not overtaken for ever.
//!
//! A transaction that has lost takes a ticket for its next runs. They wait for the earlier tickets with which it
//! clashes, and no later transaction writes what it reads. This only schedules: the server checks each commit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::watch;

use crate::scan::ScanOptions;
use crate::task::locked;

/// What a run has read and written. The next run probably does the same.
#[derive(Debug)]
pub(super) struct Footprint {
    pub(super) namespace: String,
    pub(super) keys: BTreeSet<Bytes>,
    pub(super) ranges: Vec<ScanOptions>,
    pub(super) writes: Vec<Bytes>,
}

impl Footprint {
    /// Whether this writes something that `reader` reads.
    fn disturbs(&self, reader: &Self) -> bool {
        let is_read = |key: &Bytes| {
            reader.keys.contains(key) || reader.ranges.iter().any(|range| range.contains(key))
        };
        self.namespace == reader.namespace && self.writes.iter().any(is_read)
    }
}

#[derive(Debug)]
struct Place {
    footprint: Footprint,
    /// Sends nothing. Dropping it wakes those that wait.
    ended: watch::Sender<()>,
}

/// The tickets, by their numbers.
#[derive(Debug, Default)]
pub(crate) struct Queue(Mutex<BTreeMap<u64, Place>>);

impl Queue {
    /// Whether a commit would make the holder of a ticket lose again.
    pub(super) fn is_disturbed_by(&self, footprint: &Footprint) -> bool {
        locked(&self.0)
            .values()
            .any(|place| footprint.disturbs(&place.footprint))
    }

    pub(super) fn join(self: &Arc<Self>, footprint: Footprint) -> Ticket {
        let mut places = locked(&self.0);
        let number = places.last_key_value().map_or(0, |(last, _)| last + 1);
        let ended = watch::Sender::new(());
        places.insert(number, Place { footprint, ended });
        Ticket {
            queue: Arc::clone(self),
            number,
        }
    }
}

/// A place in the queue, until it is dropped.
#[derive(Debug)]
pub(super) struct Ticket {
    queue: Arc<Queue>,
    number: u64,
}

impl Ticket {
    pub(super) async fn wait_for_turn(&self) {
        while let Some(mut earlier) = self.last_clash() {
            let _ = earlier.changed().await;
        }
    }

    /// Waiting for the last one means that the end of a ticket wakes only its successor.
    fn last_clash(&self) -> Option<watch::Receiver<()>> {
        let places = locked(&self.queue.0);
        let own = &places.get(&self.number)?.footprint;
        let mut earlier = places.range(..self.number).map(|(_, place)| place);
        let last = earlier
            .rfind(|place| own.disturbs(&place.footprint) || place.footprint.disturbs(own))?;
        Some(last.ended.subscribe())
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        locked(&self.queue.0).remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn footprint(prefix: &str, written: &'static str) -> Footprint {
        Footprint {
            namespace: "default".into(),
            keys: BTreeSet::new(),
            ranges: vec![ScanOptions::prefix(prefix)],
            writes: vec![written.into()],
        }
    }

    #[test]
    fn a_ticket_waits_only_for_earlier_ones_that_clash() {
        let queue = Arc::new(Queue::default());
        let first = queue.join(footprint("a", "b1"));
        let later = [("x", "a1"), ("b", "y"), ("c", "c1")]
            .map(|(read, key)| queue.join(footprint(read, key)));
        let waiting = || later.each_ref().map(|ticket| ticket.last_clash().is_some());
        assert!(first.last_clash().is_none() && queue.is_disturbed_by(&footprint("", "a2")));
        assert_eq!(waiting(), [true, true, false]);
        drop(first);
        assert_eq!(waiting(), [false; 3]);
        assert!(!queue.is_disturbed_by(&footprint("", "a2")));
    }
}
