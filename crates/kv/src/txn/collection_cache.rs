//! What one command on a collection leaves for the next, to save it work.

use firn_store::backend::ScopedNamespace;

#[derive(Debug, Default)]
pub(crate) struct CollectionCache {
    /// The last lookup from a namespace id to the hidden namespace with its subkeys.
    pub(crate) subkey_namespace: Option<(u32, ScopedNamespace)>,
    /// Whether the last collection that was read is external. The next read then takes its snapshot first, which saves
    /// reading the metadata twice.
    pub(crate) expects_subkeys: bool,
    /// Memory for encoding metadata.
    pub(crate) metadata_buffer: Vec<u8>,
}
