//! The subscribers of one channel or pattern.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::clients::Client;

/// At least one client. Most channels have only one, which needs no allocation.
#[derive(Debug)]
pub(crate) struct Subscribers {
    first: Arc<Client>,
    #[allow(
        clippy::box_collection,
        reason = "an empty map is three times as large as a pointer"
    )]
    others: Option<Box<BTreeMap<u64, Arc<Client>>>>,
}

impl Subscribers {
    pub(super) fn new(first: Arc<Client>) -> Self {
        Self {
            first,
            others: None,
        }
    }

    /// Adds a client that is not a subscriber yet.
    pub(super) fn insert(&mut self, client: Arc<Client>) {
        self.others
            .get_or_insert_default()
            .insert(client.id, client);
    }

    /// Removes a subscriber. Returns `false`, and changes nothing, if it is the only one.
    pub(super) fn remove_unless_last(&mut self, id: u64) -> bool {
        let Some(others) = &mut self.others else {
            return false;
        };
        if self.first.id != id {
            others.remove(&id);
        } else if let Some((_, next)) = others.pop_first() {
            self.first = next;
        }
        if others.is_empty() {
            self.others = None;
        }
        true
    }

    pub(super) fn len(&self) -> usize {
        1 + self.others.as_ref().map_or(0, |others| others.len())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Client> {
        let others = self.others.iter().flat_map(|others| others.values());
        std::iter::once(&self.first).chain(others).map(Arc::as_ref)
    }
}
