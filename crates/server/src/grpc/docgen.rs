//! Generates the table of methods in `docs/reference/grpc.md`.

use std::fmt::Write as _;

use firn_service::access::Requirement;

use crate::grpc::table::{METHODS, Size};

const HEAD: &str =
    "| Method | Permission | HTTP equivalent | Name in metrics | Largest request |\n";

/// Returns every method with its required permission.
pub fn permissions() -> impl Iterator<Item = (&'static str, Requirement)> {
    METHODS
        .iter()
        .map(|method| (method.path, method.requirement))
}

/// Returns the table as Markdown.
pub fn table() -> String {
    let mut table = format!("{HEAD}|---|---|---|---|---|\n");
    for method in METHODS {
        let size = match method.size {
            _ if method.requirement == Requirement::Open => "4 KiB",
            Size::Small => "256 KiB",
            Size::Value => "`limits.value_bytes` plus the key",
            Size::Body => "`limits.body_bytes`",
        };
        let path = method.path.trim_start_matches('/');
        let need = method.requirement;
        let op = method.op;
        let http = match method.http {
            "" => String::new(),
            http => format!(" `{http}`"),
        };
        let _ = writeln!(table, "| `{path}` | {need} |{http} | `{op}` | {size} |");
    }
    table
}

#[cfg(test)]
mod tests {
    #![allow(
        clippy::disallowed_methods,
        reason = "reads and writes a page of the documentation"
    )]
    use super::*;

    #[test]
    fn the_page_is_fresh_and_complete() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/grpc.md");
        let stored = std::fs::read_to_string(path).unwrap();
        let (before, rest) = stored.split_once(HEAD).expect("the head of the table");
        let (_, after) = rest.split_once("\n\n").expect("the end of the table");
        let page = format!("{before}{}\n{after}", table());
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(path, &page).unwrap();
        }
        let stored = std::fs::read_to_string(path).unwrap();
        assert!(
            stored == page,
            "docs/reference/grpc.md is stale: UPDATE=1 rewrites its table"
        );
    }
}
