//! Blocking wrapper around the asynchronous client. Do not use it inside an async runtime.

mod bulk;
mod mirror;
mod transaction;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::checkpoint::CopyReply;
use firn_api::http::{
    BatchReply, ClusterReply, NamespaceBody, NewToken, StatsReply, UserBody, UserReply, VerifyReply,
};
use firn_api::shards::{Balancer, MoveJob, ShardCheck, ShardStatus, ShardSummary};
use firn_api::status::StatusReply;
use firn_api::top::TopReply;
use tokio::runtime::Runtime;

use crate::batch::{Batch, BatchResults};
pub use crate::blocking::bulk::BulkWriter;
pub use crate::blocking::mirror::Mirror;
pub use crate::blocking::transaction::{Lock, Transaction};
use crate::client::{
    self, Builder, Consistency, DeleteOptions, Durability, Entry, PutOptions, Written,
};
use crate::error::{Error, ErrorKind, Result};
use crate::key::AsKey;
use crate::range::Snapshot;
use crate::scan::{self, Page, ScanEntry, ScanOptions};
use crate::watch::{self, TypedEvent, WatchEvent, WatchOptions};

/// A blocking client. Cheap to clone; clones share connections.
#[derive(Clone, Debug)]
pub struct Client {
    inner: client::Client,
    runtime: Arc<Runtime>,
}

macro_rules! blocking_methods {
    ($(
        $(#[$doc:meta])*
        $name:ident($($argument:ident: $type:ty),*) -> $result:ty;
    )*) => {
        $(
            $(#[$doc])*
            ///
            /// # Errors
            /// Fails like the asynchronous method of the same name.
            pub fn $name(&self, $($argument: $type),*) -> Result<$result> {
                self.runtime.block_on(self.inner.$name($($argument),*))
            }
        )*
    };
}

impl Client {
    /// Blocking version of [`client::Client::connect`].
    ///
    /// ```
    /// # use firn_client::blocking::Client;
    /// # let example = firn_testkit::example::server();
    /// # let address = example.address(0);
    /// # example.run_blocking(|_| {
    /// let client = Client::connect(address)?; // such as "127.0.0.1:8080"
    /// client.ready()?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The address is invalid, or the runtime cannot be started.
    pub fn connect(address: &str) -> Result<Self> {
        Self::build(client::Client::builder(address))
    }

    /// Creates a blocking client from a builder.
    ///
    /// ```
    /// # use firn_client::blocking::Client;
    /// # let example = firn_testkit::example::server_with_login();
    /// # let address = example.address(0);
    /// # example.run_blocking(|_| {
    /// let client = Client::build(firn_client::Client::builder(address).user("ada", "secret"))?;
    /// assert!(client.get("a")?.is_none());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The address or the TLS settings are invalid, or the runtime cannot be started.
    pub fn build(builder: Builder) -> Result<Self> {
        // One worker thread drives the connections between calls and lets calls from several threads run concurrently.
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("firn-client")
            .enable_all()
            .build()
            .map_err(|e| Error::new(ErrorKind::Usage, e))?;
        Ok(Self {
            inner: builder.build()?,
            runtime: Arc::new(runtime),
        })
    }

    fn wrap(&self, inner: client::Client) -> Self {
        let runtime = Arc::clone(&self.runtime);
        Self { inner, runtime }
    }

    /// Returns a client for another namespace that shares this client's connections.
    ///
    /// ```
    /// # firn_testkit::example::server().run_blocking(|client| {
    /// client.create_namespace("users")?;
    /// client.namespace("users").put("1", "Ada")?;
    /// assert!(client.get("1")?.is_none());
    /// # Ok(()) });
    /// ```
    #[must_use]
    pub fn namespace(&self, name: &str) -> Self {
        self.wrap(self.inner.namespace(name))
    }

    /// Returns a client with another timeout for each call, like [`client::Client::deadline`].
    ///
    /// ```
    /// # use std::time::Duration;
    /// # firn_testkit::example::server().run_blocking(|client| {
    /// let report = client.deadline(Duration::from_secs(600)).verify()?;
    /// assert!(report.clean);
    /// # Ok(()) });
    /// ```
    #[must_use]
    pub fn deadline(&self, deadline: Duration) -> Self {
        self.wrap(self.inner.deadline(deadline))
    }

    /// Returns a client whose reads have this level of consistency, like [`client::Client::consistency`].
    ///
    /// ```
    /// # use firn_client::Consistency;
    /// # firn_testkit::example::server().run_blocking(|client| {
    /// assert!(client.consistency(Consistency::Stale).get("a")?.is_none());
    /// # Ok(()) });
    /// ```
    #[must_use]
    pub fn consistency(&self, consistency: Consistency) -> Self {
        self.wrap(self.inner.consistency(consistency))
    }

    /// Blocking version of [`client::Client::administering`].
    ///
    /// ```
    /// # firn_testkit::example::one_node().run_blocking(|client| {
    /// assert_eq!(client.administering(0).cluster()?.role, "leader");
    /// # Ok(()) });
    /// ```
    #[must_use]
    pub fn administering(&self, shard: u16) -> Self {
        self.wrap(self.inner.administering(shard))
    }

    /// Blocking version of [`client::Client::command`].
    ///
    /// ```
    /// # firn_testkit::example::server().run_blocking(|client| {
    /// assert_eq!(client.command(&["HINCRBY", "visits", "home", "2"])?, 2);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn command<W: AsRef<[u8]>>(&self, words: &[W]) -> Result<serde_json::Value> {
        self.runtime.block_on(self.inner.command(words))
    }

    /// Returns a client for one write with this idempotency key, like [`crate::Client::idempotency_key`].
    ///
    /// ```
    /// # firn_testkit::example::server().run_blocking(|client| {
    /// let first = client.idempotency_key("order-17").put("order/17", "apples")?;
    /// assert_eq!(client.idempotency_key("order-17").put("order/17", "apples")?, first);
    /// # Ok(()) });
    /// ```
    #[must_use]
    pub fn idempotency_key(&self, key: &str) -> Self {
        self.wrap(self.inner.idempotency_key(key))
    }

    blocking_methods! {
        /// Reads a key.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// client.put("a", "1")?;
        /// assert_eq!(client.get("a")?.unwrap().value, "1");
        /// # Ok(()) });
        /// ```
        get(key: impl AsKey) -> Option<Entry>;
        /// Reads several keys from one snapshot.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// client.put("a", "1")?;
        /// let entries = client.multi_get(&["a", "b"])?;
        /// assert!(matches!(entries[..], [Some(_), None]));
        /// # Ok(()) });
        /// ```
        multi_get(keys: &[impl AsKey]) -> Vec<Option<Entry>>;
        /// Writes a key.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// let written = client.put("a", "1")?;
        /// assert_eq!(client.get("a")?.unwrap().version, written.version);
        /// # Ok(()) });
        /// ```
        put(key: impl AsKey, value: impl Into<Bytes>) -> Written;
        /// Writes a key with options.
        ///
        /// ```
        /// # use std::time::Duration;
        /// # use firn_client::{Condition, PutOptions};
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// let lease = PutOptions::default().with_condition(Condition::Absent).with_ttl(Duration::from_secs(600));
        /// client.put_with("lock", "Ada", &lease)?;
        /// assert!(client.put_with("lock", "Grace", &lease).is_err());
        /// # Ok(()) });
        /// ```
        put_with(key: impl AsKey, value: impl Into<Bytes>, options: &PutOptions) -> Written;
        /// Deletes a key.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// client.put("a", "1")?;
        /// client.delete("a")?;
        /// assert!(client.get("a")?.is_none());
        /// # Ok(()) });
        /// ```
        delete(key: impl AsKey) -> Written;
        /// Deletes a key with options.
        ///
        /// ```
        /// # use firn_client::{Condition, DeleteOptions};
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// let written = client.put("lock", "Ada")?;
        /// let if_mine = DeleteOptions::default().with_condition(Condition::Version(written.version));
        /// client.delete_with("lock", &if_mine)?;
        /// assert!(client.get("lock")?.is_none());
        /// # Ok(()) });
        /// ```
        delete_with(key: impl AsKey, options: &DeleteOptions) -> Written;
        /// Adds to a decimal 64-bit integer, and returns the sum.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// assert_eq!(client.increment("visits", 1)?, 1);
        /// # Ok(()) });
        /// ```
        increment(key: impl AsKey, by: i64) -> i64;
        /// Deletes a range.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// client.put("b", "1")?;
        /// client.delete_range("a", "c")?;
        /// assert!(client.get("b")?.is_none());
        /// # Ok(()) });
        /// ```
        delete_range(start: impl AsKey, end: impl AsKey) -> Written;
        /// Deletes every key with a prefix.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// client.put("user/1", "Ada")?;
        /// client.delete_prefix("user/")?;
        /// assert!(client.get("user/1")?.is_none());
        /// # Ok(()) });
        /// ```
        delete_prefix(prefix: impl AsKey) -> Written;
        /// Writes a batch.
        ///
        /// ```
        /// # use firn_client::Batch;
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// let reply = client.batch(Batch::new().put("a", "1").delete("b"))?;
        /// assert_eq!(reply.versions.len(), 2);
        /// # Ok(()) });
        /// ```
        batch(batch: Batch) -> BatchReply;
        /// Writes a batch with the given durability.
        ///
        /// ```
        /// # use firn_client::{Batch, Durability};
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// let reply = client.batch_with(Batch::new().put("a", "1"), Some(Durability::Buffered))?;
        /// assert_eq!(reply.durability, "buffered");
        /// # Ok(()) });
        /// ```
        batch_with(batch: Batch, durability: Option<Durability>) -> BatchReply;
        /// Runs a batch, and returns the results of its reads and increments.
        ///
        /// ```
        /// # use firn_client::Batch;
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// let done = client.batch_results(Batch::new().increment("visits", 2), None)?;
        /// assert_eq!(done.results[0].as_ref().unwrap().value, "2");
        /// # Ok(()) });
        /// ```
        batch_results(batch: Batch, durability: Option<Durability>) -> BatchResults;
        #[doc(hidden)]
        batch_json(body: Vec<u8>, durability: Option<Durability>) -> Bytes;
        /// Reads one snapshot of a range into memory.
        ///
        /// ```
        /// # use firn_client::ScanOptions;
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// client.put("user/1", "Ada")?;
        /// let users = client.read_range(ScanOptions::prefix("user/"))?;
        /// assert_eq!(users.entries[0].value, "Ada");
        /// # Ok(()) });
        /// ```
        read_range(options: ScanOptions) -> Snapshot;
        /// Reads one page of a range, with cursors that lead forwards and backwards.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// client.put("a", "1")?;
        /// assert_eq!(client.page(Default::default(), None)?.entries[0].key, "a");
        /// # Ok(()) });
        /// ```
        page(options: ScanOptions, cursor: Option<&str>) -> Page;
        /// Counts the keys of a range.
        ///
        /// ```
        /// # use firn_client::ScanOptions;
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// client.put("user/1", "Ada")?;
        /// assert_eq!(client.count(ScanOptions::prefix("user/"))?, 1);
        /// # Ok(()) });
        /// ```
        count(options: ScanOptions) -> u64;
        /// Lists namespaces.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// assert_eq!(client.namespaces()?[0].name, "default");
        /// # Ok(()) });
        /// ```
        namespaces() -> Vec<NamespaceBody>;
        /// Creates a namespace. Returns `false` if it already existed.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// assert!(client.create_namespace("users")?);
        /// assert!(!client.create_namespace("users")?);
        /// # Ok(()) });
        /// ```
        create_namespace(name: &str) -> bool;
        /// Drops a namespace.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// client.create_namespace("users")?;
        /// client.drop_namespace("users")?;
        /// assert_eq!(client.namespaces()?.len(), 1);
        /// # Ok(()) });
        /// ```
        drop_namespace(name: &str) -> ();
        /// Succeeds if the server is ready to serve requests.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// assert!(client.ready().is_ok());
        /// # Ok(()) });
        /// ```
        ready() -> ();
        /// Lists the users, without their secrets.
        ///
        /// ```
        /// # firn_testkit::example::server_with_login().run_blocking(|client| {
        /// assert!(client.users()?.iter().any(|user| user.name == "ada"));
        /// # Ok(()) });
        /// ```
        users() -> Vec<UserReply>;
        /// Creates or updates a user. Returns the new token if `change` requests one.
        ///
        /// ```
        /// # firn_testkit::example::server_with_login().run_blocking(|client| {
        /// let reader = firn_client::api::http::UserBody {
        ///     grants: Some(vec!["read".into()]),
        ///     new_token: Some("laptop".into()),
        ///     ..Default::default()
        /// };
        /// let token = client.set_user("grace", &reader)?;
        /// assert!(token.is_some());
        /// # Ok(()) });
        /// ```
        set_user(name: &str, change: &UserBody) -> Option<String>;
        /// Creates a token for a user, and revokes an earlier one with the same label.
        ///
        /// ```
        /// # firn_testkit::example::server_with_login().run_blocking(|client| {
        /// assert_eq!(client.create_token("grace", "laptop")?.warning, None);
        /// # Ok(()) });
        /// ```
        create_token(user: &str, label: &str) -> NewToken;
        /// Deletes a user.
        ///
        /// ```
        /// # firn_testkit::example::server_with_login().run_blocking(|client| {
        /// # client.set_user("grace", &Default::default())?;
        /// client.delete_user("grace")?;
        /// assert!(client.users()?.iter().all(|user| user.name != "grace"));
        /// # Ok(()) });
        /// ```
        delete_user(name: &str) -> ();
        /// Lists the permissions of each role.
        ///
        /// ```
        /// # firn_testkit::example::server_with_login().run_blocking(|client| {
        /// client.set_role("auditor", &["read".into()])?;
        /// assert!(client.roles()?.contains_key("auditor"));
        /// # Ok(()) });
        /// ```
        roles() -> BTreeMap<String, Vec<String>>;
        /// Creates or replaces a role.
        ///
        /// ```
        /// # firn_testkit::example::server_with_login().run_blocking(|client| {
        /// client.set_role("editor", &["read".into(), "write".into()])?;
        /// assert_eq!(client.roles()?["editor"].len(), 2);
        /// # Ok(()) });
        /// ```
        set_role(name: &str, grants: &[String]) -> ();
        /// Deletes a role.
        ///
        /// ```
        /// # firn_testkit::example::server_with_login().run_blocking(|client| {
        /// # client.set_role("auditor", &["read".into()])?;
        /// client.delete_role("auditor")?;
        /// assert!(!client.roles()?.contains_key("auditor"));
        /// # Ok(()) });
        /// ```
        delete_role(name: &str) -> ();
        /// Returns the engine's gauges and counters.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// assert!(!client.stats()?.disk_full);
        /// # Ok(()) });
        /// ```
        stats() -> StatsReply;
        /// Returns the keys with the most conflicts, and the load by user and namespace.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// assert!(client.top(20)?.conflicts.is_empty());
        /// # Ok(()) });
        /// ```
        top(limit: u64) -> TopReply;
        /// Flushes memtables to SSTables.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// client.put("a", "1")?;
        /// client.flush()?;
        /// assert!(client.stats()?.disk_bytes > 0);
        /// # Ok(()) });
        /// ```
        flush() -> ();
        /// Compacts a range.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// # client.put("log/1", "started")?;
        /// # client.flush()?;
        /// client.delete("log/1")?;
        /// client.compact(None, None)?;
        /// assert_eq!(client.namespaces()?[0].disk_bytes, 0);
        /// # Ok(()) });
        /// ```
        compact(start: Option<&[u8]>, end: Option<&[u8]>) -> ();
        /// Creates a checkpoint on the server and returns its path.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// let path = client.checkpoint(Some("monday"))?;
        /// assert!(path.ends_with("monday"));
        /// # Ok(()) });
        /// ```
        checkpoint(name: Option<&str>) -> String;
        /// Creates a temporary checkpoint on the server for download.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// let checkpoint = client.copy()?;
        /// assert!(checkpoint.files.iter().any(|file| file.name == "CURRENT"));
        /// # Ok(()) });
        /// ```
        copy() -> CopyReply;
        /// Reads a byte range of one file of a temporary checkpoint.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// let checkpoint = client.copy()?;
        /// let file = &checkpoint.files[0];
        /// let start = client.copied(&checkpoint.copy, &file.name, 0, 8)?;
        /// assert_eq!(start.len(), 8);
        /// # Ok(()) });
        /// ```
        copied(copy: &str, file: &str, offset: u64, bytes: u64) -> Bytes;
        /// Deletes a temporary checkpoint.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// let checkpoint = client.copy()?;
        /// client.forget_copy(&checkpoint.copy)?;
        /// assert!(client.copied(&checkpoint.copy, "CURRENT", 0, 8).is_err());
        /// # Ok(()) });
        /// ```
        forget_copy(copy: &str) -> ();
        /// Verifies every checksum.
        ///
        /// ```
        /// # firn_testkit::example::server().run_blocking(|client| {
        /// let report = client.verify()?;
        /// assert!(report.clean, "{:?}", report.problems);
        /// # Ok(()) });
        /// ```
        verify() -> VerifyReply;
        /// Returns the cluster status as seen by the server.
        ///
        /// ```
        /// # firn_testkit::example::one_node().run_blocking(|client| {
        /// let cluster = client.cluster()?;
        /// assert_eq!(cluster.leader, Some(cluster.node));
        /// # Ok(()) });
        /// ```
        cluster() -> ClusterReply;
        /// Returns the health of the cluster's members and of the server's background tasks.
        ///
        /// ```
        /// # firn_testkit::example::one_node().run_blocking(|client| {
        /// let health = client.status()?.cluster.unwrap();
        /// assert_eq!(health.failures_tolerated, 0); // it has one node
        /// # Ok(()) });
        /// ```
        status() -> StatusReply;
        /// Promotes a learner to a voter.
        ///
        /// ```
        /// # firn_testkit::example::two_nodes().run_blocking(|client| {
        /// # client.demote(2)?;
        /// client.promote(2)?;
        /// assert!(client.cluster()?.members.iter().all(|member| member.role != "learner"));
        /// # Ok(()) });
        /// ```
        promote(node: u64) -> ();
        /// Demotes a voter to a learner.
        ///
        /// ```
        /// # firn_testkit::example::two_nodes().run_blocking(|client| {
        /// client.demote(2)?;
        /// assert!(client.cluster()?.members.iter().any(|member| member.role == "learner"));
        /// # Ok(()) });
        /// ```
        demote(node: u64) -> ();
        /// Removes a node.
        ///
        /// ```
        /// # firn_testkit::example::two_nodes().run_blocking(|client| {
        /// client.remove(2, false)?;
        /// assert!(client.cluster()?.members.iter().all(|member| member.node != 2));
        /// # Ok(()) });
        /// ```
        remove(node: u64, force: bool) -> ();
        /// Transfers leadership and returns the id of the new leader.
        ///
        /// ```
        /// # firn_testkit::example::two_nodes().run_blocking(|client| {
        /// assert_eq!(client.transfer(Some(2))?, 2);
        /// # Ok(()) });
        /// ```
        transfer(node: Option<u64>) -> u64;
        /// Raises the cluster's format version and returns the new version.
        ///
        /// ```
        /// # firn_testkit::example::one_node().run_blocking(|client| {
        /// let format_version = client.upgrade()?;
        /// assert_eq!(client.cluster()?.level, format_version);
        /// # Ok(()) });
        /// ```
        upgrade() -> u16;
        /// Starts a comparison of the contents of all members, and returns its ID.
        ///
        /// ```
        /// # firn_testkit::example::one_node().run_blocking(|client| {
        /// let id = client.check_replicas()?;
        /// let replicas = client.status()?.cluster.and_then(|cluster| cluster.replicas);
        /// let progress = replicas.and_then(|check| check.running.or(check.last));
        /// assert_eq!(progress.map(|progress| progress.id), Some(id));
        /// # Ok(()) });
        /// ```
        check_replicas() -> u64;
        /// Returns the shards with their ranges, and the move jobs.
        ///
        /// ```
        /// # firn_testkit::example::one_shard().run_blocking(|client| {
        /// assert_eq!(client.shards()?.shards[0].state, "active");
        /// # Ok(()) });
        /// ```
        shards() -> ShardStatus;
        /// Returns the shard that owns a key.
        ///
        /// ```
        /// # firn_testkit::example::one_shard().run_blocking(|client| {
        /// assert_eq!(client.key_owner("user/1")?, 0);
        /// # Ok(()) });
        /// ```
        key_owner(key: impl AsKey) -> u16;
        /// Makes the server's cluster shard 0 of a sharded store.
        ///
        /// ```
        /// # firn_testkit::example::one_node().run_blocking(|client| {
        /// assert_eq!(client.enable_shards()?.shards.len(), 1);
        /// # Ok(()) });
        /// ```
        enable_shards() -> ShardStatus;
        /// Makes a store that has only shard 0 an ordinary cluster again.
        ///
        /// ```
        /// # firn_testkit::example::one_shard().run_blocking(|client| {
        /// client.disable_shards()?;
        /// assert!(client.shards().is_err());
        /// # Ok(()) });
        /// ```
        disable_shards() -> ();
        /// Switches the balancer on or off.
        ///
        /// ```
        /// # firn_testkit::example::one_shard().run_blocking(|client| {
        /// assert!(!client.set_balancing(false)?.enabled);
        /// # Ok(()) });
        /// ```
        set_balancing(enabled: bool) -> Balancer;
        /// Removes a shard that is lost for good, and repairs the store.
        ///
        /// ```
        /// # firn_testkit::example::two_shards().run_blocking(|client| {
        /// // Even a dry run is refused for a shard that is not lost.
        /// let refusal = client.force_remove_shard(1, true).unwrap_err();
        /// assert!(refusal.detail.contains("shard 1 answers"));
        /// # Ok(()) });
        /// ```
        force_remove_shard(shard: u16, dry_run: bool) -> ShardCheck;
        /// Gives every key one owner after a recovery.
        ///
        /// ```
        /// # firn_testkit::example::one_shard().run_blocking(|client| {
        /// let check = client.repair_shards()?;
        /// assert!(check.problems.is_empty(), "{:?}", check.problems);
        /// # Ok(()) });
        /// ```
        repair_shards() -> ShardCheck;
        /// Adds an empty cluster as a shard.
        ///
        /// ```
        /// # let example = firn_testkit::example::shard_and_spare_cluster();
        /// # let address = example.address(1);
        /// # example.run_blocking(|client| {
        /// assert_eq!(client.add_shard(address)?.shard, 1);
        /// # Ok(()) });
        /// ```
        add_shard(address: &str) -> ShardSummary;
        /// Removes a shard that owns no keys.
        ///
        /// ```
        /// # firn_testkit::example::two_shards().run_blocking(|client| {
        /// let status = client.remove_shard(1)?;
        /// assert!(status.shards.iter().all(|summary| summary.shard != 1));
        /// # Ok(()) });
        /// ```
        remove_shard(shard: u16) -> ShardStatus;
        /// Starts jobs that move all ranges of a shard to other shards.
        ///
        /// ```
        /// # firn_testkit::example::two_shards().run_blocking(|client| {
        /// let jobs = client.drain_shard(0)?;
        /// assert_eq!(jobs[0].to, 1);
        /// # Ok(()) });
        /// ```
        drain_shard(shard: u16) -> Vec<MoveJob>;
        /// Starts a job that moves a key range to a shard.
        ///
        /// ```
        /// # firn_testkit::example::two_shards().run_blocking(|client| {
        /// let job = client.start_move(b"m", None, 1)?;
        /// assert_eq!(job.to, 1);
        /// # Ok(()) });
        /// ```
        start_move(start: &[u8], end: Option<&[u8]>, to: u16) -> MoveJob;
        /// Lists the unfinished move jobs and the most recent finished ones.
        ///
        /// ```
        /// # firn_testkit::example::two_shards().run_blocking(|client| {
        /// let started = client.start_move(b"m", None, 1)?;
        /// assert!(client.move_jobs()?.iter().any(|job| job.id == started.id));
        /// # Ok(()) });
        /// ```
        move_jobs() -> Vec<MoveJob>;
        /// Stops a move job after its current piece.
        ///
        /// ```
        /// # firn_testkit::example::two_shards().run_blocking(|client| {
        /// let job = client.start_move(b"m", None, 1)?;
        /// assert_eq!(client.cancel_move(job.id)?.id, job.id);
        /// # Ok(()) });
        /// ```
        cancel_move(job: u64) -> MoveJob;
        /// Verifies the ownership of all keys and the copies of the catalog.
        ///
        /// ```
        /// # firn_testkit::example::one_shard().run_blocking(|client| {
        /// let check = client.check_shards()?;
        /// assert!(check.problems.is_empty(), "{:?}", check.problems);
        /// # Ok(()) });
        /// ```
        check_shards() -> ShardCheck;
    }

    /// Scans a range.
    ///
    /// ```
    /// # use firn_client::ScanOptions;
    /// # firn_testkit::example::server().run_blocking(|client| {
    /// client.put("user/1", "Ada")?;
    /// let mut scan = client.scan(ScanOptions::prefix("user/"));
    /// assert_eq!(scan.next().unwrap()?.value, "Ada");
    /// # Ok(()) });
    /// ```
    pub fn scan(&self, options: ScanOptions) -> Scan {
        Scan {
            inner: self.inner.scan(options),
            runtime: Arc::clone(&self.runtime),
        }
    }

    /// Iterates over one snapshot of a range, like [`client::Client::range`].
    ///
    /// ```
    /// # use firn_client::ScanOptions;
    /// # firn_testkit::example::server().run_blocking(|client| {
    /// client.put("b", "1")?;
    /// let mut range = client.range(ScanOptions::range_inclusive("a", "b"));
    /// assert_eq!(range.next().unwrap()?.key, "b");
    /// # Ok(()) });
    /// ```
    pub fn range(&self, options: ScanOptions) -> Scan {
        Scan {
            inner: self.inner.range(options),
            runtime: Arc::clone(&self.runtime),
        }
    }

    /// Delivers exactly the changes after a snapshot.
    ///
    /// ```
    /// # use firn_client::ScanOptions;
    /// # firn_testkit::example::server().run_blocking(|client| {
    /// let users = client.read_range(ScanOptions::prefix("user/"))?;
    /// let written = client.put("user/1", "Ada")?;
    /// assert_eq!(client.watch_after(&users).next().unwrap()?.version, written.version);
    /// # Ok(()) });
    /// ```
    pub fn watch_after(&self, snapshot: &Snapshot) -> Watch {
        Watch {
            inner: self.inner.watch_after(snapshot),
            runtime: Arc::clone(&self.runtime),
        }
    }

    /// Subscribes to the changefeed.
    ///
    /// ```
    /// # use firn_client::WatchOptions;
    /// # firn_testkit::example::server().run_blocking(|client| {
    /// let mut watch = client.watch(WatchOptions::default().prefix("user/"));
    /// watch.begin()?;
    /// let written = client.put("user/1", "Ada")?;
    /// assert_eq!(watch.next().unwrap()?.version, written.version);
    /// # Ok(()) });
    /// ```
    pub fn watch(&self, options: WatchOptions) -> Watch {
        Watch {
            inner: self.inner.watch(options),
            runtime: Arc::clone(&self.runtime),
        }
    }
}

/// A blocking iterator over changes. It never returns `None`; failures are yielded as errors.
#[derive(Debug)]
pub struct Watch {
    inner: watch::Watch,
    runtime: Arc<Runtime>,
}

impl Watch {
    /// Returns the version from which to resume, like [`watch::Watch::next_version`].
    pub fn next_version(&self) -> Option<u64> {
        self.inner.next_version()
    }

    /// Continues at a token, like [`watch::Watch::resume`].
    #[must_use]
    pub fn resume(self, token: impl Into<String>) -> Self {
        Self {
            inner: self.inner.resume(token),
            ..self
        }
    }

    /// Returns the token from which to resume, like [`watch::Watch::token`].
    pub fn token(&self) -> Option<&str> {
        self.inner.token()
    }

    /// Returns the shard of the last change, like [`watch::Watch::shard`].
    pub fn shard(&self) -> Option<u16> {
        self.inner.shard()
    }

    /// Returns the transaction of the last change, like [`watch::Watch::transaction`].
    pub fn transaction(&self) -> Option<&str> {
        self.inner.transaction()
    }

    /// Blocking version of [`watch::Watch::begin`].
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn begin(&mut self) -> Result<u64> {
        self.runtime.block_on(self.inner.begin())
    }

    /// Blocking version of [`watch::Watch::next_typed`].
    ///
    /// # Errors
    /// Fails like the asynchronous method.
    pub fn next_typed(&mut self) -> Result<TypedEvent> {
        self.runtime.block_on(self.inner.next_typed())
    }
}

impl Iterator for Watch {
    type Item = Result<WatchEvent>;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.runtime.block_on(self.inner.next()))
    }
}

/// A blocking iterator over the entries of a range.
#[derive(Debug)]
pub struct Scan {
    inner: scan::Scan,
    runtime: Arc<Runtime>,
}

impl Scan {
    /// Reads the whole range from one snapshot, like [`scan::Scan::snapshot`].
    #[must_use]
    pub fn snapshot(self) -> Self {
        Self {
            inner: self.inner.snapshot(),
            ..self
        }
    }

    /// Reads large collections in parts, like [`scan::Scan::snapshot_in_parts`].
    #[must_use]
    pub fn snapshot_in_parts(self) -> Self {
        Self {
            inner: self.inner.snapshot_in_parts(),
            ..self
        }
    }

    /// Involves only the shards that own the range, like [`scan::Scan::without_watch_token`].
    #[must_use]
    pub fn without_watch_token(self) -> Self {
        Self {
            inner: self.inner.without_watch_token(),
            ..self
        }
    }

    /// Collects fingerprints, like [`scan::Scan::with_fingerprints`].
    #[must_use]
    pub fn with_fingerprints(self) -> Self {
        Self {
            inner: self.inner.with_fingerprints(),
            ..self
        }
    }

    /// Returns the fingerprints of the pages that were read, like [`scan::Scan::fingerprints`].
    pub fn fingerprints(&self) -> &[String] {
        self.inner.fingerprints()
    }

    /// Returns the token at which a watch continues, like [`scan::Scan::watch_token`].
    pub fn watch_token(&self) -> Option<&str> {
        self.inner.watch_token()
    }

    /// Returns the data type of the last entry, like [`scan::Scan::kind`].
    pub fn kind(&self) -> Option<&str> {
        self.inner.kind()
    }
}

impl Iterator for Scan {
    type Item = Result<ScanEntry>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.block_on(self.inner.next()).transpose()
    }
}
