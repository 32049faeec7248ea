//! The time of a single server: a wall clock that never goes back, and that ignores short-lived jumps forward.
//!
//! This time decides expiry.
//!
//! * A jump forward would delete live data if it is the fault of a time server or an operator. So it is accepted only
//!   once it has persisted for [`JUMP_CONFIRMATION`]. Small adjustments and time spent suspended count at once.
//! * A jump back would revive expired keys. So the clock keeps a [lead](crate::lead) instead, and runs slower until the
//!   wall clock has caught up.
//!
//! The wall clock may also be set back while the server is stopped. So the server saves its time in the file
//! `FIRN-TIME`, and never starts before that time. The file has two [numbers](crate::fs::number_file): the time and
//! the lead. It is overwritten within one sector and is not synced: a power cut leaves an earlier time, or a file that
//! is ignored.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::Clock;
use crate::error::Result;
use crate::fs::owner::read_prefix;
use crate::fs::{Fs, OpenMode, number_file};
pub use crate::lead::JUMP_CONFIRMATION;
use crate::lead::{Lead, SLEW_DIVISOR, TOLERANCE_MS};

/// The largest adjustment forward that is accepted immediately.
pub const MAX_ADJUSTMENT: Duration = Duration::from_millis(TOLERANCE_MS);

const FILE: &str = "FIRN-TIME";
const MAGIC: &[u8; 8] = b"FIRNTIME";

/// Value of `jumped_ms` when no jump is pending.
const NONE: i64 = -1;

/// A thread-safe clock wrapper that never goes back, and ignores a jump forward until it has persisted for
/// [`JUMP_CONFIRMATION`].
#[derive(Debug)]
pub struct StableClock {
    inner: Arc<dyn Clock>,
    /// The accepted offset of the wall clock from [`Clock::since_boot`], in milliseconds. Excludes a pending jump.
    ahead_ms: AtomicI64,
    /// When the pending jump was first seen, in milliseconds of [`Clock::since_boot`].
    jumped_ms: AtomicI64,
    /// The time is at least this plus the [`slowed`] time since boot. It only grows.
    floor_ms: AtomicI64,
    /// The lead at the last reading.
    lead_ms: AtomicU64,
    /// When the lead last grew, in milliseconds of [`Clock::since_boot`].
    set_back_ms: AtomicI64,
}

fn ms(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

fn signed(time_ms: u64) -> i64 {
    i64::try_from(time_ms).unwrap_or(i64::MAX)
}

/// How far the clock advances in `elapsed_ms` while it has a lead.
fn slowed(elapsed_ms: i64) -> i64 {
    elapsed_ms - elapsed_ms / SLEW_DIVISOR.cast_signed()
}

impl StableClock {
    /// Wraps `inner` and trusts its current time.
    pub fn new(inner: Arc<dyn Clock>) -> Self {
        Self::not_before(inner, 0, 0)
    }

    /// Like [`StableClock::new`], but starts no earlier than the time that was [saved](save) in the directory `dir`.
    pub fn resume(inner: Arc<dyn Clock>, fs: &dyn Fs, dir: &Path) -> Self {
        let (time_ms, lead_ms) = read(fs, dir).unwrap_or_default();
        let stopped_at_ms = time_ms.saturating_sub(lead_ms);
        let stopped_ms = inner.unix_ms().saturating_sub(stopped_at_ms);
        // If the wall clock has made up most of the lead, it may have been wrong before, and no time may have passed.
        let passed_ms = if stopped_ms < lead_ms / 2 {
            slowed(signed(stopped_ms)).unsigned_abs()
        } else {
            0
        };
        Self::not_before(inner, time_ms.saturating_add(passed_ms), lead_ms)
    }

    fn not_before(inner: Arc<dyn Clock>, min_ms: u64, lead_ms: u64) -> Self {
        let wall = signed(inner.unix_ms());
        let at = ms(inner.since_boot());
        Self {
            inner,
            ahead_ms: AtomicI64::new(wall - at),
            jumped_ms: AtomicI64::new(NONE),
            floor_ms: AtomicI64::new(wall.max(signed(min_ms)) - slowed(at)),
            lead_ms: AtomicU64::new(lead_ms),
            set_back_ms: AtomicI64::new(at - ms(JUMP_CONFIRMATION)),
        }
    }

    /// The time at which the wall clock has just shown `wall_ms`.
    fn time_at(&self, wall_ms: u64) -> u64 {
        let wall = signed(wall_ms);
        let at = ms(self.inner.since_boot());
        let min_time = self.floor_ms.load(Ordering::Relaxed) + slowed(at);
        let accepted = self.without_jump(wall, at, min_time);
        if accepted > min_time {
            self.floor_ms
                .fetch_max(accepted - slowed(at), Ordering::Relaxed);
        }
        let time_ms = accepted.max(min_time).unsigned_abs();
        let lead_ms = Lead::new(time_ms, time_ms.saturating_sub(wall_ms)).ms();
        let last_lead_ms = self.lead_ms.load(Ordering::Relaxed);
        if lead_ms != last_lead_ms {
            if lead_ms > last_lead_ms.saturating_add(TOLERANCE_MS) {
                self.set_back_ms.store(at, Ordering::Relaxed);
            }
            self.lead_ms.store(lead_ms, Ordering::Relaxed);
        }
        time_ms
    }

    /// Returns the wall clock's reading `wall`, or during an unconfirmed jump forward what it would show without the
    /// jump. A jump up to `min_time` expires nothing, and needs no confirmation.
    fn without_jump(&self, wall: i64, at: i64, min_time: i64) -> i64 {
        let accepted_ahead_ms = self.ahead_ms.load(Ordering::Relaxed);
        let expected = accepted_ahead_ms + at;
        let jumped = self.jumped_ms.load(Ordering::Relaxed);
        let is_harmless = wall - expected.max(min_time) <= ms(MAX_ADJUSTMENT);
        let has_persisted = jumped != NONE && at - jumped >= ms(JUMP_CONFIRMATION);
        if is_harmless || has_persisted {
            if jumped != NONE {
                self.jumped_ms.store(NONE, Ordering::Relaxed);
            }
            if wall != expected {
                self.ahead_ms.store(wall - at, Ordering::Relaxed);
            }
            return wall;
        }
        if jumped == NONE {
            self.jumped_ms.store(at, Ordering::Relaxed);
        }
        expected
    }
}

/// The saved time and lead.
fn read(fs: &dyn Fs, dir: &Path) -> Option<(u64, u64)> {
    let bytes = read_prefix(fs, &dir.join(FILE), 2 * number_file::BYTES).ok()?;
    let (time, lead) = bytes.split_at_checked(number_file::BYTES)?;
    number_file::decode(time, MAGIC).zip(number_file::decode(lead, MAGIC))
}

/// Saves a server's time and its lead in its directory `dir`, for [`StableClock::resume`].
///
/// # Errors
/// The file cannot be written.
pub fn save(fs: &dyn Fs, dir: &Path, time_ms: u64, lead_ms: u64) -> Result<()> {
    let path = dir.join(FILE);
    let file = match fs.open(&path, OpenMode::ReadWrite) {
        Err(error) if error.source.kind() == ErrorKind::NotFound => {
            fs.open(&path, OpenMode::CreateNew)?
        }
        opened => opened?,
    };
    let numbers = [time_ms, lead_ms].map(|number| number_file::encode(MAGIC, number));
    file.write_at(&numbers.concat(), 0)
}

impl Clock for StableClock {
    fn unix_ms(&self) -> u64 {
        self.time_at(self.inner.unix_ms())
    }

    fn unix_micros(&self) -> u64 {
        let micros = self.inner.unix_micros();
        let whole = self.time_at(micros / 1_000).saturating_mul(1_000);
        whole.saturating_add(micros % 1_000)
    }

    fn lead(&self) -> Lead {
        let lead = Lead::new(0, self.lead_ms.load(Ordering::Relaxed));
        if lead.ms() == 0 {
            return lead;
        }
        let age_ms = ms(self.inner.since_boot()) - self.set_back_ms.load(Ordering::Relaxed);
        lead.aged(Duration::from_millis(age_ms.unsigned_abs()))
    }

    fn monotonic(&self) -> Duration {
        self.inner.monotonic()
    }

    fn since_boot(&self) -> Duration {
        self.inner.since_boot()
    }

    fn sleep(&self, duration: Duration) {
        self.inner.sleep(duration);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::ManualClock;
    use crate::fs::mem::MemFs;

    const BEGIN: u64 = 1_700_000_000_000;
    const HOUR: u64 = 3_600_000;

    fn new() -> (Arc<ManualClock>, StableClock) {
        let wall = Arc::new(ManualClock::new(BEGIN));
        let clock = StableClock::new(wall.clone());
        (wall, clock)
    }

    /// Lets `ms` pass, and returns the time and the lead.
    fn pass(wall: &ManualClock, clock: &StableClock, ms: u64) -> (u64, u64) {
        wall.advance(Duration::from_millis(ms));
        (clock.unix_ms(), clock.lead().ms())
    }

    #[test]
    fn a_jump_forward_is_accepted_once_it_persists() {
        let (wall, clock) = new();
        assert_eq!(pass(&wall, &clock, 1000), (BEGIN + 1000, 0));
        wall.set_unix_ms(BEGIN + 1400);
        assert_eq!(clock.unix_ms(), BEGIN + 1400, "a small jump");
        // Two jumps that are reverted within a minute are ignored.
        for n in 0..2 {
            let later = BEGIN + 60_400 + n * 59_000;
            wall.set_unix_ms(BEGIN + HOUR);
            assert_eq!(clock.unix_ms(), BEGIN + 1400 + n * 59_000);
            assert_eq!(pass(&wall, &clock, 59_000), (later, 0));
            wall.set_unix_ms(later);
            assert_eq!(clock.unix_ms(), later);
        }
        wall.set_unix_ms(BEGIN + HOUR);
        assert_eq!(clock.unix_ms(), BEGIN + 119_400);
        assert_eq!(pass(&wall, &clock, 60_000), (BEGIN + HOUR + 60_000, 0));
    }

    #[test]
    fn after_a_jump_back_the_clock_runs_slower_until_it_is_right() {
        let (wall, clock) = new();
        wall.set_unix_ms(BEGIN - HOUR);
        assert_eq!(pass(&wall, &clock, 0), (BEGIN, HOUR));
        assert_eq!(pass(&wall, &clock, 64_000), (BEGIN + 62_000, HOUR - 2_000));
        let (time_ms, lead_ms) = pass(&wall, &clock, 32 * HOUR);
        assert_eq!((time_ms, lead_ms), (wall.unix_ms(), 0));
    }

    #[test]
    fn a_jump_back_is_trusted_once_it_persists() {
        let (wall, clock) = new();
        wall.set_unix_ms(BEGIN - 24 * HOUR);
        let soon_ms = BEGIN + 100_000;
        assert_eq!(Lead::of(&clock).to_store(soon_ms), soon_ms);
        wall.advance(JUMP_CONFIRMATION);
        assert!(Lead::of(&clock).to_store(soon_ms) > soon_ms + HOUR);
    }

    #[test]
    fn a_small_jump_back_stops_nothing_and_leaves_no_lead() {
        let (wall, clock) = new();
        wall.set_unix_ms(BEGIN - 100);
        assert_eq!(pass(&wall, &clock, 32), (BEGIN + 31, 0));
        assert_eq!(pass(&wall, &clock, 4_000).0, wall.unix_ms());
    }

    #[test]
    fn the_lead_ends_when_a_jump_back_is_reverted() {
        let (wall, clock) = new();
        wall.set_unix_ms(BEGIN - HOUR);
        assert_eq!(pass(&wall, &clock, 3_200), (BEGIN + 3_100, HOUR - 100));
        wall.set_unix_ms(BEGIN + 3_200);
        assert_eq!(pass(&wall, &clock, 0), (BEGIN + 3_200, 0));
    }

    #[test]
    fn the_clock_resumes_no_earlier_than_its_saved_time() {
        let disk = MemFs::new();
        let dir = Path::new("/db");
        disk.create_dir_durable(dir).unwrap();
        let resume = || {
            let clock = StableClock::resume(Arc::new(ManualClock::new(BEGIN)), &disk, dir);
            (clock.unix_ms(), clock.lead().ms())
        };
        assert_eq!(resume(), (BEGIN, 0));
        save(&disk, dir, BEGIN - HOUR, 0).unwrap();
        assert_eq!(resume(), (BEGIN, 0));
        save(&disk, dir, BEGIN + HOUR, HOUR + 32_000).unwrap();
        let passed = (BEGIN + HOUR + 31_000, HOUR + 31_000);
        assert_eq!(resume(), passed, "the time for which it was stopped");
        save(&disk, dir, BEGIN - 1_000, HOUR).unwrap();
        assert_eq!(resume(), (BEGIN, 0), "the clock was wrong before");
        save(&disk, dir, BEGIN + HOUR, 0).unwrap();
        assert_eq!(resume(), (BEGIN + HOUR, HOUR));
        let bytes = read_prefix(&disk, &dir.join(FILE), 20).unwrap();
        assert_eq!(bytes, b"FIRNTIME\x01\0\0\0\x80\x56\x1c\xd0\x8b\x01\0\0");
        disk.flip_bit("/db/FIRN-TIME", 17, 1).unwrap();
        assert_eq!(resume(), (BEGIN, 0), "a corrupt file is ignored");
    }
}
