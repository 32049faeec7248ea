//! Checks the repository's conventions: dependencies between crates and between modules, the contents of source files,
//! and links in documents. Each failure names the file and line.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the source tree, not the database"
)]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test")]

mod api_docs;
mod cycles;
mod documents;
mod imports;
mod manifests;
mod module_order;
mod parse;
mod source_files;
mod tree;
