//! The file formats of `firn import` and `firn export`.
//!
//! [`detect`] identifies a file's format, [`read`] yields its entries, and [`legacy`] reads the data directories of
//! older servers. This crate opens no store: the caller writes the entries.
//!
//! Module order, bottom first (a module uses only modules before it in this list): `error`, `messages`, `text`,
//! `files`, `input`, `entry`, `chunked`, `dump`, `legacy`, `source`, `line`, `document`, `csv`, `deb822`, `mdb_dump`,
//! `ndjson`, `rdb`, `tsv`, `detect`, `read`.
#![deny(missing_docs)]

pub mod chunked;
mod csv;
mod deb822;
pub mod detect;
mod document;
pub mod dump;
pub mod entry;
pub mod error;
pub mod files;
pub mod input;
pub mod legacy;
mod line;
mod mdb_dump;
pub mod messages;
mod ndjson;
mod rdb;
pub mod read;
pub mod source;
pub mod text;
mod tsv;
