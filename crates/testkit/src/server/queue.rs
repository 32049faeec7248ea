//! Blocks a server's work queue, for tests of requests that wait in it.

use std::sync::Arc;

use firn_common::cancellation::Cancellation;
use firn_io::work::waiting;
use firn_service::line::{Class, record_user, user_id};
use firn_service::pool::{Pool, WorkKind};
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, oneshot};

/// The maximum number of reads that the pool runs at once.
const BEGUN_READS: usize = 256;

/// Fills the pool with blocked reads of `user`, so that no further read of that user starts until the returned guard is
/// dropped.
pub async fn jam_queue(pool: &Pool, user: &str) -> OwnedRwLockWriteGuard<()> {
    let lock = Arc::new(RwLock::new(()));
    let guard = Arc::clone(&lock).write_owned().await;
    for _ in 0..BEGUN_READS {
        let pool = pool.clone();
        let lock = Arc::clone(&lock);
        let (begin, has_begun) = oneshot::channel();
        let job = move || {
            begin.send(()).unwrap();
            waiting(|| drop(lock.blocking_read()));
        };
        let client = Cancellation::of_client(|| false);
        record_user(&client, user_id(user));
        tokio::spawn(
            client.scope(async move { pool.queue(WorkKind::Read(Class::named("jam")), job).await }),
        );
        has_begun.await.unwrap();
    }
    guard
}
