//! What commands publish: messages and keyspace notifications.

pub mod event;
pub mod message;
pub mod recent_writes;
