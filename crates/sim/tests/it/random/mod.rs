//! Runs whose faults and requests a seed chooses.

mod pipelines;
mod seeds;
