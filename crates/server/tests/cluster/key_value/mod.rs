//! The key/value API, which behaves alike on a server, a cluster and shards.

mod batches;
mod idempotency;
mod overload;
mod routes;
