//! What a run records about its machine and its programs.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::Result;

/// Runs a command, and returns its trimmed output.
pub(super) fn output(command: &mut Command) -> Result<String> {
    let program = command.get_program().display().to_string();
    let output = command
        .output()
        .map_err(|error| format!("cannot run {program}: {error}"))?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{program} ended with {}: {errors}", output.status).into());
    }
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

pub(super) fn version(program: &Path) -> Result<String> {
    let text = output(Command::new(program).arg("--version"))?;
    let mut words = text.split([' ', '=', '\n']);
    let version = words.find(|word| word.starts_with(|first: char| first.is_ascii_digit()));
    Ok(version
        .ok_or(format!("{} names no version", program.display()))?
        .to_owned())
}

/// The commit of this checkout, with a mark if the product's source differs from it.
pub(super) fn commit() -> Result<String> {
    let git = |args: &str| output(Command::new("git").args(args.split(' ')));
    let mut commit = git("rev-parse --short=8 HEAD")?;
    if !git("status --porcelain crates src Cargo.toml Cargo.lock")?.is_empty() {
        commit.push_str("-modified");
    }
    Ok(commit)
}

pub(super) fn property(file: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    let (_, value) = text
        .lines()
        .find(|line| line.starts_with(name))?
        .split_once(':')?;
    Some(value.trim().to_owned())
}

pub(super) fn describe() -> Result<String> {
    let cpus = std::thread::available_parallelism()?;
    let model = property("/proc/cpuinfo", "model name").unwrap_or(std::env::consts::ARCH.into());
    let memory = property("/proc/meminfo", "MemTotal").ok_or("this command needs Linux's /proc")?;
    let gibibytes = memory
        .trim_end_matches(" kB")
        .parse::<u64>()?
        .div_ceil(1 << 20);
    let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let kernel = release.split(['-', '\n']).next().unwrap_or_default();
    let disk = output(
        Command::new("df")
            .arg("--output=fstype")
            .arg(std::env::temp_dir()),
    )?;
    let file_system = disk.lines().last().unwrap_or_default();
    let flags = property("/proc/cpuinfo", "flags").unwrap_or_default();
    let kind = if flags.contains("hypervisor") {
        "vCPUs"
    } else {
        "CPUs"
    };
    Ok(format!(
        "{cpus} {kind} ({model}), {gibibytes} GiB, Linux {kernel}, {file_system}"
    ))
}

/// Fails unless the temporary directory has this much room.
pub(super) fn check_space(gigabytes: u64) -> Result {
    let dir = std::env::temp_dir();
    let report = output(Command::new("df").args(["--output=avail", "-B1"]).arg(&dir))?;
    let free: u64 = report.lines().last().unwrap_or_default().trim().parse()?;
    if free < gigabytes * 1_000_000_000 {
        return Err(format!(
            "{} has less than {gigabytes} GB free; set TMPDIR",
            dir.display()
        )
        .into());
    }
    Ok(())
}

/// Fails unless this process may open so many files.
pub(super) fn check_open_files(needed: u64) -> Result {
    let limit = output(Command::new("sh").args(["-c", "ulimit -n"]))?;
    if limit.parse().is_ok_and(|limit: u64| limit < needed) {
        return Err(format!("only {limit} files may be open; run `ulimit -n {needed}`").into());
    }
    Ok(())
}

/// CPU time in ticks. Only user time is attributed, because kernel threads work for the servers too.
pub(super) struct Usage {
    /// Includes idle time.
    all: u64,
    user: u64,
    /// What the host of a virtual machine gave to others.
    stolen: u64,
    /// Of this process, and of its descendants that have ended.
    own_user: u64,
}

impl Usage {
    pub(super) fn now() -> Result<Self> {
        const STATES: usize = 8;
        const STEAL: usize = 7;
        const UTIME: usize = 11;
        const CUTIME: usize = 13;
        let numbers = |text: &str| -> Vec<u64> {
            text.split_whitespace()
                .map(|word| word.parse().unwrap_or(0))
                .collect()
        };
        let machine = numbers(fs::read_to_string("/proc/stat")?.trim_start_matches("cpu"));
        let own = fs::read_to_string("/proc/self/stat")?;
        let own = numbers(own.rsplit(") ").next().unwrap_or_default());
        Ok(Self {
            all: machine[..STATES].iter().sum(),
            user: machine[0] + machine[1],
            stolen: machine[STEAL],
            own_user: own[UTIME] + own[CUTIME],
        })
    }

    pub(super) fn percent_stolen_since(&self, earlier: &Self) -> u64 {
        100 * (self.stolen - earlier.stolen) / (self.all - earlier.all).max(1)
    }

    pub(super) fn percent_of_others_since(&self, earlier: &Self) -> u64 {
        let others = (self.user - earlier.user).saturating_sub(self.own_user - earlier.own_user);
        100 * others / (self.all - earlier.all).max(1)
    }
}
