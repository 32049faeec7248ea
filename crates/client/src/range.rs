//! Reads of a range from one snapshot, and the watch that continues it.

use firn_api::code::Code;
use tokio::time::{Instant, sleep};

use crate::backoff::pause_after;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::scan::{Page, Scan, ScanEntry, ScanOptions};
use crate::watch::{Watch, WatchOptions};

/// The entries of a range at one instant.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The entries, in the order of the scan.
    pub entries: Vec<ScanEntry>,
    namespace: String,
    options: ScanOptions,
    watch_token: String,
}

impl Client {
    /// Iterates over one snapshot of a range, page by page. Dropping the scan frees the snapshot. If its node stops, or
    /// no entry is taken for an hour, [`Scan::next`] fails with `snapshot_expired`.
    ///
    /// ```
    /// # use firn_client::ScanOptions;
    /// # firn_testkit::example::server().run(async |client| {
    /// client.put("b", "1").await?;
    /// let mut range = client.range(ScanOptions::range_inclusive("a", "b"));
    /// assert_eq!(range.next().await?.unwrap().key, "b");
    /// # Ok(()) });
    /// ```
    pub fn range(&self, options: ScanOptions) -> Scan {
        self.scan(options).holding_snapshot()
    }

    /// Reads one snapshot of a range into memory. Starts over, until the deadline, if the snapshot is lost.
    ///
    /// ```
    /// # use firn_client::ScanOptions;
    /// # firn_testkit::example::server().run(async |client| {
    /// client.put("user/1", "Ada").await?;
    /// let users = client.read_range(ScanOptions::prefix("user/")).await?;
    /// assert_eq!(users.entries[0].value, "Ada");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The limit is 0. Otherwise fails like [`Client::get`].
    pub async fn read_range(&self, options: ScanOptions) -> Result<Snapshot> {
        let client = self.untraced();
        let reading = || client.read_range_of_types(options, |_| true);
        self.span("read_range").run(reading).await
    }

    /// Like [`Client::read_range`], with only the entries whose [`Scan::kind`] is wanted.
    pub(crate) async fn read_range_of_types(
        &self,
        options: ScanOptions,
        is_wanted: fn(Option<&str>) -> bool,
    ) -> Result<Snapshot> {
        if options.limit == Some(0) {
            return Err(Error::new(ErrorKind::Usage, "the limit must be at least 1"));
        }
        let (entries, scan) = self
            .read_to_end(&|| self.range(options.clone()), is_wanted)
            .await?;
        let missing = || Error::new(ErrorKind::Protocol, "the page has no watch token");
        Ok(Snapshot {
            entries,
            namespace: self.namespace_name().into(),
            options,
            watch_token: scan.watch_token().ok_or_else(missing)?.into(),
        })
    }

    /// Watches the range of a snapshot, and delivers exactly the changes after it.
    ///
    /// ```
    /// # use firn_client::ScanOptions;
    /// # firn_testkit::example::server().run(async |client| {
    /// let users = client.read_range(ScanOptions::prefix("user/")).await?;
    /// let written = client.put("user/1", "Ada").await?;
    /// assert_eq!(client.watch_after(&users).next().await?.version, written.version);
    /// # Ok(()) });
    /// ```
    pub fn watch_after(&self, snapshot: &Snapshot) -> Watch {
        let range = snapshot.options.clone();
        let options = WatchOptions {
            start: range.start,
            end: range.end,
            prefix: range.prefix,
            keys_only: range.keys_only,
            ..WatchOptions::default()
        };
        self.namespace(&snapshot.namespace)
            .watch(options)
            .resume(&snapshot.watch_token)
    }

    /// Reads one page of up to `options.limit` entries, with one request: the first page, or the one to which a cursor
    /// leads. A cursor is valid in any process, for the same bounds and direction.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// client.batch(firn_client::Batch::new().put("a", "1").put("b", "2")).await?;
    /// let options = firn_client::ScanOptions::default().limit(1);
    /// let first = client.page(options.clone(), None).await?;
    /// assert_eq!(client.page(options, first.next_cursor.as_deref()).await?.entries[0].key, "b");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// `invalid_cursor` if the cursor is damaged or of another range. Otherwise fails like [`Client::get`].
    pub async fn page(&self, options: ScanOptions, cursor: Option<&str>) -> Result<Page> {
        self.scan(options).page_at(cursor).await
    }

    /// Counts the keys of a range on the server, up to its limit.
    ///
    /// ```
    /// # use firn_client::ScanOptions;
    /// # firn_testkit::example::server().run(async |client| {
    /// client.put("user/1", "Ada").await?;
    /// assert_eq!(client.count(ScanOptions::prefix("user/")).await?, 1);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn count(&self, options: ScanOptions) -> Result<u64> {
        self.scan(options).count().await
    }

    /// Opens scans until one keeps its snapshot to the end. Returns that scan with its entries.
    pub(crate) async fn read_to_end(
        &self,
        open: &(dyn Fn() -> Scan + Sync),
        is_wanted: fn(Option<&str>) -> bool,
    ) -> Result<(Vec<ScanEntry>, Scan)> {
        let started_at = Instant::now();
        let mut scan = open();
        let mut entries = Vec::new();
        loop {
            match scan.next().await {
                Ok(Some(entry)) if is_wanted(scan.kind()) => entries.push(entry),
                Ok(Some(_)) => {}
                Ok(None) => return Ok((entries, scan)),
                Err(error) => {
                    let has_time = started_at.elapsed() < self.transport.settings.deadline;
                    if error.code() != Some(Code::SnapshotExpired) || !has_time || self.at.is_some()
                    {
                        return Err(error);
                    }
                    scan = open();
                    entries.clear();
                    sleep(pause_after(started_at.elapsed())).await;
                }
            }
        }
    }
}
