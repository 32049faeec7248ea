//! The administration of a sharded store over HTTP. Every node serves these routes.

use firn_api::code::Code;
use firn_api::shards::Invitation;
use firn_api::text::base64url_decode;
use firn_service::DEFAULT_NAMESPACE;
use firn_service::error::{Error, Result};
use http::request::Parts;
use http::{Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::http::body::Upload;
use crate::http::query::Params;
use crate::http::route::ShardRoute;
use crate::http::{Reply, RequestHandler, empty, json};
use crate::telemetry::shard_health;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BalanceBody {
    enabled: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ForceRemoveBody {
    shard: u16,
    #[serde(default)]
    dry_run: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AddBody {
    address: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ShardBody {
    shard: u16,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JobBody {
    job: u64,
}

/// Handles a request under `/v1/shards`.
pub(crate) async fn answer(
    frontend: &RequestHandler,
    route: ShardRoute,
    parts: &Parts,
    body: &mut Upload,
) -> Result<Reply> {
    let starts_move = route == ShardRoute::Moves && parts.method == Method::POST;
    let known: &[&str] = match route {
        ShardRoute::Owner => &["ns", "key", "key_enc"],
        _ if starts_move => &["ns", "start", "end", "prefix", "key_enc", "to"],
        _ => &[],
    };
    let params = Params::parse(parts.uri.query(), known)?;
    let Some(cluster) = frontend.cluster.as_deref() else {
        let detail = "this is a standalone server, and only a cluster can be a shard: restart it with --peer-addr and \
            --init-cluster, which keeps its data";
        return Err(Error::new(Code::Unsupported, detail));
    };
    let service = &frontend.service;
    let ok = StatusCode::OK;
    let namespace = params.text("ns")?.unwrap_or(DEFAULT_NAMESPACE);
    let shards = service.shards();
    let caller = service.caller();
    if !parts.method.is_safe() {
        service.store().confirm_login(caller).await?;
    }
    Ok(match route {
        ShardRoute::Status => {
            let mut status = shards.admin.shard_status(caller).await?;
            shard_health::add_to(&frontend.core, &mut status.shards).await;
            json(ok, &status)
        }
        ShardRoute::Map => {
            let service = service.clone();
            let map = move || service.shards().router.shard_map(service.caller());
            json(ok, &frontend.core.store().blocking(map).await?)
        }
        ShardRoute::Owner => {
            let shard = shards
                .admin
                .key_owner(caller, namespace, &key(&params)?)
                .await?;
            json(ok, &serde_json::json!({ "shard": shard }))
        }
        ShardRoute::Enable => json(ok, &shards.admin.enable_shards(caller).await?),
        ShardRoute::Disable => {
            shards.admin.disable_shards(caller).await?;
            empty(StatusCode::NO_CONTENT)
        }
        ShardRoute::Balance => {
            let BalanceBody { enabled } = read(frontend, body).await?;
            json(ok, &shards.balancer.set_balancing(caller, enabled).await?)
        }
        ShardRoute::ForceRemove => {
            let ForceRemoveBody { shard, dry_run } = read(frontend, body).await?;
            json(
                ok,
                &shards
                    .repairer
                    .force_remove_shard(caller, shard, dry_run)
                    .await?,
            )
        }
        ShardRoute::Repair => json(ok, &shards.repairer.repair_shards(caller).await?),
        ShardRoute::Add => {
            let AddBody { address } = read(frontend, body).await?;
            json(ok, &cluster.add_shard(service, &address).await?)
        }
        ShardRoute::Remove => {
            let ShardBody { shard } = read(frontend, body).await?;
            json(ok, &shards.admin.remove_shard(caller, shard).await?)
        }
        ShardRoute::Drain => {
            let ShardBody { shard } = read(frontend, body).await?;
            let jobs = shards.mover.drain_shard(caller, shard).await?;
            json(ok, &serde_json::json!({ "jobs": jobs }))
        }
        ShardRoute::Moves if starts_move => {
            let to = params.parsed("to", |text| {
                let wrong = |_| format!("{text:?} is not the number of a shard");
                text.parse().map_err(wrong)
            })?;
            let to = to.ok_or_else(|| Error::invalid("to: the target shard is required"))?;
            let job = shards
                .mover
                .start_move(caller, namespace, params.range()?, to)
                .await?;
            json(StatusCode::CREATED, &job)
        }
        ShardRoute::Moves => {
            let jobs = shards.mover.move_jobs(caller).await?;
            json(ok, &serde_json::json!({ "jobs": jobs }))
        }
        ShardRoute::Cancel => {
            let JobBody { job } = read(frontend, body).await?;
            json(ok, &shards.mover.cancel_move(caller, job).await?)
        }
        ShardRoute::Check => json(ok, &shards.admin.check_shards(caller).await?),
        ShardRoute::Candidate => json(ok, &cluster.shard_candidate(service, &parts.headers).await?),
        ShardRoute::Join => {
            let invitation: Invitation = read(frontend, body).await?;
            cluster.join_store(service, invitation).await?;
            empty(StatusCode::NO_CONTENT)
        }
    })
}

async fn read<T: DeserializeOwned + Send + 'static>(
    frontend: &RequestHandler,
    body: &mut Upload,
) -> Result<T> {
    Ok(frontend.json_body(body, |_, request| Ok(request)).await?.0)
}

fn key(params: &Params<'_>) -> Result<Vec<u8>> {
    let key = if params.keys_are_base64()? {
        params.parsed("key", base64url_decode)?
    } else {
        params.bytes("key").map(<[u8]>::to_vec)
    };
    key.ok_or_else(|| Error::invalid("key: a key is required"))
}
