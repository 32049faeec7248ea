//! A node's data directory.
//!
//! ```text
//! HOME                 the node ID, and which subdirectory is the current state
//! raft/                the Raft log (see `log_store`)
//! change-index/        which changes the log has caused, for watches (see `change_index`)
//! state-000001/        the engine's directory
//! snapshots/3-1200/    an outgoing snapshot: hard links to the engine's files
//! incoming/            a snapshot being received (see `transfer`)
//! ```
//!
//! An adopted standalone database is not copied. Its state has number 0 and is the directory itself.
//!
//! ```text
//! HOME   magic 8 bytes "FIRNHOME" | version u32 (2 to 4) | node u64 | incarnation u64 | state u64
//!        | installed: u8 0, or 1 and term u64, index u64 | from version 3: format u16
//!        | version 4: floor (a log id), optional vote
//!        | crc u32 (masked CRC-32C of the preceding bytes)
//! ```
//!
//! *Format* is the format version (see [`firn_engine::formats`]). From format version 2 on, HOME has version 3. Builds
//! without format versions cannot parse it, and since HOME is read first, they reject the whole directory.
//!
//! The *incarnation* is a random number chosen when the directory is created. It never changes, so peers can detect a
//! node that returns with a wiped disk (node IDs are never reused). A version 1 file has none, and is rewritten with
//! one when it is first opened.
//!
//! *Installed* is the last entry of the snapshot that the state started from, if any. The Raft log may end before that
//! entry until it has been purged up to it.
//!
//! HOME has version 4 only while a node that has discarded its data catches up (see `node::discard`).
//!
//! HOME is replaced atomically by a rename and a directory sync. A crash during a snapshot installation leaves either
//! the new state, or the old state and an unreferenced directory. The next open removes unreferenced states and the
//! outgoing snapshots of the previous process.
//!
//! # Files of other programs
//!
//! A directory becomes a node's only if no foreign entry has a name that a node overwrites or removes
//! ([`DataDir::check_claim`]). Files added later are kept too. Opening removes only states with a number that this node
//! has used and, in `snapshots/`, only abandoned scratch directories and checkpoints of a replica's state.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use firn_engine::version::manifest;
use firn_engine::{directory, filenames, formats};
use firn_io::checksum;
use firn_io::codec::{Reader, put_u8, put_u16, put_u32, put_u64};
use firn_io::fs::owner::{has_magic_or_is_torn, read_prefix};
use firn_io::fs::scratch::ScratchDir;
use firn_io::fs::{Fs, OpenMode};
use firn_io::rng::Entropy;

use crate::clock_offset;
use crate::data_dir::discard::Discarded;
use crate::error::{Error, Result};
use crate::types::{LogId, NodeId};

mod discard;
mod erase;

const HOME: &str = "HOME";
const LOG_DIR: &str = "raft";
/// The subdirectory of `incoming` in which the snapshot is assembled.
pub(crate) const READY: &str = "ready";
/// Where the log of an adopted database is moved before it is removed.
pub(crate) const RETIRED_WAL_DIR: &str = "wal.gone";
/// Files that a node overwrites, also with `.tmp` appended, and their magic numbers.
const OVERWRITTEN: [(&str, &[u8]); 4] = [
    (HOME, MAGIC),
    ("PEERS", b"FIRNSEEN"),
    (clock_offset::FILE, clock_offset::MAGIC),
    (WATCHED_FILE, WATCHED_MAGIC),
];
/// The file in which a server notes when the store was last watched.
pub const WATCHED_FILE: &str = "FIRN-WATCHED";
/// The start of that file.
pub const WATCHED_MAGIC: &[u8; 8] = b"FIRNWTCH";
const MAGIC: &[u8; 8] = b"FIRNHOME";
/// No HOME is longer.
const MAX_BYTES: usize = 128;
const VERSION_WITH_FLOOR: u32 = 4;
const VERSION: u32 = 3;
const VERSION_WITHOUT_FORMAT: u32 = 2;
const VERSION_WITHOUT_INCARNATION: u32 = 1;

/// A node's data directory and the contents of its HOME file.
#[derive(Clone, Debug)]
pub struct DataDir {
    fs: Arc<dyn Fs>,
    root: PathBuf,
    node: NodeId,
    incarnation: u64,
    state: u64,
    installed: Option<LogId>,
    format_version: u16,
    discarded: Option<Discarded>,
}

/// Parses the name of a complete or partial state directory.
fn state_number(name: &str) -> Option<u64> {
    let number = name.strip_prefix("state-")?;
    let number = number.trim_suffix(".partial");
    let parsed: u64 = number.parse().ok()?;
    (parsed > 0 && number == format!("{parsed:06}")).then_some(parsed)
}

/// Whether `dir` is an outgoing snapshot, complete or partial.
fn is_snapshot(fs: &dyn Fs, dir: &Path, name: &str) -> Result<bool> {
    // TERM-INDEX-NUMBER. Earlier releases wrote it as NAME.partial first.
    let numbers = name.trim_suffix(".partial").split('-');
    let numbers: Vec<_> = numbers.map(|part| part.parse::<u64>().ok()).collect();
    let [Some(term), Some(index), Some(_)] = numbers[..] else {
        return Ok(false);
    };
    let is_engine_file = |entry: &firn_io::fs::DirEntry| {
        let is_current = [filenames::CURRENT, filenames::CURRENT_TMP].contains(&&*entry.name);
        !entry.is_dir && (is_current || filenames::parse(&entry.name).is_some())
    };
    let entries = fs.list(dir)?;
    if !entries.iter().all(is_engine_file) || !directory::has_own_file(fs, dir)? {
        return Ok(false);
    }
    if !fs.exists(&dir.join(filenames::CURRENT))? {
        return Ok(true);
    }
    // A user's checkpoint named after a date looks the same, but has no position in the replicated log.
    let mut has_position = false;
    let read = manifest::read_current(fs, dir).and_then(|id| {
        manifest::read(fs, dir, id, |_, edit| {
            has_position |= edit.applied.is_some();
            Ok(())
        })
    });
    Ok(read.is_ok() && (has_position || (term, index) == (0, 0)))
}

/// Whether a transfer created this entry of the `incoming` directory: a file named by checksum and length, or the
/// assembled snapshot.
pub(crate) fn is_from_transfer(entry: &firn_io::fs::DirEntry) -> bool {
    let is_content_name = entry.name.split_once('-').is_some_and(|(checksum, bytes)| {
        checksum.len() == 16
            && u64::from_str_radix(checksum, 16).is_ok()
            && bytes.parse::<u64>().is_ok()
    });
    if entry.is_dir {
        entry.name == READY
    } else {
        is_content_name
    }
}

impl DataDir {
    /// Opens or initializes the directory of node `node`. Must not be called while the node runs, because it removes
    /// outgoing snapshots. Errors: the directory belongs to another node; HOME is damaged, or is missing although there
    /// is a Raft log.
    pub fn open(fs: Arc<dyn Fs>, root: &Path, node: NodeId, entropy: &dyn Entropy) -> Result<Self> {
        let mut data_dir = Self {
            fs,
            root: root.to_path_buf(),
            node,
            incarnation: 0,
            state: 1,
            installed: None,
            format_version: formats::OLDEST,
            discarded: None,
        };
        let path = root.join(HOME);
        if data_dir.fs.exists(&path)? {
            data_dir.read(&path)?;
            if data_dir.incarnation == 0 {
                data_dir.incarnation = entropy.next_u64().max(1);
                data_dir.write()?;
            }
        } else {
            Self::check(&data_dir.fs, root)?;
            Self::check_claim(&*data_dir.fs, root)?;
            data_dir.fs.create_private_dir_durable(root)?;
            if data_dir.fs.exists(&root.join("CURRENT"))? {
                data_dir.state = 0;
            }
            data_dir.incarnation = entropy.next_u64().max(1);
            data_dir.write()?;
        }
        data_dir.remove_obsolete_states()?;
        data_dir.remove_snapshots()?;
        Ok(data_dir)
    }

    /// Checks HOME as [`DataDir::open`] does. Writes nothing.
    ///
    /// # Errors
    /// HOME is damaged, was written by a newer build, or is missing although there is a Raft log.
    pub fn check(fs: &Arc<dyn Fs>, root: &Path) -> Result<()> {
        if Self::open_read_only(Arc::clone(fs), root)?.is_none()
            && fs.exists(&root.join(LOG_DIR))?
        {
            let detail = "the file is missing, but there is a replicated log";
            return Err(firn_io::Error::corruption(&root.join(HOME), 0, detail).into());
        }
        Ok(())
    }

    /// Checks that `root` is a node's directory, or can become one without harm to files of other programs. Writes
    /// nothing.
    ///
    /// # Errors
    /// Something foreign in it has a name that a node uses; I/O.
    pub fn check_claim(fs: &dyn Fs, root: &Path) -> Result<()> {
        let home_file = root.join(HOME);
        if !fs.exists(root)?
            || fs.exists(&home_file)? && read_prefix(fs, &home_file, MAGIC.len())? == MAGIC
        {
            return Ok(());
        }
        directory::check_owner(fs, root)?;
        for entry in fs.list(root)? {
            let (name, path) = (entry.name.as_str(), root.join(&entry.name));
            let plain = name.trim_suffix(".tmp");
            let is_conflict = match OVERWRITTEN.iter().find(|(reserved, _)| *reserved == plain) {
                Some((_, magic)) => entry.is_dir || !has_magic_or_is_torn(fs, &path, magic)?,
                None if ["raft", "snapshots", "incoming"].contains(&name) => {
                    !fs.list(&path).is_ok_and(|inner| inner.is_empty())
                }
                None => name == RETIRED_WAL_DIR || state_number(name).is_some(),
            };
            if is_conflict {
                return Err(Error::InvalidArgument(format!(
                    "{} cannot become a node's directory: it already holds {name}, a name that a node overwrites or \
                     removes. Move {name} elsewhere, or name a new or empty directory",
                    root.display()
                )));
            }
        }
        Ok(())
    }

    /// Reads the HOME of any node without changing anything, so the node may be running. Returns `None` if `root` is
    /// not a node's directory.
    ///
    /// # Errors
    /// HOME is damaged or was written by a newer build.
    pub fn open_read_only(fs: Arc<dyn Fs>, root: &Path) -> Result<Option<Self>> {
        let mut data_dir = Self {
            fs,
            root: root.to_path_buf(),
            node: 0,
            incarnation: 0,
            state: 1,
            installed: None,
            format_version: formats::OLDEST,
            discarded: None,
        };
        let path = root.join(HOME);
        if !data_dir.fs.exists(&path)? {
            return Ok(None);
        }
        data_dir.read(&path)?;
        Ok(Some(data_dir))
    }

    /// The ID of the node that owns the directory.
    pub fn node(&self) -> NodeId {
        self.node
    }

    fn read(&mut self, path: &Path) -> Result<()> {
        let file = self.fs.open(path, OpenMode::Read)?;
        let mut bytes = vec![0; MAX_BYTES];
        let len = file.read_at(&mut bytes, 0)?;
        bytes.truncate(len);
        let damaged = |detail: &str| Error::from(firn_io::Error::corruption(path, 0, detail));
        let (body, crc) = bytes
            .split_last_chunk::<4>()
            .ok_or_else(|| damaged("it is too short"))?;
        if checksum::mask(checksum::crc32c(body)) != u32::from_le_bytes(*crc) {
            return Err(damaged("its checksum is wrong"));
        }
        let mut r = Reader::new(body);
        let mut parse = || {
            let has_magic = r.array::<8>()? == *MAGIC;
            let version = r.u32()?;
            let node = r.u64()?;
            let incarnation = match version {
                VERSION_WITH_FLOOR | VERSION | VERSION_WITHOUT_FORMAT => r.u64()?,
                VERSION_WITHOUT_INCARNATION => 0,
                _ => return None,
            };
            let state = r.u64()?;
            let installed = match r.u8()? {
                0 => None,
                _ => Some(LogId {
                    term: r.u64()?,
                    index: r.u64()?,
                }),
            };
            let format_version = match version {
                VERSION_WITH_FLOOR | VERSION => r.u16()?,
                _ => formats::OLDEST,
            };
            let discarded = match version {
                VERSION_WITH_FLOOR => Some(Discarded::get(&mut r)?),
                _ => None,
            };
            (has_magic && r.is_empty()).then(|| Self {
                node,
                incarnation,
                state,
                installed,
                format_version,
                discarded,
                ..self.clone()
            })
        };
        let found = parse().ok_or_else(|| damaged("its format is not known to this build"))?;
        if let Some(detail) = formats::unknown(found.format_version) {
            return Err(Error::InvalidArgument(format!(
                "{}: {detail}",
                path.display()
            )));
        }
        // A read-only open accepts any node ID.
        if self.node != 0 && found.node != self.node {
            return Err(Error::InvalidArgument(format!(
                "{}: it belongs to node {}, not to node {}",
                self.root.display(),
                found.node,
                self.node
            )));
        }
        *self = found;
        Ok(())
    }

    fn write(&self) -> Result<()> {
        let mut out = MAGIC.to_vec();
        let version = if self.discarded.is_some() {
            VERSION_WITH_FLOOR
        } else if self.format_version > formats::OLDEST {
            VERSION
        } else {
            VERSION_WITHOUT_FORMAT
        };
        put_u32(&mut out, version);
        put_u64(&mut out, self.node);
        put_u64(&mut out, self.incarnation);
        put_u64(&mut out, self.state);
        put_u8(&mut out, u8::from(self.installed.is_some()));
        if let Some(id) = self.installed {
            put_u64(&mut out, id.term);
            put_u64(&mut out, id.index);
        }
        if version >= VERSION {
            put_u16(&mut out, self.format_version);
        }
        if let Some(discarded) = &self.discarded {
            discarded.put(&mut out);
        }
        let crc = checksum::mask(checksum::crc32c(&out));
        put_u32(&mut out, crc);
        Ok(self.fs.write_whole(&self.root.join(HOME), &out)?)
    }

    /// Removes all states but the current one.
    pub(crate) fn remove_obsolete_states(&self) -> Result<()> {
        if self.state > 0 {
            erase::erase_adopted(&*self.fs, &self.root)?;
        }
        for entry in self.fs.list(&self.root)? {
            // Include `self.state + 1`: a directory with that number is left from an unfinished snapshot installation.
            let number = state_number(&entry.name).filter(|&number| number <= self.state + 1);
            let is_current = entry.name == self.state_name(self.state);
            if entry.is_dir && number.is_some() && !is_current {
                self.fs.remove_dir_all(&self.root.join(&entry.name))?;
            }
        }
        Ok(())
    }

    fn remove_snapshots(&self) -> Result<()> {
        let snapshots = self.snapshots();
        if self.fs.exists(&snapshots)? {
            ScratchDir::remove_abandoned(&self.fs, &snapshots)?;
            for entry in self.fs.list(&snapshots)? {
                let dir = snapshots.join(&entry.name);
                if entry.is_dir && is_snapshot(&*self.fs, &dir, &entry.name)? {
                    self.fs.remove_dir_all(&dir)?;
                }
            }
        }
        Ok(())
    }

    fn state_name(&self, state: u64) -> String {
        format!("state-{state:06}")
    }

    /// Records that the state starts at entry `installed`, although no snapshot was installed. Used when a standalone
    /// database is adopted.
    pub(crate) fn begin_at(&mut self, installed: LogId) -> Result<()> {
        if self.installed == Some(installed) {
            return Ok(());
        }
        self.installed = Some(installed);
        self.write()
    }

    /// The directory's format version.
    pub fn format_version(&self) -> u16 {
        self.format_version
    }

    /// Durably raises the format version to at least `format_version`. Call before storing any data that requires it.
    pub(crate) fn upgrade(&mut self, format_version: u16) -> Result<()> {
        if format_version <= self.format_version {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.format_version, format_version);
        let written = self.write();
        if written.is_err() {
            self.format_version = before;
        }
        written
    }

    /// The random ID of this directory instance. Never 0, and almost certainly unique.
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// The directory of the Raft log.
    pub fn log_dir(&self) -> PathBuf {
        self.root.join(LOG_DIR)
    }

    /// The scratch directory of the index of changes.
    pub(crate) fn change_index_dir(&self) -> PathBuf {
        self.root.join("change-index")
    }

    /// Removes the index of changes, which must not be in use.
    pub(crate) fn remove_change_index(&self) -> Result<()> {
        let dir = self.change_index_dir();
        if self.fs.exists(&dir)? {
            ScratchDir::resume(&self.fs, &dir)?.remove()?;
        }
        Ok(())
    }

    /// The directory of the current state.
    pub fn state_dir(&self) -> PathBuf {
        match self.state {
            0 => self.root.clone(),
            state => self.root.join(self.state_name(state)),
        }
    }

    /// The directory of outgoing snapshots.
    pub fn snapshots(&self) -> PathBuf {
        self.root.join("snapshots")
    }

    /// The directory of the incoming snapshot.
    pub fn incoming(&self) -> PathBuf {
        self.root.join("incoming")
    }

    /// The last entry of the snapshot that the state started from.
    pub fn installed(&self) -> Option<LogId> {
        self.installed
    }

    /// Creates an empty directory for the next state, removing leftovers of earlier attempts.
    pub fn begin_state(&self) -> Result<PathBuf> {
        let name = self.state_name(self.state + 1);
        let partial = self.root.join(format!("{name}.partial"));
        for dir in [self.root.join(name), partial.clone()] {
            if self.fs.exists(&dir)? {
                self.fs.remove_dir_all(&dir)?;
            }
        }
        self.fs.create_private_dir_durable(&partial)?;
        Ok(partial)
    }

    /// Makes the state from [`DataDir::begin_state`] current. Its files must be durable. The old state stays on the
    /// disk.
    pub fn switch(&mut self, installed: Option<LogId>) -> Result<()> {
        let next = self.state + 1;
        let name = self.state_name(next);
        let partial = self.root.join(format!("{name}.partial"));
        self.fs.sync_dir(&partial)?;
        self.fs.rename(&partial, &self.root.join(name))?;
        self.fs.sync_dir(&self.root)?;
        let mut switched = self.clone();
        switched.state = next;
        switched.installed = installed;
        if installed >= self.floor() {
            switched.discarded = None;
        }
        switched.write()?;
        *self = switched;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use firn_engine::key::FileId;
    use firn_engine::version::edit::{Applied, VersionEdit};
    use firn_io::fs::fault::{FaultFs, Verdict};
    use firn_io::fs::mem::{CrashMode, MemFs};
    use firn_io::rng::SeededEntropy;
    use parking_lot::Mutex;

    use super::*;

    const ROOT: &str = "/node";

    fn open(disk: &MemFs) -> Result<DataDir> {
        open_as(disk, 7, 1)
    }

    fn open_as(disk: &MemFs, node: NodeId, seed: u64) -> Result<DataDir> {
        let entropy = SeededEntropy::new(seed);
        DataDir::open(Arc::new(disk.clone()), Path::new(ROOT), node, &entropy)
    }

    #[test]
    fn the_incarnation_is_fixed_for_the_life_of_a_directory() {
        let disk = MemFs::new();
        let first = open_as(&disk, 7, 1).unwrap().incarnation();
        assert_ne!(first, 0);
        let after_power_loss = disk.crash(1, CrashMode::DropUnsynced);
        let reopened = open_as(&after_power_loss, 7, 2).unwrap();
        assert_eq!(reopened.incarnation(), first);
        let open_read_only = |root| {
            DataDir::open_read_only(Arc::new(after_power_loss.clone()), Path::new(root)).unwrap()
        };
        let seen = open_read_only(ROOT).unwrap();
        assert_eq!((seen.node(), seen.incarnation()), (7, first));
        assert!(open_read_only("/other").is_none());
        let wiped = open_as(&MemFs::new(), 7, 2).unwrap();
        assert_ne!(wiped.incarnation(), first);
    }

    #[test]
    fn a_directory_from_before_incarnations_gets_one() {
        let disk = MemFs::new();
        disk.create_dir_durable(Path::new(ROOT)).unwrap();
        let mut bytes = MAGIC.to_vec();
        put_u32(&mut bytes, VERSION_WITHOUT_INCARNATION);
        put_u64(&mut bytes, 7);
        put_u64(&mut bytes, 3);
        put_u8(&mut bytes, 0);
        let crc = checksum::mask(checksum::crc32c(&bytes));
        put_u32(&mut bytes, crc);
        disk.write_file("/node/HOME", &bytes).unwrap();
        let data_dir = open_as(&disk, 7, 1).unwrap();
        assert_eq!(data_dir.state_dir(), Path::new("/node/state-000003"));
        assert_ne!(data_dir.incarnation(), 0);
        let reopened = open_as(&disk.crash(1, CrashMode::DropUnsynced), 7, 2).unwrap();
        assert_eq!(reopened.incarnation(), data_dir.incarnation());
    }

    /// Releases without format versions write HOME version 2 and reject version 3.
    #[test]
    fn the_format_version_is_stored_from_version_2_on() {
        let disk = MemFs::new();
        let mut data_dir = open(&disk).unwrap();
        data_dir.begin_at(LogId { term: 3, index: 4 }).unwrap();
        let incarnation = data_dir.incarnation();
        let golden = |version: u8, format_version: &[u8]| {
            let mut want = [b"FIRNHOME", &[version, 0, 0, 0, 7, 0, 0, 0][..]].concat();
            want.extend([0; 4]);
            put_u64(&mut want, incarnation);
            put_u64(&mut want, 1);
            want.push(1);
            put_u64(&mut want, 3);
            put_u64(&mut want, 4);
            want.extend(format_version);
            let crc = checksum::mask(checksum::crc32c(&want));
            put_u32(&mut want, crc);
            want
        };
        let (first, second) = (golden(2, &[]), golden(3, &[2, 0]));
        assert_eq!(disk.read_file("/node/HOME").unwrap(), first);
        data_dir.upgrade(1).unwrap();
        assert_eq!(disk.read_file("/node/HOME").unwrap(), first);
        data_dir.upgrade(2).unwrap();
        assert_eq!(disk.read_file("/node/HOME").unwrap(), second);
        let data_dir = open(&disk.crash(1, CrashMode::DropUnsynced)).unwrap();
        assert_eq!(
            (data_dir.format_version(), data_dir.installed()),
            (2, Some(LogId { term: 3, index: 4 }))
        );
        disk.write_file("/node/HOME", &golden(3, &[99, 0])).unwrap();
        let error = open(&disk).unwrap_err().to_string();
        assert!(error.contains("use a newer build"), "{error}");
    }

    #[test]
    fn a_directory_belongs_to_one_node() {
        let disk = MemFs::new();
        let data_dir = open(&disk).unwrap();
        assert_eq!(data_dir.state_dir(), Path::new("/node/state-000001"));
        assert!(open(&disk.crash(1, CrashMode::DropUnsynced)).is_ok());
        let other = open_as(&disk, 8, 1);
        assert!(other.unwrap_err().to_string().contains("belongs to node 7"));
        disk.flip_bit("/node/HOME", 14, 0).unwrap();
        let error = open(&disk).unwrap_err().to_string();
        assert!(error.contains("checksum"), "{error}");
        disk.remove_file(Path::new("/node/HOME")).unwrap();
        disk.create_dir_all(Path::new("/node/raft")).unwrap();
        assert!(open(&disk).is_err(), "a log without HOME");
    }

    #[test]
    fn a_standalone_database_is_left_untouched() {
        let disk = MemFs::new();
        disk.create_dir_durable(Path::new(ROOT)).unwrap();
        disk.write_file("/node/CURRENT", b"MANIFEST-000001\n")
            .unwrap();
        let mut data_dir = open(&disk).unwrap();
        assert_eq!(data_dir.state_dir(), Path::new(ROOT));
        data_dir.begin_state().unwrap();
        data_dir.switch(None).unwrap();
        assert_eq!(data_dir.state_dir(), Path::new("/node/state-000001"));
    }

    #[test]
    fn snapshots_of_the_last_process_are_removed() {
        let disk = MemFs::new();
        let snapshots = open(&disk).unwrap().snapshots();
        let write = |name: &str, applied| {
            let (dir, id) = (snapshots.join(name), FileId(1));
            disk.create_dir_durable(&dir).unwrap();
            let edit = VersionEdit {
                applied,
                ..VersionEdit::default()
            };
            manifest::ManifestWriter::create(&disk, &dir, id, edit).unwrap();
            manifest::set_current(&disk, &dir, id).unwrap();
        };
        let position = Some(Applied { term: 3, index: 4 });
        for name in ["3-4-0", "3-4-1", "3-4-2.partial"] {
            write(name, position);
        }
        disk.remove_file(&snapshots.join("3-4-1/CURRENT")).unwrap();
        let fs: Arc<dyn Fs> = Arc::new(disk.clone());
        drop(ScratchDir::create(&fs, &snapshots.join("3-4-3.partial")).unwrap());
        // A user's checkpoint.
        write("2026-12-25", None);
        open(&disk).unwrap();
        let left = disk.list(&snapshots).unwrap().into_iter();
        assert_eq!(
            left.map(|entry| entry.name).collect::<Vec<_>>(),
            ["2026-12-25"]
        );
    }

    /// Simulates a power loss before every operation of a switch. Either the old state or the complete new one is
    /// current.
    #[test]
    fn a_state_switch_is_atomic() {
        let disk = MemFs::new();
        open(&disk).unwrap();
        let old = Path::new("/node/state-000001");
        disk.create_dir_durable(old).unwrap();
        let images = Arc::new(Mutex::new(Vec::new()));
        let fault = FaultFs::new(Arc::new(disk.clone()), 1);
        let (base_disk, seen) = (disk.clone(), Arc::clone(&images));
        fault.set_hook(Box::new(move |_, _| {
            let mut seen = seen.lock();
            for mode in [CrashMode::DropUnsynced, CrashMode::KeepAll, CrashMode::Torn] {
                let seed = seen.len() as u64;
                seen.push(base_disk.crash(seed, mode));
            }
            Verdict::Proceed
        }));
        let installed = Some(LogId { term: 3, index: 9 });
        let entropy = SeededEntropy::new(1);
        let mut data_dir = DataDir::open(Arc::new(fault), Path::new(ROOT), 7, &entropy).unwrap();
        let partial = data_dir.begin_state().unwrap();
        let file = data_dir
            .fs
            .open(&partial.join("data"), OpenMode::CreateNew)
            .unwrap();
        file.write_at(b"whole", 0).unwrap();
        file.sync_data().unwrap();
        data_dir.switch(installed).unwrap();
        images.lock().push(disk.crash(0, CrashMode::DropUnsynced));
        let mut switched = 0;
        for image in images.lock().iter() {
            let data_dir = open(image).unwrap();
            if data_dir.installed() == installed {
                switched += 1;
                let data = image.read_file("/node/state-000002/data").unwrap();
                assert_eq!(data, b"whole");
            } else {
                assert_eq!(data_dir.state_dir(), old);
                assert!(image.exists(old).unwrap());
            }
            let dirs = image.list(Path::new(ROOT)).unwrap();
            let states = dirs.iter().filter(|entry| entry.is_dir).count();
            assert!(states <= 1, "{dirs:?}");
        }
        assert!(switched > 0);
    }
}
