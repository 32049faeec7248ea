//! Time and memory limits of the script that runs on this thread.
//!
//! Everything that a script can make slow calls [`charge`]: the interpreter's hook, the parser's reader, and each loop
//! in Rust whose length the script chooses. When `charge` returns `false` the script is stopped for good: the hook
//! raises an error at every further instruction, so `pcall` cannot keep the script alive.
//!
//! In a shared [`Tier`], other clients wait for the script. If it exceeds a limit there, it sees no error and is
//! restarted in the next tier.
//!
//! The state is thread-local because the hook is a C function without a context argument.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use firn_io::clock::Clock;
use firn_store::pool;

use crate::context::Context;
use crate::context::supervisor::{KILLED, TIMEOUT, TOO_LONG};
use crate::error::{CommandError, Wait, command_error};

/// Error that a library function raises once the script is stopped. The client gets the reason for the stop instead.
pub(crate) const STOPPED: &str = "the script was stopped";
/// Lua's own message for a failed allocation.
pub(crate) const OUT_OF_MEMORY: &str = "not enough memory";

/// Largest heap of an interpreter.
pub(crate) const MAX_HEAP_BYTES: usize = 256 << 20;
/// A run in a shared tier ends when this time has passed twice. The first time may have been a pause of the process,
/// as under a CPU quota, and a restart would repeat the work of all jobs in the attempt.
const SHARED_TIMEOUT: Duration = Duration::from_millis(10);
/// Maximum work units in a shared tier, about a millisecond. A short timeout alone would restart scripts whenever the
/// machine is busy, and make it busier.
const SHARED_WORK: usize = 20_000;
/// Work between two reads of the clock. A unit is one hook event, one value, or [`BYTES_PER_UNIT`] bytes.
const CLOCK_INTERVAL: usize = 64;
const BYTES_PER_UNIT: usize = 256;
const NANOS_PER_UNIT: usize = 50;

/// Where a script runs, which decides how much it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tier {
    /// On a thread that serves other connections.
    EventLoop,
    /// On the blocking pool, holding latches that other clients wait for.
    Latched,
    /// On the blocking pool, without latches.
    Dedicated,
}

impl Tier {
    fn of(context: &Context) -> Self {
        match (context.may_block, context.txn.attempt.is_latched()) {
            (false, _) => Self::EventLoop,
            (true, true) => Self::Latched,
            (true, false) => Self::Dedicated,
        }
    }

    /// Bytes that a script may add to the heap. A single instruction, such as a comparison of strings, cannot be
    /// interrupted and may take time in proportion to them.
    fn headroom(self) -> usize {
        match self {
            Self::EventLoop => 2 << 20,
            Self::Latched => 8 << 20,
            Self::Dedicated => MAX_HEAP_BYTES,
        }
    }

    /// The request to restart the script in the next tier. `None`: this is the last one.
    fn restart(self) -> Option<CommandError> {
        match self {
            Self::EventLoop => Some(Wait::BlockingPool.into()),
            Self::Latched => Some(Wait::OwnThread.into()),
            Self::Dedicated => None,
        }
    }
}

/// The limits of one run.
struct Run {
    tier: Tier,
    clock: Arc<dyn Clock>,
    deadline: Duration,
    /// Whether the deadline of a shared tier has passed once.
    was_late: bool,
    /// The error reply if the script times out in the last tier.
    timeout_reply: &'static str,
    killed: Arc<AtomicBool>,
    /// Size of the heap when the run began.
    first_heap_bytes: usize,
}

impl Run {
    /// Returns whether the run still has time.
    fn check_time(&mut self) -> bool {
        let now = self.clock.monotonic();
        if now >= self.deadline && self.tier != Tier::Dedicated && !self.was_late {
            self.was_late = true;
            self.deadline = now + SHARED_TIMEOUT;
        }
        now < self.deadline
    }

    fn max_heap_bytes(&self) -> usize {
        (self.first_heap_bytes + self.tier.headroom()).min(MAX_HEAP_BYTES)
    }
}

struct State {
    /// `None`: no script runs, and nothing is limited.
    run: RefCell<Option<Run>>,
    work: Cell<usize>,
    /// Work since the clock was read. Stays at its maximum once the script is stopped.
    unchecked: Cell<usize>,
    /// Why the script was stopped.
    cause: RefCell<Option<CommandError>>,
}

thread_local! {
    static STATE: State = const {
        State {
            run: RefCell::new(None),
            work: Cell::new(0),
            unchecked: Cell::new(0),
            cause: RefCell::new(None),
        }
    };
}

impl State {
    fn stop(&self, cause: CommandError) {
        self.cause.borrow_mut().get_or_insert(cause);
        self.unchecked.set(usize::MAX);
    }

    #[cold]
    fn check(&self) -> bool {
        let mut run = self.run.borrow_mut();
        let Some(run) = run.as_mut() else {
            return true;
        };
        if self.cause.borrow().is_some() {
            return false;
        }
        let units = self.unchecked.take();
        if run.tier == Tier::Dedicated
            && let Err(error) = pool::spend(units.saturating_mul(NANOS_PER_UNIT))
        {
            self.stop(error.into());
            return false;
        }
        let is_late = !run.check_time();
        let cause = match run.tier.restart() {
            _ if run.killed.load(Ordering::Relaxed) => command_error(KILLED),
            Some(restart) if is_late || self.work.get() > SHARED_WORK => restart,
            None if is_late => command_error(run.timeout_reply),
            _ => return true,
        };
        self.stop(cause);
        false
    }
}

/// Starts a run on an interpreter with this much heap, and returns the heap limit to set.
pub(crate) fn begin(context: &Context, killed: Arc<AtomicBool>, heap_bytes: usize) -> usize {
    let tier = Tier::of(context);
    let clock = context.store().shared_clock();
    let timeout = match tier {
        Tier::Dedicated => TIMEOUT,
        Tier::EventLoop | Tier::Latched => SHARED_TIMEOUT,
    };
    let run = Run {
        tier,
        deadline: clock.monotonic() + timeout,
        was_late: false,
        clock,
        timeout_reply: TOO_LONG,
        killed,
        first_heap_bytes: heap_bytes,
    };
    let max_heap_bytes = run.max_heap_bytes();
    STATE.with(|state| {
        state.run.replace(Some(run));
        state.cause.replace(None);
        state.work.set(0);
        state.unchecked.set(0);
    });
    max_heap_bytes
}

/// Ends the run, and returns why the script was stopped, if it was.
pub(crate) fn end() -> Option<CommandError> {
    STATE.with(|state| {
        state.run.replace(None);
        state.cause.take()
    })
}

/// Runs `work` with an earlier deadline, at which the client gets `reply`.
pub(crate) fn with_timeout<T>(
    timeout: Duration,
    reply: &'static str,
    work: impl FnOnce() -> T,
) -> T {
    let outer = STATE.with(|state| {
        let mut run = state.run.borrow_mut();
        let run = run.as_mut()?;
        let outer = (run.deadline, run.timeout_reply);
        let deadline = run.clock.monotonic() + timeout;
        if deadline < run.deadline {
            run.deadline = deadline;
            run.timeout_reply = reply;
        }
        Some(outer)
    });
    let result = work();
    STATE.with(|state| {
        if let Some((run, outer)) = state.run.borrow_mut().as_mut().zip(outer) {
            (run.deadline, run.timeout_reply) = outer;
        }
    });
    result
}

/// Whether an error is a timeout or a `SCRIPT KILL`. A retry with newer data would not help.
pub(crate) fn is_final(error: &str) -> bool {
    error == TOO_LONG || error == KILLED
}

/// Stops the script. The first cause counts.
pub(crate) fn stop(cause: CommandError) {
    STATE.with(|state| state.stop(cause));
}

/// Whether the script is stopped.
pub(crate) fn is_stopped() -> bool {
    STATE.with(|state| state.cause.borrow().is_some())
}

/// Counts work, and returns whether the script may continue.
#[inline]
pub(crate) fn charge(work: usize) -> bool {
    charge_up_to(work, work)
}

/// Counts one value of this many bytes, and returns whether the script may continue.
#[inline]
pub(crate) fn charge_bytes(bytes: usize) -> bool {
    charge(1 + bytes / BYTES_PER_UNIT)
}

/// Charges `work` units to the work limit. Also counts `worst`, the worst-case cost, toward the next check of the
/// deadline. Returns whether the script may continue.
#[inline]
pub(crate) fn charge_up_to(work: usize, worst: usize) -> bool {
    let charged = STATE.try_with(|state| {
        state.work.set(state.work.get().saturating_add(work));
        let unchecked = state.unchecked.get().saturating_add(worst);
        state.unchecked.set(unchecked);
        unchecked < CLOCK_INTERVAL || state.check()
    });
    // The hook also fires while an exiting thread closes its interpreter, possibly after the state is gone.
    charged.unwrap_or(true)
}

/// Call this with each Lua error before a script or a client sees it. In a shared tier the script is restarted if the
/// tier's heap limit may have caused the error. Heap growth is checked as well as the message, because Lua does not
/// report a stack that cannot grow as out of memory.
pub(crate) fn restart_if_out_of_memory(message: &[u8], heap_bytes: usize) {
    STATE.with(|state| {
        let restart = state.run.borrow().as_ref().and_then(|run| {
            let restart = run.tier.restart()?;
            let has_grown = heap_bytes > run.first_heap_bytes + run.tier.headroom() / 4;
            let has_oom_message =
                || memchr::memmem::find(message, OUT_OF_MEMORY.as_bytes()).is_some();
            (has_grown || has_oom_message()).then_some(restart)
        });
        if let Some(restart) = restart {
            state.stop(restart);
        }
    });
}

/// Output that a library function builds outside the interpreter's heap. Its size is limited to the heap's free space.
pub(crate) struct Buffer {
    pub(crate) bytes: Vec<u8>,
    max_len: usize,
}

impl Buffer {
    pub(crate) fn new(lua: &mlua::Lua) -> Self {
        let max_heap_bytes =
            STATE.with(|state| state.run.borrow().as_ref().map(Run::max_heap_bytes));
        let max_heap_bytes = max_heap_bytes.unwrap_or(MAX_HEAP_BYTES);
        Self {
            bytes: Vec::new(),
            max_len: max_heap_bytes.saturating_sub(lua.used_memory()),
        }
    }

    /// Call before adding a value of about `len` bytes. Fails if the value does not fit or the script is stopped.
    pub(crate) fn check_fits(&self, len: usize) -> Result<(), String> {
        if self.bytes.len().saturating_add(len) > self.max_len {
            return Err(OUT_OF_MEMORY.to_owned());
        }
        if charge_bytes(len) {
            Ok(())
        } else {
            Err(STOPPED.to_owned())
        }
    }

    /// Adds bytes that [`Buffer::check_fits`] allows.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.check_fits(bytes.len())?;
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use firn_io::clock::ManualClock;

    use super::*;

    #[test]
    fn one_pause_does_not_restart_a_script_but_a_second_one_does() {
        let clock = Arc::new(ManualClock::new(0));
        let mut run = Run {
            tier: Tier::EventLoop,
            deadline: clock.monotonic() + SHARED_TIMEOUT,
            was_late: false,
            clock: clock.clone(),
            timeout_reply: TOO_LONG,
            killed: Arc::default(),
            first_heap_bytes: 0,
        };
        clock.advance(SHARED_TIMEOUT * 100);
        assert!(run.check_time());
        clock.advance(SHARED_TIMEOUT);
        assert!(!run.check_time());
    }
}
