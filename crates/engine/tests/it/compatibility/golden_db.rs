//! Format compatibility. `golden_db/` holds a database in the first format version, and `golden_db_expiry/` one whose
//! tables have expiry statistics. `golden_db_lz4/` has the same format, with the matches that `lz4_flex` 1 chooses. The
//! current code must open all, verify them and read every key. It must also reproduce the newest one byte for byte,
//! except for the release that SSTables name.
//!
//! `UPDATE=1 cargo test --test engine golden_db` writes the newest database. Run it only when the format is extended or
//! the compressor changes, and into a new directory: the old ones must stay readable.
#![allow(
    clippy::disallowed_methods,
    reason = "reads what is checked in, with the source"
)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use firn_engine::{Db, Options, ScanOptions, WriteBatch, WriteOptions};
use firn_io::fs::Fs;
use firn_io::fs::mem::MemFs;

use crate::fixture::{DIR, Fixture, tiny};

/// The crate version that wrote the newest golden files. SSTables record it.
const WRITER: &str = "0.1.5";
/// An expiry time later than any test's clock.
const EXPIRY_MS: u64 = 4_000_000_000_000;

type Content = BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>;

fn options() -> Options {
    Options {
        memtable_bytes: Some(64 << 10),
        log_segment_bytes: Some(4 << 10),
        log_mapped: false,
        ballast_bytes: 4 << 10,
        ..tiny()
    }
}

/// The golden directories, oldest first. The current code writes the last one.
const DIRECTORIES: [&str; 3] = ["golden_db", "golden_db_expiry", "golden_db_lz4"];

fn directory(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/it")
        .join(name)
}

/// Builds a database with every kind of file and entry.
fn build() -> MemFs {
    let fixture = Fixture::new(1);
    let db = fixture.open(options()).unwrap();
    let main = db.default_namespace();
    let other = db.create_namespace("other").unwrap();
    let mut batch = WriteBatch::new();
    for key in 0..60 {
        let value = format!("value of {key}, value of {key}");
        let key = format!("user/{key:03}");
        batch.put(&main, key.as_bytes(), value.as_bytes()).unwrap();
    }
    batch.put(&main, b"large", &[b'x'; 2000]).unwrap();
    batch
        .put_expiring(&main, b"later", b"gone one day", EXPIRY_MS)
        .unwrap();
    batch.put(&other, b"", b"the empty key").unwrap();
    db.write(batch, &WriteOptions::sync()).unwrap();
    db.flush().unwrap();
    let mut batch = WriteBatch::new();
    batch.delete(&main, b"user/001").unwrap();
    batch.delete_range(&main, b"user/01", b"user/02").unwrap();
    db.write(batch, &WriteOptions::sync()).unwrap();
    db.flush().unwrap();
    // Only in the log.
    db.put(b"key", b"in the log").unwrap();
    db.put(b"user/000", b"newer").unwrap();
    fixture.exec.run_all();
    fixture.disk.fork()
}

fn expected() -> Content {
    let mut main = BTreeMap::new();
    for key in (0..60).filter(|key| *key != 1 && !(10..20).contains(key)) {
        let value = format!("value of {key}, value of {key}").into_bytes();
        main.insert(format!("user/{key:03}").into_bytes(), value);
    }
    main.insert(b"large".to_vec(), vec![b'x'; 2000]);
    main.insert(b"later".to_vec(), b"gone one day".to_vec());
    main.insert(b"key".to_vec(), b"in the log".to_vec());
    main.insert(b"user/000".to_vec(), b"newer".to_vec());
    let other = BTreeMap::from([(Vec::new(), b"the empty key".to_vec())]);
    BTreeMap::from([("default".into(), main), ("other".into(), other)])
}

fn content(db: &Db) -> Content {
    let mut content = Content::new();
    for ns in db.namespaces() {
        let map = content.entry(ns.name().to_owned()).or_default();
        let mut scan = db.scan(&ns, ScanOptions::default()).unwrap();
        while scan.next().unwrap() {
            map.insert(scan.key().to_vec(), scan.value().to_vec());
        }
    }
    content
}

/// The files of a database, by relative path.
fn files(disk: &MemFs) -> BTreeMap<String, Vec<u8>> {
    let named = |path: PathBuf| {
        let name = path.strip_prefix(DIR).ok()?.to_str()?.to_owned();
        Some((name, disk.read_file(&path).unwrap()))
    };
    disk.files().into_iter().filter_map(named).collect()
}

fn recorded(dir: &Path, prefix: &str, found: &mut BTreeMap<String, Vec<u8>>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = format!("{prefix}{}", path.file_name().unwrap().to_str().unwrap());
        if path.is_dir() {
            recorded(&path, &format!("{name}/"), found);
        } else {
            found.insert(name, std::fs::read(&path).unwrap());
        }
    }
}

#[test]
fn the_golden_database_is_read_and_written_unchanged() {
    if std::env::var_os("UPDATE").is_some() {
        for (name, bytes) in files(&build()) {
            let path = directory(DIRECTORIES[2]).join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, bytes).unwrap();
        }
    }
    let [.., mut golden] = DIRECTORIES.map(read);

    for (name, bytes) in files(&build()) {
        let golden_bytes = golden.remove(&name);
        let golden_bytes = golden_bytes.unwrap_or_else(|| panic!("{name} has no golden file"));
        let same = if name.ends_with(".sst") {
            without_writer(bytes, env!("CARGO_PKG_VERSION")) == without_writer(golden_bytes, WRITER)
        } else {
            bytes == golden_bytes
        };
        assert!(same, "{name} differs from the golden file");
    }
    assert!(golden.is_empty(), "not written any more: {golden:?}");
}

/// Zeroes what depends on the release that wrote an SSTable: its `version` in the properties, and their checksum.
fn without_writer(mut table: Vec<u8>, version: &str) -> Vec<u8> {
    /// Where the offset and the length of the properties are, counted from the end of the file.
    const HANDLE_FROM_END: usize = 32;
    const CHECKSUM_BYTES: usize = 4;
    assert_eq!(
        version.len(),
        WRITER.len(),
        "a version of another length moves offsets: write a new golden database"
    );
    let number_at = |at: usize| u64::from_le_bytes(table[at..at + 8].try_into().unwrap()) as usize;
    let offset = number_at(table.len() - HANDLE_FROM_END);
    let len = number_at(table.len() - HANDLE_FROM_END + 8);
    let properties = &mut table[offset..offset + len];
    let mut windows = properties.windows(version.len());
    let at = windows.position(|text| text == version.as_bytes()).unwrap();
    properties[at..at + version.len()].fill(0);
    properties[len - CHECKSUM_BYTES..].fill(0);
    table
}

/// Opens a golden database and checks its contents. Returns its files.
fn read(name: &str) -> BTreeMap<String, Vec<u8>> {
    let mut golden = BTreeMap::new();
    recorded(&directory(name), "", &mut golden);
    for kind in [".sst", ".blob", ".wal", ".spare", "CURRENT", "MANIFEST"] {
        assert!(golden.keys().any(|name| name.contains(kind)), "no {kind}");
    }

    let fixture = Fixture::on(disk_of(&golden), 2);
    let report = firn_engine::verify_dir(&fixture.env, Path::new(DIR), &mut |_| {}).unwrap();
    assert!(report.problems.is_empty(), "{:?}", report.problems);
    let db = fixture.open(options()).unwrap();
    assert_eq!(content(&db), expected());
    golden
}

fn disk_of(files: &BTreeMap<String, Vec<u8>>) -> MemFs {
    let disk = MemFs::new();
    disk.create_dir_all(Path::new(DIR).join("wal").as_ref())
        .unwrap();
    for (name, bytes) in files {
        disk.write_file(Path::new(DIR).join(name), bytes).unwrap();
    }
    disk
}

/// The background scan for expiry statistics of old tables must not write the manifest after close, whenever the close
/// happens: another process may own the directory by then.
#[test]
fn statistics_of_old_tables_are_not_written_after_close() {
    let mut golden = BTreeMap::new();
    recorded(&directory(DIRECTORIES[0]), "", &mut golden);
    for jobs in 0..20 {
        let disk = disk_of(&golden);
        let first = Fixture::on(disk.clone(), jobs);
        let old_db = first.open(options()).unwrap();
        first.step(jobs);
        old_db.close().unwrap();
        let db = Fixture::on(disk.clone(), 9).open(options()).unwrap();
        let current = disk.read_file("/db/CURRENT").unwrap();
        first.step(u64::MAX);
        assert_eq!(disk.read_file("/db/CURRENT").unwrap(), current, "{jobs}");
        assert_eq!(content(&db), expected());
        assert!(old_db.need_format_level(2).is_err());
    }
}
