//! Handles *suspects*: the keys whose records may be out of date, because they were written after indexing or have a
//! deadline that has come. A search ignores their index entries, and subtracts them from the index's totals.
//!
//! The document of a suspect is read directly, unless the suspect is known to be *gone*, which means expired or
//! deleted. Millions of keys can go at once, so each of them costs only one step of a scan.

use std::collections::BTreeSet;

use crate::corpus::{Charge, Corpus};
use crate::cursors::{Cursor, set_to_successor};
use crate::document::Document;
use crate::error::{Error, Result};
use crate::find::sets::STEPS_PER_RECORD;
use crate::find::text::TextReader;
use crate::hits::Summary;
use crate::ids::IdSet;
use crate::matching::{Matcher, is_word};
use crate::query::Text;
use crate::request::Request;
use crate::schema::Schema;
use crate::statistics::{Counts, counted_words};
use crate::stored::lookup::{Numbered, STEPS_PER_ROW, count_of, each_key, each_length, live_among};
use crate::stored::record::{Record, read_entry};
use crate::stored::{QUEUES, State};
use crate::terms::{DEADLINE, INVALID, NUMBER_BYTES, OVERSIZED, first_number};

type VisitSuspect<'a> = &'a mut dyn FnMut(&[u8], Option<&Record>) -> Result<()>;

/// The suspects that were found not to match while their words were counted for the scores. The search skips them,
/// instead of reading and tokenizing them again.
pub(super) struct Misses<'a> {
    keys: BTreeSet<Box<[u8]>>,
    bytes: usize,
    charge: Charge<'a>,
}

impl<'a> Misses<'a> {
    /// A document with fewer words than this is not remembered, because reading it again is cheap.
    const MIN_WORDS: usize = if cfg!(test) { 2 } else { 64 };
    const MAX_BYTES: usize = 128 << 10;
    /// The memory of a key, besides its bytes.
    const KEY_OVERHEAD_BYTES: usize = 48;

    pub(super) fn new(corpus: &'a dyn Corpus) -> Self {
        Self {
            keys: BTreeSet::new(),
            bytes: 0,
            charge: Charge::new(corpus),
        }
    }

    fn takes(&self, words: usize) -> bool {
        words >= Self::MIN_WORDS && self.bytes < Self::MAX_BYTES
    }

    fn insert(&mut self, key: &[u8]) -> Result<()> {
        self.bytes += key.len() + Self::KEY_OVERHEAD_BYTES;
        self.keys.insert(key.into());
        self.charge.raise(self.bytes)
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.keys.contains(key)
    }
}

/// The trustworthy part of an index: everything except the records of its suspects.
pub(super) struct Trusted<'a> {
    pub(super) corpus: &'a dyn Corpus,
    schema: &'a Schema,
    /// The state of the index, with the suspects' records subtracted from its totals.
    pub(super) state: State,
    /// The IDs of the suspects, whose entries must be ignored.
    pub(super) hidden: IdSet<'a>,
    /// The IDs in `hidden` whose documents have expired or were deleted.
    gone: IdSet<'a>,
    /// The IDs of the suspects that have been examined. Any of them that is not in `hidden` has proved unchanged.
    examined: IdSet<'a>,
}

impl<'a> Trusted<'a> {
    /// Opens the index. Calls `visit` once for each suspect that is not known to be gone, with its key and its record.
    pub(super) fn open(
        schema: &'a Schema,
        corpus: &'a dyn Corpus,
        visit: VisitSuspect<'_>,
    ) -> Result<Self> {
        let mut index = Self {
            corpus,
            schema,
            state: State::decode(corpus.state())?,
            hidden: IdSet::new(corpus),
            gone: IdSet::new(corpus),
            examined: IdSet::new(corpus),
        };
        let mut scans = corpus.unindexed()?;
        if index.state.oversized > 0 {
            scans.push(corpus.entries(&[OVERSIZED])?);
        }
        let mut keys = Cursor::union(scans);
        let mut from = Vec::new();
        keys.advance(&from, corpus)?;
        while let Some(key) = keys.key() {
            index.examine(key, visit)?;
            set_to_successor(&mut from, key);
            keys.advance(&from, corpus)?;
        }
        for mut records in corpus.stale_records()? {
            while records.next()? {
                corpus.spend(1)?;
                index.gone.insert(read_entry(records.value())?.0)?;
            }
        }
        index.examine_deadlines(visit)?;
        index.hide_gone()?;
        Ok(index)
    }

    fn examine_deadlines(&mut self, visit: VisitSuspect<'_>) -> Result<()> {
        let corpus = self.corpus;
        let now_ms = corpus.now_ms();
        let expired_until_ms = corpus.expired_until_ms();
        for (queue, floor_ms) in QUEUES.into_iter().zip(self.state.floors_ms) {
            if floor_ms > now_ms {
                continue;
            }
            let mut scan = Numbered::from(corpus, &[queue], floor_ms)?;
            while let Some(at_ms) = scan.next(corpus)?
                && at_ms <= now_ms
            {
                let (id, _) = read_entry(scan.0.value())?;
                if queue == DEADLINE && at_ms <= expired_until_ms {
                    self.gone.insert(id)?;
                } else if !self.examined.contains(id) && !self.gone.contains(id) {
                    self.examine(&scan.0.key()[NUMBER_BYTES..], visit)?;
                }
            }
        }
        Ok(())
    }

    fn examine(&mut self, key: &[u8], visit: VisitSuspect<'_>) -> Result<()> {
        self.corpus.spend(STEPS_PER_ROW)?;
        let record = Record::read(self.corpus, key)?;
        if let Some(record) = &record {
            self.examined.insert(record.id)?;
            // Trust the record if the document is unchanged. Comparing digests costs far less than tokenizing the
            // document again.
            if record.has_words() && self.is_unchanged(key, record)? {
                return Ok(());
            }
            self.hidden.insert(record.id)?;
            record.count_in(&mut self.state, -1)?;
        }
        visit(key, record.as_ref())
    }

    fn is_unchanged(&self, key: &[u8], record: &Record) -> Result<bool> {
        let Some(content) = self.corpus.read(key, Some(&self.schema.fields()))? else {
            return Ok(false);
        };
        record.describes(self.corpus, self.schema, &self.state, key, content)
    }

    /// Hides the documents that are gone, and subtracts them from the totals, without reading their records.
    fn hide_gone(&mut self) -> Result<()> {
        self.gone.remove_all(&self.examined);
        self.hidden.add_all(&self.gone)?;
        let gone = &self.gone;
        let mut valid = 0;
        let mut words = 0_u64;
        each_length(self.corpus, gone, |_, length| {
            valid += 1;
            words = words.saturating_add(length);
        })?;
        // The rest must be invalid documents, because every oversized document is in `examined` and was removed above.
        let invalid = gone.len() as u64 - valid;
        let state = &mut self.state;
        state.valid = state.valid.checked_sub(valid).ok_or(Error::Damaged)?;
        state.invalid = state.invalid.checked_sub(invalid).ok_or(Error::Damaged)?;
        state.words = state.words.checked_sub(words).ok_or(Error::Damaged)?;
        Ok(())
    }

    /// How many entries of a counted `term` belong to documents that are gone. Reads either the term's entries or the
    /// records of those documents, whichever is cheaper.
    pub(super) fn gone_entries(&self, term: &[u8]) -> Result<u64> {
        if self.gone.is_empty() {
            return Ok(0);
        }
        let corpus = self.corpus;
        let mut count = 0;
        if count_of(corpus, term)? <= (self.gone.len() * STEPS_PER_RECORD) as u64 {
            let mut entries = corpus.entries(term)?;
            while entries.next()? {
                corpus.spend(1)?;
                count += u64::from(self.gone.contains(read_entry(entries.value())?.0));
            }
        } else {
            each_key(corpus, &live_among(corpus, &self.gone)?, &mut |_, key| {
                corpus.spend(STEPS_PER_ROW)?;
                count += u64::from(Record::require(corpus, key)?.terms.contains_key(term));
                Ok(())
            })?;
        }
        Ok(count)
    }

    pub(super) fn texts(&self) -> TextReader<'_> {
        TextReader {
            rows: self.corpus,
            schema: self.schema,
            state: &self.state,
        }
    }
}

/// Counts the documents of an index.
pub fn summarize(schema: &Schema, corpus: &dyn Corpus) -> Result<Summary> {
    let fields = schema.fields();
    let read_into = |summary: &mut Summary, key: &[u8]| {
        if let Some(content) = corpus.read(key, Some(&fields))? {
            summary.add(key, &Document::of(corpus, schema, &content)?);
        }
        Ok(())
    };
    let mut summary = Summary::default();
    let index = Trusted::open(schema, corpus, &mut |key, _| read_into(&mut summary, key))?;
    summary.documents += index.state.valid;
    summary.invalid += index.state.invalid;
    summary.bytes = corpus.estimate_bytes(&[], None)?;
    if summary.invalid > 0 && summary.failure.is_none() {
        let mut last = Summary::default();
        let mut scan = corpus.reversed(&[INVALID])?;
        while last.failure.is_none() && scan.next()? {
            if !index
                .hidden
                .contains(first_number(scan.key()).ok_or(Error::Damaged)?)
            {
                read_into(&mut last, scan.value())?;
            }
        }
        summary.failure = last.failure;
    }
    Ok(summary)
}

impl Request<'_> {
    /// Counts what the scores depend on.
    pub fn counts(&self, corpus: &dyn Corpus) -> Result<Counts> {
        self.count_and_sift(corpus, None)
    }

    /// Like [`Request::counts`], and records the suspects that do not match.
    pub(super) fn count_and_sift(
        &self,
        corpus: &dyn Corpus,
        mut misses: Option<&mut Misses<'_>>,
    ) -> Result<Counts> {
        let schema = self.schema;
        let fields = schema.fields();
        let words = counted_words(&self.query.filter);
        let mut counts = Counts {
            having: vec![0; words.len()],
            ..Counts::default()
        };
        let index = Trusted::open(schema, corpus, &mut |key, _| {
            let Some(content) = corpus.read(key, Some(&fields))? else {
                return Ok(());
            };
            let document = Document::of(corpus, schema, &content)?;
            if !document.is_valid() {
                return Ok(());
            }
            let matcher = Matcher::new(&self.query, None, corpus, &document);
            let tokens = matcher.tokens();
            if let Some(misses) = &mut misses
                && misses.takes(tokens.len())
                && matcher.score(&self.query.filter)?.is_none()
            {
                misses.insert(key)?;
            }
            counts.documents += 1;
            counts.words += tokens.len() as u64;
            for (word, having) in words.iter().zip(&mut counts.having) {
                corpus.spend(tokens.len())?;
                *having += u64::from(tokens.iter().any(|token| is_word(schema, token, word)));
            }
            Ok(())
        })?;
        counts.documents += index.state.valid;
        counts.words += index.state.words;
        let attributes = Vec::from_iter(0..schema.attributes.len());
        for (word, having) in words.into_iter().zip(&mut counts.having) {
            if let Some(mut found) =
                index
                    .texts()
                    .matches(&attributes, &Text::Word(word.clone()), None, usize::MAX)?
            {
                found.all.remove_all(&index.hidden);
                *having += found.all.len() as u64;
            }
        }
        Ok(counts)
    }
}
