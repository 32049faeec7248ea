//! A get, a put or a delete of one key, as an operation in the body of a group or a batch.
//!
//! It borrows its key and its value, and is encoded without an intermediate copy, because a busy client encodes
//! hundreds of thousands each second.

use bytes::Bytes;
use firn_api::duration;
use firn_api::text::{Enc, push_json_string, push_member, push_number};

use crate::key_types::{Condition, Durability, PutOptions};

/// A value of at least this size is not grouped, but sent as plain bytes in its own request. Encoding it as JSON would
/// cost more than grouping saves.
const MIN_LONE_VALUE_BYTES: usize = 4 << 10;
/// An operation is not grouped if its key and the name of its namespace together have at least this many bytes.
const MIN_LONE_KEY_BYTES: usize = 1 << 10;
/// The estimated bytes of an operation's JSON beyond its key and value: field names, options and an idempotency key.
const MEMBER_BYTES: usize = 128;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Action<'a> {
    Get,
    Put(&'a Bytes, &'a PutOptions),
    Delete(Option<Condition>),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Op<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) key: &'a [u8],
    pub(crate) action: Action<'a>,
    /// Sent as a query parameter of the request, and not in the operation's JSON.
    pub(crate) durability: Option<Durability>,
}

impl Op<'_> {
    pub(crate) fn is_write(&self) -> bool {
        !matches!(self.action, Action::Get)
    }

    pub(crate) fn condition(&self) -> Option<Condition> {
        match self.action {
            Action::Get => None,
            Action::Put(_, options) => options.condition,
            Action::Delete(condition) => condition,
        }
    }

    fn value(&self) -> &[u8] {
        match self.action {
            Action::Put(value, _) => value,
            Action::Get | Action::Delete(_) => &[],
        }
    }

    /// Whether the operation is small, and means the same in a group as in a request of its own.
    pub(crate) fn is_groupable(&self) -> bool {
        // `DELETE` refuses this condition, but a batch accepts it.
        if matches!(self.action, Action::Delete(Some(Condition::Absent))) {
            return false;
        }
        let key_bytes = self.namespace.len() + self.key.len();
        key_bytes < MIN_LONE_KEY_BYTES && self.value().len() < MIN_LONE_VALUE_BYTES
    }

    /// About the size of the JSON.
    pub(crate) fn estimated_bytes(&self) -> usize {
        MEMBER_BYTES + self.namespace.len() + self.key.len() + self.value().len()
    }

    /// Appends the JSON object, for a request to the default namespace.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let start = match self.action {
            Action::Get => r#"{"op":"get""#,
            Action::Put(..) => r#"{"op":"put""#,
            Action::Delete(_) => r#"{"op":"delete""#,
        };
        out.extend_from_slice(start.as_bytes());
        push_bytes(out, "key", self.key);
        if self.namespace != "default" {
            push_text(out, "ns", self.namespace);
        }
        if let Action::Put(value, options) = self.action {
            push_bytes(out, "value", value);
            if let Some(ttl) = options.ttl {
                push_text(out, "ttl", &duration::print(ttl));
            }
            if let Some(expires_at_ms) = options.expires_at_ms {
                push_name(out, "expires_at_ms");
                push_number(out, expires_at_ms);
            }
        }
        match self.condition() {
            None => {}
            Some(Condition::Absent) => out.extend_from_slice(br#","if_absent":true"#),
            Some(Condition::Exists) => out.extend_from_slice(br#","if_exists":true"#),
            Some(Condition::Version(version)) => {
                push_name(out, "if_version");
                push_number(out, version);
            }
        }
        out.push(b'}');
    }
}

/// Adds a member to the JSON of an operation, before its closing brace.
pub(crate) fn add_member(json: &mut Vec<u8>, name: &str, text: &str) {
    json.pop();
    push_text(json, name, text);
    json.push(b'}');
}

/// Builds the body `{"ops":[...]}` of a group or a batch. `encode` appends the JSON of one item.
pub(crate) fn encode_ops<T>(
    items: &[T],
    estimated_bytes: usize,
    encode: impl Fn(&T, &mut Vec<u8>),
) -> Bytes {
    let mut body = Vec::with_capacity(MEMBER_BYTES + estimated_bytes);
    body.extend_from_slice(br#"{"ops":["#);
    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            body.push(b',');
        }
        encode(item, &mut body);
    }
    body.extend_from_slice(b"]}");
    body.into()
}

fn push_name(out: &mut Vec<u8>, name: &str) {
    out.extend_from_slice(b",\"");
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\":");
}

fn push_text(out: &mut Vec<u8>, name: &str, text: &str) {
    push_name(out, name);
    push_json_string(out, text);
}

fn push_bytes(out: &mut Vec<u8>, name: &str, bytes: &[u8]) {
    out.push(b',');
    // Only `Enc::Utf8` can fail.
    let _ = push_member(out, name, bytes, Enc::Auto);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::Value;

    use super::*;
    use crate::batch::Batch;

    #[test]
    fn an_op_has_the_json_of_a_batch() {
        let lease = PutOptions::default()
            .with_ttl(Duration::from_millis(1_500))
            .with_condition(Condition::Absent);
        let dated = PutOptions::default()
            .with_expires_at_ms(17)
            .with_condition(Condition::Version(3));
        let exists = Some(Condition::Exists);
        for bytes in [
            &b"plain"[..],
            b"",
            b"\"\\\n\0",
            "\u{e9}".as_bytes(),
            b"\xff",
        ] {
            let value = Bytes::copy_from_slice(bytes);
            let cases = [
                (Action::Get, Batch::new().get(bytes)),
                (
                    Action::Put(&value, &lease),
                    Batch::new().put_with(bytes, bytes, &lease),
                ),
                (
                    Action::Put(&value, &dated),
                    Batch::new().put_with(bytes, bytes, &dated),
                ),
                (
                    Action::Delete(exists),
                    Batch::new().delete_with(bytes, exists),
                ),
            ];
            for (action, batch) in cases {
                let op = Op {
                    namespace: "shop",
                    key: bytes,
                    action,
                    durability: None,
                };
                let ours = encode_ops(&[op], 0, |op, out| op.encode(out));
                let expected = batch.in_namespace("shop").encode().unwrap();
                let parse = |json: &[u8]| serde_json::from_slice::<Value>(json).unwrap();
                assert_eq!(parse(&ours), parse(&expected));
            }
        }
    }
}
