//! `FT.SEARCH` and `FT.INFO`. Both run on a snapshot of the store, or on one of each shard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::{BoxFuture, Span, wire_struct};
use firn_engine::formats;
use firn_search::{Counts, Found, Hit, Request, Share, Summary, summarize};
use firn_store::Store;
use firn_store::access::Right;
use firn_store::error::{Error, Result};
use firn_store::limits::check_reply_bytes;

use crate::context::Context;
use crate::error::{CommandError, CommandResult, command_error, command_error_with};
use crate::search::corpus::{Builds, FULLY_BUILT, Source, StoredIndex};
use crate::search::definitions::require_some_key;
use crate::search::generation::Generation;
use crate::search::index::{Index, slices};
use crate::search::messages::{Answer, Outcome, Phase, SentCounts};
use crate::search::reply;
use crate::search::rows::{Allowance, error_of};
use crate::state::Redis;
use crate::syntax::args::Args;

/// A shard with at most this many hits sends their fields right away, which costs less than a second round trip.
const MAX_EAGER_HITS: usize = 10;
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(60);
/// An error message quotes at most this many bytes of a name.
const MAX_SHOWN_BYTES: usize = 128;

/// Takes one optional phase for each shard, runs the phases that are given, and returns the answers in the same order.
pub type AskShards<'a> =
    &'a (dyn Fn(Vec<Option<Phase>>) -> BoxFuture<'a, Result<Vec<Answer>>> + Sync);

/// A command that reads an index. Its permissions have been checked.
#[derive(Clone, Debug)]
pub struct Task {
    index: Index,
    /// The arguments of `FT.SEARCH` after the index name. Empty for `FT.INFO`.
    arguments: Vec<Vec<u8>>,
}
wire_struct!(Task { index, arguments });

/// Fails in a cluster whose format version has no generations. Only its operator can raise that version, and until then
/// every search would read all documents. A single server raises it by itself.
fn require_generations(store: &Store) -> Result<()> {
    let current = store.engine().format_level();
    if current >= formats::GENERATIONS || !store.is_node() {
        return Ok(());
    }
    let detail = format!(
        "searches need format version {}, but the cluster has {current}: once all nodes run this release, run `firn \
         cluster upgrade`, after which the indexes are rebuilt by themselves",
        formats::GENERATIONS
    );
    Err(Error::new(Code::Unsupported, detail))
}

impl Task {
    /// Looks up the command's index in this node's current state, checks the permission, and waits if the background
    /// indexer is far behind. Call it before taking the snapshot. Blocks.
    pub fn new(context: &Context, args: Args<'_>) -> Result<Self, CommandError> {
        require_some_key(&context.ns, Right::Read)?;
        let db = context.store().engine();
        let definitions = context.redis().definitions_in(&db, &db.snapshot())?;
        let name = args.get(1);
        let arguments: Vec<_> = args.from(2).iter().map(<[u8]>::to_vec).collect();
        let Some(index) = definitions.resolve(context.ns.name(), name) else {
            // Clients recognize these texts.
            if arguments.is_empty() {
                return Err(command_error("Unknown index name"));
            }
            let name = String::from_utf8_lossy(&name[..name.len().min(MAX_SHOWN_BYTES)]);
            return Err(command_error_with(format!("No such index {name}")));
        };
        index.require(&context.ns, Right::Read)?;
        require_generations(context.store())?;
        let task = Self {
            index: index.clone(),
            arguments,
        };
        task.wait_for_upkeep(context.redis())?;
        Ok(task)
    }

    /// The name of the namespace with the documents.
    pub fn namespace(&self) -> &str {
        &self.index.namespace
    }

    /// The keys that the index covers.
    pub fn spans(&self) -> Vec<Span> {
        self.index.spans()
    }

    /// Parses the arguments, and calls `work` with the search request, or with `None` for `FT.INFO`.
    fn with_request<T>(&self, work: impl FnOnce(Option<&Request<'_>>) -> Result<T>) -> Result<T> {
        let words = slices(&self.arguments);
        let request = (!words.is_empty()).then(|| Request::parse(&self.index.schema, &words));
        work(request.transpose().map_err(error_of)?.as_ref())
    }

    /// Waits for this node's background indexer if its backlog is large, because the search would otherwise read all
    /// those documents itself. Blocks for at most half of the search's timeout.
    fn wait_for_upkeep(&self, redis: &Redis) -> Result<()> {
        let pace = &redis.index_pace;
        if pace.holds_searches()
            && let Some(timeout) = self.with_request(|request| Ok(request.map(|it| it.timeout)))?
        {
            pace.block_to_search(timeout / 2);
        }
        Ok(())
    }

    fn summarize(&self, redis: &Arc<Redis>, source: Source<'_>) -> Result<Outcome> {
        let builds = Builds::of(redis, &self.index, &source)?;
        let progress = builds.current.progress(&self.index, &source)?;
        let mut generation = builds.previous.unwrap_or(builds.current);
        generation.leave_out_long_build(&source)?;
        let schema = generation.schema(&self.index)?;
        let allowance = Allowance::for_search(&redis.store, SUMMARY_TIMEOUT);
        let corpus = StoredIndex::open(redis, &self.index, source, generation, &allowance)?;
        Ok(Outcome {
            summary: summarize(&schema, &corpus).map_err(error_of)?,
            progress,
            ..Outcome::default()
        })
    }

    /// Chooses the generation to search. Prefers the fully built one, unless the request uses a field that only the
    /// newer one has.
    fn generation_for(&self, request: &Request<'_>, builds: Builds) -> Result<Generation> {
        let Some(previous) = builds.previous else {
            return Ok(builds.current);
        };
        let schema = previous.schema(&self.index)?;
        let has_fields = schema.attributes.len() == self.index.schema.attributes.len()
            || Request::parse(&schema, &slices(&self.arguments))
                .is_ok_and(|it| it.finds_same_as(request));
        Ok(if has_fields { previous } else { builds.current })
    }

    /// Opens the index, and calls `work` with it and with the request. The request is parsed against the schema from
    /// which the opened rows were built.
    fn with_corpus(
        &self,
        redis: &Arc<Redis>,
        source: Source<'_>,
        request: &Request<'_>,
        work: &mut dyn FnMut(&Request<'_>, &mut StoredIndex<'_>) -> firn_search::Result<()>,
    ) -> Result<()> {
        let generation = self.generation_for(request, Builds::of(redis, &self.index, &source)?)?;
        let schema = generation.schema(&self.index)?;
        let allowance = Allowance::for_search(&redis.store, request.timeout);
        let mut corpus = StoredIndex::open(redis, &self.index, source, generation, &allowance)?;
        if Arc::ptr_eq(&schema, &self.index.schema) {
            return work(request, &mut corpus).map_err(error_of);
        }
        let words = slices(&self.arguments);
        Request::parse(&schema, &words)
            .and_then(|finder| work(&finder, &mut corpus))
            .map_err(error_of)
    }

    /// Runs a phase on the keys of one shard. Blocks.
    pub fn run_in_shard(
        &self,
        redis: &Arc<Redis>,
        source: Source<'_>,
        phase: &Phase,
    ) -> Result<Answer> {
        require_generations(&redis.store)?;
        let _instant = source.db.freeze_and_pin_time();
        self.with_request(|request| {
            let Some(request) = request else {
                return self.summarize(redis, source).map(Answer::from);
            };
            let answer = match phase {
                Phase::Load { keys, found_at_ms } => {
                    self.load(redis, source, request, keys, *found_at_ms)?
                }
                _ => self.find(redis, source, request, phase)?,
            };
            check_reply_bytes(redis.store.limits(), bytes_of(&answer.outcome.found) as u64)?;
            Ok(answer)
        })
    }

    fn find(
        &self,
        redis: &Arc<Redis>,
        source: Source<'_>,
        request: &Request<'_>,
        phase: &Phase,
    ) -> Result<Answer> {
        let mut answer = Answer::default();
        self.with_corpus(redis, source, request, &mut |finder, corpus| {
            let share = match phase {
                Phase::Count {} => {
                    answer.counts = Some(SentCounts(finder.counts(corpus)?));
                    return Ok(());
                }
                Phase::Find { is_alone: true, .. } => Share::Whole,
                Phase::Find { counts, .. } => Share::Part(counts.as_ref().map(|sent| &sent.0)),
                _ => Share::Part(None),
            };
            let found = &mut answer.outcome.found;
            *found = finder.find(corpus, share)?;
            if request.has_content
                && found.hits.len() > MAX_EAGER_HITS
                && matches!(phase, Phase::Find { .. })
            {
                answer.found_at_ms = Some(corpus.now_ms);
                return Ok(());
            }
            request.load(&mut found.hits, corpus)
        })?;
        Ok(answer)
    }

    /// Reads the fields of the hits at `keys`, as of `found_at_ms`, even if their documents have expired since.
    fn load(
        &self,
        redis: &Arc<Redis>,
        mut source: Source<'_>,
        request: &Request<'_>,
        keys: &[Vec<u8>],
        found_at_ms: u64,
    ) -> Result<Answer> {
        let _expired = source.db.show_expired();
        source.on_deadline = &|_, _| {};
        let allowance = Allowance::for_search(&redis.store, request.timeout);
        let mut corpus = StoredIndex::without_rows(redis, &self.index, source, &allowance)?;
        corpus.now_ms = found_at_ms;
        let mut answer = Answer::default();
        let hits = &mut answer.outcome.found.hits;
        hits.extend(keys.iter().map(|key| Hit {
            key: key.clone(),
            ..Hit::default()
        }));
        match request.load(hits, &corpus) {
            // A document has expired since it was found, and a compaction has removed it. This error restarts the
            // search.
            Err(firn_search::Error::Damaged) => Err(Error::wrong_shard()),
            loaded => loaded.map(|()| answer).map_err(error_of),
        }
    }

    /// Runs the command on `shards` shards, and merges their answers.
    pub fn run_over_shards<'a>(
        &'a self,
        store: &'a Store,
        shards: usize,
        ask: AskShards<'a>,
    ) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let ask_all = |phase| ask(vec![Some(phase); shards]);
            if self.arguments.is_empty() {
                return Ok(join_summaries(ask_all(Phase::Everything {}).await?));
            }
            let task = Arc::new(self.clone());
            let own = Arc::clone(&task);
            let needs_counts =
                move || own.with_request(|request| Ok(request.is_some_and(Request::needs_counts)));
            let mut counts = None;
            if shards > 1 && store.blocking(needs_counts).await? {
                let answers = ask_all(Phase::Count {}).await?.into_iter();
                counts = Counts::sum(answers.map(|answer| Some(answer.counts?.0)).collect())
                    .map(SentCounts);
            }
            let phase = Phase::Find {
                counts,
                is_alone: shards == 1,
            };
            let answers = ask_all(phase).await?;
            let memory = store.budget().account();
            for Answer { outcome, .. } in &answers {
                memory.add(
                    2 * (bytes_of(&outcome.found) + outcome.found.hits.len() * size_of::<Hit>()),
                )?;
            }
            let (mut found, loads) = store.blocking(move || task.choose_page(answers)).await?;
            let mut fields = BTreeMap::new();
            for Answer { outcome, .. } in ask(loads).await? {
                memory.add(bytes_of(&outcome.found))?;
                fields.extend(
                    outcome
                        .found
                        .hits
                        .into_iter()
                        .map(|hit| (hit.key, hit.fields)),
                );
            }
            for hit in &mut found.hits {
                hit.fields
                    .extend(fields.remove(&hit.key).unwrap_or_default());
            }
            Ok(Outcome {
                found,
                ..Outcome::default()
            })
        })
    }

    /// Merges the shards' hits into the requested page. Also returns, for each shard, the `Load` phase that fetches the
    /// missing fields of its hits on that page.
    fn choose_page(&self, answers: Vec<Answer>) -> Result<(Found, Vec<Option<Phase>>)> {
        let mut unloaded = Vec::new();
        let mut parts = Vec::new();
        for Answer {
            outcome,
            found_at_ms,
            ..
        } in answers
        {
            let keys = outcome.found.hits.iter().map(|hit| hit.key.clone());
            unloaded.push(found_at_ms.map(|at_ms| (Vec::from_iter(keys), at_ms)));
            parts.push(outcome.found);
        }
        let page =
            self.with_request(|request| Ok(request.map(|it| it.page(parts)).unwrap_or_default()))?;
        let mut wanted: Vec<_> = page.hits.iter().map(|hit| &hit.key).collect();
        wanted.sort_unstable();
        let loads = unloaded.into_iter().map(|unloaded| {
            let (mut keys, found_at_ms) = unloaded?;
            keys.retain(|key| wanted.binary_search(&key).is_ok());
            (!keys.is_empty()).then_some(Phase::Load { keys, found_at_ms })
        });
        let loads = loads.collect();
        Ok((page, loads))
    }

    /// Writes the reply.
    pub fn reply(&self, outcome: &Outcome, context: &mut Context) -> Result<()> {
        self.with_request(|request| {
            let progress = f64::from(outcome.progress) / f64::from(FULLY_BUILT);
            match request {
                Some(request) => reply::write_hits(request, &outcome.found, &mut context.out),
                None => {
                    reply::write_info(&self.index, &outcome.summary, progress, &mut context.out)
                }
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
                return self.reply(&self.summarize(&redis, source)?, context);
            };
            self.with_corpus(&redis, source, request, &mut |finder, corpus| {
                let mut found = request.page(vec![finder.find(corpus, Share::Whole)?]);
                request.load(&mut found.hits, corpus)?;
                reply::write_hits(request, &found, &mut context.out);
                Ok(())
            })
        })?)
    }
}

fn bytes_of(found: &Found) -> usize {
    let fields = found.hits.iter().flat_map(|hit| &hit.fields);
    let fields = fields.map(|(name, value)| name.len() + value.len());
    fields
        .chain(
            found
                .hits
                .iter()
                .map(|hit| hit.key.len() + hit.position.len()),
        )
        .sum()
}

fn join_summaries(answers: Vec<Answer>) -> Outcome {
    let mut summary = Summary::default();
    let mut progress = FULLY_BUILT;
    for Answer { outcome, .. } in answers {
        summary.documents += outcome.summary.documents;
        summary.invalid += outcome.summary.invalid;
        summary.bytes += outcome.summary.bytes;
        summary.failure = outcome.summary.failure.or(summary.failure);
        progress = progress.min(outcome.progress);
    }
    Outcome {
        summary,
        progress,
        ..Outcome::default()
    }
}
