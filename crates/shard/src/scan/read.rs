//! The owner's side of reading ranges: from a pin, or from its current state if it can answer alone.

use std::sync::Arc;

use firn_common::wire::{Reader, Wire};
use firn_common::{Span, wire_struct};
use firn_engine::ScanOptions;
use firn_io::lead::Lead;
use firn_kv::chunk::{Demand, EntryChunk};
use firn_kv::object::part::NextPart;
use firn_kv::storage::segments::is_segmented;
use firn_kv::storage::type_name;
use firn_kv::view::collections::{Detail, TypedValues};
use firn_replica::shard::TxnId;
use firn_store::access::Caller;
use firn_store::backend::Consistency;
use firn_store::error::{Error, Result};
use firn_store::range::{EntryRef, RangeIter, successor};
use firn_store::store::read::CollectionSnapshot;

use crate::rpc::message::{Serve, call, kind};
use crate::scan::Scanner;
use crate::scan::overdue::Deadlines;
use crate::scan::overlay::{Overlay, WrittenValues};
use crate::scan::permits::ReadPermit;
use crate::scan::pins::Pin;

/// A reply ends with the entry that brings it to this size.
pub(super) const REPLY_BYTES: usize = 1 << 20;

/// Who reads a range. That decides who removes overdue keys, whose expiry time has passed. A client gets expiry times
/// of the wall clock, and a transaction gets them as they are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanReader {
    /// A client's range request. If it gets a local snapshot, the caller must remove overdue keys itself.
    Client,
    /// A transaction. It never gets a local snapshot, only fetched entries, from which overdue keys are removed.
    Transaction,
    /// A transaction that holds expiry back. It gets overdue keys too.
    ExpiryHolder,
}

/// What to read. It is the last item of its message.
#[derive(Clone, Debug)]
pub struct Selection {
    pub(super) namespace: String,
    /// Spans that the shard owns, in the order of the scan. None is empty.
    pub(super) spans: Vec<Span>,
    pub(super) reverse: bool,
    pub(super) detail: Detail,
    pub(super) demand: Demand,
    /// With [`Detail::Parts`], where to continue the first key.
    pub(super) next_part: Option<NextPart>,
    pub(super) reader: ScanReader,
}

/// The last two fields are sent only where they matter, so that all other requests are encoded as in earlier releases.
impl Wire for Selection {
    fn put(&self, out: &mut Vec<u8>) {
        self.namespace.put(out);
        self.spans.put(out);
        self.reverse.put(out);
        self.detail.put(out);
        self.demand.put(out);
        if self.detail == Detail::Parts {
            self.next_part.put(out);
        }
        if self.reader != ScanReader::Client {
            let holds_expiry = self.reader == ScanReader::ExpiryHolder;
            holds_expiry.put(out);
        }
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        let mut selection = Self {
            namespace: Wire::get(r)?,
            spans: Wire::get(r)?,
            reverse: Wire::get(r)?,
            detail: Wire::get(r)?,
            demand: Wire::get(r)?,
            next_part: None,
            reader: ScanReader::Client,
        };
        if selection.detail == Detail::Parts {
            selection.next_part = Wire::get(r)?;
        }
        if !r.is_empty() {
            let holds_expiry = bool::get(r)?;
            selection.reader = if holds_expiry {
                ScanReader::ExpiryHolder
            } else {
                ScanReader::Transaction
            };
        }
        Some(selection)
    }
}

/// The first entries of a span. A reply has one portion for each span that it has reached. Only the last portion may be
/// incomplete.
#[derive(Debug)]
pub struct Portion {
    pub(super) chunk: EntryChunk,
    /// The part of the span that was not read.
    pub(super) rest: Option<Span>,
}
wire_struct!(Portion { chunk, rest });

impl Portion {
    /// Whether this portion was cut short because its read had no permit.
    pub(super) fn needs_permit(&self, permit: &ReadPermit, demand: Demand) -> bool {
        self.rest.is_some() && permit.has_limited(&self.chunk, demand)
    }

    fn remove(&mut self, keys: &Deadlines) -> Result<()> {
        let all = std::mem::take(&mut self.chunk);
        let mut offset = 0;
        while let Some(entry) = all.read(&mut offset)? {
            if !keys.contains_key(entry.key) {
                self.chunk.push(entry);
            }
        }
        Ok(())
    }
}

/// What is left of a span once a scan has read `entry`. If the entry is a part of a collection and more parts follow,
/// the rest includes its key.
pub(super) fn rest_after(entry: &EntryRef<'_>, span: &Span, reverse: bool) -> Option<Span> {
    let has_more_parts = NextPart::after(entry).is_some();
    let after = successor(entry.key);
    let rest = match (reverse, has_more_parts) {
        (false, false) => Span::new(&after, span.end.as_deref()),
        (false, true) => Span::new(entry.key, span.end.as_deref()),
        (true, false) => Span::new(&span.start, Some(entry.key)),
        (true, true) => Span::new(&span.start, Some(&after)),
    };
    Some(rest).filter(|rest| !rest.is_empty())
}

call! {
    /// Reads from a pin. It is sent to the pin's node.
    pub(crate) struct ReadCall {
        pub(super) pin: u64,
        /// The transactions whose intents count as written.
        pub(super) committed: Vec<TxnId>,
        pub(super) selection: Selection,
    }
    kind: kind::READ,
    reply: Vec<Portion>,
    is_repeatable: true,
    is_served_while_stopping: true,
}

impl Serve for ReadCall {
    type Server = Scanner;

    async fn serve(self, scanner: &Arc<Scanner>) -> Result<Self::Reply> {
        let pin = scanner.with_pin(self.pin, |slot| {
            // Reads that shared a round of marks share its pins. Another read may have marked this pin as kept, but a
            // shutdown must wait for this one.
            slot.is_kept = false;
            Arc::clone(&slot.pin)
        })?;
        scanner.read_pin(pin, self.committed, self.selection).await
    }
}

call! {
    /// Begins to read one span from the shard's current state.
    pub(crate) struct ReadAloneCall {
        pub(super) consistency: Consistency,
        pub(super) selection: Selection,
    }
    kind: kind::READ_ALONE,
    // The first entries, and the pin that has the rest if that is needed. `None` if the read meets an intent.
    reply: Option<(Portion, Option<u64>)>,
    is_repeatable: true,
}

impl Serve for ReadAloneCall {
    type Server = Scanner;

    async fn serve(self, scanner: &Arc<Scanner>) -> Result<Self::Reply> {
        let Selection {
            namespace,
            spans,
            reverse,
            demand,
            ..
        } = self.selection.clone();
        let Ok([span]) = <[Span; 1]>::try_from(spans) else {
            return Err(Error::invalid("a read of one shard has one span"));
        };
        let pin = Arc::new(
            scanner
                .pin_span(&namespace, &span, self.consistency)
                .await?,
        );
        let read = scanner.read_pin(Arc::clone(&pin), Vec::new(), self.selection);
        let portion = read.await?.pop().ok_or_else(Error::wrong_shard)?;
        let is_met = demand.after(&portion.chunk).is_met();
        // Intents beyond the end of a full page do not matter.
        let needed = match (portion.rest.clone().filter(|_| is_met), reverse) {
            (None, _) => span,
            (Some(rest), false) => Span::new(&span.start, Some(&rest.start)),
            (Some(rest), true) => Span::new(&rest.end.unwrap_or_default(), span.end.as_deref()),
        };
        if pin.meets_intent(&namespace, &needed, self.consistency)? {
            return Ok(None);
        }
        let kept = (portion.rest.is_some() && !is_met).then(|| scanner.keep_pin(pin, None));
        Ok(Some((portion, kept.transpose()?)))
    }
}

impl Pin {
    /// Whether a read of a span meets an intent, and so must find out whether that intent is committed.
    pub(super) fn meets_intent(&self, name: &str, span: &Span, level: Consistency) -> Result<bool> {
        let mut intents = self.view.state.intents_in(self.namespace(name)?.id(), span);
        Ok(level != Consistency::Stale && intents.next().is_some())
    }

    /// The data of a namespace and of its collections.
    pub(super) fn snapshot_of(&self, name: &str) -> Result<CollectionSnapshot> {
        let snapshot = self.view.snapshot.clone();
        let namespace = self.namespace(name)?.clone();
        let mut snapshot = CollectionSnapshot::new(&self.view.db, snapshot, namespace)?;
        if let Some(time) = &self.fixed_time {
            snapshot.fix_field_time(time);
        }
        Ok(snapshot)
    }
}

impl Scanner {
    /// Passes the read barrier, and takes a snapshot in which this shard owns a span.
    ///
    /// # Errors
    /// `wrong_shard` if it does not.
    pub(super) async fn pin_span(
        &self,
        name: &str,
        span: &Span,
        level: Consistency,
    ) -> Result<Pin> {
        self.store.backend.scan_barrier(level).await?;
        let pin = self.pin(&[name.to_owned()], level)?;
        if pin
            .view
            .state
            .ranges(pin.namespace(name)?.id())
            .covers(span)
        {
            Ok(pin)
        } else {
            Err(Error::wrong_shard())
        }
    }

    pub(super) async fn read_pin(
        self: &Arc<Self>,
        pin: Arc<Pin>,
        committed: Vec<TxnId>,
        selection: Selection,
    ) -> Result<Vec<Portion>> {
        let scanner = Arc::clone(self);
        let read = self.store.pool().read(selection.demand.class(), move || {
            let mut overdue = Deadlines::new();
            let portions = scanner.read_spans(&pin, &committed, &selection, &mut overdue)?;
            Ok((
                portions,
                overdue,
                Arc::clone(&pin),
                selection.namespace.clone(),
            ))
        });
        let (mut portions, overdue, pin, namespace) = read
            .await
            .map_err(|error| self.store.explain_closed(error))?;
        if !overdue.is_empty() {
            self.store
                .wait_for_expiry(pin.time, self.members.request_timeout())
                .await?;
            let lapsed = self.lapsed_keys(&pin, &namespace, overdue).await?;
            for portion in &mut portions {
                portion.remove(&lapsed)?;
            }
        }
        Ok(portions)
    }

    fn read_spans(
        &self,
        pin: &Pin,
        committed: &[TxnId],
        selection: &Selection,
        overdue: &mut Deadlines,
    ) -> Result<Vec<Portion>> {
        let reverse = selection.reverse;
        let detail = selection.detail;
        let keys_only = matches!(detail, Detail::Keys | Detail::Types);
        let namespace = pin.namespace(&selection.namespace)?;
        let frozen = pin.fixed_time.as_ref().map(|time| time.freeze());
        let now_ms = match &frozen {
            Some(frozen) => frozen.time_ms(),
            None => self.members.shard_node()?.applied_time_ms(),
        };
        let overlay = Overlay::new(&pin.view.state, committed, namespace.id(), now_ms);
        let mut written = WrittenValues::new(self, pin, &selection.namespace, committed);
        // The reader's node has checked the permissions.
        let caller = &Caller::UNRESTRICTED;
        let scoped = self.store.scope_namespace(caller, namespace.clone());
        let snapshot = pin.snapshot_of(&selection.namespace)?;
        let mut typed = TypedValues::new(&self.kv, caller, &scoped, snapshot, selection.detail);
        let mut portions = Vec::new();
        let lead = match selection.reader {
            ScanReader::Client => self.store.lead(),
            ScanReader::Transaction | ScanReader::ExpiryHolder => Lead::default(),
        };
        let mut demand = selection.demand;
        let mut room = REPLY_BYTES;
        for span in selection.spans.iter().take_while(|span| !span.is_empty()) {
            let writes = Some(overlay.writes_in(span));
            let mut iter = RangeIter::from_pending_writes(writes, reverse, keys_only);
            if !overlay.hides_all(span) {
                let options = ScanOptions {
                    reverse,
                    keys_only,
                    ..span.scan_options()
                };
                iter = iter.with(pin.view.snapshot.scan(namespace, options)?);
                iter.read_ahead(demand.entries_to_read_ahead());
            }
            let mut chunk = EntryChunk::default();
            while let Some(entry) = iter.next()? {
                let mut dumped = Vec::new();
                if overlay.hides(entry.key) {
                    continue;
                }
                let from = (selection.next_part.as_ref()).filter(|next| next.key == entry.key);
                let metadata = entry.is_typed.then(|| overlay.get(entry.key)??.value);
                let entry = match (metadata.flatten(), detail) {
                    (Some(metadata), Detail::Types) => {
                        let is_typed = !is_segmented(metadata, true);
                        let kind = is_typed.then(|| type_name(metadata, true));
                        EntryRef {
                            is_typed,
                            kind,
                            ..entry
                        }
                    }
                    (Some(_), Detail::Values | Detail::Parts) => {
                        let kind;
                        (kind, dumped) = if detail == Detail::Parts {
                            written.dumper()?.dump_part(entry.key, from)?
                        } else {
                            written.dumper()?.dump(entry.key)?
                        };
                        EntryRef {
                            value: Some(&dumped),
                            is_typed: kind.is_some(),
                            kind,
                            ..entry
                        }
                    }
                    _ => match typed.resolve(entry, from, &mut dumped)? {
                        Some(entry) => entry,
                        None => continue,
                    },
                };
                if pin.time.is_past(entry.expires_at_ms)
                    && selection.reader != ScanReader::ExpiryHolder
                {
                    overdue.insert(entry.key.to_vec(), entry.expires_at_ms);
                }
                chunk.push(entry.shown_with(lead));
                let has_more_parts = NextPart::after(&entry).is_some();
                let is_full = demand.after(&chunk).is_met() || chunk.encoded_bytes() >= room;
                if has_more_parts || is_full {
                    let rest = rest_after(&entry, span, reverse);
                    portions.push(Portion { chunk, rest });
                    return Ok(portions);
                }
            }
            demand = demand.after(&chunk);
            room -= chunk.encoded_bytes();
            portions.push(Portion { chunk, rest: None });
        }
        Ok(portions)
    }
}
