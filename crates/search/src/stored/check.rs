//! Verifies an index against its documents, and checks that its rows are consistent with each other.
//!
//! Each record is compared with its document. The other rows are checked with a checksum: the hashes of all rows that
//! the records imply are added up, and the hashes of the stored rows are subtracted. The result must be zero. So the
//! check reads everything once, in order, and keeps only a set of IDs in memory.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::corpus::{Corpus, Scan};
use crate::cursors::{Cursor, set_to_successor};
use crate::error::{Error, Result, shown};
use crate::ids::{GROUP_IDS, IdSet};
use crate::schema::Schema;
use crate::stored::codec::Reader;
use crate::stored::lookup::Lengths;
use crate::stored::postings::{Collector, Posting, Runs};
use crate::stored::record::{Record, Status, Stored, code_rows, entry_value, is_counted};
use crate::stored::state::State;
use crate::terms::{
    BLOCK, COUNTER, DEADLINE, HEAD_BYTES, LENGTHS, RECORD, VECTOR, first_number, numbered,
};

/// Reads a key as for [`Writer::update`](super::Writer::update).
pub type ReadDocument<'a> = &'a dyn Fn(&[u8]) -> Result<Option<Stored>>;

#[derive(Default, PartialEq)]
struct Sum(u64);

impl Sum {
    fn add(&mut self, key: &[u8], value: &[u8], times: u64) {
        let hash = xxh3_64_with_seed(value, xxh3_64(key));
        self.0 = self.0.wrapping_add(hash.wrapping_mul(times));
    }

    fn add_posting(&mut self, word: &[u8], posting: Posting) {
        let place = [posting.id, posting.attribute.into()].map(u64::to_le_bytes);
        self.add(word, place.as_flattened(), posting.count.into());
    }

    fn add_length(&mut self, id: u64, words: u64) {
        self.add(&numbered(&[LENGTHS], id), &words.to_le_bytes(), 1);
    }
}

struct Checker<'a> {
    corpus: &'a dyn Corpus,
    schema: &'a Schema,
    /// The state of the index. Each record that is checked is subtracted from its totals.
    state: State,
    expected: Sum,
    /// The documents whose postings and vectors have been added to `expected`.
    compared: IdSet<'a>,
}

impl Checker<'_> {
    fn expect_rows_of(&mut self, key: &[u8], record: &Record) -> Result<()> {
        for (term, flag) in &record.terms {
            self.expected.add(
                &[term, key].concat(),
                &entry_value(record.id, (*flag).into()),
                1,
            );
            self.expected.add(term, &[], is_counted(term).into());
        }
        if let Some(row) = record.key_row() {
            self.expected.add(&row, key, 1);
        }
        if record.status == Status::Valid {
            self.expected.add_length(record.id, record.words);
        }
        record.count_in(&mut self.state, -1)
    }

    /// Whether `record` is the right one for the document `stored`. The key must not be a suspect.
    fn agrees(
        &mut self,
        key: &[u8],
        record: Option<Record>,
        stored: Option<Stored>,
    ) -> Result<bool> {
        let Some(record) = record else {
            return Ok(stored.is_none());
        };
        let Some(stored) = stored else {
            let deadline_ms = record.value_after(&[DEADLINE]).and_then(first_number);
            return Ok(deadline_ms.is_some_and(|at_ms| at_ms <= self.corpus.now_ms()));
        };
        let (mut right, document) =
            Record::new(self.corpus, self.schema, self.state.seed, key, &stored)?;
        // Accept any oversized record, because being oversized depends on the limits of the node that indexed the
        // document.
        if record.status == Status::Oversized || right.status == Status::Oversized {
            return Ok(true);
        }
        right.id = record.id;
        if let Some(document) = &document {
            self.compared.insert(record.id)?;
            let mut collector = Collector::default();
            right.words = collector.add(record.id, document);
            for (word, postings) in collector.finish(self.schema.language) {
                postings
                    .into_iter()
                    .for_each(|posting| self.expected.add_posting(&word, posting));
            }
            for (row, codes) in code_rows(self.schema, Some(document), record.id) {
                codes
                    .iter()
                    .for_each(|codes| self.expected.add(&row, codes, 1));
            }
        }
        Ok(right == record)
    }

    fn sum_of_rows(&self) -> Result<Sum> {
        let mut sum = Sum::default();
        let mut scan = self.corpus.entries(&[])?;
        while scan.next()? {
            let key = scan.key();
            let number_at = |at| key.get(at..).and_then(first_number).ok_or(Error::Damaged);
            match *key {
                [kind @ (BLOCK | RECORD), ..] => scan.seek(&[kind + 1])?,
                [COUNTER, ref term @ ..] => sum.add(term, &[], Reader(scan.value()).number()?),
                [VECTOR, ..] if !self.compared.contains(number_at(HEAD_BYTES)?) => {}
                [LENGTHS, ..] => {
                    for (id, words) in
                        (number_at(1)? * GROUP_IDS..).zip(Lengths::decode(scan.value())?.0)
                    {
                        words
                            .into_iter()
                            .for_each(|words| sum.add_length(id, words));
                    }
                }
                _ => sum.add(key, scan.value(), 1),
            }
        }
        let mut postings = Vec::new();
        for segment in &self.state.segments {
            let mut runs = Runs::open(self.corpus, segment, &[], 0)?;
            while !runs.word.is_empty() {
                runs.read(&mut postings)?;
                for posting in postings.iter().filter(|it| self.compared.contains(it.id)) {
                    sum.add_posting(&runs.word, *posting);
                }
                runs.next()?;
            }
        }
        Ok(sum)
    }
}

/// Returns a description of the first document that the index has wrong. The scans in `keys` must together list all
/// keys that the index covers. Fails with [`Error::Damaged`] if the index's rows contradict its records.
pub fn check(
    schema: &Schema,
    corpus: &dyn Corpus,
    mut keys: Vec<Box<dyn Scan>>,
    read: ReadDocument<'_>,
) -> Result<Option<String>> {
    let state = State::decode(corpus.state())?;
    let mut checker = Checker {
        corpus,
        schema,
        state,
        expected: Sum::default(),
        compared: IdSet::new(corpus),
    };
    keys.push(corpus.entries(&[RECORD])?);
    let mut keys = Cursor::union(keys);
    let mut suspects = corpus.unindexed()?;
    suspects.extend(corpus.stale_records()?);
    let mut unindexed = Cursor::union(suspects);
    let mut from = Vec::new();
    keys.advance(&from, corpus)?;
    while let Some(key) = keys.key() {
        let record = Record::read(corpus, key)?;
        if let Some(record) = &record {
            checker.expect_rows_of(key, record)?;
        }
        unindexed.advance(key, corpus)?;
        if unindexed.key() != Some(key) && !checker.agrees(key, record, read(key)?)? {
            return Ok(Some(format!("differs from the key {:?}", shown(key))));
        }
        set_to_successor(&mut from, key);
        keys.advance(&from, corpus)?;
    }
    let State {
        valid,
        invalid,
        oversized,
        words,
        ..
    } = checker.state;
    if [valid, invalid, oversized, words] != [0; 4] || checker.sum_of_rows()? != checker.expected {
        return Err(Error::Damaged);
    }
    Ok(None)
}
