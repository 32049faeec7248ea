//! A cgroup (v1 or v2) that limits its processes to a share of one CPU. A signal leaves it behind, empty.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use crate::Result;
use crate::cgroup::{ROOT, below_own, create_dir, has_v2, new_name, remove_dir, write};

/// Short, so that the quota resembles a slow CPU rather than a series of pauses.
const PERIOD_MICROS: u64 = 10_000;
const WHOLE_CPU: u64 = 100;

/// Removed when dropped, which must happen after its processes have ended.
pub(crate) struct CpuQuota(PathBuf);

impl CpuQuota {
    /// The kernel's least quota is a millisecond.
    pub(crate) const PERCENTS: RangeInclusive<u64> = 10..=WHOLE_CPU;

    /// Creates a cgroup that has no limit yet.
    pub(crate) fn create() -> Result<Self> {
        let dir = if has_v2() {
            Path::new(ROOT).join(new_name())
        } else {
            below_own("cpu", &new_name())?
        };
        create_dir(&dir)?;
        Ok(Self(dir))
    }

    pub(crate) fn add(&self, pid: u32) -> Result {
        write(&self.0, "cgroup.procs", pid)
    }

    /// The processes must be bound to one CPU, because 100 % is no limit.
    pub(crate) fn limit(&self, percent: u64) -> Result {
        if percent == WHOLE_CPU {
            return self.lift();
        }
        let quota_micros = PERIOD_MICROS * percent / WHOLE_CPU;
        if has_v2() {
            return write(
                &self.0,
                "cpu.max",
                format!("{quota_micros} {PERIOD_MICROS}"),
            );
        }
        write(&self.0, "cpu.cfs_period_us", PERIOD_MICROS)?;
        write(&self.0, "cpu.cfs_quota_us", quota_micros)
    }

    pub(crate) fn lift(&self) -> Result {
        if has_v2() {
            write(&self.0, "cpu.max", "max")
        } else {
            write(&self.0, "cpu.cfs_quota_us", "-1")
        }
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        remove_dir(&self.0);
    }
}
