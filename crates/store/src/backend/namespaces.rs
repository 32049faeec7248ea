//! Creating and dropping namespaces, and raising the format version. Each change is durable, and visible on this
//! server, on return.

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_engine::options::MAX_NAMESPACE_BYTES;
use firn_engine::{DEFAULT_NAMESPACE, Db, Error as EngineError};
use firn_io::work::waiting;
use firn_replica::{Error as ReplicaError, Outcome, Write};
use tokio::runtime::Handle;

use super::{Backend, Node};
use crate::error::{Error, Result};
use crate::limits;
use crate::pool::Pool;

impl Backend {
    /// Creates a namespace. Returns `false` if it already exists.
    pub fn create_namespace<'a>(
        &'a self,
        pool: &'a Pool,
        name: &'a str,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            match self {
                Self::Local { db, .. } => {
                    let db = db.clone();
                    let name = name.to_owned();
                    pool.run(move || create_local(&db, &name)).await?
                }
                Self::Node(node) => create_replicated(&**node, name).await,
            }
        })
    }

    /// Like `create_namespace`, for callers on the blocking pool.
    pub fn create_namespace_blocking(&self, name: &str) -> Result<bool> {
        match self {
            Self::Local { db, .. } => create_local(db, name),
            Self::Node(node) => {
                waiting(|| Handle::current().block_on(create_replicated(&**node, name)))
            }
        }
    }

    /// Drops a namespace with everything in it.
    pub fn drop_namespace<'a>(
        &'a self,
        pool: &'a Pool,
        name: &'a str,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            match self {
                Self::Local { db, .. } => {
                    let db = db.clone();
                    let name = name.to_owned();
                    Ok(pool.run(move || db.drop_namespace(&name)).await??)
                }
                Self::Node(node) => drop_replicated(&**node, name).await,
            }
        })
    }

    /// Raises the format version to `version`. A cluster is upgraded only if all members support the version. Blocks.
    pub(crate) fn require_format_version(&self, version: u16) -> Result<()> {
        let raised = self.db().need_format_level(version);
        if let (Err(EngineError::FormatLevel { .. }), Self::Node(node)) = (&raised, self) {
            match waiting(|| Handle::current().block_on(node.upgrade(version))) {
                // Return the engine's error, which explains how to upgrade the cluster.
                Err(ReplicaError::NotLeader { .. }) => {}
                upgraded => return Ok(upgraded.map(drop)?),
            }
        }
        Ok(raised?)
    }
}

fn create_local(db: &Db, name: &str) -> Result<bool> {
    match db.create_namespace(name) {
        Ok(_) => Ok(true),
        Err(EngineError::NamespaceExists(_)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

async fn create_replicated(node: &dyn Node, name: &str) -> Result<bool> {
    let max = MAX_NAMESPACE_BYTES as u64;
    limits::within(
        Code::LimitExceeded,
        "namespace_bytes",
        max,
        name.len() as u64,
    )?;
    match apply(node, Write::create_namespace(name)).await? {
        Outcome::Created(_) => Ok(true),
        Outcome::NamespaceExists(_) => Ok(false),
        Outcome::WrongShard => Err(Error::wrong_shard()),
        other => Err(unexpected(&other)),
    }
}

async fn drop_replicated(node: &dyn Node, name: &str) -> Result<()> {
    if name == DEFAULT_NAMESPACE {
        return Err(Error::invalid("the default namespace cannot be dropped"));
    }
    let missing = || {
        Error::new(
            Code::NamespaceNotFound,
            format!("namespace {name:?} does not exist"),
        )
    };
    if name.is_empty() || name.len() > MAX_NAMESPACE_BYTES {
        return Err(missing());
    }
    match apply(node, Write::drop_namespace(name)).await? {
        Outcome::Dropped => Ok(()),
        Outcome::NamespaceNotFound => Err(missing()),
        Outcome::WrongShard => Err(Error::wrong_shard()),
        other => Err(unexpected(&other)),
    }
}

/// Proposes a change of a namespace, and waits until this node has applied it.
async fn apply(node: &dyn Node, write: Write) -> Result<Outcome> {
    let written = node.propose(write).await?;
    let has_changed = matches!(written.outcome, Outcome::Created(_) | Outcome::Dropped);
    match node.wait_applied(written.id.index).await {
        Ok(()) => Ok(written.outcome),
        Err(error) if has_changed => Err(Error::from(error).after_commit()),
        Err(error) => Err(error.into()),
    }
}

fn unexpected(outcome: &Outcome) -> Error {
    Error::new(
        Code::Internal,
        format!("unexpected outcome of a namespace change: {outcome:?}"),
    )
}
