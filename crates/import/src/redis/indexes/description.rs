//! Turns a reply to `FT.INFO` into the arguments of `FT.CREATE`.
//!
//! | Server | A flag of an attribute | The settings of a vector |
//! |---|---|---|
//! | Redis | is there or not | are among the other options |
//! | valkey-search | is followed by 0 or 1 | are nested, and have other names |
//! | FirnDB, over HTTP | is in the list `flags` | as in Redis |
//!
//! The result depends on neither the form nor the order of the options, so it also serves to compare two indexes.

use std::collections::{BTreeMap, BTreeSet};

use firn_search::Schema;

use crate::redis::resp::{Reply, Words, number};

/// The options of an attribute that have no value, in an order that `FT.CREATE` accepts.
const FLAGS: [&str; 8] = [
    "CASESENSITIVE",
    "NOSTEM",
    "WITHSUFFIXTRIE",
    "INDEXEMPTY",
    "INDEXMISSING",
    "SORTABLE",
    "UNF",
    "NOINDEX",
];
/// The settings of a vector, by their names in `FT.INFO` and `FT.CREATE`.
const VECTOR_TYPE: [(&str, &str); 3] = [
    ("DATA_TYPE", "TYPE"),
    ("DIM", "DIM"),
    ("DISTANCE_METRIC", "DISTANCE_METRIC"),
];
/// The settings of an approximate search, which change no result in FirnDB.
const VECTOR_TUNING: [&str; 3] = ["M", "EF_CONSTRUCTION", "EF_RUNTIME"];
/// The options of an index, by their names in `FT.INFO` and `FT.CREATE`, with their defaults.
const INDEX_OPTIONS: [(&str, &str, &str); 7] = [
    ("KEY_TYPE", "ON", ""),
    ("FILTER", "FILTER", ""),
    ("DEFAULT_LANGUAGE", "LANGUAGE", "english"),
    ("LANGUAGE_FIELD", "LANGUAGE_FIELD", "__language"),
    ("DEFAULT_SCORE", "SCORE", "1"),
    ("SCORE_FIELD", "SCORE_FIELD", "__score"),
    ("PAYLOAD_FIELD", "PAYLOAD_FIELD", "__payload"),
];
/// The settings that only valkey-search has, with their defaults.
const VALKEY_OPTIONS: [(&str, &str); 2] = [
    ("PUNCTUATION", r#",.<>{}[]"':;!@#$%^&*()-+=~/\|?"#),
    ("MIN_STEM_SIZE", "4"),
];
/// Statistics, and settings that only tune the memory of the source.
const IGNORED: [&str; 5] = [
    "USER_INDEXED_MEMORY",
    "SIZE",
    "INDEXES_ALL",
    "NOHL",
    "MAXTEXTFIELDS",
];

/// The definition of an index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Definition {
    /// The arguments of `FT.CREATE` after the name.
    pub(super) arguments: Words,
    /// The subset of `arguments` that affects search results. Two indexes are equal if these are.
    pub(super) essentials: Words,
    /// Features of the index that FirnDB lacks, such as synonyms.
    pub(super) extras: Vec<String>,
}

pub(super) fn items(reply: &Reply) -> &[Reply] {
    match reply {
        Reply::Array(items) => items,
        _ => &[],
    }
}

pub(super) fn word(reply: &Reply) -> Vec<u8> {
    match reply {
        Reply::Text(text) => text.clone(),
        Reply::Integer(number) => number.to_string().into_bytes(),
        _ => Vec::new(),
    }
}

fn keyword(reply: &Reply) -> String {
    String::from_utf8_lossy(&word(reply)).to_ascii_uppercase()
}

/// The values of a map, by their names in upper case.
pub(super) fn map_of(reply: &Reply) -> BTreeMap<String, &Reply> {
    let (pairs, _) = items(reply).as_chunks();
    pairs
        .iter()
        .map(|[name, value]| (keyword(name), value))
        .collect()
}

/// Normalizes a number to its shortest form, because servers print the same number differently.
fn shortest(digits: Vec<u8>) -> Vec<u8> {
    number::<f64>(&digits).map_or(digits, |value| value.to_string().into())
}

/// Lower-cases a stop word as FirnDB does. Redis 7 lower-cases only ASCII letters, so its words need this before a
/// comparison.
fn lower_case(word: &[u8]) -> Vec<u8> {
    firn_search::fold(word.into()).into_owned()
}

/// The options of an attribute, by the names that Redis uses.
#[derive(Default)]
struct Attribute {
    values: BTreeMap<String, Vec<u8>>,
    flags: BTreeSet<String>,
}

impl Attribute {
    fn read(&mut self, list: &[Reply]) {
        let mut rest = list.iter().peekable();
        while let Some(option) = rest.next().map(keyword) {
            let flag = option.replace('_', "");
            if FLAGS.contains(&flag.as_str()) {
                let switch = rest.next_if(|next| next.parse::<u8>().is_some());
                if switch.is_none_or(|switch| switch.parse() != Some(0_u8)) {
                    self.flags.insert(flag);
                }
                continue;
            }
            let name = match option.as_str() {
                "DIMENSIONS" => "DIM",
                "NAME" => "ALGORITHM",
                other => other,
            };
            match rest.next().unwrap_or(&Reply::Null) {
                Reply::Array(nested) => self.read(nested),
                value => drop(self.values.insert(name.to_owned(), word(value))),
            }
        }
    }

    fn take(&mut self, name: &str) -> Vec<u8> {
        self.values.remove(name).unwrap_or_default()
    }
}

impl Definition {
    pub(super) fn of(info: &Reply) -> Self {
        let mut definition = Self::default();
        let sections = map_of(info);
        let section = |name: &str| sections.get(name).copied().unwrap_or(&Reply::Null);
        let mut options = map_of(section("INDEX_DEFINITION"));
        options
            .entry("DEFAULT_LANGUAGE".into())
            .or_insert(section("LANGUAGE"));
        let is_json = options
            .get("KEY_TYPE")
            .is_some_and(|kind| keyword(kind) == "JSON");
        definition.push_options(options);
        for flag in BTreeSet::from_iter(items(section("INDEX_OPTIONS")).iter().map(keyword)) {
            if !IGNORED.contains(&flag.as_str()) {
                definition.push(flag.as_bytes());
            }
        }
        if let Some(list) = sections
            .get("STOPWORDS_LIST")
            .or(sections.get("STOP_WORDS"))
        {
            let words = items(list).iter().map(|one| lower_case(&word(one)));
            definition.push_list("STOPWORDS", &words.collect());
        }
        for (name, default) in VALKEY_OPTIONS {
            if sections
                .get(name)
                .is_some_and(|value| word(value) != default.as_bytes())
            {
                definition.add_unknown(name);
            }
        }
        definition.push(b"SCHEMA");
        for list in items(section("ATTRIBUTES")) {
            let mut attribute = Attribute::default();
            attribute.read(items(list));
            definition.push_attribute(attribute, is_json);
        }
        definition
    }

    /// Why FirnDB cannot create the index, if it cannot.
    pub(super) fn obstacle(&self) -> Option<String> {
        let arguments = Vec::from_iter(self.arguments.iter().map(Vec::as_slice));
        match Schema::parse(&arguments) {
            Err(firn_search::Error::Invalid(why)) => Some(why),
            _ => None,
        }
    }

    fn push(&mut self, word: &[u8]) {
        self.arguments.push(word.to_vec());
        self.essentials.push(word.to_vec());
    }

    fn push_option(&mut self, name: &str, value: &[u8]) {
        if !value.is_empty() {
            self.push(name.as_bytes());
            self.push(value);
        }
    }

    fn push_list(&mut self, name: &str, list: &BTreeSet<Vec<u8>>) {
        self.push_option(name, list.len().to_string().as_bytes());
        list.iter().for_each(|word| self.push(word));
    }

    fn add_unknown(&mut self, option: &str) {
        if !IGNORED.contains(&option) {
            self.extras
                .push(format!("the option {}", option.escape_debug()));
        }
    }

    fn push_options(&mut self, mut options: BTreeMap<String, &Reply>) {
        for (shown, name, default) in INDEX_OPTIONS {
            let mut value = options.remove(shown).map(word).unwrap_or_default();
            match name {
                "SCORE" => value = shortest(value),
                "LANGUAGE" => value.make_ascii_lowercase(),
                _ => {}
            }
            if value != default.as_bytes() {
                self.push_option(name, &value);
            }
        }
        let prefixes = options.remove("PREFIXES").map(items).unwrap_or_default();
        let prefixes = BTreeSet::from_iter(prefixes.iter().map(word));
        if prefixes.first().is_some_and(|first| !first.is_empty()) {
            self.push_list("PREFIX", &prefixes);
        }
        options.keys().for_each(|name| self.add_unknown(name));
    }

    fn push_attribute(&mut self, mut attribute: Attribute, is_json: bool) {
        self.push(&attribute.take("IDENTIFIER"));
        self.push_option("AS", &attribute.take("ATTRIBUTE"));
        let kind = attribute.take("TYPE");
        self.push(&kind);
        if kind == b"VECTOR" {
            self.push_vector(&mut attribute);
        }
        let weight = shortest(attribute.take("WEIGHT"));
        if weight != b"1" {
            self.push_option("WEIGHT", &weight);
        }
        for name in ["SEPARATOR", "PHONETIC"] {
            self.push_option(name, &attribute.take(name));
        }
        // `UNF` (do not normalize) matters only for case-insensitive `TEXT` and `TAG` attributes of hashes. Redis
        // reports it for every other sortable attribute, even if it was not requested, so there it is not compared.
        let is_normalized = !is_json
            && matches!(&kind[..], b"TEXT" | b"TAG")
            && !attribute.flags.contains("CASESENSITIVE");
        for flag in FLAGS
            .into_iter()
            .filter(|flag| attribute.flags.contains(*flag))
        {
            if flag == "UNF" && !is_normalized {
                self.arguments.push(flag.into());
            } else {
                self.push(flag.as_bytes());
            }
        }
        attribute
            .values
            .keys()
            .for_each(|name| self.add_unknown(name));
    }

    fn push_vector(&mut self, attribute: &mut Attribute) {
        let mut settings = Words::new();
        for (shown, name) in VECTOR_TYPE {
            settings.extend([name.into(), attribute.take(shown)]);
        }
        self.essentials.extend_from_slice(&settings);
        for name in VECTOR_TUNING {
            if let Some(value) = attribute.values.remove(name) {
                settings.extend([name.into(), value]);
            }
        }
        self.arguments.push(attribute.take("ALGORITHM"));
        self.arguments.push(settings.len().to_string().into());
        self.arguments.append(&mut settings);
        // The remaining options only describe the approximate search algorithm, and are dropped.
        attribute.values.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(words: &mut dyn Iterator<Item = &str>) -> Reply {
        let mut items = Vec::new();
        while let Some(word) = words.next().filter(|word| *word != "]") {
            items.push(if word == "[" {
                list(words)
            } else {
                Reply::Text(word.into())
            });
        }
        Reply::Array(items)
    }

    fn definition(info: &str) -> Definition {
        Definition::of(&list(&mut info.split(' ')))
    }

    const VALKEY: &str = "index_definition [ key_type HASH prefixes [ b: a: ] default_score 1 ] attributes [ \
        [ identifier g attribute g user_indexed_memory 8 type TAG SEPARATOR , CASESENSITIVE 0 size 1 SORTABLE 1 ] \
        [ identifier t attribute u type TEXT WITH_SUFFIX_TRIE 0 NO_STEM 1 ] \
        [ identifier v attribute v type VECTOR index [ capacity 9 dimensions 2 distance_metric L2 data_type FLOAT32 \
        algorithm [ name HNSW m 8 ] ] ] ] stop_words [ so ] min_stem_size 4 language english";

    #[test]
    fn redis_and_valkey_describe_the_same_index() {
        let redis = definition(
            "index_options [ NOHL ] index_definition [ key_type HASH prefixes [ a: b: ] default_score 1.0 ] \
             attributes [ [ identifier g attribute g type TAG SEPARATOR , SORTABLE ] \
             [ identifier t attribute u type TEXT WEIGHT 1 NOSTEM ] \
             [ identifier v attribute v type VECTOR algorithm HNSW data_type FLOAT32 dim 2 distance_metric L2 M 8 ] ] \
             stopwords_list [ so ]",
        );
        let expected = "ON HASH PREFIX 2 a: b: STOPWORDS 1 so SCHEMA g AS g TAG SEPARATOR , SORTABLE \
                        t AS u TEXT NOSTEM v AS v VECTOR HNSW 8 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2 M 8";
        assert_eq!(
            String::from_utf8_lossy(&redis.arguments.join(&b' ')),
            expected
        );
        assert_eq!(definition(VALKEY), redis);
        assert!(redis.extras.is_empty() && redis.obstacle().is_none());
    }

    #[test]
    fn no_option_is_lost_without_a_word() {
        let changed = |old, new| definition(&VALKEY.replace(old, new));
        assert_eq!(
            changed("size 4", "size 6").extras,
            ["the option MIN_STEM_SIZE"]
        );
        assert_eq!(changed("NO_STEM 1", "NOVEL").extras, ["the option NOVEL"]);
        assert!(changed("english", "klingon").obstacle().is_some());
        let essentials = definition(VALKEY).essentials;
        assert_ne!(
            changed("CASESENSITIVE 0", "CASESENSITIVE 1").essentials,
            essentials
        );
        assert_eq!(changed("m 8", "m 9").essentials, essentials);
    }
}
