//! Model-checks group commit, up to a bound on preemptions.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize as StdAtomicUsize, Ordering::SeqCst};

use firn_io::clock::ManualClock;

use super::*;

/// Checks that each item is processed once, by one leader at a time, and returns to its owner.
fn serve(threads: usize, rounds: usize) {
    loom::model(move || {
        let group: Arc<GroupCommit<(usize, usize)>> = Arc::default();
        let is_busy = Arc::new(AtomicBool::new(false));
        let worked = Arc::new(StdAtomicUsize::new(0));
        let run = {
            let (group, worked) = (Arc::clone(&group), Arc::clone(&worked));
            let clock = ManualClock::new(0);
            move |thread: usize| {
                for round in 0..rounds {
                    let item = (thread * rounds + round, 0);
                    let item = group.run(item, &clock, |items| {
                        assert!(!is_busy.swap(true, SeqCst), "two leaders at once");
                        // Let other threads run.
                        loom::thread::yield_now();
                        for item in items.iter_mut() {
                            item.1 += 1;
                            worked.fetch_add(1, SeqCst);
                        }
                        is_busy.store(false, SeqCst);
                    });
                    assert_eq!(item, (thread * rounds + round, 1));
                }
            }
        };
        let run = Arc::new(run);
        let others: Vec<_> = (1..threads)
            .map(|thread| {
                let run = Arc::clone(&run);
                loom::thread::spawn(move || run(thread))
            })
            .collect();
        run(0);
        for other in others {
            other.join().unwrap();
        }
        assert_eq!(worked.load(SeqCst), threads * rounds);
        let queue = group.queue.lock();
        assert!(!queue.has_leader && queue.items.is_empty());
    });
}

#[test]
fn three_threads() {
    serve(3, 1);
}

#[test]
fn two_threads_commit_repeatedly() {
    serve(2, 2);
}
