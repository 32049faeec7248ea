//! Compares searches of an index with those that read every document.

use super::{Index, bytes_of, hash, split};
use crate::{Content, Counts, Found, Request, Share, summarize};

const WORDS: [&str; 9] = [
    "run", "runs", "running", "rune", "the", "Tea", "teas", "\u{e9}", "dying",
];

pub(super) struct Random(pub(super) u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = xxhash_rust::xxh3::xxh3_64(&self.0.to_le_bytes());
        (self.0 % end as u64) as usize
    }

    pub(super) fn within(&mut self, most: f32) -> f32 {
        (self.below(2_001) as f32 / 1_000.0 - 1.0) * most
    }

    fn word(&mut self) -> String {
        match WORDS.get(self.below(WORDS.len() + 2)) {
            Some(word) => (*word).to_owned(),
            // Their terms are cut.
            None => format!("{}{}", "r".repeat(126 + self.below(4)), self.below(2)),
        }
    }

    fn words(&mut self, separator: &str) -> String {
        let all: Vec<_> = (0..self.below(4)).map(|_| self.word()).collect();
        all.join(separator)
    }

    fn vector(&mut self, dimensions: usize) -> Vec<u8> {
        let most = [0.0, 1e-25, 1.0, 1.0, 1.0, 1.0, 30.0, 1e18][self.below(8)];
        bytes_of(&Vec::from_iter((0..dimensions).map(|_| self.within(most))))
    }

    fn clause(&mut self, depth: usize) -> String {
        let word = self.word();
        match self.below(if depth == 0 { 11 } else { 23 }) {
            0 => word,
            1 => format!("@b:{word}"),
            2 => format!("\"{word} {}\"", self.word()),
            3 => format!("{word}*"),
            4 => ["*un*", "*1", "%tee%", "w'r?n*'", "die"][self.below(5)].to_owned(),
            5 => format!("@g:{{{word} | {}*}}", self.word()),
            6 => format!("@g:{{{word}}}"),
            7 => format!(
                "@n:[({} {}]",
                self.within(9.0).round(),
                self.within(9.0).round()
            ),
            8 => format!(
                "@p:[{} {} {} km]",
                self.within(180.0),
                self.within(90.0),
                self.below(9_000)
            ),
            9 => "ismissing(@n)".to_owned(),
            10 => format!("@v:[VECTOR_RANGE {} $v]", self.within(2.0).abs()),
            11 => format!("-({})", self.clause(depth - 1)),
            17 => format!("(~({}) {})", self.clause(depth - 1), self.clause(depth - 1)),
            18 => format!("({})=>{{$weight: 0.3}}", self.clause(depth - 1)),
            19 => format!(
                "@n>={} @n<{}",
                self.within(9.0).round(),
                self.within(9.0).round()
            ),
            20 => format!("{word}-{}", self.word()),
            21 | 22 => ["*", "-@g:{run}", "@b:\"\"", "@n:[-inf inf]"][self.below(4)].to_owned(),
            12 | 13 => format!("({} | {})", self.clause(depth - 1), self.clause(depth - 1)),
            _ => format!("({} {})", self.clause(depth - 1), self.clause(depth - 1)),
        }
    }

    fn number(&mut self) -> String {
        if self.below(40) == 0 {
            "true".to_owned()
        } else {
            self.within(9.0).round().to_string()
        }
    }

    fn document(&mut self, is_json: bool) -> Content {
        let point = format!("{},{}", self.within(180.0), self.within(90.0));
        let texts = [
            ("a", self.words(" ")),
            ("b", self.words("\u{2014}")),
            ("g", self.words(", ")),
            ("p", point),
        ];
        if !is_json {
            let mut fields = texts.map(|(name, text)| (name, text.into_bytes())).to_vec();
            fields.extend([("n", self.number().into_bytes()), ("v", self.vector(3))]);
            fields.retain(|_| self.below(8) > 0);
            return hash(&fields);
        }
        let mut members = texts
            .map(|(name, text)| format!(r#""{name}":["{}"]"#, text.replace(", ", r#"",""#)))
            .to_vec();
        let numbers: Vec<_> = (0..self.below(3)).map(|_| self.number()).collect();
        members.push(format!(r#""n":[{}]"#, numbers.join(",")));
        members.push(format!(r#""v":{:?}"#, [(); 3].map(|()| self.within(1.0))).replace(' ', ""));
        members.retain(|_| self.below(8) > 0);
        Content::Json(format!("{{{}}}", members.join(",")).into_bytes())
    }

    /// Changes only a value that is no text, so that the document keeps its ID.
    fn change(&mut self, content: &mut Content) {
        if let Content::Hash(fields) = content
            && let Content::Hash(mut new) = self.document(false)
        {
            let name = [b"g", b"n", b"v"][self.below(3)];
            fields.retain(|field| field.name != name);
            new.retain(|field| field.name == name);
            fields.append(&mut new);
        }
    }

    fn options(&mut self) -> String {
        let mut options = format!(
            "DIALECT 2 NOCONTENT LIMIT {} {}",
            [0, 0, 3, 20, 90][self.below(5)],
            [0, 1, 5, 200][self.below(4)]
        );
        if let Some(field) = ["n", "n", "a", "b", "g"].get(self.below(10)) {
            options += &format!(" SORTBY {field} {}", ["ASC", "DESC"][self.below(2)]);
        }
        options + ["", "", " WITHSCORES", " VERBATIM", " LANGUAGE french"][self.below(5)]
    }
}

/// Searches as a sharded store does.
fn search_parts(parts: &[Index], query: &str, options: &str, vector: &[u8]) -> Found {
    let mut words = vec![query.as_bytes(), b"PARAMS", b"2", b"v", vector];
    words.extend(split(options));
    let request = Request::parse(&parts[0].schema, &words).unwrap();
    let counts = Counts::sum(
        parts
            .iter()
            .map(|part| Some(request.counts(part).unwrap()))
            .collect(),
    );
    request.page(
        parts
            .iter()
            .map(|part| request.find(part, Share::Part(counts.as_ref())).unwrap())
            .collect(),
    )
}

/// Returns the number of hits that it has compared.
fn compare(seed: usize) -> usize {
    let mut random = Random(seed as u64);
    let is_json = seed % 4 == 3;
    let definition = format!(
        "ON {} LANGUAGE {} SCORE 0.7 SCHEMA a TEXT WEIGHT 0.1 SORTABLE b TEXT NOSTEM INDEXEMPTY g TAG SORTABLE \
         n NUMERIC INDEXMISSING p GEO v VECTOR FLAT 6 TYPE FLOAT32 DIM 3 DISTANCE_METRIC {}",
        if is_json { "JSON" } else { "HASH" },
        if seed % 5 == 2 { "german" } else { "english" },
        ["L2", "IP", "COSINE"][seed % 3],
    );
    let [mut index, mut scan] = [(); 2].map(|()| Index::new(&definition));
    let mut parts = [(); 2].map(|()| Index::new(&definition));
    let mut hits = 0;
    for step in 0..600 {
        let number = random.below(150);
        let key = if number == 0 {
            String::new()
        } else {
            number.to_string()
        };
        let mut content = random.document(is_json);
        if random.below(3) == 0
            && let Some(old) = scan.stored(key.as_bytes())
        {
            content = old.content.clone().unwrap();
            random.change(&mut content);
        }
        let deadline_ms = (random.below(6) == 0).then(|| step + random.below(60) as u64);
        let is_deleted = random.below(10) == 0;
        for one in [&mut index, &mut scan, &mut parts[number % 2]] {
            if is_deleted {
                one.delete(&key)
            } else {
                one.write(&key, content.clone(), deadline_ms)
            }
        }
        scan.now_ms = step;
        for one in std::iter::once(&mut index).chain(&mut parts) {
            one.now_ms = step;
            if random.below(4) == 0 {
                one.index_marked();
            }
        }
        if step % 50 == 49 {
            assert!(index.is_sound(), "seed {seed}, step {step}");
            let [found, expected] = [&index, &scan].map(|it| summarize(&it.schema, it).unwrap());
            assert_eq!(
                (found.documents, found.invalid, found.failure.is_some()),
                (expected.documents, expected.invalid, expected.invalid > 0)
            );
        }
        if step % 3 != 0 {
            continue;
        }
        let mut query = random.clause(2);
        if random.below(6) == 0 {
            query = format!("({query})=>[KNN 4 @v $v]");
        }
        let options = random.options();
        let vector = random.vector(3);
        let context = format!("seed {seed}, step {step}: {query} {options}");
        let expected = scan.search(&query, &options, &vector).unwrap();
        assert_eq!(
            index.search(&query, &options, &vector).unwrap(),
            expected,
            "{context}"
        );
        assert_eq!(
            search_parts(&parts, &query, &options, &vector),
            expected,
            "{context}"
        );
        let uncounted = index
            .search(&query, &format!("{options} WITHOUTCOUNT"), &vector)
            .unwrap();
        assert_eq!(uncounted.hits, expected.hits, "{context}");
        assert!(
            (expected.hits.len() as u64..=expected.total).contains(&uncounted.total),
            "{context}"
        );
        hits += expected.hits.len();
    }
    hits
}

#[test]
fn an_index_gives_the_totals_order_and_scores_of_a_scan() {
    let seeds = std::env::var("FIRN_SEARCH_SEEDS").map_or(8, |count| count.parse().unwrap());
    let hits: usize = (0..seeds).map(compare).sum();
    assert!(hits > 5_000, "{hits}");
}

#[test]
fn a_check_finds_each_lost_row_and_each_unmarked_write() {
    let mut random = Random(1);
    let mut index = Index::new(
        "SCHEMA a TEXT g TAG SORTABLE n NUMERIC p GEO v VECTOR FLAT 6 TYPE FLOAT32 DIM 3 DISTANCE_METRIC L2",
    );
    for number in 0..8 {
        index.write(&number.to_string(), random.document(false), Some(9));
    }
    index.put("invalid", hash(&[("n", "x")]));
    for (key, value) in &*index.entries.clone() {
        index.set_row(key.clone(), None);
        assert!(!index.is_sound(), "{}", key.escape_ascii());
        index.set_row(key.clone(), Some(value.clone()));
    }
    assert!(index.is_sound());
    index.delete("1");
    assert!(index.is_sound());
    index.marked.clear();
    assert!(!index.is_sound());
}
