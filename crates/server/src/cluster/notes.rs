//! What a node has found out about its data directory, and must not forget at a restart.
//!
//! Each note is a small text file, which is replaced atomically. Earlier releases ignore these files.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use firn_io::fs::Fs;
use firn_io::fs::owner::read_prefix;
use firn_replica::tasks;

/// The most bytes of a note that are read.
const MAX_BYTES: usize = 64 << 10;

/// The kinds of notes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Note {
    /// A cluster existed when this directory was new, so the directory must not start another.
    ClusterExists,
    /// The node was removed from its cluster.
    Removed,
    /// The node was removed, and its files are being deleted.
    Erasing,
    /// The directory is a copy of another node's.
    Copy,
    /// The highest version that the node has seen of each shard.
    Positions,
    /// The node has bootstrapped a cluster at this peer address, and is still alone.
    Founded,
    /// The directory is an older copy, and no leader has caught it up.
    Behind,
    /// The directory's log or contents differ from the cluster's.
    Forked,
    /// The log index that each other member has reported, and in which of its runs.
    Members,
    /// The log index at which each recent term began.
    Terms,
    /// The IDs of the other nodes that are, or have been, members.
    Known,
    /// The peer address that belongs to each address in `join`.
    Seeds,
    /// The login settings that the node has had.
    Login,
    /// The node was removed, and has joined again by itself.
    Rejoined,
    /// The node is a standby. It has every write that was acknowledged before this time, in Unix milliseconds.
    Standby,
    /// The IDs of the clusters that this directory was recovered from.
    Predecessors,
    /// `firn cluster recover` has begun, and not finished.
    Recovering,
    /// Written and removed again, to test the disk.
    DiskTest,
}

impl Note {
    /// The notes that mean nothing once the directory has started another cluster.
    pub(crate) const OF_CLUSTER: [Self; 13] = [
        Self::ClusterExists,
        Self::Removed,
        Self::Erasing,
        Self::Copy,
        Self::Founded,
        Self::Behind,
        Self::Forked,
        Self::Members,
        Self::Terms,
        Self::Known,
        Self::Seeds,
        Self::Rejoined,
        Self::Standby,
    ];

    fn file_name(self) -> &'static str {
        match self {
            Self::ClusterExists => "FIRN-CLUSTER-EXISTS",
            Self::Removed => "FIRN-REMOVED",
            Self::Erasing => "FIRN-ERASING",
            Self::Copy => "FIRN-COPY",
            Self::Positions => "FIRN-SHARDS",
            Self::Founded => "FIRN-FOUNDED",
            Self::Behind => "FIRN-BEHIND",
            Self::Forked => "FIRN-FORKED",
            Self::Members => "FIRN-MEMBERS",
            Self::Terms => "FIRN-TERMS",
            Self::Known => "FIRN-KNOWN",
            Self::Seeds => "FIRN-SEEDS",
            Self::Login => "FIRN-LOGIN",
            Self::Rejoined => "FIRN-REJOINED",
            Self::Standby => "FIRN-STANDBY",
            Self::Predecessors => "FIRN-PREDECESSORS",
            Self::Recovering => "FIRN-RECOVERING",
            Self::DiskTest => "FIRN-DISK-TEST",
        }
    }
}

/// The text of a note with a key and its value on each line.
pub(crate) fn pairs_text(pairs: &BTreeMap<impl Display, impl Display>) -> String {
    let lines = pairs.iter().map(|(key, value)| format!("{key} {value}"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Parses what [`pairs_text`] has returned. Skips other lines.
pub(crate) fn parse_pairs<K: FromStr + Ord, V: FromStr>(text: &str) -> BTreeMap<K, V> {
    let parse = |line: &str| {
        let (key, value) = line.split_once(' ')?;
        Some((key.parse().ok()?, value.parse().ok()?))
    };
    text.lines().filter_map(parse).collect()
}

/// The notes of one data directory.
#[derive(Clone, Debug)]
pub(crate) struct Notes {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
}

impl Notes {
    pub(crate) fn new(fs: &Arc<dyn Fs>, dir: &Path) -> Self {
        Self {
            fs: Arc::clone(fs),
            dir: dir.to_owned(),
        }
    }

    pub(crate) fn path(&self, note: Note) -> PathBuf {
        self.dir.join(note.file_name())
    }

    /// The text of a note, if it exists. Blocks.
    pub(crate) fn read(&self, note: Note) -> Result<Option<String>, String> {
        match read_prefix(&*self.fs, &self.path(note), MAX_BYTES) {
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).trim_end().to_owned())),
            Err(error) if error.source.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Writes a note durably, or removes it if `text` is `None`. Blocks.
    pub(crate) fn set(&self, note: Note, text: Option<&str>) -> Result<(), String> {
        let path = self.path(note);
        let change = || -> firn_io::Result<()> {
            if let Some(text) = text {
                self.fs.create_private_dir_durable(&self.dir)?;
                self.fs.write_whole(&path, format!("{text}\n").as_bytes())?;
            } else if self.fs.exists(&path)? {
                self.fs.remove_file(&path)?;
                self.fs.sync_dir(&self.dir)?;
            }
            Ok(())
        };
        change().map_err(|error| error.to_string())
    }

    /// Like [`Notes::set`], on the blocking pool.
    pub(crate) async fn save(&self, note: Note, text: Option<String>) -> Result<(), String> {
        let notes = self.clone();
        let saving = tasks::spawn_blocking(move || notes.set(note, text.as_deref()));
        saving.await.map_err(|error| error.to_string())?
    }

    /// Like [`Notes::save`], unless `saved` shows that the disk has this text.
    pub(crate) async fn update(
        &self,
        note: Note,
        saved: &mut Option<String>,
        text: Option<String>,
    ) -> Result<(), String> {
        if *saved != text {
            self.save(note, text.clone()).await?;
            *saved = text;
        }
        Ok(())
    }
}
