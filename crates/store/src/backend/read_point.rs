//! Runs a point read at the consistency level that its client asked for: barrier, read, confirm.

use firn_engine::Namespace;
use firn_replica::{Error as ReplicaError, ReadLevel};

use super::{Backend, Consistency, DbRef};
use crate::error::Result;

/// Attempts of a lease read before it falls back to a linearizable read.
const MAX_LEASE_ATTEMPTS: usize = 2;

impl Backend {
    /// Waits until the local state is new enough, and runs `read` on it. If the leader's lease has expired meanwhile,
    /// the result does not count, and `read` runs again.
    pub async fn read_consistently<'a, T, F>(
        &'a self,
        namespace: &str,
        consistency: Consistency,
        mut read: impl FnMut(DbRef<'a>, Namespace) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut attempt = 0;
        loop {
            let (db, barrier) = match self {
                Self::Local { db, .. } => (DbRef::Local(db), None),
                Self::Node(node) => {
                    let level = match attempt {
                        MAX_LEASE_ATTEMPTS.. => ReadLevel::Linearizable,
                        _ => consistency.level(),
                    };
                    let barrier = node.read_barrier(level).await?;
                    (DbRef::Node(barrier.db.clone()), Some((node, barrier)))
                }
            };
            let namespace = self.namespace_in(&db, namespace)?;
            let found = read(db, namespace).await?;
            let Some((node, barrier)) = barrier else {
                return Ok(found);
            };
            match node.confirm_lease(&barrier).await {
                Ok(()) => return Ok(found),
                Err(ReplicaError::NotLeader { .. } | ReplicaError::NoQuorum)
                    if attempt < MAX_LEASE_ATTEMPTS => {}
                Err(error) => return Err(error.into()),
            }
            attempt += 1;
        }
    }
}
