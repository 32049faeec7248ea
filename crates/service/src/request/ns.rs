//! Namespaces: list, create, drop.

use std::time::Duration;

use firn_api::code::Code;
use firn_api::http::NamespaceBody;
use firn_common::BoxFuture;
use firn_store::backend::{Consistency, is_system};
use firn_store::error::{Error, Result};

use crate::service::Service;

/// How long a list of namespaces waits for counts of their keys.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

impl Service {
    /// The namespaces that the caller can access, with their sizes, sorted by name. In a sharded store, the sizes are
    /// the sums over the shards that answer.
    ///
    /// # Errors
    /// The server is shutting down, or the cluster has no leader.
    pub fn namespaces(&self) -> BoxFuture<'_, Result<Vec<NamespaceBody>>> {
        Box::pin(async move {
            self.store().confirm_login(self.caller()).await?;
            self.store()
                .backend
                .scan_barrier(Consistency::Linearizable)
                .await?;
            let service = self.clone();
            let mut list = self
                .store()
                .blocking(move || Ok(service.namespaces_now(COUNT_TIMEOUT)))
                .await?;
            if self.store().is_sharded() {
                self.shards().admin.add_sizes_of_shards(&mut list).await?;
            }
            Ok(list)
        })
    }

    /// The namespaces of this node. Waits up to `timeout` for counts of their keys. Blocks.
    pub(crate) fn namespaces_now(&self, timeout: Duration) -> Vec<NamespaceBody> {
        let deadline = self.store().clock().monotonic() + timeout;
        let mut list: Vec<_> = self
            .engine_stats()
            .namespaces
            .into_iter()
            .filter(|ns| !is_system(&ns.name) && !self.caller().scope(&ns.name).is_empty())
            .map(|ns| NamespaceBody {
                approximate_keys: self.kv().listed_keys(&ns.name, deadline),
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
    pub fn namespace_info<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<NamespaceBody>> {
        Box::pin(async move {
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
        })
    }

    /// Creates a namespace, durably. Returns `false` if it already exists.
    ///
    /// # Errors
    /// An invalid name, or a write failure.
    pub fn create_namespace<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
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
            self.store().confirm_login(self.caller()).await?;
            self.caller().scope(name).need_admin()?;
            self.inner.namespaces.create_in_store(name).await
        })
    }

    /// Drops a namespace with everything in it. Durable on return.
    ///
    /// # Errors
    /// Namespace not found; the default one cannot be dropped.
    pub fn drop_namespace<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.store().check_name(name)?;
            self.store().confirm_login(self.caller()).await?;
            self.caller().scope(name).need_admin()?;
            self.require_command("flushdb")?;
            if !self.store().is_sharded() {
                match self
                    .store()
                    .backend
                    .drop_namespace(self.store().pool(), name)
                    .await
                {
                    Err(error) if error.is_fenced() => {}
                    Ok(()) => return self.shards().catalog.publish().await,
                    failed => return failed,
                }
            }
            self.shards().catalog.drop_in_shards(name).await
        })
    }
}
