//! Keeps the writes to a small collection small, by storing its unchanged rows in *pages*.
//!
//! An inline collection is rewritten whole, up to 4 KiB for one changed element. So when a command changes a small part
//! of a larger table, the table becomes a page: a subkey that is never changed. The metadata then lists the table's
//! rows as *pieces*: runs of rows in a page, and the rows that have changed since. Commands do not see this. They work
//! on the same table, in the same order, which takes a point read for each page. Only [`overwrite`] needs no table.
//!
//! ```text
//! layout := first page number varint | pages u8 | writes since the last merge u8 | piece*       in the metadata
//! piece  := 0 u8 | row as in a table
//!         | 1 + page number - first page number u8 | first row u8 | rows u8
//! page   := 'b' | page number u64, most significant byte first
//!        -> (n + 1) * offset u16 | n * row as in a table
//! ```
//!
//! The offsets are those of each row in the page and of its end, so a run is found without decoding a row. A
//! collection has 1 to 16 pages. Its `meta` is that of the inline form.
//!
//! When the rows in the metadata exceed [`MAX_METADATA_ROW_BYTES`], they become another page. Or all pages are *merged*
//! into one, if that costs each write since the last merge no more than [`MERGE_BYTES_PER_WRITE`]. So on average a
//! write logs about 400 bytes besides its key and its element, and a table of small elements has one or two pages.
//!
//! # Invariants
//!
//! 1. The marker and all pages from the first to the last exist, and the collection has no other subkeys.
//! 2. A page's number is never used again under its id. So a reader needs no snapshot: a page that it finds has the
//!    rows that its metadata refers to. If it finds none, it has raced with a merge.
//! 3. The pages are stored under the metadata's own key. `RENAME`, `COPY`, `MOVE` and a move between shards write the
//!    table inline.
//!
//! **After a crash** or a rollback, pages and metadata agree, because they are written in one batch. Orphaned pages are
//! garbage like the subkeys of an external collection.

mod overwrite;

use std::ops::{Deref, Range};

use firn_io::codec::{Reader, get_u16, put_u8, put_varint_u64};
use firn_store::cost;

use crate::error::{CommandError, CommandResult};
use crate::storage::external::Location;
use crate::storage::inline::{InlineTable, MAX_ROWS, Origin, Row, row_bytes};
use crate::storage::short_bytes::{ShortBytes, concat, ordered};
use crate::txn::Transaction;

/// First byte of the subkey of every page.
const TAG: u8 = b'b';
/// First byte of a piece that is a row.
const ROW_PIECE: u8 = 0;
/// First byte of a piece that is a run of rows in the first page.
const FIRST_PAGE_PIECE: u8 = 1;

/// The size of an offset in a page.
const OFFSET_BYTES: usize = size_of::<u16>();

/// Once the changed rows in the metadata exceed this many bytes, they are moved to a page.
const MAX_METADATA_ROW_BYTES: usize = 208;
/// The amortized cost of merging pages that one write may bear, in bytes. Pages are merged once the writes since the
/// last merge, times this, cover the table's size.
const MERGE_BYTES_PER_WRITE: usize = 280;
/// Pages are also merged when there would be more than `MAX_PAGES` of them, or more than `MAX_RUNS` runs of rows.
const MAX_PAGES: u8 = 16;
const MAX_RUNS: usize = 48;

/// The pages that a collection has.
#[derive(Clone, Copy, Debug, Default)]
struct PageRange {
    first: u64,
    len: u8,
    writes_since_merge: u8,
}

impl PageRange {
    fn numbers(self) -> Range<u64> {
        self.first..self.first + u64::from(self.len)
    }

    fn encode(self, out: &mut Vec<u8>) {
        put_varint_u64(out, self.first);
        put_u8(out, self.len);
        put_u8(out, self.writes_since_merge);
    }
}

fn page_subkey(location: &Location, number: u64) -> ShortBytes {
    concat([&location.prefix, &[TAG], &ordered(number)])
}

/// The last part of a paged collection's metadata, which says how its table is assembled from pages. It is kept in this
/// form until the pages are read.
#[derive(Clone, Debug)]
pub(super) struct Layout {
    range: PageRange,
    pieces: Vec<u8>,
}

impl Layout {
    /// Decodes the rest of `r`. The pieces are decoded only when they are used.
    pub(super) fn decode(r: &mut Reader<'_>) -> Option<Self> {
        let range = PageRange {
            // Reject a number so large that those of later pages could overflow.
            first: r.varint_u64().filter(|first| *first < u64::MAX / 2)?,
            len: r.u8().filter(|len| (1..=MAX_PAGES).contains(len))?,
            writes_since_merge: r.u8()?,
        };
        let pieces = r.take(r.remaining())?.to_vec();
        Some(Self { range, pieces })
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        self.range.encode(out);
        out.extend_from_slice(&self.pieces);
    }

    /// The pages, for a collection whose subkeys are at `location`.
    pub(super) fn pages(&self, location: &Location) -> Box<Pages> {
        Box::new(Pages {
            location: location.clone(),
            range: self.range,
        })
    }

    /// Puts the table of `count` rows together. `read` reads a subkey. `None` if a page is missing or damaged.
    pub(super) fn assemble<B: Deref<Target = [u8]>, E>(
        &self,
        location: &Location,
        count: u64,
        mut read: impl FnMut(&[u8]) -> Result<Option<B>, E>,
    ) -> Result<Option<InlineTable>, E> {
        let mut table = InlineTable::recycled();
        table.bytes.extend_from_slice(&self.pieces);
        // Where in the table's bytes each page is, once it has been read.
        let mut pages = [const { None }; MAX_PAGES as usize];
        let pages = &mut pages[..self.range.len.into()];
        let mut r = Reader::new(&self.pieces);
        while let Some(tag) = r.u8() {
            let added = if tag == ROW_PIECE {
                add_row(&mut table, &mut r)
            } else {
                let page = tag - FIRST_PAGE_PIECE;
                let Some(position) = pages.get_mut(usize::from(page)) else {
                    return Ok(None);
                };
                let number = self.range.first + u64::from(page);
                if position.is_none()
                    && let Some(bytes) = read(&page_subkey(location, number))?
                {
                    let start = table.bytes.len();
                    table.bytes.extend_from_slice(&bytes);
                    *position = Some(start..table.bytes.len());
                }
                let position = position.clone();
                position.and_then(|position| add_run(&mut table, page, position, &mut r))
            };
            if added.is_none() || table.len() > MAX_ROWS {
                return Ok(None);
            }
        }
        let is_complete = table.len() as u64 == count;
        Ok(is_complete.then_some(table))
    }
}

/// The offsets of a page's rows, and that of its end.
#[inline]
fn offsets_of(page: &[u8]) -> Option<&[[u8; OFFSET_BYTES]]> {
    // The first offset is also the size of the offset array, because the first row follows that array.
    let offsets = page.get(..get_u16(page, 0)?.into())?;
    Some(offsets.as_chunks().0)
}

/// Adds the row that `r` points to in the layout's pieces. `table.bytes` must begin with a copy of those pieces.
#[inline]
fn add_row(table: &mut InlineTable, r: &mut Reader<'_>) -> Option<()> {
    table.rows.push(Row {
        at: r.position() as u32,
        origin: Origin::METADATA,
    });
    table.encoded_bytes += r.take(row_bytes(r.rest())?)?.len();
    Some(())
}

/// Reads a piece from `r` that refers to a run of rows in a page, and adds those rows to `table`. The page's bytes are
/// at `position` in `table.bytes`.
#[inline]
fn add_run(
    table: &mut InlineTable,
    page: u8,
    position: Range<usize>,
    r: &mut Reader<'_>,
) -> Option<()> {
    let first = usize::from(r.u8()?);
    let len = usize::from(r.u8()?);
    let bytes = &table.bytes[position.clone()];
    let offsets = offsets_of(bytes)?;
    let (end, starts) = offsets.get(first..=first + len)?.split_last()?;
    let end = usize::from(u16::from_le_bytes(*end));
    let run = bytes.get(u16::from_le_bytes(*starts.first()?).into()..end)?;
    table.encoded_bytes += run.len();
    let origin = Origin::in_page(page, first as u16);
    let row = |(index, offset): (usize, &[u8; OFFSET_BYTES])| Row {
        at: position.start as u32 + u32::from(u16::from_le_bytes(*offset)),
        origin: origin.after(index),
    };
    table.rows.extend(starts.iter().enumerate().map(row));
    Some(())
}

/// The pages of a collection.
#[derive(Clone, Debug)]
pub(super) struct Pages {
    pub(super) location: Location,
    range: PageRange,
}

impl Pages {
    /// Writes the marker and the first page of the collection at `key`.
    pub(super) fn create(
        txn: &mut Transaction,
        key: &[u8],
        table: &mut InlineTable,
    ) -> Result<Box<Self>, CommandError> {
        let mut pages = Box::new(Self {
            location: Location::new(key, txn.store().random()),
            range: PageRange::default(),
        });
        txn.put_subkey(&pages.location.prefix, &[0])?;
        pages.merge(txn, table)?;
        Ok(pages)
    }

    pub(super) fn subkeys(&self) -> impl Iterator<Item = ShortBytes> {
        let numbers = self.range.numbers();
        numbers.map(|number| page_subkey(&self.location, number))
    }

    /// Deletes the pages and the marker.
    pub(super) fn delete(&self, txn: &mut Transaction) -> CommandResult {
        self.subkeys().try_for_each(|key| txn.delete_subkey(&key))?;
        txn.delete_subkey(&self.location.prefix)
    }

    /// Appends the layout of `table`, whose rows these pages hold.
    pub(super) fn encode(&self, table: &InlineTable, out: &mut Vec<u8>) {
        self.range.encode(out);
        let mut rest = &table.rows[..];
        while let Some(row) = rest.first() {
            let len = run_len(rest);
            if let Some((page, index)) = row.origin.page() {
                out.extend([FIRST_PAGE_PIECE + page, index as u8, len as u8]);
            } else {
                put_u8(out, ROW_PIECE);
                out.extend_from_slice(table.encoded(*row));
            }
            rest = &rest[len..];
        }
    }

    /// Writes the rows that are in no page as a new page.
    fn add_page(&mut self, txn: &mut Transaction, table: &mut InlineTable) -> CommandResult {
        let is_loose = |row: &&Row| row.origin.page().is_none();
        let count = table.rows.iter().filter(is_loose).count();
        let offsets_bytes = (count + 1) * OFFSET_BYTES;
        let mut bytes = Vec::with_capacity(offsets_bytes + table.encoded_bytes);
        bytes.resize(offsets_bytes, 0);
        let mut loose = table.rows.iter().filter(is_loose);
        for at in (0..offsets_bytes).step_by(OFFSET_BYTES) {
            let offset = (bytes.len() as u16).to_le_bytes();
            bytes[at..at + OFFSET_BYTES].copy_from_slice(&offset);
            if let Some(row) = loose.next() {
                bytes.extend_from_slice(table.encoded(*row));
            }
        }
        txn.spend(cost::ACCESS + cost::bytes(bytes.len()))?;
        let subkey = page_subkey(&self.location, self.range.numbers().end);
        txn.put_subkey(&subkey, &bytes)?;
        let page = self.range.len;
        let loose = table.rows.iter_mut().filter(|row| is_loose(&&**row));
        for (index, row) in (0..).zip(loose) {
            row.origin = Origin::in_page(page, index);
        }
        self.range.len += 1;
        Ok(())
    }

    /// Replaces all pages with one that has all rows.
    fn merge(&mut self, txn: &mut Transaction, table: &mut InlineTable) -> CommandResult {
        self.subkeys().try_for_each(|key| txn.delete_subkey(&key))?;
        self.range = PageRange {
            first: self.range.numbers().end,
            ..PageRange::default()
        };
        table.mark_all_new();
        self.add_page(txn, table)
    }

    /// Counts a write, and moves the rows of the metadata to a page if they are too many.
    pub(super) fn update(
        &mut self,
        txn: &mut Transaction,
        table: &mut InlineTable,
        usage: &Usage,
    ) -> CommandResult {
        self.range.writes_since_merge = self.range.writes_since_merge.saturating_add(1);
        if usage.runs > MAX_RUNS || usage.runs == 0 {
            return self.merge(txn, table);
        }
        if usage.loose_bytes <= MAX_METADATA_ROW_BYTES {
            return Ok(());
        }
        let paid_bytes = usize::from(self.range.writes_since_merge) * MERGE_BYTES_PER_WRITE;
        if paid_bytes >= table.encoded_bytes || self.range.len == MAX_PAGES {
            self.merge(txn, table)
        } else {
            self.add_page(txn, table)
        }
    }
}

/// How many rows at the start of `rows` can be encoded as one piece: a run of consecutive rows of one page, or else 1.
/// `rows` must not be empty.
#[inline]
fn run_len(rows: &[Row]) -> usize {
    let first = rows[0].origin;
    if first.page().is_none() {
        return 1;
    }
    let is_outside = |(index, row): (usize, &Row)| row.origin != first.after(index);
    let len = rows.iter().enumerate().position(is_outside);
    len.unwrap_or(rows.len())
}

/// How the rows of a table are stored.
#[derive(Default)]
pub(super) struct Usage {
    /// The bytes of the rows that the running command has written.
    pub(super) new_bytes: usize,
    /// The bytes of the rows that are in no page, and so are stored in the metadata.
    pub(super) loose_bytes: usize,
    /// The number of runs of consecutive rows in pages.
    runs: usize,
}

impl Usage {
    pub(super) fn of(table: &InlineTable) -> Self {
        let mut usage = Self::default();
        let mut rest = &table.rows[..];
        while let Some(row) = rest.first() {
            if row.origin.page().is_some() {
                usage.runs += 1;
            } else {
                usage.loose_bytes += table.encoded(*row).len();
            }
            if row.origin == Origin::NEW {
                usage.new_bytes += table.encoded(*row).len();
            }
            rest = &rest[run_len(rest)..];
        }
        usage
    }
}
