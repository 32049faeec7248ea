//! One batch of a bulk writer, from its first write to its end.
//!
//! A batch is *open* until it is full, flushed or [`MAX_DELAY`] old. Then it is *sealed*, and waits for its turn. Its
//! task does all of that without the producer, which may be idle for a long time.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::bulk::failure::BulkFailure;
use crate::bulk::send::{Write, send};
use crate::client::Client;
use crate::task::locked;

pub(super) const MAX_BATCH_WRITES: usize = 1_000;
/// A batch is sent once its keys and values have this size. In JSON, it then stays below 1 MiB, which is nginx's
/// default limit for a body.
const MAX_BATCH_BYTES: usize = 512 << 10;
/// Unit tests must not race with this timer, and move the clock to reach it.
pub(super) const MAX_DELAY: Duration = if cfg!(test) {
    Duration::from_hours(1)
} else {
    Duration::from_secs(1)
};

/// Writes that are sent together.
#[derive(Default)]
struct Buffer {
    writes: Vec<Write>,
    /// The hashes of the keys, to detect batches that write the same key. A collision only causes an unnecessary wait.
    keys: HashSet<u64>,
    bytes: usize,
}

impl Buffer {
    fn push(&mut self, write: Write, key_hash: u64) {
        self.keys.insert(key_hash);
        self.bytes += write.key.len() + write.value_bytes();
        self.writes.push(write);
    }

    fn is_full(&self) -> bool {
        self.writes.len() >= MAX_BATCH_WRITES || self.bytes >= MAX_BATCH_BYTES
    }
}

/// What the writer and the tasks share of a batch.
struct Shared {
    /// Becomes `None` when the batch is sealed.
    open: Mutex<Option<Buffer>>,
    sealed: OnceLock<Buffer>,
    due: Notify,
    /// Its sender is dropped when the task ends.
    running: watch::Receiver<()>,
}

impl Shared {
    fn seal(&self) -> &Buffer {
        self.sealed.get_or_init(|| {
            self.due.notify_one();
            locked(&self.open).take().unwrap_or_default()
        })
    }
}

/// What has become of a write that was offered to a batch.
pub(super) enum Offer {
    Added,
    /// The write has filled the batch, which is now sealed.
    Filled,
    /// The batch was sealed already.
    Refused(Write),
}

/// Dropping this does not cancel the task that sends the batch.
pub(super) struct Batch {
    shared: Arc<Shared>,
    pub(super) task: JoinHandle<Vec<BulkFailure>>,
}

impl Batch {
    /// Opens a batch with its first write. It is sent after those `earlier` ones that have any of its keys, and only
    /// with a permit of `in_flight`. The earlier ones must be sealed.
    pub(super) fn open<'a>(
        client: &Client,
        write: Write,
        key_hash: u64,
        earlier: impl Iterator<Item = &'a Self>,
        in_flight: Arc<Semaphore>,
    ) -> Self {
        let mut buffer = Buffer::default();
        buffer.push(write, key_hash);
        let (running_sender, running) = watch::channel(());
        let shared = Arc::new(Shared {
            open: Mutex::new(Some(buffer)),
            sealed: OnceLock::new(),
            due: Notify::new(),
            running,
        });
        let earlier = Vec::from_iter(earlier.map(|batch| Arc::clone(&batch.shared)));
        let span = client.span("batch");
        let client = client.untraced();
        let batch = Arc::clone(&shared);
        let task = tokio::spawn(async move {
            let _running = running_sender;
            let _ = timeout(MAX_DELAY, batch.due.notified()).await;
            let buffer = batch.seal();
            for other in earlier {
                if !other.seal().keys.is_disjoint(&buffer.keys) {
                    let _ = other.running.clone().changed().await;
                }
            }
            let _permit = in_flight.acquire().await;
            let span = span.with_batch_size(buffer.writes.len());
            send(client, &buffer.writes, span).await
        });
        Self { shared, task }
    }

    pub(super) fn offer(&self, write: Write, key_hash: u64) -> Offer {
        let mut open = locked(&self.shared.open);
        let Some(buffer) = &mut *open else {
            return Offer::Refused(write);
        };
        buffer.push(write, key_hash);
        if !buffer.is_full() {
            return Offer::Added;
        }
        drop(open);
        self.seal();
        Offer::Filled
    }

    /// Lets the batch be sent without further delay, and returns its writes.
    pub(super) fn seal(&self) -> &[Write] {
        &self.shared.seal().writes
    }
}
