//! Namespaces and administration over HTTP.

use firn_api::code::Code;
use firn_api::history::HistoryReply;
use firn_api::http::{CheckpointBody, CheckpointReply, NamespacesReply, Object};
use firn_service::DEFAULT_NAMESPACE;
use firn_service::error::{Error, Result};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, StatusCode};

use crate::http::body::{ReplyBody, Upload, receive};
use crate::http::query::Params;
use crate::http::{Guest, Reply, empty, json};

/// `GET /v1/ns`.
pub(crate) async fn namespaces(door: &Guest, query: Option<&str>) -> Result<Reply> {
    Params::parse(query, &[])?;
    let namespaces = door.service.namespaces().await?;
    Ok(json(StatusCode::OK, &NamespacesReply { namespaces }))
}

/// `GET`, `PUT` and `DELETE /v1/ns/{ns}`.
pub(crate) async fn namespace(
    door: &Guest,
    name: &str,
    method: &Method,
    query: Option<&str>,
) -> Result<Reply> {
    Params::parse(query, &[])?;
    match *method {
        Method::PUT => {
            let created = door.service.create_namespace(name).await?;
            Ok(empty(if created {
                StatusCode::CREATED
            } else {
                StatusCode::NO_CONTENT
            }))
        }
        Method::DELETE => {
            door.service.drop_namespace(name).await?;
            Ok(empty(StatusCode::NO_CONTENT))
        }
        _ => Ok(json(
            StatusCode::OK,
            &door.service.namespace_info(name).await?,
        )),
    }
}

/// `POST /v1/admin/flush`.
pub(crate) async fn flush(door: &Guest, query: Option<&str>) -> Result<Reply> {
    Params::parse(query, &[])?;
    door.service.flush().await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// `POST /v1/admin/compact`.
pub(crate) async fn compact(door: &Guest, query: Option<&str>) -> Result<Reply> {
    let params = Params::parse(query, &["ns", "start", "end", "prefix", "key_enc"])?;
    let range = params.range()?;
    if range.is_empty() {
        return Err(Error::invalid(
            "the start of the range is not before its end",
        ));
    }
    door.service
        .compact(params.text("ns")?.unwrap_or(DEFAULT_NAMESPACE), range)
        .await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// `POST /v1/admin/checkpoint`. With an empty body, the server picks the name.
pub(crate) async fn checkpoint(
    door: &Guest,
    query: Option<&str>,
    body: &mut Upload,
) -> Result<Reply> {
    Params::parse(query, &[])?;
    let (code, limit) = (Code::BodyTooLarge, 64 << 10);
    let name = "the body of a checkpoint";
    let received = receive(&door.service, body, door.body_timeout, code, name, limit).await?;
    let body = match &*received.bytes {
        b"" => CheckpointBody::default(),
        bytes => {
            let parsed = serde_json::from_slice::<Object<CheckpointBody>>(bytes);
            parsed
                .map_err(|e| Error::new(Code::InvalidJson, e.to_string()))?
                .0
        }
    };
    let path = door.service.checkpoint(body.name).await?;
    Ok(json(StatusCode::CREATED, &CheckpointReply { path }))
}

/// `POST /v1/admin/copies`.
pub(crate) async fn copy(door: &Guest, query: Option<&str>) -> Result<Reply> {
    Params::parse(query, &[])?;
    Ok(json(StatusCode::CREATED, &door.service.copy().await?))
}

/// `GET /v1/admin/copies/{copy}/{file}`, and `DELETE` without a file.
pub(crate) async fn copied(
    door: &Guest,
    name: &str,
    file: Option<&str>,
    query: Option<&str>,
) -> Result<Reply> {
    let params = Params::parse(query, &["offset", "bytes"])?;
    let Some(file) = file else {
        door.service.forget_copy(name).await?;
        return Ok(empty(StatusCode::NO_CONTENT));
    };
    let part = (
        params.number("offset")?.unwrap_or_default(),
        params.number("bytes")?.unwrap_or_default(),
    );
    let bytes = door.service.copied(name, file, part).await?;
    let mut reply = Reply::new(ReplyBody::full(bytes));
    let kind = HeaderValue::from_static("application/octet-stream");
    reply.headers_mut().insert(CONTENT_TYPE, kind);
    Ok(reply)
}

/// `POST /v1/admin/verify`.
pub(crate) async fn verify(door: &Guest, query: Option<&str>) -> Result<Reply> {
    Params::parse(query, &[])?;
    Ok(json(StatusCode::OK, &door.service.verify().await?))
}

/// `GET /v1/admin/history`.
pub(crate) async fn history(door: &Guest, query: Option<&str>) -> Result<Reply> {
    Params::parse(query, &[])?;
    let backups = door.metrics.backups.as_ref();
    let history = HistoryReply {
        trees: door.service.trees().await?,
        backup: backups.map(|backups| backups.status().body()),
        ..door.metrics.pulse.read()
    };
    Ok(json(StatusCode::OK, &history))
}

/// `GET /v1/admin/stats`.
pub(crate) async fn stats(door: &Guest, query: Option<&str>) -> Result<Reply> {
    Params::parse(query, &[])?;
    let stats = door.stats().await?;
    Ok(json(StatusCode::OK, &stats))
}
