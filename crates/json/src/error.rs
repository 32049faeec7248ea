//! Why a document, a path or an update is refused.

/// The most arrays and objects that may be nested in a document, as in Redis.
pub const MAX_DEPTH: usize = 128;

/// The result of this crate's operations.
pub type Result<T> = std::result::Result<T, Error>;

/// Why an operation failed. It has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Error {
    /// The input is not a valid document.
    #[display("invalid JSON: {problem} at line {line} column {column}")]
    Syntax {
        /// What is wrong, such as `expected a value`.
        problem: &'static str,
        /// The line, from 1.
        line: usize,
        /// The character in that line, from 1.
        column: usize,
    },
    /// The path is not valid.
    #[display("invalid JSON path: {problem} at position {position}")]
    Path {
        /// What is wrong.
        problem: &'static str,
        /// The character, from 1.
        position: usize,
    },
    /// The updated document would have more than [`MAX_DEPTH`] levels.
    #[display(
        "the document would have more than {MAX_DEPTH} levels: store the value higher up, or under its own key"
    )]
    TooDeep,
    /// `index` is out of range for an array of `len` elements.
    #[display("index out of bounds: {index} is outside an array of length {len}")]
    OutOfBounds {
        /// The index that was given.
        index: i64,
        /// The length of the array.
        len: usize,
    },
    /// The result of arithmetic on integers does not fit in 64 bits.
    #[display(
        "numeric overflow: the result does not fit in 64 bits; write the operand as 1.0 to get a rounded result"
    )]
    IntegerOverflow,
    /// The result of arithmetic is infinite.
    #[display("numeric overflow: the result is not a finite number")]
    FloatOverflow,
    /// A regular expression needs more than this many bytes of memory.
    #[display(
        "a regular expression of the path needs more than {_0} bytes: use smaller repetition counts"
    )]
    PatternTooLarge(usize),
    /// The [`Meter`](crate::Meter) has stopped the operation. The meter itself holds the reason.
    #[display("the operation was stopped")]
    Stopped,
}

/// The number of characters in UTF-8 text.
pub(crate) fn count_characters(text: &[u8]) -> usize {
    let is_continuation = |byte: &u8| (0x80..0xc0).contains(byte);
    text.iter().filter(|byte| !is_continuation(byte)).count()
}

impl Error {
    /// The error for a problem at the byte offset `at` of a document.
    #[cold]
    pub(crate) fn syntax(input: &[u8], at: usize, problem: &'static str) -> Self {
        let lines = input[..at.min(input.len())].split(|byte| *byte == b'\n');
        Self::Syntax {
            problem,
            line: lines.clone().count(),
            column: lines.clone().next_back().map_or(0, count_characters) + 1,
        }
    }
}

impl std::error::Error for Error {}
