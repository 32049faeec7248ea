//! Reads, writes and watches, as a program calls them.

mod async_writes;
mod embedding;
mod iterators;
mod map_like;
mod model;
mod namespaces;
mod read_only;
mod watch;
