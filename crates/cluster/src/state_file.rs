//! The file `FIRN-STATE` in a node's directory.
//!
//! ```text
//! {"version": 1, "has_markers": false, "state": {...}}
//! ```
//!
//! It is replaced atomically and durably, so a crash leaves the old state or the new one.
//!
//! # Marker files
//!
//! Earlier releases keep the state in marker files. If this file is missing or has `has_markers` set, the markers win
//! where they differ from it. The first save clears `has_markers`, and then removes the markers. Markers that a crash
//! leaves at that point are ignored.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use firn_io::fs::Fs;
use firn_io::fs::owner::read_prefix;
use serde::{Deserialize, Serialize};

use crate::identity::{FIRST_NODE, Identity};
use crate::markers::{self, Markers};
use crate::state::State;

const FILE: &str = "FIRN-STATE";
const VERSION: u32 = 1;
/// Maximum bytes that are read from the state file or a marker.
const MAX_BYTES: usize = 256 << 10;

#[derive(Debug, Serialize, Deserialize)]
struct Stored {
    version: u32,
    has_markers: bool,
    state: State,
}

/// The stored state of one data directory. All methods block.
#[derive(Debug)]
pub struct StateFile {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    stored: Stored,
    /// The markers on the disk.
    markers: Markers,
}

impl StateFile {
    /// Reads the state of the directory of the node `identity`, or of one that is no node yet. Writes nothing.
    ///
    /// # Errors
    /// A file cannot be read, is damaged or comes from a newer build.
    pub fn open(fs: &Arc<dyn Fs>, dir: &Path, identity: Option<Identity>) -> Result<Self, String> {
        let mut file = Self::ignoring_contents(fs, dir)?;
        if let Some(text) = file.read(FILE)? {
            let path = dir.join(FILE);
            file.stored = serde_json::from_str(&text).map_err(|error| {
                format!(
                    "{} is damaged ({error}). `firn cluster rejoin` and `firn cluster recover` work without it",
                    path.display()
                )
            })?;
            if file.stored.version != VERSION {
                return Err(format!(
                    "{}: unsupported format: use a newer build",
                    path.display()
                ));
            }
        }
        if file.stored.has_markers {
            let mut markers = file.markers.clone();
            // Ignore this marker on a node that has joined a cluster. It is left over from a crash during the join.
            if identity.is_some_and(|identity| identity.node != FIRST_NODE) {
                markers.remove(markers::CLUSTER_EXISTS);
            }
            file.stored.state = markers::decode(&markers, file.stored.state);
        }
        Ok(file)
    }

    /// Opens the directory with an empty state, without reading the state file. The first change then overwrites a
    /// damaged file.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn ignoring_contents(fs: &Arc<dyn Fs>, dir: &Path) -> Result<Self, String> {
        let mut file = Self {
            fs: Arc::clone(fs),
            dir: dir.to_owned(),
            stored: Stored {
                version: VERSION,
                has_markers: true,
                state: State::default(),
            },
            markers: Markers::new(),
        };
        for name in markers::NAMES {
            if let Some(text) = file.read(name)? {
                file.markers.insert(name, text);
            }
        }
        Ok(file)
    }

    /// The state that was last read or saved.
    pub fn state(&self) -> &State {
        &self.stored.state
    }

    /// Changes the state of a directory whose node does not run.
    ///
    /// # Errors
    /// As [`StateFile::save`].
    pub fn update(&mut self, change: &mut dyn FnMut(&mut State)) -> Result<(), String> {
        let mut state = self.state().clone();
        change(&mut state);
        self.save(state)
    }

    /// Durably stores `state`, if it has changed or is still in marker files.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn save(&mut self, state: State) -> Result<(), String> {
        self.write(state).map_err(|error| error.to_string())
    }

    fn write(&mut self, state: State) -> firn_io::Result<()> {
        let path = self.dir.join(FILE);
        let has_old_files =
            self.stored.has_markers && (!self.markers.is_empty() || self.fs.exists(&path)?);
        if has_old_files || state != self.stored.state {
            if !self.fs.exists(&self.dir)? {
                self.fs.create_private_dir_durable(&self.dir)?;
            }
            let stored = Stored {
                version: VERSION,
                has_markers: false,
                state,
            };
            // Serializing a plain struct cannot fail.
            let text = serde_json::to_string(&stored).unwrap_or_default();
            self.fs.write_whole(&path, format!("{text}\n").as_bytes())?;
            self.stored = stored;
        }
        self.remove_markers()
    }

    fn remove_markers(&mut self) -> firn_io::Result<()> {
        while let Some(marker) = self.markers.first_entry() {
            let path = self.dir.join(marker.key());
            if self.fs.exists(&path)? {
                self.fs.remove_file(&path)?;
            }
            self.fs.sync_dir(&self.dir)?;
            marker.remove();
        }
        Ok(())
    }

    fn read(&self, name: &str) -> Result<Option<String>, String> {
        match read_prefix(&*self.fs, &self.dir.join(name), MAX_BYTES) {
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).trim_end().to_owned())),
            Err(error) if error.source.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use firn_io::fs::fault::{FaultFs, Verdict};
    use firn_io::fs::mem::{CrashMode, MemFs};

    use super::*;
    use crate::{ClusterId, Fence, Reason};

    /// The markers besides the fences, as release 0.1.2 writes them.
    const RELEASED: [(&str, &str); 12] = [
        ("FIRN-BEHIND", "older"),
        ("FIRN-ERASING", "node 7"),
        ("FIRN-FOUNDED", "a:1"),
        ("FIRN-REJOINED", ""),
        ("FIRN-STANDBY", "1234"),
        ("FIRN-LOGIN", "access_control users_file"),
        ("FIRN-PREDECESSORS", "00000000000000ab"),
        ("FIRN-KNOWN", "2\n3"),
        ("FIRN-SEEDS", "a:80 a:1"),
        ("FIRN-MEMBERS", "2 30 7"),
        ("FIRN-TERMS", "1 0\n2 9"),
        ("FIRN-SHARDS", "1 55"),
    ];

    fn disk_with(files: &[(&str, &str)]) -> MemFs {
        let disk = MemFs::new();
        disk.create_dir_durable(Path::new("/d")).unwrap();
        for (name, text) in files {
            disk.write_whole(&Path::new("/d").join(name), format!("{text}\n").as_bytes())
                .unwrap();
        }
        disk
    }

    fn open(disk: &MemFs) -> StateFile {
        StateFile::open(&(Arc::new(disk.clone()) as _), Path::new("/d"), None).unwrap()
    }

    #[test]
    fn golden_markers_become_one_file_at_the_upgrade() {
        let disk = disk_with(&RELEASED);
        let state = open(&disk).state().clone();
        open(&disk).save(state).unwrap();
        assert_eq!(disk.files(), [Path::new("/d/FIRN-STATE")]);
        let golden = concat!(
            r#"{"version":1,"has_markers":false,"state":{"fence":null,"behind":"older","erasing":"node 7","#,
            r#""founded_at":"a:1","stays_learner":true,"standby_ms":1234,"logins":"access_control users_file","#,
            r#""clone_of":null,"replacement":null,"predecessors":["00000000000000ab"],"known":[2,3],"#,
            r#""seeds":{"a:80":"a:1"},"members":{"2":{"index":30,"run":7}},"terms":{"1":0,"2":9},"shards":{"1":55}}}"#,
        );
        assert_eq!(open(&disk).read(FILE).unwrap().unwrap(), golden);
    }

    #[test]
    fn each_fence_of_an_earlier_release_keeps_its_meaning_but_not_its_advice() {
        let stopped = "x. It has stopped, and its data is kept: start it with an empty data_dir";
        for (name, text, reason, stops) in [
            ("FIRN-RECOVERING", "x", Reason::Unfinished, true),
            ("FIRN-FORKED", stopped, Reason::Diverged, true),
            (
                "FIRN-FORKED",
                "b has taken the place of a",
                Reason::Replaced,
                true,
            ),
            ("FIRN-COPY", "x", Reason::Copy, true),
            ("FIRN-CLUSTER-EXISTS", "x", Reason::SecondCluster, false),
            (
                "FIRN-REMOVED",
                "x. To add it again, empty it",
                Reason::Removed,
                false,
            ),
        ] {
            let state = open(&disk_with(&[(name, text)])).state().clone();
            assert!(state.is_fenced_as(reason), "{name}");
            assert_eq!(state.refusal().is_some(), stops, "{name}");
            assert!(!state.fence.unwrap().to_string().contains("empty"));
        }
        let fs = Arc::new(disk_with(&[("FIRN-CLUSTER-EXISTS", "x")])) as _;
        let joined = Identity {
            cluster: ClusterId(1),
            node: 2,
        };
        let file = StateFile::open(&fs, Path::new("/d"), Some(joined));
        assert_eq!(file.unwrap().state().fence, None);
    }

    #[test]
    fn markers_win_over_the_file_of_an_earlier_release_until_the_first_save() {
        let fence = Some(Fence::new(Reason::OriginalServes, "x"));
        let stored = Stored {
            version: VERSION,
            has_markers: true,
            state: State {
                fence: fence.clone(),
                ..State::default()
            },
        };
        let text = serde_json::to_string(&stored).unwrap();
        let disk = disk_with(&[(FILE, &text), ("FIRN-FORKED", "x")]);
        assert_eq!(open(&disk).state().fence, fence);
        disk.remove_file(Path::new("/d/FIRN-FORKED")).unwrap();
        assert_eq!(open(&disk).state().fence, None);
        disk.write_file("/d/FIRN-COPY", b"x").unwrap();
        open(&disk).update(&mut |_| {}).unwrap();
        assert_eq!(disk.files(), [Path::new("/d/FIRN-STATE")]);
        disk.write_file("/d/FIRN-FORKED", b"x").unwrap();
        assert!(open(&disk).state().is_fenced_as(Reason::Copy));
    }

    #[test]
    fn an_empty_state_creates_no_file() {
        let disk = disk_with(&[]);
        open(&disk).update(&mut |_| {}).unwrap();
        assert!(disk.files().is_empty());
    }

    #[test]
    fn a_power_loss_during_the_upgrade_loses_nothing() {
        let disk = disk_with(&[&RELEASED[..], &[("FIRN-COPY", "x")]].concat());
        let images = Arc::new(Mutex::new(Vec::new()));
        let faulty = FaultFs::new(Arc::new(disk.clone()), 1);
        let recorded = Arc::clone(&images);
        faulty.set_hook(Box::new(move |_, _| {
            let modes = [CrashMode::DropUnsynced, CrashMode::KeepAll, CrashMode::Torn];
            recorded
                .lock()
                .unwrap()
                .extend(modes.map(|mode| disk.crash(1, mode)));
            Verdict::Proceed
        }));
        let mut file = StateFile::open(&(Arc::new(faulty) as _), Path::new("/d"), None).unwrap();
        let state = file.state().clone();
        file.save(state.clone()).unwrap();
        let images = images.lock().unwrap();
        assert!(images.len() > 50);
        for image in images.iter() {
            assert_eq!(*open(image).state(), state);
        }
    }
}
