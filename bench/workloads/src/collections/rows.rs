//! The commands that are measured, and the data that they work on.

use crate::client::scatter;

/// The number of strings, and of collections with one element.
const KEYS: u64 = 100_000;
/// The number of collections of [`ELEMENTS`] elements.
const COLLECTIONS: u64 = 2_000;
pub(super) const ELEMENTS: u64 = 100;
/// Members that one command adds to a large sorted set while it is loaded.
const LOAD_MEMBERS: u64 = 1_000;

/// A command, and the commands that load its data.
pub(super) struct Row {
    pub(super) name: &'static str,
    pub(super) load: fn() -> Vec<String>,
    /// The command with this number.
    pub(super) command: fn(u64) -> String,
    /// Commands in one round: about a third of a second of the server's time.
    pub(super) commands: u64,
}

/// The second random number of a command.
fn other(i: u64, limit: u64) -> u64 {
    scatter(!i >> 1, limit)
}

fn set(key: u64) -> String {
    format!("SET key:{key:012} {:050}{:050}", scatter(key, u64::MAX), 0)
}

/// Creates a hash of [`ELEMENTS`] fields with values of 24 bytes.
pub(super) fn whole_hash(key: u64) -> String {
    let field = |at| format!(" field:{at:03} {}", value(key * ELEMENTS + at));
    let fields: String = (0..ELEMENTS).map(field).collect();
    format!("HSET hash:{key}{fields}")
}

/// Changes a random field of such a hash.
pub(super) fn change_hash(key: u64, i: u64) -> String {
    let field = other(i, ELEMENTS);
    format!("HSET hash:{key} field:{field:03} {}", value(!i >> 1))
}

fn value(seed: u64) -> String {
    format!("{:024}", scatter(seed, u64::MAX))
}

/// Creates a sorted set of [`ELEMENTS`] members.
pub(super) fn whole_set(key: u64) -> String {
    let member = |at| format!(" {} member:{at:05}", scatter(key * ELEMENTS + at, KEYS));
    let members: String = (0..ELEMENTS).map(member).collect();
    format!("ZADD set:{key}{members}")
}

/// Changes a random score of such a sorted set.
pub(super) fn change_set(key: u64, i: u64) -> String {
    let score = scatter(i + 1, KEYS);
    format!("ZADD set:{key} {score} member:{:05}", other(i, ELEMENTS))
}

/// Creates collections, and then changes them ten times each on average.
fn changed(whole: fn(u64) -> String, change: fn(u64, u64) -> String) -> Vec<String> {
    let changes = (0..10 * COLLECTIONS).map(|i| change(scatter(i, COLLECTIONS), i));
    (0..COLLECTIONS).map(whole).chain(changes).collect()
}

/// Creates a sorted set with random scores, and then moves a fifth of its members.
fn board(members: u64) -> Vec<String> {
    let member = |at| format!(" {} m:{at:012}", scatter(3 * at, members));
    let add = |first| {
        let pairs: String = (first..first + LOAD_MEMBERS).map(member).collect();
        format!("ZADD board{pairs}")
    };
    let adds = (0..members).step_by(LOAD_MEMBERS as usize).map(add);
    let moves = (0..members / 5).map(|i| move_member(u64::from(u32::MAX) + i, members));
    adds.chain(moves).collect()
}

fn move_member(i: u64, members: u64) -> String {
    let score = scatter(i, members);
    format!("ZADD board {score} m:{:012}", other(i, members))
}

pub(super) const ROWS: &[Row] = &[
    Row {
        name: "set",
        load: || (0..KEYS).map(set).collect(),
        command: |i| set(scatter(i, KEYS)),
        commands: 80_000,
    },
    Row {
        name: "get",
        load: || (0..KEYS).map(set).collect(),
        command: |i| format!("GET key:{:012}", scatter(i, KEYS)),
        commands: 120_000,
    },
    Row {
        name: "hset-1",
        load: || (0..KEYS).map(|n| format!("HSET h:{n:012} f 0")).collect(),
        command: |i| format!("HSET h:{:012} f {i:012}", scatter(i, KEYS)),
        commands: 60_000,
    },
    Row {
        name: "zadd-1",
        load: || (0..KEYS).map(|n| format!("ZADD z:{n:012} 0 m")).collect(),
        command: |i| format!("ZADD z:{:012} {i} m", scatter(i, KEYS)),
        commands: 60_000,
    },
    Row {
        name: "lpush",
        load: Vec::new,
        command: |i| format!("LPUSH list {:012}", scatter(i, KEYS)),
        commands: 80_000,
    },
    Row {
        name: "xadd",
        load: Vec::new,
        command: |i| format!("XADD stream * f {:012}", scatter(i, KEYS)),
        commands: 80_000,
    },
    Row {
        name: "hset-100",
        load: || changed(whole_hash, change_hash),
        command: |i| change_hash(scatter(i, COLLECTIONS), i),
        commands: 32_000,
    },
    Row {
        name: "zadd-100",
        load: || changed(whole_set, change_set),
        command: |i| change_set(scatter(i, COLLECTIONS), i),
        commands: 32_000,
    },
    Row {
        name: "hgetall-100",
        load: || changed(whole_hash, change_hash),
        command: |i| format!("HGETALL hash:{}", scatter(i, COLLECTIONS)),
        commands: 8_000,
    },
    Row {
        name: "zrange-100",
        load: || changed(whole_set, change_set),
        command: |i| format!("ZRANGE set:{} 0 -1 WITHSCORES", scatter(i, COLLECTIONS)),
        commands: 8_000,
    },
    Row {
        name: "zadd-100k",
        load: || board(100_000),
        command: |i| move_member(i, 100_000),
        commands: 20_000,
    },
    Row {
        name: "zrevrank-100k",
        load: || board(100_000),
        command: |i| format!("ZREVRANK board m:{:012}", scatter(i, 100_000)),
        commands: 24_000,
    },
    Row {
        name: "zadd-1m",
        load: || board(1_000_000),
        command: |i| move_member(i, 1_000_000),
        commands: 16_000,
    },
    Row {
        name: "zrevrank-1m",
        load: || board(1_000_000),
        command: |i| format!("ZREVRANK board m:{:012}", scatter(i, 1_000_000)),
        commands: 12_000,
    },
];
