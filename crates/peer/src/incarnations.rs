//! Records the first incarnation seen for each node ID.
//!
//! Node IDs are never reused. A node whose disk was wiped or replaced comes back with its old ID and a new incarnation
//! (see [`firn_replica::data_dir`]). It has lost votes and log entries that other nodes rely on, so they refuse every
//! incarnation but the first. The records are stored in the node's directory to survive a restart:
//!
//! ```text
//! PEERS   "FIRNSEEN" | version u32 (1) | n u32 | n * (node u64 | incarnation u64), ascending
//!         | crc u32 (masked CRC-32C of all preceding bytes)
//! ```
//!
//! The file is replaced atomically and durably before the first request to or from a new node, so a crash leaves either
//! the old or the new file. An operator may delete it while the node is down. The node then forgets all incarnations
//! and can no longer detect a peer that was wiped before.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use firn_io::checksum;
use firn_io::codec::{Reader, put_u32, put_u64};
use firn_io::fs::{Fs, OpenMode};
use firn_replica::NodeId;
use parking_lot::Mutex;

const FILE: &str = "PEERS";
const MAGIC: &[u8; 8] = b"FIRNSEEN";
const VERSION: u32 = 1;
/// Maximum number of recorded nodes. A cluster has at most 64 members at a time.
pub const MAX_INCARNATIONS: usize = 4096;

/// The recorded incarnations, backed by the `PEERS` file.
#[derive(derive_more::Debug)]
#[debug("Incarnations")]
pub(crate) struct Incarnations {
    fs: Arc<dyn Fs>,
    root: PathBuf,
    seen: Mutex<BTreeMap<NodeId, u64>>,
}

impl Incarnations {
    /// Loads the file if it exists. Fails if it is corrupt or unreadable.
    pub(crate) fn open(fs: Arc<dyn Fs>, root: PathBuf) -> firn_io::Result<Self> {
        let path = root.join(FILE);
        let mut seen = BTreeMap::new();
        if fs.exists(&path)? {
            let file = fs.open(&path, OpenMode::Read)?;
            let mut bytes = vec![0; 16 * MAX_INCARNATIONS + 64];
            let len = file.read_at(&mut bytes, 0)?;
            bytes.truncate(len);
            seen = parse(&bytes).map_err(|detail| firn_io::Error::corruption(&path, 0, detail))?;
        }
        Ok(Self {
            fs,
            root,
            seen: Mutex::new(seen),
        })
    }

    /// The recorded incarnation of a node.
    pub(crate) fn incarnation(&self, node: NodeId) -> Option<u64> {
        self.seen.lock().get(&node).copied()
    }

    /// Checks `incarnation` against the one recorded for `node`. For a new node, records it durably, which blocks on
    /// disk I/O.
    pub(crate) fn check(&self, node: NodeId, incarnation: u64) -> Result<(), String> {
        let mut seen = self.seen.lock();
        match seen.get(&node) {
            Some(&before) if before == incarnation => return Ok(()),
            Some(_) => {
                return Err(format!(
                    "node {node} has a different data directory than before: its disk was wiped \
                     or replaced; give it a new node ID"
                ));
            }
            None => {}
        }
        if seen.len() >= MAX_INCARNATIONS {
            return Err(format!("too many known nodes (limit {MAX_INCARNATIONS})"));
        }
        seen.insert(node, incarnation);
        let written = self.write(&seen);
        if let Err(error) = written {
            seen.remove(&node);
            return Err(format!("cannot record node {node}: {error}"));
        }
        Ok(())
    }

    fn write(&self, seen: &BTreeMap<NodeId, u64>) -> firn_io::Result<()> {
        let mut out = MAGIC.to_vec();
        put_u32(&mut out, VERSION);
        put_u32(&mut out, seen.len() as u32);
        for (&node, &incarnation) in seen {
            put_u64(&mut out, node);
            put_u64(&mut out, incarnation);
        }
        let crc = checksum::mask(checksum::crc32c(&out));
        put_u32(&mut out, crc);
        self.fs.write_whole(&self.root.join(FILE), &out)
    }
}

fn parse(bytes: &[u8]) -> Result<BTreeMap<NodeId, u64>, &'static str> {
    let (body, crc) = bytes
        .split_last_chunk::<4>()
        .ok_or("the file is too short")?;
    if checksum::mask(checksum::crc32c(body)) != u32::from_le_bytes(*crc) {
        return Err("checksum mismatch");
    }
    let mut r = Reader::new(body);
    let mut read = || {
        let is_supported = r.array::<8>()? == *MAGIC && r.u32()? == VERSION;
        let mut seen = BTreeMap::new();
        for _ in 0..r.u32()? {
            seen.insert(r.u64()?, r.u64()?);
        }
        (is_supported && r.is_empty()).then_some(seen)
    };
    read().ok_or("the file format is not supported by this build")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use firn_io::fs::mem::{CrashMode, MemFs};

    use super::*;

    fn open(disk: &MemFs) -> firn_io::Result<Incarnations> {
        Incarnations::open(Arc::new(disk.clone()), PathBuf::from("/node"))
    }

    #[test]
    fn incarnations_survive_a_power_loss() {
        let disk = MemFs::new();
        disk.create_dir_durable(Path::new("/node")).unwrap();
        let incarnations = open(&disk).unwrap();
        incarnations.check(2, 77).unwrap();
        incarnations.check(3, 78).unwrap();
        incarnations.check(2, 77).unwrap();
        let after = open(&disk.crash(1, CrashMode::DropUnsynced)).unwrap();
        assert_eq!(after.incarnation(3), Some(78));
        let error = after.check(2, 79).unwrap_err();
        assert!(error.contains("give it a new node ID"), "{error}");
        after.check(2, 77).unwrap();
        disk.flip_bit("/node/PEERS", 20, 0).unwrap();
        assert!(open(&disk).is_err());
    }

    #[test]
    fn golden_bytes() {
        let disk = MemFs::new();
        disk.create_dir_durable(Path::new("/node")).unwrap();
        open(&disk).unwrap().check(2, 0x0304).unwrap();
        let bytes = disk.read_file("/node/PEERS").unwrap();
        let mut want =
            b"FIRNSEEN\x01\0\0\0\x01\0\0\0\x02\0\0\0\0\0\0\0\x04\x03\0\0\0\0\0\0".to_vec();
        let crc = checksum::mask(checksum::crc32c(&want));
        put_u32(&mut want, crc);
        assert_eq!(bytes, want);
    }
}
