//! Model-checks the gate. A model fails if two threads are inside at once, or if a thread sleeps forever.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]
#![allow(unsafe_code, reason = "loom checks the accesses to its cell")]

use std::sync::Arc;

use loom::cell::UnsafeCell;

use super::*;

#[derive(Default)]
struct Counter {
    gate: Gate,
    count: UnsafeCell<usize>,
}

impl Counter {
    fn add(&self, _inside: Pass<'_>) -> usize {
        // SAFETY: the pass makes this the only access, and loom fails the model otherwise.
        self.count.with_mut(|count| unsafe {
            *count += 1;
            *count
        })
    }

    fn add_repeatedly(&self, rounds: usize) {
        for _ in 0..rounds {
            self.add(self.gate.enter());
        }
    }
}

/// Runs one thread for each element of `rounds`, which enters that often.
fn contend(rounds: &'static [usize]) {
    loom::model(move || {
        let counter = Arc::new(Counter::default());
        let spawn = |&rounds: &usize| {
            let counter = Arc::clone(&counter);
            loom::thread::spawn(move || counter.add_repeatedly(rounds))
        };
        let others: Vec<_> = rounds[1..].iter().map(spawn).collect();
        counter.add_repeatedly(rounds[0]);
        for other in others {
            other.join().unwrap();
        }
        let total: usize = rounds.iter().sum();
        assert_eq!(counter.add(counter.gate.enter()), total + 1);
    });
}

#[test]
fn a_sleeper_is_overtaken_and_then_handed_the_gate() {
    contend(&[3, 1]);
}

#[test]
fn three_threads() {
    contend(&[2, 1, 1]);
}

/// The thread that gives up may have been woken in place of the other one.
#[test]
fn a_thread_that_gives_up_leaves_no_sleeper_behind() {
    loom::model(|| {
        let counter = Arc::new(Counter::default());
        let pass = counter.gate.enter();
        let impatient = {
            let counter = Arc::clone(&counter);
            loom::thread::spawn(move || {
                let has_slept = std::cell::Cell::new(false);
                let gives_up = || has_slept.replace(true);
                if let Some(pass) = counter.gate.enter_unless(Duration::MAX, &gives_up) {
                    counter.add(pass);
                }
            })
        };
        let patient = {
            let counter = Arc::clone(&counter);
            loom::thread::spawn(move || counter.add_repeatedly(1))
        };
        counter.add(pass);
        counter.add_repeatedly(1);
        impatient.join().unwrap();
        patient.join().unwrap();
    });
}
