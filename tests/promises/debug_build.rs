//! Nobody measures a debug build without being told.

use firn_testkit::process::TestDir;

use crate::single::Single;

const IS_DEBUG_BUILD: bool = cfg!(debug_assertions);

#[test]
fn the_server_says_so_in_one_line() {
    let mut server = Single::start(&[]);
    assert_eq!(server.node.stop(), 0);
    let log = server.node.log_text();
    assert_eq!(
        log.matches("debug build").count(),
        usize::from(IS_DEBUG_BUILD),
        "{log}"
    );
}

#[test]
fn a_benchmark_warns_about_itself_and_about_its_server() {
    let server = Single::start(&[]);
    let embedded = ["bench", "--quiet", "--keys", "10", "--ops", "10"];
    let remote = [&embedded[..], &["--server", &server.node.http]].concat();
    for (args, has_server) in [(&embedded[..], false), (&remote, true)] {
        let output = server.test_dir.run(args).fails(0);
        let warns = |program: &str| {
            output
                .stderr
                .contains(&format!("{program} is a debug build"))
        };
        assert_eq!(warns("this firn"), IS_DEBUG_BUILD, "{output:?}");
        assert_eq!(
            warns("the server"),
            IS_DEBUG_BUILD && has_server,
            "{output:?}"
        );
    }
}

#[test]
fn a_demo_warns_before_it_begins() {
    // The demo then finds too little space, and starts no server.
    let output = TestDir::new().run(&["demo", "memory", "--quiet", "--size", "100000TiB"]);
    assert_eq!(
        output.stderr.contains("debug build"),
        IS_DEBUG_BUILD,
        "{output:?}"
    );
}
