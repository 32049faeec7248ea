//! Generates `/openapi.json` (OpenAPI 3.1) and `docs/reference/http.md` from [`OPERATIONS`] and [`PARAMETERS`]. Tests
//! check that the router knows each operation and that the page is up to date.

mod examples;
mod json;
mod operations;
mod page;
mod parameters;
mod schemas;

pub use crate::http::openapi::json::document;
pub use crate::http::openapi::operations::{OPERATIONS, Operation, permissions};
pub use crate::http::openapi::page::http_page;
pub use crate::http::openapi::parameters::{PARAMETERS, Parameter};

#[cfg(test)]
mod tests {
    #![allow(
        clippy::disallowed_methods,
        reason = "the test reads and writes a page of docs"
    )]
    use super::*;
    use crate::http::route::Target;

    #[test]
    fn the_page_is_fresh() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/http.md");
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(path, http_page()).unwrap();
        }
        let page = std::fs::read_to_string(path).unwrap_or_default();
        assert!(
            page == http_page(),
            "docs/reference/http.md is stale: UPDATE=1 rewrites it"
        );
    }

    #[test]
    fn every_described_operation_has_a_route() {
        let document = document();
        let paths = document["paths"].as_object().unwrap();
        for (path, item) in paths {
            let target = Target::parse(path).unwrap_or_else(|| panic!("{path}"));
            let methods: Vec<_> = target
                .methods()
                .iter()
                .map(|m| m.as_str().to_lowercase())
                .collect();
            for method in item.as_object().unwrap().keys() {
                assert!(methods.contains(method), "{method} {path}");
            }
            for method in methods.iter().filter(|m| *m != "head") {
                assert!(
                    item.get(method).is_some(),
                    "{method} {path} is not described"
                );
            }
        }
        for operation in OPERATIONS {
            for name in operation.parameters {
                assert!(PARAMETERS.iter().any(|p| p.name == *name), "{name}");
            }
        }
    }

    #[test]
    fn a_generator_can_type_everything() {
        let document = document();
        let mut nodes = vec![&document];
        while let Some(node) = nodes.pop() {
            assert!(
                node["type"] != "array" || node["items"].is_object(),
                "{node}"
            );
            assert!(node["enum"].is_null() || node["type"].is_string(), "{node}");
            for (_, media) in node["content"].as_object().into_iter().flatten() {
                assert!(media["schema"].is_object(), "{node}");
            }
            nodes.extend(node.as_array().into_iter().flatten());
            nodes.extend(
                node.as_object()
                    .into_iter()
                    .flat_map(|members| members.values()),
            );
        }
    }

    #[test]
    fn every_schema_that_is_referred_to_exists() {
        let document = document();
        let text = document.to_string();
        for part in text.split("#/components/schemas/").skip(1) {
            let name = part.split('"').next().unwrap();
            assert!(
                document["components"]["schemas"].get(name).is_some(),
                "{name}"
            );
        }
    }
}
