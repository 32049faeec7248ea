//! The JSON of an operation in a batch or a group. Only its syntax is checked here; the service has the rules.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::duration;
use firn_api::http::{Ttl, bytes_member};
use firn_service::error::{Error, Result};
use firn_service::expiry::{Expiry, checked_expiry};
use firn_service::range::{Range, end_after};
use firn_service::request::batch::{Action, Append, Encoding, Op};
use firn_service::request::group::Call;
use firn_service::request::kv::{Condition, ValueType};
use firn_service::{Core, IdempotencyKey};
use serde::Deserialize;

use crate::http::write_headers::or_first_attempt;

/// A JSON string. It borrows from the request body, unless it has escapes.
#[derive(Debug, Deserialize, derive_more::Deref)]
#[serde(transparent)]
#[deref(forward)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// The JSON fields of one operation. The conversion to an `Op` takes out the fields that it uses, and fails if any is
/// left.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Members<'a> {
    #[serde(borrow)]
    op: Text<'a>,
    ns: Option<String>,
    key: Option<Text<'a>>,
    key_b64: Option<Text<'a>>,
    value: Option<Text<'a>>,
    value_b64: Option<Text<'a>>,
    r#type: Option<String>,
    ttl: Option<Ttl>,
    expires_at_ms: Option<u64>,
    by: Option<Amount>,
    encoding: Option<Text<'a>>,
    start: Option<Text<'a>>,
    start_b64: Option<Text<'a>>,
    end: Option<Text<'a>>,
    end_b64: Option<Text<'a>>,
    prefix: Option<Text<'a>>,
    prefix_b64: Option<Text<'a>>,
    #[serde(default)]
    include_end: bool,
    #[serde(default)]
    all: bool,
    fingerprint: Option<String>,
    if_absent: Option<bool>,
    if_exists: Option<bool>,
    if_version: Option<u64>,
    if_value: Option<Text<'a>>,
    if_value_b64: Option<Text<'a>>,
    /// Only in a group.
    idempotency_key: Option<Text<'a>>,
    /// Only in a group.
    first_attempt: Option<Text<'a>>,
}

/// The amount of an increment. A string is accepted too, because JavaScript cannot represent every 64-bit integer as a
/// number.
#[derive(Debug, Deserialize)]
#[serde(
    untagged,
    expecting = "by must be an integer of 64 bits, as a number or a string"
)]
enum Amount {
    Number(i64),
    Text(String),
}

fn take_bytes(
    name: &str,
    text: &mut Option<Text<'_>>,
    base64: &mut Option<Text<'_>>,
) -> Result<Option<Vec<u8>>> {
    let bytes = bytes_member(name, text.take().as_deref(), base64.take().as_deref());
    bytes.map_err(|e| Error::new(Code::InvalidEncoding, e))
}

/// Like [`take_bytes`], without a copy of plain text.
fn take_shared(
    body: &Bytes,
    name: &str,
    text: &mut Option<Text<'_>>,
    base64: &mut Option<Text<'_>>,
) -> Result<Option<Bytes>> {
    if base64.is_some() {
        return Ok(take_bytes(name, text, base64)?.map(Bytes::from));
    }
    Ok(text.take().map(|Text(text)| match text {
        Cow::Borrowed(text) => body.slice_ref(text.as_bytes()),
        Cow::Owned(text) => text.into(),
    }))
}

impl Members<'_> {
    /// Like [`Members::take_op`], in a group.
    pub(super) fn take_call(&mut self, core: &Core, body: &Bytes) -> Result<Call> {
        let key = self.idempotency_key.take();
        let key = key.map(|text| IdempotencyKey::parse(text.as_bytes()));
        let first_attempt = self.first_attempt.take();
        let first_attempt = first_attempt.as_ref().map(|text| text.as_bytes());
        Ok(Call {
            op: self.take_op(core, body)?,
            idempotency_key: or_first_attempt(key.transpose()?, first_attempt)?,
        })
    }

    /// Converts the fields into an operation. `body` is the request body from which they were parsed.
    pub(super) fn take_op(&mut self, core: &Core, body: &Bytes) -> Result<Op> {
        let condition = Condition::from_fields(self.if_absent, self.if_exists, self.if_version)?;
        if &*self.op == "check_range" {
            let token = self
                .fingerprint
                .take()
                .ok_or_else(|| self.missing("fingerprint"))?;
            self.refuse_rest()?;
            return Op::check_range(&token, self.ns.as_deref(), condition);
        }
        let action = self.take_action(core, body)?;
        let mut key = Bytes::new();
        if action.range().is_none() {
            let given = take_shared(body, "key", &mut self.key, &mut self.key_b64)?;
            key = given.ok_or_else(|| self.missing("key or key_b64"))?;
        }
        self.refuse_rest()?;
        Ok(Op {
            namespace: self.ns.take(),
            key,
            action,
            condition,
        })
    }

    fn take_action(&mut self, core: &Core, body: &Bytes) -> Result<Action> {
        Ok(match &*self.op {
            "put" => {
                let (value, value_type) = self.take_value(body)?;
                value_type.put(value, self.take_expiry(core)?)
            }
            "append" => Action::Append {
                entry: Box::new(self.take_append(core, body)?),
            },
            "expire" => match self.take_expiry(core)? {
                None => return Err(self.missing("ttl or expires_at_ms")),
                expiry => Action::SetExpiry { expiry },
            },
            "persist" => Action::SetExpiry { expiry: None },
            "increment" => Action::Increment {
                by: self.take_amount()?,
            },
            "delete_range" => Action::DeleteRange {
                range: self.take_range()?,
            },
            "delete" => Action::Delete,
            "get" => Action::Get,
            "check" => {
                match take_shared(body, "if_value", &mut self.if_value, &mut self.if_value_b64)? {
                    Some(value) => Action::CheckValue { value },
                    None => Action::Check,
                }
            }
            other => {
                return Err(Error::invalid(format!(
                    "op {other:?} is not one of put, delete, delete_range, check, check_range, get, increment, \
                     append, expire, persist"
                )));
            }
        })
    }

    fn take_value(&mut self, body: &Bytes) -> Result<(Bytes, ValueType)> {
        let value = take_shared(body, "value", &mut self.value, &mut self.value_b64)?;
        let value = value.ok_or_else(|| self.missing("value or value_b64"))?;
        let value_type = self.r#type.take().as_deref().map(ValueType::parse);
        Ok((value, value_type.transpose()?.unwrap_or_default()))
    }

    fn take_append(&mut self, core: &Core, body: &Bytes) -> Result<Append> {
        let prefix = take_shared(body, "prefix", &mut self.prefix, &mut self.prefix_b64)?;
        let encoding = self.encoding.take().as_deref().map(Encoding::parse);
        let (value, value_type) = self.take_value(body)?;
        Ok(Append {
            prefix: prefix.ok_or_else(|| self.missing("prefix or prefix_b64"))?,
            encoding: encoding.transpose()?.unwrap_or_default(),
            value,
            is_document: value_type == ValueType::Document,
            expiry: self.take_expiry(core)?,
        })
    }

    fn take_expiry(&mut self, core: &Core) -> Result<Option<Expiry>> {
        let ttl = match (self.ttl.take(), self.expires_at_ms.take()) {
            (Some(_), Some(_)) => {
                return Err(Error::invalid("ttl and expires_at_ms exclude each other"));
            }
            (None, at_ms) => return at_ms.map(checked_expiry).transpose(),
            (Some(Ttl::Seconds(seconds)), None) => Duration::from_secs(seconds),
            (Some(Ttl::Text(ttl)), None) => {
                duration::parse(&ttl).map_err(|e| Error::invalid(format!("ttl: {e}")))?
            }
        };
        core.store().expiry_of(ttl).map(Some)
    }

    fn take_amount(&mut self) -> Result<i64> {
        match self.by.take() {
            None => Ok(1),
            Some(Amount::Number(number)) => Ok(number),
            Some(Amount::Text(text)) => {
                let invalid = |_| Error::invalid("by must be a decimal integer of 64 bits");
                text.parse().map_err(invalid)
            }
        }
    }

    fn take_range(&mut self) -> Result<Range> {
        let start = take_bytes("start", &mut self.start, &mut self.start_b64)?;
        let mut end = take_bytes("end", &mut self.end, &mut self.end_b64)?;
        let prefix = take_bytes("prefix", &mut self.prefix, &mut self.prefix_b64)?;
        // An empty bound, as from a variable that is not set, must not select every key.
        let bounds = [&start, &end, &prefix];
        let is_valid = if std::mem::take(&mut self.all) {
            bounds.into_iter().all(Option::is_none)
        } else {
            bounds.into_iter().flatten().any(|bound| !bound.is_empty())
        };
        if !is_valid {
            return Err(self.missing(
                "a start, end or prefix that is not empty, or else all to delete every key of the namespace",
            ));
        }
        if std::mem::take(&mut self.include_end) {
            end = end.as_deref().and_then(end_after);
        }
        Ok(Range::new(start, end, prefix))
    }

    fn refuse_rest(&self) -> Result<()> {
        let bounds = [
            &self.start,
            &self.start_b64,
            &self.end,
            &self.end_b64,
            &self.prefix,
            &self.prefix_b64,
        ];
        let members = [
            ("key", self.key.is_some() || self.key_b64.is_some()),
            ("value", self.value.is_some() || self.value_b64.is_some()),
            ("type", self.r#type.is_some()),
            ("expiry", self.ttl.is_some() || self.expires_at_ms.is_some()),
            ("by", self.by.is_some()),
            ("encoding", self.encoding.is_some()),
            (
                "if_value",
                self.if_value.is_some() || self.if_value_b64.is_some(),
            ),
            (
                "start, end or prefix",
                bounds.into_iter().any(Option::is_some),
            ),
            ("include_end", self.include_end),
            ("all", self.all),
            ("fingerprint", self.fingerprint.is_some()),
            (
                "idempotency_key outside a group",
                self.idempotency_key.is_some(),
            ),
            (
                "first_attempt outside a group",
                self.first_attempt.is_some(),
            ),
        ];
        match members.into_iter().find(|(_, is_left)| *is_left) {
            Some((name, _)) => Err(Error::invalid(format!("{} takes no {name}", self.op.0))),
            None => Ok(()),
        }
    }

    fn missing(&self, names: &str) -> Error {
        Error::invalid(format!("{} needs {names}", self.op.0))
    }
}
