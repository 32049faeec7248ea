//! Fuzz target for the stored metadata and subkeys of collections, consumer groups and segmented strings.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use firn_api::limits::Limits;
use firn_engine::{Db, Durability, Options, ScanOptions, WriteBatch, WriteOptions};
use firn_io::Env;
use firn_io::fs::mem::MemFs;
use firn_service::access::Settings;
use firn_service::{Caller, Core, Parts, Service};

use crate::Input;

/// For each type: the commands that create a value in subkeys, and those that use it after the damage. The words after
/// `*` are repeated, with `#` replaced by a counter.
const CASES: &[(&[&str], &[&str])] = &[
    (
        &[
            "XADD k 1-1 * f #",
            "XADD k 2-1 f v",
            "XADD k 3-1 f v",
            "XGROUP CREATE k g 0",
            "XREADGROUP GROUP g a COUNT 1 STREAMS k >",
            "XREADGROUP GROUP g b COUNT 1 STREAMS k >",
        ],
        &[
            "XINFO STREAM k FULL",
            "XINFO GROUPS k",
            "XINFO CONSUMERS k g",
            "XPENDING k g",
            "XREADGROUP GROUP g a STREAMS k 0",
            "XREADGROUP GROUP g a STREAMS k >",
            "XAUTOCLAIM k g c 0 0",
            "XACK k g 1-1",
            "XGROUP DELCONSUMER k g b",
            "XADD k MAXLEN 2 9-1 f v",
        ],
    ),
    (
        &["SETRANGE k 20000 end", "SETRANGE k 1000 start"],
        &[
            "GET k",
            "GETRANGE k 900 5000",
            "BITCOUNT k",
            "APPEND k x",
            "BITFIELD k INCRBY u16 8188 1",
        ],
    ),
    (
        &["ZADD k * # m#", "ZPOPMAX k 40"],
        &[
            "ZRANK k m99",
            "ZRANGE k 100 110",
            "ZREVRANGE k 0 3",
            "ZINCRBY k 50 m7",
            "ZPOPMIN k 40",
        ],
    ),
    (
        &["RPUSH k * #", "LREM k 1 5"],
        &[
            "LINDEX k 150",
            "LPOS k 7 RANK -1",
            "LINSERT k AFTER 9 x",
            "LTRIM k 3 -3",
            "RPOP k 2",
        ],
    ),
    (
        &["HSET k * f# v", "HEXPIRE k 1000 FIELDS 1 f1"],
        &[
            "HGETALL k",
            "HTTL k FIELDS 1 f1",
            "HRANDFIELD k",
            "HSET k f1 w",
            "HDEL k f2",
        ],
    ),
    (
        // These leave two pages, and a row in the metadata.
        &[
            "HSET k a x b x c x",
            "EVAL redis.call('HSET','k','big',string.rep('x',2000)) 0",
            "HSET k b y",
            "EVAL redis.call('HSET','k','c',string.rep('x',300)) 0",
            "HSET k d z",
        ],
        &["HGETALL k", "HSET k a y", "HDEL k b", "HSET k big y"],
    ),
];
/// Run after the commands of every case.
const GENERIC: &[&str] = &[
    "MEMORY USAGE k",
    "DUMP k",
    "COPY k c",
    "RENAME k r",
    "DEL r c",
];
const REPEATS: usize = 300;

static RUNTIME: LazyLock<tokio::runtime::Runtime> = LazyLock::new(|| {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder
        .worker_threads(1)
        .enable_time()
        .build()
        .expect("a runtime")
});

fn words(line: &str) -> Vec<Vec<u8>> {
    let (head, repeated) = line.split_once(" * ").unwrap_or((line, ""));
    let mut line = head.to_owned();
    for n in (0..REPEATS).filter(|_| !repeated.is_empty()) {
        line = line + " " + &repeated.replace('#', &n.to_string());
    }
    line.split(' ')
        .map(|word| word.as_bytes().to_vec())
        .collect()
}

fn open() -> (Db, Service) {
    let env = Env {
        fs: Arc::new(MemFs::new()),
        ..Env::os(2)
    };
    let options = Options {
        memory_bytes: 16 << 20,
        ..Options::default()
    };
    let db = Db::open_with(env.clone(), "/db", options).expect("a database");
    let parts = Parts {
        clock: env.clock,
        fs: env.fs,
        exec: Env::os(2).exec,
        limits: Limits::default(),
        durability: Durability::Buffered,
        write_delay: Duration::from_secs(5),
        checkpoint_dir: "/checkpoints".into(),
        access: Settings::default(),
        entropy: env.entropy,
    };
    (db.clone(), Core::new(db, parts).serve(Caller::UNRESTRICTED))
}

/// Applies the input's edits to the stored values. Each names an entry, an offset and the bytes to write there.
fn damage(db: &Db, input: &mut Input<'_>) {
    let mut entries = Vec::new();
    for namespace in db.namespaces() {
        for pair in db.scan(&namespace, ScanOptions::all()).expect("a scan") {
            let (key, value) = pair.expect("an entry");
            entries.push((namespace.clone(), key, value.to_vec()));
        }
    }
    let mut batch = WriteBatch::new();
    while !input.is_empty() {
        // Even numbers select the metadata, which is the first entry. Odd ones count from the last subkey.
        let number = usize::from(input.u8());
        let index = (number % 2) * (entries.len() - 1 - number / 2 % entries.len());
        let (namespace, key, value) = &mut entries[index];
        let (offset, bytes) = (usize::from(input.u8()).min(value.len()), input.bytes());
        let end = if bytes.is_empty() {
            value.len()
        } else {
            value.len().min(offset + bytes.len())
        };
        value.splice(offset..end, bytes.iter().copied());
        let written = match index {
            0 => batch.put_typed(&*namespace, key, value, None),
            _ => batch.put(&*namespace, key, value),
        };
        written.expect("a small value");
    }
    db.write(batch, &WriteOptions::buffered()).expect("a write");
}

/// Creates the value that the first byte selects, damages it as the rest describes, and runs commands on it. They may
/// fail, but must not panic or hang.
pub fn collections(data: &[u8]) {
    let mut input = Input(data);
    let (create, uses) = CASES[usize::from(input.u8()) % CASES.len()];
    let _runtime = RUNTIME.enter();
    let (db, service) = open();
    let run = |line: &str| RUNTIME.block_on(service.command("default", &[words(line)]));
    for line in create {
        run(line).expect("a valid command");
    }
    damage(&db, &mut input);
    for line in uses.iter().chain(GENERIC) {
        // A panic on the blocking pool is reported as an internal error.
        if let Err(error) = run(line) {
            assert_ne!(
                error.code,
                firn_api::code::Code::Internal,
                "{line}: {error}"
            );
        }
    }
}

/// For each case, an input that changes one byte of the metadata and one of the last subkey.
pub(crate) fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let names = ["stream", "string", "sorted_set", "list", "hash"];
    let seed = |(case, name)| {
        let mut input = vec![case];
        for (entry, offset) in [(0, 13), (1, 2)] {
            input.extend([entry, offset]);
            crate::put_bytes(&mut input, &[1]);
        }
        (name, input)
    };
    (0..).zip(names).map(seed).collect()
}
