#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;

use super::*;

fn until(condition: impl Fn() -> bool) {
    while !condition() {
        thread::yield_now();
    }
}

#[test]
fn one_thread_is_inside_at_a_time() {
    const THREADS: usize = 8;
    const ROUNDS: usize = 2000;
    let gate = Gate::default();
    let count = AtomicUsize::new(0);
    let add = |round: usize| {
        let _pass = if round.is_multiple_of(2) {
            gate.enter()
        } else {
            let interval = Duration::from_micros(50);
            gate.enter_unless(interval, &|| false).unwrap()
        };
        let before = count.load(Ordering::Relaxed);
        if round.is_multiple_of(100) {
            thread::yield_now();
        }
        count.store(before + 1, Ordering::Relaxed);
    };
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| (0..ROUNDS).for_each(add));
        }
    });
    assert_eq!(count.into_inner(), THREADS * ROUNDS);
}

#[test]
fn a_starving_thread_is_not_overtaken() {
    let gate = Gate::default();
    let has_entered = AtomicBool::new(false);
    let pass = gate.enter();
    thread::scope(|scope| {
        scope.spawn(|| {
            let _pass = gate.enter();
            has_entered.store(true, Ordering::Relaxed);
        });
        // To the sleeper, each of these looks like a wake-up after which another thread was faster.
        until(|| {
            let sleepers = gate.sleepers.lock();
            if sleepers.starving == 0 {
                gate.sleepers.notify_one();
            }
            sleepers.starving == 1
        });
        drop(pass);
        let _pass = gate.enter();
        assert!(has_entered.load(Ordering::Relaxed));
    });
}

#[test]
fn a_sleeper_can_give_up() {
    let gate = Gate::default();
    let must_give_up = AtomicBool::new(false);
    let pass = gate.enter();
    thread::scope(|scope| {
        let waiter = scope.spawn(|| {
            let gives_up = || must_give_up.load(Ordering::Relaxed);
            let pass = gate.enter_unless(Duration::from_millis(1), &gives_up);
            pass.is_some()
        });
        until(|| gate.sleepers.lock().count == 1);
        must_give_up.store(true, Ordering::Relaxed);
        assert!(!waiter.join().unwrap());
    });
    drop(pass);
    assert!(gate.enter_unless(Duration::ZERO, &|| true).is_some());
}
