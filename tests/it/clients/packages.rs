//! Installs the wheel and the npm package into empty projects, and runs their tests there.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use firn_api::http::UserBody;
use firn_client::blocking::Client;
use firn_testkit::address::free_address;
use firn_testkit::certificates::{authority, issue};
use firn_testkit::process::{Server, TestDir, remove_settings, this_build};
use firn_testkit::size::sized;

use super::proxy::Proxy;
use crate::cluster::failover::run_alone;

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/packages");
const PASSWORD: &str = "a long p\u{e4}ssword";
/// One for HTTP and one for peers, on each of three nodes and on that of a second shard.
const CLUSTER_ADDRESSES: usize = 8;

/// The two projects. All tests share them.
pub(crate) struct Projects(PathBuf);

impl Projects {
    pub(crate) fn install() -> Self {
        let dir = Path::new(env!("CARGO_TARGET_TMPDIR"));
        fs::create_dir_all(dir).unwrap();
        let lock = File::create(dir.join("client-packages.lock")).unwrap();
        lock.lock().unwrap();
        // Downloads may take longer than `child` waits.
        let installed = Command::new("sh")
            .arg(format!("{SOURCES}/install.sh"))
            .arg(dir)
            .output()
            .unwrap();
        assert!(installed.status.success(), "{installed:?}");
        Self(dir.join("client-packages"))
    }

    pub(crate) fn python(&self) -> Command {
        let mut python = Command::new(self.0.join("python/bin/python3"));
        python.current_dir(self.0.join("python"));
        python
    }

    pub(crate) fn node(&self) -> Command {
        let mut node = Command::new("node");
        node.current_dir(self.0.join("node"));
        node
    }
}

/// Runs a file of tests with a server, a proxy in front of it, and a server with TLS and users.
fn run_tests(mut program: Command, file: &str) {
    let test_dir = TestDir::new();
    let server = Server::start(&test_dir.path("plain"), &[]);
    program.env("SERVER", &server.address);
    program.env("PROXY", &Proxy::start(&server.address).address);
    program.env("DEAD", free_address());

    let ca = authority(1);
    let files = issue(test_dir.dir.path(), &ca, &[&ca], "127.0.0.1");
    let password_file = test_dir.path("password");
    fs::write(&password_file, PASSWORD).unwrap();
    let flags = [
        format!("--tls-cert={}", files.cert.display()),
        format!("--tls-key={}", files.key.display()),
        format!("--password-file={}", password_file.display()),
    ];
    let secure = Server::start(
        &test_dir.path("secure"),
        &flags.each_ref().map(String::as_str),
    );
    let url = format!("https://{}", secure.address);
    let builder = firn_client::Client::builder(&url).ca(ca.pem());
    let admin = Client::build(builder.user("default", PASSWORD)).unwrap();
    let reader = UserBody {
        grants: Some(vec!["read".into()]),
        new_token: Some("test".into()),
        ..UserBody::default()
    };
    let token = admin.set_user("reader", &reader).unwrap().unwrap();
    program.env("SECURE", url).env("PASSWORD", PASSWORD);
    program.env("READER_TOKEN", token);
    program.env("CA", &files.ca);
    program.env("NODE_EXTRA_CA_CERTS", &files.ca);

    run_with_binary(program.arg(Path::new(SOURCES).join(file)));
}

/// Runs tests whose private servers are of this build.
fn run_with_binary(program: &mut Command) {
    // A whole file of tests may take longer than `child` waits for one command. The test runner ends one that hangs.
    program.env("FIRN_BINARY", this_build());
    assert!(program.stdin(Stdio::null()).status().unwrap().success());
}

/// Runs `faults.py`, which starts its own cluster. Its waits have limits, and a kill would leave its nodes behind.
fn run_faults(test: &str, flags: &[&str]) {
    let mut python = Projects::install().python();
    let _alone = run_alone();
    remove_settings(&mut python);
    python.arg(Path::new(SOURCES).join("faults.py"));
    python.arg(test).arg(this_build()).args(flags);
    python.arg("--addresses");
    for _ in 0..CLUSTER_ADDRESSES {
        python.arg(free_address());
    }
    assert!(python.status().unwrap().success());
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn python() {
    run_tests(Projects::install().python(), "test_client.py");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn typescript() {
    run_tests(Projects::install().node(), "client.test.mjs");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn python_features() {
    run_tests(Projects::install().python(), "test_features.py");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn typescript_features() {
    run_tests(Projects::install().node(), "features.test.mjs");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn typescript_policy() {
    run_tests(Projects::install().node(), "policy.test.mjs");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn typescript_dispatcher() {
    run_tests(Projects::install().node(), "dispatcher.test.mjs");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn typescript_groups() {
    run_tests(Projects::install().node(), "groups.test.mjs");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn typescript_bulk() {
    run_tests(Projects::install().node(), "bulk.test.mjs");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn python_policy() {
    run_tests(Projects::install().python(), "test_policy.py");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn python_groups() {
    run_tests(Projects::install().python(), "test_groups.py");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn python_bulk() {
    run_tests(Projects::install().python(), "test_bulk.py");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn python_gevent() {
    run_tests(Projects::install().python(), "test_gevent.py");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn python_forks() {
    run_tests(Projects::install().python(), "test_forks.py");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn typescript_under_opentelemetry() {
    run_tests(Projects::install().node(), "traced.test.mjs");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn python_tuples() {
    run_tests(Projects::install().python(), "test_tuples.py");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn typescript_tuples() {
    run_tests(Projects::install().node(), "tuples.test.mjs");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn python_test_server() {
    run_tests(Projects::install().python(), "test_testing.py");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn typescript_test_server() {
    run_tests(Projects::install().node(), "testing.test.mjs");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn python_locks() {
    run_tests(Projects::install().python(), "test_locks.py");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn typescript_locks() {
    run_tests(Projects::install().node(), "locks.test.mjs");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn python_spans() {
    run_tests(Projects::install().python(), "test_spans.py");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn typescript_spans() {
    run_tests(Projects::install().node(), "spans.test.mjs");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn python_conveniences() {
    run_tests(Projects::install().python(), "test_conveniences.py");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn typescript_conveniences() {
    run_tests(Projects::install().node(), "conveniences.test.mjs");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn python_transactions() {
    run_tests(Projects::install().python(), "test_transactions.py");
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn python_examples() {
    let mut pytest = Projects::install().python();
    pytest.args(["-m", "pytest", "-q", "-p", "no:cacheprovider"]);
    run_with_binary(pytest.args(["test_order_book.py", "test_orders.py"]));
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn typescript_order_book() {
    run_with_binary(Projects::install().node().arg("order_book.test.mts"));
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn faults_lose_no_call_of_a_burst() {
    let calls = sized("--calls=1000", "--calls=10000");
    run_faults("burst", &[calls, "--timeout=240"]);
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn faults_leave_the_registries_right() {
    run_faults("registry", &sized(vec![], vec!["--long"]));
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn faults_leave_a_lock_fair() {
    run_faults("locks", &[]);
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn faults_leave_each_order_counted_and_consumed_once() {
    run_faults("orders", &[]);
}
