//! Batches and multi-gets over HTTP.

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::{
    BatchBody, BatchOp, BatchReply, KV_CONSISTENCY, KeyRef, MgetBody, Ttl, bytes_member,
};
use firn_api::text::Enc;
use firn_api::{duration, text};
use firn_engine::Entry;
use firn_service::error::{Error, Result};
use firn_service::expiry::checked_expiry;
use firn_service::range::Range;
use firn_service::request::batch::{Action, Op};
use firn_service::request::kv::Condition;
use firn_service::{Core, durability_name};
use http::{HeaderValue, StatusCode};
use std::time::Duration;

use crate::http::body::Upload;
use crate::http::query::Params;
use crate::http::{Reply, RequestHandler, json, json_bytes};

/// `POST /v1/batch`.
pub(crate) async fn batch(
    frontend: &RequestHandler,
    ns: &str,
    query: Option<&str>,
    body: &mut Upload,
) -> Result<Reply> {
    let params = Params::parse(query, &["durability"])?;
    let durability = params.durability(&frontend.service)?;
    let translate_all = |service: &Core, body: BatchBody| -> Result<Vec<Op>> {
        let ops = body.ops.into_iter().enumerate();
        ops.map(|(index, op)| translate(service, op).map_err(|e| e.at(index)))
            .collect()
    };
    let (ops, _reservation) = frontend.json_body(body, translate_all).await?;
    let done = frontend.service.batch(ns, ops, durability).await?;
    let last = done
        .versions
        .iter()
        .flatten()
        .max()
        .copied()
        .unwrap_or_default();
    let name = durability_name(done.durability).into();
    let reply = json(
        StatusCode::OK,
        &BatchReply {
            versions: done.versions,
            durability: name,
        },
    );
    Ok(crate::http::written(reply, last, done.durability))
}

fn translate(service: &Core, op: BatchOp) -> Result<Op> {
    let bytes = |name: &str, plain: &Option<String>, b64: &Option<String>| {
        bytes_member(name, plain.as_deref(), b64.as_deref())
            .map_err(|e| Error::new(Code::InvalidEncoding, e))
    };
    let key = bytes("key", &op.key, &op.key_b64)?;
    let value = bytes("value", &op.value, &op.value_b64)?;
    let start = bytes("start", &op.start, &op.start_b64)?;
    let end = bytes("end", &op.end, &op.end_b64)?;
    let prefix = bytes("prefix", &op.prefix, &op.prefix_b64)?;
    let expires = match (&op.ttl, op.expires_at_ms) {
        (Some(_), Some(_)) => {
            return Err(Error::invalid("ttl and expires_at_ms exclude each other"));
        }
        (Some(Ttl::Seconds(seconds)), None) => {
            Some(service.store().expiry_of(Duration::from_secs(*seconds))?)
        }
        (Some(Ttl::Text(ttl)), None) => {
            let ttl = duration::parse(ttl).map_err(|e| Error::invalid(format!("ttl: {e}")))?;
            Some(service.store().expiry_of(ttl)?)
        }
        (None, Some(ms)) => Some(checked_expiry(ms)?),
        (None, None) => None,
    };
    let condition = match (op.if_absent, op.if_exists, op.if_version) {
        (false, false, None) => None,
        (true, false, None) => Some(Condition::Absent),
        (false, true, None) => Some(Condition::Exists),
        (false, false, Some(version)) => Some(Condition::Version(version)),
        _ => {
            return Err(Error::invalid(
                "if_absent, if_exists and if_version exclude each other",
            ));
        }
    };
    let check_field = |name: &str, given: bool, allowed: bool| {
        if given && !allowed {
            return Err(Error::invalid(format!("{} takes no {name}", op.op)));
        }
        Ok(())
    };
    let is_put = op.op == "put";
    let is_range_delete = op.op == "delete_range";
    let keyed = matches!(op.op.as_str(), "put" | "delete" | "check");
    if !keyed && !is_range_delete {
        let detail = format!(
            "op {:?} is not one of put, delete, delete_range, check",
            op.op
        );
        return Err(Error::invalid(detail));
    }
    check_field("value", value.is_some(), is_put)?;
    check_field("expiry", expires.is_some(), is_put)?;
    check_field("key", key.is_some(), keyed)?;
    check_field("condition", condition.is_some(), keyed)?;
    check_field(
        "start, end or prefix",
        start.is_some() || end.is_some() || prefix.is_some(),
        is_range_delete,
    )?;
    let missing = |name: &str| Error::invalid(format!("{} needs {name}", op.op));
    let action = match op.op.as_str() {
        "put" => Action::Put {
            value: value.ok_or_else(|| missing("value or value_b64"))?.into(),
            expiry: expires,
        },
        "delete" => Action::Delete,
        "delete_range" => {
            if start.is_none() && end.is_none() && prefix.is_none() {
                return Err(missing("start, end or prefix"));
            }
            let range = Range::new(start, end, prefix);
            if range.is_empty() {
                return Err(Error::invalid(
                    "the start of the range is not before its end",
                ));
            }
            Action::DeleteRange(range)
        }
        _ => {
            condition.ok_or_else(|| missing("if_absent, if_exists or if_version"))?;
            Action::Check
        }
    };
    let key = match key {
        Some(key) => Bytes::from(key),
        None if is_range_delete => Bytes::new(),
        None => return Err(missing("key or key_b64")),
    };
    Ok(Op {
        namespace: op.ns,
        key,
        action,
        condition,
    })
}

/// `POST /v1/mget`.
pub(crate) async fn mget(
    frontend: &RequestHandler,
    ns: &str,
    query: Option<&str>,
    body: &mut Upload,
) -> Result<Reply> {
    let params = Params::parse(query, &["consistency", "enc"])?;
    let consistency = params.consistency()?;
    let enc = params.enc()?;
    let decode = |_: &Core, body: MgetBody| -> Result<Vec<Vec<u8>>> {
        let keys = body.keys.into_iter().enumerate();
        keys.map(|(index, key)| match key {
            KeyRef::Text(text) => Ok(text.into_bytes()),
            KeyRef::Bytes { b64 } => text::base64_decode(&b64).map_err(|e| {
                Error::new(Code::InvalidEncoding, format!("keys[{index}].b64 is {e}"))
            }),
        })
        .collect()
    };
    let (keys, _reservation) = frontend.json_body(body, decode).await?;
    let entries = frontend.service.multi_get(ns, keys, consistency).await?;
    let bytes = |(key, entry): &(Vec<u8>, Option<Entry>)| {
        key.len() + entry.as_ref().map_or(0, |entry| entry.value.len())
    };
    let bytes = entries.iter().map(bytes).sum();
    let render = move |_: &Core| render(&entries, enc);
    let out = frontend.service.inline_or_blocking(bytes, render).await?;
    let mut reply = json_bytes(StatusCode::OK, out);
    reply
        .headers_mut()
        .insert(KV_CONSISTENCY, HeaderValue::from_static(consistency.name()));
    Ok(reply)
}

fn render(entries: &[(Vec<u8>, Option<Entry>)], enc: Enc) -> Result<Vec<u8>> {
    let mut out = b"{\"entries\":[".to_vec();
    for (index, (key, entry)) in entries.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        let Some(entry) = entry else {
            out.extend_from_slice(b"null");
            continue;
        };
        let value = Some(&*entry.value);
        let version = entry.version.0;
        firn_api::http::push_entry(&mut out, key, value, version, entry.expires_at_ms, enc)
            .map_err(|_| {
                Error::new(Code::NotUtf8, "not valid UTF-8, which enc=utf8 requires").at(index)
            })?;
    }
    out.extend_from_slice(b"]}");
    Ok(out)
}
