//! Makes a double-ended iterator of two cursors that move towards each other.
//!
//! Both read the same version at the same time, so they find the same keys. Each stands on the last key that it has
//! found, and the iteration ends when one reaches the other. The second cursor is opened only when it is needed.

use crate::base::error::Result;

/// An owned key and its value.
pub(crate) type Pair = (Vec<u8>, Vec<u8>);

/// A scan in one direction.
pub(crate) trait Cursor: Sized {
    /// Moves to the next entry; `false` at the end.
    fn advance(&mut self) -> Result<bool>;
    /// The current key and value.
    fn entry(&self) -> (&[u8], &[u8]);
    /// Whether the whole range is still to come.
    fn is_at_start(&self) -> bool;
    /// Opens a cursor over the same entries, from the other end of the range.
    fn opposite(&self) -> Result<Self>;
}

/// Yields each remaining entry of a cursor once, from either end. Ends after the first error.
#[derive(Debug)]
pub(crate) struct BothEnds<C> {
    /// Dropped before `front`, which keeps the database open.
    back: Option<Box<C>>,
    /// `None` once the cursors have met or failed.
    front: Option<C>,
    /// Whether this iterator has moved `front`, which then stands on an entry.
    has_front_moved: bool,
    /// The first remaining item, if it is known already.
    first: Option<Result<Pair>>,
}

impl<C: Cursor> BothEnds<C> {
    /// If the cursor could not be opened, the error is the only item.
    pub(crate) fn new(opened: Result<C>) -> Self {
        let (front, first) = match opened {
            Ok(cursor) => (Some(cursor), None),
            Err(error) => (None, Some(Err(error))),
        };
        Self {
            front,
            back: None,
            has_front_moved: false,
            first,
        }
    }

    pub(crate) fn next(&mut self) -> Option<Result<Pair>> {
        if self.first.is_some() {
            return self.first.take();
        }
        let step = self.step_front();
        self.item(step)
    }

    pub(crate) fn next_back(&mut self) -> Option<Result<Pair>> {
        // The caller may have moved the cursor before. Its next entry then shows where the rest begins.
        if !self.has_front_moved
            && self
                .front
                .as_ref()
                .is_some_and(|front| !front.is_at_start())
        {
            self.first = self.next();
        }
        let step = self.step_back();
        self.item(step)
    }

    fn step_front(&mut self) -> Result<Option<Pair>> {
        let Some(front) = &mut self.front else {
            return Ok(None);
        };
        self.has_front_moved = true;
        step(front, self.back.as_deref())
    }

    fn step_back(&mut self) -> Result<Option<Pair>> {
        let Some(front) = &self.front else {
            return Ok(None);
        };
        let back = match &mut self.back {
            Some(back) => back,
            unopened => unopened.insert(Box::new(front.opposite()?)),
        };
        step(&mut **back, self.has_front_moved.then_some(front))
    }

    /// Turns a step into an item. After the last one, releases the cursors with their files.
    fn item(&mut self, step: Result<Option<Pair>>) -> Option<Result<Pair>> {
        match step {
            Ok(Some(pair)) => return Some(Ok(pair)),
            Ok(None) => {}
            Err(error) => self.first = Some(Err(error)),
        }
        self.back = None;
        self.front = None;
        self.first.take()
    }
}

/// Advances `cursor`. `None` at its end, or at the key of `other`.
fn step<C: Cursor>(cursor: &mut C, other: Option<&C>) -> Result<Option<Pair>> {
    if !cursor.advance()? {
        return Ok(None);
    }
    let (key, value) = cursor.entry();
    if other.is_some_and(|other| other.entry().0 == key) {
        return Ok(None);
    }
    Ok(Some((key.to_vec(), value.to_vec())))
}
