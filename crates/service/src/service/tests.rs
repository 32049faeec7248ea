use super::*;

fn core() -> Core {
    let (db, parts) = firn_store::testing::database().unwrap();
    Core::new(db, parts)
}

/// Other nodes may send any of these, so none may lose its component.
#[test]
fn every_kind_of_call_is_served() {
    let kinds = [
        1..=8,
        10..=19,
        20..=25,
        30..=45,
        100..=109,
        120..=122,
        140..=141,
        150..=159,
        170..=173,
        180..=182,
    ];
    let expected: Vec<u8> = kinds.into_iter().flatten().collect();
    assert_eq!(core().shards().rpc.served_kinds(), expected);
}

/// A cycle of references would keep the database open, and its directory locked.
#[test]
fn dropping_the_core_frees_the_store() {
    let core = core();
    let store = Arc::downgrade(core.store());
    drop(core);
    assert!(store.upgrade().is_none());
}
