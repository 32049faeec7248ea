//! Synchronization primitives for the model-checked modules (`memtable`, `publish`, `group`, `gate`).
//! `cargo xtask loom` replaces them by loom's.

#[cfg(not(all(test, loom)))]
pub(crate) use self::real::*;

#[cfg(all(test, loom))]
pub(crate) use self::model::*;

#[cfg(not(all(test, loom)))]
mod real {
    pub(crate) use parking_lot::{Mutex, MutexGuard};
    pub(crate) use std::sync::atomic::{
        AtomicPtr, AtomicU32, AtomicU64, AtomicUsize, Ordering, fence,
    };
    pub(crate) use std::thread;

    use std::sync::{Condvar, OnceLock, PoisonError};
    use std::time::Duration;

    /// A mutex with a condition variable. These are the std types, which sleep without yielding first. Poisoning is
    /// ignored.
    #[derive(Debug)]
    pub(crate) struct Monitor<T> {
        value: std::sync::Mutex<T>,
        changed: Condvar,
    }

    impl<T> Monitor<T> {
        pub(crate) const fn new(value: T) -> Self {
            Self {
                value: std::sync::Mutex::new(value),
                changed: Condvar::new(),
            }
        }

        pub(crate) fn lock(&self) -> std::sync::MutexGuard<'_, T> {
            self.value.lock().unwrap_or_else(PoisonError::into_inner)
        }

        /// Sleeps until a notification, a spurious wake-up or the `timeout`.
        pub(crate) fn wait<'a>(
            &self,
            guard: std::sync::MutexGuard<'a, T>,
            timeout: Option<Duration>,
        ) -> std::sync::MutexGuard<'a, T> {
            let Some(timeout) = timeout else {
                let woken = self.changed.wait(guard);
                return woken.unwrap_or_else(PoisonError::into_inner);
            };
            let woken = self.changed.wait_timeout(guard, timeout);
            let (guard, _) = woken.unwrap_or_else(PoisonError::into_inner);
            guard
        }

        pub(crate) fn notify_one(&self) {
            self.changed.notify_one();
        }

        pub(crate) fn notify_all(&self) {
            self.changed.notify_all();
        }
    }

    /// A value that is set once and that any number of threads can wait for. One system call wakes them all, where the
    /// OS supports it.
    #[derive(Debug)]
    pub(crate) struct OnceSignal<T>(OnceLock<T>);

    impl<T> OnceSignal<T> {
        pub(crate) const fn new() -> Self {
            Self(OnceLock::new())
        }

        /// Sets the value and wakes all waiters. Must be called at most once.
        pub(crate) fn set(&self, value: T) {
            let is_first = self.0.set(value).is_ok();
            debug_assert!(is_first, "the signal was set twice");
        }

        pub(crate) fn wait(&self) -> &T {
            self.0.wait()
        }
    }

    /// A no-op. Under loom, this marker checks that reads of write-once memory happen after the write.
    #[derive(Debug)]
    pub(crate) struct WriteMarker;

    impl WriteMarker {
        #[inline]
        pub(crate) const fn now() -> Self {
            Self
        }

        #[inline]
        pub(crate) const fn check(&self) {}
    }

    /// Called before retrying after losing a race. A no-op except under loom.
    #[inline]
    pub(crate) const fn before_retry() {}
}

#[cfg(all(test, loom))]
mod model {
    pub(crate) use loom::sync::MutexGuard;
    pub(crate) use loom::sync::atomic::{Ordering, fence};
    pub(crate) use loom::thread;

    /// Declares an atomic that also records every access in an adjacent `gate`.
    ///
    /// Loom checks for races only against the last access to an atomic. Our writers load before they store, which hides
    /// other threads' earlier loads, so loom would explore almost nothing. The gate is only stored to: any two accesses
    /// to it conflict and get explored, and it adds no ordering.
    macro_rules! atomic {
        ($name:ident $(<$t:ident>)?, $value:ty) => {
            #[derive(Debug)]
            pub(crate) struct $name $(<$t>)? {
                gate: loom::sync::atomic::AtomicUsize,
                inner: loom::sync::atomic::$name $(<$t>)?,
            }

            impl $(<$t>)? $name $(<$t>)? {
                pub(crate) fn new(value: $value) -> Self {
                    Self {
                        gate: loom::sync::atomic::AtomicUsize::new(0),
                        inner: loom::sync::atomic::$name::new(value),
                    }
                }

                #[track_caller]
                pub(crate) fn load(&self, order: Ordering) -> $value {
                    self.gate.store(0, Ordering::Relaxed);
                    self.inner.load(order)
                }

                #[track_caller]
                pub(crate) fn store(&self, value: $value, order: Ordering) {
                    self.gate.store(0, Ordering::Relaxed);
                    self.inner.store(value, order);
                }
            }
        };
    }

    atomic!(AtomicPtr<T>, *mut T);
    atomic!(AtomicU32, u32);
    atomic!(AtomicU64, u64);
    atomic!(AtomicUsize, usize);

    impl AtomicU32 {
        #[track_caller]
        pub(crate) fn swap(&self, value: u32, order: Ordering) -> u32 {
            self.gate.store(0, Ordering::Relaxed);
            self.inner.swap(value, order)
        }

        #[track_caller]
        pub(crate) fn compare_exchange(
            &self,
            current: u32,
            new: u32,
            success: Ordering,
            failure: Ordering,
        ) -> Result<u32, u32> {
            self.gate.store(0, Ordering::Relaxed);
            self.inner.compare_exchange(current, new, success, failure)
        }
    }

    /// A mutex with a condition variable. Its waits never time out, so a lost wake-up fails the model.
    #[derive(Debug)]
    pub(crate) struct Monitor<T> {
        value: loom::sync::Mutex<T>,
        changed: loom::sync::Condvar,
    }

    impl<T> Monitor<T> {
        pub(crate) fn new(value: T) -> Self {
            Self {
                value: loom::sync::Mutex::new(value),
                changed: loom::sync::Condvar::new(),
            }
        }

        pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
            self.value.lock().unwrap()
        }

        pub(crate) fn wait<'a>(
            &self,
            guard: MutexGuard<'a, T>,
            _timeout: Option<std::time::Duration>,
        ) -> MutexGuard<'a, T> {
            self.changed.wait(guard).unwrap()
        }

        pub(crate) fn notify_one(&self) {
            self.changed.notify_one();
        }

        pub(crate) fn notify_all(&self) {
            self.changed.notify_all();
        }
    }

    impl Default for AtomicU64 {
        fn default() -> Self {
            Self::new(0)
        }
    }

    /// A lock with parking_lot's interface.
    #[derive(Debug, Default)]
    pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

    impl<T> Mutex<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(loom::sync::Mutex::new(value))
        }

        pub(crate) fn lock(&self) -> loom::sync::MutexGuard<'_, T> {
            match self.0.lock() {
                Ok(guard) => guard,
                Err(poisoned) => poisoned.into_inner(),
            }
        }
    }

    /// A value that is set once and that any number of threads can wait for.
    #[derive(Debug)]
    pub(crate) struct OnceSignal<T> {
        value: std::sync::OnceLock<T>,
        is_here: loom::sync::Mutex<bool>,
        arrival: loom::sync::Condvar,
    }

    impl<T> OnceSignal<T> {
        pub(crate) fn new() -> Self {
            Self {
                value: std::sync::OnceLock::new(),
                is_here: loom::sync::Mutex::new(false),
                arrival: loom::sync::Condvar::new(),
            }
        }

        pub(crate) fn set(&self, value: T) {
            assert!(self.value.set(value).is_ok(), "the signal was set twice");
            *self.is_here.lock().unwrap() = true;
            self.arrival.notify_all();
        }

        pub(crate) fn wait(&self) -> &T {
            let mut is_here = self.is_here.lock().unwrap();
            while !*is_here {
                is_here = self.arrival.wait(is_here).unwrap();
            }
            drop(is_here);
            self.value.get().unwrap()
        }
    }

    /// A marker next to memory that is written once and then read without atomics. The model fails if a read does not
    /// happen after the write.
    #[derive(Debug)]
    pub(crate) struct WriteMarker(loom::cell::UnsafeCell<()>);

    impl WriteMarker {
        pub(crate) fn now() -> Self {
            Self(loom::cell::UnsafeCell::new(()))
        }

        pub(crate) fn check(&self) {
            self.0.with(|_| ());
        }
    }

    /// Yields, so that loom stops returning stale values to a retry loop.
    pub(crate) fn before_retry() {
        loom::thread::yield_now();
    }
}
