//! Namespaces: list, create, drop.

use std::time::Duration;

use firn_api::code::Code;
use firn_api::http::NamespaceBody;
use tokio::runtime::Handle;

use crate::error::{Error, Result};
use crate::service::{Consistency, Service};
use crate::store::{ScopedNamespace, is_system};

/// How long a list of namespaces waits for counts of their keys.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

impl Service {
    /// The namespaces that the caller can access, with their sizes, sorted by name. In a sharded store, the sizes are
    /// the sums over the shards that answer.
    ///
    /// # Errors
    /// The server is shutting down, or the cluster has no leader.
    pub async fn namespaces(&self) -> Result<Vec<NamespaceBody>> {
        self.inner
            .store
            .scan_barrier(Consistency::Linearizable)
            .await?;
        let service = self.clone();
        let mut list = self
            .blocking(move || Ok(service.namespaces_now(COUNT_TIMEOUT)))
            .await?;
        if self.is_sharded() {
            Box::pin(self.add_sizes_of_shards(&mut list)).await?;
        }
        Ok(list)
    }

    /// The namespaces of this node. Waits up to `timeout` for counts of their keys. Blocks.
    pub(crate) fn namespaces_now(&self, timeout: Duration) -> Vec<NamespaceBody> {
        let deadline = self.clock().monotonic() + timeout;
        let mut list: Vec<_> = self
            .engine_stats()
            .namespaces
            .into_iter()
            .filter(|ns| !is_system(&ns.name) && !self.caller().scope(&ns.name).is_empty())
            .map(|ns| NamespaceBody {
                approximate_keys: self.listed_keys(&ns.name, deadline),
                name: ns.name,
                disk_bytes: ns.disk_bytes,
                memtable_bytes: ns.memtable_bytes,
            })
            .collect();
        list.sort_by(|a, b| a.name.cmp(&b.name));
        list
    }

    /// The size of one namespace.
    ///
    /// # Errors
    /// Namespace not found.
    pub async fn namespace_info(&self, name: &str) -> Result<NamespaceBody> {
        let found = self
            .namespaces()
            .await?
            .into_iter()
            .find(|ns| ns.name == name);
        found.ok_or_else(|| {
            Error::new(
                Code::NamespaceNotFound,
                format!("namespace {name:?} does not exist"),
            )
        })
    }

    /// Creates a namespace, durably. Returns `false` if it already exists.
    ///
    /// # Errors
    /// An invalid name, or a write failure.
    pub async fn create_namespace(&self, name: &str) -> Result<bool> {
        if name.is_empty() {
            return Err(Error::invalid("a namespace name cannot be empty"));
        }
        // Control characters would corrupt listings and log lines.
        if let Some((at, c)) = name.char_indices().find(|(_, c)| c.is_control()) {
            let c = c.escape_unicode();
            return Err(Error::invalid(format!(
                "a namespace name cannot contain control characters: found {c} at offset {at}"
            )));
        }
        self.caller().scope(name).need_admin()?;
        self.create_in_store(name).await
    }

    /// Creates a namespace without checking permissions.
    async fn create_in_store(&self, name: &str) -> Result<bool> {
        if !self.is_sharded() {
            // The store may become sharded during this write.
            match self.inner.store.create_namespace(self.pool(), name).await {
                Err(error) if error.is_fenced() => {}
                Ok(true) => return Box::pin(self.publish_catalog()).await.map(|()| true),
                created => return created,
            }
        }
        Box::pin(self.create_in_shards(name)).await
    }

    /// Drops a namespace with everything in it. Durable on return.
    ///
    /// # Errors
    /// Namespace not found; the default one cannot be dropped.
    pub async fn drop_namespace(&self, name: &str) -> Result<()> {
        self.check_name(name)?;
        self.caller().scope(name).need_admin()?;
        self.need_command("flushdb")?;
        if !self.is_sharded() {
            match self.inner.store.drop_namespace(self.pool(), name).await {
                Err(error) if error.is_fenced() => {}
                Ok(()) => return Box::pin(self.publish_catalog()).await,
                failed => return failed,
            }
        }
        Box::pin(self.drop_in_shards(name)).await
    }

    /// Looks up a namespace and creates it if it is missing. Creating it blocks on the disk.
    ///
    /// # Errors
    /// A write failure, or permission denied if the caller has no permission in the namespace.
    pub fn namespace_or_create(&self, name: &str) -> Result<ScopedNamespace> {
        match self.scoped_namespace(name) {
            Err(error) if error.code == Code::NamespaceNotFound => {
                let scope = self.caller().scope(name);
                if scope.is_empty() {
                    scope.need_admin()?;
                }
                match self.is_node() {
                    true => Handle::current().block_on(self.create_in_store(name))?,
                    false => self.inner.store.create_namespace_blocking(name)?,
                };
                self.scoped_namespace(name)
            }
            found => found,
        }
    }
}
