//! Groups over HTTP: a list of operations, and their outcomes as a JSON array or as a stream of lines.

use bytes::Bytes;
use firn_api::http::{DOCUMENT_TYPE, KV_DURABILITY, NDJSON, push_typed_entry};
use firn_api::text::{self, Enc};
use firn_service::error::Result;
use firn_service::request::group::{
    Answer, Call, CallGroup, GroupId, MAX_CALLS, Outcome, check_call_count,
};
use firn_service::{Core, durability_name};
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use http::request::Parts;

use crate::http::batch_body::for_each_op;
use crate::http::body::{ReplyBody, Upload};
use crate::http::group_reply::{GroupReply, Pieces, Position};
use crate::http::items::Form;
use crate::http::query::Params;
use crate::http::request::Request;
use crate::http::write_headers::refuse_headers_of_one_write;
use crate::http::{Reply, RequestHandler, kv, problem};

/// The header of a reply that invites the client to give its groups IDs.
const KV_GROUP_IDS: &str = "kv-group-ids";
/// Room for the line of a write.
const TYPICAL_LINE_BYTES: usize = 40;

/// `POST /v1/group`.
pub(super) async fn group(
    frontend: &RequestHandler,
    ns: &str,
    parts: &Parts,
    body: &mut Upload,
    running: &Request,
) -> Result<Reply> {
    let service = &frontend.service;
    let params = Params::parse(
        parts.uri.query(),
        &["durability", "consistency", "group_id"],
    )?;
    let durability = params.durability(service)?;
    let consistency = params.consistency()?;
    refuse_headers_of_one_write(&parts.headers)?;
    let (calls, reservation) = frontend.parse_body(body, Form::Batch, parse_calls).await?;
    let id = params.bytes("group_id").map(GroupId::parse).transpose()?;
    let group = CallGroup {
        id,
        namespace: ns.to_owned(),
        calls,
        durability,
        consistency,
    };
    let path = parts.uri.path().to_owned();
    let is_stream = kv::accepts(parts, NDJSON);
    let render = move |outcomes: &[Outcome], position| {
        if is_stream {
            render_lines(outcomes, &path).into()
        } else {
            render_array(outcomes, position, &path).into()
        }
    };
    let reply = GroupReply::new(frontend, running, group, render);
    let body = match reply.start(reservation).await {
        Pieces::Whole(bytes) => ReplyBody::reserved(bytes),
        Pieces::Stream(pieces) => ReplyBody::chunks(Box::new(pieces)),
    };
    let mut reply = Reply::new(body);
    let durability = durability_name(service.store().effective_durability(durability));
    let headers = reply.headers_mut();
    let content_type = if is_stream {
        NDJSON
    } else {
        "application/json"
    };
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(KV_DURABILITY, HeaderValue::from_static(durability));
    if service.welcomes_group_ids() {
        headers.insert(KV_GROUP_IDS, HeaderValue::from_static("welcome"));
    }
    // nginx would hold the first lines back until the last.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(reply)
}

fn parse_calls(core: &Core, json: &Bytes) -> Result<Vec<Result<Call>>> {
    let mut calls = Vec::new();
    let count = for_each_op(json, &mut |members| {
        if calls.len() < MAX_CALLS {
            let call = members.take_call(core, json);
            calls.push(call.map_err(|error| error.at(0)));
        }
    })?;
    check_call_count(count)?;
    Ok(calls)
}

fn render_lines(outcomes: &[Outcome], path: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(outcomes.len() * TYPICAL_LINE_BYTES);
    for outcome in outcomes {
        push_outcome(&mut out, outcome, path);
        out.push(b'\n');
    }
    out
}

fn render_array(outcomes: &[Outcome], position: Position, path: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(outcomes.len() * TYPICAL_LINE_BYTES);
    let mut separator = if position.is_first { b'[' } else { b',' };
    for outcome in outcomes {
        out.push(separator);
        push_outcome(&mut out, outcome, path);
        separator = b',';
    }
    if position.is_last {
        out.push(b']');
    }
    out
}

fn push_outcome(out: &mut Vec<u8>, outcome: &Outcome, path: &str) {
    out.extend_from_slice(b"{\"index\":");
    text::push_number(out, outcome.index as u64);
    match &outcome.result {
        Ok(answer) => push_answer(out, answer),
        Err(error) => {
            out.extend_from_slice(b",\"error\":");
            // Serializing a plain struct cannot fail.
            let _ = serde_json::to_writer(&mut *out, &problem::body_of(error, path));
        }
    }
    out.push(b'}');
}

fn push_answer(out: &mut Vec<u8>, answer: &Answer) {
    if let Some(version) = answer.version {
        out.extend_from_slice(b",\"version\":");
        text::push_number(out, version);
    }
    if let Some((key, found)) = &answer.found {
        out.extend_from_slice(b",\"entry\":");
        let entry = &found.entry;
        // This encoding accepts any bytes.
        let _ = push_typed_entry(
            out,
            key,
            Some(&entry.value),
            found.is_document.then_some(DOCUMENT_TYPE),
            entry.version.0,
            entry.expires_at_ms,
            Enc::Auto,
        );
    }
}
