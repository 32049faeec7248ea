//! Today's Rust client with nodes of the previous release.

use std::time::Duration;

use firn_client::blocking::{Client, Transaction};
use firn_client::{Batch, Error, ScanOptions};
use firn_testkit::process::Cluster;
use firn_testkit::wait::until;

use super::releases::Release;

fn use_everything(db: &Client, name: &str) {
    let fill = || {
        db.idempotency_key(name)
            .batch(Batch::new().put("a", "1").put("b", "1").put("c", "1"))
    };
    assert_eq!(fill().unwrap(), fill().unwrap());
    for page in [1, 2] {
        let options = ScanOptions {
            page: Some(page),
            ..ScanOptions::default().limit(2)
        };
        assert_eq!(db.read_range(options.clone()).unwrap().entries.len(), 2);
        assert_eq!(
            db.range(options)
                .without_watch_token()
                .map(Result::unwrap)
                .count(),
            2
        );
    }
    let mut disturbances = 0..3;
    let report = |tx: &Transaction| {
        let first = tx.get("a")?.unwrap().value;
        if disturbances.next().is_some() {
            db.batch(Batch::new().increment("a", 1).increment("b", 1))?;
        }
        Ok::<_, Error>(first == tx.get("b")?.unwrap().value)
    };
    assert!(db.transact(report).unwrap());
    // A writer that keeps losing makes a new node send reservations to the old ones.
    let mut disturbances = 0..3;
    let copy = |tx: &Transaction| {
        tx.put("b", tx.get("a")?.unwrap().value);
        if disturbances.next().is_some() {
            std::thread::sleep(Duration::from_millis(100));
            db.put("a", "last")?;
        }
        Ok::<_, Error>(())
    };
    db.transact(copy).unwrap();
    assert_eq!(db.get("b").unwrap().unwrap().value, "last");
    let mirror = db.mirror(ScanOptions::default()).unwrap();
    assert!(mirror.get("c").is_some());
    db.batch(Batch::new().expire("c", Duration::from_secs(4)))
        .unwrap();
    until("the mirror keeps the key", || {
        (mirror.get("c").is_none() && mirror.is_current()).then_some(())
    });
}

mod compat {
    use super::*;

    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn the_client_works_through_each_node_beside_the_previous_release() {
        let old = Some(Release::Previous.binary());
        let mut cluster = Cluster::on_loopback();
        cluster.set_builds([old.clone(), old, None]);
        cluster.start_all();
        cluster.wait_until_all_ready();
        for address in cluster.http_addresses() {
            use_everything(&Client::connect(&address).unwrap(), &address);
        }
    }
}
