//! Expiry in a cluster.

mod clock_skew;
mod overdue;
mod reclaim;
