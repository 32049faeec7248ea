//! Chooses how a search computes its total number of matches and finds its page of hits.

use std::ops::RangeInclusive;

use crate::corpus::{Charge, Corpus};
use crate::error::{Error, Result};
use crate::find::in_order::{Order, OrderedScan};
use crate::find::plan::{Matches, Plan};
use crate::find::scores::Scorer;
use crate::find::sets::{FIRST_STEPS, GROWTH, STEPS_PER_RECORD, Sets};
use crate::find::suspects::{Misses, Trusted};
use crate::hits::{Best, Found};
use crate::ids::IdSet;
use crate::query::Distance;
use crate::request::{Request, SortKey};
use crate::statistics::{Counts, Statistics};
use crate::stored::lookup::{Numbered, count_of, each_key, each_row};
use crate::stored::record::{Record, read_entry};
use crate::terms::{KEY, NUMBER_BYTES, VECTOR, head, numbered, rank_of};

/// Scores and distances are computed in batches of `WINDOW_IDS` documents, which need `WINDOW_BYTES_PER_ID` bytes each.
const WINDOW_IDS: usize = if cfg!(test) { 32 } else { 1 << 16 };
const WINDOW_BYTES_PER_ID: usize = 32;
/// A nearest-neighbor search first sorts only this many of the lowest distance bounds. Most searches finish within
/// them, so the other bounds are never sorted.
const FIRST_SORTED_BOUNDS: usize = if cfg!(test) { 2 } else { 64 };

/// Whether a corpus holds all documents of an index, or only those of one shard.
#[derive(Clone, Copy, Debug)]
pub enum Share<'a> {
    /// The corpus holds all documents.
    Whole,
    /// The corpus holds some documents. Scores use the given sum of all shards' [`Request::counts`], or the corpus's
    /// own counts if that is `None`.
    Part(Option<&'a Counts>),
}

/// The matches so far.
struct Results<'a> {
    request: &'a Request<'a>,
    corpus: &'a dyn Corpus,
    statistics: Option<&'a Statistics<'a>>,
    total: u64,
    skipped: usize,
    best: Best,
}

impl Results<'_> {
    /// Reads the document at `key`, and adds its hit if it matches. Returns 1 if it matches, and otherwise 0.
    fn read(&mut self, key: &[u8]) -> Result<u64> {
        let Some(hit) = self.request.read_hit(key, self.statistics, self.corpus)? else {
            return Ok(0);
        };
        self.best.add(hit, self.corpus).map(|()| 1)
    }

    fn read_all(&mut self, ids: &IdSet<'_>) -> Result<u64> {
        let mut count = 0;
        each_key(self.corpus, ids, &mut |_, key| {
            self.read(key).map(|found| count += found)
        })?;
        Ok(count)
    }
}

/// Finds the matches among the documents whose index entries can be trusted.
struct Search<'a, 'r> {
    request: &'a Request<'a>,
    index: &'a Trusted<'a>,
    plan: &'a Plan<'a>,
    sets: &'a Sets<'a>,
    is_whole: bool,
    results: &'a mut Results<'r>,
}

impl<'a> Search<'a, '_> {
    /// Finds the total and the page. `hidden_entries` is the number of entries that suspects have under the plan's term
    /// (for a negation, the negated term). They are subtracted from that term's counter.
    fn run(&mut self, hidden_entries: u64) -> Result<()> {
        let Self { request, plan, .. } = *self;
        if let Some(nearest) = request.query.nearest {
            return self.find_nearest(&request.query.distances[nearest.distance]);
        }
        let order = Order::of(request, plan);
        let needs_total = request.needs_total || request.end() == 0;
        let mut total = self.counter(plan, hidden_entries)?;
        let mut has_page = request.end() == 0;
        if needs_total && let Some((head, ranks)) = plan.as_range() {
            let keeps_hits = !has_page && matches!(order, Some(Order::Keys));
            total = Some(self.scan_range(head, ranks, keeps_hits)?);
            has_page |= keeps_hits;
        }
        if let Some(total) = total
            && (has_page || total == 0)
        {
            self.results.total += total;
            return Ok(());
        }
        let needs_set = !plan.is_in_records() || needs_total && total.is_none();
        let mut steps = usize::MAX;
        if !needs_set && order.is_some() {
            steps = FIRST_STEPS + 4 * STEPS_PER_RECORD * request.end();
        }
        loop {
            if !needs_set
                && let Some(order) = &order
                && let Some(found) = self.scan_in_order(order, None, total, steps)?
            {
                self.results.total += total.unwrap_or(found);
                return Ok(());
            }
            if let Some(matches) = self.sets.all(plan, steps)? {
                return self.page_of(matches, order.as_ref());
            }
            steps = steps.saturating_mul(GROWTH);
        }
    }

    /// The number of matches, if the index has a counter for it.
    fn counter(&self, plan: &Plan<'_>, hidden_entries: u64) -> Result<Option<u64>> {
        let all = self.index.state.valid;
        let Some(term) = counted_part(plan).as_term() else {
            return Ok(matches!(plan, Plan::All).then_some(all));
        };
        let hidden_entries = hidden_entries + self.index.gone_entries(&term)?;
        let mut count = count_of(self.index.corpus, &term)?.checked_sub(hidden_entries);
        if matches!(plan, Plan::Not(_)) {
            count = count.and_then(|count| all.checked_sub(count));
        }
        count.map(Some).ok_or(Error::Damaged)
    }

    /// Counts the entries of a numeric range. With `keeps_hits`, also collects their hits.
    fn scan_range(
        &mut self,
        head: &[u8],
        ranks: &RangeInclusive<u64>,
        keeps_hits: bool,
    ) -> Result<u64> {
        let Trusted {
            corpus, ref hidden, ..
        } = *self.index;
        let position = self.request.position_of_score(0.0);
        let mut count = 0;
        let mut scan = Numbered::from(corpus, head, *ranks.start())?;
        while scan.next(corpus)?.is_some_and(|rank| rank <= *ranks.end()) {
            if hidden.is_empty() || !hidden.contains(read_entry(scan.0.value())?.0) {
                count += 1;
                if keeps_hits {
                    self.results.best.offer(
                        &position,
                        &scan.0.key()[NUMBER_BYTES..],
                        0.0,
                        corpus,
                    )?;
                }
            }
        }
        Ok(count)
    }

    /// Finds the page with a scan in `order`. Returns the number of matches up to the end of the page, or `None` if the
    /// scan would take more than `steps`.
    fn scan_in_order(
        &mut self,
        order: &Order,
        matches: Option<&IdSet<'_>>,
        total: Option<u64>,
        steps: usize,
    ) -> Result<Option<u64>> {
        let Self {
            request,
            index,
            plan,
            ..
        } = *self;
        let offset = if self.is_whole { request.offset } else { 0 };
        let mut scan = OrderedScan {
            request,
            index,
            plan,
            matches,
            wanted: request
                .end()
                .min(total.map_or(usize::MAX, |total| total as usize)),
            skippable: offset.saturating_sub(self.results.best.len()),
            steps_left: Some(steps),
            found: 0,
            skipped: 0,
            best: request.best(),
        };
        if !scan.run(order)? {
            return Ok(None);
        }
        self.results.skipped = scan.skipped;
        for hit in scan.best.into_hits() {
            self.results.best.add(hit, index.corpus)?;
        }
        Ok(Some(scan.found as u64))
    }

    /// Adds the size of `matches` to the total, and finds the best hits among them.
    fn page_of(&mut self, matches: Matches<'a>, order: Option<&Order>) -> Result<()> {
        let Matches {
            all: mut ids,
            mut unsure,
        } = matches;
        unsure.remove_all(&self.index.hidden);
        ids.remove_all(&self.index.hidden);
        ids.remove_all(&unsure);
        let count = ids.len();
        self.results.total += count as u64 + self.results.read_all(&unsure)?;
        let end = self.request.end();
        match (order, self.results.statistics) {
            _ if end == 0 => {}
            (Some(order), _) => {
                let steps = count * STEPS_PER_RECORD;
                if count <= end
                    || self
                        .scan_in_order(order, Some(&ids), None, steps)?
                        .is_none()
                {
                    self.sort(&ids, order)?;
                }
            }
            (None, Some(statistics)) if self.request.sort_key == SortKey::Score => {
                self.each_window(&ids, &|search, window| search.rank(window, statistics))?;
            }
            (None, _) => drop(self.results.read_all(&ids)?),
        }
        Ok(())
    }

    /// Finds the best hits among `ids`, by reading the sort value of each from its record.
    fn sort(&mut self, ids: &IdSet<'_>, order: &Order) -> Result<()> {
        let corpus = self.index.corpus;
        each_key(corpus, ids, &mut |_, key| {
            let position = match order {
                Order::Keys => Some(self.request.position_of_score(0.0)),
                Order::Values(head) => self
                    .request
                    .position_of_term(head, Record::require(corpus, key)?.value_after(head)),
            };
            match position {
                Some(position) => self.results.best.offer(&position, key, 0.0, corpus),
                None => self.results.read(key).map(drop),
            }
        })
    }

    fn each_window(
        &mut self,
        ids: &IdSet<'a>,
        visit: &dyn Fn(&mut Self, &IdSet<'a>) -> Result<()>,
    ) -> Result<()> {
        let corpus = self.index.corpus;
        let max_ids = (corpus.memory_bytes() / (GROWTH * WINDOW_BYTES_PER_ID)).clamp(1, WINDOW_IDS);
        let mut charge = Charge::new(corpus);
        let mut groups = ids.groups().peekable();
        while groups.peek().is_some() {
            let mut window = IdSet::new(corpus);
            let mut count = 0;
            while count < max_ids
                && let Some(group) = groups.next()
            {
                let bits = ids.bits_of(group);
                count += bits.count_ones() as usize;
                window.add_group(group, bits)?;
            }
            charge.raise(count * WINDOW_BYTES_PER_ID)?;
            visit(self, &window)?;
        }
        Ok(())
    }

    /// Scores some matches, and reads the keys of the best.
    fn rank(&mut self, ids: &IdSet<'a>, statistics: &Statistics<'_>) -> Result<()> {
        let corpus = self.index.corpus;
        let mut scorer = Scorer::new(self.sets, statistics, ids)?;
        let scores = scorer.scores(self.plan, ids)?;
        self.results.read_all(&scorer.unsure)?;
        let mut scored = Vec::with_capacity(scores.len());
        for ((id, _), score) in scorer.documents.into_iter().zip(scores) {
            if !scorer.unsure.contains(id) {
                scored.push((id, score * self.request.schema.score));
            }
        }
        if scored.len() > self.request.end() {
            let mut ranks: Vec<_> = scored.iter().map(|(_, score)| rank_of(-score)).collect();
            let last = *ranks.select_nth_unstable(self.request.end() - 1).1;
            scored.retain(|(_, score)| rank_of(-score) <= last);
        }
        let mut best = IdSet::new(corpus);
        scored.iter().try_for_each(|(id, _)| best.insert(*id))?;
        let mut scored = scored.into_iter();
        each_key(corpus, &best, &mut |_, key| {
            let (_, score) = scored.next().ok_or(Error::Damaged)?;
            self.results
                .best
                .offer(&self.request.position_of_score(score), key, score, corpus)
        })
    }

    fn find_nearest(&mut self, distance: &Distance) -> Result<()> {
        let Some(Matches { mut all, .. }) = self.sets.all(self.plan, usize::MAX)? else {
            return Ok(());
        };
        all.remove_all(&self.index.hidden);
        self.each_window(&all, &|search, window| {
            search.read_nearest(window, distance)
        })
    }

    /// Reads documents in ascending order of the lower bounds of their distances. Stops when no remaining document can
    /// be nearer than the hits found.
    fn read_nearest(&mut self, ids: &IdSet<'_>, distance: &Distance) -> Result<()> {
        let corpus = self.index.corpus;
        let mut bounds = Vec::with_capacity(ids.len());
        each_row(
            corpus,
            &head(VECTOR, distance.attribute),
            &mut ids.iter(),
            &mut |id, codes| {
                bounds.push((distance.target.bound(codes), id));
                Ok(())
            },
        )?;
        let by_bound = |a: &(f64, u64), b: &(f64, u64)| a.0.total_cmp(&b.0);
        let mut rest = &mut bounds[..];
        let mut count = FIRST_SORTED_BOUNDS;
        while !rest.is_empty() {
            count = count.min(rest.len());
            rest.select_nth_unstable_by(count - 1, by_bound);
            let (nearest, others) = rest.split_at_mut(count);
            nearest.sort_unstable_by(by_bound);
            for &(bound, id) in &*nearest {
                if self.results.best.excludes(bound) {
                    return Ok(());
                }
                self.results
                    .read(&corpus.row(&numbered(&[KEY], id))?.ok_or(Error::Damaged)?)?;
            }
            rest = others;
            count *= GROWTH;
        }
        Ok(())
    }
}

/// The part of a plan whose counter gives the total: the inner plan of a negation, or else the plan itself.
fn counted_part<'p>(plan: &'p Plan<'p>) -> &'p Plan<'p> {
    match plan {
        Plan::Not(inner) => inner,
        _ => plan,
    }
}

impl Request<'_> {
    /// Finds the hits of one corpus that [`Request::page`] may need, without their fields.
    pub fn find(&self, corpus: &dyn Corpus, share: Share<'_>) -> Result<Found> {
        let filter = &self.query.filter;
        let mut misses = Misses::new(corpus);
        let statistics = match share {
            _ if !self.needs_counts() => None,
            Share::Part(Some(counts)) => Some(Statistics::new(filter, counts)),
            _ => {
                let counts = self.count_and_sift(corpus, Some(&mut misses))?;
                Some(Statistics::new(filter, &counts))
            }
        };
        let statistics = statistics.as_ref();
        let mut results = Results {
            request: self,
            corpus,
            statistics,
            total: 0,
            skipped: 0,
            best: self.best(),
        };
        match &self.keys {
            Some(keys) => {
                for key in keys {
                    results.total += results.read(key)?;
                }
            }
            None => self.find_all(share, &misses, &mut results)?,
        }
        let mut hits = results.best.into_hits();
        if statistics.is_some() && matches!(self.sort_key, SortKey::Attribute(_)) {
            // A scan in order computes no scores, so read the documents of the page to get them.
            for hit in &mut hits {
                *hit = self
                    .read_hit(&hit.key, statistics, corpus)?
                    .ok_or(Error::Damaged)?;
            }
        }
        Ok(Found {
            total: results.total,
            skipped: results.skipped,
            hits,
        })
    }

    fn find_all(
        &self,
        share: Share<'_>,
        misses: &Misses<'_>,
        results: &mut Results<'_>,
    ) -> Result<()> {
        let corpus = results.corpus;
        let plan = Plan::of(&self.query.filter, &self.query, corpus)?;
        let counted_term = counted_part(&plan).as_term();
        let mut hidden_entries = 0;
        let index = Trusted::open(self.schema, corpus, &mut |key, record| {
            if let Some((term, record)) = counted_term.as_ref().zip(record) {
                hidden_entries += u64::from(record.terms.contains_key(term));
            }
            if !misses.contains(key) {
                results.total += results.read(key)?;
            }
            Ok(())
        })?;
        let sets = Sets {
            rows: corpus,
            texts: index.texts(),
        };
        let is_whole = matches!(share, Share::Whole);
        let mut search = Search {
            request: self,
            index: &index,
            plan: &plan,
            sets: &sets,
            is_whole,
            results,
        };
        search.run(hidden_entries)
    }

    /// Runs the search on a corpus that has all documents.
    pub fn run(&self, corpus: &dyn Corpus) -> Result<Found> {
        let mut found = self.page(vec![self.find(corpus, Share::Whole)?]);
        self.load(&mut found.hits, corpus)?;
        Ok(found)
    }
}
