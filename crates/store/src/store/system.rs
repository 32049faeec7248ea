//! System namespaces, which clients cannot see, and the store's format version.

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_engine::{Condition, Durability, Entry};
use firn_io::nowait::allow_waiting;

use crate::access::Scope;
use crate::backend::batch::Batch;
use crate::backend::{ScopedNamespace, find_namespace, read_error};
use crate::error::{Error, Result};
use crate::store::Store;

/// The name of the system namespace that holds the subkeys of another namespace's large collections. Namespace IDs are
/// never reused.
pub fn subkey_namespace_name(namespace: u32) -> String {
    format!("\u{1}rows/{namespace}")
}

/// The ID of the namespace that owns the subkey namespace `name`.
pub fn owner_of_subkey_namespace(name: &str) -> Option<u32> {
    name.strip_prefix("\u{1}rows/")?.parse().ok()
}

impl Store {
    /// The subkey namespace of `owner`, if it exists.
    pub fn subkeys_of(&self, owner: &ScopedNamespace) -> Result<Option<ScopedNamespace>> {
        self.system_namespace(&subkey_namespace_name(owner.id()))
    }

    /// The subkey namespace of `owner`, created if it is missing. Blocks.
    pub fn create_subkey_namespace(&self, owner: &ScopedNamespace) -> Result<ScopedNamespace> {
        self.create_system_namespace(&subkey_namespace_name(owner.id()))
    }

    /// Looks up a system namespace. `None` means that it does not exist, never that the lookup failed.
    pub fn system_namespace(&self, name: &str) -> Result<Option<ScopedNamespace>> {
        let namespace = find_namespace(&self.engine(), name)?;
        let scope = Scope::EVERYTHING;
        Ok(namespace.map(|namespace| ScopedNamespace { namespace, scope }))
    }

    /// A row of a system namespace on this node.
    pub fn system_entry(&self, namespace: &str, key: &[u8]) -> Result<Option<Entry>> {
        let db = self.engine();
        match find_namespace(&db, namespace)? {
            Some(namespace) => db.get_entry(&namespace, key).map_err(read_error),
            None => Ok(None),
        }
    }

    /// Looks up a system namespace, and creates it if it is missing. Blocks.
    pub fn create_system_namespace(&self, name: &str) -> Result<ScopedNamespace> {
        if let Some(found) = self.system_namespace(name)? {
            return Ok(found);
        }
        // The calling command may have disk waits forbidden, but creating a namespace has to wait.
        allow_waiting(|| self.backend.create_namespace_blocking(name))?;
        self.system_namespace(name)?.ok_or_else(dropped)
    }

    /// Writes an entry of a system namespace durably, on all nodes. With `if_absent`, an existing entry is left
    /// unchanged. Blocks.
    ///
    /// # Errors
    /// The store cannot be written.
    pub fn write_system_entry(
        &self,
        namespace: &str,
        (key, value): (&[u8], &[u8]),
        if_absent: bool,
    ) -> Result<()> {
        let scoped = self.create_system_namespace(namespace)?;
        let mut batch = Batch::default();
        if if_absent {
            batch.require(&scoped, key, Condition::Absent)?;
        }
        batch.put(&scoped, key, value, None)?;
        let ticket = self.submit(&mut batch, Durability::Sync);
        match ticket.and_then(|ticket| ticket.wait()?.commit) {
            Err(error) if error.code == Code::ConditionFailed => Ok(()),
            written => written.map(drop),
        }
    }

    /// The async variant of `create_system_namespace`.
    pub fn ensure_system_namespace<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<ScopedNamespace>> {
        Box::pin(async move {
            if let Some(found) = self.system_namespace(name)? {
                return Ok(found);
            }
            self.backend.create_namespace(self.pool(), name).await?;
            self.system_namespace(name)?.ok_or_else(dropped)
        })
    }

    /// Upgrades the store to format version `version` before data that requires it is written. Blocks.
    pub fn require_format_version(&self, version: u16) -> Result<()> {
        allow_waiting(|| self.backend.require_format_version(version))
    }
}

fn dropped() -> Error {
    Error::new(Code::NamespaceNotFound, "the namespace was dropped")
}
