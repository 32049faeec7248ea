//! A stepper for unit tests that leaks no memory, so that `cargo xtask sanitize` reports only real leaks.
//!
//! A queued job may own the `Env` that owns its stepper. Real threads run the job, which ends that cycle of references.
//! A test may never run it.

use std::cell::RefCell;
use std::sync::Arc;

use firn_io::clock::Clock;
use firn_io::exec::Stepper;

struct ClearOnDrop(Arc<Stepper>);

impl Drop for ClearOnDrop {
    fn drop(&mut self) {
        self.0.clear();
    }
}

thread_local! {
    static STEPPERS: RefCell<Vec<ClearOnDrop>> = const { RefCell::new(Vec::new()) };
}

/// Returns a stepper whose queued jobs are dropped when this thread ends.
pub(crate) fn stepper(seed: u64, clock: Arc<dyn Clock>) -> Arc<Stepper> {
    let stepper = Arc::new(Stepper::new(seed, clock));
    STEPPERS.with_borrow_mut(|all| all.push(ClearOnDrop(Arc::clone(&stepper))));
    stepper
}
