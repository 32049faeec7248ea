//! Collections, large strings and JSON documents.

mod costs;
mod json;
mod large_strings;
mod protocols;
mod ranks;
