//! The schemas and queries of secondary indexes.

use firn_search::stored::State;
use firn_search::{Content, Corpus, Field, KeyList, Request, Result, Rows, Scan, Schema};

const SCHEMA: &str = "SCHEMA t TEXT INDEXEMPTY g TAG INDEXMISSING n NUMERIC p GEO \
                      v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC COSINE";
const FIELDS: [(&str, &str); 5] = [
    ("t", "Running \u{e9}\\-x dogs"),
    ("g", "a,b c"),
    ("n", "7"),
    ("p", "1,2"),
    ("v", "ab"),
];

/// One hash, and the state of an index without rows.
struct OneDocument(Vec<u8>);

impl Rows for OneDocument {
    fn entries(&self, _: &[u8]) -> Result<Box<dyn Scan>> {
        Ok(Box::<KeyList>::default())
    }

    fn reversed(&self, prefix: &[u8]) -> Result<Box<dyn Scan>> {
        self.entries(prefix)
    }

    fn row(&self, _: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(None)
    }

    fn spend(&self, _: usize) -> Result<()> {
        Ok(())
    }

    fn allocate(&self, _: usize) -> Result<()> {
        Ok(())
    }
}

impl Corpus for OneDocument {
    fn estimate_bytes(&self, _: &[u8], _: Option<&[u8]>) -> Result<u64> {
        Ok(0)
    }

    fn unindexed(&self) -> Result<Vec<Box<dyn Scan>>> {
        Ok(vec![Box::new(KeyList::new(vec![b"key"[..].into()]))])
    }

    fn read(&self, _: &[u8], _: Option<&[&[u8]]>) -> Result<Option<Content>> {
        let field = |(name, value): (&str, &str)| Field {
            name: name.into(),
            value: value.into(),
            expires: false,
        };
        Ok(Some(Content::Hash(FIELDS.map(field).into())))
    }

    fn state(&self) -> &[u8] {
        &self.0
    }

    fn now_ms(&self) -> u64 {
        0
    }
}

/// Takes each line as an argument of `FT.CREATE`, and of `FT.SEARCH`.
pub fn search(data: &[u8]) {
    let arguments: Vec<_> = data.split(|byte| *byte == b'\n').collect();
    if let Ok(schema) = Schema::parse(&arguments) {
        assert!(!schema.attributes.is_empty() && !schema.distinct_prefixes().is_empty());
    }
    let words: Vec<_> = SCHEMA.split(' ').map(str::as_bytes).collect();
    let schema = Schema::parse(&words).expect("a valid schema");
    if let Ok(request) = Request::parse(&schema, &arguments) {
        let found = request
            .run(&OneDocument(State::new(0).encode()))
            .expect("a query that parses can run");
        assert!(found.total <= 1 && found.hits.len() as u64 <= found.total);
    }
}

pub(crate) fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let input =
        |query: &str, options: &str| format!("{query}\n{}", options.replace(' ', "\n")).into();
    vec![
        ("schema", SCHEMA.replace(' ', "\n").into()),
        (
            "text",
            input(
                "run* -\"a dog\" | ~%dug% @t:(w'?o*' *gs)=>{$weight: 2}",
                "WITHSCORES LIMIT 0 1",
            ),
        ),
        (
            "fields",
            input(
                "@g:{a | b\\ c | \"d\" | e*} @n:[(1 inf] @n!=2 @p:[1 2 3 km] -ismissing(@g)",
                "SORTBY n DESC",
            ),
        ),
        (
            "vectors",
            input(
                "@v:[VECTOR_RANGE 1 $q]=>[KNN 2 @v $q AS d]",
                "PARAMS 2 q xy RETURN 1 d DIALECT 2",
            ),
        ),
    ]
}
