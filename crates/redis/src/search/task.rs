//! `FT.SEARCH` and `FT.INFO`. Both run on a snapshot of the store, or on one of each shard.

use std::sync::Arc;
use std::time::Duration;

use firn_replica::shard::Span;
use firn_replica::wire::{Reader, Wire};
use firn_replica::wire_struct;
use firn_search::{Found, Hit, Request, Summary, summarize};
use firn_store::access::Right;
use firn_store::error::Result;
use firn_store::limits::check_reply_bytes;

use crate::context::Context;
use crate::error::{CommandError, CommandResult, command_error, command_error_with};
use crate::search::corpus::{FULLY_BUILT, Source, StoredIndex, error_of};
use crate::search::definitions::require_some_key;
use crate::search::index::{Index, slices};
use crate::search::reply;
use crate::state::Redis;
use crate::syntax::args::Args;

const SUMMARY_TIMEOUT: Duration = Duration::from_secs(60);
/// An error repeats at most this much of a name.
const MAX_SHOWN_BYTES: usize = 128;

/// What one store or shard has found.
#[derive(Debug, Default)]
pub struct Outcome {
    found: Found,
    summary: Summary,
    /// How much of the index is built.
    progress: u32,
}

impl Wire for Outcome {
    fn put(&self, out: &mut Vec<u8>) {
        let Summary {
            documents,
            invalid,
            bytes,
        } = self.summary;
        let counts = [
            documents,
            invalid,
            bytes,
            self.progress.into(),
            self.found.total,
            self.found.hits.len() as u64,
        ];
        counts.iter().for_each(|count| count.put(out));
        for hit in &self.found.hits {
            hit.nearness.put(out);
            hit.position.put(out);
            hit.key.put(out);
            hit.score.put(out);
            hit.fields.put(out);
        }
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        let summary = Summary {
            documents: Wire::get(r)?,
            invalid: Wire::get(r)?,
            bytes: Wire::get(r)?,
        };
        let progress = Wire::get(r)?;
        let mut found = Found {
            total: Wire::get(r)?,
            hits: Vec::new(),
        };
        for _ in 0..u64::get(r)? {
            found.hits.push(Hit {
                nearness: Wire::get(r)?,
                position: Wire::get(r)?,
                key: Wire::get(r)?,
                score: Wire::get(r)?,
                fields: Wire::get(r)?,
            });
        }
        Some(Self {
            found,
            summary,
            progress,
        })
    }
}

/// A command that reads an index. Its permissions have been checked.
#[derive(Clone, Debug)]
pub struct Task {
    index: Index,
    /// Those of `FT.SEARCH` after the name. Empty for `FT.INFO`.
    arguments: Vec<Vec<u8>>,
}
wire_struct!(Task { index, arguments });

impl Task {
    /// Looks up the index of a command in this node's current state. May block.
    pub fn new(context: &Context, args: Args<'_>) -> Result<Self, CommandError> {
        require_some_key(&context.ns, Right::Read)?;
        let db = context.store().engine();
        let definitions = context.redis().definitions_in(&db, &db.snapshot())?;
        let name = args.get(1);
        let arguments: Vec<_> = args.from(2).iter().map(<[u8]>::to_vec).collect();
        let Some(index) = definitions.find(context.ns.name(), name) else {
            // Clients recognize these texts.
            if arguments.is_empty() {
                return Err(command_error("Unknown index name"));
            }
            let name = String::from_utf8_lossy(&name[..name.len().min(MAX_SHOWN_BYTES)]);
            return Err(command_error_with(format!("No such index {name}")));
        };
        index.require(&context.ns, Right::Read)?;
        Ok(Self {
            index: index.clone(),
            arguments,
        })
    }

    /// The name of the namespace with the documents.
    pub fn namespace(&self) -> &str {
        &self.index.namespace
    }

    /// The keys that the index covers.
    pub fn spans(&self) -> Vec<Span> {
        self.index.spans()
    }

    /// Calls `work` with the search. `None` stands for `FT.INFO`.
    fn with_request<T>(&self, work: impl FnOnce(Option<&Request<'_>>) -> Result<T>) -> Result<T> {
        let words = slices(&self.arguments);
        let request = (!words.is_empty()).then(|| Request::parse(&self.index.schema, &words));
        work(request.transpose().map_err(error_of)?.as_ref())
    }

    fn summarize(&self, redis: &Arc<Redis>, source: Source<'_>) -> Result<Outcome> {
        let corpus = StoredIndex::open(redis, &self.index, source, SUMMARY_TIMEOUT)?;
        Ok(Outcome {
            summary: summarize(&self.index.schema, &corpus).map_err(error_of)?,
            progress: corpus.progress()?,
            ..Outcome::default()
        })
    }

    /// Runs the command on the keys of one shard. Blocks.
    pub fn run_in_shard(&self, redis: &Arc<Redis>, source: Source<'_>) -> Result<Outcome> {
        let _instant = source.db.freeze_and_pin_time();
        self.with_request(|request| {
            let Some(request) = request else {
                return self.summarize(redis, source);
            };
            let corpus = StoredIndex::open(redis, &self.index, source, request.timeout)?;
            let mut found = request.find(&corpus).map_err(error_of)?;
            request.load(&mut found.hits, &corpus).map_err(error_of)?;
            let fields = found.hits.iter().flat_map(|hit| &hit.fields);
            let bytes: usize = fields.map(|(name, value)| name.len() + value.len()).sum();
            check_reply_bytes(redis.store.limits(), bytes as u64)?;
            Ok(Outcome {
                found,
                ..Outcome::default()
            })
        })
    }

    fn write_info(&self, parts: &[Outcome], context: &mut Context) {
        let sum = |count: fn(&Summary) -> u64| parts.iter().map(|part| count(&part.summary)).sum();
        let summary = Summary {
            documents: sum(|it| it.documents),
            invalid: sum(|it| it.invalid),
            bytes: sum(|it| it.bytes),
        };
        let progress = parts
            .iter()
            .map(|part| part.progress)
            .min()
            .unwrap_or(FULLY_BUILT);
        reply::write_info(
            &self.index,
            summary,
            f64::from(progress) / f64::from(FULLY_BUILT),
            &mut context.out,
        );
    }

    /// Writes the reply for the outcomes of all shards.
    pub fn reply(&self, parts: Vec<Outcome>, context: &mut Context) -> Result<()> {
        self.with_request(|request| {
            match request {
                Some(request) => {
                    let found = request.page(parts.into_iter().map(|part| part.found).collect());
                    reply::write_hits(request, &found, &mut context.out);
                }
                None => self.write_info(&parts, context),
            }
            Ok(())
        })
    }

    /// Runs the command on a store that has all keys, and writes the reply. Blocks.
    pub(crate) fn run(&self, source: Source<'_>, context: &mut Context) -> CommandResult {
        let _instant = source.db.freeze_and_pin_time();
        let redis = Arc::clone(context.redis());
        Ok(self.with_request(|request| {
            let Some(request) = request else {
                self.write_info(&[self.summarize(&redis, source)?], context);
                return Ok(());
            };
            let corpus = StoredIndex::open(&redis, &self.index, source, request.timeout)?;
            let found = request.run(&corpus).map_err(error_of)?;
            reply::write_hits(request, &found, &mut context.out);
            Ok(())
        })?)
    }
}
