//! Handles to writes in flight.

use firn_engine::Commit;
use firn_io::work::waiting;
use firn_replica::cancellation::Cancellation;
use firn_replica::tasks;
use tokio::sync::oneshot;

use crate::error::{Result, unacknowledged};

/// The outcome of a submitted write.
#[derive(Debug)]
pub struct WriteOutcome {
    /// Raft log index of the write, even if its conditions failed. 0 on a standalone server.
    pub index: u64,
    /// The versions written, or the reason why nothing was written.
    pub commit: Result<Commit>,
}

/// A handle to a write in flight. Dropping it cancels a write that still waits on this node of a cluster.
#[derive(Debug)]
pub enum Ticket {
    /// A write to the local WAL.
    Local(firn_engine::Ticket),
    /// A write proposed to the cluster.
    Node(oneshot::Receiver<Result<WriteOutcome>>),
}

impl Ticket {
    /// Runs a write to the cluster in a task of its own, which ends if the ticket is dropped.
    pub fn spawn(write: impl Future<Output = Result<WriteOutcome>> + Send + 'static) -> Self {
        let (mut sender, receiver) = oneshot::channel();
        let write = Cancellation::current().scope(write);
        tasks::spawn(async move {
            let outcome = tokio::select! {
                biased;
                outcome = write => outcome,
                () = sender.closed() => return,
            };
            // The receiver is gone if the connection has closed.
            let _ = sender.send(outcome);
        });
        Self::Node(receiver)
    }

    /// The versions of the write, if they are known before the acknowledgement.
    #[inline]
    pub fn commit(&self) -> Option<Commit> {
        match self {
            Self::Local(ticket) => Some(ticket.commit()),
            Self::Node(_) => None,
        }
    }

    /// Whether the write is already acknowledged.
    #[inline]
    pub fn is_acked(&self) -> bool {
        match self {
            Self::Local(ticket) => ticket.is_acked(),
            Self::Node(_) => false,
        }
    }

    /// Resolves when the write is acknowledged.
    ///
    /// # Errors
    /// The write was not acknowledged. The error code says whether it may have been applied.
    pub async fn acked(self) -> Result<WriteOutcome> {
        match self {
            Self::Local(ticket) => {
                let (acknowledge, acknowledged) = oneshot::channel();
                ticket.on_ack(Box::new(move |outcome| {
                    // The receiver is gone if the connection has closed.
                    let _ = acknowledge.send(outcome);
                }));
                let commit = acknowledged.await.map_err(|_| unacknowledged(None))?;
                let commit = Ok(commit.map_err(|error| unacknowledged(Some(error)))?);
                Ok(WriteOutcome { index: 0, commit })
            }
            Self::Node(receiver) => receiver.await.unwrap_or_else(|_| Err(unacknowledged(None))),
        }
    }

    /// Blocks until the write is acknowledged.
    ///
    /// # Errors
    /// As [`Ticket::acked`].
    pub fn wait(self) -> Result<WriteOutcome> {
        match self {
            Self::Local(ticket) => {
                let commit = ticket.wait();
                let commit = Ok(commit.map_err(|error| unacknowledged(Some(error)))?);
                Ok(WriteOutcome { index: 0, commit })
            }
            Self::Node(receiver) => {
                let receiver = waiting(|| receiver.blocking_recv());
                receiver.unwrap_or_else(|_| Err(unacknowledged(None)))
            }
        }
    }
}
