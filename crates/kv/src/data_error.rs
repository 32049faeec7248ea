//! Errors that are caused by the stored data, or by an argument that does not fit it.
//!
//! These errors carry no protocol's wording. HTTP and gRPC turn one into an [`Error`] with a code. The Redis front end
//! gives it the text that Redis's clients expect.

use firn_api::code::Code;
use firn_store::error::Error;

/// A failure that is the operation's result: running it again on the same data would fail in the same way.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum DataError {
    /// The key holds another type than the operation works on.
    #[display("the key holds another type of value")]
    WrongType,
    /// A stored part of a value is missing, or cannot be decoded.
    #[display("{_0}")]
    Damaged(DamagedPart),
    /// A dumped value is not valid for its type.
    #[display("the dumped value is not valid")]
    InvalidDump,
    /// A stream ID cannot be parsed.
    #[display("the stream ID is not valid")]
    InvalidStreamId,
    /// A range of a stream starts after the greatest ID.
    #[display("invalid start ID for the interval")]
    InvalidStreamStart,
    /// A range of a stream ends before the smallest ID.
    #[display("invalid end ID for the interval")]
    InvalidStreamEnd,
    /// A JSON document, path or update is refused.
    #[display("{_0}")]
    Json(Box<firn_json::Error>),
    /// A JSON path takes more work than one command may do.
    #[display(
        "the path needs more than about 5 seconds on this document: use fewer recursive steps and filters"
    )]
    PathTooCostly,
    /// The reply would be too large.
    #[display("the reply exceeds {max_bytes} bytes: use a smaller count")]
    ReplyTooLarge {
        /// The limit.
        max_bytes: usize,
    },
    /// The transaction would write too much.
    #[display("a transaction writes at most {max_bytes} bytes: split it into smaller ones")]
    TransactionTooLarge {
        /// The limit.
        max_bytes: usize,
    },
    /// The key of a large collection leaves no room for its subkeys.
    #[display(
        "the encoded key of a large collection needs {bytes} bytes, the limit is {max_bytes}: use a shorter key"
    )]
    CollectionKeyTooLong {
        /// The length of the encoded key.
        bytes: u32,
        /// The limit.
        max_bytes: u32,
    },
    /// The key of a collection and the name of one of its elements do not fit into one subkey.
    #[display(
        "the key and the name of the element need {bytes} bytes together, the limit is {max_bytes}: use \
         shorter names"
    )]
    SubkeyTooLong {
        /// The length of the subkey.
        bytes: u32,
        /// The limit.
        max_bytes: u32,
    },
}

/// What [`DataError::Damaged`] could not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum DamagedPart {
    /// The metadata or a subkey of a collection.
    #[display("the collection cannot be read: verify the store")]
    Collection,
    /// One of the parts in which a large collection is dumped.
    #[display("a part of the collection cannot be read")]
    DumpPart,
    /// A part of a large JSON document.
    #[display("a part of the JSON document is missing: verify the store, or write the key again")]
    Document,
    /// A segment of a large string.
    #[display("a part of the string is missing: verify the store, or write the key again")]
    String,
}

impl From<DataError> for Error {
    fn from(error: DataError) -> Self {
        let code = match error {
            DataError::WrongType => Code::WrongType,
            _ => Code::InvalidArgument,
        };
        Self::new(code, error.to_string())
    }
}
