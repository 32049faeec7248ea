//! Power losses, disk errors and the order of file operations.

mod crash;
pub(crate) mod faults;
mod sync_order;
