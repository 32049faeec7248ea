//! Range scans, paginated or streamed.
//!
//! | Scan | Snapshot | After a broken connection |
//! |---|---|---|
//! | [`Client::range`] | one, which a node holds | continues through any node, or fails with `snapshot_expired` |
//! | [`Client::scan`] | one for each page | continues through any node |
//! | [`Scan::snapshot`] | one, streamed in one response | fails |

use std::time::Duration;

use bytes::Bytes;
use firn_api::http::{
    EntryBody, KV_CURSOR, NDJSON, PREFER, PREFER_LAST_PAGE, PREFER_NO_WATCH_TOKEN, StreamEnd,
    WatchLine,
};
use http::Method;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use crate::client::{Client, Query, member};
use crate::error::{Error, ErrorKind, Result};
use crate::held_snapshot::HeldSnapshot;
use crate::key::{IntoKey, earlier_end};
use crate::lines::Lines;
use crate::routes::RouteKey;
use crate::task::Task;
use crate::trace::CallSpan;
use crate::transport::ApiRequest;
use crate::tuple::{FromElements, unpack};

/// A scan that is in use renews its snapshot after this time. A node keeps an unused one for a minute.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// The most background renewals of the snapshot between two uses of the scan: an hour's worth. After that, the snapshot
/// of a forgotten scan expires.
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
    pub fn range(start: impl IntoKey, end: impl IntoKey) -> Self {
        Self {
            start: Some(start.into_key()),
            end: Some(end.into_key()),
            ..Self::default()
        }
    }

    /// Every key from `first` to `last`, both inclusive.
    pub fn range_inclusive(first: impl IntoKey, last: impl IntoKey) -> Self {
        let mut end = last.into_key();
        end.push(0);
        Self::range(first, end)
    }

    /// Every key with a prefix. A [tuple](crate::tuple) selects itself and the tuples that extend it, for which it
    /// also sets the end.
    pub fn prefix(prefix: impl IntoKey) -> Self {
        let (prefix, end) = prefix.into_prefix();
        Self {
            prefix: Some(prefix),
            end,
            ..Self::default()
        }
    }

    /// Leaves out the keys before `start`.
    ///
    /// ```
    /// # use firn_client::ScanOptions;
    /// # use firn_client::tuple::pack;
    /// # firn_testkit::example::server().run(async |client| {
    /// let orders = pack(("order",));
    /// for number in 8..12 {
    ///     client.put(orders.with(number), "apples").await?;
    /// }
    /// let some = ScanOptions::prefix(&orders).starting_at(orders.with(9)).ending_before(orders.with(11));
    /// assert_eq!(client.count(some).await?, 2);
    /// # Ok(()) });
    /// ```
    #[must_use]
    pub fn starting_at(self, start: impl IntoKey) -> Self {
        Self {
            start: self.start.max(Some(start.into_key())),
            ..self
        }
    }

    /// Leaves out `end` and the keys after it.
    #[must_use]
    pub fn ending_before(self, end: impl IntoKey) -> Self {
        Self {
            end: earlier_end(self.end, Some(end.into_key())),
            ..self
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

impl ScanEntry {
    /// Decodes a key that is a [tuple](crate::tuple).
    ///
    /// # Errors
    /// Fails like [`unpack`].
    pub fn key_tuple<T: FromElements>(&self) -> Result<T> {
        unpack(&self.key)
    }
}

/// The result of [`Client::page`]. Its cursors hold no state on the server, so they can be handed to visitors.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page {
    /// The entries, in the order of the range.
    pub entries: Vec<ScanEntry>,
    /// Leads to the next page. `None` on the last one.
    pub next_cursor: Option<String>,
    /// Leads to the previous page. `None` on the first one.
    pub previous_cursor: Option<String>,
}

/// The reply to a request for a page or a count.
#[derive(Deserialize)]
struct PageReply {
    entries: Vec<EntryBody>,
    count: u64,
    next_cursor: Option<String>,
    previous_cursor: Option<String>,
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
    last_key: Option<Bytes>,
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
    span: Option<CallSpan>,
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
            span: None,
        }
    }

    pub(crate) fn holding_snapshot(self) -> Self {
        Self {
            holds_snapshot: true,
            ..self
        }
    }

    /// Does not request a [`Scan::watch_token`] for a [`Client::range`]. The read then involves only the shards that
    /// own the range.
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
        let page: PageReply = self.client.json(self.client.span("count"), call).await?;
        Ok(page.count)
    }

    /// Reads the page at a cursor, or else the first one.
    pub(crate) async fn page_at(mut self, cursor: Option<&str>) -> Result<Page> {
        self.cursor = cursor.map(str::to_owned);
        let mut query = self.query();
        query.add("both_ways", Some("true".into()));
        let call = self.request(query, self.left.or(self.options.page), false);
        let page: PageReply = self.client.json(self.client.span("page"), call).await?;
        Ok(Page {
            entries: page.entries.into_iter().map(read).collect::<Result<_>>()?,
            next_cursor: page.next_cursor,
            previous_cursor: page.previous_cursor,
        })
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
        // Stream the range unless a watch token or fingerprints are needed, which only paged replies carry.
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
        let span = self.span();
        let opening = || self.client.transport().open_with_retries(call);
        Ok(Lines::new(span.run(opening).await?))
    }

    /// All requests share one span, from the first until the last entry has arrived.
    fn span(&mut self) -> CallSpan {
        let operation = if self.holds_snapshot { "range" } else { "scan" };
        let begin = || self.client.span(operation);
        self.span.get_or_insert_with(begin).clone()
    }

    async fn next_of_stream(&mut self) -> Result<Option<ScanEntry>> {
        if self.done {
            return Ok(None);
        }
        if self.stream.is_none() {
            self.stream = Some(self.open_stream().await?);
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
        // If the server fails after the first entry, it sends an error line instead of the trailer, as in a watch.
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
        self.span = None;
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
        self.client.add_read_parameters(&mut query);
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

    /// Builds a cheap request that keeps the snapshot alive: a count of at most one entry. Its errors can be ignored,
    /// because the request for the next page reports an expired snapshot.
    fn renewal(&self) -> ApiRequest {
        let mut query = self.query();
        query.add("count_only", Some("true".into()));
        self.request(query, Some(1), true)
    }

    /// Renews the snapshot from within `next`. The background task is not enough, because a caller's busy loop may
    /// never let that task run.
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

    async fn next_page(&self, span: CallSpan) -> Result<PageReply> {
        let limit = match (self.options.page, self.left) {
            (Some(page), Some(left)) => Some(page.min(left)),
            // Cap the page at the default size, so that a large limit does not request a larger page.
            (None, Some(left)) => Some(left.min(firn_api::limits::DEFAULT_PAGE_ENTRIES)),
            (page, None) => page,
        };
        let may_be_only_page = limit.is_some() && limit == self.left && self.cursor.is_none();
        let is_one_snapshot = (self.holds_snapshot || self.snapshot) && self.client.at.is_none();
        if !is_one_snapshot || (may_be_only_page && !self.wants_watch_token) {
            let call = self.request(self.query(), limit, false);
            let page: PageReply = self.client.json(span.clone(), call).await?;
            // A single page is consistent without a held snapshot. It is enough if it is complete, but large values can
            // leave it short of `limit`.
            let is_full = Some(page.entries.len() as u64) == limit;
            if !is_one_snapshot || page.next_cursor.is_none() || is_full {
                return Ok(page);
            }
        }
        let mut call = self.request(self.query(), limit, true);
        call.opens_snapshot = self.cursor.is_none();
        if !self.wants_watch_token {
            call.headers.push((PREFER, PREFER_NO_WATCH_TOKEN.into()));
        } else if may_be_only_page {
            call.headers.push((PREFER, PREFER_LAST_PAGE.into()));
        }
        self.client.json(span, call).await
    }

    async fn fetch(&mut self) -> Result<()> {
        self.requested_at = Instant::now();
        let span = self.span();
        let page = self.next_page(span).await?;
        self.client = self.client.following_up();
        if let Some(fingerprints) = &mut self.fingerprints {
            let missing = || Error::new(ErrorKind::Protocol, "the page has no fingerprint");
            fingerprints.push(page.fingerprint.ok_or_else(missing)?);
        }
        if self.wants_watch_token && page.watch_token.is_some() {
            self.watch_token = page.watch_token;
        }
        if let Some(held) = &mut self.held {
            held.id = page.snapshot;
        } else {
            self.held = page.snapshot.map(|id| HeldSnapshot::new(&self.client, id));
        }
        if let Some(EntryBody { key, key_b64, .. }) = page.entries.last() {
            self.last_key = member("key", key.clone(), key_b64.clone())?;
        }
        if let Some(left) = &mut self.left {
            *left = left.saturating_sub(page.entries.len() as u64);
        }
        self.done = page.next_cursor.is_none() || self.left == Some(0);
        if self.done {
            self.held = None;
            self.span = None;
        }
        self.cursor = page.next_cursor;
        self.page = page.entries.into_iter();
        self.restart_renewer();
        Ok(())
    }
}

fn read(body: EntryBody) -> Result<ScanEntry> {
    let missing = || Error::new(ErrorKind::Protocol, "a range entry has no key or version");
    Ok(ScanEntry {
        key: member("key", body.key, body.key_b64)?.ok_or_else(missing)?,
        value: member("value", body.value, body.value_b64)?.unwrap_or_default(),
        version: body.version.ok_or_else(missing)?,
        expires_at_ms: body.expires_at_ms,
    })
}
