//! The arguments of a command.

pub use firn_kv::integer::integer;

use crate::error::{CommandError, NOT_AN_INTEGER};

/// Start and end offset of an argument.
pub type Span = (u32, u32);

/// An owned argument list, for commands that do not come from the RESP parser.
#[derive(Clone, Debug, Default)]
pub struct ArgBuffer {
    bytes: Vec<u8>,
    spans: Vec<Span>,
}

impl ArgBuffer {
    /// Appends an argument.
    #[inline]
    pub fn push(&mut self, word: &[u8]) {
        let from = self.bytes.len() as u32;
        self.bytes.extend_from_slice(word);
        self.spans.push((from, self.bytes.len() as u32));
    }

    /// Borrows the arguments.
    #[inline]
    pub fn args(&self) -> Args<'_> {
        Args::new(&self.bytes, &self.spans)
    }
}

impl<W: AsRef<[u8]>> FromIterator<W> for ArgBuffer {
    fn from_iter<I: IntoIterator<Item = W>>(words: I) -> Self {
        let mut arg_buffer = Self::default();
        for word in words {
            arg_buffer.push(word.as_ref());
        }
        arg_buffer
    }
}

/// The arguments of a request.
#[derive(Clone, Copy, Debug)]
pub struct Args<'a> {
    bytes: &'a [u8],
    spans: &'a [Span],
}

impl<'a> Args<'a> {
    /// Creates a view of the arguments at `spans`, which must lie within `bytes`.
    #[inline]
    pub fn new(bytes: &'a [u8], spans: &'a [Span]) -> Self {
        Self { bytes, spans }
    }

    /// Number of arguments, including the command name.
    #[inline]
    pub fn len(self) -> usize {
        self.spans.len()
    }

    /// Whether there are no arguments.
    #[inline]
    pub fn is_empty(self) -> bool {
        self.spans.is_empty()
    }

    /// The argument at `index`, or an empty slice if `index` is out of range.
    #[inline]
    pub fn get(self, index: usize) -> &'a [u8] {
        match self.spans.get(index) {
            Some(&(from, to)) => &self.bytes[from as usize..to as usize],
            None => &[],
        }
    }

    /// The arguments from `index` on.
    #[must_use]
    #[inline]
    pub fn from(self, index: usize) -> Self {
        Self {
            bytes: self.bytes,
            spans: self.spans.get(index..).unwrap_or_default(),
        }
    }

    /// The first `count` arguments.
    #[must_use]
    #[inline]
    pub fn to(self, count: usize) -> Self {
        Self {
            bytes: self.bytes,
            spans: self.spans.get(..count).unwrap_or(self.spans),
        }
    }

    /// Bytes from the start of the first argument to the end of the last, including any framing between them.
    #[inline]
    pub fn size(self) -> usize {
        match (self.spans.first(), self.spans.last()) {
            (Some(first), Some(last)) => (last.1 - first.0) as usize,
            _ => 0,
        }
    }

    /// Iterates over the arguments.
    pub fn iter(self) -> impl Iterator<Item = &'a [u8]> + Clone {
        let bytes = self.bytes;
        self.spans
            .iter()
            .map(move |&(from, to)| &bytes[from as usize..to as usize])
    }
}

/// Parses an integer argument.
///
/// # Errors
/// The text is not an integer or is out of range.
pub fn int(text: &[u8]) -> Result<i64, CommandError> {
    integer(text).ok_or(NOT_AN_INTEGER)
}
