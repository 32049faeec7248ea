//! Address book: candidate addresses for each peer.
//!
//! The membership holds one address per node, which is stale once the node has moved. Addresses that the node announces
//! or that other nodes report are therefore tried too. The handshake verifies the peer's identity (see
//! [`crate::handshake`]), so a wrong address only costs a connection attempt.

use std::collections::BTreeMap;

use firn_replica::NodeId;
use parking_lot::Mutex;

/// Maximum number of addresses kept per node.
const MAX_ADDRESSES: usize = 6;

/// A candidate address of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerAddress {
    /// Host and port.
    pub(crate) address: String,
    /// Whether the address is, or once was, in the membership.
    pub(crate) in_membership: bool,
    /// Insertion number. A higher number means that the address was learned later.
    pub(crate) order: u64,
}

/// The last insertion number, and each node's addresses in the order in which they are tried.
#[derive(Debug, Default)]
pub(crate) struct AddressBook(Mutex<(u64, BTreeMap<NodeId, Vec<PeerAddress>>)>);

impl AddressBook {
    /// Records an address and returns its insertion number. A new address is tried first.
    fn insert(&self, node: NodeId, address: &str, in_membership: bool) -> u64 {
        let (count, entries) = &mut *self.0.lock();
        let entries = entries.entry(node).or_default();
        if let Some(existing) = entries.iter_mut().find(|entry| entry.address == address) {
            existing.in_membership |= in_membership;
            return existing.order;
        }
        *count += 1;
        let entry = PeerAddress {
            address: address.to_owned(),
            in_membership,
            order: *count,
        };
        entries.insert(0, entry);
        entries.truncate(MAX_ADDRESSES);
        *count
    }

    /// Records an address from the membership and returns its insertion number.
    pub(crate) fn add_from_membership(&self, node: NodeId, address: &str) -> u64 {
        self.insert(node, address, true)
    }

    /// Records an unconfirmed address from discovery.
    pub(crate) fn add_discovered(&self, node: NodeId, address: &str) {
        self.insert(node, address, false);
    }

    /// Returns the address to try after `failures` consecutive failures (round robin).
    pub(crate) fn pick(&self, node: NodeId, failures: usize) -> Option<PeerAddress> {
        let entries = self.0.lock();
        let entries = entries.1.get(&node).filter(|entries| !entries.is_empty())?;
        entries.get(failures % entries.len()).cloned()
    }

    /// Moves an address to the front after a successful connection.
    pub(crate) fn move_to_front(&self, node: NodeId, address: &str) {
        let entries = &mut self.0.lock().1;
        if let Some(entries) = entries.get_mut(&node)
            && let Some(at) = entries.iter().position(|entry| entry.address == address)
        {
            entries[..=at].rotate_right(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_addresses_of_a_node_are_tried_in_turn() {
        let entries = AddressBook::default();
        assert_eq!(entries.pick(2, 0), None);
        let old = entries.add_from_membership(2, "a:1");
        entries.add_discovered(2, "b:1");
        let at = |failures| entries.pick(2, failures).unwrap().address;
        assert_eq!([at(0), at(1), at(2)], ["b:1", "a:1", "b:1"]);
        entries.move_to_front(2, "a:1");
        assert_eq!([at(0), at(1)], ["a:1", "b:1"]);
        assert!(!entries.pick(2, 1).unwrap().in_membership);
        assert!(entries.add_from_membership(2, "b:1") > old);
        assert!(entries.pick(2, 1).unwrap().in_membership);
        assert_eq!(
            entries.add_from_membership(2, "a:1"),
            old,
            "the address is already known"
        );
        for port in 0..20 {
            entries.add_discovered(2, &format!("c:{port}"));
        }
        assert_eq!(entries.pick(2, 0).unwrap().address, "c:19");
        assert_eq!(entries.pick(2, MAX_ADDRESSES), entries.pick(2, 0));
    }
}
