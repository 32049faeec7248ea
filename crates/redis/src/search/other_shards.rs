//! Applies the backpressure of indexes to range moves and to writes that arrive from other shards.

use std::sync::Arc;
use std::time::Duration;

use firn_common::{BoxFuture, Span};
use firn_kv::indexes::{IndexCredit, Indexes};

use crate::state::Redis;

/// The longest wait that a write from another shard can afford. Its transaction may hold locks in other shards
/// meanwhile.
const TIME_TO_SPARE: Duration = Duration::from_secs(2);

impl Indexes for Redis {
    fn cover_any(&self, mut keys: &mut dyn Iterator<Item = (&str, &[u8])>) -> bool {
        self.index_pace.is_on()
            && (&mut keys).any(|(namespace, key)| self.is_indexed(namespace, key))
    }

    fn overlap(&self, namespace: &str, span: &Span) -> bool {
        if !self.index_pace.is_on() {
            return false;
        }
        let definitions = Arc::clone(&self.indexes.lock());
        let indexes = definitions
            .all
            .iter()
            .filter(|index| index.namespace == namespace);
        indexes
            .flat_map(|index| index.spans())
            .any(|covered| covered.overlaps(span))
    }

    fn admit(&self, bytes: usize, request_timeout: Duration) -> BoxFuture<'_, IndexCredit<'_>> {
        let max_wait = TIME_TO_SPARE.min(request_timeout / 2);
        Box::pin(async move {
            let admission = self
                .index_pace
                .admit(bytes, &[], Some(max_wait), &self.kv.backlog);
            Box::new(admission.await) as IndexCredit<'_>
        })
    }

    fn wait_to_move(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.index_pace.wait_to_move())
    }
}
