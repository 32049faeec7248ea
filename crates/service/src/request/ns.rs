//! Namespaces: list, create, drop.

use firn_api::code::Code;
use firn_api::http::NamespaceBody;

use firn_engine::Outcome;
use firn_engine::options::MAX_NAMESPACE_BYTES;
use firn_replica::Write;

use crate::access::Caller;
use crate::error::{Error, Result};
use crate::limits;
use crate::service::{Consistency, DEFAULT_NAMESPACE, Service};
use crate::store::{Node, ScopedNamespace, is_system};

fn unexpected(outcome: &Outcome) -> Error {
    Error::new(Code::Internal, format!("unexpected outcome: {outcome:?}"))
}

impl Service {
    /// The namespaces that the caller can access, with their sizes, sorted by name.
    ///
    /// # Errors
    /// The server is shutting down, or the cluster has no leader.
    pub async fn namespaces(&self) -> Result<Vec<NamespaceBody>> {
        self.inner
            .store
            .scan_barrier(Consistency::Linearizable)
            .await?;
        let service = self.clone();
        self.blocking(move || Ok(service.namespaces_now())).await
    }

    pub(crate) fn namespaces_now(&self) -> Vec<NamespaceBody> {
        let mut list: Vec<_> = self
            .engine_stats()
            .namespaces
            .into_iter()
            .filter(|ns| !is_system(&ns.name) && !self.caller().scope(&ns.name).is_empty())
            .map(|ns| NamespaceBody {
                name: ns.name,
                approximate_keys: ns.approximate_keys,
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
        if let Some(node) = self.inner.store.node() {
            return self.create_namespace_replicated(&**node, name).await;
        }
        let (service, name) = (self.clone(), name.to_owned());
        self.blocking(move || match service.engine().create_namespace(&name) {
            Ok(_) => Ok(true),
            Err(firn_engine::Error::NamespaceExists(_)) => Ok(false),
            Err(e) => Err(e.into()),
        })
        .await
    }

    /// Drops a namespace with everything in it. Durable on return.
    ///
    /// # Errors
    /// Namespace not found; the default one cannot be dropped.
    pub async fn drop_namespace(&self, name: &str) -> Result<()> {
        self.check_name(name)?;
        self.caller().scope(name).need_admin()?;
        self.need_command("flushdb")?;
        if let Some(node) = self.inner.store.node() {
            return self.drop_namespace_replicated(&**node, name).await;
        }
        let (service, name) = (self.clone(), name.to_owned());
        self.blocking(move || Ok(service.engine().drop_namespace(&name)?))
            .await
    }

    /// Creates a namespace through Raft, and waits until this node has applied the change.
    async fn create_namespace_replicated(&self, node: &dyn Node, name: &str) -> Result<bool> {
        let max = MAX_NAMESPACE_BYTES as u64;
        let code = Code::LimitExceeded;
        limits::within(code, "namespace_bytes", max, name.len() as u64)?;
        let written = node.propose(Write::create_namespace(name)).await?;
        node.wait_applied(written.id.index).await?;
        match written.outcome {
            Outcome::Created(_) => Ok(true),
            Outcome::NamespaceExists(_) => Ok(false),
            other => Err(unexpected(&other)),
        }
    }

    async fn drop_namespace_replicated(&self, node: &dyn Node, name: &str) -> Result<()> {
        if name == DEFAULT_NAMESPACE {
            return Err(Error::invalid("the default namespace cannot be dropped"));
        }
        let missing = || {
            let detail = format!("namespace {name:?} does not exist");
            Error::new(Code::NamespaceNotFound, detail)
        };
        if name.is_empty() || name.len() > MAX_NAMESPACE_BYTES {
            return Err(missing());
        }
        let written = node.propose(Write::drop_namespace(name)).await?;
        node.wait_applied(written.id.index).await?;
        match written.outcome {
            Outcome::Dropped => Ok(()),
            Outcome::NamespaceNotFound => Err(missing()),
            other => Err(unexpected(&other)),
        }
    }

    /// Looks up a namespace and creates it if it is missing. Creating it blocks on the disk.
    ///
    /// # Errors
    /// A write failure, or permission denied if the caller has no permission in the namespace.
    pub fn place_or_create(&self, name: &str) -> Result<ScopedNamespace> {
        match self.scoped_namespace(name) {
            Err(error) if error.code == Code::NamespaceNotFound => {
                let scope = self.caller().scope(name);
                if scope.is_empty() {
                    scope.need_admin()?;
                }
                if !self.is_node() {
                    let made = self.engine().namespace_or_create(name)?;
                    return Ok(self.place_of(made));
                }
                // This code runs on the blocking pool.
                let made = self.serve(Caller::UNRESTRICTED);
                tokio::runtime::Handle::current().block_on(made.create_namespace(name))?;
                self.scoped_namespace(name)
            }
            found => found,
        }
    }
}
