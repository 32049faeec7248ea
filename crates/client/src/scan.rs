//! Range scans, paginated or streamed.
//!
//! | Scan | Snapshot | After a broken connection |
//! |---|---|---|
//! | [`Client::range`] | one, which a node holds | continues through any node, or fails with `snapshot_expired` |
//! | [`Client::scan`] | one for each page | continues through any node |
//! | [`Scan::snapshot`] | one, streamed in one response | fails |

use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::{
    EntryBody, KV_CURSOR, NDJSON, PREFER, PREFER_LAST_PAGE, PREFER_NO_WATCH_TOKEN, StreamEnd,
    WatchLine, bytes_member,
};
use http::Method;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use crate::client::{Client, Query};
use crate::error::{Error, ErrorKind, Result};
use crate::held_snapshot::HeldSnapshot;
use crate::lines::Lines;
use crate::routes::RouteKey;
use crate::task::Task;
use crate::transport::ApiRequest;

/// A scan that is in use renews its snapshot after this time. A node keeps an unused one for a minute.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// How often it is renewed while the caller works on one entry: for an hour. A forgotten scan then lets go of it.
const MAX_IDLE_RENEWALS: u32 = 360;

/// Options of a scan. The default scans all keys in ascending order.
#[derive(Clone, Debug, Default)]
pub struct ScanOptions {
    /// The first key, inclusive.
    pub start: Option<Vec<u8>>,
    /// The end, exclusive.
    pub end: Option<Vec<u8>>,
    /// Only keys with this prefix.
    pub prefix: Option<Vec<u8>>,
    /// Scan in descending order.
    pub reverse: bool,
    /// Maximum number of entries.
    pub limit: Option<u64>,
    /// Omit values.
    pub keys_only: bool,
    /// Entries per page. `None` uses the server's default.
    pub page: Option<u64>,
}

impl ScanOptions {
    /// Every key from `start` (inclusive) to `end` (exclusive).
    pub fn range(start: impl Into<Vec<u8>>, end: impl Into<Vec<u8>>) -> Self {
        Self {
            start: Some(start.into()),
            end: Some(end.into()),
            ..Self::default()
        }
    }

    /// Every key from `first` to `last`, both inclusive.
    pub fn range_inclusive(first: impl Into<Vec<u8>>, last: impl Into<Vec<u8>>) -> Self {
        let mut end = last.into();
        end.push(0);
        Self::range(first, end)
    }

    /// Every key with a prefix.
    pub fn prefix(prefix: impl Into<Vec<u8>>) -> Self {
        Self {
            prefix: Some(prefix.into()),
            ..Self::default()
        }
    }

    /// Whether a key is within the bounds.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.start.as_deref().is_none_or(|start| key >= start)
            && self.end.as_deref().is_none_or(|end| key < end)
            && self
                .prefix
                .as_deref()
                .is_none_or(|prefix| key.starts_with(prefix))
    }

    /// Scans in descending order.
    #[must_use]
    pub fn reverse(self) -> Self {
        Self {
            reverse: true,
            ..self
        }
    }

    /// Limits the number of entries.
    #[must_use]
    pub fn limit(self, limit: u64) -> Self {
        Self {
            limit: Some(limit),
            ..self
        }
    }
}

/// An entry of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanEntry {
    /// The key.
    pub key: Bytes,
    /// The value. Empty with `keys_only`.
    pub value: Bytes,
    /// The sequence number of the write.
    pub version: u64,
    /// Expiry time in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
}

/// The reply to a request for a page or a count.
#[derive(Deserialize)]
struct Page {
    entries: Vec<EntryBody>,
    count: u64,
    next_cursor: Option<String>,
    snapshot: Option<String>,
    watch_token: Option<String>,
    fingerprint: Option<String>,
}

/// A scan in progress. [The module](self) says which kinds read one snapshot.
#[derive(Debug)]
pub struct Scan {
    client: Client,
    options: ScanOptions,
    page: std::vec::IntoIter<EntryBody>,
    snapshot: bool,
    takes_parts: bool,
    stream: Option<Lines>,
    /// Number of entries received from the stream.
    streamed: u64,
    cursor: Option<String>,
    left: Option<u64>,
    done: bool,
    kind: Option<String>,
    /// The last key of the previous page. Its owner probably has the next page.
    last_key: Option<Vec<u8>>,
    /// Whether all pages come from one snapshot.
    holds_snapshot: bool,
    held: Option<HeldSnapshot>,
    _renewer: Option<Task>,
    /// When [`Scan::next`] last requested a page or a renewal.
    requested_at: Instant,
    wants_watch_token: bool,
    watch_token: Option<String>,
    /// One for each page. `None` unless they were requested.
    fingerprints: Option<Vec<String>>,
}

impl Scan {
    pub(crate) fn new(client: Client, options: ScanOptions) -> Self {
        let left = options.limit;
        Self {
            client,
            options,
            page: Vec::new().into_iter(),
            snapshot: false,
            takes_parts: false,
            stream: None,
            streamed: 0,
            cursor: None,
            left,
            done: left == Some(0),
            kind: None,
            last_key: None,
            holds_snapshot: false,
            held: None,
            _renewer: None,
            requested_at: Instant::now(),
            wants_watch_token: true,
            watch_token: None,
            fingerprints: None,
        }
    }

    pub(crate) fn holding_snapshot(self) -> Self {
        Self {
            holds_snapshot: true,
            ..self
        }
    }

    /// Gives up the [`Scan::watch_token`] of a [`Client::range`]. The range then involves only the shards that own it.
    #[must_use]
    pub fn without_watch_token(self) -> Self {
        Self {
            wants_watch_token: false,
            ..self
        }
    }

    /// Collects [`Scan::fingerprints`]. Call this before reading the first entry.
    #[must_use]
    pub fn with_fingerprints(self) -> Self {
        Self {
            fingerprints: Some(Vec::new()),
            ..self
        }
    }

    /// Returns fingerprints for [`Batch::check_range`](crate::Batch::check_range), which together cover the pages that
    /// were read. Empty without [`Scan::with_fingerprints`].
    pub fn fingerprints(&self) -> &[String] {
        self.fingerprints.as_deref().unwrap_or_default()
    }

    /// Returns the token at which a watch of the same keys [continues](crate::Watch::resume) this snapshot. Only a
    /// [`Client::range`] has one, after the first call of [`Scan::next`].
    pub fn watch_token(&self) -> Option<&str> {
        self.watch_token.as_deref()
    }

    /// Counts the entries on the server.
    pub(crate) async fn count(self) -> Result<u64> {
        if self.done {
            return Ok(0);
        }
        let mut query = self.query();
        query.add("limit", self.left.map(|left| left.to_string()));
        query.add("count_only", Some("true".into()));
        let mut call = ApiRequest::new(Method::GET, query.append_to(self.client.target("range")));
        call.route = self.route();
        let page: Page = self.client.json(call).await?;
        Ok(page.count)
    }

    /// Reads the whole range from one snapshot. An error then ends the scan, because resuming would need a newer
    /// snapshot; entries already returned remain valid. Call this before reading the first entry. The page size is
    /// ignored.
    #[must_use]
    pub fn snapshot(self) -> Self {
        Self {
            snapshot: true,
            ..self
        }
    }

    /// Like [`Scan::snapshot`], but a collection of more than 1 MiB comes as several consecutive entries. Their values
    /// are parts, which `firn import` joins. A server that knows no parts sends whole collections.
    #[must_use]
    pub fn snapshot_in_parts(self) -> Self {
        Self {
            takes_parts: true,
            ..self.snapshot()
        }
    }

    /// Former name of [`Scan::snapshot`].
    #[doc(hidden)]
    #[must_use]
    pub fn one_instant(self) -> Self {
        self.snapshot()
    }

    /// Returns the data type of the last entry unless it is a string: `hash`, `list`, `set`, `zset` or `stream`. The
    /// value of such an entry is in `DUMP` format.
    pub fn kind(&self) -> Option<&str> {
        self.kind.as_deref()
    }

    /// Returns the next entry, or `None` at the end.
    ///
    /// # Errors
    /// The server returned an error or could not be reached. The call can be retried, except in a [`Scan::snapshot`]
    /// scan that has started.
    pub async fn next(&mut self) -> Result<Option<ScanEntry>> {
        // Only pages have the token and the fingerprints.
        if self.snapshot && !self.holds_snapshot && self.fingerprints.is_none() {
            return self.next_of_stream().await;
        }
        if self.held.is_some()
            && self.page.len() > 0
            && self.requested_at.elapsed() >= RENEWAL_INTERVAL
        {
            Box::pin(self.renew()).await;
        }
        loop {
            if let Some(mut body) = self.page.next() {
                self.kind = body.kind.take();
                return read(body).map(Some);
            }
            if self.done {
                return Ok(None);
            }
            self.fetch().await?;
        }
    }

    async fn open_stream(&mut self) -> Result<Lines> {
        let mut query = self.query();
        query.add("limit", self.left.map(|left| left.to_string()));
        query.add("parts", self.takes_parts.then(|| "true".into()));
        let mut call = ApiRequest::new(Method::GET, query.append_to(self.client.target("range")));
        call.headers.push(("accept", NDJSON.into()));
        call.route = self.route();
        let body = self.client.transport().open_with_retries(call).await?;
        Ok(Lines::new(body))
    }

    async fn next_of_stream(&mut self) -> Result<Option<ScanEntry>> {
        if self.done {
            return Ok(None);
        }
        if self.stream.is_none() {
            self.stream = Some(match self.open_stream().await {
                Err(error) if self.takes_parts && error.code() == Some(Code::UnknownParameter) => {
                    self.takes_parts = false;
                    self.open_stream().await?
                }
                opened => opened?,
            });
        }
        let idle_timeout = self.client.transport().settings.deadline;
        let Some(stream) = &mut self.stream else {
            return Ok(None);
        };
        let Some(line) = stream.next(idle_timeout).await? else {
            // A complete stream ends with a trailer line, so EOF here means truncation.
            return Err(Error::new(
                ErrorKind::Unknown,
                "the stream ended unexpectedly",
            ));
        };
        let broken = |e| {
            Error::new(
                ErrorKind::Protocol,
                format!("invalid line in the range response: {e}"),
            )
        };
        let mut body: EntryBody = serde_json::from_slice(&line).map_err(broken)?;
        if body.key.is_some() || body.key_b64.is_some() {
            self.streamed += 1;
            self.kind = body.kind.take();
            return read(body).map(Some);
        }
        // An error after the first entry takes the place of the trailer line, in the same form as in a watch.
        if let Ok(WatchLine {
            error: Some(problem),
            ..
        }) = serde_json::from_slice(&line)
        {
            return Err(Error::api(problem));
        }
        let end: StreamEnd = serde_json::from_slice(&line).map_err(broken)?;
        if !end.end || end.count != self.streamed {
            let (declared, received) = (end.count, self.streamed);
            let detail = format!(
                "the range response declares {declared} entries, but {received} were received"
            );
            return Err(Error::new(ErrorKind::Protocol, detail));
        }
        self.done = true;
        self.stream = None;
        Ok(None)
    }

    /// The route of the next request.
    fn route(&self) -> Option<RouteKey> {
        let first = (self.options.start.as_deref()).max(self.options.prefix.as_deref());
        let key = self.last_key.as_deref().or(first);
        self.client.route(key.unwrap_or_default())
    }

    /// Encodes the range options as query parameters.
    fn query(&self) -> Query {
        let options = &self.options;
        let mut query = Query::default();
        query.add_bytes("start", options.start.as_deref());
        query.add_bytes("end", options.end.as_deref());
        query.add_bytes("prefix", options.prefix.as_deref());
        query.add("reverse", options.reverse.then(|| "true".into()));
        query.add("keys_only", options.keys_only.then(|| "true".into()));
        query.add("at", self.client.at.clone());
        query
    }

    /// The request for the entries after the cursor.
    fn request(&self, mut query: Query, limit: Option<u64>, has_snapshot: bool) -> ApiRequest {
        query.add("limit", limit.map(|limit| limit.to_string()));
        query.add("snapshot", has_snapshot.then(|| "true".into()));
        query.add(
            "fingerprint",
            self.fingerprints.is_some().then(|| "true".into()),
        );
        let mut call = ApiRequest::new(Method::GET, query.append_to(self.client.target("range")));
        if let Some(cursor) = &self.cursor {
            // Send the cursor in a header: it contains a key, which may be too long for a URL.
            call.headers.push((KV_CURSOR, cursor.clone()));
        }
        call.route = self.route();
        call
    }

    /// Keeps the snapshot alive by counting one entry of it. If it is gone, the next page says so.
    fn renewal(&self) -> ApiRequest {
        let mut query = self.query();
        query.add("count_only", Some("true".into()));
        self.request(query, Some(1), true)
    }

    /// The task alone would not do: a busy loop may never let it run.
    async fn renew(&mut self) {
        self.requested_at = Instant::now();
        self.restart_renewer();
        let _ = self
            .client
            .without_retries()
            .transport
            .call(self.renewal())
            .await;
    }

    fn restart_renewer(&mut self) {
        self._renewer = None;
        if self.held.is_none() {
            return;
        }
        let transport = self.client.without_retries().transport;
        let call = self.renewal();
        self._renewer = Some(Task(tokio::spawn(async move {
            for _ in 0..MAX_IDLE_RENEWALS {
                sleep(RENEWAL_INTERVAL).await;
                let _ = transport.call(call.clone()).await;
            }
        })));
    }

    async fn next_page(&self) -> Result<Page> {
        let limit = match (self.options.page, self.left) {
            (Some(page), Some(left)) => Some(page.min(left)),
            // Cap the page at the default size, so that a large limit does not request a larger page.
            (None, Some(left)) => Some(left.min(firn_api::limits::DEFAULT_PAGE_ENTRIES)),
            (page, None) => page,
        };
        let is_last = limit.is_some() && limit == self.left;
        let is_one_snapshot = (self.holds_snapshot || self.snapshot) && self.client.at.is_none();
        let may_be_only_page = is_last && self.cursor.is_none() && !self.wants_watch_token;
        if !is_one_snapshot || may_be_only_page {
            let page: Page = self
                .client
                .json(self.request(self.query(), limit, false))
                .await?;
            // One page is consistent by itself, but large values may have cut it short.
            if !is_one_snapshot || page.next_cursor.is_none() || Some(page.count) == limit {
                return Ok(page);
            }
        }
        let mut call = self.request(self.query(), limit, true);
        call.opens_snapshot = self.cursor.is_none();
        if is_last {
            call.headers.push((PREFER, PREFER_LAST_PAGE.into()));
        }
        if !self.wants_watch_token {
            call.headers.push((PREFER, PREFER_NO_WATCH_TOKEN.into()));
        }
        self.client.json(call).await
    }

    async fn fetch(&mut self) -> Result<()> {
        self.requested_at = Instant::now();
        let page = self.next_page().await?;
        self.client = self.client.following_up();
        if let Some(fingerprints) = &mut self.fingerprints {
            let missing = || Error::new(ErrorKind::Protocol, "the page has no fingerprint");
            fingerprints.push(page.fingerprint.ok_or_else(missing)?);
        }
        self.watch_token = page.watch_token.filter(|_| self.wants_watch_token);
        if let Some(held) = &mut self.held {
            held.id = page.snapshot;
        } else {
            self.held = page.snapshot.map(|id| HeldSnapshot::new(&self.client, id));
        }
        if let Some(EntryBody { key, key_b64, .. }) = page.entries.last() {
            let key = bytes_member("key", key.as_deref(), key_b64.as_deref());
            self.last_key = key.ok().flatten();
        }
        if let Some(left) = &mut self.left {
            *left = left.saturating_sub(page.entries.len() as u64);
        }
        self.done = page.next_cursor.is_none() || self.left == Some(0);
        if self.done {
            self.held = None;
        }
        self.cursor = page.next_cursor;
        self.page = page.entries.into_iter();
        self.restart_renewer();
        Ok(())
    }
}

fn read(body: EntryBody) -> Result<ScanEntry> {
    let member = |name, text: Option<String>, b64: Option<String>| {
        // Convert the string to bytes without copying.
        match (text, b64) {
            (Some(text), None) => Ok(Some(Bytes::from(text))),
            (text, b64) => bytes_member(name, text.as_deref(), b64.as_deref())
                .map(|bytes| bytes.map(Bytes::from))
                .map_err(|e| Error::new(ErrorKind::Protocol, e)),
        }
    };
    let missing = || Error::new(ErrorKind::Protocol, "a range entry has no key or version");
    Ok(ScanEntry {
        key: member("key", body.key, body.key_b64)?.ok_or_else(missing)?,
        value: member("value", body.value, body.value_b64)?.unwrap_or_default(),
        version: body.version.ok_or_else(missing)?,
        expires_at_ms: body.expires_at_ms,
    })
}
