//! Namespaces and administration over HTTP.

use std::sync::atomic::Ordering;

use firn_api::code::Code;
use firn_api::compactions::CompactionsReply;
use firn_api::history::SlowRequestBody;
use firn_api::http::{CheckpointBody, CheckpointReply, NamespacesReply, Object};
use firn_api::status::StatusReply;
use firn_service::access::{Caller, Right};
use firn_service::error::{Error, Result};
use firn_service::traffic::slow_log::SlowEntry;
use firn_service::{Core, DEFAULT_NAMESPACE};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode};

use crate::cluster::AdminCall;
use crate::http::body::{ReplyBody, Upload, receive};
use crate::http::cluster::{ask_leader, named_shard};
use crate::http::query::Params;
use crate::http::write_headers::refuse_conditions;
use crate::http::{Reply, RequestHandler, empty, json};
use crate::telemetry::shard_health;

/// `GET /v1/ns`.
pub(crate) async fn namespaces(frontend: &RequestHandler, query: Option<&str>) -> Result<Reply> {
    Params::parse(query, &[])?;
    let namespaces = frontend.service.namespaces().await?;
    Ok(json(StatusCode::OK, &NamespacesReply { namespaces }))
}

/// `GET`, `PUT` and `DELETE /v1/ns/{ns}`.
pub(crate) async fn namespace(
    frontend: &RequestHandler,
    name: &str,
    parts: &Parts,
) -> Result<Reply> {
    Params::parse(parts.uri.query(), &[])?;
    match parts.method {
        Method::PUT => {
            let created = frontend.service.create_namespace(name).await?;
            Ok(empty(if created {
                StatusCode::CREATED
            } else {
                StatusCode::NO_CONTENT
            }))
        }
        Method::DELETE => {
            refuse_conditions(&parts.headers)?;
            frontend.service.drop_namespace(name).await?;
            Ok(empty(StatusCode::NO_CONTENT))
        }
        _ => Ok(json(
            StatusCode::OK,
            &frontend.service.namespace_info(name).await?,
        )),
    }
}

/// `POST /v1/admin/flush`.
pub(crate) async fn flush(frontend: &RequestHandler, query: Option<&str>) -> Result<Reply> {
    Params::parse(query, &[])?;
    frontend.service.flush().await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// `POST /v1/admin/compact`.
pub(crate) async fn compact(frontend: &RequestHandler, query: Option<&str>) -> Result<Reply> {
    let params = Params::parse(query, &["ns", "start", "end", "prefix", "key_enc"])?;
    let range = params.range()?;
    if range.is_empty() {
        return Err(Error::invalid(
            "the start of the range is not before its end",
        ));
    }
    frontend
        .service
        .compact(params.text("ns")?.unwrap_or(DEFAULT_NAMESPACE), range)
        .await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// `GET /v1/admin/compact`.
pub(crate) fn compactions(frontend: &RequestHandler, query: Option<&str>) -> Result<Reply> {
    Params::parse(query, &[])?;
    let mut reply = CompactionsReply::default();
    reply.compactions = frontend.service.compactions();
    Ok(json(StatusCode::OK, &reply))
}

/// `DELETE /v1/admin/compact`.
pub(crate) async fn cancel_compactions(
    frontend: &RequestHandler,
    query: Option<&str>,
) -> Result<Reply> {
    let params = Params::parse(query, &["ns"])?;
    let namespace = params.text("ns")?.unwrap_or(DEFAULT_NAMESPACE);
    let service = &frontend.service;
    service
        .store()
        .confirm_administrator(service.caller())
        .await?;
    service.cancel_compactions(namespace)?;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// `POST /v1/admin/checkpoint`. With an empty body, the server picks the name.
pub(crate) async fn checkpoint(
    frontend: &RequestHandler,
    query: Option<&str>,
    body: &mut Upload,
) -> Result<Reply> {
    Params::parse(query, &[])?;
    let code = Code::BodyTooLarge;
    let limit = 64 << 10;
    let name = "the body of a checkpoint";
    let received = receive(
        &frontend.service,
        body,
        frontend.body_timeout,
        code,
        name,
        limit,
    )
    .await?;
    let body = match &*received.bytes {
        b"" => CheckpointBody::default(),
        bytes => {
            let parsed = serde_json::from_slice::<Object<CheckpointBody>>(bytes);
            parsed
                .map_err(|e| Error::new(Code::InvalidJson, e.to_string()))?
                .0
        }
    };
    let path = frontend.service.checkpoint(body.name).await?;
    Ok(json(StatusCode::CREATED, &CheckpointReply { path }))
}

/// `POST /v1/admin/copies`.
pub(crate) async fn create_temp_checkpoint(
    frontend: &RequestHandler,
    query: Option<&str>,
) -> Result<Reply> {
    Params::parse(query, &[])?;
    Ok(json(
        StatusCode::CREATED,
        &frontend.service.create_temp_checkpoint().await?,
    ))
}

/// `GET /v1/admin/copies/{copy}/{file}`, and `DELETE` without a file.
pub(crate) async fn temp_checkpoint_file(
    frontend: &RequestHandler,
    name: &str,
    file: Option<&str>,
    query: Option<&str>,
) -> Result<Reply> {
    let params = Params::parse(query, &["offset", "bytes"])?;
    let Some(file) = file else {
        frontend.service.remove_temp_checkpoint(name).await?;
        return Ok(empty(StatusCode::NO_CONTENT));
    };
    let part = (
        params.number("offset")?.unwrap_or_default(),
        params.number("bytes")?.unwrap_or_default(),
    );
    let bytes = frontend
        .service
        .temp_checkpoint_file(name, file, part)
        .await?;
    let mut reply = Reply::new(ReplyBody::full(bytes));
    let kind = HeaderValue::from_static("application/octet-stream");
    reply.headers_mut().insert(CONTENT_TYPE, kind);
    Ok(reply)
}

/// `POST /v1/admin/verify`.
pub(crate) async fn verify(frontend: &RequestHandler, query: Option<&str>) -> Result<Reply> {
    Params::parse(query, &[])?;
    Ok(json(StatusCode::OK, &frontend.service.verify().await?))
}

/// `GET /v1/admin/history`.
pub(crate) async fn history(frontend: &RequestHandler, query: Option<&str>) -> Result<Reply> {
    Params::parse(query, &[])?;
    let backups = frontend.metrics.backups.as_ref();
    let mut history = frontend.metrics.history.read();
    history.base.slow = slow_requests(&frontend.core, frontend.service.caller());
    history.base.trees = frontend.service.trees().await?;
    history.base.backup = backups.map(|backups| backups.status().body());
    history.restore_point = backups.and_then(|backups| backups.restore_point());
    history.protected_until_ms = backups.and_then(|backups| backups.status().protected_until_ms);
    Ok(json(StatusCode::OK, &history))
}

/// The newest entries of the slow log. Only a caller that may read everything sees the keys of other users' requests.
fn slow_requests(core: &Core, caller: &Caller) -> Vec<SlowRequestBody> {
    const MAX_ENTRIES: usize = 200;
    let sees_all = caller.require_global(Right::Read).is_ok();
    let body_of = |entry: &SlowEntry| SlowRequestBody {
        at_ms: entry.at_ms,
        proto: entry.request.proto.into(),
        op: entry.request.op.into(),
        code: entry.request.code.into(),
        path: entry.request.path.clone(),
        took_ms: u64::try_from(entry.request.took.as_millis()).unwrap_or(u64::MAX),
        user: entry.request.user.clone(),
        address: entry.request.address.clone(),
        request: if sees_all || entry.request.user == caller.name() {
            entry.request.text()
        } else {
            entry.request.op.into()
        },
    };
    let slow_log = &core.store().traffic.slow_log;
    slow_log.with(|entries| entries.iter().take(MAX_ENTRIES).map(body_of).collect())
}

/// `GET /v1/admin/top`.
pub(crate) async fn top(frontend: &RequestHandler, query: Option<&str>) -> Result<Reply> {
    const DEFAULT_ROWS: u64 = 20;
    let limit = Params::parse(query, &["limit"])?.number("limit")?;
    if limit == Some(0) {
        return Err(Error::invalid("limit must be at least 1"));
    }
    let limit = usize::try_from(limit.unwrap_or(DEFAULT_ROWS)).unwrap_or(usize::MAX);
    Ok(json(StatusCode::OK, &frontend.service.top(limit).await?))
}

/// `GET /v1/status`.
pub(crate) async fn status(frontend: &RequestHandler, query: Option<&str>) -> Result<Reply> {
    let mut status = StatusReply::default();
    status.cluster = match named_shard(frontend, query)? {
        None => frontend.cluster.as_ref().map(|cluster| cluster.health()),
        shard => Some(ask_leader(frontend, shard, AdminCall::Health).await?),
    };
    if let Some(cluster) = &mut status.cluster
        && frontend.service.store().is_sharded()
    {
        let core = frontend.core.clone();
        status.shards_down = frontend
            .core
            .store()
            .blocking(move || Ok(core.shards().admin.shards_down()))
            .await?;
        shard_health::include_shards_down(cluster, &status.shards_down);
    }
    let migrations = &frontend.metrics.migrations;
    status.migrations = migrations.visible_to(frontend.service.caller());
    status.is_clone = frontend.is_clone.load(Ordering::Relaxed);
    status.is_debug_build = cfg!(debug_assertions);
    status.writable_bytes = *frontend.metrics.writable_bytes.lock();
    status.tasks = frontend.metrics.tasks.check();
    if frontend
        .service
        .caller()
        .require_global(Right::Admin)
        .is_err()
    {
        // Hide the tasks' errors from non-administrators, because they may name files and keys.
        status
            .tasks
            .iter_mut()
            .for_each(|task| task.last_error = None);
    }
    Ok(json(StatusCode::OK, &status))
}

/// `GET /v1/admin/stats`.
pub(crate) async fn stats(frontend: &RequestHandler, query: Option<&str>) -> Result<Reply> {
    Params::parse(query, &[])?;
    let stats = frontend.stats().await?;
    Ok(json(StatusCode::OK, &stats))
}
