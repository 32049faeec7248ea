//! Secondary indexes on hashes and JSON documents, with the schemas and queries of Redis Search. This crate knows no
//! store: it reads through a [`Corpus`], and a [writer](stored::Writer) says which rows must change.
//!
//! # Invariants
//!
//! 1. **An index agrees with itself.** Its entries, counters and postings are those of its records.
//! 2. **A record is true, unless its key is a *suspect*:** it is among [`Corpus::unindexed`], a deadline in it has
//!    come, or its document was too much to index. A search ignores the records of suspects, and reads their documents.
//! 3. **A result depends only on the documents.** The entries give the same matches and scores, bit for bit, as
//!    `matching` does. Where they cannot, as for a phrase, the document is read.
//! 4. **All memory and work are reported** to the corpus, which can stop them.
//!
//! Module order, bottom first (a module uses only modules before it in this list): `error`, `case`, `punctuation`,
//! `text`, `words`, `pattern`, `geo`, `vector`, `schema`, `document`, `corpus`, `meters`, `terms`, `cursors`, `ids`,
//! `stored`, `query`, `request`, `statistics`, `matching`, `hits`, `fields`, `find`.
#![deny(missing_docs)]

mod case;
mod corpus;
mod cursors;
mod document;
mod error;
mod fields;
mod find;
mod geo;
mod hits;
mod ids;
mod matching;
mod meters;
mod pattern;
mod punctuation;
mod query;
mod request;
mod schema;
mod statistics;
pub mod stored;
mod terms;
mod text;
mod vector;
mod words;

pub use corpus::{Corpus, KeyList, Rows, Scan};
pub use document::{Content, Document, Field};
pub use error::{Error, Result};
pub use find::{Share, summarize};
pub use hits::{Found, Hit, Summary};
pub use request::Request;
pub use schema::{Attribute, AttributeKind, KeyType, MAX_KEY_BYTES, Schema};
pub use statistics::Counts;
pub use text::{Language, fold};
pub use vector::VectorType;

#[cfg(test)]
mod tests;
