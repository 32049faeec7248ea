//! Generates `docs/reference/http.md`.

use serde_json::Value;

use crate::http::openapi::examples::example_of;
use crate::http::openapi::operations::{OPERATIONS, has_namespaced_route, need};
use crate::http::openapi::parameters::PARAMETERS;
use crate::http::openapi::schemas::schemas;

/// The permission of most routes, which the page states once.
const USUAL_PERMISSION: &str = "`admin` everywhere";

/// The replies that many routes have. The page explains them once, and a route names only their statuses.
const COMMON_REPLIES: [(u16, &str); 3] = [
    (409, "The store is not sharded."),
    (422, "The idempotency key belongs to a different request."),
    (
        503,
        "This node cannot pass the request to a leader. Retry, at the address in `leader` if set.",
    ),
];

/// The page `docs/reference/http.md`.
pub fn http_page() -> String {
    let mut page = String::from(include_str!("introduction.txt"));
    page.push_str("\n## Routes\n\n");
    page.push_str(
        "Unless a reply names another body, that of an error is a [`Problem`](#problem).\n\n",
    );
    page.push_str(&format!(
        "A route that names no permission needs {USUAL_PERMISSION}. These replies are common to several routes:\n\n"
    ));
    for (status, help) in COMMON_REPLIES {
        page.push_str(&format!("- {status}: {help}\n"));
    }
    page.push('\n');
    for operation in OPERATIONS {
        let namespaced_path = if has_namespaced_route(operation.path) {
            " (also under `/v1/ns/{ns}`)"
        } else {
            ""
        };
        page.push_str(&format!(
            "### `{} {}`{namespaced_path}\n\n{}\n\n",
            operation.method.to_uppercase(),
            operation.path,
            operation.summary
        ));
        let permission = match operation.path {
            "/v1/command" => "that of each command".to_owned(),
            _ => need(operation).to_string(),
        };
        if permission != USUAL_PERMISSION {
            page.push_str(&format!("Permission: {permission}.\n\n"));
        }
        if !operation.parameters.is_empty() {
            let names: Vec<_> = operation
                .parameters
                .iter()
                .map(|p| format!("`{p}`"))
                .collect();
            page.push_str(&format!("Parameters: {}.\n\n", names.join(", ")));
        }
        if let Some(body) = operation.body {
            page.push_str(&format!("Body: {}.\n\n", body_name(body)));
        }
        for (status, help, body) in operation.replies {
            if COMMON_REPLIES.contains(&(*status, *help)) {
                page.push_str(&format!("- {status}: [Common](#routes).\n"));
                continue;
            }
            // The introduction to the routes says that an error has a `Problem`.
            let body = if body.is_empty() || *body == "Problem" {
                String::new()
            } else {
                format!(" Body: {}.", body_name(body))
            };
            page.push_str(&format!("- {status}: {help}{body}\n"));
        }
        page.push('\n');
    }
    page.push_str("## Parameters\n\n| Name | In | Type | Meaning |\n|---|---|---|---|\n");
    for p in PARAMETERS {
        page.push_str(&format!(
            "| `{}` | {} | {} | {} |\n",
            p.name, p.location, p.kind, p.help
        ));
    }
    page.push_str(&bodies());
    page
}

/// The section that lists the fields of each JSON body.
fn bodies() -> String {
    let mut section = String::from("\n## Bodies\n\nRequired fields are in bold.\n");
    for (name, schema) in schemas().as_object().into_iter().flatten() {
        section.push_str(&format!("\n### {name}\n\n"));
        if let Some(example) = example_of(name) {
            section.push_str(&format!("```json\n{example}\n```\n\n"));
        }
        let Some(fields) = schema["properties"].as_object() else {
            section.push_str(&format!("Type: {}.\n", type_name(schema)));
            continue;
        };
        section.push_str("| Field | Type |\n|---|---|\n");
        for (field, kind) in fields {
            let mut required_fields = schema["required"].as_array().into_iter().flatten();
            let is_required = required_fields.any(|required| required == field);
            let bold = if is_required { "**" } else { "" };
            let kind = type_name(kind);
            section.push_str(&format!("| {bold}`{field}`{bold} | {kind} |\n"));
        }
    }
    section
}

/// Describes a JSON Schema in a few words.
fn type_name(schema: &Value) -> String {
    if let Some(path) = schema["$ref"].as_str() {
        return body_name(path.trim_start_matches("#/components/schemas/"));
    }
    if let Some(values) = schema["enum"].as_array() {
        let values: Vec<_> = values.iter().map(|value| format!("`{value}`")).collect();
        return values.join(", ");
    }
    if let Some(choices) = schema["anyOf"].as_array() {
        let choices: Vec<_> = choices.iter().map(type_name).collect();
        return format!("({})", choices.join(" or "));
    }
    if let Some(items) = schema.get("items") {
        return format!("array of {}", type_name(items));
    }
    let kind = match &schema["type"] {
        Value::String(kind) => kind.clone(),
        Value::Array(kinds) => {
            let kinds: Vec<_> = kinds.iter().filter_map(Value::as_str).collect();
            kinds.join(" or ")
        }
        _ => "any".to_owned(),
    };
    let Some(fields) = schema["properties"].as_object() else {
        return kind;
    };
    let fields: Vec<_> = fields.keys().map(|field| format!("`{field}`")).collect();
    format!("{kind} with {}", fields.join(", "))
}

fn body_name(body: &str) -> String {
    match body {
        "bytes" => "the value".into(),
        "text" => "text".into(),
        "file" => "binary data".into(),
        "page" => "HTML".into(),
        "any" => "JSON".into(),
        _ => format!("[`{body}`](#{})", body.to_lowercase()),
    }
}
