//! The figures of the README: the runs of each `firn demo`. A figure's system is its command.

use std::iter::repeat_n;
use std::process::Command;

use serde_json::Value;

use crate::Result;
use crate::bench::machine;
use crate::bench::options::Options;
use crate::bench::report::numbers::abbreviated;
use crate::bench::results::{P50, P99, RATE, Results, TIME};

/// The `memory` of the server in `firn demo memory` and `throughput`.
const MEMORY_MIB: f64 = 32.0;
const FLOOD_PERCENT: u64 = 200;
/// The pause of a failover varies widely, so the README quotes the median of so many.
const FAILOVERS: usize = 21;
/// One stall can decide a p99.
const FLOODS: usize = 3;

fn number(row: &Value, name: &str) -> Result<f64> {
    Ok(row[name]
        .as_f64()
        .ok_or(format!("a demo reported no {name} in {row}"))?)
}

fn seconds(row: &Value, name: &str) -> Result<f64> {
    Ok(number(row, name)? / 1e3)
}

fn last_row(report: &Value, is_wanted: fn(&Value) -> bool) -> &Value {
    let mut rows = report["rows"].as_array().into_iter().flatten();
    rows.rfind(|row| is_wanted(row)).unwrap_or(report)
}

pub(super) fn run(options: &Options, results: &mut Results) -> Result {
    let floods = if options.is_quick { 1 } else { FLOODS };
    let failovers = if options.is_quick { 1 } else { FAILOVERS };
    let mut demos = vec!["latency", "throughput", "memory", "crash"];
    demos.extend(repeat_n("load", floods));
    demos.extend(repeat_n("failover", failovers));
    for demo in demos {
        let mut command = Command::new(&options.firn.path);
        command.args(["demo", demo, "--quiet", "--format=json"]);
        if demo == "failover" {
            command.arg("--time=4s");
        } else if options.is_quick {
            command.args(["--size=64MiB", "--time=1s"]);
        }
        let report: Value = serde_json::from_str(&machine::output(&mut command)?)?;
        let last = last_row(&report, |_| true);
        let mut add = |name: &str, metric, value| {
            results.add(name, metric, &format!("firn demo {demo}"), value)
        };
        match demo {
            "latency" => {
                let put = last_row(&report, |row| row["request"] == "put");
                add(
                    "median put of 100 bytes, by one client",
                    P50,
                    seconds(put, "p50_ms")?,
                );
            }
            "throughput" => {
                let times = number(last, "data_mib")? / MEMORY_MIB;
                let batch = number(last, "keys_per_batch")?;
                let time = number(last, "seconds")?;
                let name = format!(
                    "keys with 100-byte values, overwritten in batches of {batch}, for {time} s at {times:.0} times the memory"
                );
                add(&name, RATE, number(last, "keys_per_second")?);
            }
            "memory" => {
                let times = number(last, "data_mib")? / MEMORY_MIB;
                let name = format!("median cold get of 1 KiB, at {times:.0} times the memory");
                add(&name, P50, seconds(last, "cold_p50_ms")?);
            }
            "crash" => {
                let keys = abbreviated(number(last, "keys")?);
                let name = format!("restart after `kill -9`, with {keys} keys");
                add(&name, TIME, seconds(last, "restart_ms")?);
            }
            "load" => {
                let row = last_row(&report, |row| row["load_percent"] == FLOOD_PERCENT);
                let name = "p99 of a light client's gets and puts, beside a flood of large requests on 64 connections";
                add(name, P99, seconds(row, "light_p99_ms")?);
            }
            _ => {
                let name = format!(
                    "pause of eight busy writers after `kill -9` of the leader of three; median of {failovers} runs"
                );
                add(&name, TIME, seconds(&report, "gap_ms")?);
            }
        }
    }
    Ok(())
}
