//! `firn restore` into a running server, and the modes of the files that hold copies of its data.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use firn_testkit::process::{ProcessOutput, Server, TestDir, child, this_build};

struct Setup {
    test_dir: TestDir,
    server: Server,
}

impl Setup {
    fn new() -> Self {
        let test_dir = TestDir::new();
        let server = Server::start(&test_dir.path("data"), &[]);
        Self { test_dir, server }
    }

    /// Runs a command line whose words are separated by spaces.
    fn run(&self, line: &str) -> ProcessOutput {
        let mut args = Vec::from_iter(line.split(' '));
        args.extend(["--server", &self.server.address]);
        self.test_dir.run(&args)
    }

    fn output(&self, line: &str) -> String {
        String::from_utf8(self.run(line).ok()).unwrap()
    }
}

#[test]
fn a_restore_in_place_mixes_two_moments_only_on_request() {
    let setup = Setup::new();
    for line in [
        "put a/order open",
        "put a/status/open 1",
        "backup backups",
        "put a/order cancelled",
        "del a/status/open",
    ] {
        setup.run(line).ok();
    }
    let old = "a/order\topen\na/status/open\t1\n";
    // The store has no key that the backup lacks, so there is nothing to choose.
    setup.run("restore backups --prefix a/").ok();
    assert_eq!(setup.output("scan a/"), old);

    for line in [
        "put a/order cancelled",
        "put a/status/cancelled 1",
        "put b 1",
    ] {
        setup.run(line).ok();
    }
    let new = setup.output("scan");
    let refused = setup.run("restore backups --prefix a/");
    refused
        .says(2, "such as a/status/cancelled")
        .says(2, "--newer-keys");
    assert_eq!(setup.output("scan"), new);

    setup
        .run("restore backups --prefix a/ --newer-keys keep")
        .ok();
    assert_eq!(
        setup.output("scan a/"),
        "a/order\topen\na/status/cancelled\t1\na/status/open\t1\n"
    );
    setup
        .run("restore backups --prefix a/ --newer-keys delete")
        .ok();
    assert_eq!(setup.output("scan"), format!("{old}b\t1\n"));
}

#[test]
fn a_restore_that_matches_nothing_says_so_and_deletes_nothing() {
    let setup = Setup::new();
    for line in ["put a 1", "backup backups", "put b 1"] {
        setup.run(line).ok();
    }
    let restored = setup.run("restore backups --prefix b --newer-keys delete");
    restored.says(1, "has no key with the prefix b");
    assert_eq!(setup.output("get b"), "1");
}

#[test]
fn a_restore_takes_a_tuple_as_its_prefix() {
    let setup = Setup::new();
    for key in [r#"("acme",1)"#, r#"("acme2",1)"#, r#"("acme\x00",1)"#] {
        setup
            .run(&format!("put {key} value --key-encoding tuple"))
            .ok();
    }
    setup.run("backup backups").ok();
    setup
        .run(r#"restore backups --ns rescued --prefix ("acme",) --key-encoding tuple"#)
        .ok();
    assert_eq!(
        setup.output("scan --ns rescued --tuples"),
        "(\"acme\", 1)\tvalue\n"
    );
}

#[test]
fn only_the_owner_can_read_a_backup_or_an_export() {
    let setup = Setup::new();
    setup.run("put a 1").ok();
    let existing = setup.test_dir.path("existing");
    std::fs::create_dir(&existing).unwrap();
    for line in ["backup new", "backup existing", "export --output export"] {
        let mut firn = Command::new("sh");
        firn.args(["-c", r#"umask 022; exec "$@""#, "sh"])
            .arg(this_build());
        firn.args(line.split(' '))
            .args(["--server", &setup.server.address]);
        child::succeed(firn.current_dir(setup.test_dir.dir.path()));
    }
    let mut private = vec![setup.test_dir.path("new"), setup.test_dir.path("export")];
    let inside = std::fs::read_dir(existing)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    private.extend(inside);
    assert!(
        private[2..].iter().any(|path| path.is_file()),
        "{private:?}"
    );
    for path in private {
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{}", path.display());
    }
}
