//! Expiry in a cluster.

mod after_start;
mod clock_skew;
mod corrected_clocks;
mod overdue;
mod reclaim;
