//! Cluster status and membership changes over HTTP. Followers pass changes on to the leader.

use firn_api::http::{
    ClaimBody, ClaimReply, FORMAT_VERSION_HEADER, JoinBody, JoinReply, NodeBody, UpgradeReply,
};
use firn_api::status::CheckProgress;
use firn_replica::shard::ShardId;
use firn_replica::{Member, formats};
use firn_service::access::Right;
use firn_service::error::{Error, Result};
use http::StatusCode;
use http::request::Parts;
use serde::de::DeserializeOwned;

use crate::cluster::headers::GREETING_HEADER;
use crate::cluster::{AdminCall, Cluster, settings};
use crate::http::body::Upload;
use crate::http::query::Params;
use crate::http::route::Target;
use crate::http::{Reply, RequestHandler, empty, json};
use firn_api::code::Code;

fn cluster(frontend: &RequestHandler) -> Result<&Cluster> {
    frontend.cluster.as_deref().ok_or_else(|| {
        let detail =
            "this server is not a cluster node; see docs/start/three-nodes.md to set up a cluster";
        Error::new(Code::Unsupported, detail)
    })
}

/// The parameter `shard`, which is the only one in `query`.
pub(super) fn named_shard(
    frontend: &RequestHandler,
    query: Option<&str>,
) -> Result<Option<ShardId>> {
    let shard = Params::parse(query, &["shard"])?.parsed("shard", |text| {
        text.parse()
            .map_err(|_| format!("{text:?} is not the number of a shard"))
    })?;
    if shard.is_some() {
        frontend.service.caller().require_global(Right::Admin)?;
    }
    Ok(shard)
}

/// The answer of the leader of `shard`, or else of this node's cluster.
pub(super) async fn ask_leader<T: DeserializeOwned>(
    frontend: &RequestHandler,
    shard: Option<ShardId>,
    call: AdminCall,
) -> Result<T> {
    if !matches!(call, AdminCall::Describe | AdminCall::Health) {
        let service = &frontend.service;
        service.store().confirm_login(service.caller()).await?;
    }
    let answer = cluster(frontend)?
        .administer(&frontend.core, shard, call)
        .await?;
    serde_json::from_slice(answer.as_bytes()).map_err(|error| {
        Error::new(
            Code::OutcomeUnknown,
            format!("cannot read the leader's answer: {error}"),
        )
    })
}

/// `GET /v1/cluster`.
pub(crate) async fn describe(frontend: &RequestHandler, query: Option<&str>) -> Result<Reply> {
    let description = match named_shard(frontend, query)? {
        None => cluster(frontend)?.description(),
        shard => ask_leader(frontend, shard, AdminCall::Describe).await?,
    };
    Ok(json(StatusCode::OK, &description))
}

/// `POST /v1/cluster/claim`.
pub(crate) async fn claim(
    frontend: &RequestHandler,
    query: Option<&str>,
    body: &mut Upload,
) -> Result<Reply> {
    Params::parse(query, &[])?;
    let cluster = cluster(frontend)?;
    let (_, _reservation): (ClaimBody, _) =
        frontend.json_body(body, |_, request| Ok(request)).await?;
    let reply = ClaimReply {
        member: true,
        yields: false,
        claim: None,
        peer: cluster.advertised().address.clone(),
    };
    Ok(json(StatusCode::OK, &reply))
}

/// `POST /v1/cluster/members`.
pub(crate) async fn admit(
    frontend: &RequestHandler,
    parts: &Parts,
    body: &mut Upload,
) -> Result<Reply> {
    Params::parse(parts.uri.query(), &[])?;
    let cluster = cluster(frontend)?;
    let max_version = parts.headers.get(FORMAT_VERSION_HEADER);
    let max_version = max_version.and_then(|max_version| max_version.to_str().ok()?.parse().ok());
    cluster.check_joiner_version(max_version.unwrap_or(formats::OLDEST))?;
    let (request, _reservation): (JoinBody, _) =
        frontend.json_body(body, |_, request| Ok(request)).await?;
    let member = Member {
        address: request.peer,
        http: request.http,
        resp: request.resp,
    };
    cluster.check_joiner_settings(&frontend.core, &settings::from_headers(&parts.headers))?;
    let greeting = parts.headers.get(GREETING_HEADER);
    if let Some(greeting) = greeting.and_then(|greeting| greeting.to_str().ok()) {
        Box::pin(cluster.check_joiner_address(&member.address, greeting)).await?;
    }
    let service = &frontend.service;
    service.store().confirm_login(service.caller()).await?;
    let node = cluster.admit(member, request.node).await?;
    let cluster = cluster.identity().cluster.to_string();
    Ok(json(StatusCode::CREATED, &JoinReply { cluster, node }))
}

/// `POST /v1/cluster/upgrade`.
pub(crate) async fn upgrade(frontend: &RequestHandler, query: Option<&str>) -> Result<Reply> {
    Params::parse(query, &[])?;
    let level = ask_leader(frontend, None, AdminCall::Upgrade).await?;
    Ok(json(StatusCode::OK, &UpgradeReply { level }))
}

/// `POST /v1/cluster/check`.
pub(crate) async fn check(frontend: &RequestHandler, query: Option<&str>) -> Result<Reply> {
    let shard = named_shard(frontend, query)?;
    let mut progress = CheckProgress::default();
    progress.id = ask_leader(frontend, shard, AdminCall::Check).await?;
    Ok(json(StatusCode::ACCEPTED, &progress))
}

/// `POST /v1/cluster/promote`, `demote`, `remove` and `transfer`.
pub(crate) async fn change(
    frontend: &RequestHandler,
    target: Target<'_>,
    query: Option<&str>,
    body: &mut Upload,
) -> Result<Reply> {
    let shard = named_shard(frontend, query)?;
    cluster(frontend)?;
    let (request, _reservation): (NodeBody, _) =
        frontend.json_body(body, |_, request| Ok(request)).await?;
    if request.force && !matches!(target, Target::Remove) {
        return Err(Error::invalid("force is only allowed for remove"));
    }
    if matches!(target, Target::Transfer) {
        let call = AdminCall::Transfer { to: request.node };
        let node = Some(ask_leader(frontend, shard, call).await?);
        let force = false;
        return Ok(json(StatusCode::OK, &NodeBody { node, force }));
    }
    let Some(node) = request.node else {
        return Err(Error::invalid("node: a node ID is required"));
    };
    let call = match target {
        Target::Promote => AdminCall::Promote { node },
        Target::Demote => AdminCall::Demote { node },
        _ => AdminCall::Remove {
            node,
            force: request.force,
        },
    };
    ask_leader::<u64>(frontend, shard, call).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}
