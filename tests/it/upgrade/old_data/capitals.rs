//! A stored index finds a word with a capital that only newer compilers know.
//!
//! Up to 0.1.5, a server took the lower case of a letter from its compiler. `released_data/6e2f328a-capitals.tar.gz`
//! has the directory `single`, which [`write`] filled through 0.1.5 as built by Rust 1.95. `cargo xtask compat` has a
//! newer compiler, so it cannot regenerate that archive.

use std::path::Path;

use firn_testkit::process::TestDir;
use firn_testkit::wait::until;

use super::{Client, start, unpack};
use crate::upgrade::releases::Release;

/// Its first letter is a capital from Unicode 18 on.
const WORD: &str = "\u{a7dd}word";

fn write(client: &mut Client) {
    client.line("", "FT.CREATE index SCHEMA text TEXT tag TAG");
    client.command(&["HSET", "key", "text", WORD, "tag", WORD]);
    wait_until_indexed(client);
}

fn wait_until_indexed(client: &mut Client) {
    until("the document is not indexed", || {
        let info = client.line("", "FT.INFO index");
        (info["indexing"].as_f64() == Some(0.0) && info["num_docs"] == 1).then_some(())
    });
}

fn check(client: &mut Client) {
    for query in [WORD.to_owned(), format!("@tag:{{{WORD}}}")] {
        let found = client.command(&["FT.SEARCH", "index", &query, "NOCONTENT"]);
        assert_eq!(found["total_results"], 1, "{query}: {found}");
    }
}

#[test]
fn an_index_of_rust_1_95_finds_its_document() {
    let archive = "tests/it/released_data/6e2f328a-capitals.tar.gz";
    let test_dir = unpack(&Path::new(env!("CARGO_MANIFEST_DIR")).join(archive));
    let server = start(None, &test_dir.path("single"), &[]);
    check(&mut Client::new(&server, None));
    server.kill();
    test_dir.run(&["verify", "--data-dir", "single"]).ok();
}

mod compat {
    use super::*;

    /// The step of the upgrade guide.
    #[test]
    #[ignore = "needs an older release: cargo xtask compat"]
    fn a_rebuild_corrects_an_index_of_the_previous_release() {
        let test_dir = TestDir::new();
        let dir = test_dir.path("single");
        let server = start(Some(&Release::Previous.binary()), &dir, &[]);
        write(&mut Client::new(&server, None));
        server.kill();

        let server = start(None, &dir, &[]);
        let mut client = Client::new(&server, None);
        client.line("", "FT._REBUILD index");
        wait_until_indexed(&mut client);
        check(&mut client);
    }
}
