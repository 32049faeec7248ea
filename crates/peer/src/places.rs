//! Address book: candidate addresses for each peer.
//!
//! The membership holds one address per node, which is stale once the node has moved. Addresses that the node announces
//! or that other nodes report are therefore tried too. The handshake verifies the peer's identity (see
//! [`crate::hello`]), so a wrong address only costs a connection attempt.

use std::collections::BTreeMap;

use firn_replica::NodeId;
use parking_lot::Mutex;

/// Maximum number of addresses kept per node.
const MAX_ADDRESSES: usize = 6;

/// A candidate address of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    /// Host and port.
    pub(crate) address: String,
    /// Whether the address is, or once was, in the membership.
    pub(crate) is_official: bool,
    /// Insertion number. A higher number means that the address was learned later.
    pub(crate) order: u64,
}

/// The last insertion number, and each node's addresses in the order in which they are tried.
#[derive(Debug, Default)]
pub(crate) struct Places(Mutex<(u64, BTreeMap<NodeId, Vec<Place>>)>);

impl Places {
    /// Records an address and returns its insertion number. A new address is tried first.
    fn insert(&self, node: NodeId, address: &str, is_official: bool) -> u64 {
        let (count, places) = &mut *self.0.lock();
        let places = places.entry(node).or_default();
        if let Some(known) = places.iter_mut().find(|place| place.address == address) {
            known.is_official |= is_official;
            return known.order;
        }
        *count += 1;
        let place = Place {
            address: address.to_owned(),
            is_official,
            order: *count,
        };
        places.insert(0, place);
        places.truncate(MAX_ADDRESSES);
        *count
    }

    /// Records an address from the membership and returns its insertion number.
    pub(crate) fn official(&self, node: NodeId, address: &str) -> u64 {
        self.insert(node, address, true)
    }

    /// Records an unconfirmed address from discovery.
    pub(crate) fn learn(&self, node: NodeId, address: &str) {
        self.insert(node, address, false);
    }

    /// Returns the address to try after `failures` consecutive failures (round robin).
    pub(crate) fn pick(&self, node: NodeId, failures: usize) -> Option<Place> {
        let places = self.0.lock();
        let places = places.1.get(&node).filter(|places| !places.is_empty())?;
        places.get(failures % places.len()).cloned()
    }

    /// Moves an address to the front after a successful connection.
    pub(crate) fn found(&self, node: NodeId, address: &str) {
        let places = &mut self.0.lock().1;
        if let Some(places) = places.get_mut(&node)
            && let Some(at) = places.iter().position(|place| place.address == address)
        {
            places[..=at].rotate_right(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_addresses_of_a_node_are_tried_in_turn() {
        let places = Places::default();
        assert_eq!(places.pick(2, 0), None);
        let old = places.official(2, "a:1");
        places.learn(2, "b:1");
        let at = |failures| places.pick(2, failures).unwrap().address;
        assert_eq!([at(0), at(1), at(2)], ["b:1", "a:1", "b:1"]);
        places.found(2, "a:1");
        assert_eq!([at(0), at(1)], ["a:1", "b:1"]);
        assert!(!places.pick(2, 1).unwrap().is_official);
        assert!(places.official(2, "b:1") > old);
        assert!(places.pick(2, 1).unwrap().is_official);
        assert_eq!(places.official(2, "a:1"), old, "it is no news");
        for port in 0..20 {
            places.learn(2, &format!("c:{port}"));
        }
        assert_eq!(places.pick(2, 0).unwrap().address, "c:19");
        assert_eq!(places.pick(2, MAX_ADDRESSES), places.pick(2, 0));
    }
}
