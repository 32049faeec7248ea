//! The local copy of a range.

use std::time::Duration;

use firn_api::code::Code;
use firn_client::blocking::Mirror;
use firn_client::{Batch, PutOptions, ScanOptions};
use firn_testkit::wait::{TIMEOUT, until};

use super::{Setup, connect};

fn keys_of(mirror: &Mirror) -> String {
    String::from_utf8(
        mirror
            .entries()
            .into_iter()
            .flat_map(|(key, _)| key)
            .collect(),
    )
    .unwrap()
}

fn wait_for(mirror: &mut Mirror, keys: &str, is_current: bool) {
    while keys_of(mirror) != keys || mirror.is_current() != is_current {
        assert!(mirror.changed(TIMEOUT).unwrap(), "{mirror:?}");
    }
}

#[test]
fn a_mirror_follows_writes_and_drops_expired_keys_while_it_is_busy() {
    let Setup { db, .. } = &Setup::with_keys("abcz");
    db.command(&["SADD", "s", "x"]).unwrap();
    let mut mirror = db.mirror(ScanOptions::range("a", "y")).unwrap();
    assert_eq!(keys_of(&mirror), "abc");
    db.batch(
        Batch::new()
            .delete_range("a", "b")
            .put_json("d", "[1]", &PutOptions::default()),
    )
    .unwrap();
    db.command(&["RENAME", "s", "b"]).unwrap();
    wait_for(&mut mirror, "cd", true);
    assert_eq!(mirror.get("d"), db.get("d").unwrap());
    db.batch(Batch::new().expire("c", Duration::from_millis(500)))
        .unwrap();
    until("the key does not expire", || {
        db.put("d", "busy").unwrap();
        (keys_of(&mirror) == "d").then_some(())
    });
    assert_eq!(db.get("c").unwrap(), None);
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_mirror_shows_no_half_batch_says_that_it_is_behind_and_starts_over() {
    let Setup { db, proxy, .. } = &Setup::with_keys("a");
    proxy.script(&format!("pass,cut second{}", ",close".repeat(1_000)));
    let mut mirror = connect(&[&proxy.address])
        .mirror(ScanOptions::default())
        .unwrap();
    db.batch(Batch::new().delete("a").put("b", "second"))
        .unwrap();
    wait_for(&mut mirror, "a", false);
    let refusals = ",refuse permission_denied".repeat(1_000);
    proxy.script(&format!("refuse version_too_old,pass,cut third{refusals}"));
    wait_for(&mut mirror, "b", true);
    db.put("c", "third").unwrap();
    let error = until("the mirror goes on", || mirror.changed(TIMEOUT).err());
    assert_eq!(error.code(), Some(Code::PermissionDenied));
    assert!(!mirror.is_current());
}
