//! The writes of the key/value API, which behave alike on a server, a cluster and shards.

mod batches;
mod idempotency;
mod routes;
