//! FirnDB in place of `redis-server`: its options, its replies and JSON documents.

mod differential;
mod json;
mod options;
