//! The parameters of a scan, and its cursor.
//!
//! The cursor of a kept snapshot is the snapshot's ID, a dot, and an [ordinary cursor](firn_api::cursor).

use std::ops::Bound;

use firn_api::code::Code;
use firn_api::cursor::{self, Side};
use firn_api::limits::{DEFAULT_PAGE_ENTRIES, Limits};
use firn_shard::scan::snapshot::PositionNeed;
use firn_store::backend::Consistency;
use firn_store::error::{Error, Result};
use firn_store::limits;
use firn_store::range::{Bounds, Range};

use crate::range_scan::snapshots::SnapshotId;

const SEPARATOR: char = '.';

/// The parameters of a scan.
#[derive(Clone, Debug, Default)]
pub struct RangeQuery {
    /// The namespace.
    pub namespace: String,
    /// The key range.
    pub range: Range,
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// Whether to omit values.
    pub keys_only: bool,
    /// Maximum number of entries.
    pub limit: Option<u64>,
    /// Maximum total bytes of keys and values. The first entry is always returned.
    pub max_bytes: Option<u64>,
    /// The cursor that another page has returned.
    pub cursor: Option<String>,
    /// Whether the page gets a cursor to the one before it, and its own cursor may be such a one.
    pub both_ways: bool,
    /// The consistency level of the read.
    pub consistency: Consistency,
    /// Whether all pages come from one snapshot.
    pub snapshot: bool,
    /// The ID of a snapshot of the namespace to read from. Excludes `snapshot`.
    pub at: Option<String>,
    /// Whether the client will not use the watch token of its snapshot.
    pub declines_watch_token: bool,
    /// Whether the client wants no entry beyond `limit`, and so no cursor once that is reached.
    pub is_last_page: bool,
    /// Whether the entries are only counted. The limits of a page do not apply then.
    pub count_only: bool,
    /// Whether to compute the [fingerprint](firn_store::fingerprint) of what the scan covers.
    pub fingerprint: bool,
}

fn invalid_cursor(detail: &str) -> Error {
    Error::new(Code::InvalidCursor, detail)
}

impl RangeQuery {
    fn cursor_query(&self) -> cursor::Query<'_> {
        cursor::Query {
            namespace: &self.namespace,
            start: self.range.start.as_deref(),
            end: self.range.end.as_deref(),
            reverse: self.reverse,
        }
    }

    /// Whether the scan must obtain a position from which a watch can continue. Older clients cannot decline the watch
    /// token, so a limit below a full page is taken as a hint that they will not use it.
    pub(super) fn position_need(&self, limits: &Limits) -> PositionNeed {
        let full_page = DEFAULT_PAGE_ENTRIES.min(limits.page_entries);
        if self.declines_watch_token {
            PositionNeed::Unneeded
        } else if self.limit.is_some_and(|limit| limit < full_page) {
            PositionNeed::Optional
        } else {
            PositionNeed::Needed
        }
    }

    pub(super) fn encode_cursor(&self, side: Side, key: &[u8]) -> String {
        cursor::encode(&self.cursor_query(), side, key)
    }

    pub(super) fn decode_cursor(&self, text: &str) -> Result<(Side, Vec<u8>)> {
        cursor::decode(&self.cursor_query(), text).map_err(invalid_cursor)
    }

    /// The cursor that continues after `last_key`.
    pub(super) fn cursor_after(&self, last_key: &[u8], snapshot: Option<SnapshotId>) -> String {
        let position = self.encode_cursor(Side::After, last_key);
        match snapshot {
            Some(id) => format!("{id}{SEPARATOR}{position}"),
            None => position,
        }
    }

    /// Checks the query. Returns the bounds that its cursor leaves, and the snapshot that the cursor names.
    pub(super) fn resolve(&self, limits: &Limits) -> Result<(Bounds, Option<SnapshotId>)> {
        for bound in [&self.range.start, &self.range.end].into_iter().flatten() {
            limits::bound(limits, bound)?;
        }
        if self.limit == Some(0) {
            return Err(Error::invalid("limit must be at least 1"));
        }
        if self.count_only && self.max_bytes.is_some() {
            return Err(Error::invalid(
                "count_only excludes max_bytes; bound the count with limit",
            ));
        }
        if self.snapshot && self.at.is_some() {
            return Err(Error::invalid("snapshot and at exclude each other"));
        }
        let (mut start, mut end) = self.range.bounds();
        let Some(mut position) = self.cursor.as_deref() else {
            return Ok(((start, end), None));
        };
        let mut snapshot = None;
        if let Some((id, rest)) = position.split_once(SEPARATOR) {
            snapshot =
                Some(SnapshotId::parse(id).ok_or_else(|| invalid_cursor("the cursor is damaged"))?);
            position = rest;
        }
        let (side, key) = self.decode_cursor(position)?;
        if snapshot.is_some() != self.snapshot {
            return Err(invalid_cursor(
                "set snapshot for all pages of a range, or for none",
            ));
        }
        let first = match side {
            Side::After => Bound::Excluded(key),
            Side::From => Bound::Included(key),
            Side::UpTo | Side::Before => {
                return Err(invalid_cursor("a previous_cursor needs both_ways"));
            }
        };
        if self.reverse {
            end = first;
        } else {
            start = first;
        }
        Ok(((start, end), snapshot))
    }
}
