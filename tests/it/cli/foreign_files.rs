//! No command removes or changes a file that FirnDB did not create, even if it has one of FirnDB's names.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use firn_testkit::process::{Node, ProcessOutput, Server, TestDir, child, command, spawn_through};
use firn_testkit::wait::until;

use crate::backup::bucket::Bucket;

/// File contents by relative path.
pub(crate) type Files = BTreeMap<String, Vec<u8>>;

/// Names that the engine overwrites or removes.
const ENGINE_NAMES: [&str; 9] = [
    "000001.sst",
    "000002.blob",
    "BALLAST",
    "CURRENT",
    "CURRENT.tmp",
    "MANIFEST-000001",
    "MANIFEST-000009",
    "wal/0000000000000001.wal",
    "wal/0000000000000002.tmp",
];
/// Names that only a node overwrites or removes.
const NODE_NAMES: [&str; 12] = [
    "CLUSTER.tmp",
    "HOME",
    "HOME.tmp",
    "LAG",
    "PEERS",
    "PEERS.tmp",
    "incoming/0123456789abcdef-10",
    "raft/0000000000000001.tmp",
    "snapshots/1-1-0/000001.sst",
    "state-000001/000001.sst",
    "state-000002.partial/000001.sst",
    "wal.gone/0000000000000001.wal",
];

/// Foreign files with these names, each longer than any header of FirnDB.
fn foreign<S: AsRef<str>>(names: impl IntoIterator<Item = S>) -> Files {
    let file = |name: S| {
        let name = name.as_ref();
        (name.into(), format!("foreign {name}\n").repeat(8).into())
    };
    names.into_iter().map(file).collect()
}

/// Writes files that are a week old.
pub(crate) fn plant(root: &Path, files: &Files) {
    for (name, bytes) in files {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, bytes).unwrap();
        let old = SystemTime::now() - Duration::from_secs(7 * 86_400);
        fs::File::open(&path).unwrap().set_modified(old).unwrap();
    }
}

pub(crate) fn read_tree(root: &Path) -> Files {
    let mut files = Files::new();
    for entry in fs::read_dir(root).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if entry.path().is_dir() {
            let inner = read_tree(&entry.path()).into_iter();
            files.extend(inner.map(|(inner, bytes)| (format!("{name}/{inner}"), bytes)));
        } else {
            files.insert(name, fs::read(entry.path()).unwrap());
        }
    }
    files
}

#[track_caller]
fn assert_unchanged(root: &Path, planted: &Files) {
    for (name, bytes) in planted {
        let found = fs::read(root.join(name)).ok();
        assert!(found.as_ref() == Some(bytes), "{name} was changed");
    }
}

/// Runs a command line whose words have no spaces.
pub(crate) fn run(test_dir: &TestDir, line: &str) -> ProcessOutput {
    test_dir.run(&line.split(' ').collect::<Vec<_>>())
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

/// A backup destination: the directory `dest`, or a prefix in a bucket.
struct Destination {
    test_dir: TestDir,
    bucket: Option<Bucket>,
}

impl Destination {
    fn new(bucket: Option<Bucket>) -> Self {
        let test_dir = TestDir::new();
        fs::write(test_dir.path("key"), "a key of thirty-two characters..").unwrap();
        run(&test_dir, "put a 1 --data-dir data").ok();
        Self { test_dir, bucket }
    }

    fn address(&self) -> String {
        match self.bucket {
            Some(_) => "s3://b/dest".into(),
            None => self.test_dir.path("dest").display().to_string(),
        }
    }

    fn command(&self) -> Command {
        let mut command = command();
        command.current_dir(self.test_dir.dir.path());
        command.envs(self.bucket.iter().flat_map(Bucket::variables));
        command
    }

    /// Runs a command line in which `DEST` stands for the destination.
    fn run(&self, line: &str) -> ProcessOutput {
        let words = line.split(' ');
        let words = words.map(|word| word.replace("DEST", &self.address()));
        let output = child::output(self.command().args(words));
        ProcessOutput {
            code: output.status.code().unwrap_or(-1),
            stdout: output.stdout,
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }

    fn plant(&self, files: &Files) {
        let Some(bucket) = &self.bucket else {
            return plant(&self.test_dir.path("dest"), files);
        };
        let files = files.clone().into_iter();
        let objects = files.map(|(name, bytes)| (format!("dest/{name}"), bytes));
        bucket.state.lock().unwrap().objects.extend(objects);
    }

    fn clear(&self) {
        match &self.bucket {
            Some(bucket) => bucket.state.lock().unwrap().objects.clear(),
            None => fs::remove_dir_all(self.test_dir.path("dest")).unwrap(),
        }
    }

    /// All files, and for a bucket the number of writing requests so far.
    fn contents(&self) -> (Files, u64) {
        let Some(bucket) = &self.bucket else {
            return (read_tree(&self.test_dir.path("dest")), 0);
        };
        let state = bucket.state.lock().unwrap();
        let objects = state.objects.clone().into_iter();
        let files = objects.map(|(key, bytes)| (key["dest/".len()..].into(), bytes));
        (files.collect(), state.writes)
    }
}

/// Foreign files under every kind of name in a destination.
fn destination_files() -> Files {
    let (hash, chain) = ("ab".repeat(32), "chains/1500000000000-0123abcd");
    let mut files = foreign([
        "config".into(),
        "tmp/0123456789abcdef".into(),
        "tmp/report.txt".into(),
        format!("data/ab/{hash}"),
        format!("data/data/ab/{hash}"),
        format!("{chain}/part"),
        format!("{chain}/log/0000000000000001"),
        format!("{chain}/log/0000000000000002"),
        "chains/1500000000001-0123abcd/log/0000000000000001".into(),
        "chains/notes/log/1".into(),
        "chains/notes/base/1-2-3".into(),
    ]);
    files.insert(format!("data/cd/{}", "cd".repeat(32)), Vec::new());
    files
}

const READ_ONLY: [&str; 4] = [
    "backup list DEST",
    "backup verify DEST",
    "backup prune DEST --keep 1ms --keep-count 1 --dry-run",
    "restore DEST restored",
];

fn check_destination(dest: &Destination, key: &str) {
    let run = |line: &str| dest.run(&format!("{line}{key}"));
    // A destination with other data is refused, whichever name the data has.
    for (name, bytes) in destination_files() {
        dest.plant(&[(name.clone(), bytes)].into());
        let before = dest.contents();
        let refused = run("backup DEST --data-dir data").fails(2);
        assert!(refused.stderr.contains(&name), "{refused:?}");
        assert!(dest.contents() == before, "{name}");
        dest.clear();
    }
    for mut files in [Files::new(), foreign(["firn-backups"])] {
        files.extend(destination_files());
        dest.plant(&files);
        let before = dest.contents();
        let writing = [
            "backup DEST --data-dir data",
            "backup prune DEST --keep 1ms --keep-count 1",
        ];
        for line in READ_ONLY.iter().chain(&writing) {
            assert_ne!(run(line).code, 0, "{line}");
            assert!(dest.contents() == before, "{line}");
        }
        dest.clear();
    }

    // A fresh mount is accepted. Foreign files that arrive later stay.
    let mut planted = foreign(["lost+found/#12", ".snapshot/hourly"]);
    dest.plant(&planted);
    run("backup DEST --data-dir data").ok();
    let first = dest.contents().0;
    let base = first.keys().find(|name| name.contains("/base/")).unwrap();
    let own_chain = base.split_once("/base/").unwrap().0;
    let in_own_chain = ["part", "base/README", "log/README"];
    planted.extend(foreign(
        in_own_chain.map(|name| format!("{own_chain}/{name}")),
    ));
    planted.extend(destination_files());
    // A copy of one of FirnDB's objects, which is not authentic under another name.
    let chunk = first.iter().find(|(name, _)| name.starts_with("data/"));
    let copy = format!("data/ef/{}", "ef".repeat(32));
    planted.insert(copy, chunk.unwrap().1.clone());
    dest.plant(&planted);
    dest.run("put a 2 --data-dir data").ok();
    run("backup DEST --data-dir data").ok();
    // Everything is old enough to be pruned.
    dest.plant(&dest.contents().0);
    let before = dest.contents();
    for line in READ_ONLY {
        run(line).ok();
        assert!(dest.contents() == before, "{line}");
    }
    let pruned = run("backup prune DEST --keep 1ms --keep-count 1");
    assert!(pruned.text().starts_with("removed 1 backups"), "{pruned:?}");
    assert!(!pruned.text().contains(" 0 chunks"), "{pruned:?}");
    assert!(!dest.contents().0.contains_key(base));

    // Repeat the check with a server, which prunes after each backup.
    let address = dest.address();
    let mut flags = vec!["--backup-to", &address, "--memory", "32MiB"];
    if !key.is_empty() {
        flags.extend(["--backup-key-file", "key"]);
    }
    let child = spawn_through(dest.command(), &dest.test_dir.path("data"), &flags);
    let mut server = Server::of(child).ok().unwrap();
    until("the server makes no backup", || {
        (run("backup list DEST").text().lines().count() == 3).then_some(())
    });
    server.signal("TERM");
    assert_eq!(server.wait(), 0);
    run("backup verify DEST").ok();
    run("restore DEST last").ok();
    assert_eq!(dest.run("get a --data-dir last").ok(), b"2");
    let after = dest.contents().0;
    for (name, bytes) in &planted {
        assert!(after.get(name) == Some(bytes), "{name} was changed");
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn foreign_files_in_a_backup_directory_stay() {
    check_destination(&Destination::new(None), "");
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn foreign_objects_in_a_bucket_stay() {
    check_destination(&Destination::new(Some(Bucket::start())), " --key-file key");
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn foreign_directories_with_scratch_names_stay() {
    let test_dir = TestDir::new();
    let scratch_names = [
        "data.backup",
        "copy.partial",
        "restored.restoring",
        "restored.restoring/files",
        "restored.restoring/store",
        "data.checkpoints/.backup",
        "data.checkpoints/.rehearsal",
        "data.checkpoints/.copy-0123456789abcdef",
        "data.checkpoints/monday.partial",
    ];
    let inside = |dir| ["000001.sst", "CURRENT"].map(|name| format!("{dir}/{name}"));
    let mut planted = foreign(scratch_names.into_iter().flat_map(inside));
    planted.extend(foreign([
        "data.backup-1/FIRN-SCRATCH",
        "data.backup-1/work",
        "data/LOCK",
        "data/TIMES",
        "data/lost/000001.sst",
        "data/lost+found/#12",
        "data/firn-doctor-1.tmp",
        "dump.partial",
        "man/firn.1",
    ]));
    plant(test_dir.dir.path(), &planted);
    symlink("data.backup", test_dir.path("linked.partial")).unwrap();
    symlink("data.backup", test_dir.path("linked2.restoring")).unwrap();
    for line in [
        "put a 1 --data-dir data",
        "backup dest --data-dir data",
        "checkpoint copy --data-dir data",
        "checkpoint linked/ --data-dir data",
        "restore dest restored",
        "restore dest linked2/",
        "restore dest --data-dir data --ns rescued",
        "export --format dump --output dump --data-dir data",
        "import dump --data-dir data",
        "verify --data-dir data",
        "inspect --data-dir data",
        "repair --yes --data-dir data",
        "man --dir pages",
        "man --dir pages",
    ] {
        run(&test_dir, line).ok();
        assert_unchanged(test_dir.dir.path(), &planted);
    }
    run(&test_dir, "man --dir man").fails(2);
    // Ignore the exit code of `doctor`, which depends on the machine.
    run(&test_dir, "doctor --data-dir data");

    let dest = test_dir.path("served").display().to_string();
    let mut node = Node::new(&test_dir, "data");
    let flags = ["--backup-to", &dest, "--backup-rehearse", "1h"];
    node.flags(&[&flags[..], &["--init-cluster"]].concat());
    for flags in [&[][..], &flags] {
        let server = Server::start(&test_dir.path("data"), flags);
        let at = &server.address;
        run(&test_dir, &format!("backup dest --server {at}")).ok();
    }
    node.start();
    until("no test restore", || {
        node.log_text()
            .contains("newest backup succeeded")
            .then_some(())
    });
    run(
        &test_dir,
        &format!("checkpoint monday --server {}", node.http),
    )
    .ok();
    assert_eq!(node.stop(), 0);
    assert_unchanged(test_dir.dir.path(), &planted);
    // FirnDB's own scratch directories are gone, including those of the killed servers.
    let scratch_files = read_tree(test_dir.dir.path()).into_keys();
    let scratch_files: Vec<_> = scratch_files
        .filter(|name| name.contains("SCRATCH"))
        .collect();
    assert_eq!(
        scratch_files,
        [
            "data.backup-1/FIRN-SCRATCH",
            "data/backup-spool/FIRN-SCRATCH",
            "data/change-index/FIRN-SCRATCH"
        ]
    );
}

#[test]
fn a_destination_may_be_beside_or_inside_the_data_directory() {
    let test_dir = TestDir::new();
    run(&test_dir, "put a 1 --data-dir data").ok();
    for dest in ["data.backup", "data/backups"] {
        run(&test_dir, &format!("backup {dest} --data-dir data")).ok();
    }
    for dest in ["data", "."] {
        let refused = run(&test_dir, &format!("backup {dest} --data-dir data")).fails(2);
        assert!(refused.stderr.contains("holds other data"), "{refused:?}");
    }
    let outer = test_dir.path("data.backup");
    plant(&outer, &read_tree(&outer));
    // Another store's backups below `data/` of a destination, as earlier releases allowed.
    run(&test_dir, "put a 1 --data-dir other").ok();
    run(&test_dir, "put b 2 --data-dir other").ok();
    run(&test_dir, "backup inner --data-dir other").ok();
    plant(&outer.join("data"), &read_tree(&test_dir.path("inner")));
    let dests = ["data.backup", "data/backups", "data.backup/data"];
    run(
        &test_dir,
        "backup prune data.backup --keep 1ms --keep-count 1",
    )
    .ok();
    for (at, dest) in dests.iter().enumerate() {
        run(&test_dir, &format!("restore {dest} r{at}")).ok();
        assert_eq!(
            run(&test_dir, &format!("get a --data-dir r{at}")).ok(),
            b"1"
        );
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn no_database_is_created_over_foreign_files() {
    let test_dir = TestDir::new();
    let mut cases: Vec<Files> = ENGINE_NAMES.map(|name| foreign([name])).into();
    // A directory as LevelDB or RocksDB would leave it.
    let mut other_engine = foreign(["000001.sst", "MANIFEST-000005", "LOCK", "TIMES"]);
    other_engine.insert("CURRENT".into(), b"MANIFEST-000005\n".into());
    cases.push(other_engine);
    for (at, files) in cases.iter().enumerate() {
        let dir = test_dir.path(&format!("d{at}"));
        plant(&dir, files);
        for line in [
            "put a 1",
            "get a",
            "verify",
            "repair --yes",
            "checkpoint copy",
            "backup dest",
            "bench --keys 10",
        ] {
            let output = run(&test_dir, &format!("{line} --data-dir d{at}")).fails(2);
            assert!(output.stderr.contains("database"), "{output:?}");
        }
        let refused = Server::try_start(&dir, &[]).err().unwrap();
        assert!(
            refused.stderr.contains("not written by FirnDB"),
            "{refused:?}"
        );
        assert!(read_tree(&dir) == *files, "{:?}", files.keys());
    }
    assert!(!test_dir.path("dest").exists());
}

#[test]
fn no_node_is_created_over_foreign_files() {
    let test_dir = TestDir::new();
    let flags = ["--init-cluster", "--peer-addr", "127.0.0.1:0"];
    for (at, name) in NODE_NAMES.iter().chain(&ENGINE_NAMES).enumerate() {
        let (dir, files) = (test_dir.path(&format!("d{at}")), foreign([name]));
        plant(&dir, &files);
        let refused = Server::try_start(&dir, &flags).expect_err(name);
        let top = name.split('/').next().unwrap();
        assert!(refused.stderr.contains(top), "{refused:?}");
        assert!(read_tree(&dir) == files, "{name}");
    }
}

#[test]
fn a_node_leaves_files_that_are_put_into_its_directory() {
    let test_dir = TestDir::new();
    run(&test_dir, "put a 1 --data-dir node").ok();
    run(&test_dir, "checkpoint copy --data-dir node").ok();
    // The log is on another disk, next to other files.
    fs::rename(test_dir.path("node/wal"), test_dir.path("disk")).unwrap();
    symlink(test_dir.path("disk"), test_dir.path("node/wal")).unwrap();
    let mut planted = foreign(["disk/notes", "disk/lost+found/#12"]);
    plant(test_dir.dir.path(), &planted);
    let mut node = Node::new(&test_dir, "node");
    node.flags(&["--init-cluster"]);
    node.start();
    node.put("b", b"2");
    node.kill();
    planted.extend(foreign([
        "node/snapshots/notes",
        "node/snapshots/1-1-0/000001.sst",
        "node/incoming/notes",
        "node/state-1/notes",
        "node/state-202612/notes",
    ]));
    // A user's checkpoint, whose name looks like that of a snapshot.
    let copy = read_tree(&test_dir.path("copy")).into_iter();
    planted.extend(copy.map(|(name, bytes)| (format!("node/snapshots/2026-12-25/{name}"), bytes)));
    plant(test_dir.dir.path(), &planted);
    node.start();
    assert_eq!((node.get("a"), node.get("b")), (b"1".into(), b"2".into()));
    assert_unchanged(test_dir.dir.path(), &planted);
}

#[test]
fn repair_replaces_nothing_in_lost() {
    let test_dir = TestDir::new();
    run(&test_dir, "put a 1 --data-dir data").ok();
    run(&test_dir, "checkpoint db --data-dir data").ok();
    let dir = test_dir.path("db");
    let mut names = read_tree(&dir).into_keys();
    let table = names.find(|name| name.ends_with(".sst")).unwrap();
    let planted = foreign([format!("lost/{table}")]);
    plant(&dir, &planted);
    fs::write(dir.join(&table), "damaged").unwrap();
    run(&test_dir, "repair --yes --data-dir db").fails(5);
    assert_unchanged(&dir, &planted);
    let kept = fs::read(dir.join(format!("lost/{table}-2")));
    assert_eq!(kept.unwrap(), b"damaged");
}

#[test]
fn new_data_directories_are_private_and_existing_ones_keep_their_mode() {
    let test_dir = TestDir::new();
    fs::create_dir(test_dir.path("shared")).unwrap();
    fs::set_permissions(test_dir.path("shared"), fs::Permissions::from_mode(0o755)).unwrap();
    for line in [
        "put a 1 --data-dir shared",
        "put a 1 --data-dir deep/embedded/",
        "checkpoint copy --data-dir shared",
        "backup dest --data-dir shared",
        "restore dest restored",
    ] {
        run(&test_dir, line).ok();
    }
    let server = Server::start(&test_dir.path("served"), &[]);
    run(
        &test_dir,
        &format!("checkpoint monday --server {}", server.address),
    )
    .ok();
    let _guarded = Server::start(&test_dir.path("guarded"), &["--access-control"]);
    let mut node = Node::new(&test_dir, "node");
    node.flags(&["--init-cluster"]);
    node.start();
    node.wait_until_ready();
    for dir in [
        "deep/embedded",
        "copy",
        "restored",
        "served",
        "guarded",
        "served.checkpoints/monday",
        "node",
    ] {
        assert_eq!(mode(&test_dir.path(dir)), 0o700, "{dir}");
    }
    assert_eq!(mode(&test_dir.path("shared")), 0o755);
}

#[test]
fn only_a_writer_removes_its_own_temporary_files() {
    let dest = Destination::new(None);
    dest.run("backup DEST --data-dir data").ok();
    let (leftover, header) = ("tmp/00000000000000aa", &dest.contents().0["firn-backups"]);
    dest.plant(&[(leftover.into(), header.clone())].into());
    dest.run("backup list DEST").ok();
    assert!(dest.contents().0.contains_key(leftover));
    dest.run("backup DEST --data-dir data").ok();
    assert!(!dest.contents().0.contains_key(leftover));
}

#[test]
fn an_export_replaces_only_an_earlier_export() {
    let test_dir = TestDir::new();
    run(&test_dir, "put a 1 --data-dir data").ok();
    fs::write(
        test_dir.path("notes"),
        "{\"key\":\"mine\",\"value\":\"1\"}\n",
    )
    .unwrap();
    for file in ["notes", "data/CURRENT"] {
        let before = fs::read(test_dir.path(file)).unwrap();
        run(
            &test_dir,
            &format!("export --data-dir data --output {file}"),
        )
        .fails(2);
        assert_eq!(fs::read(test_dir.path(file)).unwrap(), before);
    }
    fs::write(test_dir.path("out"), "").unwrap();
    for format in ["ndjson", "dump", "ndjson"] {
        run(
            &test_dir,
            &format!("export --data-dir data --format {format} --output out"),
        )
        .ok();
    }
}

#[test]
#[ignore = "slow: cargo xtask test"]
fn a_benchmark_changes_existing_keys_only_in_a_namespace_that_it_was_given() {
    const KEY: &str = "0000000000000001";
    let test_dir = TestDir::new();
    let check = |store: &str| {
        run(&test_dir, &format!("put {KEY} mine {store}")).ok();
        let namespaces = run(&test_dir, &format!("ns list {store}"))
            .text()
            .lines()
            .count();
        let bench = format!("bench --keys 20 --ops 200 {store}");
        run(&test_dir, &format!("{bench} --mix fillseq,deleterandom")).ok();
        run(&test_dir, &format!("{bench} --mix deleterandom --no-load")).fails(2);
        run(&test_dir, &format!("{bench} --mix readrandom --no-load")).ok();
        assert_eq!(
            run(&test_dir, &format!("get {KEY} {store}"))
                .text()
                .trim_end(),
            "mine"
        );
        assert_eq!(
            run(&test_dir, &format!("ns list {store}"))
                .text()
                .lines()
                .count(),
            namespaces
        );
        run(
            &test_dir,
            &format!("{bench} --mix deleterandom --no-load --ns default"),
        )
        .ok();
        run(&test_dir, &format!("get {KEY} {store}")).fails(1);
    };
    check("--data-dir data");
    let server = Server::start(&test_dir.path("served"), &[]);
    check(&format!("--server {}", server.address));
}
