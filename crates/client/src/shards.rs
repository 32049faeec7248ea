//! The administration of a sharded store. Any node of the store serves these requests, for a user with `admin`.

use firn_api::shards::{Balancer, MoveJob, ShardCheck, ShardStatus, ShardSummary};
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::{Client, Query};
use crate::error::Result;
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
    /// # Errors
    /// The store is not sharded. Otherwise fails like [`Client::get`].
    pub async fn shards(&self) -> Result<ShardStatus> {
        let call = ApiRequest::new(Method::GET, "/v1/shards".into());
        self.json(call).await
    }

    /// Returns the shard that owns a key of this client's namespace.
    ///
    /// # Errors
    /// Fails like [`Client::shards`].
    pub async fn key_owner(&self, key: impl AsRef<[u8]>) -> Result<u16> {
        let mut query = Query::default();
        query.add("ns", Some(self.namespace_name().into()));
        query.add_bytes("key", Some(key.as_ref()));
        let call = ApiRequest::new(Method::GET, query.append_to("/v1/shards/owner".into()));
        Ok(self.json::<Owner>(call).await?.shard)
    }

    /// Makes the server's cluster shard 0 of a sharded store. This changes some guarantees.
    ///
    /// # Errors
    /// The server is not a cluster node. Otherwise fails like [`Client::get`].
    pub async fn enable_shards(&self) -> Result<ShardStatus> {
        self.json(repeatable("enable", &json!({}))).await
    }

    /// Makes a store that has only shard 0 an ordinary cluster again.
    ///
    /// # Errors
    /// The store has other shards, or needs a repair. Otherwise fails like [`Client::shards`].
    pub async fn disable_shards(&self) -> Result<()> {
        let call = repeatable("disable", &json!({}));
        self.transport.call(call).await.map(drop)
    }

    /// Switches the balancer on or off, and returns its state.
    ///
    /// # Errors
    /// Fails like [`Client::shards`].
    pub async fn set_balancing(&self, enabled: bool) -> Result<Balancer> {
        let call = repeatable("balance", &json!({ "enabled": enabled }));
        self.json(call).await
    }

    /// Removes a shard that is lost for good, and repairs the store. Its keys are lost. The reply lists the changes.
    /// With `dry_run`, none is made.
    ///
    /// # Errors
    /// The shard answers, or is shard 0. Otherwise fails like [`Client::shards`].
    pub async fn force_remove_shard(&self, shard: u16, dry_run: bool) -> Result<ShardCheck> {
        let mut call = repeatable(
            "force-remove",
            &json!({ "shard": shard, "dry_run": dry_run }),
        );
        // A repetition would not list the changes of the first try.
        call.idempotent = dry_run;
        self.json(call).await
    }

    /// Gives every key one owner after a recovery, and resumes the suspended shards. The reply lists the changes, and
    /// the problems that are left.
    ///
    /// # Errors
    /// Fails like [`Client::shards`].
    pub async fn repair_shards(&self) -> Result<ShardCheck> {
        let call = ApiRequest::new(Method::POST, "/v1/shards/repair".into());
        self.json(call).await
    }

    /// Adds the empty cluster that has a node with the HTTP address `address`, and returns the new shard. For a cluster
    /// that is a shard already, records its current addresses.
    ///
    /// # Errors
    /// The server cannot reach that cluster, or the cluster cannot become a shard. Otherwise fails like
    /// [`Client::shards`].
    pub async fn add_shard(&self, address: &str) -> Result<ShardSummary> {
        let call = repeatable("add", &json!({ "address": address }));
        self.json(call).await
    }

    /// Removes a shard that owns no keys.
    ///
    /// # Errors
    /// The shard is shard 0 or is still in use. Otherwise fails like [`Client::shards`].
    pub async fn remove_shard(&self, shard: u16) -> Result<ShardStatus> {
        let call = repeatable("remove", &json!({ "shard": shard }));
        self.json(call).await
    }

    /// Starts jobs that move all ranges of a shard to other shards, and returns them.
    ///
    /// # Errors
    /// There is no other shard. Otherwise fails like [`Client::shards`].
    pub async fn drain_shard(&self, shard: u16) -> Result<Vec<MoveJob>> {
        let call = repeatable("drain", &json!({ "shard": shard }));
        Ok(self.json::<Jobs>(call).await?.jobs)
    }

    /// Starts a job that moves the keys of this client's namespace from `start` (inclusive) to `end` (exclusive) to
    /// shard `to`. An `end` of `None` is unbounded.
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
        self.json(call).await
    }

    /// Lists the unfinished move jobs and the most recent finished ones, oldest first.
    ///
    /// # Errors
    /// Fails like [`Client::shards`].
    pub async fn move_jobs(&self) -> Result<Vec<MoveJob>> {
        let call = ApiRequest::new(Method::GET, "/v1/shards/moves".into());
        Ok(self.json::<Jobs>(call).await?.jobs)
    }

    /// Stops a move job after its current piece. The keys that it has moved stay with their new owner.
    ///
    /// # Errors
    /// There is no such job. Otherwise fails like [`Client::shards`].
    pub async fn cancel_move(&self, job: u64) -> Result<MoveJob> {
        let call = repeatable("cancel", &json!({ "job": job }));
        self.json(call).await
    }

    /// Verifies that each key has exactly one owner, that no shard has keys of others, and that the catalogs are equal.
    ///
    /// # Errors
    /// Fails like [`Client::shards`]. Problems are reported in the reply, not as an error.
    pub async fn check_shards(&self) -> Result<ShardCheck> {
        self.json(repeatable("check", &json!({}))).await
    }
}
