//! Runs the calls of a [group](firn_service::request::group) for HTTP and gRPC, counts them, and renders their outcomes
//! as they come.
//!
//! Once the reply has begun, the remaining calls run in a task of their own. A connection polls a body only while its
//! client reads, and a call that is not polled could keep a latch from other clients.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::cancellation::Cancellation;
use firn_common::tasks;
use firn_service::Core;
use firn_service::request::group::{CallGroup, Outcome, Outcomes};
use firn_service::reserved_bytes::ReservedBytes;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;

use crate::http::RequestHandler;
use crate::http::body::Chunks;
use crate::http::request::Request;
use crate::http::subject::Keys;
use crate::telemetry::metrics::Metrics;

/// Encodes outcomes as a piece of the reply.
type Render = Box<dyn Fn(&[Outcome], Position) -> Bytes + Send>;

/// Whether a piece is the first or the last of its reply. A JSON array opens in the first piece, and closes in the
/// last.
#[derive(Clone, Copy)]
pub(crate) struct Position {
    pub(crate) is_first: bool,
    pub(crate) is_last: bool,
}

/// The body of the reply to a group.
pub(crate) enum Pieces {
    /// All calls have finished together.
    Whole(Bytes),
    Stream(PieceStream),
}

/// The rendered outcomes of a group. Dropping it stops the calls.
#[derive(Debug)]
pub(crate) struct PieceStream {
    /// The rendered pieces, followed by an empty one that marks the end. The channel can be unbounded, because the size
    /// of a group limits the number of pieces.
    pieces: mpsc::UnboundedReceiver<Bytes>,
    task: JoinHandle<()>,
    /// See [`Outcomes::demand`].
    demand: Arc<Notify>,
}

impl Drop for PieceStream {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Chunks for PieceStream {
    fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        _request: Option<&Arc<Request>>,
    ) -> Poll<io::Result<Bytes>> {
        let Poll::Ready(piece) = self.pieces.poll_recv(cx) else {
            self.demand.notify_one();
            return Poll::Pending;
        };
        Poll::Ready(piece.ok_or_else(|| io::Error::other("the group was stopped")))
    }

    /// Each piece has its own reservation.
    fn ready_bytes(&self) -> usize {
        0
    }
}

/// A group that has not been answered yet.
pub(crate) struct GroupReply {
    core: Core,
    metrics: Arc<Metrics>,
    proto: &'static str,
    /// When the request arrived, on the monotonic clock.
    began: Duration,
    outcomes: Outcomes,
    render: Render,
    has_rendered: bool,
}

fn code_of(outcome: &Outcome) -> &'static str {
    match &outcome.result {
        Ok(answer) if outcome.name == "get" && answer.found.is_none() => Code::NotFound.name(),
        Ok(_) => "ok",
        Err(error) => error.code.name(),
    }
}

impl GroupReply {
    /// Starts the calls of `group`. From here on, the metrics count each call instead of the request as a whole.
    pub(crate) fn new(
        frontend: &RequestHandler,
        running: &Request,
        group: CallGroup,
        render: impl Fn(&[Outcome], Position) -> Bytes + Send + 'static,
    ) -> Self {
        running.set_counted_by_calls(group.calls.len());
        let first_key = group
            .calls
            .iter()
            .flatten()
            .next()
            .map(|call| call.op.first_key());
        running.set_subject(&group.namespace, Keys::listed(first_key, group.calls.len()));
        Self {
            core: frontend.core.clone(),
            metrics: Arc::clone(&frontend.metrics),
            proto: running.proto(),
            began: running.began(),
            outcomes: frontend.service.start_group(group, &running.client()),
            render: Box::new(render),
            has_rendered: false,
        }
    }

    /// Waits for the first outcomes, and returns the body of the reply. `reservation` holds the request's memory, and
    /// is kept until the last call has finished.
    pub(crate) async fn start(mut self, reservation: impl Send + 'static) -> Pieces {
        let first = self.next_piece().await;
        if self.outcomes.is_done() {
            return Pieces::Whole(first);
        }
        let (sender, pieces) = mpsc::unbounded_channel();
        // Sending fails only once the receiver is gone, which aborts the task.
        let _ = sender.send(first);
        let demand = self.outcomes.demand();
        let rest = async move {
            while !self.outcomes.is_done() {
                let _ = sender.send(self.next_piece().await);
            }
            drop(reservation);
            let _ = sender.send(Bytes::new());
        };
        let task = tasks::spawn(Cancellation::current().scope(rest));
        Pieces::Stream(PieceStream {
            pieces,
            task,
            demand,
        })
    }

    async fn next_piece(&mut self) -> Bytes {
        let mut outcomes = self.outcomes.next().await;
        let position = Position {
            is_first: !self.has_rendered,
            is_last: self.outcomes.is_done(),
        };
        self.has_rendered = true;
        let piece = self.render_within_budget(&mut outcomes, position);
        let elapsed = self
            .core
            .store()
            .clock()
            .monotonic()
            .saturating_sub(self.began);
        for outcome in &outcomes {
            if let Err(error) = &outcome.result {
                error.log("call failed");
            }
            let code = code_of(outcome);
            self.metrics
                .request(self.proto, outcome.name, code, elapsed);
        }
        piece
    }

    /// Renders `outcomes`, and reserves memory for the result until it is sent. If no memory is left, the gets among
    /// them fail, as they would outside a group. Writes are still reported, because they have happened.
    fn render_within_budget(&self, outcomes: &mut [Outcome], position: Position) -> Bytes {
        let budget = self.core.store().budget();
        let mut piece = (self.render)(outcomes, position);
        let reserved = if position.is_last {
            budget.reserve_reply(piece.len())
        } else {
            // Small pieces count too, because many of them can wait for a slow client.
            budget.reserve_body(piece.len()).map(Some)
        };
        let reservation = reserved.unwrap_or_else(|refusal| {
            for outcome in outcomes.iter_mut() {
                if outcome.name == "get" && outcome.result.is_ok() {
                    outcome.result = Err(refusal.clone());
                }
            }
            piece = (self.render)(outcomes, position);
            budget.reserve_reply_of_write(piece.len())
        });
        ReservedBytes::wrap(piece, reservation)
    }
}
