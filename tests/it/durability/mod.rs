//! No acknowledged write is lost in a `kill -9`.

mod kill;
mod kill_chunks;
mod kill_types;
