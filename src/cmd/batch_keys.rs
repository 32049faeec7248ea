//! Applies `--key-encoding` to an operation of `firn batch`, by rewriting its keys as the server's `_b64` members.

use firn_api::http::bytes_member;
use firn_api::text::base64_encode;
use serde_json::{Map, Value};

use crate::text::KeyEncoding;

type Members = Map<String, Value>;

/// The members that hold a key.
const KEY_MEMBERS: [&str; 4] = ["key", "start", "end", "prefix"];

/// The keys that an operation gives as text.
pub(super) fn text_keys(members: &Members) -> impl Iterator<Item = &str> {
    KEY_MEMBERS.iter().filter_map(|name| text_of(members, name))
}

/// Replaces each key that is given as text by the bytes that it encodes.
pub(super) fn decode(members: &mut Members, encoding: KeyEncoding) -> Result<(), String> {
    let mut tuple_end = None;
    for name in KEY_MEMBERS {
        let Some(text) = text_of(members, name) else {
            continue;
        };
        let binary_name = format!("{name}_b64");
        // Refuses an operation that has both members.
        bytes_member(name, Some(text), text_of(members, &binary_name))?;
        let bytes = encoding.parse(text.as_bytes())?;
        if name == "prefix" {
            tuple_end = encoding.tuple_prefix_end(text.as_bytes(), &bytes);
        }
        members.remove(name);
        members.insert(binary_name, base64_encode(&bytes).into());
    }
    match tuple_end {
        // The prefix of an append is no range. If it is a tuple, the new key is one too.
        Some(_) if text_of(members, "op") == Some("append") => {
            members.entry("encoding").or_insert("tuple".into());
            Ok(())
        }
        Some(end) => limit_end(members, &end),
        None => Ok(()),
    }
}

/// Ends a range before `limit`, unless it ends earlier.
fn limit_end(members: &mut Members, limit: &[u8]) -> Result<(), String> {
    let end = bytes_member("end", None, text_of(members, "end_b64"))?;
    if end.is_none_or(|end| end.as_slice() >= limit) {
        members.insert("end_b64".into(), base64_encode(limit).into());
        members.remove("include_end");
    }
    Ok(())
}

fn text_of<'a>(members: &'a Members, name: &str) -> Option<&'a str> {
    members.get(name).and_then(Value::as_str)
}
