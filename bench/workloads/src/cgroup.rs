//! A cgroup (v1 or v2) that limits a server's memory, including its page cache, and counts its disk reads.
//!
//! It is called `firn-workloads-PID-NUMBER`. A signal leaves it behind, empty.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::Result;

pub(crate) const ROOT: &str = "/sys/fs/cgroup";
/// A rate that no disk reaches. Some kernels count the I/O of a v1 cgroup only if it has a limit.
const NO_THROTTLE: u64 = 1 << 40;

/// Removed when dropped, which must happen after its processes have ended.
pub(crate) struct Cgroup {
    /// In v2 these are the same directory.
    memory: PathBuf,
    io: PathBuf,
    /// The disk, as `MAJOR:MINOR`.
    disk: String,
}

pub(crate) fn write(dir: &Path, name: &str, text: impl ToString) -> Result {
    let path = dir.join(name);
    fs::write(&path, text.to_string())
        .map_err(|error| format!("{}: {error}", path.display()).into())
}

/// The directory of a new v1 cgroup below that of this process, whose limits therefore still apply.
pub(crate) fn below_own(controller: &str, name: &str) -> Result<PathBuf> {
    let cgroups = fs::read_to_string("/proc/self/cgroup")?;
    for line in cgroups.lines() {
        // Controllers can share a line, as in `1:cpu,cpuacct:/`.
        if let Some((label, own)) = line.split_once(":/")
            && label.split([':', ',']).any(|word| word == controller)
        {
            return Ok(Path::new(ROOT).join(controller).join(own).join(name));
        }
    }
    Err(format!("no cgroup controller {controller}").into())
}

pub(crate) fn has_v2() -> bool {
    Path::new(ROOT).join("cgroup.controllers").exists()
}

pub(crate) fn new_name() -> String {
    static CREATED: AtomicU32 = AtomicU32::new(0);
    let number = CREATED.fetch_add(1, Ordering::Relaxed);
    format!("firn-workloads-{}-{number}", std::process::id())
}

pub(crate) fn create_dir(dir: &Path) -> Result {
    fs::create_dir_all(dir).map_err(|error| {
        format!("cannot create {}, which needs root: {error}", dir.display()).into()
    })
}

pub(crate) fn remove_dir(dir: &Path) {
    if dir.exists()
        && let Err(error) = fs::remove_dir(dir)
    {
        eprintln!("workloads: cannot remove {}: {error}", dir.display());
    }
}

/// The whole disk that holds `dir`.
fn disk_of(dir: &Path) -> Result<String> {
    let device = fs::metadata(dir)?.dev();
    let major = device >> 8 & 0xfff;
    let minor = device & 0xff | device >> 12 & 0xf_ff00;
    let mut block = fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).map_err(|_| {
        format!(
            "{} is not on a block device: set TMPDIR to a directory on a disk",
            dir.display()
        )
    })?;
    if block.join("partition").exists() {
        block.pop();
    }
    Ok(fs::read_to_string(block.join("dev"))?.trim().to_owned())
}

impl Cgroup {
    /// Creates a cgroup with this memory limit and no swap, for a server whose data is in `dir`.
    pub(crate) fn create(limit_bytes: u64, dir: &Path) -> Result<Self> {
        let name = new_name();
        let disk = disk_of(dir)?;
        let cgroup = if has_v2() {
            // In v2, a cgroup with processes cannot give controllers to its children. Only the root can.
            let dir = Path::new(ROOT).join(name);
            Self {
                memory: dir.clone(),
                io: dir,
                disk,
            }
        } else {
            Self {
                memory: below_own("memory", &name)?,
                io: below_own("blkio", &name)?,
                disk,
            }
        };
        for dir in [&cgroup.memory, &cgroup.io] {
            create_dir(dir)?;
        }
        let (limit, swap, swap_bytes) = if cgroup.is_v2() {
            ("memory.max", "memory.swap.max", 0)
        } else {
            (
                "memory.limit_in_bytes",
                "memory.memsw.limit_in_bytes",
                limit_bytes,
            )
        };
        write(&cgroup.memory, limit, limit_bytes)?;
        if cgroup.memory.join(swap).exists() {
            write(&cgroup.memory, swap, swap_bytes)?;
        }
        cgroup.count_reads()?;
        Ok(cgroup)
    }

    fn is_v2(&self) -> bool {
        self.memory == self.io
    }

    /// A command that enters the cgroup before it runs `program`.
    pub(crate) fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("sh");
        let script =
            r#"echo $$ >"$1/cgroup.procs" && echo $$ >"$2/cgroup.procs" && shift 2 && exec "$@""#;
        command.args(["-c", script, "sh"]);
        command.arg(&self.memory).arg(&self.io).arg(program);
        command
    }

    fn count_reads(&self) -> Result {
        if self.is_v2() {
            return Ok(());
        }
        let limit = format!("{} {NO_THROTTLE}", self.disk);
        write(&self.io, "blkio.throttle.read_bps_device", limit)
    }

    /// The number of reads that the cgroup has asked of the disk.
    pub(crate) fn disk_reads(&self) -> Result<u64> {
        let (file, label) = if self.is_v2() {
            ("io.stat", " rios=")
        } else {
            ("blkio.throttle.io_serviced", " Read ")
        };
        let text = fs::read_to_string(self.io.join(file))?;
        Ok(counter(&text, &self.disk, label))
    }
}

/// The number after `label` on a line about `disk`. A disk has no line until it is used.
fn counter(text: &str, disk: &str, label: &str) -> u64 {
    let mut lines = text
        .lines()
        .filter(|line| line.split(' ').next() == Some(disk));
    let number = lines.find_map(|line| line.split_once(label)?.1.split(' ').next()?.parse().ok());
    number.unwrap_or(0)
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        for dir in [&self.memory, &self.io] {
            remove_dir(dir);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_read_in_both_formats() {
        let v1 = "8:16 Read 1\n8:1 Read 20\n8:1 Write 30\nTotal 51\n";
        assert_eq!(counter(v1, "8:1", " Read "), 20);
        assert_eq!(counter(v1, "8:1", " Write "), 30);
        let v2 = "8:16 rbytes=1 rios=2\n8:1 rbytes=4096 wbytes=0 rios=7 wios=0\n";
        assert_eq!(counter(v2, "8:1", " rios="), 7);
        assert_eq!(counter(v2, "8:1", " rbytes="), 4096);
        assert_eq!(counter(v2, "9:0", " rios="), 0);
    }
}
