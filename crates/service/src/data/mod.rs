//! Access to the store with the caller's permissions and the limits of requests.

pub mod read;
pub(crate) mod system;
pub(crate) mod write;
