//! The owner's side of a pin that is kept for the pages of a range. Unlike in other pins, nothing expires in it.

use std::sync::Arc;
use std::time::Duration;

use firn_common::{Span, wire_struct};
use firn_engine::{ScanOptions, SeqNo};
use firn_replica::shard::operations::deleted_span;
use firn_replica::shard::{ShardView, TxnId};
use firn_store::backend::{Consistency, find_namespace, read_error};
use firn_store::error::{Error, RETRY_LATER_MS, Result};
use firn_store::line::Class;
use firn_store::store::overdue::ReadTime;

use crate::members::list::ShardInfo;
use crate::rpc::message::{Serve, call, kind};
use crate::scan::Scanner;
use crate::scan::mark::MAX_PINS;
use crate::scan::pins::Pin;
use crate::scan::read::{Portion, ReadCall};

/// The most keys of a range that are checked for overdue expiry. A longer range is assumed to have an overdue key,
/// which only costs an empty write.
const MAX_PROBED_KEYS: usize = 2_048;
/// A node that has more pins than this refuses to keep one for later pages, so that ordinary scans can still get pins.
const MAX_KEPT_PINS: usize = MAX_PINS / 4 * 3;

impl Scanner {
    /// Passes the read barrier, and lets the overdue keys of a span expire, so that a later snapshot has none.
    pub(super) async fn expire_span(
        &self,
        name: &str,
        span: &Span,
        level: Consistency,
        max_wait: Duration,
    ) -> Result<()> {
        self.store.backend.scan_barrier(level).await?;
        let time = self.store.read_time(level);
        if time == ReadTime::EXEMPT || span.is_empty() {
            return Ok(());
        }
        let db = self.store.engine().clone();
        let Some(namespace) = find_namespace(&db, name)? else {
            return Ok(());
        };
        if !db.may_expire_by(namespace.id(), time.0) {
            return Ok(());
        }
        let options = ScanOptions {
            keys_only: true,
            ..span.scan_options()
        };
        let may_have_overdue_key =
            self.store
                .pool()
                .read(Class::named("overdue keys"), move || {
                    let mut scan = db.scan(&namespace, options.clone()).map_err(read_error)?;
                    for _ in 0..MAX_PROBED_KEYS {
                        if !scan.next().map_err(read_error)? {
                            return Ok(false);
                        }
                        if time.is_past(scan.expires_at_ms()) {
                            break;
                        }
                    }
                    Ok(true)
                });
        if may_have_overdue_key.await? {
            self.store.wait_for_expiry(time, max_wait).await?;
        }
        Ok(())
    }
}

call! {
    /// Lets the overdue keys of a span expire, before the shard is marked.
    pub(crate) struct ExpireCall {
        pub(super) namespace: String,
        pub(super) span: Span,
    }
    kind: kind::EXPIRE,
    reply: (),
    is_repeatable: true,
}

impl Serve for ExpireCall {
    type Server = Scanner;

    async fn serve(self, scanner: &Arc<Scanner>) -> Result<Self::Reply> {
        let level = Consistency::Linearizable;
        let max_wait = scanner.members.request_timeout();
        scanner
            .expire_span(&self.namespace, &self.span, level, max_wait)
            .await
    }
}

call! {
    /// Announces that a pin will be kept, and asks for its position in the shard's changefeed.
    pub(crate) struct KeepCall {
        pub(super) pin: u64,
        pub(super) namespace: String,
        pub(super) span: Span,
        /// The transactions whose intents count as written.
        pub(super) committed: Vec<TxnId>,
    }
    kind: kind::KEEP,
    reply: PinPosition,
    is_repeatable: true,
    is_served_while_stopping: true,
}

/// Where a pin is in its shard's changefeed.
#[derive(Debug)]
pub(crate) struct PinPosition {
    /// The last version in the pin.
    pub(crate) version: SeqNo,
    /// The version of the pin's copy of the catalog.
    pub(crate) catalog: u64,
    /// The transactions whose writes the pages show, although they enter the changefeed later.
    pub(crate) included: Vec<TxnId>,
    /// The shards of the store, as of the pin or later. Only shard 0 lists them.
    pub(crate) shards: Vec<ShardInfo>,
}
wire_struct!(PinPosition {
    version,
    catalog,
    included,
    shards
});

impl KeepCall {
    /// Whether a transaction has an intent in the pin that writes a key of the span.
    fn is_written_by(&self, pin: &Pin, id: TxnId) -> bool {
        let Some(namespace) = pin.namespaces.get(&self.namespace) else {
            return false;
        };
        let Some(intent) = pin.view.state.intents.get(&id) else {
            return false;
        };
        let mut operations = intent
            .operations()
            .filter(|op| op.namespace == namespace.id());
        operations.any(|op| match deleted_span(&op) {
            Some(deleted) => deleted.overlaps(&self.span),
            None => self.span.contains(op.key),
        })
    }
}

impl Serve for KeepCall {
    type Server = Scanner;

    async fn serve(self, scanner: &Arc<Scanner>) -> Result<Self::Reply> {
        if scanner.pins.slots.lock().len() > MAX_KEPT_PINS {
            let detail = format!(
                "a shard keeps at most {MAX_KEPT_PINS} snapshots; release those that are not needed, or try again later"
            );
            return Err(Error::overloaded(detail, RETRY_LATER_MS));
        }
        let pin = scanner.with_pin(self.pin, |slot| {
            slot.is_kept = true;
            Arc::clone(&slot.pin)
        })?;
        let mut shards = Vec::new();
        if pin.view.state.is_catalog_shard() {
            // Fail if shard 0 has already dropped the namespace. A watch learns of a drop from shard 0's changefeed, so
            // a watch that continues from this pin would miss it.
            pin.namespace(&self.namespace)?;
            shards = scanner.members.shard_list()?;
        }
        let committed = self.committed.iter().copied();
        Ok(PinPosition {
            version: pin.view.snapshot.seqno(),
            catalog: pin.view.state.catalog.number,
            included: committed
                .filter(|id| self.is_written_by(&pin, *id))
                .collect(),
            shards,
        })
    }
}

call! {
    /// Reads from a pin as of the time at which it was taken.
    pub(crate) struct ReadKeptCall {
        pub(super) read: ReadCall,
    }
    kind: kind::READ_KEPT,
    reply: Vec<Portion>,
    is_repeatable: true,
    is_served_while_stopping: true,
}

impl Serve for ReadKeptCall {
    type Server = Scanner;

    async fn serve(self, scanner: &Arc<Scanner>) -> Result<Self::Reply> {
        let read = self.read;
        let pin = scanner.with_pin(read.pin, |slot| Pin {
            view: ShardView {
                db: slot.pin.view.db.clone(),
                snapshot: slot.pin.view.snapshot.clone(),
                state: Arc::clone(&slot.pin.view.state),
            },
            namespaces: slot.pin.namespaces.clone(),
            time: ReadTime::EXEMPT,
            fixed_time: Some(Arc::clone(&slot.time)),
        })?;
        scanner
            .read_pin(Arc::new(pin), read.committed, read.selection)
            .await
    }
}
