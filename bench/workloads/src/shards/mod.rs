//! Clusters and shards of real processes, and the scenario `balance`.

pub(crate) mod balance;
mod load;
pub(crate) mod store;

use crate::http::Request;

/// A key of 16 bytes.
fn key(prefix: &str, number: u64) -> String {
    format!("{prefix}{number:0width$}", width = 16 - prefix.len())
}

/// A value of which about half can be compressed away.
fn value(seed: u64, bytes: usize) -> String {
    let word = |at| format!("{:012x}", crate::client::scatter(seed * 131 + at, 1 << 48));
    let mut value: String = (0..bytes as u64 / 12 + 1).map(word).collect();
    value.truncate(bytes);
    value
}

fn batch(keys: impl Iterator<Item = (String, u64)>, value_bytes: usize) -> Request {
    let op = |(key, seed)| serde_json::json!({"op": "put", "key": key, "value": value(seed, value_bytes)});
    let body = serde_json::json!({"ops": keys.map(op).collect::<Vec<_>>()});
    ("POST", "/v1/batch".to_owned(), body.to_string())
}
