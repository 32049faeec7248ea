use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Barrier, mpsc};
use std::time::Duration;

use firn_common::cancellation::Cancellation;
use firn_io::exec::Job;
use firn_io::nowait;
use firn_io::work::waiting;

use super::*;
use crate::cost;

const CLASS: Class = Class::named("test");

/// Any number of threads on one CPU.
#[derive(Debug)]
struct OneCpu;

impl Executor for OneCpu {
    fn submit(&self, _: Priority, job: Job) {
        tasks::spawn_blocking(job);
    }

    fn submit_after(&self, _: Duration, priority: Priority, job: Job) {
        self.submit(priority, job);
    }

    fn run_one(&self) -> bool {
        false
    }

    fn threads(&self) -> usize {
        1
    }
}

fn pool() -> Pool {
    Pool::new(Arc::new(OneCpu), ReadGate::new(usize::MAX))
}

#[tokio::test]
async fn a_read_starts_again_only_for_the_disk_or_for_its_size() {
    let pool = pool();
    for (is_cold, nanos, expected) in [
        (false, 1, 1),
        (true, 1, 2),
        (false, usize::MAX, 2),
        (true, usize::MAX, 3),
    ] {
        let runs = AtomicUsize::new(0);
        let read = move || {
            let run = runs.fetch_add(1, Ordering::Relaxed) + 1;
            if is_cold && nowait::is_active() {
                nowait::refuse();
            } else {
                // Even a read that catches the error starts again.
                let _ = spend(nanos);
            }
            Ok(run)
        };
        assert_eq!(pool.read(CLASS, read).await.unwrap(), expected);
    }
}

#[tokio::test]
async fn jobs_that_wait_for_each_other_finish() {
    let pool = pool();
    let barrier = Arc::new(Barrier::new(4));
    let jobs = [true, false, false, true].map(|is_announced| {
        let barrier = Arc::clone(&barrier);
        pool.queue(WorkKind::Write, move || {
            if is_announced {
                waiting(|| barrier.wait())
            } else {
                barrier.wait()
            }
        })
    });
    let results = tasks::try_join_all(jobs).await.unwrap();
    assert_eq!(
        results.iter().filter(|result| result.is_leader()).count(),
        1
    );
}

#[tokio::test]
async fn endless_reads_let_others_pass_and_stop_when_their_clients_leave() {
    let pool = pool();
    let (is_running, all_ended) = mpsc::channel::<()>();
    let endless = |is_running| {
        pool.queue(WorkKind::Read(CLASS), move || {
            while spend(cost::ENTRY).is_ok() {}
            drop(is_running);
        })
    };
    let departed = Cancellation::of_client(|| true);
    let others = async {
        let write = departed.clone().scope(pool.queue(WorkKind::Write, || 7));
        assert_eq!(write.await.unwrap(), 7);
        departed.scope(endless(is_running.clone())).await
    };
    tokio::select! {
        biased;
        _ = endless(is_running.clone()) => panic!("its client is still there"),
        result = others => assert_eq!(result.unwrap_err().code, Code::Cancelled),
    }
    drop(is_running);
    assert!(all_ended.recv().is_err());
    assert_eq!(pool.queue_stats().abandoned, 2);
}

#[test]
fn small_jobs_that_wait_leave_threads_for_the_server() {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder
        .enable_time()
        .max_blocking_threads(THREADS)
        .build()
        .unwrap();
    let pool = pool();
    let disk = Arc::new(std::sync::OnceLock::new());
    let reads = (0..THREADS).map(|_| {
        let disk = Arc::clone(&disk);
        pool.queue(WorkKind::Small, move || *disk.wait())
    });
    let probe = async {
        while pool.small_jobs.waiting() == 0 {
            tokio::task::yield_now().await;
        }
        disk.set(pool.run(|| 7).await.unwrap()).unwrap();
    };
    let (found, ()) = runtime.block_on(async { tokio::join!(tasks::try_join_all(reads), probe) });
    assert_eq!(found.unwrap(), [7; THREADS]);
}
