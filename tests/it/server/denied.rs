//! A denied permission names the file, the user and a remedy.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::process::Command;

use firn_testkit::http::Connection;
use firn_testkit::process::{
    Server, TestDir, child, command, remove_settings, spawn_through, this_build,
};
use firn_testkit::wait::until;

const ROOT: u32 = 0;
const SERVE: &str = "serve --http 127.0.0.1:0 --resp off";

/// A directory with the file `secret`, which nobody may read, and the directory `locked`, which nobody may write.
struct Restricted {
    test_dir: TestDir,
    uid: u32,
}

impl Restricted {
    fn new() -> Self {
        let test_dir = TestDir::new();
        fs::write(test_dir.path("secret"), "").unwrap();
        fs::create_dir(test_dir.path("locked")).unwrap();
        for (name, mode) in [("secret", 0o000), ("locked", 0o500)] {
            fs::set_permissions(test_dir.path(name), Permissions::from_mode(mode)).unwrap();
        }
        let uid = fs::metadata(test_dir.path("secret")).unwrap().uid();
        Self { test_dir, uid }
    }

    /// Permissions do not bind root, unless it gives up its capabilities.
    fn firn(&self) -> Command {
        let mut firn = command();
        if self.uid == ROOT {
            firn = Command::new("setpriv");
            firn.args(["--bounding-set=-all", "--inh-caps=-all"]);
            firn.arg(this_build());
            remove_settings(&mut firn);
        }
        firn.current_dir(self.test_dir.dir.path());
        firn
    }

    /// The messages of a command that must fail.
    #[track_caller]
    fn failure(&self, mut firn: Command, line: &str) -> String {
        let output = child::output(firn.args(line.split(' ')));
        assert!(!output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    #[track_caller]
    fn assert_explains(&self, message: &str, file: &str, process: &str) {
        for part in [
            file,
            &format!("{process} runs as the user"),
            &format!("UID {}", self.uid),
            "give that user access",
        ] {
            assert!(message.contains(part), "no {part:?} in {message}");
        }
        assert_eq!(message.matches("runs as").count(), 1, "{message}");
    }
}

#[test]
fn a_start_or_a_command_that_is_denied_a_file_says_who_and_what_to_do() {
    let restricted = Restricted::new();
    let put = ["put", "k", "v", "--data-dir", "db"];
    restricted.test_dir.run(&put).ok();
    let node = "--peer-addr 127.0.0.1:0 --init-cluster";
    for (line, file) in [
        (&*format!("{SERVE} --data-dir locked/data"), "locked/data"),
        (
            &format!("{SERVE} --data-dir locked/data {node}"),
            "locked/data",
        ),
        (&format!("{SERVE} --config secret"), "secret"),
        (&format!("{SERVE} --password-file secret"), "secret"),
        (&format!("{SERVE} --users-file secret"), "secret"),
        (
            &format!("{SERVE} --tls-cert secret --tls-key secret"),
            "secret",
        ),
        ("config check --data-dir locked/data", "locked/data"),
        ("import secret --data-dir db", "secret"),
        ("export --output locked/out --data-dir db", "locked/out"),
        ("backup locked/backups --data-dir db", "locked/backups"),
    ] {
        let message = restricted.failure(restricted.firn(), line);
        restricted.assert_explains(&message, file, "this command");
    }
}

#[test]
fn a_temporary_directory_that_cannot_be_written_names_its_variable() {
    let restricted = Restricted::new();
    for line in ["put k v --data-dir db", "backup backups --data-dir db"] {
        child::succeed(restricted.firn().args(line.split(' ')));
    }
    for line in [
        "restore backups --prefix k --ns rescued --data-dir db",
        "import - --format csv --key id --type json --data-dir db",
    ] {
        let mut firn = restricted.firn();
        firn.env("TMPDIR", restricted.test_dir.path("locked"));
        let message = restricted.failure(firn, line);
        restricted.assert_explains(&message, "locked", "this command");
        assert!(message.contains("set TMPDIR"), "{message}");
    }
}

#[test]
fn a_running_server_that_is_denied_a_file_names_its_own_user() {
    let restricted = Restricted::new();
    let flags = [
        "--checkpoint-dir",
        "locked/checkpoints",
        "--backup-to",
        "locked/backups",
    ];
    let data = restricted.test_dir.path("data");
    let server = Server::of(spawn_through(restricted.firn(), &data, &flags)).unwrap();
    let line = format!("backup backups --server {}", server.address);
    let message = restricted.failure(restricted.firn(), &line);
    restricted.assert_explains(&message, "locked/checkpoints", "the server");

    let error = until("no task reports the denied backup", || {
        let mut connection = Connection::open(&server.address).unwrap();
        let reply = connection.request("GET", "/v1/status", b"").unwrap();
        let status: serde_json::Value = serde_json::from_slice(&reply.body).unwrap();
        let tasks = status["tasks"].as_array().unwrap();
        let mut errors = tasks.iter().filter_map(|task| task["last_error"].as_str());
        errors
            .find(|error| error.contains("locked/backups"))
            .map(str::to_owned)
    });
    restricted.assert_explains(&error, "locked/backups", "the server");
}
