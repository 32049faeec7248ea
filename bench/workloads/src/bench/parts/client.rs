//! Ten minutes of writes and YCSB, by programs that make single calls through the Rust client.

use super::limited::Store;
use super::sustained::SINGLE_PUTS;
use super::ycsb;
use crate::Result;
use crate::bench::options::Options;
use crate::bench::results::{OWN, RATE, Results};

pub(super) fn run(options: &Options, results: &mut Results) -> Result {
    for store in Store::for_programs(options)? {
        SINGLE_PUTS.measure(&store, options, results)?;
    }
    ycsb::compare(&Store::for_programs(options)?, options, results)
}

/// The README's figure for throughput, in the form of a demo's.
pub(crate) fn headline(results: &Results) -> Result<Results> {
    let rate = results.get(SINGLE_PUTS.name, RATE, OWN);
    let rate = rate.ok_or("the part `client` has no rate of single puts")?;
    let mut headline = Results::default();
    headline.add(
        "single puts of 100 bytes, 800 at a time, in the last five of ten minutes",
        RATE,
        "cargo xtask bench client",
        rate.median(),
    );
    Ok(headline)
}
