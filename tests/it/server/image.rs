//! The variables of the container image, with a directory in place of its volume. `deploy/check.sh` runs the image.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use firn_testkit::process::{ProcessOutput, Server, TestDir, child, command};

const DOCKERFILE: &str = include_str!("../../../deploy/docker/Dockerfile");
const VOLUME: &str = "/var/lib/firn";
const LISTENERS: &str = "--http 127.0.0.1:0 --resp off";

fn variables_of_image() -> BTreeMap<String, String> {
    let joined = DOCKERFILE.replace("\\\n", " ");
    let lines = joined.lines().filter_map(|line| line.strip_prefix("ENV "));
    let mut variables = BTreeMap::new();
    for pair in lines.flat_map(str::split_whitespace) {
        let (name, value) = pair.split_once('=').unwrap();
        variables.insert(name.to_owned(), value.to_owned());
    }
    variables
}

/// A command as a read-only container runs it: it has no /tmp, and works in its volume.
fn in_container(volume: &Path, line: &str) -> Command {
    let mut firn = command();
    firn.env("TMPDIR", "/dev/null/tmp");
    for (name, value) in variables_of_image() {
        firn.env(name, value.replace(VOLUME, volume.to_str().unwrap()));
    }
    firn.current_dir(volume).args(line.split(' '));
    firn
}

fn serve(volume: &Path, flags: &str) -> Result<Server, ProcessOutput> {
    let mut firn = in_container(volume, &format!("serve {LISTENERS} {flags}"));
    firn.stdout(Stdio::piped()).stderr(Stdio::piped());
    Server::of(firn.spawn().unwrap())
}

fn write_config(test_dir: &TestDir, data_dir: &str) {
    let text = format!("data_dir = '{data_dir}'");
    fs::write(test_dir.path("firn.toml"), text).unwrap();
}

#[test]
fn no_store_is_created_while_the_file_names_another_directory() {
    let test_dir = TestDir::new();
    let volume = test_dir.dir.path();
    write_config(&test_dir, "mounted");
    for flags in ["", " --peer-addr 127.0.0.1:0 --init-cluster"] {
        let Err(refused) = serve(volume, &format!("--config firn.toml{flags}")) else {
            panic!("the server has started with{flags}");
        };
        refused.says(2, "says mounted, but FIRN_DATA_DIR overrides");
    }
    let node = "--http 127.0.0.1:1 --resp off --peer-addr 127.0.0.1:2";
    for line in [
        format!("config check --config firn.toml {LISTENERS}"),
        format!("cluster init --config firn.toml {node}"),
    ] {
        let output = child::output(&mut in_container(volume, &line));
        assert_eq!(output.status.code(), Some(2), "{line}: {output:?}");
    }
    assert!(!test_dir.path("data").exists());
    assert!(!test_dir.path("mounted").exists());
}

#[test]
fn a_file_of_printed_defaults_leaves_the_directory_to_the_variable() {
    let test_dir = TestDir::new();
    let printed = test_dir.run(&["config", "print"]);
    assert!(printed.text().contains("data_dir = "), "{printed:?}");
    fs::write(test_dir.path("firn.toml"), printed.text()).unwrap();
    let _server = serve(test_dir.dir.path(), "--config firn.toml").unwrap();
    assert!(test_dir.path("data").exists());
}

#[test]
fn an_existing_volume_opens_whatever_the_file_says() {
    for (first_start, next_start) in [
        ("--memory 32MiB", "--config firn.toml"),
        (
            "--peer-addr 127.0.0.1:0 --init-cluster",
            "--peer-addr 127.0.0.1:0 --config firn.toml",
        ),
    ] {
        let test_dir = TestDir::new();
        let volume = test_dir.dir.path();
        let first = serve(volume, first_start).unwrap();
        let put = ["put", "order", "paid", "--server", &first.address];
        test_dir.run(&put).ok();
        first.kill();
        write_config(&test_dir, "mounted");
        let next = serve(volume, next_start).unwrap();
        let get = ["get", "order", "--server", &next.address];
        assert_eq!(test_dir.run(&get).ok(), b"paid");
    }
}

#[test]
fn another_spelling_of_the_directory_or_a_flag_is_no_conflict() {
    for (data_dir, flags) in [
        ("./data/", "--config firn.toml"),
        ("link/data", "--config firn.toml"),
        ("mounted", "--config firn.toml --data-dir chosen"),
    ] {
        let test_dir = TestDir::new();
        std::os::unix::fs::symlink(".", test_dir.path("link")).unwrap();
        write_config(&test_dir, data_dir);
        serve(test_dir.dir.path(), flags).unwrap();
    }
}

#[test]
fn keys_are_restored_with_only_the_volume_writable() {
    let test_dir = TestDir::new();
    let volume = test_dir.dir.path();
    let server = serve(volume, "--memory 32MiB").unwrap();
    let run = |line: &str| {
        let line = format!("{line} --server {}", server.address);
        child::succeed(&mut in_container(volume, &line))
    };
    run("put user/1 Ada");
    run("backup backups");
    run("restore backups --prefix user/ --ns rescued");
    assert_eq!(run("get user/1 --ns rescued"), b"Ada");
    run("import - --format csv --key id --type json");
}
