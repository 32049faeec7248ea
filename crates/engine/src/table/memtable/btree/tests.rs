//! Tests of the tree's shape, on which its speed and its paused readers depend.

use super::*;

fn insert<const L: usize, const I: usize>(tree: &Tree<L, I>, key: &str, seqno: u64) {
    tree.insert(key.as_bytes(), SeqNo(seqno), Kind::Put, [&[], &[]]);
}

/// The leaf that a search for `key` reaches from `link`, unless a node was recycled.
fn leaf_below<'t, const L: usize, const I: usize>(
    tree: &'t Tree<L, I>,
    mut link: Link,
    key: &str,
) -> Option<&'t Leaf<L>> {
    while !is_leaf(link) {
        link = tree.child(link, tree.inner(link).find(key.as_bytes()))?;
    }
    tree.leaf_unchanged(link).then(|| tree.leaf(link))
}

#[test]
fn sorted_inserts_leave_windows_that_tell_their_keys_apart() {
    let ascending: Vec<_> = (0..3_000).map(|n| format!("customer:{n:012}")).collect();
    let descending: Vec<_> = ascending.iter().rev().cloned().collect();
    for keys in [ascending, descending] {
        let tree = Tree::<15, 63>::new(None);
        keys.iter().for_each(|key| insert(&tree, key, 1));
        let root = tree.root.load(Ordering::Relaxed);
        // The leaves at the ends are unbounded.
        for key in &keys[15..keys.len() - 15] {
            let leaf = leaf_below(&tree, root, key).unwrap();
            assert!(!leaf.has_equal_windows(), "{key}");
        }
    }
}

#[test]
fn a_reader_that_paused_in_the_last_inner_node_finds_no_smaller_key() {
    let tree = Tree::<3, 4>::new(None);
    let key = |n: u32| format!("customer:{n:04}");
    // All nodes of all three levels are full.
    (0..48).for_each(|n| insert(&tree, &key(10 * n), 1));
    let paused_at = tree.root.load(Ordering::Relaxed);
    // The tree grows to the right, and then its former last leaf splits.
    insert(&tree, &key(480), 1);
    insert(&tree, &key(455), 1);
    let leaf = leaf_below(&tree, paused_at, "z").unwrap();
    let order = leaf.order.load(Ordering::Relaxed);
    assert_eq!(leaf.find(order, b"z").unwrap().rank, order_len(order));
}

#[test]
fn a_position_in_a_full_leaf_holds_until_the_leaf_is_replaced() {
    let tree = Tree::<3, 4>::new(None);
    for key in ["a", "c", "e"] {
        insert(&tree, key, 1);
    }
    let mut position = Position::UNKNOWN;
    tree.locate(&[b"c"], |_, found| position = found);
    assert!(tree.resolve(&position, b"c").is_some());
    insert(&tree, "b", 2);
    insert(&tree, "c", 3);
    assert_eq!(tree.head_at(&position, b"c").unwrap().seqno(), SeqNo(3));
}
