//! Sharded stores of processes.

mod commands;
mod failover;
mod large_moves;
mod transfer_workload;
