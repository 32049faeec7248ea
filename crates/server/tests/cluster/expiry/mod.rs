//! Expiry in a cluster.

mod after_start;
mod clock_skew;
mod overdue;
mod reclaim;
