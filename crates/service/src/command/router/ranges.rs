//! `KEYS`, `SCAN`, `FIRN.RANGE` and `FIRN.PREFIX` over shards. Each reply is from one instant.

use firn_common::Span;
use firn_redis::Context;
use firn_redis::commands::firn::{parse_page, write_entries};
use firn_redis::commands::keys::scan_bounds;
use firn_redis::commands::scan_options::{PageOptions, write_page};
use firn_redis::context::max_request;
use firn_redis::error::{CommandError, CommandResult, command_error_with};
use firn_redis::syntax::args::Args;
use firn_redis::syntax::glob::{Matcher, literal_prefix};
use firn_store::access::Caller;
use firn_store::error::Result;
use firn_store::pool::WorkKind;
use firn_store::range::{Bounds, EntryRef, Range, bounds_of, span_of};

use crate::command::router::CommandRouter;
use crate::range_scan::{RangeQuery, Sink};

/// `KEYS` matches this many bytes of keys at a time.
const CHUNK_BYTES: usize = 1 << 20;
/// The estimated overhead of one key, in memory or in a reply, in bytes.
const KEY_OVERHEAD_BYTES: usize = 16;

/// Collects keys and values.
#[derive(Clone, Default)]
struct Entries {
    /// Only entries of this type are collected.
    kind: Option<Vec<u8>>,
    found: Vec<(Vec<u8>, Vec<u8>)>,
    /// The last key, collected or not.
    last: Vec<u8>,
    bytes: usize,
}

impl Sink for Entries {
    fn entry(&mut self, entry: EntryRef<'_>) -> Result<()> {
        entry.key.clone_into(&mut self.last);
        let name = entry.kind.unwrap_or("string").as_bytes();
        if self
            .kind
            .as_ref()
            .is_none_or(|kind| kind.eq_ignore_ascii_case(name))
        {
            let value = entry.value.unwrap_or_default();
            self.bytes += entry.key.len() + value.len() + KEY_OVERHEAD_BYTES;
            self.found.push((entry.key.to_vec(), value.to_vec()));
        }
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        self.bytes
    }

    fn needs_types(&self) -> bool {
        self.kind.is_some()
    }
}

/// A keys-only scan of the selected database.
fn query_of(context: &Context, bounds: &Bounds) -> RangeQuery {
    let Span { start, end } = span_of(bounds);
    RangeQuery {
        namespace: context.ns.name().to_owned(),
        range: Range::new(Some(start), end, None),
        keys_only: true,
        ..RangeQuery::default()
    }
}

impl CommandRouter {
    /// The keys among `entries` that match a pattern.
    async fn matching(
        &self,
        entries: Entries,
        pattern: &[u8],
    ) -> Result<Vec<Vec<u8>>, CommandError> {
        let keys = entries.found.into_iter().map(|(key, _)| key);
        if literal_prefix(pattern).1 {
            return Ok(keys.collect());
        }
        let pattern = pattern.to_vec();
        let filter = move || {
            let mut matcher = Matcher::new(&pattern);
            let matching = |key: Vec<u8>| Ok(matcher.matches(&key)?.then_some(key));
            Ok(keys.map(matching).filter_map(Result::transpose).collect())
        };
        self.store.queue(WorkKind::Small, filter).await?
    }

    pub(super) async fn keys_over_shards(
        &self,
        caller: &Caller,
        context: &mut Context,
        args: Args<'_>,
    ) -> CommandResult {
        let pattern = args.get(1);
        let limit = max_request(self.store.limits());
        let query = query_of(context, &bounds_of(&literal_prefix(pattern).0));
        let mut scan = Box::new(
            self.range_reader
                .stream(caller, query, Entries::default())
                .await?,
        );
        let mut count = 0;
        loop {
            let filled;
            (scan, filled) = scan.fill_async(CHUNK_BYTES).await?;
            filled?;
            for key in self
                .matching(std::mem::take(&mut scan.sink), pattern)
                .await?
            {
                context.out.bulk(&key);
                count += 1;
            }
            if context.out.bytes.len() > limit {
                return Err(command_error_with(format!(
                    "ERR a reply of KEYS has at most {limit} bytes in a sharded store; use SCAN"
                )));
            }
            context.charge_replies()?;
            if scan.is_done() {
                break;
            }
        }
        let items = context.out.bytes.len();
        context.out.array(count);
        context.out.bytes.rotate_left(items);
        Ok(())
    }

    pub(super) async fn scan_over_shards(
        &self,
        caller: &Caller,
        context: &mut Context,
        args: Args<'_>,
    ) -> CommandResult {
        let options = PageOptions::read(args, 1, "type")?;
        let pattern = options.pattern.unwrap_or(b"*");
        let bounds = scan_bounds(context, &literal_prefix(pattern).0, options.cursor)?;
        let query = RangeQuery {
            limit: Some(options.count.min(self.store.limits().page_entries)),
            max_bytes: Some(self.store.limits().page_bytes),
            ..query_of(context, &bounds)
        };
        let sink = Entries {
            kind: options.kind.map(<[u8]>::to_vec),
            ..Entries::default()
        };
        let mut page = self.range_reader.page(caller, query, sink).await?;
        let last = std::mem::take(&mut page.sink.last);
        let next = page.next_cursor().map_or(0, |_| {
            self.redis.cursors().insert(last, self.store.random())
        });
        let keys = self.matching(page.sink, pattern).await?;
        write_page(context, next, keys.len());
        keys.iter().for_each(|key| context.out.bulk(key));
        Ok(())
    }

    pub(super) async fn page_over_shards(
        &self,
        caller: &Caller,
        context: &mut Context,
        args: Args<'_>,
    ) -> CommandResult {
        let (bounds, options) = parse_page(context, args)?;
        let query = RangeQuery {
            reverse: options.reverse,
            keys_only: options.keys_only,
            limit: Some(options.limit),
            max_bytes: Some(self.store.limits().page_bytes),
            ..query_of(context, &bounds)
        };
        let mut page = self
            .range_reader
            .page(caller, query, Entries::default())
            .await?;
        let found = std::mem::take(&mut page.sink.found).into_iter();
        let found: Vec<_> = found.map(|(key, value)| (key, Some(value))).collect();
        write_entries(context, &found, options, page.next_cursor().is_some());
        Ok(())
    }
}
