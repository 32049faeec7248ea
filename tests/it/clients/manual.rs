//! Runs the programs of the README and the guides with the installed clients.
//!
//! The blocks of one language in a guide are one program.

use std::fs;
use std::path::Path;

use firn_testkit::page::{Block, blocks, matches};
use firn_testkit::process::{Server, TestDir, child};

use crate::clients::packages::Projects;

const PAGES: [&str; 5] = [
    "docs/guides/application.md",
    "docs/guides/clients.md",
    "docs/guides/lock.md",
    "docs/guides/tuple-keys.md",
    "docs/guides/watch.md",
];

fn blocks_of(page: &str) -> Vec<Block> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(page);
    blocks(&fs::read_to_string(path).unwrap())
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn the_programs_print_what_their_pages_show() {
    let projects = Projects::install();
    for page in PAGES {
        let blocks = blocks_of(page);
        let text_in = |language: &str| {
            let chosen = blocks.iter().filter(|block| block.language == language);
            String::from_iter(chosen.map(|block| format!("{}\n", block.text)))
        };
        let mut python = projects.python();
        python.arg("-c");
        // The TypeScript of the guides has no type annotations.
        let mut node = projects.node();
        node.args(["--input-type=module", "--eval"]);
        for (language, mut program) in [("python", python), ("ts", node)] {
            if text_in(language).is_empty() {
                continue;
            }
            let test_dir = TestDir::new();
            let server = Server::start(&test_dir.path("d"), &[]);
            program.arg(text_in(language).replace("127.0.0.1:8080", &server.address));
            let printed = String::from_utf8(child::succeed(&mut program)).unwrap();
            assert!(
                matches(&text_in("text"), &printed),
                "{page}, {language}:\n{printed}"
            );
        }
    }
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn the_python_example_reads_its_write() {
    let projects = Projects::install();
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("d"), &[]);
    let blocks = blocks_of("README.md");
    let example = blocks.iter().find(|block| block.language == "python");
    let program = example
        .unwrap()
        .text
        .replace("127.0.0.1:8080", &server.address);
    let printed = child::succeed(projects.python().args(["-c", &program]));
    assert_eq!(printed, b"user/4 Edsger\n");
}
