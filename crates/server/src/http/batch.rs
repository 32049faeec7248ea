//! Batches and multi-gets over HTTP.

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::{DOCUMENT_TYPE, KeyRef, MgetBody, push_typed_entry};
use firn_api::text::{self, Enc};
use firn_service::error::{Error, Result};
use firn_service::request::batch::{BatchWritten, KvBatch, Op};
use firn_service::request::kv::Content;
use firn_service::{Core, durability_name};
use http::StatusCode;
use http::request::Parts;

use crate::http::batch_body::parse_ops;
use crate::http::body::Upload;
use crate::http::items::Form;
use crate::http::query::Params;
use crate::http::request::Request;
use crate::http::subject::Keys;
use crate::http::transaction::contender_of;
use crate::http::write_headers::{
    ATTEMPT_PARAMETER, KEY_PARAMETER, key_or_first_attempt, refuse_conditions,
};
use crate::http::{Reply, RequestHandler, add_consistency, json_bytes, written};

/// Room for the names and the punctuation of a reply, or of an entry in it.
const TYPICAL_FRAME_BYTES: usize = 64;
/// Room for a version in a list.
const TYPICAL_VERSION_BYTES: usize = 16;

/// `POST /v1/batch`.
pub(crate) async fn batch(
    frontend: &RequestHandler,
    ns: &str,
    parts: &Parts,
    body: &mut Upload,
    running: &Request,
) -> Result<Reply> {
    let allowed_params = [
        "durability",
        "wait",
        "waited",
        KEY_PARAMETER,
        ATTEMPT_PARAMETER,
    ];
    let params = Params::parse(parts.uri.query(), &allowed_params)?;
    let durability = params.durability(&frontend.service)?;
    refuse_conditions(&parts.headers)?;
    let key = key_or_first_attempt(&parts.headers, &params)?;
    let (ops, _reservation) = frontend.parse_body(body, Form::Batch, parse_ops).await?;
    running.set_subject(ns, Keys::listed(ops.first().map(Op::first_key), ops.len()));
    if let Some(wait) = params.wait()? {
        running.set_wait(Some(wait));
        let done = frontend
            .service
            .apply_when_free(ns, ops, durability, key, wait);
        return reply_to(frontend, done.await?).await;
    }
    let precedence = frontend.core.precedence();
    let commit = match contender_of(&parts.headers) {
        Some(contender) => Some(
            precedence
                .admit(frontend.service.caller(), contender, ns, &ops)
                .await,
        ),
        None => None,
    };
    let done = frontend
        .service
        .apply(KvBatch::new(ns, ops), durability, key)
        .await;
    if let Some(commit) = commit {
        precedence.settle(commit, done.as_ref().err());
    }
    reply_to(frontend, done?).await
}

async fn reply_to(frontend: &RequestHandler, done: BatchWritten) -> Result<Reply> {
    let last = done.versions.iter().flatten().max().copied();
    let durability = done.durability;
    let bytes = done
        .results
        .iter()
        .flatten()
        .map(|(_, found)| found.value.len())
        .sum();
    let render = move |_: &Core| Ok(render_batch(&done));
    let out = frontend
        .service
        .inline_or_blocking(bytes, render)
        .await
        .map_err(Error::after_commit)?;
    Ok(written(
        json_bytes(StatusCode::OK, out),
        last.unwrap_or_default(),
        durability,
    ))
}

pub(super) fn render_batch(done: &BatchWritten) -> Vec<u8> {
    let found = done.results.iter().flatten();
    let entry_bytes = found.map(|(key, found)| TYPICAL_FRAME_BYTES + key.len() + found.value.len());
    let list_bytes = done.versions.len() * TYPICAL_VERSION_BYTES + entry_bytes.sum::<usize>();
    let mut out = Vec::with_capacity(TYPICAL_FRAME_BYTES + list_bytes);
    out.extend_from_slice(b"{\"versions\":");
    push_list(&mut out, &done.versions, |out, version| {
        text::push_number(out, *version)
    });
    out.extend_from_slice(b",\"durability\":");
    text::push_json_string(&mut out, durability_name(done.durability));
    if let Some(waited_ms) = done.waited_ms {
        out.extend_from_slice(b",\"waited_ms\":");
        text::push_number(&mut out, waited_ms);
    }
    if !done.results.is_empty() {
        out.extend_from_slice(b",\"results\":");
        push_list(&mut out, &done.results, |out, (key, found)| {
            let kind = found.is_document.then_some(DOCUMENT_TYPE);
            // This encoding accepts any bytes.
            let _ = push_typed_entry(
                out,
                key,
                Some(&found.value),
                kind,
                found.version,
                found.expires_at_ms,
                Enc::Auto,
            );
        });
    }
    out.push(b'}');
    out
}

fn push_list<T>(out: &mut Vec<u8>, items: &[Option<T>], push: fn(&mut Vec<u8>, &T)) {
    out.push(b'[');
    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        match item {
            Some(item) => push(out, item),
            None => out.extend_from_slice(b"null"),
        }
    }
    out.push(b']');
}

/// `POST /v1/mget`.
pub(crate) async fn mget(
    frontend: &RequestHandler,
    ns: &str,
    query: Option<&str>,
    body: &mut Upload,
    running: &Request,
) -> Result<Reply> {
    let params = Params::parse(query, &["consistency", "enc", "at"])?;
    let consistency = params.consistency()?;
    let enc = params.enc()?;
    let decode = |_: &Core, body: MgetBody| -> Result<Vec<Bytes>> {
        let keys = body.keys.into_iter().enumerate();
        keys.map(|(index, key)| match key {
            KeyRef::Text(text) => Ok(text.into()),
            KeyRef::Bytes { b64 } => text::base64_decode(&b64).map(Bytes::from).map_err(|e| {
                Error::new(Code::InvalidEncoding, format!("keys[{index}].b64 is {e}"))
            }),
        })
        .collect()
    };
    let (keys, _reservation) = frontend.json_body(body, decode).await?;
    running.set_subject(
        ns,
        Keys::listed(keys.first().map(|key| &key[..]), keys.len()),
    );
    let found = match params.text("at")? {
        None => frontend.service.multi_get(ns, &keys, consistency).await?,
        Some(id) => frontend.service.multi_get_at(ns, &keys, id).await?,
    };
    let entries: Vec<_> = keys.into_iter().zip(found).collect();
    let bytes = |(key, entry): &(Bytes, Option<Content>)| {
        key.len() + entry.as_ref().map_or(0, |found| found.entry.value.len())
    };
    let bytes = entries.iter().map(bytes).sum();
    let render = move |_: &Core| render(&entries, enc);
    let out = frontend.service.inline_or_blocking(bytes, render).await?;
    let mut reply = json_bytes(StatusCode::OK, out);
    add_consistency(&mut reply, consistency);
    Ok(reply)
}

fn render(entries: &[(Bytes, Option<Content>)], enc: Enc) -> Result<Vec<u8>> {
    let mut out = b"{\"entries\":[".to_vec();
    for (index, (key, entry)) in entries.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        let Some(Content { entry, is_document }) = entry else {
            out.extend_from_slice(b"null");
            continue;
        };
        let value = Some(&*entry.value);
        let version = entry.version.0;
        let kind = is_document.then_some(DOCUMENT_TYPE);
        push_typed_entry(
            &mut out,
            key,
            value,
            kind,
            version,
            entry.expires_at_ms,
            enc,
        )
        .map_err(|_| {
            Error::new(Code::NotUtf8, "not valid UTF-8, which enc=utf8 requires").at(index)
        })?;
    }
    out.extend_from_slice(b"]}");
    Ok(out)
}
