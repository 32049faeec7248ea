//! Gives servers and their clients separate CPUs. New threads and processes inherit those of the main thread.

use std::process::Command;

use super::machine;
use crate::Result;

/// The CPUs that this program may use. Dropping it lets the main thread use all of them again.
pub(super) struct Cpus(Vec<String>);

fn move_to(cpus: &[String]) -> Result {
    let pid = std::process::id().to_string();
    machine::output(Command::new("taskset").args(["-pc", &cpus.join(","), &pid])).map(drop)
}

impl Cpus {
    pub(super) fn allowed() -> Result<Self> {
        let list =
            machine::property("/proc/self/status", "Cpus_allowed_list").ok_or("no list of CPUs")?;
        let mut cpus = Vec::new();
        for range in list.split(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let numbers = first.parse::<u32>()?..=last.parse()?;
            cpus.extend(numbers.map(|number| number.to_string()));
        }
        if cpus.len() < 2 {
            return Err("this part needs two CPUs".into());
        }
        Ok(Self(cpus))
    }

    pub(super) fn use_first(&self) -> Result {
        move_to(&self.0[..1])
    }

    pub(super) fn use_others(&self) -> Result {
        move_to(&self.0[1..])
    }
}

impl Drop for Cpus {
    fn drop(&mut self) {
        if let Err(error) = move_to(&self.0) {
            eprintln!("later parts may lack a CPU: {error}");
        }
    }
}
