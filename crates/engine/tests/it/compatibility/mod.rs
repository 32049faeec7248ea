//! The files and the calls of earlier releases.

mod formats;
mod golden_db;
mod old_calls;
mod options;
