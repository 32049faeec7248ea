//! Checks that the tests of a single server and the tests of a cluster both run.

pub mod absolute_times;
pub mod atomicity;
pub mod memory;
pub mod protocols;
