//! A semaphore whose waiters are ordered by an [admission queue](super), with its fairness and deadlines.

use std::sync::Arc;
use std::time::Duration;

use firn_common::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::policy::{Begun, Id, Line, has_room};
use super::request::{Class, Request, Stop};
use crate::error::Result;

#[derive(Debug)]
struct State {
    line: Line<oneshot::Sender<()>>,
    limit: usize,
}

impl State {
    fn hand_out(&mut self) {
        let fits = |begun: Begun| has_room(begun.of_lane, begun.in_all, self.limit);
        while let Some((_, waker)) = self.line.next(fits) {
            // Sending fails if the request was dropped. Dropping its `Slot` then frees the slot again.
            let _ = waker.send(());
        }
    }
}

/// A resource that only so many requests can hold at a time.
#[derive(Clone, Debug)]
pub struct Slots(Arc<Mutex<State>>);

impl Slots {
    /// Creates a semaphore with `limit * 4 / 3` slots. One user's requests of one class can take at most `limit` of
    /// them, so that they cannot block all other requests.
    pub fn new(limit: usize) -> Self {
        let line = Line::new();
        Self(Arc::new(Mutex::new(State { line, limit })))
    }

    fn join(&self, request: &Request) -> (Slot, oneshot::Receiver<()>) {
        let (waker, granted) = oneshot::channel();
        let mut state = self.0.lock();
        let id = state.line.join(request, waker);
        state.hand_out();
        let slot = Slot {
            slots: self.clone(),
            id,
            held_since: None,
            is_refused: false,
        };
        (slot, granted)
    }

    /// Takes a slot if that needs no wait.
    pub fn try_take(&self, class: Class) -> Option<Slot> {
        let request = Request::current(class, Stop::Never);
        let (mut slot, mut granted) = self.join(&request);
        granted.try_recv().ok()?;
        slot.held_since = Some(request.arrived);
        Some(slot)
    }

    /// Waits for a slot. `stop` says whether the wait may fail at the request's deadline or when its client
    /// disconnects.
    pub fn take(&self, class: Class, stop: Stop) -> BoxFuture<'static, Result<Slot>> {
        let slots = self.clone();
        Box::pin(async move {
            let request = Request::current(class, stop);
            let (mut slot, mut granted) = slots.join(&request);
            if granted.try_recv().is_err() {
                // This also covers a request that is dropped while it waits.
                slot.is_refused = true;
                let check = |now| request.refusal(now, false);
                let waited = request.wait(granted, Duration::MAX, check).await;
                if let Some(refusal) = waited.err().or_else(|| check(Instant::now())) {
                    return Err(refusal.into());
                }
                slot.is_refused = false;
            }
            slot.held_since = Some(Instant::now());
            Ok(slot)
        })
    }

    /// Takes a slot, and holds it while waiting for `resource`. This adds fair queueing and deadlines to a resource
    /// that has no queue of its own.
    pub(crate) async fn wait_for<T>(
        &self,
        class: Class,
        stop: Stop,
        resource: impl Future<Output = T>,
    ) -> Result<T> {
        let request = Request::current(class, stop);
        let _slot = self.take(class, stop).await?;
        let check = |now| request.refusal(now, false);
        Ok(request.wait(resource, Duration::MAX, check).await?)
    }

    /// The number of requests that wait.
    pub fn waiting(&self) -> usize {
        self.0.lock().line.waiting()
    }
}

/// One permit of a `Slots` semaphore. Dropping it releases the permit.
pub struct Slot {
    slots: Slots,
    id: Id,
    /// When the slot was granted.
    held_since: Option<Instant>,
    is_refused: bool,
}

impl std::fmt::Debug for Slot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Slot").field(&self.id).finish()
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.slots.0.lock();
        if let Some(since) = self.held_since {
            state.line.charge(self.id, since.elapsed());
        }
        state.line.leave(self.id, self.is_refused);
        state.hand_out();
    }
}

#[cfg(test)]
mod tests {
    use firn_api::code::Code;
    use firn_common::cancellation::Cancellation;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::line::{deadline_after, record_user, user_id};

    const CLASS: Class = Class::named("test");

    fn take_all(slots: &Slots) -> Vec<Slot> {
        std::iter::from_fn(|| slots.try_take(CLASS)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_is_refused_before_its_deadline_and_a_patient_one_is_served() {
        let slots = Slots::new(1);
        let held = take_all(&slots);
        let take = |milliseconds, stop| {
            let client = Cancellation::default().with_deadline(Some(deadline_after(milliseconds)));
            tokio::spawn(client.scope(slots.take(CLASS, stop)))
        };
        let patient = take(u64::MAX, Stop::WhenUnwanted);
        let unstoppable = take(1, Stop::Never);
        let hasty = timeout(Duration::from_millis(999), take(1_000, Stop::AtDeadline));
        assert_eq!(
            hasty.await.unwrap().unwrap().unwrap_err().code,
            Code::Overloaded
        );
        sleep(Duration::from_secs(600)).await;
        drop(held);
        patient.await.unwrap().unwrap();
        unstoppable.await.unwrap().unwrap();
        assert_eq!(take_all(&slots).len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn one_user_cannot_take_the_slot_of_another() {
        let slots = Slots::new(8);
        let held = take_all(&slots);
        assert_eq!(held.len(), 8);
        let other = Cancellation::of_client(|| false);
        record_user(&other, user_id("other"));
        let take = || other.clone().scope(slots.take(CLASS, Stop::AtDeadline));
        let _own = [take().await.unwrap(), take().await.unwrap()];
        assert_eq!(take().await.unwrap_err().code, Code::Overloaded);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slot_is_not_lost_with_a_request_that_is_dropped() {
        let slots = Slots::new(2);
        let held = take_all(&slots);
        let mut waiting = slots.take(CLASS, Stop::Never);
        assert!(timeout(Duration::from_secs(1), &mut waiting).await.is_err());
        drop(held);
        assert_eq!(slots.waiting(), 0);
        drop(waiting);
        assert_eq!(take_all(&slots).len(), 2);
    }
}
