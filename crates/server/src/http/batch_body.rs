//! The body of `POST /v1/batch`. Each operation is translated as it is read, and none is kept beyond the limit.

use std::fmt;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::Object;
use firn_service::error::Result;
use firn_service::request::batch::Op;
use firn_service::{Core, limits, pool};
use serde::de::{DeserializeSeed, Error as _, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::http::batch_op::Members;
use crate::http::problem::invalid_json;

const OPS: &str = "ops";
/// The work of parsing one operation.
const OPERATION_NANOS: usize = 500;

#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "lowercase")]
enum Field {
    Ops,
}

/// Parses a batch. An error of the JSON goes before that of an operation.
pub(super) fn parse_ops(core: &Core, json: &Bytes) -> Result<Vec<Op>> {
    let mut reader = serde_json::Deserializer::from_slice(json);
    let parsed = reader.deserialize_map(Body(List { core, json }));
    let ops = parsed.map_err(|error| invalid_json(json, &error))?;
    reader.end().map_err(|error| invalid_json(json, &error))?;
    ops
}

struct Body<'de>(List<'de>);

impl<'de> Visitor<'de> for Body<'de> {
    type Value = Result<Vec<Op>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let Some(Field::Ops) = map.next_key()? else {
            return Err(A::Error::missing_field(OPS));
        };
        let ops = map.next_value_seed(self.0)?;
        match map.next_key()? {
            Some(Field::Ops) => Err(A::Error::duplicate_field(OPS)),
            None => Ok(ops),
        }
    }
}

struct List<'de> {
    core: &'de Core,
    json: &'de Bytes,
}

impl<'de> DeserializeSeed<'de> for List<'de> {
    type Value = Result<Vec<Op>>;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for List<'de> {
    type Value = Result<Vec<Op>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let max = self.core.store().limits().batch_ops;
        let mut ops = Vec::new();
        let mut failure = None;
        let mut count = 0;
        while let Some(Object(members)) = &mut list.next_element::<Object<Members<'de>>>()? {
            pool::spend(OPERATION_NANOS).map_err(A::Error::custom)?;
            count += 1;
            if count <= max && failure.is_none() {
                match members.take_op(self.core, self.json) {
                    Ok(op) => ops.push(op),
                    Err(error) => failure = Some(error.at(ops.len())),
                }
            }
        }
        if let Some(error) = failure {
            return Ok(Err(error));
        }
        Ok(limits::within(Code::LimitExceeded, "limits.batch_ops", max, count).map(|()| ops))
    }
}
