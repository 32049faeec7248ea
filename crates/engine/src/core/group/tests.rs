#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::mpsc::channel;

use firn_io::clock::SystemClock;

use super::*;

/// Waits until the queue has `count` items.
fn wait_for_queue_len<T>(group: &GroupCommit<T>, count: usize) {
    while group.queue.lock().items.len() < count {
        thread::yield_now();
    }
}

#[test]
fn a_writer_that_arrives_during_a_commit_joins_the_next_group() {
    let group: Arc<GroupCommit<(u32, usize)>> = Arc::default();
    let (started, has_started) = channel();
    let (resume, resumed) = channel();
    std::thread::scope(|scope| {
        let group = &group;
        let first = scope.spawn(move || {
            group.run((0, 0), &SystemClock::default(), |items| {
                started.send(()).unwrap();
                resumed.recv().unwrap();
                items[0].1 = items.len();
            })
        });
        has_started.recv().unwrap();
        let others: Vec<_> = (1..=3)
            .map(|number| {
                scope.spawn(move || {
                    group.run((number, 0), &SystemClock::default(), |items| {
                        let len = items.len();
                        items.iter_mut().for_each(|item| item.1 = len);
                    })
                })
            })
            .collect();
        wait_for_queue_len(group, 3);
        resume.send(()).unwrap();
        assert_eq!(first.join().unwrap(), (0, 1));
        for (number, other) in (1..).zip(others) {
            assert_eq!(other.join().unwrap(), (number, 3));
        }
    });
}

#[test]
fn a_leader_that_panics_wakes_all_waiters() {
    let group: Arc<GroupCommit<u32>> = Arc::default();
    let (started, has_started) = channel();
    let resumed = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let (group, resumed) = (&group, &resumed);
        let first = scope.spawn(move || {
            catch_unwind(AssertUnwindSafe(|| {
                group.run(1, &SystemClock::default(), |_| {
                    started.send(()).unwrap();
                    while !resumed.load(SeqCst) {
                        thread::yield_now();
                    }
                    panic!("deliberate test panic");
                })
            }))
        });
        has_started.recv().unwrap();
        let second = scope.spawn(move || {
            let clock = SystemClock::default();
            group.run(2, &clock, |items| items[0] += 10)
        });
        wait_for_queue_len(group, 1);
        resumed.store(true, SeqCst);
        assert!(first.join().unwrap().is_err());
        assert_eq!(second.join().unwrap(), 12);
    });
    assert_eq!(
        group.run(3, &SystemClock::default(), |items| items[0] += 10),
        13
    );
}

#[test]
fn members_get_their_items_back_when_the_leader_panics() {
    let group: Arc<GroupCommit<u32>> = Arc::default();
    let clock = &SystemClock::default();
    let (started, has_started) = channel();
    let (resume, resumed) = channel();
    std::thread::scope(|scope| {
        let group = &group;
        scope.spawn(move || {
            group.run(1, clock, |_| {
                started.send(()).unwrap();
                resumed.recv().unwrap();
            })
        });
        has_started.recv().unwrap();
        // One of the two threads leads and also processes the other's item.
        let both = [2, 3].map(|item| {
            scope.spawn(move || {
                catch_unwind(AssertUnwindSafe(|| {
                    group.run(item, clock, |items| {
                        assert_eq!(items.len(), 2);
                        panic!("deliberate test panic");
                    })
                }))
            })
        });
        wait_for_queue_len(group, 2);
        resume.send(()).unwrap();
        let results = both.map(|thread| thread.join().unwrap().ok());
        assert!(
            results == [Some(2), None] || results == [None, Some(3)],
            "{results:?}"
        );
    });
    assert_eq!(group.run(4, clock, |items| items[0] += 10), 14);
}
