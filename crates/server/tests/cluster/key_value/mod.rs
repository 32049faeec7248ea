//! The key/value API, which behaves alike on a server, a cluster and shards.

mod appends;
mod batches;
mod group_ids;
mod groups;
mod idempotency;
mod locks;
mod overload;
mod pages;
mod retention;
mod routes;
mod traffic;
