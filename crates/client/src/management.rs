//! The administration of a server or a cluster: users, maintenance and membership.

use std::collections::BTreeMap;

use bytes::Bytes;
use firn_api::checkpoint::CopyReply;
use firn_api::http::{
    CheckpointBody, CheckpointReply, ClusterReply, NewToken, NodeBody, RoleBody, RolesReply,
    StatsReply, TokenReply, UpgradeReply, UserBody, UserReply, UsersReply, VerifyReply,
};
use firn_api::status::StatusReply;
use firn_api::text;
use firn_api::top::TopReply;
use http::Method;
use serde::de::DeserializeOwned;

use crate::client::{Client, Query, encode};
use crate::error::{Error, ErrorKind, Result};
use crate::transport::{ApiRequest, ApiResponse};

impl Client {
    /// Sends a request that administers the store, and decodes the response.
    pub(crate) async fn ask_store<T: DeserializeOwned>(
        &self,
        operation: &'static str,
        call: ApiRequest,
    ) -> Result<T> {
        self.json(self.store_span(operation), call).await
    }

    /// Like [`Client::ask_store`], and ignores the response.
    pub(crate) async fn tell_store(&self, operation: &'static str, call: ApiRequest) -> Result<()> {
        self.call(self.store_span(operation), call).await.map(drop)
    }

    /// Succeeds if the server is ready to serve requests. Needs no credentials.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// assert!(client.ready().await.is_ok());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The server is not ready (the error gives the reason) or could not be reached.
    pub async fn ready(&self) -> Result<()> {
        /// Retry only a few times: "not ready" is a valid answer, and not worth waiting for the whole deadline.
        const RETRIES: u32 = 4;
        let mut client = self.clone();
        client.transport.settings.retries.get_or_insert(RETRIES);
        let call = ApiRequest::new(Method::GET, "/readyz".into());
        client.call(self.store_span("ready"), call).await.map(drop)
    }

    /// Lists the users, without their secrets.
    ///
    /// ```
    /// # firn_testkit::example::server_with_login().run(async |client| {
    /// assert!(client.users().await?.iter().any(|user| user.name == "ada"));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn users(&self) -> Result<Vec<UserReply>> {
        let call = ApiRequest::new(Method::GET, "/v1/users".into());
        let reply: UsersReply = self.ask_store("users", call).await?;
        Ok(reply.users)
    }

    /// Creates or updates a user. Fields omitted from `change` keep their values. Returns the new token if `change`
    /// requests one.
    ///
    /// ```
    /// # firn_testkit::example::server_with_login().run(async |client| {
    /// let reader = firn_client::api::http::UserBody {
    ///     grants: Some(vec!["read".into()]),
    ///     new_token: Some("laptop".into()),
    ///     ..Default::default()
    /// };
    /// let token = client.set_user("grace", &reader).await?;
    /// assert!(token.is_some());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::put`].
    pub async fn set_user(&self, name: &str, change: &UserBody) -> Result<Option<String>> {
        let mut call = ApiRequest::new(Method::PUT, access_target("users", name));
        call.body = encode(change)?;
        let answer = self.call(self.store_span("set_user"), call).await?;
        if answer.status == http::StatusCode::NO_CONTENT {
            return Ok(None);
        }
        let reply = serde_json::from_slice::<TokenReply>(&answer.body);
        let reply = reply.map_err(|error| Error::new(ErrorKind::Protocol, error))?;
        Ok(Some(reply.token))
    }

    /// Creates a token for a user, and revokes an earlier one with the same label. Creates the user if necessary.
    ///
    /// ```
    /// # firn_testkit::example::server_with_login().run(async |client| {
    /// let created = client.create_token("grace", "laptop").await?;
    /// assert_eq!(created.warning, None);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::set_user`].
    pub async fn create_token(&self, user: &str, label: &str) -> Result<NewToken> {
        let change = UserBody {
            new_token: Some(label.into()),
            ..UserBody::default()
        };
        let mut call = ApiRequest::new(Method::PUT, access_target("users", user));
        call.body = encode(&change)?;
        self.ask_store("create_token", call).await
    }

    /// Deletes a user. Succeeds if the user does not exist.
    ///
    /// ```
    /// # firn_testkit::example::server_with_login().run(async |client| {
    /// # client.set_user("grace", &Default::default()).await?;
    /// client.delete_user("grace").await?;
    /// assert!(client.users().await?.iter().all(|user| user.name != "grace"));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::put`].
    pub async fn delete_user(&self, name: &str) -> Result<()> {
        let mut call = ApiRequest::new(Method::DELETE, access_target("users", name));
        call.idempotent = true;
        self.tell_store("delete_user", call).await
    }

    /// Lists the permissions of each role.
    ///
    /// ```
    /// # firn_testkit::example::server_with_login().run(async |client| {
    /// client.set_role("auditor", &["read".into()]).await?;
    /// assert!(client.roles().await?.contains_key("auditor"));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn roles(&self) -> Result<BTreeMap<String, Vec<String>>> {
        let call = ApiRequest::new(Method::GET, "/v1/roles".into());
        let reply: RolesReply = self.ask_store("roles", call).await?;
        Ok(reply.roles)
    }

    /// Creates or replaces a role.
    ///
    /// ```
    /// # firn_testkit::example::server_with_login().run(async |client| {
    /// client.set_role("editor", &["read".into(), "write".into()]).await?;
    /// assert_eq!(client.roles().await?["editor"].len(), 2);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::put`].
    pub async fn set_role(&self, name: &str, grants: &[String]) -> Result<()> {
        let mut call = ApiRequest::new(Method::PUT, access_target("roles", name));
        call.idempotent = true;
        let grants = grants.to_vec();
        call.body = encode(&RoleBody { grants })?;
        self.tell_store("set_role", call).await
    }

    /// Deletes a role. Succeeds if the role does not exist.
    ///
    /// ```
    /// # firn_testkit::example::server_with_login().run(async |client| {
    /// # client.set_role("auditor", &["read".into()]).await?;
    /// client.delete_role("auditor").await?;
    /// assert!(!client.roles().await?.contains_key("auditor"));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::put`].
    pub async fn delete_role(&self, name: &str) -> Result<()> {
        let mut call = ApiRequest::new(Method::DELETE, access_target("roles", name));
        call.idempotent = true;
        self.tell_store("delete_role", call).await
    }

    /// Returns the engine's gauges and counters.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// assert!(!client.stats().await?.disk_full);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn stats(&self) -> Result<StatsReply> {
        let call = ApiRequest::new(Method::GET, "/v1/admin/stats".into());
        self.ask_store("stats", call).await
    }

    /// Returns the keys with the most conflicts, and the load by user and namespace, in up to `limit` rows each.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// assert!(client.top(20).await?.conflicts.is_empty());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn top(&self, limit: u64) -> Result<TopReply> {
        let call = ApiRequest::new(Method::GET, format!("/v1/admin/top?limit={limit}"));
        self.ask_store("top", call).await
    }

    /// Flushes memtables to SSTables.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// client.put("a", "1").await?;
    /// client.flush().await?;
    /// assert!(client.stats().await?.disk_bytes > 0);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn flush(&self) -> Result<()> {
        let call = ApiRequest::new(Method::POST, "/v1/admin/flush".into());
        self.tell_store("flush", call).await
    }

    /// Compacts a range of this client's namespace. A bound of `None` leaves that side unbounded.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// # client.put("log/1", "started").await?;
    /// # client.flush().await?;
    /// client.delete("log/1").await?;
    /// client.compact(None, None).await?;
    /// assert_eq!(client.namespaces().await?[0].disk_bytes, 0);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn compact(&self, start: Option<&[u8]>, end: Option<&[u8]>) -> Result<()> {
        let mut query = Query::default();
        query.add("ns", Some(self.namespace_name().into()));
        query.add_bytes("start", start);
        query.add_bytes("end", end);
        let call = ApiRequest::new(Method::POST, query.append_to("/v1/admin/compact".into()));
        self.tell_store("compact", call).await
    }

    /// Creates a checkpoint on the server's disk and returns its path on the server.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// let path = client.checkpoint(Some("monday")).await?;
    /// assert!(path.ends_with("monday"));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// A checkpoint with this name exists. Otherwise fails like [`Client::get`].
    pub async fn checkpoint(&self, name: Option<&str>) -> Result<String> {
        let mut call = ApiRequest::new(Method::POST, "/v1/admin/checkpoint".into());
        call.body = encode(&CheckpointBody {
            name: name.map(str::to_owned),
        })?;
        let reply: CheckpointReply = self.ask_store("checkpoint", call).await?;
        Ok(reply.path)
    }

    /// Creates a temporary checkpoint on the server, whose files [`Client::copied`] downloads.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// let checkpoint = client.copy().await?;
    /// assert!(checkpoint.files.iter().any(|file| file.name == "CURRENT"));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn copy(&self) -> Result<CopyReply> {
        let call = ApiRequest::new(Method::POST, "/v1/admin/copies".into());
        self.ask_store("copy", call).await
    }

    /// Reads a byte range of at most 16 MiB from one file of a temporary checkpoint.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// let checkpoint = client.copy().await?;
    /// let file = &checkpoint.files[0];
    /// let start = client.copied(&checkpoint.copy, &file.name, 0, 8).await?;
    /// assert_eq!(start.len(), 8);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The checkpoint no longer exists. Otherwise fails like [`Client::get`].
    pub async fn copied(&self, copy: &str, file: &str, offset: u64, bytes: u64) -> Result<Bytes> {
        let path = format!("/v1/admin/copies/{copy}/{file}?offset={offset}&bytes={bytes}");
        let mut call = ApiRequest::new(Method::GET, path);
        call.stays_on_node = true;
        Ok(self.call(self.store_span("copied"), call).await?.body)
    }

    /// Deletes a temporary checkpoint. The server also deletes it after ten minutes without a request.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// let checkpoint = client.copy().await?;
    /// client.forget_copy(&checkpoint.copy).await?;
    /// assert!(client.copied(&checkpoint.copy, "CURRENT", 0, 8).await.is_err());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The checkpoint no longer exists. Otherwise fails like [`Client::get`].
    pub async fn forget_copy(&self, copy: &str) -> Result<()> {
        let path = format!("/v1/admin/copies/{copy}");
        let mut call = ApiRequest::new(Method::DELETE, path);
        call.stays_on_node = true;
        self.tell_store("forget_copy", call).await
    }

    /// Makes the server verify every checksum and invariant.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// let report = client.verify().await?;
    /// assert!(report.clean, "{:?}", report.problems);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::get`]. Corruption is reported in the reply, not as an error.
    pub async fn verify(&self) -> Result<VerifyReply> {
        let call = ApiRequest::new(Method::POST, "/v1/admin/verify".into());
        self.ask_store("verify", call).await
    }

    /// Returns the cluster status as seen by the server.
    ///
    /// ```
    /// # firn_testkit::example::one_node().run(async |client| {
    /// let cluster = client.cluster().await?;
    /// assert_eq!(cluster.leader, Some(cluster.node));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The server is not a cluster node. Otherwise fails like [`Client::get`].
    pub async fn cluster(&self) -> Result<ClusterReply> {
        let call = ApiRequest::new(Method::GET, self.cluster_target("cluster"));
        self.ask_store("cluster", call).await
    }

    /// Returns the health of the cluster's members, as seen by the server, and of the server's background tasks.
    ///
    /// ```
    /// # firn_testkit::example::one_node().run(async |client| {
    /// let health = client.status().await?.cluster.unwrap();
    /// assert_eq!(health.failures_tolerated, 0); // it has one node
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The server runs a release without this route. Otherwise fails like [`Client::get`].
    pub async fn status(&self) -> Result<StatusReply> {
        let call = ApiRequest::new(Method::GET, self.cluster_target("status"));
        self.ask_store("status", call).await
    }

    /// Returns a client whose requests about a cluster, its health and its members are answered by the leader of
    /// `shard`. The server passes them on, for administrators only. A cluster without shards is shard 0.
    ///
    /// ```
    /// # firn_testkit::example::one_node().run(async |client| {
    /// assert_eq!(client.administering(0).cluster().await?.role, "leader");
    /// # Ok(()) });
    /// ```
    #[must_use]
    pub fn administering(&self, shard: u16) -> Self {
        let mut client = self.clone();
        client.administered_shard = Some(shard);
        client
    }

    fn cluster_target(&self, route: &str) -> String {
        match self.administered_shard {
            Some(shard) => format!("/v1/{route}?shard={shard}"),
            None => format!("/v1/{route}"),
        }
    }

    async fn change_cluster(&self, action: &'static str, body: NodeBody) -> Result<ApiResponse> {
        let mut call = ApiRequest::new(
            Method::POST,
            self.cluster_target(&format!("cluster/{action}")),
        );
        call.body = encode(&body)?;
        self.call(self.store_span(action), call).await
    }

    /// Promotes a learner that has caught up to a voter.
    ///
    /// ```
    /// # firn_testkit::example::two_nodes().run(async |client| {
    /// # client.demote(2).await?;
    /// client.promote(2).await?;
    /// assert!(client.cluster().await?.members.iter().all(|member| member.role != "learner"));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The server is not the leader (the error names the leader). Otherwise fails like [`Client::get`].
    pub async fn promote(&self, node: u64) -> Result<()> {
        let body = NodeBody {
            node: Some(node),
            force: false,
        };
        self.change_cluster("promote", body).await.map(drop)
    }

    /// Demotes a voter to a learner.
    ///
    /// ```
    /// # firn_testkit::example::two_nodes().run(async |client| {
    /// client.demote(2).await?;
    /// assert!(client.cluster().await?.members.iter().any(|member| member.role == "learner"));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::promote`].
    pub async fn demote(&self, node: u64) -> Result<()> {
        let body = NodeBody {
            node: Some(node),
            force: false,
        };
        self.change_cluster("demote", body).await.map(drop)
    }

    /// Removes a node. With `force`, does so even if the remaining reachable voters are not a quorum.
    ///
    /// ```
    /// # firn_testkit::example::two_nodes().run(async |client| {
    /// client.remove(2, false).await?;
    /// assert!(client.cluster().await?.members.iter().all(|member| member.node != 2));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::promote`].
    pub async fn remove(&self, node: u64, force: bool) -> Result<()> {
        let body = NodeBody {
            node: Some(node),
            force,
        };
        self.change_cluster("remove", body).await.map(drop)
    }

    /// Transfers leadership and returns the id of the new leader.
    ///
    /// ```
    /// # firn_testkit::example::two_nodes().run(async |client| {
    /// assert_eq!(client.transfer(Some(2)).await?, 2);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::promote`].
    pub async fn transfer(&self, node: Option<u64>) -> Result<u64> {
        let body = NodeBody { node, force: false };
        let answer = self.change_cluster("transfer", body).await?;
        let reply: NodeBody =
            serde_json::from_slice(&answer.body).map_err(|e| Error::new(ErrorKind::Protocol, e))?;
        Ok(reply.node.unwrap_or_default())
    }

    /// Raises the cluster, or all shards of its store, to the latest format version that its leader supports, and
    /// returns that version. This cannot be undone.
    ///
    /// ```
    /// # firn_testkit::example::one_node().run(async |client| {
    /// let format_version = client.upgrade().await?;
    /// assert_eq!(client.cluster().await?.level, format_version);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// A member is unreachable or does not support the version. Otherwise fails like [`Client::promote`].
    pub async fn upgrade(&self) -> Result<u16> {
        let call = ApiRequest::new(Method::POST, "/v1/cluster/upgrade".into());
        let reply: UpgradeReply = self.ask_store("upgrade", call).await?;
        Ok(reply.level)
    }

    /// Starts a comparison of the contents of all members, and returns its ID. [`Client::status`] reports the progress
    /// and the result.
    ///
    /// ```
    /// # firn_testkit::example::one_node().run(async |client| {
    /// let id = client.check_replicas().await?;
    /// let replicas = client.status().await?.cluster.and_then(|cluster| cluster.replicas);
    /// let progress = replicas.and_then(|check| check.running.or(check.last));
    /// assert_eq!(progress.map(|progress| progress.id), Some(id));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::promote`].
    pub async fn check_replicas(&self) -> Result<u64> {
        let call = ApiRequest::new(Method::POST, self.cluster_target("cluster/check"));
        let reply: firn_api::status::CheckProgress = self.ask_store("check_replicas", call).await?;
        Ok(reply.id)
    }
}

fn access_target(kind: &str, name: &str) -> String {
    format!(
        "/v1/{kind}/{}",
        text::percent_encode(name.as_bytes(), false)
    )
}
