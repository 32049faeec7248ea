//! Makes `cargo run`, `cargo test` and CI share one build. The usual name of such a crate is "workspace hack".
//!
//! Cargo compiles a dependency with the features that the selected packages ask for. Tests ask for more: for example,
//! they pause tokio's clock. So `cargo test` would compile tokio again after `cargo run`, and every crate above it.
//!
//! This crate asks for those features all the time, and is a default member of the workspace. Nothing depends on it, so
//! `cargo install` and builds with `-p firn` do not get them. Cargo cannot choose features by the profile.
//!
//! `cargo xtask check` fails if a feature is missing here.

// Cargo warns of a dependency that no code names.
use {idna_adapter as _, once_cell as _, regex as _, serde as _, tokio as _};
