//! Model-checks the interleavings of readers and writers on a tiny tree, up to a preemption bound. Run with `cargo
//! xtask loom`.
//!
//! Leaves hold two keys, so one insert causes a split. Replaced nodes are recycled without delay, so the next split
//! reuses one. In addition to the assertions, the model fails if a reader reaches a node or entry without a
//! happens-before relation to its write.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests")]

use std::sync::Arc;

use super::btree::Tree;
use super::btree::cursor::Cursor;
use crate::base::key::{Kind, SeqNo};

type Tiny = Tree<2, 4>;

fn model(run: impl Fn() + Send + Sync + 'static) {
    let mut builder = loom::model::Builder::new();
    // Raise the limit: a descent makes a dozen atomic loads, and loom counts each as a branch.
    builder.max_branches = 10_000;
    builder.preemption_bound = builder.preemption_bound.or(Some(2));
    builder.check(run);
}

fn value(key: &str, seqno: u64) -> Vec<u8> {
    format!("{key}@{seqno}").into_bytes()
}

fn insert(tree: &Tiny, key: &str, seqno: u64) {
    let value = value(key, seqno);
    tree.insert(key.as_bytes(), SeqNo(seqno), Kind::Put, [&value, b""]);
}

fn filled(keys: &[&str]) -> Arc<Tiny> {
    let tree = Arc::new(Tiny::new(None));
    for key in keys {
        insert(&tree, key, 1);
    }
    tree
}

/// Reads the newest version of a key at or below `snapshot`, and checks that the entry is fully written.
fn get(tree: &Tiny, key: &str, snapshot: u64) -> Option<u64> {
    let entry = tree.head(key.as_bytes())?.visible(SeqNo(snapshot))?;
    assert_eq!(entry.key(), key.as_bytes());
    assert_eq!(entry.value(), value(key, entry.seqno().0));
    Some(entry.seqno().0)
}

/// Like `get`, for the newest versions of several keys in one batched lookup.
fn get_many<const N: usize>(tree: &Tiny, keys: [&str; N]) -> [Option<u64>; N] {
    let mut seen = [None; N];
    tree.heads(&keys.map(str::as_bytes), &mut Vec::new(), |at, head| {
        seen[at] = head.map(|entry| {
            assert_eq!(entry.key(), keys[at].as_bytes());
            assert_eq!(entry.value(), value(keys[at], entry.seqno().0));
            entry.seqno().0
        });
    });
    seen
}

/// Scans the tree and returns all versions in ascending order. Checks that entries are fully written and unique.
fn walk(tree: &Arc<Tiny>, forward: bool) -> Vec<(String, u64)> {
    let mut cursor = Cursor::new(Arc::clone(tree));
    if forward {
        cursor.seek_to_first()
    } else {
        cursor.seek_to_last()
    }
    let mut seen = Vec::new();
    while let Some(entry) = cursor.entry() {
        let key = String::from_utf8(entry.key().to_vec()).unwrap();
        assert_eq!(entry.value(), value(&key, entry.seqno().0));
        seen.push((key, entry.seqno().0));
        if forward {
            cursor.next()
        } else {
            cursor.prev()
        }
    }
    if !forward {
        seen.reverse();
    }
    let order = |(key, seqno): &(String, u64)| (key.clone(), std::cmp::Reverse(*seqno));
    assert!(seen.is_sorted_by(|a, b| order(a) < order(b)), "{seen:?}");
    seen
}

fn has(seen: &[(String, u64)], keys: &[&str]) {
    for key in keys {
        assert!(seen.iter().any(|(k, _)| k == key), "{key} in {seen:?}");
    }
}

/// Runs `reader` concurrently with one writer that inserts `new` into a tree of `old`, then checks the tree.
fn during_inserts(
    old: &'static [&'static str],
    new: &'static [&'static str],
    reader: impl Fn(&Arc<Tiny>) + Send + Sync + 'static,
) {
    model(move || {
        let tree = filled(old);
        let writer = {
            let tree = Arc::clone(&tree);
            loom::thread::spawn(move || new.iter().for_each(|key| insert(&tree, key, 2)))
        };
        reader(&tree);
        writer.join().unwrap();
        let seen = walk(&tree, true);
        assert_eq!(seen, walk(&tree, false));
        assert_eq!(seen.len(), old.len() + new.len());
    });
}

#[test]
fn first_insert_during_a_get() {
    during_inserts(&[], &["a"], |tree| {
        let first = get(tree, "a", 9);
        assert!(first.is_none() || get(tree, "a", 9) == first);
    });
}

#[test]
fn leaf_insert_during_gets() {
    during_inserts(&["b"], &["a"], |tree| {
        assert_eq!(get(tree, "b", 9), Some(1));
        let first = get(tree, "a", 9);
        assert!(first.is_none() || get(tree, "a", 9) == first);
        assert_eq!(get(tree, "c", 9), None);
    });
}

#[test]
fn leaf_insert_during_scans() {
    during_inserts(&["b"], &["a"], |tree| has(&walk(tree, true), &["b"]));
    during_inserts(&["b"], &["a"], |tree| has(&walk(tree, false), &["b"]));
}

#[test]
fn split_during_gets() {
    during_inserts(&["b", "d"], &["c"], |tree| {
        assert_eq!(get(tree, "b", 9), Some(1));
        assert_eq!(get(tree, "d", 9), Some(1));
    });
}

#[test]
fn split_during_scans() {
    during_inserts(&["b", "d"], &["c"], |tree| {
        has(&walk(tree, true), &["b", "d"])
    });
    during_inserts(&["b", "d"], &["c"], |tree| {
        has(&walk(tree, false), &["b", "d"])
    });
}

/// The second split recycles the leaf that the first one replaced.
#[test]
fn leaf_reuse_during_gets() {
    during_inserts(&["b", "f"], &["d", "e"], |tree| {
        assert_eq!(get(tree, "b", 9), Some(1));
    });
    during_inserts(&["b", "f"], &["d", "e"], |tree| {
        assert_eq!(get(tree, "f", 9), Some(1));
    });
    during_inserts(&["b", "f"], &["d", "e"], |tree| {
        assert!(get(tree, "d", 9).is_none_or(|seqno| seqno == 2));
    });
}

#[test]
fn leaf_reuse_during_a_forward_scan() {
    during_inserts(&["b", "f"], &["d", "e"], |tree| {
        has(&walk(tree, true), &["b", "f"]);
    });
}

#[test]
fn leaf_reuse_during_a_reverse_scan() {
    during_inserts(&["b", "f"], &["d", "e"], |tree| {
        has(&walk(tree, false), &["b", "f"]);
    });
}

/// Two splits below an inner node: the second recycles the node that the first replaced.
#[test]
fn inner_node_reuse_during_gets() {
    // Leaves: b | d h (after a split).
    during_inserts(&["b", "h", "d"], &["f", "g"], |tree| {
        assert_eq!(get(tree, "h", 9), Some(1));
    });
    during_inserts(&["b", "h", "d"], &["f", "g"], |tree| {
        assert_eq!(get(tree, "b", 9), Some(1));
    });
}

#[test]
fn leaf_split_and_reuse_during_a_multi_get() {
    during_inserts(&["b", "f"], &["d", "e"], |tree| {
        let [b, d, f] = get_many(tree, ["b", "d", "f"]);
        assert_eq!((b, f), (Some(1), Some(1)));
        assert!(d.is_none_or(|seqno| seqno == 2));
        // A key that was visible once stays visible.
        assert!(d.is_none() || get(tree, "d", 9) == d);
    });
}

#[test]
fn inner_node_reuse_during_a_multi_get() {
    during_inserts(&["b", "h", "d"], &["f", "g"], |tree| {
        assert_eq!(get_many(tree, ["h", "b"]), [Some(1), Some(1)]);
    });
}

#[test]
fn inner_node_reuse_during_a_forward_scan() {
    during_inserts(&["b", "h", "d"], &["f", "g"], |tree| {
        has(&walk(tree, true), &["b", "d", "h"]);
    });
}

#[test]
fn inner_node_reuse_during_a_reverse_scan() {
    during_inserts(&["b", "h", "d"], &["f", "g"], |tree| {
        has(&walk(tree, false), &["b", "d", "h"]);
    });
}

/// A lookup finds every insert that happened before it, despite later inserts.
#[test]
fn a_reader_sees_inserts_completed_by_another_thread() {
    model(|| {
        let tree = filled(&["b", "f"]);
        let done = Arc::new(loom::sync::atomic::AtomicBool::new(false));
        let writer = {
            let (tree, done) = (Arc::clone(&tree), Arc::clone(&done));
            loom::thread::spawn(move || {
                insert(&tree, "d", 2);
                done.store(true, loom::sync::atomic::Ordering::Release);
                insert(&tree, "e", 3);
            })
        };
        if done.load(loom::sync::atomic::Ordering::Acquire) {
            assert_eq!(get(&tree, "d", 9), Some(2));
        }
        writer.join().unwrap();
    });
}

/// Inserts newer, older and intermediate versions, which replace the list's head or an entry with its twin.
#[test]
fn version_inserts_during_a_get() {
    for late in [[7, 3], [3, 7], [3, 4]] {
        model(move || {
            let tree = Arc::new(Tiny::new(None));
            insert(&tree, "k", 5);
            let writer = {
                let tree = Arc::clone(&tree);
                loom::thread::spawn(move || {
                    late.iter().for_each(|&seqno| insert(&tree, "k", seqno))
                })
            };
            assert_eq!(get(&tree, "k", 5), Some(5));
            assert!(get(&tree, "k", 4).is_none_or(|seqno| late.contains(&seqno)));
            writer.join().unwrap();
            assert_eq!(walk(&tree, true).len(), 3);
        });
    }
}

#[test]
fn version_inserts_during_scans() {
    for forward in [true, false] {
        model(move || {
            let tree = Arc::new(Tiny::new(None));
            insert(&tree, "k", 5);
            let writer = {
                let tree = Arc::clone(&tree);
                loom::thread::spawn(move || {
                    [7, 3].iter().for_each(|&seqno| insert(&tree, "k", seqno))
                })
            };
            let seen = walk(&tree, forward);
            assert!(seen.contains(&("k".into(), 5)), "{seen:?}");
            writer.join().unwrap();
        });
    }
}

#[test]
fn two_writers_and_a_reader() {
    model(|| {
        let tree = filled(&["b", "f"]);
        let writers = ["d", "e"].map(|key| {
            let tree = Arc::clone(&tree);
            loom::thread::spawn(move || {
                insert(&tree, key, 2);
                assert_eq!(get(&tree, key, 9), Some(2));
            })
        });
        assert_eq!(get(&tree, "f", 9), Some(1));
        for writer in writers {
            writer.join().unwrap();
        }
        has(&walk(&tree, true), &["b", "d", "e", "f"]);
        assert_eq!(tree.entry_count(), 4);
    });
}

/// The search ahead may pass through nodes that are being split, replaced and recycled.
#[test]
fn splits_during_a_search_ahead() {
    for new in [&["c"][..], &["c", "a"], &["f", "g"]] {
        model(move || {
            let tree = filled(&["b", "d", "h"]);
            let writer = {
                let tree = Arc::clone(&tree);
                loom::thread::spawn(move || new.iter().for_each(|key| insert(&tree, key, 2)))
            };
            let keys = ["e", "i"];
            let mut positions = [super::Position::UNKNOWN; 2];
            tree.locate(&keys.map(str::as_bytes), |index, position| {
                positions[index] = position;
            });
            for (key, position) in keys.iter().zip(&positions) {
                let value = value(key, 3);
                let mut inserter = tree.inserter();
                inserter.insert(position, key.as_bytes(), SeqNo(3), Kind::Put, [&value, b""]);
            }
            writer.join().unwrap();
            assert_eq!(walk(&tree, true).len(), 5 + new.len());
            assert_eq!(keys.map(|key| get(&tree, key, 9)), [Some(3); 2]);
        });
    }
}
