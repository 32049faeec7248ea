//! The key/value API, which behaves alike on a server, a cluster and shards.

mod batches;
mod group_ids;
mod groups;
mod idempotency;
mod overload;
mod routes;
