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
    schemas
}
