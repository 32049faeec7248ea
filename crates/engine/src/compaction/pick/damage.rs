//! Plans around files that cannot be read (see `compaction::set_aside`).
//!
//! No merge has such a file as an input, and no live value is moved out of such a blob file. That alone would block L0,
//! whose files usually overlap the whole base level and each other. So:
//!
//! * If the base level has a damaged file, the empty level above it becomes the base level.
//! * A damaged L0 file is moved down unread, as soon as no older L0 file overlaps it.
//!
//! Both keep the rules R1 to R5 of the picker, and both move entries downwards. Each damaged file takes one empty level
//! at most.

use std::sync::Arc;

use super::{DROP_SCORE, Picker, Plan, PlanKind, Reason};
use crate::base::key::FileId;
use crate::tree::version::{KeyRange, LevelFile};

impl<'a, T, B> Picker<'a, T, B> {
    /// Makes the picker avoid these SSTables and blob files, which are in ascending order.
    pub(super) fn avoiding(mut self, set_aside: &'a [FileId]) -> Self {
        if set_aside.is_empty() {
            return self;
        }
        self.set_aside = set_aside;
        self.garbage
            .retain(|blob| set_aside.binary_search(blob).is_err());
        let mut base_files = self.version.files(self.base).iter();
        if self.base > 1 && base_files.any(|file| self.is_set_aside(file)) {
            self.base -= 1;
        }
        self
    }

    pub(super) fn is_set_aside(&self, file: &LevelFile<T>) -> bool {
        self.set_aside.binary_search(&file.meta.id).is_ok()
    }

    /// Whether a file cannot be the input of a merge now.
    pub(super) fn is_unavailable(&self, file: &LevelFile<T>) -> bool {
        file.is_being_compacted() || self.is_set_aside(file)
    }

    /// Plans the move of a damaged file out of L0.
    pub(super) fn plan_damaged_l0(&self) -> Option<Plan<T>> {
        let files = self.version.files(0);
        let marked = files.iter().filter(|file| file.is_being_compacted());
        let busy = KeyRange::hull(marked.map(|file| &file.meta));
        for (at, file) in files.iter().enumerate().rev() {
            if !self.is_set_aside(file) {
                continue;
            }
            let range = KeyRange::of_file(&file.meta);
            let mut older = files[at + 1..].iter();
            if older.any(|other| range.overlaps_file(&other.meta))
                || busy.as_ref().is_some_and(|busy| busy.overlaps(&range))
            {
                continue;
            }
            let fits_base = self.version.overlapping(self.base, &range).is_empty();
            let output_level = if fits_base { self.base } else { self.base - 1 };
            if output_level == 0 {
                continue;
            }
            return Some(Plan {
                level: 0,
                output_level,
                inputs: vec![(0, vec![Arc::clone(file)])],
                grandparents: Vec::new(),
                cuts: Vec::new(),
                kind: PlanKind::Move,
                reason: Reason::L0,
                bottommost: self.nothing_below(output_level, &range),
                score: DROP_SCORE,
                spares_reads: false,
            });
        }
        None
    }
}
