//! Creates namespaces, in this cluster or in all shards.

use std::sync::Arc;

use firn_common::BoxFuture;
use firn_redis::state::CreateNamespace;
use firn_shard::Shards;
use firn_shard::catalog::Catalog;
use firn_store::Store;
use firn_store::error::Result;

/// Creates namespaces without checking permissions.
#[derive(Debug)]
pub(crate) struct Namespaces {
    store: Arc<Store>,
    catalog: Arc<Catalog>,
}

impl Namespaces {
    pub(crate) fn new(shards: &Shards) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(&shards.store),
            catalog: Arc::clone(&shards.catalog),
        })
    }

    /// Creates a namespace without checking permissions.
    pub(crate) async fn create_in_store(&self, name: &str) -> Result<bool> {
        if !self.store.is_sharded() {
            // The store may become sharded during this write.
            match self
                .store
                .backend
                .create_namespace(self.store.pool(), name)
                .await
            {
                Err(error) if error.is_fenced() => {}
                Ok(true) => {
                    return self.catalog.publish().await.map(|()| true);
                }
                created => return created,
            }
        }
        self.catalog.create_in_shards(name).await
    }
}

impl CreateNamespace for Namespaces {
    fn create<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool>> {
        Box::pin(self.create_in_store(name))
    }
}
