//! `firn demo`: runs servers on this machine under load, and reports what their clients notice.

mod crash;
mod data;
mod disk;
mod failover;
mod growth;
mod latency;
mod load;
mod measure;
mod memory;
mod servers;
mod throughput;

use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::exit::Result;
use crate::flags::parse::{parse_duration, parse_size};
use crate::output::ReportFormat;
use crate::{debug_build, host, signals};

/// What a demo shows.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Promise {
    /// One client puts, gets, reads ranges and deletes
    Latency,
    /// The clients overwrite a store that is far larger than its memory in batches, and then 1,000 tasks in single puts
    Throughput,
    /// One client reads while the data grows far beyond the server's memory
    Memory,
    /// The server is killed with SIGKILL while the clients write batches
    Crash,
    /// A light client gets and puts, while other connections flood the server with large requests
    Load,
    /// The leader of three nodes is killed with SIGKILL while the clients write
    Failover,
}

/// Show latency, throughput, large data, recovery, overload or failover on this machine
///
/// Starts servers as child processes, and sends them the Rust client's default requests over HTTP. Every write has an
/// idempotency key, and waits for fsync. The data is read back, and the command exits with code 5 if a value is lost or
/// wrong. The files are below TMPDIR, which should be on a disk, and are removed afterwards.
///
/// With --shards, a store grows from one shard to three while the clients read and write, and the balancer spreads the
/// data. These clients never retry, and send no idempotency keys. The command reports their latencies and errors, and
/// exits with code 5 if a value is wrong.
#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// What to show [default: failover]
    #[arg(value_enum, conflicts_with = "shards")]
    pub(crate) promise: Option<Promise>,
    /// Size of the data that `memory` writes, and that `throughput` writes before its --time begins
    #[arg(long, value_name = "SIZE", value_parser = parse_size, default_value = "1GiB", requires = "promise")]
    pub(crate) size: usize,
    /// Grow a store from one shard to three instead of killing a leader
    #[arg(long)]
    pub(crate) shards: bool,
    /// Number of nodes in each shard
    #[arg(long, value_name = "COUNT", default_value_t = 3, requires = "shards", conflicts_with = "promise",
        value_parser = clap::value_parser!(u8).range(1..=5))]
    pub(crate) nodes: u8,
    /// Number of keys in the sharded store, each with a value of 1 KiB
    #[arg(long, value_name = "COUNT", default_value_t = 30_000, requires = "shards", conflicts_with = "promise",
        value_parser = clap::value_parser!(u32).range(1_000..=1_000_000))]
    pub(crate) keys: u32,
    /// Number of clients; `latency` and `memory` measure with one, and `load` gives each eight connections
    #[arg(long, value_name = "COUNT", default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=256))]
    pub(crate) clients: u64,
    /// Duration of the load; with --shards, half of it is before the store grows, and half afterwards. For
    /// `throughput` and `load`, the default is 1m
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "10s",
        default_value_ifs([("promise", "throughput", "1m"), ("promise", "load", "1m")]))]
    pub(crate) time: Duration,
    /// Election timeout, passed to `firn serve`
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "500ms")]
    pub(crate) cluster_election_timeout: Duration,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
    pub(crate) format: ReportFormat,
}

impl DemoArgs {
    /// The flags that are passed to `firn serve`.
    fn server_flags(&self) -> Vec<String> {
        let timeout = firn_api::duration::print(self.cluster_election_timeout);
        vec!["--cluster-election-timeout".into(), timeout]
    }
}

pub(crate) fn run(args: &DemoArgs) -> Result<()> {
    signals::on_signal(servers::kill_all)?;
    let dir = host::temp_dir("firn-demo")?;
    disk::warn_if_in_memory(dir.path());
    // The servers are this same executable, so one warning about a debug build covers them too.
    debug_build::warn_about_this_program();
    if args.shards {
        return growth::run(args, dir.path());
    }
    let show = match args.promise {
        Some(Promise::Latency) => latency::run,
        Some(Promise::Throughput) => throughput::run,
        Some(Promise::Memory) => memory::run,
        Some(Promise::Crash) => crash::run,
        Some(Promise::Load) => load::run,
        Some(Promise::Failover) | None => failover::run,
    };
    show(args, dir.path())
}
