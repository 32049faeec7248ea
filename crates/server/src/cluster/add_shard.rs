//! Adds another cluster to a sharded store. Any node of the store can do it.
//!
//! The new cluster cannot be reached over the peer protocol until it knows the store's ID. So the node uses its HTTP
//! API, with the certificates and the join token that a joining node would use.
//!
//! | Step | Where | Effect | After a crash |
//! |---|---|---|---|
//! | candidate | new cluster | None: it reports its ID and members, or refuses its data, settings or time. | |
//! | invite | store | The catalog reserves a number for that cluster ID. | The shard is `joining`. |
//! | join | new cluster | It becomes that shard, and owns nothing. | The same. |
//! | activate | store | The shard has copied the catalog, and may receive ranges. | |
//!
//! Every step is idempotent, so repeating the request completes it. For a cluster that is already a shard of the store,
//! the steps only record its current addresses.

use std::time::Duration;

use firn_api::code::Code;
use firn_api::http::Problem;
use firn_api::shards::{Candidate, Invitation, ShardSummary};
use firn_service::error::{Error, Result};
use firn_service::{Core, Service};
use http::{HeaderMap, StatusCode};

use crate::cluster::Cluster;
use crate::cluster::candidate_time::{self, TIME_HEADER};
use crate::cluster::http_client::NodeClient;
use crate::cluster::settings::{self, SETTINGS_HEADER};

/// Timeout for a request to the new cluster, which may wait for an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

impl Cluster {
    /// Adds the cluster of the node with the HTTP address `address` to this node's store.
    pub(crate) async fn add_shard(&self, service: &Service, address: &str) -> Result<ShardSummary> {
        let is_host_and_port = address.rsplit_once(':').is_some_and(|(host, port)| {
            let is_valid = |c: char| c.is_ascii_alphanumeric() || ".-_:[]".contains(c);
            !host.is_empty() && host.chars().all(is_valid) && port.parse::<u16>().is_ok()
        });
        if !is_host_and_port {
            let detail = format!("address: {address:?} is not an address: write host:port");
            return Err(Error::invalid(detail));
        }
        service.store().read_barrier(false, None).await?;
        let Some(own) = service.shards().members.shard_identity() else {
            let detail = "this store is not sharded: run `firn shards enable` first";
            return Err(Error::new(Code::Unsupported, detail));
        };
        let own_settings = settings::to_header(&service.store().node_settings());
        let client = self.client.with_header(SETTINGS_HEADER, &own_settings);
        let client = client.with_header(TIME_HEADER, &candidate_time::to_header(service));
        let reply = ask(&client, address, "/v1/shards/candidate", &()).await?;
        let candidate = serde_json::from_slice::<Candidate>(&reply).ok();
        let candidate = candidate.filter(|candidate| !candidate.members.is_empty());
        let candidate = candidate.ok_or_else(|| not_firn(address))?;
        let is_own = candidate.shard == Some(own.shard)
            && candidate.cluster == self.identity.cluster.to_string();
        if is_own {
            return Err(Error::invalid(format!(
                "{address} is a node of this store already, in shard {}: give the address of a new, empty cluster",
                own.shard
            )));
        }
        let is_new = candidate.shard.is_none();
        let about_address = |error: Error| Error {
            detail: format!("cannot add {address}: {}", error.detail),
            ..error
        };
        let admin = &service.shards().admin;
        let invitation = admin.invite_shard(service.caller(), candidate).await;
        let invitation = invitation.map_err(about_address)?;
        let shard = invitation.shard;
        let unfinished = |mut error: Error| {
            if is_new {
                error.detail += &format!(
                    "; shard {shard} stays listed until the command succeeds, or until `firn shards remove {shard}`"
                );
            }
            // A transient error code would tell the client that nothing was written, but the shard is already in the
            // catalog.
            if is_new && error.code.is_transient() {
                error.code = Code::OutcomeUnknown;
            }
            error
        };
        let joined = ask(&client, address, "/v1/shards/join", &invitation).await;
        joined.map_err(unfinished)?;
        let admin = &service.shards().admin;
        let status = admin
            .activate_shard(service.caller(), shard)
            .await
            .map_err(unfinished)?;
        if is_new {
            service.shards().agreement.upgrade_new_shard(shard).await;
        }
        let added = status.shards.into_iter().find(|it| it.shard == shard);
        added.ok_or_else(|| Error::invalid(format!("shard {shard} was removed meanwhile")))
    }

    /// Describes this cluster to a store that wants to add it as a shard. `headers` carry that store's settings and
    /// time.
    pub(crate) async fn shard_candidate(
        &self,
        core: &Core,
        headers: &HeaderMap,
    ) -> Result<Candidate> {
        // Compare the clocks first, because any wait would count as a difference between them.
        let time_check = candidate_time::check(core, headers);
        self.expect_callers();
        let mut candidate = core.shards().admin.shard_candidate().await?;
        // Check only a new cluster. An existing shard has data, so the store must be able to reconnect to it whatever
        // its settings.
        if candidate.shard.is_none() {
            self.check_store_settings(core, &settings::from_headers(headers))?;
            time_check?;
        }
        candidate.cluster = self.identity.cluster.to_string();
        Ok(candidate)
    }

    /// Makes this cluster a shard, if the invitation is meant for it.
    pub(crate) async fn join_store(&self, core: &Core, invitation: Invitation) -> Result<()> {
        let own = self.identity.cluster.to_string();
        if invitation.cluster != own {
            return Err(Error::invalid(format!(
                "the invitation is for cluster {:?}, but this is cluster {own}",
                invitation.cluster
            )));
        }
        core.shards().admin.join_store(invitation).await
    }
}

/// Posts to the new cluster, and returns the body of a successful response.
async fn ask(
    client: &NodeClient,
    address: &str,
    path: &str,
    body: &impl serde::Serialize,
) -> Result<Vec<u8>> {
    let posted = client.post(address, address, path, body, REQUEST_TIMEOUT);
    let unreachable = |detail| Error::invalid(format!("cannot reach the new cluster at {detail}"));
    let (status, reply) = posted.await.map_err(unreachable)?;
    if !status.is_success() {
        return Err(refusal(address, status, &reply));
    }
    Ok(reply)
}

fn not_firn(address: &str) -> Error {
    Error::invalid(format!(
        "{address} does not serve FirnDB's native HTTP API: give the --http address of a node of the new cluster"
    ))
}

/// Explains an error response of the new cluster. Its code is passed on only if the client may act on it.
fn refusal(address: &str, status: StatusCode, reply: &[u8]) -> Error {
    let problem: Problem = serde_json::from_slice(reply).unwrap_or_default();
    if problem.code.is_empty() {
        return not_firn(address);
    }
    let detail = format!("cannot add {address}: {}", problem.detail);
    match Code::from_name(&problem.code) {
        _ if matches!(status, StatusCode::UNAUTHORIZED) => wrong_token(address),
        Some(Code::PermissionDenied) => wrong_token(address),
        Some(code) if code.is_transient() || code == Code::OutcomeUnknown => Error {
            retry_after_ms: problem.retry_after_ms,
            ..Error::new(code, detail)
        },
        _ => Error::invalid(detail),
    }
}

fn wrong_token(address: &str) -> Error {
    Error::invalid(format!(
        "{address} does not accept this node's join token: give the nodes of all shards the same join_token_file, \
         or else the same password_file"
    ))
}
