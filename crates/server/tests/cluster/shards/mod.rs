//! Tests of a sharded store in one process, one file for each area.

mod agreement;
mod balance;
mod catalog;
mod client;
mod clocks;
mod full_disks;
mod health;
mod identity;
mod isolation;
mod large_moves;
mod lost_replies;
mod moved_watches;
mod mover;
mod notifications;
mod ops;
mod precedence;
mod redis;
mod repair;
mod scans;
mod script_load;
mod search;
mod snapshots;
mod stops;
mod transactions;
mod waiting;
mod watch;
