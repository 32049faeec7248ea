//! Tests of whole searches, on an index in memory.

mod examples;
mod random;

use std::cell::Cell;
use std::collections::BTreeMap;

use crate::entries::{Entries, RECORD, changes};
use crate::{Content, Corpus, Error, Field, Found, KeyList, Request, Result, Scan, Schema};

struct Rows {
    rows: Vec<(Vec<u8>, Vec<u8>)>,
    passed: usize,
}

impl Scan for Rows {
    fn next(&mut self) -> Result<bool> {
        self.passed += 1;
        Ok(self.passed <= self.rows.len())
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        let at = self.rows.partition_point(|(other, _)| **other < *key);
        assert!(at >= self.passed, "a scan never goes back");
        self.passed = at;
        Ok(())
    }

    fn key(&self) -> &[u8] {
        &self.rows[self.passed - 1].0
    }

    fn value(&self) -> &[u8] {
        &self.rows[self.passed - 1].1
    }
}

struct Index {
    schema: Schema,
    documents: BTreeMap<Vec<u8>, Content>,
    entries: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Whether searches read every document.
    is_scanned: bool,
    reads: Cell<usize>,
    steps: Cell<usize>,
}

fn split(line: &str) -> Vec<&[u8]> {
    line.split_whitespace().map(str::as_bytes).collect()
}

fn text_of(error: Error) -> String {
    match error {
        Error::Invalid(text) => text,
        Error::Corpus(_) => unreachable!(),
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
            entries: BTreeMap::new(),
            is_scanned: false,
            reads: Cell::new(0),
            steps: Cell::new(0),
        }
    }

    fn put(&mut self, key: &str, content: Content) {
        let key = key.as_bytes();
        let old = self.entries.get(&[&[RECORD], key].concat()).cloned();
        let new = Entries::new(&self.schema, key, &content, None);
        for (parts, value) in changes(key, old.as_deref(), Some(&new)) {
            match value {
                Some(value) => self.entries.insert(parts.concat(), value.into()),
                None => self.entries.remove(&parts.concat()),
            };
        }
        self.documents.insert(key.into(), content);
    }

    /// Searches with `vector` as the parameter `v`.
    fn search(&self, query: &str, options: &str, vector: &[u8]) -> Result<Found> {
        let mut words = vec![query.as_bytes(), b"PARAMS", b"2", b"v", vector];
        words.extend(split(options));
        self.reads.set(0);
        self.steps.set(0);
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

impl Corpus for Index {
    fn entries(&self, prefix: &[u8]) -> Result<Box<dyn Scan>> {
        let from = self
            .entries
            .range(prefix.to_vec()..)
            .filter(|_| !self.is_scanned);
        let rows =
            from.map_while(|(key, value)| Some((key.strip_prefix(prefix)?.into(), value.clone())));
        Ok(Box::new(Rows {
            rows: rows.collect(),
            passed: 0,
        }))
    }

    fn estimate_bytes(&self, _: &[u8], _: Option<&[u8]>) -> Result<u64> {
        Ok(0)
    }

    fn unindexed(&self) -> Result<Vec<Box<dyn Scan>>> {
        let keys = self.documents.keys().filter(|_| self.is_scanned);
        Ok(vec![Box::new(KeyList::new(
            keys.map(|key| key[..].into()).collect(),
        ))])
    }

    fn read(&self, key: &[u8], _: Option<&[&[u8]]>) -> Result<Option<Content>> {
        self.reads.set(self.reads.get() + 1);
        Ok(self.documents.get(key).cloned())
    }

    fn spend(&self, steps: usize) -> Result<()> {
        self.steps.set(self.steps.get() + steps);
        Ok(())
    }

    fn allocate(&self, _: usize) -> Result<()> {
        Ok(())
    }
}
