//! Numeric Redis parameters that `CONFIG SET` changes: those that commands read, such as the thresholds of
//! `OBJECT ENCODING`, and tuning parameters for Redis's internals, which exist for programs that set and read them.
//!
//! The manual lists both kinds from the tables here. Code can read a parameter only by its variant of `Parameter`, and
//! the compiler reports a variant that nothing uses. So a parameter cannot be in the wrong list.

use std::sync::atomic::{AtomicI64, Ordering};

/// The name, the legacy alias or `""`, and Redis's default.
type Row = (&'static str, &'static str, i64);

macro_rules! effective {
    ($($variant:ident $name:literal $alias:literal $default:literal;)*) => {
        /// The parameters that have an effect. Each value is an index into [`EFFECTIVE`].
        #[derive(Clone, Copy, Debug)]
        pub(crate) enum Parameter { $($variant,)* }

        const EFFECTIVE: &[Row] = &[$(($name, $alias, $default),)*];
    };
}

effective! {
    HashEntries "hash-max-listpack-entries" "hash-max-ziplist-entries" 512;
    HashValueBytes "hash-max-listpack-value" "hash-max-ziplist-value" 64;
    IntsetEntries "set-max-intset-entries" "" 512;
    SortedSetEntries "zset-max-listpack-entries" "zset-max-ziplist-entries" 128;
    SortedSetValueBytes "zset-max-listpack-value" "zset-max-ziplist-value" 64;
    SetEntries "set-max-listpack-entries" "" 128;
    SetValueBytes "set-max-listpack-value" "" 64;
    ListSize "list-max-listpack-size" "list-max-ziplist-size" -2;
    StreamNodeBytes "stream-node-max-bytes" "" 4_096;
    StreamNodeEntries "stream-node-max-entries" "" 100;
    TrackedKeys "tracking-table-max-keys" "" 1_000_000;
}

/// The parameters that are only stored.
const IGNORED: &[Row] = &[
    ("list-compress-depth", "", 0),
    ("hll-sparse-max-bytes", "", 3_000),
    ("busy-reply-threshold", "lua-time-limit", 5_000),
    ("proto-max-multibulk-len", "", 1_048_576),
    ("latency-monitor-threshold", "", 0),
];

/// All parameters, in the order of their values.
fn rows() -> impl Iterator<Item = &'static Row> {
    EFFECTIVE.iter().chain(IGNORED)
}

fn names(row: &Row) -> impl Iterator<Item = &'static str> + use<> {
    [row.0, row.1].into_iter().filter(|name| !name.is_empty())
}

/// The current values of the parameters.
#[derive(Debug)]
pub struct Parameters(Box<[AtomicI64]>);

impl Default for Parameters {
    fn default() -> Self {
        Self(rows().map(|(_, _, value)| AtomicI64::new(*value)).collect())
    }
}

impl Parameters {
    /// The names and aliases of the parameters that have an effect.
    pub fn effective_names() -> impl Iterator<Item = &'static str> {
        EFFECTIVE.iter().flat_map(names)
    }

    /// The names and aliases of the parameters that have none.
    pub fn ignored_names() -> impl Iterator<Item = &'static str> {
        IGNORED.iter().flat_map(names)
    }

    /// The value of a parameter.
    pub(crate) fn value(&self, parameter: Parameter) -> i64 {
        self.0[parameter as usize].load(Ordering::Relaxed)
    }

    /// The value of a parameter. A negative one counts as 0.
    pub(crate) fn limit(&self, parameter: Parameter) -> u64 {
        self.value(parameter).max(0) as u64
    }

    /// The value of `stream-node-max-entries`.
    pub(crate) fn stream_node_entries(&self) -> u64 {
        self.limit(Parameter::StreamNodeEntries)
    }

    /// The value of `stream-node-max-bytes`.
    pub(crate) fn stream_node_bytes(&self) -> u64 {
        self.limit(Parameter::StreamNodeBytes)
    }

    /// The value of `tracking-table-max-keys`.
    pub fn max_tracked_keys(&self) -> u64 {
        self.limit(Parameter::TrackedKeys)
    }

    /// All parameters with their values, including the legacy aliases.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, i64)> {
        rows().zip(&self.0).flat_map(|(row, value)| {
            let value = value.load(Ordering::Relaxed);
            names(row).map(move |name| (name, value))
        })
    }

    /// Sets a parameter. Unknown names are ignored.
    pub fn set(&self, name: &str, value: i64) {
        if let Some(at) = rows().position(|row| names(row).any(|known| known == name)) {
            self.0[at].store(value, Ordering::Relaxed);
        }
    }
}
