//! A fast path that overwrites one value of a paged collection by editing the pieces in its metadata, without
//! assembling the table.
//!
//! It handles the usual case: the row is in the metadata or in the first page, its value does not grow, and no new page
//! or merge is due. Any other change takes the general path, which enforces the size limit of a table.

use std::ops::{Deref, Range};

use smallvec::SmallVec;

use super::{
    FIRST_PAGE_PIECE, Layout, MAX_METADATA_ROW_BYTES, MAX_RUNS, ROW_PIECE, offsets_of, page_subkey,
};
use crate::storage::external::Location;
use crate::storage::inline::{has_key, put_subkey, row_bytes, split_row};

/// The encoded size of a piece that refers to a run of rows in a page, in bytes.
const RUN_BYTES: usize = 3;
/// The maximum size of the two length varints of a row in the metadata, in bytes.
const MAX_LENGTHS_BYTES: usize = 3;
/// The inline capacity of `Survey::first_page_runs`. Up to this many runs need no allocation.
const USUAL_RUNS: usize = 32;

/// What one pass over the pieces finds.
#[derive(Default)]
struct Survey {
    /// If the wanted row is stored in the metadata, the byte range of its piece.
    own_piece: Option<Range<usize>>,
    /// The size of the other rows in the metadata.
    loose_bytes: usize,
    runs: usize,
    /// The position, the first row and the end of each run in the first page.
    first_page_runs: SmallVec<(u16, u8, u8), USUAL_RUNS>,
}

impl Survey {
    /// `None` if the pieces are damaged.
    fn of(pieces: &[u8], key: &[u8]) -> Option<Self> {
        let mut survey = Self::default();
        let mut at = 0;
        while let Some(&tag) = pieces.get(at) {
            if tag == ROW_PIECE {
                let bytes = row_bytes(&pieces[at + 1..])?;
                let end = at + 1 + bytes;
                if has_key(pieces, at + 1, key) {
                    survey.own_piece = Some(at..end);
                } else {
                    survey.loose_bytes += bytes;
                }
                at = end;
                continue;
            }
            let [_, first, len] = *pieces[at..].first_chunk::<RUN_BYTES>()?;
            if tag == FIRST_PAGE_PIECE {
                let run = (at.try_into().ok()?, first, first.checked_add(len)?);
                survey.first_page_runs.push(run);
            }
            survey.runs += 1;
            at += RUN_BYTES;
        }
        Some(survey)
    }
}

/// The index and the value of the row of a page that has this key.
fn find_in_page<'p>(page: &'p [u8], key: &[u8]) -> Option<(u8, &'p [u8])> {
    let (_, starts) = offsets_of(page)?.split_last()?;
    let starts = starts.iter().map(|at| usize::from(u16::from_le_bytes(*at)));
    let (index, at) = starts.enumerate().find(|(_, at)| has_key(page, *at, key))?;
    let [_, _, value] = split_row(&page[at..])?;
    Some((index.try_into().ok()?, value))
}

impl Layout {
    /// Gives the row with this key another value. Returns `false`, and changes nothing, if that needs the whole table.
    /// `read` reads a subkey. REQUIRES: keys are unique, and the order of the rows does not depend on their values.
    pub(in crate::storage) fn overwrite<B: Deref<Target = [u8]>, E>(
        &mut self,
        location: &Location,
        (key, value): (&[u8], &[u8]),
        read: impl FnOnce(&[u8]) -> Result<Option<B>, E>,
    ) -> Result<bool, E> {
        let Some(survey) = Survey::of(&self.pieces, key) else {
            return Ok(false);
        };
        let loose_bytes = survey.loose_bytes + MAX_LENGTHS_BYTES + key.len() + value.len();
        if loose_bytes > MAX_METADATA_ROW_BYTES || survey.runs >= MAX_RUNS {
            return Ok(false);
        }
        if let Some(piece) = survey.own_piece {
            let row = split_row(&self.pieces[piece.start + 1..]);
            if row.is_none_or(|[_, _, old]| value.len() > old.len()) {
                return Ok(false);
            }
            self.replace_piece(piece, 0..0, (key, value), 0..0);
            return Ok(true);
        }
        let page = read(&page_subkey(location, self.range.first))?;
        let Some((index, old)) = page.as_deref().and_then(|page| find_in_page(page, key)) else {
            return Ok(false);
        };
        if value.len() > old.len() {
            return Ok(false);
        }
        // If no run refers to this row of the page, the row was deleted, or has a newer version in another page.
        let mut runs = survey.first_page_runs.iter();
        let Some(&(at, first, end)) = runs.find(|(_, first, end)| (*first..*end).contains(&index))
        else {
            return Ok(false);
        };
        if survey.runs == 1 && end - first == 1 {
            // This is the last row that is still used from any page. Let the general path delete the pages.
            return Ok(false);
        }
        if old != value {
            let at = usize::from(at);
            self.replace_piece(
                at..at + RUN_BYTES,
                first..index,
                (key, value),
                index + 1..end,
            );
        }
        Ok(true)
    }

    /// Replaces `piece` by up to three pieces: the rows `before` of the first page, the new row, and the rows `after`.
    /// Also counts the write toward the next merge.
    fn replace_piece(
        &mut self,
        piece: Range<usize>,
        before: Range<u8>,
        (key, value): (&[u8], &[u8]),
        after: Range<u8>,
    ) {
        let put_run = |pieces: &mut Vec<u8>, run: Range<u8>| {
            if !run.is_empty() {
                pieces.extend([FIRST_PAGE_PIECE, run.start, run.end - run.start]);
            }
        };
        let mut pieces = Vec::with_capacity(self.pieces.len() + MAX_METADATA_ROW_BYTES);
        pieces.extend_from_slice(&self.pieces[..piece.start]);
        put_run(&mut pieces, before);
        pieces.push(ROW_PIECE);
        put_subkey(&mut pieces, key, value);
        put_run(&mut pieces, after);
        pieces.extend_from_slice(&self.pieces[piece.end..]);
        self.pieces = pieces;
        self.range.writes_since_merge = self.range.writes_since_merge.saturating_add(1);
    }
}
