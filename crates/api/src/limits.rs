//! The service's limits and their defaults. An error for an exceeded limit always reports both the limit and the actual
//! value. Servers read the limits from their `limits.*` settings.

/// Limits on the size and rate of requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum key size in bytes. The default, 64 KiB, is also the engine's upper bound.
    pub key_bytes: u64,
    /// Maximum value size in bytes. Default 64 MiB; the engine's upper bound is 256 MiB.
    pub value_bytes: u64,
    /// Maximum size in bytes of the JSON body of a batch or multi-get. Default 64 MiB.
    pub body_bytes: u64,
    /// Maximum number of operations in a batch. Default 100,000.
    pub batch_ops: u64,
    /// Maximum number of keys in a multi-get. Default 10,000.
    pub mget_keys: u64,
    /// Maximum number of entries in a page. Default 10,000. A larger `limit` is rejected rather than capped.
    pub page_entries: u64,
    /// Maximum bytes of keys and values in a page. Default 16 MiB. A single larger entry is still returned.
    pub page_bytes: u64,
    /// Maximum total memory, over all connections, for request bodies and for replies of 64 KiB or more. Beyond it,
    /// requests are rejected as overloaded. Default 256 MiB.
    pub inflight_bytes: u64,
    /// Maximum number of open watches. Default 1,000.
    pub watches: u64,
    /// Maximum number of puts that wait for their keys to be free. Default 5,000.
    pub waiters: u64,
    /// Maximum requests per second per client. Default 0, which means unlimited.
    pub rate: u64,
    /// Maximum burst of requests per client. Default 0, which means the value of `rate`.
    pub rate_burst: u64,
    /// Maximum number of clients that the rate limiter tracks. Default 65,536.
    pub rate_clients: u64,
}

/// Default number of entries in a page.
pub const DEFAULT_PAGE_ENTRIES: u64 = 1_000;
/// Default size of a page in bytes.
pub const DEFAULT_PAGE_BYTES: u64 = 1 << 20;
/// The engine's maximum key size.
pub const MAX_KEY_BYTES: u64 = 64 << 10;
/// The engine's maximum value size.
pub const MAX_VALUE_BYTES: u64 = 256 << 20;
/// The engine's maximum batch size.
pub const MAX_BATCH_BYTES: u64 = 512 << 20;
/// The engine's maximum length of a namespace name.
pub const MAX_NAMESPACE_BYTES: u64 = 255;
/// Upper bound of [`Limits::rate`] and [`Limits::rate_burst`].
pub const MAX_RATE: u64 = 100_000_000;
/// Upper bound of [`Limits::rate_clients`].
pub const MAX_RATE_CLIENTS: u64 = 16 << 20;
/// Maximum length of an HTTP request target (path and query). Longer keys must use `/v1/batch` and `/v1/mget`.
pub const MAX_TARGET_BYTES: usize = 65_534;
/// Maximum length of an idempotency key.
pub const MAX_IDEMPOTENCY_KEY_BYTES: usize = 255;
/// How long a repeat of a write with an idempotency key gets the first result, in milliseconds.
pub const IDEMPOTENCY_WINDOW_MS: u64 = 600_000;

impl Default for Limits {
    fn default() -> Self {
        Self {
            key_bytes: MAX_KEY_BYTES,
            value_bytes: 64 << 20,
            body_bytes: 64 << 20,
            batch_ops: 100_000,
            mget_keys: 10_000,
            page_entries: 10_000,
            page_bytes: 16 << 20,
            inflight_bytes: 256 << 20,
            watches: 1_000,
            waiters: 5_000,
            rate: 0,
            rate_burst: 0,
            rate_clients: 65_536,
        }
    }
}
