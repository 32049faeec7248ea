//! Runs the programs of the guides with the installed clients. The blocks of one language are one program.

use std::fs;

use firn_testkit::process::{Server, TestDir, child};

use super::docs;
use super::page::{blocks, matches};
use crate::clients::packages::Projects;

const PAGES: [&str; 3] = ["guides/clients.md", "guides/lock.md", "guides/watch.md"];

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn the_programs_print_what_their_pages_show() {
    let projects = Projects::install();
    for page in PAGES {
        let blocks = blocks(&fs::read_to_string(docs().join(page)).unwrap());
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
