//! When each version was written: a log has no times of its own.
//!
//! The server notes every [`EVERY`] which version is the newest. A version has the time of the first note that has it,
//! so a moment is exact to that interval.
//!
//! The notes of a server by itself are in a file, so that a killed one knows the times of what it had not sent yet. It
//! is not synced: after a power cut versions may have the time of the next start.
//!
//! ```text
//! times  := when the machine started u64 | crc u32 over it | record*
//! record := version u64 | first noted u64 | last noted u64 | crc u32 over these       times in Unix milliseconds
//! ```

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use firn_engine::SeqNo;
use firn_io::checksum::{crc32c, mask};
use firn_io::codec::{get_u32, get_u64, put_u32, put_u64};
use firn_io::fs::owner::{has_magic_or_is_torn, read_prefix};
use firn_io::fs::{File, Fs, OpenMode};
use parking_lot::Mutex;

/// How often to note.
pub const EVERY: Duration = Duration::from_millis(100);
const EVERY_MS: u64 = EVERY.as_millis() as u64;
/// Notes that are kept. Beyond it every second one of the older half goes.
const MOST: usize = 65_536;
const RECORD_BYTES: usize = 28;
/// A clock that is put back by less does not matter: the times of versions stand still until it has caught up.
const BACK_MS: u64 = 60_000;
const HEAD_BYTES: usize = 12;
/// The moment when the machine started is known to this, because its wall clock is set now and then.
const SAME_BOOT_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Note {
    version: SeqNo,
    first_ms: u64,
    last_ms: u64,
}

impl Note {
    fn encode(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(RECORD_BYTES);
        put_u64(&mut out, self.version.0);
        put_u64(&mut out, self.first_ms);
        put_u64(&mut out, self.last_ms);
        let crc = mask(crc32c(&out));
        put_u32(&mut out, crc);
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let crc = mask(crc32c(bytes.get(..24)?));
        (get_u32(bytes, 24)? == crc).then_some(Self {
            version: SeqNo(get_u64(bytes, 0)?),
            first_ms: get_u64(bytes, 8)?,
            last_ms: get_u64(bytes, 16)?,
        })
    }
}

#[derive(Debug, Default)]
struct Inner {
    notes: VecDeque<Note>,
    /// The file, and how many records it has.
    file: Option<(Arc<dyn File>, usize)>,
    boot_ms: u64,
    /// The last time that was noted, whatever was forgotten since.
    latest_ms: u64,
    went_back: bool,
}

fn head(boot_ms: u64) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEAD_BYTES);
    put_u64(&mut out, boot_ms);
    let crc = mask(crc32c(&out));
    put_u32(&mut out, crc);
    out
}

/// Whether the file at `path` has a valid header, or only the zeros that a power loss leaves of one.
fn is_own(fs: &dyn Fs, path: &Path) -> firn_io::error::Result<bool> {
    let bytes = read_prefix(fs, path, HEAD_BYTES)?;
    let is_valid = get_u64(&bytes, 0).is_some_and(|boot_ms| head(boot_ms) == bytes);
    Ok(is_valid || has_magic_or_is_torn(fs, path, &[0; 512])?)
}

/// Removes the file of notes, which is outdated once the store is written to without them. A foreign file stays.
pub fn remove(fs: &dyn Fs, path: &Path) {
    if matches!(is_own(fs, path), Ok(true)) {
        // Outdated notes only make the times of a later backup less exact.
        let _ = fs.remove_file(path);
    }
}

impl Inner {
    /// Writes the last note to its record. A file that fails is given up: times are then less exact after a kill.
    fn save(&mut self, is_new: bool) {
        let Some((file, count)) = &mut self.file else {
            return;
        };
        if is_new && *count >= 2 * MOST {
            self.save_all();
            return;
        }
        *count += usize::from(is_new);
        let at = (HEAD_BYTES + count.saturating_sub(1) * RECORD_BYTES) as u64;
        let written = self
            .notes
            .back()
            .map(|note| file.write_at(&note.encode(), at));
        if written.is_some_and(|written| written.is_err()) {
            self.file = None;
        }
    }

    fn save_all(&mut self) {
        let Some((file, count)) = &mut self.file else {
            return;
        };
        let mut all = head(self.boot_ms);
        all.extend(self.notes.iter().flat_map(|note| note.encode()));
        *count = self.notes.len();
        if file.set_len(0).is_err() || file.write_at(&all, 0).is_err() {
            self.file = None;
        }
    }
}

/// See the module's page.
#[derive(Debug, Default)]
pub struct Times(Mutex<Inner>);

impl Times {
    /// With the notes of a file, which is made if it is not there. `newest` is the newest version of the store. It is
    /// `now_ms`, and the machine started at `boot_ms`.
    pub fn open(fs: &dyn Fs, path: &Path, newest: SeqNo, (boot_ms, now_ms): (u64, u64)) -> Self {
        if matches!(is_own(fs, path), Ok(false)) {
            // A foreign file is not overwritten: the notes are kept in memory only.
            return Self::default();
        }
        let read = || -> firn_io::error::Result<(Arc<dyn File>, Vec<u8>)> {
            let mode = match fs.exists(path)? {
                true => OpenMode::ReadWrite,
                false => OpenMode::CreateNew,
            };
            let file = fs.open(path, mode)?;
            let most = (4 * MOST * RECORD_BYTES) as u64;
            let mut bytes = vec![0; file.len()?.min(most) as usize];
            file.read_exact_at(&mut bytes, 0)?;
            Ok((file, bytes))
        };
        let Ok((file, bytes)) = read() else {
            return Self::default();
        };
        let (before, records) = bytes.split_at(bytes.len().min(HEAD_BYTES));
        let before_ms = get_u64(before, 0).filter(|&boot_ms| head(boot_ms) == before);
        let is_same_boot = before_ms.is_some_and(|ms| ms.abs_diff(boot_ms) < SAME_BOOT_MS);
        let mut notes: VecDeque<_> = records
            .chunks(RECORD_BYTES)
            .map_while(Note::decode)
            .collect();
        let went_back = notes
            .back()
            .is_some_and(|last| last.last_ms > now_ms + BACK_MS);
        // After a power cut versions are given again that were lost.
        notes.truncate(notes.partition_point(|note| note.version <= newest));
        if went_back {
            notes.clear();
        }
        if let Some(&last) = notes.back()
            && last.version < newest
            && is_same_boot
        {
            // The process ended before it could note them. Where power was lost, notes may be missing.
            let at_ms = last.last_ms + EVERY_MS;
            notes.push_back(Note {
                version: newest,
                first_ms: at_ms,
                last_ms: at_ms,
            });
        }
        let mut inner = Inner {
            notes,
            file: Some((file, 0)),
            boot_ms,
            latest_ms: 0,
            went_back,
        };
        inner.save_all();
        Self(Mutex::new(inner))
    }

    /// Notes that `version` is the newest at this time, in Unix milliseconds.
    pub fn note(&self, version: SeqNo, ms: u64) {
        let inner = &mut *self.0.lock();
        if inner.latest_ms > ms + BACK_MS {
            inner.notes.clear();
            inner.save_all();
            inner.went_back = true;
        }
        inner.latest_ms = ms;
        let mut first_ms = ms;
        if let Some(last) = inner.notes.back_mut() {
            if version <= last.version {
                last.last_ms = last.last_ms.max(ms);
                inner.save(false);
                return;
            }
            // The clock may have gone back; the history does not.
            first_ms = ms.max(last.last_ms);
        }
        inner.notes.push_back(Note {
            version,
            first_ms,
            last_ms: first_ms,
        });
        if inner.notes.len() > MOST {
            let mut at = 0;
            inner.notes.retain(|_| {
                at += 1;
                at > MOST / 2 || at % 2 == 0
            });
        }
        inner.save(true);
    }

    /// Whether the clock was put back, so that what was sent has times of the future. Answers so once.
    pub fn went_back(&self) -> bool {
        std::mem::take(&mut self.0.lock().went_back)
    }

    /// The last moment of which it is known that `version` was the newest, or when it was written.
    pub fn last_of(&self, version: SeqNo) -> Option<u64> {
        let notes = &self.0.lock().notes;
        let at = notes.partition_point(|note| note.version < version);
        let note = notes.get(at)?;
        Some(match note.version == version {
            true => note.last_ms,
            false => note.first_ms,
        })
    }

    /// When `version` was written; `None`: later than the last note.
    pub fn of(&self, version: SeqNo) -> Option<u64> {
        let notes = &self.0.lock().notes;
        let at = notes.partition_point(|note| note.version < version);
        notes.get(at).map(|note| note.first_ms)
    }

    /// Forgets what is older than a version that is safe.
    pub fn forget_before(&self, version: SeqNo) {
        let notes = &mut self.0.lock().notes;
        let keep = notes.partition_point(|note| note.version < version);
        notes.drain(..keep);
    }
}

#[cfg(test)]
mod tests {
    use firn_io::fs::mem::MemFs;

    use super::*;

    fn note(times: &Times, notes: &[(u64, u64)]) {
        for &(version, ms) in notes {
            times.note(SeqNo(version), ms);
        }
    }

    #[test]
    fn a_version_has_the_time_of_the_first_note_that_has_it() {
        let times = Times::default();
        note(&times, &[(5, 100), (5, 200), (9, 300), (12, 250)]);
        let of = |version| times.of(SeqNo(version));
        assert_eq!([of(1), of(5), of(6), of(9)], [100, 100, 300, 300].map(Some));
        assert_eq!(of(12), Some(300), "history does not go back");
        assert_eq!(of(13), None);
        times.forget_before(SeqNo(9));
        assert_eq!(times.of(SeqNo(1)), Some(300));
    }

    #[test]
    fn times_of_the_future_are_forgotten() {
        let disk = MemFs::new();
        let open = |ms| Times::open(&disk, Path::new("/times"), SeqNo(5), (500, ms));
        let times = open(900_000_000);
        note(&times, &[(3, 900_000_000), (5, 900_000_500)]);
        assert!(!times.went_back());
        note(&times, &[(6, 1_000_000)]);
        assert!(times.went_back() && !times.went_back());
        assert_eq!(
            (times.of(SeqNo(3)), times.last_of(SeqNo(6))),
            (Some(1_000_000), Some(1_000_000))
        );
        note(&times, &[(5, 900_000_500)]);
        assert!(
            open(1_000_000).went_back(),
            "the server was not there when the clock was put right"
        );
    }

    #[test]
    fn it_does_not_grow_for_ever() {
        let times = Times::default();
        for version in 0..4 * MOST as u64 {
            times.note(SeqNo(version), version);
        }
        assert!(times.0.lock().notes.len() <= MOST);
        assert!(times.of(SeqNo(1_000)).is_some_and(|ms| ms >= 1_000));
    }

    #[test]
    fn a_killed_server_knows_the_times_of_before() {
        let disk = MemFs::new();
        let boot =
            |newest, ms| Times::open(&disk, Path::new("/times"), SeqNo(newest), (ms, 90_000_000));
        let open = |newest| boot(newest, 500);
        let times = open(0);
        note(&times, &[(5, 1_000), (5, 9_000), (9, 9_100), (9, 20_000)]);
        // Versions 10 and 11 were written behind the last note.
        let times = open(11);
        let of = |version| times.of(SeqNo(version));
        assert_eq!([of(5), of(6), of(11)], [1_000, 9_100, 20_100].map(Some));
        note(&times, &[(12, 50_000)]);
        // Power was lost, and with it 10 to 12: they are given again.
        let times = boot(9, 55_000_000);
        note(&times, &[(10, 60_000)]);
        assert_eq!(open(10).of(SeqNo(10)), Some(60_000));
        assert_eq!(
            boot(11, 90_000_000).of(SeqNo(11)),
            None,
            "the next note has it"
        );
        // A torn record ends the file.
        let mut bytes = disk.read_file("/times").unwrap();
        let end = bytes.len() - 1;
        bytes[end] ^= 1;
        disk.write_file("/times", &bytes).unwrap();
        assert_eq!(open(9).of(SeqNo(9)), Some(9_100));
    }
}
