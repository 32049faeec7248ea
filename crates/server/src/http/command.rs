//! Redis commands over HTTP, which give JSON access to hashes, lists and the other types.

use std::collections::VecDeque;

use firn_api::code::Code;
use firn_api::http::{CommandArg, CommandBody};
use firn_api::lenient_json::{Json, Kind, SyntaxError, Utf8};
use firn_api::text;
use firn_service::Core;
use firn_service::error::{Error, Result};
use firn_service::pool::{ENTRY_NANOS, WorkKind, spend};
use firn_service::redis::value::Reply as RedisReply;
use http::StatusCode;
use http::request::Parts;

use crate::http::body::Upload;
use crate::http::query::Params;
use crate::http::write_headers::{KEY_PARAMETER, idempotency_key, refuse_conditions};
use crate::http::{Reply, RequestHandler, json_bytes};

/// `POST /v1/command`: runs one command, or several as a transaction.
pub(crate) async fn command(
    frontend: &RequestHandler,
    ns: &str,
    parts: &Parts,
    body: &mut Upload,
) -> Result<Reply> {
    let params = Params::parse(parts.uri.query(), &[KEY_PARAMETER])?;
    refuse_conditions(&parts.headers)?;
    let key = idempotency_key(&parts.headers, params.bytes(KEY_PARAMETER))?;
    let decode = |_: &Core, body: CommandBody, json: &[u8]| -> Result<(bool, Vec<Vec<Vec<u8>>>)> {
        let (is_single, commands) = match body {
            CommandBody::One(words) => (true, vec![words]),
            CommandBody::Many(commands) => (false, commands),
        };
        let mut numbers = VecDeque::new();
        if commands
            .iter()
            .flatten()
            .any(|word| matches!(word, CommandArg::Number(_)))
        {
            let collected = collect_numbers(&mut Json::new(json, Utf8::Refuse), &mut numbers);
            collected.map_err(|e| Error::new(Code::InvalidJson, e.to_string()))?;
        }
        let words = |words: Vec<CommandArg>| {
            words
                .into_iter()
                .map(|word| bytes_of(word, &mut numbers))
                .collect()
        };
        let commands = commands.into_iter().map(words).collect::<Result<_>>()?;
        Ok((is_single, commands))
    };
    let ((is_single, commands), _reservation) = frontend.any_json_body(body, decode).await?;
    let replies = frontend
        .for_commands()
        .command_with(ns, &commands, key)
        .await?;
    let render = move || {
        let mut out = Vec::new();
        if is_single {
            out.extend_from_slice(b"{\"reply\":");
            replies.iter().for_each(|reply| push(&mut out, reply));
        } else {
            out.extend_from_slice(b"{\"replies\":");
            push_list(&mut out, &replies);
        }
        out.push(b'}');
        Ok(out)
    };
    let out = frontend
        .service
        .store()
        .queue(WorkKind::Small, render)
        .await?;
    Ok(json_bytes(StatusCode::OK, out))
}

/// Collects the numbers in nested arrays as they are written, because parsing would round long ones.
fn collect_numbers<'a>(
    json: &mut Json<'a>,
    numbers: &mut VecDeque<&'a [u8]>,
) -> Result<(), SyntaxError> {
    match json.kind()? {
        Kind::Array => json.array(&mut |json| collect_numbers(json, numbers)),
        Kind::Number => json.source().map(|text| numbers.push_back(text)),
        _ => json.skip(),
    }
}

/// `numbers` has the text of this word, if it is a number, and of all later numbers.
fn bytes_of(word: CommandArg, numbers: &mut VecDeque<&[u8]>) -> Result<Vec<u8>> {
    match word {
        CommandArg::Text(text) => Ok(text.into_bytes()),
        CommandArg::Number(_) => Ok(numbers.pop_front().unwrap_or_default().to_vec()),
        CommandArg::Bytes { b64 } => text::base64_decode(&b64)
            .map_err(|e| Error::new(Code::InvalidEncoding, format!("b64 is {e}"))),
    }
}

fn push_list(out: &mut Vec<u8>, items: &[RedisReply]) {
    out.push(b'[');
    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        push(out, item);
    }
    out.push(b']');
}

/// Writes a reply as JSON. UTF-8 becomes a string, other bytes `{"b64":..}`, and a map an object if all its keys are
/// UTF-8.
fn push(out: &mut Vec<u8>, reply: &RedisReply) {
    // Only a read can be stopped, and this job is none.
    let _ = spend(ENTRY_NANOS);
    match reply {
        RedisReply::Null => out.extend_from_slice(b"null"),
        RedisReply::Status(text) => text::push_json_string(out, text),
        RedisReply::Error(text) => {
            out.extend_from_slice(b"{\"error\":");
            text::push_json_string(out, text);
            out.push(b'}');
        }
        RedisReply::Integer(number) => out.extend_from_slice(number.to_string().as_bytes()),
        // JSON has no infinity.
        RedisReply::Double(number) if !number.is_finite() => {
            text::push_json_string(out, &number.to_string());
        }
        RedisReply::Double(number) => out.extend_from_slice(number.to_string().as_bytes()),
        RedisReply::Boolean(is_true) => out.extend_from_slice(is_true.to_string().as_bytes()),
        RedisReply::Bytes(bytes) => match std::str::from_utf8(bytes) {
            Ok(text) => text::push_json_string(out, text),
            Err(_) => {
                out.extend_from_slice(b"{\"b64\":\"");
                out.extend_from_slice(text::base64_encode(bytes).as_bytes());
                out.extend_from_slice(b"\"}");
            }
        },
        RedisReply::List(items) => push_list(out, items),
        RedisReply::Map(pairs) => {
            let names = pairs.iter().map(|(name, _)| match name {
                RedisReply::Bytes(name) => std::str::from_utf8(name).ok(),
                RedisReply::Status(name) => Some(name.as_str()),
                _ => None,
            });
            let Some(names) = names.collect::<Option<Vec<_>>>() else {
                let pairs = pairs.iter();
                let pairs = pairs.map(|(a, b)| RedisReply::List(vec![a.clone(), b.clone()]));
                return push_list(out, &pairs.collect::<Vec<_>>());
            };
            out.push(b'{');
            for (index, (name, (_, value))) in names.into_iter().zip(pairs).enumerate() {
                if index > 0 {
                    out.push(b',');
                }
                text::push_json_string(out, name);
                out.push(b':');
                push(out, value);
            }
            out.push(b'}');
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_json() {
        let bytes = |bytes: &[u8]| RedisReply::Bytes(bytes.to_vec());
        let reply = RedisReply::List(vec![
            bytes(b"a\"b"),
            bytes(b"\xff"),
            RedisReply::Double(f64::INFINITY),
            RedisReply::Double(1.5),
            RedisReply::Null,
            RedisReply::Boolean(true),
            RedisReply::Error("ERR no".into()),
            RedisReply::Map(vec![(bytes(b"f"), RedisReply::Integer(-1))]),
            RedisReply::Map(vec![(bytes(b"\xfe"), RedisReply::Status("OK".into()))]),
        ]);
        let mut out = Vec::new();
        push(&mut out, &reply);
        assert_eq!(
            String::from_utf8(out).unwrap(),
            r#"["a\"b",{"b64":"/w=="},"inf",1.5,null,true,{"error":"ERR no"},{"f":-1},[[{"b64":"/g=="},"OK"]]]"#
        );
    }
}
