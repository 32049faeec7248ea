//! Compares indexes with their documents.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::SpanMap;
use firn_engine::Namespace;
use firn_kv::storage::view::View;
use firn_search::stored::check;
use firn_store::backend::find_namespace;
use firn_store::error::Result;

use crate::search::corpus::{Builds, Source, StoredIndex, reader};
use crate::search::generation::Generation;
use crate::search::index::Index;
use crate::search::rows::{Allowance, error_of, failed};
use crate::state::Redis;

const DAMAGED: &str = "has missing or damaged rows";

struct Verifier<'a> {
    redis: &'a Arc<Redis>,
    view: &'a View,
    index: &'a Index,
    namespace: Namespace,
}

impl Verifier<'_> {
    fn source(&self) -> Source<'_> {
        let arriving = self.view.arriving(self.namespace.id());
        Source {
            db: &self.view.db,
            snapshot: &self.view.snapshot,
            namespace: &self.namespace,
            excluded: arriving.map_or_else(SpanMap::default, |span| SpanMap::of(span.clone(), ())),
            unfinished: None,
            on_deadline: &|_, _| {},
        }
    }

    fn problem_of(&self, generation: Generation) -> Result<Option<String>> {
        let schema = generation.schema(self.index)?;
        let allowance = Allowance::for_search(&self.redis.store, Duration::MAX);
        let corpus = StoredIndex::open(
            self.redis,
            self.index,
            self.source(),
            generation,
            &allowance,
        )?;
        let keys: firn_search::Result<Vec<_>> = self
            .index
            .spans()
            .iter()
            .map(|span| corpus.keys_in(span))
            .collect();
        let keys = keys.map_err(error_of)?;
        let context = RefCell::new(reader(
            self.redis,
            &self.view.db,
            &self.view.snapshot,
            &self.namespace,
        )?);
        let excluded = self.source().excluded;
        let read = |key: &[u8]| {
            if !schema.covers(key) || excluded.get(key).is_some() {
                return Ok(None);
            }
            context
                .borrow_mut()
                .read_to_index(&schema, key)
                .map_err(failed)
        };
        check(&schema, &corpus, keys, &read).map_err(error_of)
    }

    fn problem(&self) -> Result<Option<String>> {
        let Builds { current, previous } = Builds::of(self.redis, self.index, &self.source())?;
        previous
            .into_iter()
            .chain([current])
            .find_map(|generation| self.problem_of(generation).transpose())
            .transpose()
    }
}

/// Reads all indexes and their documents in one snapshot. Returns the name and the problem of each index that is wrong.
/// Blocks.
pub fn verify(redis: &Arc<Redis>) -> Result<Vec<(String, String)>> {
    let mut problems = Vec::new();
    let Some(view) = &View::of(&redis.store) else {
        return Ok(problems);
    };
    let _instant = view.db.freeze_and_pin_time();
    for index in &redis.definitions_in(&view.db, &view.snapshot)?.all {
        let Some(namespace) = find_namespace(&view.db, &index.namespace)? else {
            continue;
        };
        let verifier = Verifier {
            redis,
            view,
            index,
            namespace,
        };
        let problem = match verifier.problem() {
            Err(error) if error.code == Code::Corruption => Some(DAMAGED.to_owned()),
            problem => problem?,
        };
        if let Some(problem) = problem {
            let name = format!("index {} in {}", index.name.escape_ascii(), index.namespace);
            problems.push((
                name,
                format!("it {problem}: build it again with FT._REBUILD, or with `firn repair`"),
            ));
        }
    }
    Ok(problems)
}
