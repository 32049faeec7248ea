//! Reads over shards that a higher crate evaluates at each owner, such as searches.
//!
//! The reader pins one cut, and sends a call of its own to each pin's node, which answers it from a [`PinnedKeys`].

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use firn_common::{Span, SpanMap, wire_struct};
use firn_engine::{Db, Namespace, Snapshot};
use firn_replica::shard::TxnId;
use firn_store::backend::Consistency;
use firn_store::error::{Error, Result};
use firn_store::line::Class;
use firn_store::pool::WorkKind;
use firn_store::txn::write_set::WriteSet;

use crate::rpc::message::Call;
use crate::scan::Scanner;
use crate::scan::overdue::Deadlines;
use crate::scan::overlay::{Overlay, WrittenValues};
use crate::scan::pins::{Pin, PinHandle};

/// One shard's part of a query.
#[derive(Clone, Debug)]
pub struct QueryScope {
    pin: u64,
    /// The transactions whose intents count as written.
    committed: Vec<TxnId>,
    /// The keys for which this shard answers.
    spans: Vec<Span>,
}
wire_struct!(QueryScope {
    pin,
    committed,
    spans
});

/// A shard that holds a pin for a query, until this is dropped.
#[derive(Debug)]
pub struct PinnedOwner {
    handle: Arc<PinHandle>,
    /// The scope that a call to this shard must include.
    pub scope: QueryScope,
}

/// The state of one namespace in a pin.
#[derive(Debug)]
pub struct PinnedKeys<'a> {
    /// The database.
    pub db: &'a Db,
    /// The pinned snapshot of the database.
    pub snapshot: &'a Snapshot,
    /// The namespace.
    pub namespace: &'a Namespace,
    /// The keys that the query must skip in the snapshot: those outside its scope, and those that committed intents
    /// overwrite or delete.
    pub excluded: SpanMap<()>,
    /// The keys to which committed intents give a typed value.
    pub intent_keys: BTreeSet<Vec<u8>>,
    /// The writes of the committed intents. `None` if `intent_keys` is empty.
    pub intent_writes: Option<WriteSet>,
}

/// Receives each expiring key that a query reads, with its deadline in Unix milliseconds.
pub type OnDeadline<'a> = &'a dyn Fn(&[u8], u64);

/// A query, as its shard has received it.
pub trait Query: Send + Sync + 'static {
    /// Its result in one shard.
    type Answer: Send;

    /// The name of the namespace that it reads.
    fn namespace(&self) -> &str;

    /// This shard's part.
    fn scope(&self) -> &QueryScope;

    /// Evaluates the query on the pinned keys. May block.
    fn run(&self, keys: PinnedKeys<'_>, on_deadline: OnDeadline<'_>) -> Result<Self::Answer>;
}

impl Scanner {
    /// Pins one instant in each shard that owns some of the `wanted` keys.
    ///
    /// # Errors
    /// A shard is unavailable, or keys have moved.
    pub async fn pin_owners(
        self: &Arc<Self>,
        name: &str,
        wanted: &[Span],
        level: Consistency,
        deadline: Duration,
    ) -> Result<Vec<PinnedOwner>> {
        let namespace = self.store.backend.namespace(name)?;
        let state = self.members.shard_state()?;
        let mut shards = BTreeSet::new();
        for span in wanted {
            let owners = self.router.owners_of(&state, &namespace, span)?;
            shards.extend(owners.spans().iter().map(|(_, shard)| *shard));
        }
        let reads_any = |span: &Span| wanted.iter().any(|other| other.overlaps(span));
        let pinned = self
            .pin_shards(name, level, shards, reads_any, deadline)
            .await?;
        let owners = pinned.owners();
        if !wanted.iter().all(|span| owners.covers(span)) {
            return Err(Error::wrong_shard());
        }
        let mut pinned_owners = Vec::new();
        for (shard, handle) in pinned.pins {
            let owned = owners
                .spans()
                .iter()
                .filter(|(span, owner)| *owner == shard && reads_any(span));
            let scope = QueryScope {
                pin: handle.id,
                committed: pinned.committed.clone(),
                spans: owned.map(|(span, _)| span.clone()).collect(),
            };
            if !scope.spans.is_empty() {
                pinned_owners.push(PinnedOwner { handle, scope });
            }
        }
        Ok(pinned_owners)
    }

    /// Sends a call to the node that has an owner's pin.
    ///
    /// # Errors
    /// `no_leader` if the pin is lost.
    pub async fn call_pinned_owner<C: Call>(
        &self,
        owner: &PinnedOwner,
        call: &C,
    ) -> Result<C::Reply> {
        self.call_pin(&owner.handle, call).await
    }

    /// Answers a query from a pin of this node. If it reads overdue keys, they expire and it runs again.
    ///
    /// # Errors
    /// The pin is lost, or the query has failed.
    pub async fn answer_query<Q: Query>(self: &Arc<Self>, query: Q) -> Result<Q::Answer> {
        let pin = self.with_pin(query.scope().pin, |slot| Arc::clone(&slot.pin))?;
        let query = Arc::new(query);
        let run = async || {
            let scanner = Arc::clone(self);
            let pin = Arc::clone(&pin);
            let query = Arc::clone(&query);
            let found = self
                .store
                .queue(WorkKind::Read(Class::named("search")), move || {
                    scanner.run_query(&pin, &*query)
                })
                .await;
            found.map_err(|error| self.store.explain_closed(error))
        };
        let (answer, overdue) = run().await?;
        if overdue.is_empty() {
            return Ok(answer);
        }
        self.expire_in_pin(&pin, query.namespace(), overdue).await?;
        Ok(run().await?.0)
    }

    /// Runs a query on a pin. Returns its answer, and the overdue keys that it has read.
    fn run_query<Q: Query>(&self, pin: &Pin, query: &Q) -> Result<(Q::Answer, Deadlines)> {
        let name = query.namespace();
        let scope = query.scope();
        let namespace = pin.namespace(name)?;
        let now_ms = self.members.shard_node()?.applied_time_ms();
        let overlay = Overlay::new(&pin.view.state, &scope.committed, namespace.id(), now_ms);
        let mut excluded = SpanMap::of(Span::ALL, ());
        let mut keys = BTreeSet::new();
        for span in scope.spans.iter().filter(|span| !span.is_empty()) {
            excluded.remove(span);
            let typed = overlay
                .writes_in(span)
                .filter(|(_, entry)| entry.is_some_and(|it| it.is_typed));
            keys.extend(typed.map(|(key, _)| key.to_vec()));
        }
        overlay.add_replaced(&mut excluded);
        let written = WrittenValues::new(self, pin, name, &scope.committed);
        let writes = (!keys.is_empty()).then(|| written.writes()).transpose()?;
        let overdue = RefCell::new(Deadlines::new());
        let keys = PinnedKeys {
            db: &pin.view.db,
            snapshot: &pin.view.snapshot,
            namespace,
            excluded,
            intent_keys: keys,
            intent_writes: writes,
        };
        let answer = query.run(keys, &|key, at_ms| {
            if pin.time.is_past(Some(at_ms)) {
                overdue.borrow_mut().insert(key.to_vec(), Some(at_ms));
            }
        })?;
        Ok((answer, overdue.take()))
    }
}
