//! Timely replies at up to three times the capacity, and the recovery from a pause.
//!
//! The overload must reach the servers. So they have a CPU of their own, or a share of it, and a cell whose load was
//! not offered in full has no result.

mod calls;
pub(crate) mod cell;
mod generator;
mod haproxy;
mod log;
pub(crate) mod matrix;
mod reply;
mod selection;
mod servers;
mod socket;
mod tally;
mod tls;
mod trial;

use std::path::Path;
use std::process::Command;

use crate::Result;
use crate::bench::cpus::Cpus;
use crate::bench::options::Options;
use crate::bench::results::{CAPACITY, OFFERED_RATE, RECOVERY, Results, TIMELY_SHARE};
use crate::bench::{OPEN_FILES, machine};
use crate::cpu_quota::CpuQuota;
use cell::{Cell, HEADING};
use matrix::{Request, Setup};
use selection::Selection;
use servers::Servers;
use trial::Trial;

/// The times follow from the clients' timeout, so `--quick` has fewer cells instead.
const QUICK: &[&str] = &["range-1k", "3x", "--seconds", "1"];

/// Fails unless all set-ups can be started.
pub(crate) fn check_tools() -> Result {
    machine::output(Command::new(haproxy::PROGRAM).arg("-v"))?;
    machine::output(Command::new("openssl").arg("version"))?;
    CpuQuota::create().map(drop)
}

/// Measures the selected loads of one request on new servers, and prints each cell.
fn measure(
    firn: &Path,
    setup: Setup,
    request: Request,
    selection: &Selection,
) -> Result<Vec<Cell>> {
    let cpus = Cpus::allowed()?;
    let mut servers = Servers::start(firn, setup, &cpus)?;
    let cpu_percent = selection.cpu_percent.unwrap_or(request.cpu_percent());
    let capacity = Trial::begin(&servers, request, cpu_percent)?.capacity()?;
    let mut cells = Vec::new();
    for load in selection.loads(request) {
        let trial = Trial::begin(&servers, request, cpu_percent)?;
        let cell = trial.measure(capacity, load, selection.counted());
        servers.check_running()?;
        let cell = cell?;
        println!("{cell}");
        cells.push(cell);
    }
    Ok(cells)
}

/// `workloads overload`, which only prints. Returns whether all cells have a result.
pub(crate) fn run_selection(firn: &Path, args: &[&str]) -> Result<bool> {
    let selection = Selection::parse(args)?;
    log::begin()?;
    machine::version(firn)?;
    machine::check_open_files(OPEN_FILES)?;
    println!("{HEADING}");
    let mut is_sound = true;
    for setup in selection.setups() {
        for request in selection.requests() {
            match measure(firn, setup, request, &selection) {
                Ok(cells) => is_sound &= cells.iter().all(|cell| cell.flaws().is_empty()),
                Err(error) => {
                    println!("{} {} failed: {error}", setup.name(), request.name());
                    is_sound = false;
                }
            }
        }
    }
    Ok(is_sound)
}

fn record(cell: &Cell, system: &str, results: &mut Results) {
    let workload = cell.request.workload(cell.load);
    results.add(&workload, OFFERED_RATE, system, cell.offered_per_second());
    match cell.recovery {
        Some(time) => results.add(&workload, RECOVERY, system, time.as_secs_f64()),
        None => results.add(&workload, TIMELY_SHARE, system, cell.timely_percent()),
    }
    let flaws = cell.flaws();
    if !flaws.is_empty() {
        results.run["void"][system][&workload] = flaws.join("; ").into();
    }
}

/// One void round voids its cell. The generator falls short when the servers do worst, so the others would flatter.
fn remove_void(results: &mut Results) {
    let void = &results.run["void"];
    results
        .figures
        .retain(|it| it.metric == OFFERED_RATE || void[&it.system][&it.workload].is_null());
}

pub(super) fn run(options: &Options, results: &mut Results) -> Result {
    let selection = Selection::parse(if options.is_quick { QUICK } else { &[] })?;
    log::begin()?;
    for _ in 0..options.rounds {
        println!("{HEADING}");
        for setup in selection.setups() {
            for request in selection.requests() {
                for build in options.builds() {
                    let system = setup.system(build.name);
                    let cells = measure(&build.path, setup, request, &selection)
                        .map_err(|error| format!("{system}, {}: {error}", request.name()))?;
                    results.add(
                        request.name(),
                        CAPACITY,
                        &system,
                        cells[0].capacity.per_second,
                    );
                    for cell in &cells {
                        record(cell, &system, results);
                    }
                }
            }
        }
    }
    remove_void(results);
    Ok(())
}
