//! Tests of whole searches, on an index in memory.

mod costs;
mod examples;
mod random;
mod stability;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;

use crate::stored::{State, Stored, Writer, check};
use crate::{Content, Corpus, Error, Field, Found, KeyList, Request, Result, Rows, Scan, Schema};

type Table = Rc<BTreeMap<Vec<u8>, Vec<u8>>>;

struct TableScan {
    table: Table,
    prefix: Vec<u8>,
    is_reversed: bool,
    from: Bound<Vec<u8>>,
    row: (Vec<u8>, Vec<u8>),
    rows_read: Rc<Cell<usize>>,
}

impl Scan for TableScan {
    fn next(&mut self) -> Result<bool> {
        self.rows_read.update(|count| count + 1);
        let next = if self.is_reversed {
            self.table
                .range((Bound::Unbounded, self.from.clone()))
                .next_back()
        } else {
            self.table
                .range((self.from.clone(), Bound::Unbounded))
                .next()
        };
        let Some((key, value)) = next.filter(|(key, _)| key.starts_with(&self.prefix)) else {
            return Ok(false);
        };
        self.from = Bound::Excluded(key.clone());
        self.row = (key.clone(), value.clone());
        Ok(true)
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        let key = [&self.prefix, key].concat();
        assert!(
            self.row.0.is_empty() || (key < self.row.0) == self.is_reversed,
            "a scan never goes back"
        );
        self.from = Bound::Included(key);
        Ok(())
    }

    fn key(&self) -> &[u8] {
        &self.row.0[self.prefix.len()..]
    }

    fn value(&self) -> &[u8] {
        &self.row.1
    }
}

struct Index {
    schema: Schema,
    documents: BTreeMap<Vec<u8>, Stored>,
    entries: Table,
    state: Vec<u8>,
    /// The keys that were written since the last batch. An index that never has a batch is a scan.
    marked: BTreeSet<Vec<u8>>,
    now_ms: u64,
    /// The documents and the rows that the last search has read.
    reads: Cell<usize>,
    rows_read: Rc<Cell<usize>>,
}

fn split(line: &str) -> Vec<&[u8]> {
    line.split_whitespace().map(str::as_bytes).collect()
}

fn text_of(error: Error) -> String {
    match error {
        Error::Invalid(text) => text,
        other => panic!("{other:?}"),
    }
}

fn hash<V: AsRef<[u8]>>(fields: &[(&str, V)]) -> Content {
    let field = |(name, value): &(&str, V)| Field {
        name: (*name).into(),
        value: value.as_ref().into(),
        expires: false,
    };
    Content::Hash(fields.iter().map(field).collect())
}

fn bytes_of(vector: &[f32]) -> Vec<u8> {
    vector.iter().flat_map(|one| one.to_le_bytes()).collect()
}

impl Index {
    fn new(definition: &str) -> Self {
        Self {
            schema: Schema::parse(&split(definition)).unwrap(),
            documents: BTreeMap::new(),
            entries: Table::default(),
            state: State::new(0).encode(),
            marked: BTreeSet::new(),
            now_ms: 0,
            reads: Cell::new(0),
            rows_read: Rc::default(),
        }
    }

    fn state(&self) -> State {
        State::decode(&self.state).unwrap()
    }

    fn write(&mut self, key: &str, content: Content, deadline_ms: Option<u64>) {
        let stored = Stored {
            content: Some(content),
            deadline_ms,
            field_deadline_ms: None,
        };
        self.documents.insert(key.into(), stored);
        self.marked.insert(key.into());
    }

    fn delete(&mut self, key: &str) {
        self.documents.remove(key.as_bytes());
        self.marked.insert(key.into());
    }

    /// Returns the number of rows that it has changed.
    fn put(&mut self, key: &str, content: Content) -> usize {
        self.write(key, content, None);
        self.index_marked()
    }

    fn stored(&self, key: &[u8]) -> Option<&Stored> {
        self.documents
            .get(key)
            .filter(|it| it.deadline_ms.is_none_or(|at_ms| at_ms > self.now_ms))
    }

    fn set_row(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        match value {
            Some(value) => Rc::make_mut(&mut self.entries).insert(key, value),
            None => Rc::make_mut(&mut self.entries).remove(&key),
        };
    }

    /// Writes one batch. Returns the number of its rows.
    fn index_marked(&mut self) -> usize {
        let marked = std::mem::take(&mut self.marked);
        let mut writer = Writer::new(self, &self.schema, self.state());
        for key in writer
            .expired_keys(self.now_ms, 200)
            .unwrap()
            .iter()
            .chain(&marked)
        {
            writer.update(key, self.stored(key)).unwrap();
        }
        let (changes, state) = writer.finish(20).unwrap();
        self.state = state.encode();
        for prefix in changes.deleted {
            Rc::make_mut(&mut self.entries).retain(|key, _| !key.starts_with(&prefix));
        }
        let count = changes.rows.len();
        for (key, value) in changes.rows {
            self.set_row(key, value);
        }
        count
    }

    fn is_sound(&self) -> bool {
        let keys = KeyList::new(self.documents.keys().map(|key| key[..].into()).collect());
        matches!(
            check(&self.schema, self, vec![Box::new(keys)], &|key| Ok(self
                .stored(key)
                .cloned())),
            Ok(None)
        )
    }

    fn scan(&self, prefix: &[u8], is_reversed: bool) -> Box<dyn Scan> {
        let first: &[u8] = if is_reversed { &[u8::MAX; 9] } else { &[] };
        Box::new(TableScan {
            table: Rc::clone(&self.entries),
            prefix: prefix.to_vec(),
            is_reversed,
            from: Bound::Included([prefix, first].concat()),
            row: Default::default(),
            rows_read: Rc::clone(&self.rows_read),
        })
    }

    /// Searches with `vector` as the parameter `v`.
    fn search(&self, query: &str, options: &str, vector: &[u8]) -> Result<Found> {
        let mut words = vec![query.as_bytes(), b"PARAMS", b"2", b"v", vector];
        words.extend(split(options));
        self.reads.set(0);
        self.rows_read.set(0);
        Request::parse(&self.schema, &words)?.run(self)
    }

    /// The keys of the hits, or the error.
    fn keys(&self, query: &str, options: &str) -> String {
        match self.search(query, options, b"7") {
            Ok(found) => {
                let keys: Vec<_> = found
                    .hits
                    .iter()
                    .map(|hit| String::from_utf8_lossy(&hit.key))
                    .collect();
                keys.join(" ")
            }
            Err(error) => text_of(error),
        }
    }
}

impl Rows for Index {
    fn entries(&self, prefix: &[u8]) -> Result<Box<dyn Scan>> {
        Ok(self.scan(prefix, false))
    }

    fn reversed(&self, prefix: &[u8]) -> Result<Box<dyn Scan>> {
        Ok(self.scan(prefix, true))
    }

    fn row(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.rows_read.update(|count| count + 1);
        Ok(self.entries.get(key).cloned())
    }

    fn spend(&self, _: usize) -> Result<()> {
        Ok(())
    }

    fn allocate(&self, _: usize) -> Result<()> {
        Ok(())
    }
}

impl Corpus for Index {
    fn estimate_bytes(&self, _: &[u8], _: Option<&[u8]>) -> Result<u64> {
        Ok(0)
    }

    fn unindexed(&self) -> Result<Vec<Box<dyn Scan>>> {
        let keys = self.marked.iter().map(|key| key[..].into());
        Ok(vec![Box::new(KeyList::new(keys.collect()))])
    }

    fn read(&self, key: &[u8], _: Option<&[&[u8]]>) -> Result<Option<Content>> {
        self.reads.update(|count| count + 1);
        Ok(self.stored(key).and_then(|stored| stored.content.clone()))
    }

    fn state(&self) -> &[u8] {
        &self.state
    }

    fn now_ms(&self) -> u64 {
        self.now_ms
    }
}
