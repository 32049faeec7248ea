//! The clients for Rust, Python and TypeScript, and the command's use of the first.

mod command;
mod ledger;
mod manual;
pub(crate) mod packages;
mod proxy;
mod rust;
