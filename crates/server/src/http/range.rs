//! Ranges over HTTP: a JSON page, or a stream of lines.

use firn_api::http::{KV_CURSOR, NDJSON, PREFER_LAST_PAGE, PREFER_NO_WATCH_TOKEN};
use firn_service::error::{Error, Result};
use firn_service::request::scan::RangeQuery;
use http::header::{ACCEPT, CONTENT_TYPE, VARY};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode};

use crate::http::body::{JsonSink, ReplyBody, push_summary};
use crate::http::query::Params;
use crate::http::write_headers::{KEY_PARAMETER, idempotency_key, refuse_conditions};
use crate::http::{Reply, RequestHandler, add_consistency, empty, json, json_bytes, kv, written};

/// `POST`: takes a snapshot of a namespace.
pub(crate) async fn create_snapshot(
    frontend: &RequestHandler,
    ns: &str,
    query: Option<&str>,
) -> Result<Reply> {
    Params::parse(query, &[])?;
    let id = frontend.service.create_snapshot(ns).await?;
    Ok(json(
        StatusCode::CREATED,
        &serde_json::json!({ "snapshot": id }),
    ))
}

/// `DELETE` of a snapshot.
pub(crate) async fn release(
    frontend: &RequestHandler,
    id: &str,
    query: Option<&str>,
) -> Result<Reply> {
    Params::parse(query, &[])?;
    frontend.service.release_snapshot(id).await;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// `GET`: a page; with `Accept: application/x-ndjson` a stream that ends with a trailer line.
pub(crate) async fn get(frontend: &RequestHandler, ns: &str, parts: &Parts) -> Result<Reply> {
    let allowed_params = [
        "start",
        "end",
        "include_end",
        "prefix",
        "reverse",
        "limit",
        "max_bytes",
        "keys_only",
        "count_only",
        "snapshot",
        "at",
        "fingerprint",
        "parts",
        "cursor",
        "both_ways",
        "enc",
        "key_enc",
        "consistency",
    ];
    let params = Params::parse(parts.uri.query(), &allowed_params)?;
    let consistency = params.consistency()?;
    let enc = params.enc()?;
    let cursor = match (params.text("cursor")?, parts.headers.get(KV_CURSOR)) {
        (Some(_), Some(_)) => return Err(Error::invalid("cursor is given twice")),
        (None, Some(value)) => {
            let text = value
                .to_str()
                .map_err(|_| Error::invalid("KV-Cursor is not text"))?;
            Some(text.to_owned())
        }
        (text, None) => text.map(str::to_owned),
    };
    let query = RangeQuery {
        namespace: ns.into(),
        range: params.range()?,
        reverse: params.flag("reverse")?,
        keys_only: params.flag("keys_only")?,
        limit: params.number("limit")?,
        max_bytes: params.size("max_bytes")?,
        cursor,
        both_ways: params.flag("both_ways")?,
        consistency,
        snapshot: params.flag("snapshot")?,
        at: params.text("at")?.map(str::to_owned),
        declines_watch_token: kv::prefers(parts, PREFER_NO_WATCH_TOKEN),
        is_last_page: kv::prefers(parts, PREFER_LAST_PAGE),
        count_only: params.flag("count_only")?,
        fingerprint: params.flag("fingerprint")?,
    };
    let is_stream = kv::accepts(parts, NDJSON);
    let takes_parts = params.flag("parts")?;
    if takes_parts && (!is_stream || query.max_bytes.is_some()) {
        let detail = "parts requires `Accept: application/x-ndjson`, and excludes max_bytes";
        return Err(Error::invalid(detail));
    }
    let mut reply = if is_stream {
        let sink = if takes_parts {
            JsonSink::lines_with_parts(enc)
        } else {
            JsonSink::lines(enc)
        };
        let scan = frontend.service.stream(query, sink).await?;
        // A HEAD reply has no body, so the range is not scanned.
        let body = if parts.method == Method::HEAD {
            ReplyBody::empty()
        } else {
            ReplyBody::stream(scan, parts.uri.path())
        };
        let mut reply = Reply::new(body);
        reply
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static(NDJSON));
        reply
    } else {
        let sink = JsonSink::list(b"{\"entries\":[".to_vec(), enc);
        let mut scan = frontend.service.page(query, sink).await?;
        let mut out = std::mem::take(&mut scan.sink.out);
        out.extend_from_slice(b"],");
        push_summary(&mut out, &scan);
        out.push(b'}');
        json_bytes(StatusCode::OK, out)
    };
    add_consistency(&mut reply, consistency);
    reply.headers_mut().append(VARY, HeaderValue::from(ACCEPT));
    Ok(reply)
}

/// `DELETE`: deletes the whole range atomically.
pub(crate) async fn delete(frontend: &RequestHandler, ns: &str, parts: &Parts) -> Result<Reply> {
    let allowed_params = [
        "start",
        "end",
        "include_end",
        "prefix",
        "all",
        "durability",
        "key_enc",
        KEY_PARAMETER,
    ];
    let params = Params::parse(parts.uri.query(), &allowed_params)?;
    refuse_conditions(&parts.headers)?;
    let key = idempotency_key(&parts.headers, params.bytes(KEY_PARAMETER))?;
    let durability = params.durability(&frontend.service)?;
    let bounded = ["start", "end", "prefix"]
        .iter()
        .any(|name| params.bytes(name).is_some_and(|bound| !bound.is_empty()));
    if bounded == params.explicit_flag("all")? {
        let detail = "give start, end or prefix, or all=true to delete every key of the namespace";
        return Err(Error::invalid(detail));
    }
    let range = params.range()?;
    let done = frontend
        .service
        .delete_range(ns, range, durability, key)
        .await?;
    let version = done.versions.first().copied().flatten().unwrap_or_default();
    Ok(written(
        empty(StatusCode::NO_CONTENT),
        version,
        done.durability,
    ))
}
