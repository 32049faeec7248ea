//! Pages that lead both ways (*keyset pagination*).
//!
//! The page before another has its entries in the same order as any page. So it takes two scans. A *probe* runs against
//! that order, with the page's limits, and finds its first key. An ordinary scan then reads it from there.
//!
//! For example, a range has the keys 1 to 9, and pages have three. The page 7, 8, 9 was reached with "after 6", so its
//! previous cursor is "up to 6". The probe finds 6, 5, 4 and that there are more. The page is then "from 4", and its
//! own previous cursor is "before 4".

use std::sync::Arc;

use firn_api::cursor::Side;
use firn_common::BoxFuture;
use firn_store::access::Caller;
use firn_store::error::{Error, Result};
use firn_store::range::{EntryRef, end_after};

use crate::range_scan::{RangeQuery, RangeReader, RangeScan, Sink};

/// The sink of a probe.
#[derive(Clone)]
struct Discard;

impl Sink for Discard {
    fn entry(&mut self, _: EntryRef<'_>) -> Result<()> {
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        0
    }
}

/// The scan that begins at the end of a page, and runs towards its start.
fn probe_of(query: &RangeQuery, side: Side, key: Vec<u8>) -> RangeQuery {
    let mut range = query.range.clone();
    match (query.reverse, side == Side::UpTo) {
        (false, true) => range.end = end_after(&key),
        (false, false) => range.end = Some(key),
        (true, true) => range.start = Some(key),
        (true, false) => range.start = end_after(&key).or(Some(key)),
    }
    RangeQuery {
        range,
        reverse: !query.reverse,
        keys_only: query.keys_only || query.max_bytes.is_none(),
        cursor: None,
        fingerprint: false,
        ..query.clone()
    }
}

impl RangeReader {
    /// Like [`RangeReader::page`] or [`RangeReader::stream`], for a query that leads both ways.
    pub(crate) fn read_both_ways<'a, S: Sink>(
        self: &'a Arc<Self>,
        caller: &'a Caller,
        mut query: RangeQuery,
        sink: S,
        is_page: bool,
    ) -> BoxFuture<'a, Result<RangeScan<S>>> {
        Box::pin(async move {
            if query.snapshot || query.count_only {
                return Err(Error::invalid("both_ways excludes snapshot and count_only"));
            }
            if is_page {
                self.limit_page(&mut query)?;
            }
            let previous_cursor = self.find_page(caller, &mut query).await?;
            let mut scan = if is_page {
                self.page(caller, query, sink).await?
            } else {
                self.stream(caller, query, sink).await?
            };
            scan.previous_cursor = previous_cursor;
            Ok(scan)
        })
    }

    /// Makes `query` an ordinary one for the same page. Returns the cursor of the page before it, if there is one.
    async fn find_page(
        self: &Arc<Self>,
        caller: &Caller,
        query: &mut RangeQuery,
    ) -> Result<Option<String>> {
        let Some(cursor) = &query.cursor else {
            return Ok(None);
        };
        let probe = match query.decode_cursor(cursor)? {
            (Side::After, key) => return Ok(Some(query.encode_cursor(Side::UpTo, &key))),
            (Side::From, key) => return Ok(Some(query.encode_cursor(Side::Before, &key))),
            (side, key) => probe_of(query, side, key),
        };
        let probe = Box::new(self.stream(caller, probe, Discard).await?);
        let (probe, filled) = probe.fill_async(usize::MAX).await?;
        filled?;
        // If all earlier keys were deleted, the result is the first page.
        query.cursor = None;
        let Some(first_key) = &probe.last_key else {
            return Ok(None);
        };
        query.limit = Some(probe.count());
        query.cursor = Some(query.encode_cursor(Side::From, first_key));
        Ok(probe
            .has_more
            .then(|| query.encode_cursor(Side::Before, first_key)))
    }
}
