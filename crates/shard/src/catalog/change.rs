//! Changes namespaces and users through any node of a sharded store. Shard 0's leader makes the change.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::{BoxFuture, wire_enum, wire_struct};
use firn_engine::{Condition, DEFAULT_NAMESPACE, ScanOptions, SeqNo};
use firn_replica::Outcome;
use firn_replica::shard::Step;
use firn_replica::shard::rows::CATALOG_NAMESPACE;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_store::access::USERS;
use firn_store::backend::{commit_of, find_namespace, read_error};
use firn_store::error::{Error, RETRY_LATER_MS, RETRY_SOON_MS, Result};
use firn_store::store::users::{CHANGED, UserEdits};
use tokio::time::sleep;

use crate::catalog::Catalog;
use crate::catalog::rows::{add_edit, unchanged};
use crate::members::list::disabled_meanwhile;
use crate::routing::part::Part;
use crate::rpc::message::{Serve, call, kind};

const DROPPED: &str = "dropped/";
/// The longest random pause after a concurrent change of users, in microseconds.
const MAX_CONFLICT_PAUSE_MICROS: u64 = 20_000;

/// The most bytes of `dropped/NAME` rows that one write deletes.
const MAX_PART_BYTES: usize = 64 << 10;

/// A change that shard 0's leader makes.
#[derive(Clone, Debug)]
pub(crate) enum ChangeCall {
    Create {
        name: String,
        /// The version of the row `dropped/NAME`, if all shards are known to have that drop.
        released: Option<SeqNo>,
    },
    Drop {
        name: String,
    },
    Users {
        /// The value that the users' entry `changed` must still have. The value is compared, and not the version,
        /// because versions differ between shards.
        stamp: Option<Bytes>,
        part: Part,
    },
}
wire_enum!(ChangeCall {
    1 => Create { name, released },
    2 => Drop { name },
    3 => Users { stamp, part },
});

#[derive(Debug, Default)]
pub(crate) struct ChangeReply {
    is_changed: bool,
    /// The version of the row `dropped/NAME` that prevents a creation.
    dropped: Option<SeqNo>,
}
wire_struct!(ChangeReply {
    is_changed,
    dropped
});

call! {
    impl ChangeCall,
    kind: kind::CHANGE_CATALOG,
    reply: ChangeReply,
    is_repeatable: false,
    needs_leader: true,
}

impl Serve for ChangeCall {
    type Server = Catalog;

    async fn serve(self, catalog: &Arc<Catalog>) -> Result<Self::Reply> {
        let _guard = catalog.changes.lock().await;
        catalog.store.read_barrier(false, None).await?;
        catalog.members.require_membership()?;
        let store = &catalog.store.backend;
        let mut reply = ChangeReply::default();
        match self {
            Self::Create { name, .. } if catalog.has_namespace(&name)? => {}
            Self::Create { name, released } => {
                let row = catalog.catalog_row(&format!("{DROPPED}{name}"))?;
                let version = row.map(|row| row.version);
                reply.dropped = version.filter(|_| version != released);
                if reply.dropped.is_none() {
                    reply.is_changed = store.create_namespace(catalog.store.pool(), &name).await?;
                }
            }
            Self::Drop { name } => {
                if name != DEFAULT_NAMESPACE && catalog.has_namespace(&name)? {
                    let mut part = Part::default();
                    let key = format!("{DROPPED}{name}");
                    add_edit(&mut part, CATALOG_NAMESPACE, key.as_bytes(), Some(&[]));
                    part.is_removal = true;
                    catalog.write_own_catalog(part).await?;
                }
                store.drop_namespace(catalog.store.pool(), &name).await?;
                reply.is_changed = true;
            }
            Self::Users { stamp, mut part } => {
                catalog.store.ensure_system_namespace(USERS).await?;
                let row = catalog.store.system_entry(USERS, CHANGED)?;
                if row.as_ref().map(|row| &*row.value) == stamp.as_deref() {
                    part.require(USERS, CHANGED, unchanged(row.as_ref()));
                    reply.is_changed = catalog.write_own_catalog(part).await?;
                }
            }
        }
        Ok(reply)
    }
}

impl Catalog {
    fn has_namespace(&self, name: &str) -> Result<bool> {
        Ok(find_namespace(&self.store.engine(), name)?.is_some())
    }

    /// Writes to this shard's catalog: the original in shard 0, or the copy in any other shard. Returns whether the
    /// conditions held.
    pub(crate) async fn write_own_catalog(&self, part: Part) -> Result<bool> {
        let own = self.members.shard_state()?.identity.shard;
        match self
            .committer
            .step_with(own, Step::WriteCatalog, part)
            .await?
        {
            Outcome::ConditionFailed { .. } => Ok(false),
            Outcome::Refused => Err(disabled_meanwhile()),
            outcome => commit_of(outcome).map(|_| true),
        }
    }

    /// Creates a user's namespace in all shards. Returns `false` if it already exists.
    pub fn create_in_shards<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            self.members.require_membership()?;
            let mut released = None;
            loop {
                let name = name.to_owned();
                let call = ChangeCall::Create { name, released };
                let reply = self.rpc.call_shard(CATALOG_SHARD, &call).await?;
                if reply.is_changed {
                    return self.publish().await.map(|()| true);
                }
                if reply.dropped.is_none() {
                    return self.catch_up().await.map(|()| false);
                }
                self.copy_everywhere().await.map_err(|cause| {
                    let detail = format!(
                        "a namespace of this name was dropped, but {cause}. Nothing was created; bring that shard back, \
                         or choose another name"
                    );
                    Error {
                        retry_after_ms: Some(RETRY_LATER_MS),
                        ..Error::new(Code::NoLeader, detail)
                    }
                })?;
                self.outrun_other_shards().await?;
                released = reply.dropped;
            }
        })
    }

    /// Drops a user's namespace in all shards.
    pub fn drop_in_shards<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.members.require_membership()?;
            let name = name.to_owned();
            let call = ChangeCall::Drop { name };
            self.rpc.call_shard(CATALOG_SHARD, &call).await?;
            self.publish().await?;
            // Ignore a failure, because the drop has succeeded. This step is repeated before the name can be used
            // again, and is needed now only in case a shard leaves the store before that.
            let _ = self.outrun_other_shards().await;
            Ok(())
        })
    }

    /// On shard 0's leader: deletes the rows `dropped/NAME` of the drops that all shards have.
    pub(crate) async fn release_dropped_names(self: &Arc<Self>) -> Result<()> {
        // Take the lock so as not to see a drop halfway, with its row written and the namespace still there.
        let guard = self.changes.lock().await;
        let catalog = Arc::clone(self);
        let part = self.store.blocking(move || catalog.dropped_names()).await?;
        drop(guard);
        if part.bytes() > 0 && self.copy_everywhere().await.is_ok() {
            self.outrun_other_shards().await?;
            self.write_own_catalog(part).await?;
        }
        Ok(())
    }

    /// Builds deletes of the rows `dropped/NAME`, up to `MAX_PART_BYTES`. Each is conditional on the name not being
    /// dropped again meanwhile. Blocks.
    fn dropped_names(&self) -> Result<Part> {
        let db = self.store.engine();
        let mut part = Part::default();
        let Some(catalog) = find_namespace(&db, CATALOG_NAMESPACE)? else {
            return Ok(part);
        };
        let scan = db.scan(&catalog, ScanOptions::prefix(DROPPED.as_bytes()));
        let mut scan = scan.map_err(read_error)?;
        while part.bytes() < MAX_PART_BYTES && scan.next().map_err(read_error)? {
            let condition = Condition::VersionEquals(scan.version());
            part.require(CATALOG_NAMESPACE, scan.key(), condition);
            add_edit(&mut part, CATALOG_NAMESPACE, scan.key(), None);
        }
        Ok(part)
    }

    /// Changes users or roles in shard 0. `prepare` reads this node's copy, and runs again after a concurrent change.
    /// Returns how many of the records existed. The caller publishes the change.
    pub async fn change_users_in_catalog(
        &self,
        mut prepare: impl FnMut() -> Result<UserEdits> + Send + 'static,
    ) -> Result<usize> {
        self.members.require_membership()?;
        let _guard = self.user_changes.lock().await;
        let deadline = self.store.clock().monotonic() + self.members.request_timeout();
        loop {
            self.catch_up().await?;
            let edits;
            (edits, prepare) = self
                .store
                .blocking(move || Ok((prepare()?, prepare)))
                .await?;
            let mut part = Part::default();
            for (key, value) in &edits.rows {
                add_edit(&mut part, USERS, key, value.as_deref());
            }
            let stamp = edits.base.map(|row| Bytes::copy_from_slice(&row.value));
            let call = ChangeCall::Users { stamp, part };
            if self.rpc.call_shard(CATALOG_SHARD, &call).await?.is_changed {
                return Ok(edits.existed);
            }
            if self.store.clock().monotonic() >= deadline {
                let detail =
                    "other changes of users or roles keep coming first; nothing was changed";
                return Err(Error::overloaded(detail, RETRY_SOON_MS));
            }
            let pause = self.store.random() % MAX_CONFLICT_PAUSE_MICROS;
            sleep(Duration::from_micros(pause)).await;
        }
    }
}
