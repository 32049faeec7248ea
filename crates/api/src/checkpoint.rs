//! `/v1/admin/copies`: temporary checkpoints of a running store, for backup clients to download.

use serde::{Deserialize, Serialize};

/// The reply to `POST /v1/admin/copies`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyReply {
    /// The name of the checkpoint.
    pub copy: String,
    /// The version of the last write in the checkpoint.
    pub version: u64,
    /// Creation time in Unix milliseconds.
    pub time_ms: u64,
    /// The format version of the store.
    pub level: u16,
    /// The files of the checkpoint.
    pub files: Vec<CopyFile>,
}

/// A file of a checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyFile {
    /// The file name.
    pub name: String,
    /// The file size in bytes.
    pub bytes: u64,
    /// Modification time in Unix nanoseconds, or 0 if unknown. Together with name and size it identifies the file
    /// within this store.
    pub modified_ns: u64,
}
