//! The recovery steps of the manual, and a data directory that is replaced under a running server.

use std::process::{Command, Stdio};

use firn_testkit::process::{Server, TestDir, child, remove_settings};

use crate::backup::commands::{now, wait_until_uploaded};

/// The commands of the section "Restore the whole store".
fn recovery_steps() -> Vec<String> {
    let page = include_str!("../../../docs/guides/restore.md");
    let section = page
        .split("## Restore the whole store")
        .nth(1)
        .unwrap()
        .split("\n## ")
        .next()
        .unwrap();
    let blocks = section
        .split("```sh\n")
        .skip(1)
        .map(|rest| rest.split("```").next().unwrap());
    let lines = blocks
        .flat_map(str::lines)
        .map(|line| line.trim().to_owned());
    lines.filter(|line| !line.is_empty()).collect()
}

#[test]
fn the_recovery_steps_undo_a_mistake() {
    let test_dir = TestDir::new();
    let (root, backups) = (
        test_dir.dir.path().to_str().unwrap(),
        test_dir.path("backups"),
    );
    let backups = backups.to_str().unwrap();
    let start = || {
        Server::start(
            &test_dir.path("data"),
            &["--backup-to", backups, "--backup-lag", "1s"],
        )
    };
    let mut service = Some(start());
    let address = service.as_ref().unwrap().address.clone();
    test_dir
        .run(&["put", "precious", "1", "--server", &address])
        .ok();
    wait_until_uploaded(&address);
    let before = now();
    wait_until_uploaded(&address);
    test_dir
        .run(&["del", "precious", "--server", &address])
        .ok();

    let (mut temporary, mut printed) = (None::<Server>, String::new());
    for mut step in recovery_steps() {
        // The steps are for a machine with systemd, and only GNU's `mv` has this flag.
        if cfg!(target_os = "macos") {
            step = step.replace("mv -T ", "mv ");
        }
        let step = step
            .replace("/var/lib/firn", root)
            .replace("s3://my-bucket/firn", backups);
        let address = temporary
            .as_ref()
            .map_or("127.0.0.1:0", |server| &server.address);
        let step = step
            .replace("2026-12-20 14:05", &before)
            .replace("127.0.0.1:8099", address);
        let mut shell = Command::new("sh");
        remove_settings(&mut shell);
        let program = format!("exec {} ", firn_testkit::process::this_build().display());
        shell.arg("-c").arg(
            step.strip_prefix("firn ")
                .map_or(step.clone(), |rest| program + rest),
        );
        // The operator's shell may have the server's settings.
        shell.env("FIRN_BACKUP_TO", backups).stdin(Stdio::null());
        match step.split(' ').take(2).collect::<Vec<_>>()[..] {
            ["systemctl", "stop"] => {
                let mut server = service.take().unwrap();
                server.signal("TERM");
                assert_eq!(server.wait(), 0);
            }
            ["systemctl", "start"] => service = Some(service.take().unwrap_or_else(start)),
            ["chown", _] => {}
            ["firn", "serve"] => {
                let child = shell
                    .stdout(Stdio::piped())
                    .stderr(Stdio::piped())
                    .spawn()
                    .unwrap();
                temporary = Some(Server::of(child).unwrap());
            }
            _ => {
                let output = child::output(&mut shell);
                assert!(output.status.success(), "{step}: {output:?}");
                printed.push_str(&String::from_utf8_lossy(&output.stdout));
                // The step that uses the temporary server ends with Ctrl-C.
                if let Some(mut server) = temporary.take() {
                    server.signal("TERM");
                    assert_eq!(server.wait(), 0);
                }
            }
        }
    }
    assert!(printed.contains("precious\t1"), "{printed}");
    let server = service.unwrap();
    assert_eq!(
        test_dir
            .run(&["get", "precious", "--server", &server.address])
            .ok(),
        b"1"
    );
    test_dir.run(&["verify", "--data-dir", "data.old"]).ok();
    wait_until_uploaded(&server.address);
    // The old store has a write that the new one lacks, so the next restore asks which of the two is meant.
    let asked = test_dir.run(&["restore", backups, "again"]).fails(2);
    assert_eq!(asked.stderr.matches("--store ").count(), 2, "{asked:?}");
}

#[test]
fn a_server_stops_when_its_directory_is_replaced() {
    let test_dir = TestDir::new();
    test_dir
        .run(&["put", "other", "1", "--data-dir", "restored"])
        .ok();
    let before = crate::cli::foreign_files::read_tree(&test_dir.path("restored"));
    let mut server = Server::start(&test_dir.path("data"), &[]);
    test_dir
        .run(&["put", "own", "1", "--server", &server.address])
        .ok();
    std::fs::rename(test_dir.path("data"), test_dir.path("data.old")).unwrap();
    std::fs::rename(test_dir.path("restored"), test_dir.path("data")).unwrap();
    // The shutdown would flush into the new directory.
    assert_eq!(server.wait(), 2);
    assert!(crate::cli::foreign_files::read_tree(&test_dir.path("data")) == before);
    test_dir.run(&["verify", "--data-dir", "data.old"]).ok();
    assert_eq!(
        test_dir.run(&["get", "own", "--data-dir", "data.old"]).ok(),
        b"1"
    );
}
