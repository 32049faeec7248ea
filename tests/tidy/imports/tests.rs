//! The ways in which one file can name another.

use super::of_sources;

/// The files that `a/user.rs` uses if it consists of `code`.
fn used_by(code: &str) -> Vec<String> {
    let parent = "mod user; mod sibling; pub use sibling::Sibling as Renamed; use crate::b::B; use std::fmt::Debug;
        pub struct Parent; fn sibling() {}";
    let graph = of_sources(&[
        (
            "lib.rs",
            "mod a; mod b; pub use b::*; #[cfg(test)] mod absent;",
        ),
        ("a/mod.rs", parent),
        ("a/user.rs", code),
        ("a/user/child.rs", "pub fn child() {}"),
        (
            "a/sibling.rs",
            "pub struct Sibling; #[macro_export] macro_rules! exported { () => {} }",
        ),
        (
            "b.rs",
            "pub use crate::*; pub struct B; pub mod inline { pub fn f() {} } generate!(Generated);",
        ),
    ]);
    graph["a::user"].uses.keys().cloned().collect()
}

#[test]
fn relative_paths_count() {
    assert_eq!(used_by("use super::Parent;"), ["a"]);
    assert_eq!(used_by("use super::super::b::B;"), ["b"]);
    assert_eq!(used_by("mod inner { use super::super::Parent; }"), ["a"]);
    assert_eq!(
        used_by("mod child; use self::child::child;"),
        ["a::user::child"]
    );
    assert_eq!(
        used_by("mod child; fn f() { child::child() }"),
        ["a::user::child"]
    );
}

#[test]
fn nested_and_renamed_imports_count() {
    assert_eq!(
        used_by("use crate::{a::{sibling::Sibling as S}, b::B as _};"),
        ["a::sibling", "b"]
    );
    assert_eq!(
        used_by("use crate::a::{self as up}; type T = up::sibling::Sibling;"),
        ["a::sibling"]
    );
    assert_eq!(used_by("fn f() { use crate::b; b::inline::f() }"), ["b"]);
}

#[test]
fn a_glob_counts_with_what_is_named_through_it() {
    assert_eq!(used_by("use super::*;"), ["a"]);
    assert_eq!(used_by("use super::*; fn f(_: B) {}"), ["a", "b"]);
    assert_eq!(used_by("use super::*; fn f() { let B = g(); }"), ["a", "b"]);
    assert_eq!(used_by("use super::*; struct B; fn f(_: B) {}"), ["a"]);
}

#[test]
fn inline_paths_count() {
    assert_eq!(
        used_by("fn f() -> Vec<super::Parent> { <crate::b::B>::new() }"),
        ["a", "b"]
    );
}

#[test]
fn paths_in_macros_count() {
    assert_eq!(
        used_by("table! { GET => [super::sibling::Sibling::get]; }"),
        ["a::sibling"]
    );
    assert_eq!(used_by("macro_rules! m { () => { $crate::b::B } }"), ["b"]);
    assert_eq!(used_by("m! { use crate::{a::Parent, b::B}; }"), ["a", "b"]);
    assert_eq!(used_by("crate::exported!();"), ["a::sibling"]);
    assert_eq!(used_by("use crate::b::Generated;"), ["b"]);
}

#[test]
fn a_reexport_leads_to_the_definition() {
    assert_eq!(used_by("use super::Renamed;"), ["a::sibling"]);
    assert_eq!(used_by("use super::B;"), ["b"]);
    assert_eq!(used_by("use crate::B;"), ["b"]);
    assert!(used_by("use super::Debug;").is_empty());
}

#[test]
fn a_parent_uses_a_child_only_if_its_code_names_it() {
    assert!(used_by("mod child; pub use child::child;").is_empty());
    assert_eq!(
        used_by("mod child; pub use child::child; fn f() { child() }"),
        ["a::user::child"]
    );
}

#[test]
fn code_after_a_test_item_counts() {
    assert_eq!(
        used_by("#[cfg(test)]\nuse super::Parent;\nuse crate::b::B;"),
        ["b"]
    );
    assert_eq!(
        used_by("impl T {\n#[cfg(test)]\nfn f(_: super::Parent) {}\nfn g(_: crate::b::B) {} }"),
        ["b"]
    );
}

#[test]
fn code_that_the_product_may_compile_counts() {
    assert_eq!(used_by("#[cfg(not(test))] use super::Parent;"), ["a"]);
    assert_eq!(used_by("#[cfg(any(test, unix))] use super::Parent;"), ["a"]);
    assert!(used_by("#[cfg(all(test, unix))] use super::Parent;").is_empty());
}

#[test]
fn comments_strings_and_visibility_do_not_count() {
    let code = "/// [`crate::b::B`]\npub(in crate::a) const S: &str = \"crate::b::B\"; /* super::Parent */";
    assert!(used_by(code).is_empty());
}

#[test]
fn a_module_and_a_function_can_share_a_name() {
    assert_eq!(
        used_by("use super::sibling::{self, Sibling};"),
        ["a::sibling"]
    );
    assert_eq!(used_by("fn f() { super::sibling() }"), ["a"]);
}
