//! Redis commands over HTTP, which give JSON access to hashes, lists and the other types.

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::Object;
use firn_api::lenient_json::{Json, Kind, Utf8};
use firn_api::text;
use firn_service::Core;
use firn_service::cost;
use firn_service::error::{Error, Result};
use firn_service::pool::{WorkKind, spend};
use firn_service::redis::value::Reply as RedisReply;
use http::StatusCode;
use http::request::Parts;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::http::body::Upload;
use crate::http::items::Form;
use crate::http::problem::invalid_json;
use crate::http::query::Params;
use crate::http::request::Request;
use crate::http::subject::Keys;
use crate::http::write_headers::{KEY_PARAMETER, idempotency_key, refuse_conditions};
use crate::http::{Reply, RequestHandler, json_bytes};

/// `POST /v1/command`: runs one command, or several as a transaction.
pub(crate) async fn command(
    frontend: &RequestHandler,
    ns: &str,
    parts: &Parts,
    body: &mut Upload,
    running: &Request,
) -> Result<Reply> {
    let params = Params::parse(parts.uri.query(), &[KEY_PARAMETER])?;
    refuse_conditions(&parts.headers)?;
    let key = idempotency_key(&parts.headers, params.bytes(KEY_PARAMETER))?;
    let parse = |_: &Core, text: &Bytes| parse_commands(text);
    let ((is_single, commands), _reservation) =
        frontend.parse_body(body, Form::Commands, parse).await?;
    running.set_subject(
        ns,
        commands
            .first()
            .map_or(Keys::None, |words| Keys::of_command(words)),
    );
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

/// Returns whether the body is a single command, and the words of each. Most words are slices of the body.
fn parse_commands(text: &Bytes) -> Result<(bool, Vec<Vec<Bytes>>)> {
    serde_json::from_slice::<IgnoredAny>(text).map_err(|e| invalid_json(text, &e))?;
    let mut first_error = None;
    let mut add_word = |json: &mut Json<'_>, words: &mut Vec<Bytes>| {
        let source = text.slice_ref(json.source()?);
        if first_error.is_none() {
            first_error = word_of(source).map(|word| words.push(word)).err();
        }
        Ok(())
    };
    let mut single = Vec::new();
    let mut commands = Vec::new();
    let read = Json::new(text, Utf8::Refuse).array(&mut |json| {
        if json.kind()? != Kind::Array {
            return add_word(json, &mut single);
        }
        let mut words = Vec::new();
        json.array(&mut |json| add_word(json, &mut words))?;
        words.shrink_to_fit();
        commands.push(words);
        Ok(())
    });
    read.map_err(|_| wrong_shape())?;
    match first_error {
        Some(error) => Err(error),
        None if commands.is_empty() => Ok((true, vec![single])),
        None if single.is_empty() => Ok((false, commands)),
        None => Err(wrong_shape()),
    }
}

fn wrong_shape() -> Error {
    let detail = "a command must be an array of arguments, and a transaction an array of commands";
    Error::new(Code::InvalidJson, detail)
}

/// The word that a JSON value stands for. A number stays as it is written, because parsing would round a long one.
fn word_of(source: Bytes) -> Result<Bytes> {
    match &source[..] {
        [b'-' | b'0'..=b'9', ..] => Ok(source),
        [b'"', text @ .., b'"'] if text.is_ascii() && !text.contains(&b'\\') => {
            Ok(source.slice_ref(text))
        }
        [b'"', ..] => {
            let text: String =
                serde_json::from_slice(&source).map_err(|e| invalid_json(&source, &e))?;
            Ok(text.into())
        }
        _ => {
            let word: Object<Base64Word> =
                serde_json::from_slice(&source).map_err(|_| wrong_shape())?;
            let bytes = text::base64_decode(&word.0.b64);
            Ok(bytes
                .map_err(|e| Error::new(Code::InvalidEncoding, format!("b64 is {e}")))?
                .into())
        }
    }
}

#[derive(Deserialize)]
struct Base64Word {
    b64: String,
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
    // Account for the work. The result is ignored: only a read job can be told to stop, and this is not one.
    let _ = spend(cost::ENTRY);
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
    fn words_are_text_numbers_or_base64() {
        let parse = |text: &'static str| parse_commands(&text.into()).map_err(|error| error.code);
        let words = [
            "a",
            "",
            "\"\u{e9}",
            "-1.50",
            "123456789012345678901234",
            "hi",
        ]
        .map(Bytes::from);
        let text = r#" [ "a" , "", "\"\u00e9", -1.50 ,123456789012345678901234, {"b64":"aGk="} ] "#;
        assert_eq!(parse(text), Ok((true, vec![words.to_vec()])));
        assert_eq!(
            parse(r#"[["a"],[]]"#),
            Ok((false, vec![vec!["a".into()], vec![]]))
        );
        for text in [
            "",
            "{}",
            "[1]x",
            "[null]",
            "[1,[1]]",
            "[[[1]]]",
            "[{}]",
            r#"["\ud800"]"#,
        ] {
            assert_eq!(parse(text), Err(Code::InvalidJson), "{text}");
        }
        assert_eq!(parse(r#"[{"b64":"?"}]"#), Err(Code::InvalidEncoding));
    }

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
