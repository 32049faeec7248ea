//! Measures operations at size N and 10 N. Their cost should be about the same.
//!
//! N is a size, or a number of earlier operations. The run fails if the CPU time per operation grows more than 2.5
//! times.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use crate::Result;
use crate::client::{Client, scatter};
use crate::server::Server;

const MAX_RATIO: f64 = 2.5;
/// A measurement lasts until the server has used this much CPU time, or for `MAX_STEPS`.
const MIN_CPU_MICROS: u64 = 400_000;
const MAX_STEPS: u64 = 200_000;
const PIPELINE_STEPS: u64 = 50;

/// A name, N, the commands that are repeated N times to fill the store, and the commands of one measured step.
///
/// Commands are separated by `; `. `{i}` is the number of the repetition, and continues from N in the measured steps.
/// `{r}` is a random number from 1 to N, and `{n}` is N. `{text}` is N bytes.
/// The fill `watch` opens a watch on other keys.
type Scenario = (&'static str, u64, &'static str, &'static str);

/// The fill includes the reads, because it is their scans that make the engine drop the tombstones.
const LARGE_POOL: &str = "SADD s a{i}; SADD s b{5000}; SREM s a{i}; SRANDMEMBER s; SSCAN s 0";

#[rustfmt::skip]
const SCENARIOS: &[Scenario] = &[
    ("leaderboard", 10_000, "ZADD z {i} m{i}", "ZINCRBY z 3 m{r}; ZREVRANK z m{r}"),
    ("zset-by-index", 10_000, "ZADD z {i} m{i}", "ZRANGE z {r} {r}; ZCOUNT z 5 {r}"),
    ("zset-top-churn", 3_000, "ZADD z {r} m{i}; ZADD z inf top; ZREM z top", "ZREVRANGE z 0 0"),
    ("zpopmax", 3_000, "ZADD z {i} a{i} {i} b{i}; ZPOPMAX z", "ZADD z {r} a{i}; ZPOPMAX z"),
    ("large-top-ten", 20_000, "ZINCRBY z {r} m{5000}", "ZINCRBY z {r} m{5000}; ZREVRANGE z 0 9"),
    ("large-random-pool", 20_000, LARGE_POOL, LARGE_POOL),
    ("delayed-jobs", 3_000, "ZADD z inf m{500}; ZADD z {i} j{i}; ZREM z j{i}", "ZADD z {i} j{i}; ZRANGEBYSCORE z -inf {i} LIMIT 0 1; ZREM z j{i}"),
    ("intersection", 10_000, "SADD s m{i}; SADD few m{10}", "SINTER s few; SINTERCARD 2 s s LIMIT 1"),
    ("list-with-gap", 10_000, "RPUSH l {i} x; LREM l -1 x", "LINDEX l {r}; LPOS l {i} RANK -1 MAXLEN 5"),
    ("capped-log", 10_000, "LPUSH l {i}", "LPUSH l {i}; LTRIM l 0 {n}"),
    ("consumer-group", 5_000, "XADD x * f v", "XADD x MAXLEN {n} * f v; XINFO STREAM x"),
    ("bitmap", 1_000, "SETRANGE b {i}000 some-bits", "SETBIT b {r}777 1; GETBIT b {r}333; BITCOUNT b 0 9"),
    ("append", 1_000, "SETRANGE b {i}000 text", "APPEND b more; EXPIRE b 9{i}"),
    ("large-value", 100_000, "SET v {text}", "EXISTS v; TTL v; TYPE v; STRLEN v; GETRANGE v {r} {r}"),
    ("hyperloglog", 10_000, "PFADD p {i}", "PFADD p {i}; PFCOUNT p"),
    ("dbsize", 10_000, "SET k{i} v", "SET k{r} w; DBSIZE"),
    ("watches", 1_000, "watch", "SET k{r} v"),
];

/// Expands the commands of repetition `i`. A number in braces is a random number from 1 to that number.
fn expand(template: &str, i: u64, n: u64) -> impl Iterator<Item = String> {
    template.split("; ").map(move |command| {
        let mut parts = command.split('{');
        let mut line = parts.next().unwrap_or_default().to_owned();
        for (name, rest) in parts.filter_map(|part| part.split_once('}')) {
            line += &match name {
                "i" => (i + 1).to_string(),
                "n" => n.to_string(),
                "text" => (0..n)
                    .map(|at| char::from(b'a' + scatter(at, 26) as u8))
                    .collect(),
                limit => (1 + scatter(i, limit.parse().unwrap_or(n))).to_string(),
            };
            line += rest;
        }
        line
    })
}

fn open_watch(server: &Server, i: u64) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(&server.http)?;
    let request = format!("GET /v1/watch?prefix=other{i}/ HTTP/1.1\r\nHost: localhost\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let mut status = [0; 12];
    stream.read_exact(&mut status)?;
    if status.ends_with(b"200") {
        Ok(stream)
    } else {
        Err(format!("watch {i} was refused").into())
    }
}

/// The server's CPU time per step, in microseconds.
fn measure(firn: &Path, &(_, _, fill, step): &Scenario, n: u64) -> Result<f64> {
    let server = Server::start(
        firn,
        &["--durability", "buffered", "--limits-watches", "20000"],
    )?;
    let mut client = Client::connect(&server.resp)?;
    let mut repeat = |template, from: u64, to: u64| {
        let commands: Vec<_> = (from..to).flat_map(|i| expand(template, i, n)).collect();
        client.pipeline(&commands)
    };
    let mut watches = Vec::new();
    match fill {
        "watch" => {
            watches = (0..n)
                .map(|i| open_watch(&server, i))
                .collect::<Result<_>>()?
        }
        _ if fill.contains("{text}") => repeat(fill, 0, 1)?,
        _ => (0..n)
            .step_by(500)
            .try_for_each(|from| repeat(fill, from, n.min(from + 500)))?,
    }
    repeat(step, n, n + 1)?;
    let (before, mut steps) = (server.cpu_micros()?, 0);
    while steps < MAX_STEPS && server.cpu_micros()? - before < MIN_CPU_MICROS {
        repeat(step, n + 1 + steps, n + 1 + steps + PIPELINE_STEPS)?;
        steps += PIPELINE_STEPS;
    }
    if !watches.is_empty() {
        // Watches see a buffered write only after the next fsync.
        std::thread::sleep(std::time::Duration::from_millis(1_500));
    }
    Ok((server.cpu_micros()? - before) as f64 / steps as f64)
}

/// Runs the scenarios with these names, or all. Returns whether each stays within [`MAX_RATIO`].
pub(crate) fn run(firn: &Path, names: &[&str]) -> Result<bool> {
    let known: Vec<_> = SCENARIOS.iter().map(|scenario| scenario.0).collect();
    if let Some(name) = names.iter().find(|name| !known.contains(name)) {
        return Err(format!("no scenario {name:?}; choose from {}", known.join(", ")).into());
    }
    println!(
        "{:20}{:>10}{:>10}{:>10}{:>7}",
        "scenario", "N", "us at N", "at 10 N", "ratio"
    );
    let mut passed = true;
    for scenario @ &(name, n, ..) in SCENARIOS {
        if names.is_empty() || names.contains(&name) {
            let (small, large) = (
                measure(firn, scenario, n)?,
                measure(firn, scenario, 10 * n)?,
            );
            let ratio = large / small;
            let verdict = if ratio > MAX_RATIO { "  GROWS" } else { "" };
            println!("{name:20}{n:>10}{small:>10.1}{large:>10.1}{ratio:>7.1}{verdict}");
            passed &= ratio <= MAX_RATIO;
        }
    }
    Ok(passed)
}
