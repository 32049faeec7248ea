//! Compares servers on a sorted set of a million members.

use std::path::Path;

use crate::Result;
use crate::client::{Client, scatter};
use crate::server::Server;

const MEMBERS: u64 = 1_000_000;
const MAX_SCORE: u64 = 1_000_000_000;
const PIPELINE_STEPS: u64 = 16;
const ROUNDS: u64 = 5;

fn member(number: u64) -> String {
    format!("m:{number:012}")
}

fn zadd(i: u64) -> Vec<String> {
    let (score, member) = (
        scatter(2 * i, MAX_SCORE),
        member(scatter(2 * i + 1, MEMBERS)),
    );
    vec![format!("ZADD z {score} {member}")]
}

fn zincrby_and_zrevrank(i: u64) -> Vec<String> {
    let member = member(scatter(3 * i, MEMBERS));
    vec![
        format!("ZINCRBY z {} {member}", scatter(i, MEMBERS)),
        format!("ZREVRANK z {member}"),
    ]
}

/// Prints the CPU time per step of each server. The servers take turns.
fn compare(
    servers: &[(&str, Server)],
    name: &str,
    step: fn(u64) -> Vec<String>,
    steps: u64,
) -> Result {
    let mut micros = vec![Vec::new(); servers.len()];
    for round in 0..ROUNDS {
        for ((_, server), micros) in servers.iter().zip(&mut micros) {
            let (mut client, before) = (Client::connect(&server.resp)?, server.cpu_micros()?);
            for first in (round * steps..(round + 1) * steps).step_by(PIPELINE_STEPS as usize) {
                client.pipeline(
                    &(first..first + PIPELINE_STEPS)
                        .flat_map(step)
                        .collect::<Vec<_>>(),
                )?;
            }
            micros.push((server.cpu_micros()? - before) as f64 / steps as f64);
        }
    }
    for ((server, _), mut micros) in servers.iter().zip(micros) {
        micros.sort_by(f64::total_cmp);
        let (min, median, max) = (
            micros[0],
            micros[micros.len() / 2],
            micros[micros.len() - 1],
        );
        println!("{name:20}{server:8}{median:>8.1} [{min:.1}-{max:.1}] us");
    }
    Ok(())
}

/// `old` is a build without the rank index. It is left out of the comparison of ranks, which it computes by scanning.
pub(crate) fn run(firn: &Path, redis: &Path, old: &Path) -> Result {
    let flags = ["--durability", "buffered"];
    let servers = [
        ("firn", Server::start(firn, &flags)?),
        ("redis", Server::start_redis(redis)?),
        ("old", Server::start(old, &flags)?),
    ];
    for (_, server) in &servers {
        let mut client = Client::connect(&server.resp)?;
        for first in (0..MEMBERS).step_by(1_000) {
            // The multiplier has no factor in common with `MEMBERS`, so each member occurs once, in scattered order.
            let pair = |i| {
                format!(
                    " {} {}",
                    i * (MAX_SCORE / MEMBERS),
                    member(i * 387_420_489 % MEMBERS)
                )
            };
            let pairs: String = (first..first + 1_000).map(pair).collect();
            client.pipeline(&[format!("ZADD z{pairs}")])?;
        }
    }
    compare(&servers, "ZADD", zadd, 32_000)?;
    compare(
        &servers[..2],
        "ZINCRBY, ZREVRANK",
        zincrby_and_zrevrank,
        16_000,
    )
}
