//! Shards whose disks are full still remove data.

use std::sync::Arc;

use firn_io::fs::mem::MemFs;
use firn_testkit::resp::{bulk, ok};
use firn_testkit::server::{At, Store};
use firn_testkit::wait::eventually;

use crate::shards::redis::{assert_error, multi, texts};

const FIRST: At = (0, 0);
const SECOND: At = (1, 0);
/// The free space of a full disk, which is too little for puts.
const LEFT_BYTES: u64 = 2 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn removals_over_full_shards_are_accepted() {
    let mut store = Store::stopped(&[1, 1], |_, config| config.cluster_log_bytes = 16 << 20);
    let disks = [MemFs::new(), MemFs::new()];
    for (shard, disk) in store.shards.iter_mut().zip(&disks) {
        shard[0].env.fs = Arc::new(disk.clone());
    }
    store.start_nodes(&[FIRST, SECOND]).await;
    store.enable().await;
    store.add(1).await;
    store.move_range("default", "m", "", 1).await;
    let mut resp = store.resp(FIRST).await;
    resp.line("RPUSH a 1 2 3").await;
    resp.line("RPUSH z 1 2 3").await;
    let created = resp.line("FT.CREATE index PREFIX 1 h SCHEMA f TAG").await;
    assert_eq!(created, ok());
    let created = store.send(FIRST, "PUT", "/v1/ns/orders", &[], b"").await;
    assert_eq!(created.status, 201, "{}", created.text());
    for (disk, target) in disks.iter().zip(["/v1/keys/b", "/v1/keys/y"]) {
        // A node with a full disk deletes its ballast, and would recover with that space. So take it away each time.
        eventually("the disk is full", async || {
            disk.set_capacity(disk.used_bytes() + LEFT_BYTES);
            store.send(FIRST, "PUT", target, &[], b"v").await.status == 507
        })
        .await;
        disk.set_capacity(disk.used_bytes() + LEFT_BYTES);
    }

    let popped = multi(&mut resp, &["LPOP a", "LPOP z"]).await;
    assert_eq!(popped.items(), [bulk("1"), bulk("1")]);
    assert_eq!(texts(&resp.line("BLPOP absent z 1").await), ["z", "2"]);
    assert_eq!(resp.line("FT.DROPINDEX index").await, ok());
    let dropped = store.send(FIRST, "DELETE", "/v1/ns/orders", &[], b"").await;
    assert_eq!(dropped.status, 204, "{}", dropped.text());
    assert_error(&resp.line("LMOVE a z LEFT LEFT").await, "OOM");
}
