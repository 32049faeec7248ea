//! The administration of a sharded store. Any node of the store serves these requests, for a user with `admin`.

use firn_api::shards::{Balancer, MoveJob, ShardCheck, ShardStatus, ShardSummary};
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::{Client, Query};
use crate::error::Result;
use crate::key::AsKey;
use crate::transport::ApiRequest;

#[derive(Deserialize)]
struct Jobs {
    jobs: Vec<MoveJob>,
}

#[derive(Deserialize)]
struct Owner {
    shard: u16,
}

/// A request that is safe to repeat after an unknown outcome.
fn repeatable(action: &str, body: &Value) -> ApiRequest {
    let mut call = ApiRequest::new(Method::POST, format!("/v1/shards/{action}"));
    (call.body, call.idempotent) = (body.to_string().into(), true);
    call
}

impl Client {
    /// Returns the shards with their ranges, and the move jobs.
    ///
    /// ```
    /// # firn_testkit::example::one_shard().run(async |client| {
    /// assert_eq!(client.shards().await?.shards[0].state, "active");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The store is not sharded. Otherwise fails like [`Client::get`].
    pub async fn shards(&self) -> Result<ShardStatus> {
        let call = ApiRequest::new(Method::GET, "/v1/shards".into());
        self.ask_store("shards", call).await
    }

    /// Returns the shard that owns a key of this client's namespace.
    ///
    /// ```
    /// # firn_testkit::example::one_shard().run(async |client| {
    /// assert_eq!(client.key_owner("user/1").await?, 0);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::shards`].
    pub async fn key_owner(&self, key: impl AsKey) -> Result<u16> {
        let mut query = Query::default();
        query.add("ns", Some(self.namespace_name().into()));
        query.add_bytes("key", Some(key.as_key()));
        let call = ApiRequest::new(Method::GET, query.append_to("/v1/shards/owner".into()));
        Ok(self.ask_store::<Owner>("key_owner", call).await?.shard)
    }

    /// Makes the server's cluster shard 0 of a sharded store. This changes some guarantees.
    ///
    /// ```
    /// # firn_testkit::example::one_node().run(async |client| {
    /// assert_eq!(client.enable_shards().await?.shards.len(), 1);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The server is not a cluster node. Otherwise fails like [`Client::get`].
    pub async fn enable_shards(&self) -> Result<ShardStatus> {
        let call = repeatable("enable", &json!({}));
        self.ask_store("enable_shards", call).await
    }

    /// Makes a store that has only shard 0 an ordinary cluster again.
    ///
    /// ```
    /// # firn_testkit::example::one_shard().run(async |client| {
    /// client.disable_shards().await?;
    /// assert!(client.shards().await.is_err());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The store has other shards, or needs a repair. Otherwise fails like [`Client::shards`].
    pub async fn disable_shards(&self) -> Result<()> {
        let call = repeatable("disable", &json!({}));
        self.tell_store("disable_shards", call).await
    }

    /// Switches the balancer on or off, and returns its state.
    ///
    /// ```
    /// # firn_testkit::example::one_shard().run(async |client| {
    /// assert!(!client.set_balancing(false).await?.enabled);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::shards`].
    pub async fn set_balancing(&self, enabled: bool) -> Result<Balancer> {
        let call = repeatable("balance", &json!({ "enabled": enabled }));
        self.ask_store("set_balancing", call).await
    }

    /// Removes a shard that is lost for good, and repairs the store. Its keys are lost. The reply lists the changes.
    /// With `dry_run`, none is made.
    ///
    /// ```
    /// # firn_testkit::example::two_shards().run(async |client| {
    /// // Even a dry run is refused for a shard that is not lost.
    /// let refusal = client.force_remove_shard(1, true).await.unwrap_err();
    /// assert!(refusal.detail.contains("shard 1 answers"));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The shard answers, or is shard 0. Otherwise fails like [`Client::shards`].
    pub async fn force_remove_shard(&self, shard: u16, dry_run: bool) -> Result<ShardCheck> {
        let mut call = repeatable(
            "force-remove",
            &json!({ "shard": shard, "dry_run": dry_run }),
        );
        // Retry only a dry run. The retry of a real removal would not list the changes that the first attempt has made.
        call.idempotent = dry_run;
        self.ask_store("force_remove_shard", call).await
    }

    /// Gives every key one owner after a recovery, and resumes the suspended shards. The reply lists the changes, and
    /// the problems that are left.
    ///
    /// ```
    /// # firn_testkit::example::one_shard().run(async |client| {
    /// let check = client.repair_shards().await?;
    /// assert!(check.problems.is_empty(), "{:?}", check.problems);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::shards`].
    pub async fn repair_shards(&self) -> Result<ShardCheck> {
        let call = ApiRequest::new(Method::POST, "/v1/shards/repair".into());
        self.ask_store("repair_shards", call).await
    }

    /// Adds the empty cluster that has a node with the HTTP address `address`, and returns the new shard. For a cluster
    /// that is a shard already, records its current addresses.
    ///
    /// ```
    /// # let example = firn_testkit::example::shard_and_spare_cluster();
    /// # let address = example.address(1);
    /// # example.run(async |client| {
    /// assert_eq!(client.add_shard(address).await?.shard, 1);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The server cannot reach that cluster, or the cluster cannot become a shard. Otherwise fails like
    /// [`Client::shards`].
    pub async fn add_shard(&self, address: &str) -> Result<ShardSummary> {
        let call = repeatable("add", &json!({ "address": address }));
        self.ask_store("add_shard", call).await
    }

    /// Removes a shard that owns no keys.
    ///
    /// ```
    /// # firn_testkit::example::two_shards().run(async |client| {
    /// let status = client.remove_shard(1).await?;
    /// assert!(status.shards.iter().all(|summary| summary.shard != 1));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The shard is shard 0 or is still in use. Otherwise fails like [`Client::shards`].
    pub async fn remove_shard(&self, shard: u16) -> Result<ShardStatus> {
        let call = repeatable("remove", &json!({ "shard": shard }));
        self.ask_store("remove_shard", call).await
    }

    /// Starts jobs that move all ranges of a shard to other shards, and returns them.
    ///
    /// ```
    /// # firn_testkit::example::two_shards().run(async |client| {
    /// let jobs = client.drain_shard(0).await?;
    /// assert_eq!(jobs[0].to, 1);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// There is no other shard. Otherwise fails like [`Client::shards`].
    pub async fn drain_shard(&self, shard: u16) -> Result<Vec<MoveJob>> {
        let call = repeatable("drain", &json!({ "shard": shard }));
        Ok(self.ask_store::<Jobs>("drain_shard", call).await?.jobs)
    }

    /// Starts a job that moves the keys of this client's namespace from `start` (inclusive) to `end` (exclusive) to
    /// shard `to`. An `end` of `None` is unbounded.
    ///
    /// ```
    /// # firn_testkit::example::two_shards().run(async |client| {
    /// let job = client.start_move(b"m", None, 1).await?;
    /// assert_eq!(job.to, 1);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The range is empty, or the shard cannot receive ranges. Otherwise fails like [`Client::shards`].
    pub async fn start_move(&self, start: &[u8], end: Option<&[u8]>, to: u16) -> Result<MoveJob> {
        let mut query = Query::default();
        query.add("ns", Some(self.namespace_name().into()));
        query.add_bytes("start", Some(start));
        query.add_bytes("end", end);
        query.add("to", Some(to.to_string()));
        let call = ApiRequest::new(Method::POST, query.append_to("/v1/shards/moves".into()));
        self.ask_store("start_move", call).await
    }

    /// Lists the unfinished move jobs and the most recent finished ones, oldest first.
    ///
    /// ```
    /// # firn_testkit::example::two_shards().run(async |client| {
    /// let started = client.start_move(b"m", None, 1).await?;
    /// assert!(client.move_jobs().await?.iter().any(|job| job.id == started.id));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::shards`].
    pub async fn move_jobs(&self) -> Result<Vec<MoveJob>> {
        let call = ApiRequest::new(Method::GET, "/v1/shards/moves".into());
        Ok(self.ask_store::<Jobs>("move_jobs", call).await?.jobs)
    }

    /// Stops a move job after its current piece. The keys that it has moved stay with their new owner.
    ///
    /// ```
    /// # firn_testkit::example::two_shards().run(async |client| {
    /// let job = client.start_move(b"m", None, 1).await?;
    /// assert_eq!(client.cancel_move(job.id).await?.id, job.id);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// There is no such job. Otherwise fails like [`Client::shards`].
    pub async fn cancel_move(&self, job: u64) -> Result<MoveJob> {
        let call = repeatable("cancel", &json!({ "job": job }));
        self.ask_store("cancel_move", call).await
    }

    /// Verifies that each key has exactly one owner, that no shard has keys of others, and that the catalogs are equal.
    ///
    /// ```
    /// # firn_testkit::example::one_shard().run(async |client| {
    /// let check = client.check_shards().await?;
    /// assert!(check.problems.is_empty(), "{:?}", check.problems);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::shards`]. Problems are reported in the reply, not as an error.
    pub async fn check_shards(&self) -> Result<ShardCheck> {
        let call = repeatable("check", &json!({}));
        self.ask_store("check_shards", call).await
    }
}
