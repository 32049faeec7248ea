//! Pages with cursors, partial tuples, and the watch token of a range.

use firn_api::code::Code;
use firn_client::tuple::{pack, pack_partial};
use firn_client::{ErrorKind, ScanOptions};

use super::{Setup, connect, keys, paged};

#[test]
fn cursors_lead_forwards_and_backwards_in_any_client() {
    let Setup { db, server, .. } = &Setup::with_keys("abcde");
    let forwards = ScanOptions::default().limit(2);
    let backwards = forwards.clone().reverse();
    for (options, expected) in [
        (forwards, ["ab", "cd", "e"]),
        (backwards, ["ed", "cb", "a"]),
    ] {
        let at = |cursor: &Option<String>| {
            let client = connect(&[&server.address]);
            client.page(options.clone(), cursor.as_deref()).unwrap()
        };
        let first = at(&None);
        let second = at(&first.next_cursor);
        let last = at(&second.next_cursor);
        assert!(first.previous_cursor.is_none() && last.next_cursor.is_none());
        assert_eq!(at(&last.previous_cursor).entries, second.entries);
        assert_eq!(at(&second.previous_cursor).entries, first.entries);
        let foreign = db.page(ScanOptions::prefix("z"), first.next_cursor.as_deref());
        assert_eq!(foreign.unwrap_err().code(), Some(Code::InvalidCursor));
        assert_eq!(
            [first, second, last].map(|page| keys(page.entries)),
            expected
        );
    }
}

#[test]
fn a_partial_tuple_selects_the_texts_that_begin_with_it() {
    let Setup { db, .. } = &Setup::with_keys("");
    for name in ["Ada", "Al", "Al\0", "Alice", "Am"] {
        db.put(pack(("users", name, 1)), "").unwrap();
    }
    let prefix = pack_partial(("users", "Al")).unwrap();
    assert_eq!(db.count(ScanOptions::prefix(prefix)).unwrap(), 3);
    let error = pack_partial(("users", 1)).unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Usage));
}

#[test]
fn a_range_of_any_length_has_a_watch_token() {
    for letters in ["", "abc"] {
        let Setup { db, .. } = &Setup::with_keys(letters);
        let mut range = db.range(paged());
        assert_eq!(keys(range.by_ref().map(Result::unwrap)), letters);
        let written = db.put("z", "1").unwrap();
        let token = range.watch_token().unwrap();
        let mut watch = db.watch(Default::default()).resume(token);
        assert_eq!(watch.next().unwrap().unwrap().version, written.version);
    }
}
