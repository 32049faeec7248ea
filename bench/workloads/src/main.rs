//! Measures real server processes: beside their rivals, and as their data and their age grow. Linux only: it reads
//! `/proc`.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a command-line tool"
)]
#![allow(
    clippy::disallowed_methods,
    reason = "measures real processes on the real clock"
)]

mod bench;
mod cgroup;
mod churn;
mod client;
mod cpu_quota;
mod growth;
mod grpc;
mod http;
mod server;
mod shards;
mod slow_disk;
mod soak;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

const HELP: &str = "\
Usage: cargo xtask workloads growth FIRN [NAME...]
       cargo xtask workloads soak FIRN [MINUTES]
       cargo xtask workloads churn FIRN server|cluster [MINUTES]
       cargo xtask workloads balance FIRN [MIB [SECONDS]]
       cargo xtask workloads overload FIRN [SET-UP|REQUEST|LOAD...] [--cpu PERCENT] [--seconds N]

FIRN is the binary to measure, usually target/dist/firn.

  growth  Measure the server's CPU time per operation at size N and 10 N. Fails if it grows more
          than 2.5 times. NAME selects scenarios
  soak    Run every protocol on two shards of three nodes in cgroups of 256 MiB, with backups,
          elections and one slow disk, for MINUTES (default 60). Fails if CPU time per request,
          memory or disk in the last third exceed those of the middle third by 10 %. Needs root.
          Caches fill for about 40 minutes, so a shorter run can fail without a leak
  churn   Create keys that expire as fast as possible, for MINUTES (default 10). Fails unless the
          data files level off, and are within twice the live data two minutes later
  balance Grow a store with MIB (default 1024) of data from one shard to three, under load. Fails
          if a request fails, if the sizes end more than 20 % apart, or if a range moves within
          SECONDS (default 600) after the balancer has come to rest
  overload
          Print cells of the benchmark's part `overload`, as rates per second, and store nothing.
          Fails if a cell is void. Needs root. Of a kind that is not named, all are measured:
            SET-UP     direct, timeout, tls, follower, shard, haproxy, queue
            REQUEST    range-1k, range-10k, get, put
            LOAD       pause, or a multiple of the capacity such as 3x or 1.5x
            --cpu      The servers' share of their CPU, from 10 to 100 (default: by the request)
            --seconds  For how long the requests of a steady load count (default 3)
";

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// A server's error reply. The connection can still be used.
#[derive(Debug)]
struct ErrorReply(String);

impl std::fmt::Display for ErrorReply {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for ErrorReply {}

fn minutes(args: &[&str], default: u64) -> Result<u64> {
    if args.is_empty() {
        return Ok(default);
    }
    let text = args.join(" ");
    match text.parse() {
        Ok(minutes @ 1..) => Ok(minutes),
        _ => Err(format!("MINUTES must be a positive number, not {text:?}").into()),
    }
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let passed = match args[..] {
        ["growth", firn, ref names @ ..] => growth::run(Path::new(firn), names),
        ["bench", ref rest @ ..] => bench::run(rest),
        ["overload", firn, ref rest @ ..] if !args.contains(&"--help") => {
            bench::run_overload(firn.as_ref(), rest)
        }
        ["soak", firn, ref rest @ ..] => {
            minutes(rest, 60).and_then(|minutes| soak::run(firn.as_ref(), minutes))
        }
        ["churn", firn, kind @ ("server" | "cluster"), ref rest @ ..] => minutes(rest, 10)
            .and_then(|minutes| churn::run(firn.as_ref(), kind == "cluster", minutes)),
        ["balance", firn, ref numbers @ ..] if numbers.len() <= 2 => {
            let number = |at: usize, default| numbers.get(at).map_or(Ok(default), |n| n.parse());
            match (number(0, 1_024), number(1, 600)) {
                (Ok(mebibytes @ 1..), Ok(seconds)) => {
                    shards::balance::run(firn.as_ref(), mebibytes, Duration::from_secs(seconds))
                }
                _ => Err("MIB and SECONDS must be numbers, and MIB at least 1".into()),
            }
        }
        _ => {
            eprint!("{HELP}");
            return ExitCode::from(2);
        }
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("workloads: {error}");
            ExitCode::from(2)
        }
    }
}
