//! Serves HTTP/2 within the [memory of connections](firn_service::budget::Connections).
//!
//! Such a connection cannot free its buffers once it has had a request. So at the limit, a connection that has been
//! idle for long gets a GOAWAY to make room. It is the idler one of two that are drawn at random (*approximate LRU*).
//! Exact LRU would fail if 700 clients called in rotation with room for 640: it would always close the next to call.

use std::future::poll_fn;
use std::hash::{BuildHasher as _, RandomState};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use firn_common::BoxFuture;
use firn_service::budget::Connections;
use firn_service::error::Result;
use firn_service::line::{Class, Slot, Stop};
use parking_lot::Mutex;
use tokio::time::{Sleep, sleep};

use crate::net::timeouts::Activity;

/// A connection that is still open this long after its GOAWAY releases its memory slot, so that others do not wait for
/// it.
const MAX_CLOSING_TIME: Duration = Duration::from_secs(5);

struct Open {
    /// The value of [`OpenConnections::opened`] when the connection's last request ended. `u64::MAX` while a request is
    /// running.
    last_used: AtomicU64,
    must_close: AtomicBool,
    task: Waker,
}

/// The connections that have had a request, and no GOAWAY.
#[derive(Default)]
pub(super) struct OpenConnections {
    all: Mutex<Vec<Arc<Open>>>,
    /// The number of connections ever added. It is the logical clock for `Open::last_used`.
    opened: AtomicU64,
}

impl OpenConnections {
    fn add(&self, limit: usize, task: &Waker) -> Arc<Open> {
        let mut all = self.all.lock();
        if all.len() >= limit {
            let draw = || RandomState::new().hash_one(()) as usize % all.len();
            let last_used = |index: &usize| all[*index].last_used.load(Ordering::Relaxed);
            let index = std::cmp::min_by_key(draw(), draw(), last_used);
            let closing = all.swap_remove(index);
            closing.must_close.store(true, Ordering::Relaxed);
            closing.task.wake_by_ref();
        }
        self.opened.fetch_add(1, Ordering::Relaxed);
        let open = Arc::new(Open {
            last_used: AtomicU64::new(u64::MAX),
            must_close: AtomicBool::new(false),
            task: task.clone(),
        });
        all.push(Arc::clone(&open));
        open
    }
}

enum State {
    /// The connection has had no request yet. It holds a memory slot only while it reads its input.
    Unused,
    Waiting(BoxFuture<'static, Result<Slot>>),
    Open(Arc<Open>),
    /// The connection was sent a GOAWAY. It keeps its memory slot, because it still has its buffers, and further
    /// requests may be on their way.
    Closing(Pin<Box<Sleep>>),
    Uncounted,
}

/// The memory of one connection.
pub(super) struct Http2Memory<'a> {
    connections: &'a Connections,
    open: &'a OpenConnections,
    state: State,
    slot: Option<Slot>,
    /// [`Activity::idle_counter`] after the last poll.
    idle_counter: Option<u64>,
}

impl<'a> Http2Memory<'a> {
    /// Creates the state of a new connection. One beyond `limits.connections` may be a health probe, so it never waits
    /// for memory.
    pub(super) fn new(
        connections: &'a Connections,
        open: &'a OpenConnections,
        is_beyond_limit: bool,
    ) -> Self {
        Self {
            connections,
            open,
            state: if is_beyond_limit {
                State::Uncounted
            } else {
                State::Unused
            },
            slot: None,
            idle_counter: None,
        }
    }

    /// Runs a connection once it has memory. Returns `None` if it should get a GOAWAY. Cancel-safe.
    pub(super) async fn run<T>(
        &mut self,
        activity: &Activity,
        connection: impl Future<Output = T>,
    ) -> Option<T> {
        let mut connection = pin!(connection);
        poll_fn(|cx| {
            if let State::Unused = self.state {
                self.state = State::Waiting(
                    self.connections
                        .http2
                        .take(Class::named("http2"), Stop::Never),
                );
            }
            if let State::Waiting(slot) = &mut self.state {
                self.slot = ready!(slot.as_mut().poll(cx)).ok();
            }
            if let Poll::Ready(result) = connection.as_mut().poll(cx) {
                return Poll::Ready(Some(result));
            }
            self.poll_must_close(activity, cx).map(|()| None)
        })
        .await
    }

    fn poll_must_close(&mut self, activity: &Activity, cx: &mut Context<'_>) -> Poll<()> {
        let idle_counter = activity.idle_counter();
        if let State::Waiting(_) = self.state {
            if idle_counter.is_some() && activity.ended_requests() == 0 {
                self.slot = None;
                self.state = State::Unused;
            } else {
                self.state =
                    State::Open(self.open.add(self.connections.max_open_http2, cx.waker()));
            }
        }
        match &mut self.state {
            State::Open(open) if open.must_close.load(Ordering::Relaxed) => {
                self.state = State::Closing(Box::pin(sleep(MAX_CLOSING_TIME)));
                return Poll::Ready(());
            }
            State::Open(open) if idle_counter != self.idle_counter => {
                self.idle_counter = idle_counter;
                let now = self.open.opened.load(Ordering::Relaxed);
                let last_used = if idle_counter.is_some() {
                    now
                } else {
                    u64::MAX
                };
                open.last_used.store(last_used, Ordering::Relaxed);
            }
            State::Closing(timer) => {
                // A connection with a watch may stay open for long, so it releases its slot at once. `limits.watches`
                // bounds the number of such connections.
                if !activity.is_watching() {
                    ready!(timer.as_mut().poll(cx));
                }
                self.slot = None;
                self.state = State::Uncounted;
            }
            _ => {}
        }
        Poll::Pending
    }
}

impl Drop for Http2Memory<'_> {
    fn drop(&mut self) {
        if let State::Open(own) = &self.state {
            self.open.all.lock().retain(|open| !Arc::ptr_eq(open, own));
        }
    }
}
