//! Brings a shard's copy of the catalog up to date.
//!
//! Rows are grouped into *buckets* by the hash of their keys. The shard's leader sends a hash of each bucket to shard
//! 0, gets the rows of the buckets that differ, and writes the difference in one log entry. A crash before that entry
//! leaves the old version. The leader copies when another node asks it to, when a route refresh shows a newer version,
//! and once a minute in any case.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::wire_struct;
use firn_replica::Outcome;
use firn_replica::shard::rows::{
    CATALOG_NAMESPACE, COPIED_NAMESPACES, {self},
};
use firn_replica::shard::types::{CATALOG_SHARD, CatalogVersion};
use firn_replica::shard::{ShardId, ShardView, Step};
use firn_store::access::USERS;
use firn_store::backend::{find_namespace, read_error};
use firn_store::error::{Error, Result};

use crate::catalog::Catalog;
use crate::catalog::rows::{
    Hashes, SCRIPTS, add_edit, bucket_of, hashes, user_namespaces, visit_rows,
};
use crate::members::list::{Phase, ShardInfo};
use crate::routing::part::Part;
use crate::rpc::message::{Serve, call, kind};

/// A reply takes no further bucket of scripts once it has this many bytes of them.
const MAX_SCRIPT_BYTES: usize = 4 << 20;
/// How often a copy is compared although its version is current.
const COMPARE_INTERVAL: Duration = Duration::from_secs(60);

/// The rows of some buckets of one namespace. A bucket without rows is listed, too.
type Buckets = BTreeMap<u16, BTreeMap<Bytes, Bytes>>;

call! {
    /// Asks shard 0 for the buckets whose hashes differ from these.
    pub(crate) struct FetchCall {
        known: Hashes,
    }
    kind: kind::FETCH_CATALOG,
    reply: Difference,
    is_repeatable: true,
    needs_leader: true,
}

#[derive(Debug, Default)]
pub(crate) struct Difference {
    /// The catalog's version. `None` if the reply is partial, with only some scripts and no other rows, or if shard 0
    /// is suspended and sends nothing.
    version: Option<CatalogVersion>,
    namespaces: BTreeMap<String, Buckets>,
}
wire_struct!(Difference {
    version,
    namespaces
});

impl Serve for FetchCall {
    type Server = Catalog;

    async fn serve(self, catalog: &Arc<Catalog>) -> Result<Self::Reply> {
        catalog.store.metadata_barrier().await?;
        let state = catalog.members.shard_state()?;
        if state.is_catalog_shard() {
            // Store shard 0's current addresses first. Otherwise the copy could replace working addresses with outdated
            // ones.
            catalog.report_members().await?;
            if state.suspended.is_some() {
                return Ok(Difference::default());
            }
        }
        let view = catalog.members.shard_view()?;
        catalog
            .store
            .blocking(move || difference(&view, &self.known))
            .await
    }
}

/// What a copy with the hashes `known` lacks. Blocks.
fn difference(view: &ShardView, known: &Hashes) -> Result<Difference> {
    let current = hashes(view)?;
    let none = BTreeMap::new();
    let mut namespaces = BTreeMap::new();
    for name in COPIED_NAMESPACES {
        let [ours, theirs] = [&current, known].map(|all| all.get(name).unwrap_or(&none));
        let all = ours.keys().chain(theirs.keys());
        let differing = all.filter(|bucket| ours.get(bucket) != theirs.get(bucket));
        let mut buckets: Buckets = differing.map(|bucket| (*bucket, BTreeMap::new())).collect();
        if buckets.is_empty() {
            continue;
        }
        visit_rows(view, name, |key, value| {
            if let Some(rows) = buckets.get_mut(&bucket_of(key)) {
                rows.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            }
        })?;
        if name == SCRIPTS && !read_scripts(view, &mut buckets)? {
            return Ok(Difference {
                version: None,
                namespaces: [(name.to_owned(), buckets)].into(),
            });
        }
        namespaces.insert(name.to_owned(), buckets);
    }
    let version = Some(CatalogVersion {
        number: view.state.catalog.number,
        namespaces: user_namespaces(&view.db),
    });
    Ok(Difference {
        version,
        namespaces,
    })
}

/// Fills in the values of scripts, and removes the buckets beyond the size limit. Returns whether all fit.
fn read_scripts(view: &ShardView, buckets: &mut Buckets) -> Result<bool> {
    let Some(namespace) = find_namespace(&view.db, SCRIPTS)? else {
        return Ok(true);
    };
    let mut bytes = 0;
    let mut first_omitted = None;
    for (bucket, rows) in buckets.iter_mut() {
        if bytes >= MAX_SCRIPT_BYTES {
            first_omitted = Some(*bucket);
            break;
        }
        for (key, value) in rows {
            let stored = view.snapshot.get(&namespace, key).map_err(read_error)?;
            *value = Bytes::copy_from_slice(stored.as_deref().unwrap_or_default());
            bytes += value.len();
        }
    }
    buckets.retain(|bucket, _| first_omitted.is_none_or(|first| *bucket < first));
    Ok(first_omitted.is_none())
}

/// The writes that make the copy's buckets equal to these. Equal rows are not rewritten, because logins depend on their
/// versions. Blocks.
fn edits(view: &ShardView, namespaces: BTreeMap<String, Buckets>) -> Result<Part> {
    let mut part = Part::default();
    for (name, mut buckets) in namespaces {
        visit_rows(view, &name, |key, value| {
            let Some(rows) = buckets.get_mut(&bucket_of(key)) else {
                return;
            };
            match rows.get(key) {
                None => add_edit(&mut part, &name, key, None),
                Some(wanted) if name == SCRIPTS || wanted == value => drop(rows.remove(key)),
                Some(_) => {}
            }
        })?;
        for (key, value) in buckets.values().flatten() {
            add_edit(&mut part, &name, key, Some(value));
        }
    }
    Ok(part)
}

/// Merges the shard list of a recovered shard 0 into the rows of a copy that it adopts, so that it keeps the addresses
/// and removals that it has learned since its recovery.
fn keep_members(copy: &mut Difference, listed: &[ShardInfo]) {
    for info in listed {
        let key = Bytes::from(ShardInfo::key(info.shard));
        let buckets = copy.namespaces.get_mut(CATALOG_NAMESPACE);
        if let Some(bucket) = buckets.and_then(|buckets| buckets.get_mut(&bucket_of(&key))) {
            let mut merged = info.clone();
            let copied: Option<ShardInfo> = bucket.get(&key).and_then(|row| rows::decode(row));
            if let Some(copied) = copied.filter(|_| info.phase != Phase::Removed) {
                merged.phase = copied.phase;
                merged.is_lost = copied.is_lost;
            }
            bucket.insert(key, rows::encode(&merged).into());
        }
    }
}

call! {
    /// Tells a shard to copy the catalog, and waits for that.
    pub(crate) struct CopyCall {
        /// The shard does nothing if its copy has at least this version. With `None`, it compares the copy in any case.
        pub(crate) at_least: Option<u64>,
    }
    kind: kind::COPY_CATALOG,
    reply: (),
    is_repeatable: true,
    needs_leader: true,
}

impl Serve for CopyCall {
    type Server = Catalog;

    async fn serve(self, catalog: &Arc<Catalog>) -> Result<Self::Reply> {
        catalog.copy_catalog(self.at_least).await
    }
}

impl Catalog {
    /// Copies the catalog into this shard, unless the copy has the version `at_least`.
    async fn copy_catalog(&self, at_least: Option<u64>) -> Result<()> {
        let mut compared_at = self.compared_at.lock().await;
        loop {
            let state = self.members.shard_state()?;
            let is_current = at_least.is_some_and(|number| state.catalog.number >= number);
            if state.is_catalog_shard() || state.is_retired || is_current {
                return Ok(());
            }
            if self.try_copy().await? {
                *compared_at = Some(self.store.clock().monotonic());
                return Ok(());
            }
            if self.store.is_draining() {
                return Err(Error::shutting_down());
            }
        }
    }

    /// Makes one attempt to copy the catalog. Returns whether the copy equals what shard 0 had when the attempt began.
    async fn try_copy(&self) -> Result<bool> {
        self.store.metadata_barrier().await?;
        let view = self.members.shard_view()?;
        let own = view.state.identity.shard;
        let old = view.state.catalog.clone();
        let (known, view) = self
            .store
            .blocking(move || Ok((hashes(&view)?, view)))
            .await?;
        let Difference {
            version,
            namespaces,
        } = self
            .rpc
            .call_shard(CATALOG_SHARD, &FetchCall { known })
            .await?;
        if let Some(version) = version.as_ref().filter(|new| new.number < old.number) {
            let detail = format!(
                "shard 0 has version {} of the catalog, but shard {own} has already copied version {}; shard 0 has \
                 lost changes, so restore all shards from a backup",
                version.number, old.number
            );
            return Err(Error::new(Code::Corruption, detail));
        }
        if namespaces.is_empty() && version.as_ref().is_none_or(|version| *version == *old) {
            return Ok(true);
        }
        let users = namespaces.get(USERS).cloned();
        let written = self.write_copy(view, namespaces, version).await;
        if let Some(users) = users
            && written
                .as_ref()
                .is_err_and(|error| error.code == Code::DiskFull)
        {
            // The disk is full, so write only the users. Such a write is still accepted, and a revocation of rights
            // must not wait for space.
            let users = [(USERS.to_owned(), users)].into();
            let view = self.members.shard_view()?;
            // Another leader may have copied a later version meanwhile.
            if view.state.catalog.number == old.number {
                self.write_copy(view, users, None).await?;
            }
        }
        written
    }

    /// Writes these buckets to the copy in `view`, and sets its version if one is given. Returns whether the copy then
    /// has that version.
    async fn write_copy(
        &self,
        view: ShardView,
        namespaces: BTreeMap<String, Buckets>,
        version: Option<CatalogVersion>,
    ) -> Result<bool> {
        let own = view.state.identity.shard;
        let old = view.state.catalog.clone();
        let names: BTreeSet<String> = namespaces.keys().cloned().collect();
        let part = self
            .store
            .blocking(move || edits(&view, namespaces))
            .await?;
        for name in &names {
            self.store.ensure_system_namespace(name).await?;
        }
        let is_complete = version.is_some();
        let step = Step::CopyCatalog {
            base: old.number,
            version: version.unwrap_or_else(|| CatalogVersion::clone(&old)),
        };
        match self.committer.step_with(own, step, part).await? {
            Outcome::Written { .. } => Ok(is_complete),
            _ if self.members.shard_state()?.catalog.number != old.number => Ok(false),
            outcome => {
                let detail =
                    format!("shard {own} cannot write its copy of the catalog: {outcome:?}");
                Err(Error::new(Code::Internal, detail))
            }
        }
    }

    /// On a suspended shard 0: takes the rows and namespaces of another shard's copy. It keeps the addresses and
    /// removals that it knows, and drops no namespace. Returns how many namespaces it has created.
    pub(crate) async fn adopt(&self, from: ShardId) -> Result<u64> {
        let _guard = self.changes.lock().await;
        let listed = self.members.shard_list()?;
        let version = loop {
            let view = self.members.shard_view()?;
            if !view.state.is_catalog_shard() || view.state.suspended.is_none() {
                return Err(Error::invalid(
                    "shard 0 is not suspended, so its catalog is the newest",
                ));
            }
            let (known, view) = self
                .store
                .blocking(move || Ok((hashes(&view)?, view)))
                .await?;
            let mut difference = self.rpc.call_shard(from, &FetchCall { known }).await?;
            keep_members(&mut difference, &listed);
            for name in difference.namespaces.keys() {
                self.store.ensure_system_namespace(name).await?;
            }
            let part = self
                .store
                .blocking(move || edits(&view, difference.namespaces))
                .await?;
            self.write_own_catalog(part).await?;
            if let Some(version) = difference.version {
                break version;
            }
        };
        let mut created = 0;
        for name in version.namespaces.keys() {
            created += u64::from(
                self.store
                    .backend
                    .create_namespace(self.store.pool(), name)
                    .await?,
            );
        }
        Ok(created)
    }

    /// The background task: the leader copies changes of the catalog that no node has asked it to copy.
    pub(crate) async fn follow(&self) -> Result<()> {
        if !self.members.shard_node()?.is_leader() {
            return Ok(());
        }
        let compared_at = *self.compared_at.lock().await;
        let now = self.store.clock().monotonic();
        let is_recent = compared_at.is_some_and(|at| now < at + COMPARE_INTERVAL);
        let newest = || self.rpc.link(CATALOG_SHARD, |link| link.catalog_version);
        self.copy_catalog(is_recent.then(newest)).await
    }
}
