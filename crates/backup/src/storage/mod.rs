//! Backup destinations: a directory or an object store.
//!
//! All calls block until they complete, and writes are durable when the call returns. An object name consists of parts
//! separated by `/`. Each part has letters, digits, `-`, `_` and `.`.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use firn_io::Env;

use crate::error::{Error, Result};

pub mod cloud;
pub mod dir;

/// First bytes of the object `firn-backups`.
pub(crate) const HEADER_MAGIC: &[u8; 8] = b"FIRNBACK";
/// First bytes of every other object.
pub(crate) const OBJECT_MAGIC: &[u8; 8] = b"FIRNOBJ\0";

/// Opens a directory, or an object store such as `s3://bucket/path`. `variables` are the environment variables that
/// supply its credentials.
///
/// # Errors
/// The address is invalid, or credentials are missing.
pub fn open(env: &Env, location: &str, variables: &[(String, String)]) -> Result<Arc<dyn Storage>> {
    check_location(location)?;
    if location.contains("://") {
        cloud::open(location, variables)
    } else {
        Ok(dir::Directory::at(env, Path::new(location)))
    }
}

/// Which earlier versions of a bucket's objects to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum View {
    /// The last version of each object, also if it was deleted.
    Undeleted,
    /// The bucket as it was at this time, in Unix milliseconds.
    At(u64),
}

/// Opens earlier versions of the objects in a versioned bucket, for reading.
///
/// # Errors
/// As [`open`]. The location is no S3 bucket, or its versions cannot be listed.
pub fn open_versions(
    location: &str,
    variables: &[(String, String)],
    view: View,
) -> Result<Arc<dyn Storage>> {
    if !location.contains("://") {
        let detail = format!("{location} is a directory, which keeps no earlier versions");
        return Err(Error::Usage(detail));
    }
    cloud::open_versions(location, variables, view)
}

/// Rejects a location that would be taken for a relative directory but looks like a mistyped address, such as
/// `s3:bucket/path` or `host:/path`.
///
/// # Errors
/// It is such a location.
pub fn check_location(location: &str) -> Result<()> {
    let first = location.split('/').next().unwrap_or_default();
    let lacks_colon = ["s3//", "gs//", "az//"]
        .iter()
        .any(|start| location.to_ascii_lowercase().starts_with(start));
    let is_mistyped = first.contains(':') || lacks_colon;
    if location.contains("://") || !is_mistyped {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "`{location}` is not a valid destination: write s3://bucket/path, gs://bucket/path, az://container/path, or \
         the path of a mounted directory. For a local directory with this name, write ./{location}"
    )))
}

/// Whether `name` is, or is inside, something that file systems and desktops put at the top of an otherwise empty
/// volume: `lost+found` and names that start with a dot.
pub fn is_system_entry(name: &str) -> bool {
    name.starts_with('.') || name.split('/').next() == Some("lost+found")
}

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectInfo {
    /// Full object name.
    pub name: String,
    /// Length in bytes.
    pub len: u64,
    /// Modification time in Unix milliseconds, by the destination's clock.
    pub modified_ms: u64,
}

/// The lock that keeps a version of an object from being deleted. Times are Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lock {
    /// When the object was written.
    pub modified_ms: u64,
    /// When the lock ends, or 0 if the object has none.
    pub until_ms: u64,
    /// Whether not even an administrator can lift the lock.
    pub is_strict: bool,
}

impl Lock {
    /// For how long the object was locked after it was written.
    pub(crate) fn period_ms(self) -> u64 {
        self.until_ms.saturating_sub(self.modified_ms)
    }
}

/// Storage for backup objects.
pub trait Storage: Send + Sync + Debug {
    /// Writes an object atomically, replacing any object with the same name.
    ///
    /// # Errors
    /// The destination is unreachable or rejects the request, after any retries.
    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<()>;

    /// Writes an object unless the name is taken. Returns whether it wrote the object.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    fn create(&self, name: &str, bytes: Vec<u8>) -> Result<bool>;

    /// Reads an object. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    fn get(&self, name: &str) -> Result<Option<Vec<u8>>>;

    /// Reads the first `len` bytes of each object, in the order of `names`. The result is empty for a missing object.
    /// No object may be empty, because object stores reject range reads of empty objects.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    fn prefixes(&self, names: &[String], len: usize) -> Result<Vec<Vec<u8>>>;

    /// Whether each object is in an archive storage class, in the order of `names`. Reading such an object fails with
    /// [`Error::Archived`], except while a temporary copy exists. A missing object is not archived. None may be empty.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    fn archived(&self, names: &[String]) -> Result<Vec<bool>> {
        Ok(vec![false; names.len()])
    }

    /// The lock of each object, in the order of `names`. `None` for a missing object, and in a destination that has no
    /// locks.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    fn locks(&self, names: &[String]) -> Result<Vec<Option<Lock>>> {
        Ok(vec![None; names.len()])
    }

    /// Gives objects the end and the mode of `lock`. Returns for each whether the destination has done that.
    ///
    /// # Errors
    /// The destination is unreachable.
    fn extend_locks(&self, names: &[String], _lock: Lock) -> Result<Vec<bool>> {
        Ok(vec![false; names.len()])
    }

    /// Calls `each` for the objects below `folder`, at any depth and in name order, until it returns `false`. With
    /// `after`, lists only names greater than that one. Results are streamed, so a long listing needs little memory. An
    /// empty `folder` lists the whole destination, possibly without the entries that [`is_system_entry`] matches.
    ///
    /// # Errors
    /// As [`put`](Self::put), and any error from `each`.
    fn list(
        &self,
        folder: &str,
        after: Option<&str>,
        each: &mut dyn FnMut(ObjectInfo) -> Result<bool>,
    ) -> Result<()>;

    /// Whether [`list`](Self::list) spends no time on the names before `after`.
    fn seeks_in_listings(&self) -> bool {
        true
    }

    /// Lists the full names of the folders directly below `folder`, in name order.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    fn folders(&self, folder: &str) -> Result<Vec<String>>;

    /// Removes objects. A missing object is not an error.
    ///
    /// # Errors
    /// As [`put`](Self::put). [`Error::Locked`] if one of them is protected; others may have been removed then.
    fn remove(&self, names: &[String]) -> Result<()>;

    /// How many concurrent reads are worthwhile.
    fn concurrency(&self) -> usize;
}
