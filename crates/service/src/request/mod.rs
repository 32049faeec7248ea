//! What clients ask for. Each request checks what its caller may do before it touches the store.

pub mod admin;
pub mod batch;
pub mod copy;
pub mod kv;
mod login;
pub mod ns;
mod permit;
pub mod scan;
pub mod users;
pub mod watch;
