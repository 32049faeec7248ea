//! The JSON Schemas of the bodies in `/openapi.json`.

use firn_api::code::Code;
use serde_json::Value;

/// The schemas of `schemas.json`, with the list of error codes added.
pub(super) fn schemas() -> Value {
    #[allow(
        clippy::expect_used,
        reason = "the text is a constant, and the tests read it"
    )]
    let mut schemas: Value =
        serde_json::from_str(include_str!("schemas.json")).expect("schemas.json is valid");
    let codes = Code::ALL.iter().map(|code| code.name());
    schemas["Problem"]["properties"]["code"]["enum"] = codes.collect();
    widen_integers(&mut schemas);
    schemas
}

/// Marks each integer as 64 bits wide. A generator may otherwise choose 32, too few for versions and times.
fn widen_integers(schema: &mut Value) {
    let kind = &schema["type"];
    if kind == "integer" || (kind[0] == "integer" && kind[1] == "null") {
        schema["format"] = "int64".into();
    }
    match schema {
        Value::Array(items) => items.iter_mut().for_each(widen_integers),
        Value::Object(members) => members.values_mut().for_each(widen_integers),
        _ => {}
    }
}
