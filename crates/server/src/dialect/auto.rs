//! `auto`: all five dialects on one port.
//!
//! Most routes belong to a single dialect. For a shared route, the body, the number of path segments or a parameter
//! decides:
//!
//! | Request | Dialect |
//! |---|---|
//! | `POST /batchput` | `query` if `Keys` and `Values` (or in lower case) are both arrays, else `put-read` |
//! | `POST /kv/put` | `kv-verbs` if the body has a `key` that is not null, or is a form; else `kv-json` |
//! | `POST /kv/batch-put` | `kv-json` if the body has a `value` and no `items`, else `kv-verbs` |
//! | `GET /kv/read/{key}`, `DELETE /kv/delete/{key}` | `kv-verbs`; `kv-json` if the path has no `{key}` |
//! | `GET /kv/read-range` with `start` or `end` | `kv-verbs`; `kv-json` if it has neither |
//! | any other `/kv/...` | `kv-json`; in another letter case, such as `/KV/PUT`, `kv-verbs` |
//! | `/` | `query` if there is a `key` or the method writes, else `kv-verbs` |
//!
//! `query` serves only these paths and `/range`. There is no per-connection rate limit. Errors use the format of the
//! route's dialect, and an unknown route is a 404.

use http::Method;

use crate::dialect::form::{BadEscape, Params};
use crate::dialect::{Call, DialectReply, kv_json, kv_verbs, plain, put_read, query, v1_raw};
use firn_api::lenient_json::{Json, Kind, SyntaxError, Utf8};

pub(super) async fn handle(call: &mut Call<'_>) -> DialectReply {
    let path = call.path();
    let post = call.method() == Method::POST;
    match path {
        "/health" => return kv_json::handle(call).await,
        "/batchput" if post => {
            return match Members::of(call).await {
                Err(refused) => refused,
                Ok(members) if members.has_key_and_value_arrays() => query::handle(call).await,
                Ok(_) => put_read::handle(call).await,
            };
        }
        "/put" | "/read" | "/readrange" | "/batchput" | "/delete" | "/health-check" => {
            return put_read::handle(call).await;
        }
        "/healthz" | "/metrics" => return v1_raw::handle(call).await,
        "/" => {
            let keyed = Params::parse(call.raw_query(), BadEscape::Keep).joined("key");
            let is_get_or_head = matches!(*call.method(), Method::GET | Method::HEAD);
            return if keyed.is_none() && is_get_or_head {
                kv_verbs::handle(call).await
            } else {
                query::handle(call).await
            };
        }
        _ if call.is_v1() => return v1_raw::handle(call).await,
        _ => {}
    }
    if path.eq_ignore_ascii_case("/range") || path.eq_ignore_ascii_case("/batchput") {
        return query::handle(call).await;
    }
    if path == "/kv" || path.starts_with("/kv/") {
        return match is_kv_verbs(call).await {
            Err(refused) => refused,
            Ok(true) => kv_verbs::handle(call).await,
            Ok(false) => kv_json::handle(call).await,
        };
    }
    let path_prefix = path.get(..4);
    if path_prefix.is_some_and(|head| head.eq_ignore_ascii_case("/kv/")) {
        return kv_verbs::handle(call).await;
    }
    plain::route_not_found()
}

/// Returns whether a path under `/kv` belongs to `kv-verbs`.
async fn is_kv_verbs(call: &mut Call<'_>) -> Result<bool, DialectReply> {
    let rest = call.path().strip_prefix("/kv/").unwrap_or_default();
    let rest = rest.trim_suffix('/');
    let (first, key) = rest.split_once('/').unwrap_or((rest, ""));
    let with_key = !key.is_empty();
    let reads = matches!(*call.method(), Method::GET | Method::HEAD);
    Ok(match first {
        "read" => reads && with_key,
        "delete" => call.method() == Method::DELETE && with_key,
        "read-range" if reads && !with_key => {
            let params = Params::parse(call.raw_query(), BadEscape::Keep);
            params.get("start").is_some() || params.get("end").is_some()
        }
        "put" if call.method() == Method::POST && !with_key => {
            is_form(call) || Members::of(call).await?.key
        }
        "batch-put" if call.method() == Method::POST && !with_key => {
            let members = Members::of(call).await?;
            members.items || !members.value
        }
        _ => false,
    })
}

fn is_form(call: &Call<'_>) -> bool {
    let kind = call.parts.headers.get(http::header::CONTENT_TYPE);
    let kind = kind.and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let form = "application/x-www-form-urlencoded";
    kind.get(..form.len())
        .is_some_and(|head| head.eq_ignore_ascii_case(form))
}

/// The JSON fields of a body that distinguish the dialects.
#[derive(Debug, Default)]
struct Members {
    /// `key` is present and not null.
    key: bool,
    value: bool,
    items: bool,
    /// `keys` and `values` are set if the field is an array.
    keys: bool,
    values: bool,
}

impl Members {
    /// Collects the fields that appear before the end of the body or the first syntax error.
    async fn of(call: &mut Call<'_>) -> Result<Self, DialectReply> {
        let read = call.inspect_body(|body| {
            let mut members = Self::default();
            // The selected dialect reports syntax errors.
            let _ = members.read(&mut Json::new(body, Utf8::Longest));
            members
        });
        read.await
            .map_err(|error| plain::service_error(&error, "Internal server error"))
    }

    fn read(&mut self, json: &mut Json<'_>) -> Result<(), SyntaxError> {
        json.object(&mut |json, name| {
            let kind = json.kind()?;
            match name.as_str() {
                "key" => self.key = kind != Kind::Null,
                "value" => self.value = true,
                "items" => self.items = true,
                "Keys" | "keys" => self.keys = kind == Kind::Array,
                "Values" | "values" => self.values = kind == Kind::Array,
                _ => {}
            }
            json.skip()
        })
    }

    fn has_key_and_value_arrays(&self) -> bool {
        self.keys && self.values
    }
}
