//! Checks that the generated code matches the files in `proto/`. `UPDATE=1` regenerates it.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(
    clippy::disallowed_methods,
    reason = "the test reads and writes generated code"
)]

use std::fs;
use std::path::{Path, PathBuf};

fn generate(into: &Path) {
    let proto = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto"));
    let files = ["firn/v1/kv.proto", "firn/v1/admin.proto"];
    let descriptors = protox::compile(files, [&proto]).unwrap();
    let descriptor_file = into.join("firn.v1.bin");
    // Strip comments and source positions, which reflection does not need.
    let mut bare = descriptors.clone();
    for file in &mut bare.file {
        file.source_code_info = None;
    }
    fs::write(descriptor_file, prost::Message::encode_to_vec(&bare)).unwrap();
    prost_build::Config::new()
        .out_dir(into)
        .bytes(["."])
        .btree_map(["."])
        .compile_fds(descriptors)
        .unwrap();
}

#[test]
fn the_generated_code_is_fresh() {
    let generated_dir = PathBuf::from(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../crates/server/src/grpc/generated"
    ));
    let fresh = tempfile::tempdir().unwrap();
    generate(fresh.path());
    let names = |dir: &Path| {
        let mut names: Vec<_> = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        names.sort();
        names
    };
    if std::env::var_os("UPDATE").is_some() {
        for name in names(fresh.path()) {
            fs::copy(fresh.path().join(&name), generated_dir.join(&name)).unwrap();
        }
    }
    assert_eq!(names(&generated_dir), names(fresh.path()));
    for name in names(&generated_dir) {
        assert!(
            fs::read(generated_dir.join(&name)).unwrap()
                == fs::read(fresh.path().join(&name)).unwrap(),
            "{} is stale: cargo xtask proto regenerates it",
            name.display()
        );
    }
}
