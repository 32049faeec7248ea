//! The changefeed over HTTP, as JSON lines or server-sent events.
//!
//! A separate task ([`stream_watch`]) sends chunks to the reply body. It ends when the client disconnects, the
//! server stops or the feed fails. Besides changes, it sends:
//!
//! | | NDJSON | SSE |
//! |---|---|---|
//! | at the start, and each `heartbeat` without changes | `{"progress":12}` | a comment and `id: 12` without data: sets `Last-Event-ID`, fires no event |
//! | shards are down, or are back | the same, with any `unreachable_shards` | `event: progress`, that data |
//! | with `Prefer: time`, each `heartbeat` | the same, with `time_ms` | `event: progress`, that data |
//! | the server stops | `{"end":true,"progress":12}` | `event: end`, the same data |
//! | the feed failed | `{"error":{..problem..}}` | `event: failed`, the same data |
//!
//! A stream that ends in any other way was interrupted. In every case, a client resumes after the last version that it
//! received, using `from` or `Last-Event-ID`. In a sharded store, every line has a `token` for that, which is also
//! the ID of its event.

use std::borrow::Cow;
use std::collections::VecDeque;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::{NDJSON, PREFER_TIME, PREFERENCE_APPLIED, SSE};
use firn_api::text::{self, Enc};
use firn_common::tasks;
use firn_engine::Change;
use firn_service::DEFAULT_NAMESPACE;
use firn_service::error::{Error, Result};
use firn_service::request::watch::{
    ChangeRef, Heartbeat, Progress, Reservation, Reservations, Sink, StreamEncoder, WatchClient,
    WatchQuery,
};
use firn_service::shard::watch::stream_watch;
use http::HeaderValue;
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use http::request::Parts;
use tokio::sync::mpsc;

use crate::http::body::ReplyBody;
use crate::http::query::Params;
use crate::http::{Reply, RequestHandler, kv, problem};
use firn_service::reserved_bytes::ReservedBytes;

/// Sets the browser's reconnection delay, in milliseconds.
const SSE_BEGIN: &[u8] = b"retry: 1000\n";

/// Text values above this size are escaped in pieces of this size, as the client reads them. Escaping can multiply the
/// size by six.
const PIECE_BYTES: usize = 32 << 10;

/// `GET`: watches the namespace named in the path or the query, or all namespaces.
pub(crate) async fn get(
    frontend: &RequestHandler,
    ns: Option<Cow<'_, str>>,
    parts: &Parts,
) -> Result<Reply> {
    let allowed_params = [
        "ns",
        "all_ns",
        "start",
        "end",
        "include_end",
        "prefix",
        "from",
        "token",
        "keys_only",
        "heartbeat",
        "enc",
        "key_enc",
    ];
    let params = Params::parse(parts.uri.query(), &allowed_params)?;
    let all = params.flag("all_ns")?;
    let namespace = match (ns.as_deref(), params.text("ns")?) {
        (Some(_), Some(_)) => return Err(Error::invalid("the namespace is given twice")),
        (Some(name), None) | (None, Some(name)) if !all => Some(name.to_owned()),
        (None, None) if !all => Some(DEFAULT_NAMESPACE.to_owned()),
        (None, None) => None,
        _ => return Err(Error::invalid("all_ns and a namespace exclude each other")),
    };
    let range = params.range()?;
    if range.is_empty() {
        return Err(Error::invalid(
            "the start of the range is not before its end",
        ));
    }
    let heartbeat = Heartbeat::every(params.parsed("heartbeat", firn_api::duration::parse)?)?;
    let sse = kv::accepts(parts, SSE);
    let wants_time = kv::prefers(parts, PREFER_TIME);
    let client = WatchClient::default();
    let renderer = Renderer {
        long_values: VecDeque::new(),
        client: client.clone(),
        out: if sse { SSE_BEGIN.to_vec() } else { Vec::new() },
        reservations: Reservations::default(),
        sse,
        wants_time,
        is_within_batch: false,
        had_unreachable_shards: false,
        enc: params.enc()?,
        keys_only: params.flag("keys_only")?,
        path: parts.uri.path().into(),
    };
    let (from, token) = start_of(parts, &params)?;
    let query = WatchQuery {
        namespace,
        range,
        from,
    };
    let feed = frontend.service.open_watch(query, token, renderer).await?;
    let (chunks, received) = mpsc::channel(1);
    tasks::spawn(stream_watch(frontend.core.clone(), feed, heartbeat, chunks));
    let mut reply = Reply::new(ReplyBody::task(received));
    reply.extensions_mut().insert(client);
    let kind = HeaderValue::from_static(if sse { SSE } else { NDJSON });
    let headers = reply.headers_mut();
    headers.insert(CONTENT_TYPE, kind);
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if wants_time {
        headers.insert(PREFERENCE_APPLIED, HeaderValue::from_static(PREFER_TIME));
    }
    // Otherwise nginx buffers several kilobytes before it forwards any line.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(reply)
}

/// The first version, or the token to resume from.
fn start_of<'a>(
    parts: &'a Parts,
    params: &'a Params<'_>,
) -> Result<(Option<u64>, Option<&'a str>)> {
    // A browser reconnects with the original URL and sends its position in `Last-Event-ID`.
    if let Some(value) = parts.headers.get("last-event-id") {
        let id = value.to_str().unwrap_or_default();
        return match id.parse::<u64>() {
            Ok(last) => Ok((Some(last.saturating_add(1)), None)),
            Err(_) if id.starts_with('A') => Ok((None, Some(id))),
            Err(_) => Err(Error::invalid(
                "Last-Event-ID must be a changefeed version, which is a non-negative integer, or a watch token",
            )),
        };
    }
    match (params.number("from")?, params.text("token")?) {
        (Some(_), Some(_)) => Err(Error::invalid("from and token exclude each other")),
        start => Ok(start),
    }
}

/// A text value that is not escaped yet.
struct LongValue {
    /// Rendered output that must be sent before the next piece of this value.
    before: Vec<u8>,
    text: String,
    sent_bytes: usize,
}

impl LongValue {
    fn next_piece(&mut self) -> Vec<u8> {
        let end = self.text.floor_char_boundary(self.sent_bytes + PIECE_BYTES);
        let mut quoted = Vec::new();
        text::push_json_string(&mut quoted, &self.text[self.sent_bytes..end]);
        self.sent_bytes = end;
        let mut piece = std::mem::take(&mut self.before);
        piece.extend_from_slice(&quoted[1..quoted.len() - 1]);
        piece
    }
}

/// Renders changes as JSON lines or server-sent events. The pending output is everything in `long_values`, followed by
/// `out`.
struct Renderer {
    long_values: VecDeque<LongValue>,
    out: Vec<u8>,
    reservations: Reservations,
    client: WatchClient,
    sse: bool,
    wants_time: bool,
    /// Whether the last change said that more changes of the same batch follow.
    is_within_batch: bool,
    /// Whether the last progress report listed unreachable shards.
    had_unreachable_shards: bool,
    enc: Enc,
    keys_only: bool,
    path: Box<str>,
}

impl Renderer {
    fn push(&mut self, text: &str) {
        self.out.extend_from_slice(text.as_bytes());
    }

    fn number(&mut self, name: &str, number: u64) {
        self.push(name);
        text::push_number(&mut self.out, number);
    }

    /// Writes the ID of a server-sent event.
    fn id(&mut self, version: u64, token: Option<&str>) {
        self.push("id: ");
        match token {
            Some(token) => self.push(token),
            None => text::push_number(&mut self.out, version),
        }
    }

    fn text(&mut self, name: &str, value: Option<&str>) {
        if let Some(value) = value {
            self.push(name);
            text::push_json_string(&mut self.out, value);
        }
    }

    /// Writes the members of a progress report, and ends its object.
    fn members_of(&mut self, progress: Progress<'_>) {
        self.number("\"progress\":", progress.version);
        self.text(",\"token\":", progress.token);
        if let Some(time_ms) = progress.time_ms.filter(|_| !self.is_within_batch) {
            self.number(",\"time_ms\":", time_ms);
        }
        if !progress.unreachable.is_empty() {
            self.push(",\"unreachable_shards\":");
            self.push(&serde_json::json!(progress.unreachable).to_string());
        }
        self.push(if self.sse { "}\n\n" } else { "}\n" });
    }

    fn member(&mut self, name: &str, bytes: &[u8]) -> std::result::Result<(), text::NotUtf8> {
        self.push(",");
        text::push_member(&mut self.out, name, bytes, self.enc)
    }

    fn value(&mut self, value: &[u8]) -> std::result::Result<(), text::NotUtf8> {
        if value.len() > PIECE_BYTES
            && self.enc != Enc::Base64
            && let Ok(text) = std::str::from_utf8(value)
        {
            self.push(",\"value\":\"");
            self.long_values.push_back(LongValue {
                before: std::mem::take(&mut self.out),
                text: text.to_owned(),
                sent_bytes: 0,
            });
            self.push("\"");
            return Ok(());
        }
        self.member("value", value)
    }

    fn render(&mut self, change: &ChangeRef<'_>) -> std::result::Result<(), text::NotUtf8> {
        if self.sse {
            self.id(change.version, change.origin.map(|origin| origin.token));
            self.push("\ndata: ");
        }
        let op = match change.change {
            Change::Put { .. } => "{\"op\":\"put\",\"version\":",
            Change::Delete { .. } => "{\"op\":\"delete\",\"version\":",
            Change::DeleteRange { .. } => "{\"op\":\"delete_range\",\"version\":",
            Change::DropNamespace => "{\"op\":\"drop_namespace\",\"version\":",
        };
        self.number(op, change.version);
        self.number(",\"commit\":", change.commit);
        if change.more {
            self.push(",\"more\":true");
        }
        self.push(",\"ns\":");
        text::push_json_string(&mut self.out, change.namespace);
        match change.change {
            Change::Put {
                key,
                value,
                expires_at_ms,
            } => {
                self.member("key", key)?;
                if let Some(kind) = change.kind {
                    self.push(",\"type\":");
                    text::push_json_string(&mut self.out, kind);
                }
                // A string always has a value. Among the other types only a document has one, which is never empty.
                if !self.keys_only && (change.kind.is_none() || !value.is_empty()) {
                    self.value(value)?;
                }
                if let Some(ms) = expires_at_ms {
                    self.number(",\"expires_at_ms\":", ms);
                }
            }
            Change::Delete { key } => self.member("key", key)?,
            Change::DeleteRange { start, end } => {
                self.member("start", start)?;
                self.member("to", end)?;
            }
            Change::DropNamespace => {}
        }
        if let Some(origin) = change.origin {
            self.number(",\"shard\":", origin.shard.into());
            self.text(",\"txn\":", origin.txn);
            self.text(",\"token\":", Some(origin.token));
        }
        self.push(if self.sse { "}\n\n" } else { "}\n" });
        Ok(())
    }
}

impl Sink for Renderer {
    fn wants_values(&self) -> bool {
        !self.keys_only
    }

    fn wants_tokens(&self) -> bool {
        true
    }

    fn hold(&mut self, reservation: &Reservation) {
        self.reservations.add(reservation);
    }

    fn client(&self) -> WatchClient {
        self.client.clone()
    }

    fn change(&mut self, change: ChangeRef<'_>) -> Result<()> {
        self.is_within_batch = change.more;
        let before = self.out.len();
        if self.render(&change).is_err() {
            self.out.truncate(before);
            let detail = format!(
                "the key or the value of version {} is not valid UTF-8, which enc=utf8 requires",
                change.version
            );
            return Err(Error::new(Code::NotUtf8, detail));
        }
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        let bytes_of = |value: &LongValue| value.before.len() + value.text.len();
        self.long_values.iter().map(bytes_of).sum::<usize>() + self.out.len()
    }
}

impl StreamEncoder for Renderer {
    type Chunk = Bytes;

    fn wants_time(&self) -> bool {
        self.wants_time
    }

    fn progress(&mut self, progress: Progress<'_>) {
        let has_unreachable = !progress.unreachable.is_empty();
        let had_unreachable = std::mem::replace(&mut self.had_unreachable_shards, has_unreachable);
        if self.sse && (has_unreachable || had_unreachable || progress.time_ms.is_some()) {
            self.push("event: progress\n");
            self.id(progress.version, progress.token);
            self.push("\ndata: {");
            self.members_of(progress);
        } else if self.sse {
            self.push(": progress\n");
            self.id(progress.version, progress.token);
            self.push("\n\n");
        } else {
            self.push("{");
            self.members_of(progress);
        }
    }

    fn end(&mut self, progress: Progress<'_>) {
        if self.sse {
            self.push("event: end\n");
            self.id(progress.version, progress.token);
            self.push("\ndata: ");
        }
        self.push("{\"end\":true,");
        self.members_of(progress);
    }

    fn failed(&mut self, error: Error) {
        if self.sse {
            self.push("event: failed\ndata: ");
        }
        let line = serde_json::json!({ "error": problem::body_of(&error, &self.path) });
        self.push(&line.to_string());
        self.push(if self.sse { "\n\n" } else { "\n" });
    }

    fn take(&mut self) -> Option<Bytes> {
        if let Some(value) = self.long_values.front_mut() {
            let piece = value.next_piece();
            if value.sent_bytes == value.text.len() {
                self.long_values.pop_front();
            }
            return Some(piece.into());
        }
        let chunk = std::mem::take(&mut self.out);
        let reservations =
            Some(std::mem::take(&mut self.reservations)).filter(|held| !held.is_empty());
        (!chunk.is_empty()).then(|| ReservedBytes::wrap(chunk.into(), reservations))
    }
}
