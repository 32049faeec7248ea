//! Where backups are: a directory, or a store of objects behind a network.
//!
//! All calls block until they are done. What a call wrote is durable when it returns. A name has parts of letters,
//! digits, `-`, `_` and `.`, separated by `/`.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use firn_io::Env;

use crate::error::Result;

pub mod cloud;
pub mod dir;

/// First bytes of the object `firn-backups`.
pub(crate) const HEADER_MAGIC: &[u8; 8] = b"FIRNBACK";
/// First bytes of every other object.
pub(crate) const OBJECT_MAGIC: &[u8; 8] = b"FIRNOBJ\0";

/// Opens a directory, or a store of objects as `s3://bucket/path`. `variables` give the credentials for it.
///
/// # Errors
/// The address makes no sense, or there are no credentials.
pub fn open(env: &Env, place: &str, variables: &[(String, String)]) -> Result<Arc<dyn Place>> {
    match place.contains("://") {
        true => cloud::open(place, variables),
        false => Ok(dir::Directory::at(env, Path::new(place))),
    }
}

/// Whether `name` is, or is inside, something that file systems and desktops put at the top of an otherwise empty
/// volume: `lost+found` and names that start with a dot.
pub fn is_system_entry(name: &str) -> bool {
    name.starts_with('.') || name.split('/').next() == Some("lost+found")
}

/// An object, as a list has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Its whole name.
    pub name: String,
    /// Bytes.
    pub len: u64,
    /// When it was written, in Unix milliseconds, by the clock of the place.
    pub modified_ms: u64,
}

/// See the module's page.
pub trait Place: Send + Sync + Debug {
    /// Writes an object, in place of one that has the name. Nobody ever reads a part of it.
    ///
    /// # Errors
    /// The place cannot be reached, or refuses, after some attempts.
    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<()>;

    /// Writes an object unless one has the name, which is then left as it is; returns whether it wrote.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    fn create(&self, name: &str, bytes: Vec<u8>) -> Result<bool>;

    /// Reads an object; `None`: there is none of this name.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    fn get(&self, name: &str) -> Result<Option<Vec<u8>>>;

    /// Reads the first `len` bytes of each object, in the order of `names`. The result is empty for a missing object.
    /// No object may be empty, because object stores refuse a range of one.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    fn prefixes(&self, names: &[String], len: usize) -> Result<Vec<Vec<u8>>>;

    /// The objects whose names begin with `folder` and a slash, at any depth, in the order of their names; with `after`
    /// only those behind that name. Hands them over one by one, so that a long list needs no memory; `false` ends it.
    /// An empty `folder` lists the whole destination, possibly without the entries that [`is_system_entry`] names.
    ///
    /// # Errors
    /// As [`put`](Self::put), and what `each` returns.
    fn list(
        &self,
        folder: &str,
        after: Option<&str>,
        each: &mut dyn FnMut(Listed) -> Result<bool>,
    ) -> Result<()>;

    /// The names of the folders right below `folder`, whole, in their order.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    fn folders(&self, folder: &str) -> Result<Vec<String>>;

    /// Removes objects. It is no error if one is not there.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    fn remove(&self, names: &[String]) -> Result<()>;
}
