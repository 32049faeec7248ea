//! The objects in a destination: who owns them, and how long they stay.

pub(crate) mod maintenance;
mod ownership;
mod protected;
mod stores;
