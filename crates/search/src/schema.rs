//! The definition of an index: the arguments of `FT.CREATE`. **The arguments are stored and parsed again by each node,
//! so the parser must keep accepting everything that it has ever accepted.**

use std::borrow::Cow;

use firn_json::{Path, Unlimited};

use crate::error::{Result, invalid, shown, unsupported};
use crate::text::{self, Language, STOP_WORDS};
use crate::vector::VectorType;
use crate::words::{Words, keyword, unknown};

/// A key of more bytes than this is never indexed.
pub const MAX_KEY_BYTES: usize = 16 << 10;
const MAX_DEFINITION_BYTES: usize = 64 << 10;
const MAX_ATTRIBUTES: usize = 1_024;
const MAX_PREFIXES: usize = 256;
const MAX_DIMENSIONS: usize = 32_768;

const ALGORITHMS: [&str; 3] = ["FLAT", "HNSW", "SVS-VAMANA"];
/// The settings of approximate algorithms. An exact search has no use for them.
const TUNING: [&str; 12] = [
    "M",
    "EF_CONSTRUCTION",
    "EF_RUNTIME",
    "EPSILON",
    "INITIAL_CAP",
    "BLOCK_SIZE",
    "COMPRESSION",
    "CONSTRUCTION_WINDOW_SIZE",
    "GRAPH_MAX_DEGREE",
    "SEARCH_WINDOW_SIZE",
    "TRAINING_THRESHOLD",
    "REDUCE",
];
/// The options of an attribute that have no value.
const FLAGS: [&str; 8] = [
    "CASESENSITIVE",
    "SORTABLE",
    "UNF",
    "NOSTEM",
    "NOINDEX",
    "WITHSUFFIXTRIE",
    "INDEXEMPTY",
    "INDEXMISSING",
];

/// The type of the keys that an index covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyType {
    /// Hashes.
    Hash,
    /// JSON documents.
    Json,
}

/// How the values of an attribute are searched.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum AttributeKind {
    /// By words.
    Text {
        /// The weight of each word of this attribute in a score.
        weight: f64,
    },
    /// As whole strings.
    Tag {
        /// The byte that separates several tags in one value.
        separator: Option<u8>,
    },
    /// By ranges of numbers.
    Numeric,
    /// By the distance on the earth.
    Geo,
    /// By the distance of vectors.
    Vector(VectorType),
}

impl AttributeKind {
    /// The name in `FT.CREATE`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Text { .. } => "TEXT",
            Self::Tag { .. } => "TAG",
            Self::Numeric => "NUMERIC",
            Self::Geo => "GEO",
            Self::Vector(_) => "VECTOR",
        }
    }
}

/// A field of a hash, or a path in a JSON document, that an index covers.
#[derive(Debug)]
pub struct Attribute {
    /// The field or the path.
    pub identifier: Vec<u8>,
    /// The name in queries.
    pub name: Vec<u8>,
    /// The type.
    pub kind: AttributeKind,
    /// The options that have no value, such as `SORTABLE`.
    pub flags: Vec<&'static str>,
    /// The settings of a vector, with the names and in the order of `FT.INFO`.
    pub settings: Vec<(String, String)>,
}

/// The definition of an index.
#[derive(Debug)]
pub struct Schema {
    /// The type of its keys.
    pub key_type: KeyType,
    /// The prefixes of its keys, as they were given.
    pub prefixes: Vec<Vec<u8>>,
    /// The factor by which all scores are multiplied.
    pub score: f64,
    /// The language of its texts.
    pub language: Language,
    /// The options that only tune the memory of Redis.
    pub flags: Vec<&'static str>,
    /// The index's own stop words, sorted. `None` selects the default list.
    pub stop_words: Option<Vec<Vec<u8>>>,
    /// The fields or paths of each document that are indexed.
    pub attributes: Vec<Attribute>,
    /// The path of each attribute, if the keys are JSON documents.
    pub paths: Vec<Path>,
}

fn at_most(count: usize, max: usize, what: &str) -> Result<()> {
    if count > max {
        return Err(invalid(format!(
            "an index has at most {max} {what}, and this one has {count}"
        )));
    }
    Ok(())
}

fn finite(words: &mut Words<'_>, option: &str) -> Result<f64> {
    let number: f64 = words.number(option)?;
    if number.is_infinite() {
        return Err(invalid(format!("{option} needs a finite number")));
    }
    Ok(number)
}

/// Parses a path of a schema or of `RETURN`.
pub(crate) fn parse_path(text: &[u8]) -> Result<Path> {
    Path::parse(text, &mut Unlimited)
        .map_err(|error| invalid(format!("'{}': {error}", shown(text))))
}

/// Parses what follows `VECTOR`.
fn parse_vector(words: &mut Words<'_>) -> Result<(VectorType, Vec<(String, String)>)> {
    let algorithm = keyword(words.value("VECTOR")?);
    if !ALGORITHMS.contains(&algorithm.as_str()) {
        return Err(invalid(format!(
            "VECTOR needs FLAT or HNSW, not {algorithm}"
        )));
    }
    let mut element = String::new();
    let mut metric = String::new();
    let mut dimensions = 0;
    let mut tuning = Vec::new();
    let mut list = Words(words.list(&algorithm)?);
    while let Some(option) = list.next().map(keyword) {
        match option.as_str() {
            "TYPE" => element = keyword(list.value(&option)?),
            "DISTANCE_METRIC" => metric = keyword(list.value(&option)?),
            "DIM" => dimensions = list.number(&option)?,
            "M" => tuning.push((option.clone(), shown(list.value(&option)?))),
            other if TUNING.contains(&other) => {
                tuning.push((other.to_ascii_lowercase(), shown(list.value(other)?)));
            }
            other => return Err(unknown(other)),
        }
    }
    let kind = VectorType::new(&element, &metric, dimensions);
    let kind = kind.filter(|_| (1..=MAX_DIMENSIONS).contains(&dimensions)).ok_or_else(|| {
        invalid(format!(
            "a vector needs a TYPE (FLOAT32, FLOAT64, FLOAT16, BFLOAT16, INT8 or UINT8), a DIM from 1 to \
             {MAX_DIMENSIONS}, and a DISTANCE_METRIC (L2, IP or COSINE)"
        ))
    })?;
    let mut settings = vec![
        ("algorithm".to_owned(), algorithm),
        ("data_type".to_owned(), element),
        ("dim".to_owned(), dimensions.to_string()),
        ("distance_metric".to_owned(), metric),
    ];
    settings.append(&mut tuning);
    Ok((kind, settings))
}

impl Attribute {
    fn parse(identifier: &[u8], words: &mut Words<'_>, key_type: KeyType) -> Result<Self> {
        let name = if words.take("AS") {
            words.value("AS")?
        } else {
            identifier
        };
        let mut settings = Vec::new();
        let kind = match words.next().map(keyword).unwrap_or_default().as_str() {
            "TEXT" => AttributeKind::Text { weight: 1.0 },
            "TAG" => AttributeKind::Tag {
                separator: (key_type == KeyType::Hash).then_some(b','),
            },
            "NUMERIC" => AttributeKind::Numeric,
            "GEO" => AttributeKind::Geo,
            "VECTOR" => {
                let kind;
                (kind, settings) = parse_vector(words)?;
                AttributeKind::Vector(kind)
            }
            "GEOSHAPE" => return Err(unsupported("the field type GEOSHAPE")),
            other => {
                return Err(invalid(format!(
                    "Invalid field type for field `{}`: expected TEXT, TAG, NUMERIC, GEO or VECTOR, not '{other}'",
                    shown(identifier)
                )));
            }
        };
        let is_json = key_type == KeyType::Json;
        let mut attribute = Self {
            identifier: identifier.to_vec(),
            name: name.to_vec(),
            kind,
            flags: Vec::new(),
            settings,
        };
        while attribute.parse_option(words)? {}
        // As in Redis, report `UNF` (not normalized) for JSON and numeric attributes, because their values are sorted
        // unchanged.
        if attribute.has("SORTABLE") && (is_json || kind == AttributeKind::Numeric) {
            attribute.flags.push("UNF");
        }
        let flags = FLAGS.into_iter().filter(|flag| attribute.has(flag));
        attribute.flags = flags.collect();
        Ok(attribute)
    }

    /// Reads an option. Returns `false` at the next attribute.
    fn parse_option(&mut self, words: &mut Words<'_>) -> Result<bool> {
        let option = words.peek();
        let second = words.0.get(1).map(|word| keyword(word)).unwrap_or_default();
        // A field may have the name of an option, such as `weight`.
        let is_attribute = matches!(
            second.as_str(),
            "AS" | "TEXT" | "TAG" | "NUMERIC" | "GEO" | "VECTOR"
        );
        match (option.as_str(), &mut self.kind) {
            ("WEIGHT", AttributeKind::Text { weight }) if !is_attribute => {
                words.next();
                *weight = finite(words, "WEIGHT")?;
            }
            ("SEPARATOR", AttributeKind::Tag { separator }) if !is_attribute => {
                words.next();
                let [byte] = words.value("SEPARATOR")? else {
                    return Err(invalid("SEPARATOR needs a single character"));
                };
                *separator = Some(*byte);
            }
            ("PHONETIC", _) if !is_attribute => return Err(unsupported("PHONETIC")),
            _ => {
                let Some(flag) = FLAGS.into_iter().find(|flag| *flag == option) else {
                    return Ok(false);
                };
                words.next();
                self.flags.push(flag);
            }
        }
        Ok(true)
    }

    pub(crate) fn has(&self, flag: &str) -> bool {
        self.flags.contains(&flag)
    }

    /// Whether queries can find the attribute. Otherwise they can only sort by it.
    pub(crate) fn is_searchable(&self) -> bool {
        !self.has("NOINDEX")
    }

    /// Whether it is a text whose words are searched.
    pub(crate) fn has_words(&self) -> bool {
        matches!(self.kind, AttributeKind::Text { .. }) && self.is_searchable()
    }

    /// The weighted term frequency of a word that occurs `count` times in this attribute.
    pub(crate) fn frequency(&self, count: u64) -> f64 {
        match self.kind {
            AttributeKind::Text { weight } => weight * count as f64,
            _ => 0.0,
        }
    }

    /// Normalizes a text for sorting.
    pub(crate) fn fold_to_sort<'a>(&self, value: &'a [u8]) -> Cow<'a, [u8]> {
        let keeps_case = !self.has("SORTABLE") || self.has("UNF");
        if keeps_case {
            value.into()
        } else {
            self.fold_tag(value)
        }
    }

    /// Normalizes a tag for comparison: lower case, unless the attribute is `CASESENSITIVE`.
    pub(crate) fn fold_tag<'a>(&self, tag: &'a [u8]) -> Cow<'a, [u8]> {
        if self.has("CASESENSITIVE") {
            tag.into()
        } else {
            text::fold(tag.into())
        }
    }

    /// The tags in a value.
    pub(crate) fn tags<'a>(&'a self, value: &'a [u8]) -> impl Iterator<Item = Cow<'a, [u8]>> {
        let separator = match self.kind {
            AttributeKind::Tag { separator } => separator,
            _ => None,
        };
        let tags = value
            .split(move |byte| Some(*byte) == separator)
            .map(<[u8]>::trim_ascii);
        let tags = tags.filter(|tag| !tag.is_empty() || self.has("INDEXEMPTY"));
        tags.map(|tag| self.fold_tag(tag))
    }
}

impl Schema {
    /// Parses the arguments of `FT.CREATE` after the name of the index.
    pub fn parse(arguments: &[&[u8]]) -> Result<Self> {
        let bytes = arguments.iter().map(|word| word.len() + 1).sum();
        at_most(bytes, MAX_DEFINITION_BYTES, "bytes in its definition")?;
        let mut words = Words(arguments);
        let mut schema = Self {
            key_type: KeyType::Hash,
            prefixes: Vec::new(),
            score: 1.0,
            language: Language::ENGLISH,
            flags: Vec::new(),
            stop_words: None,
            attributes: Vec::new(),
            paths: Vec::new(),
        };
        while !words.take("SCHEMA") {
            let option = words
                .next()
                .ok_or_else(|| invalid("No schema found: add SCHEMA and the fields"))?;
            schema.parse_option(&keyword(option), &mut words)?;
        }
        if schema.prefixes.is_empty() {
            schema.prefixes.push(Vec::new());
        }
        while let Some(identifier) = words.next() {
            let attribute = Attribute::parse(identifier, &mut words, schema.key_type)?;
            if schema.find(&attribute.name).is_some() {
                return Err(invalid(format!(
                    "Duplicate field in schema - {}",
                    shown(&attribute.name)
                )));
            }
            if schema.key_type == KeyType::Json {
                schema.paths.push(parse_path(identifier)?);
            }
            schema.attributes.push(attribute);
            at_most(schema.attributes.len(), MAX_ATTRIBUTES, "fields")?;
        }
        if schema.attributes.is_empty() {
            return Err(invalid(
                "Fields arguments are missing: SCHEMA needs a field and its type",
            ));
        }
        at_most(schema.prefixes.len(), MAX_PREFIXES, "prefixes")?;
        Ok(schema)
    }

    fn parse_option(&mut self, option: &str, words: &mut Words<'_>) -> Result<()> {
        match option {
            "ON" => {
                self.key_type = match keyword(words.value(option)?).as_str() {
                    "HASH" => KeyType::Hash,
                    "JSON" => KeyType::Json,
                    other => return Err(invalid(format!("ON needs HASH or JSON, not {other}"))),
                }
            }
            "PREFIX" => self
                .prefixes
                .extend(words.list(option)?.iter().map(|it| it.to_vec())),
            "SCORE" => self.score = finite(words, option)?,
            "LANGUAGE" => self.language = words.language()?,
            "STOPWORDS" => {
                let folded = |word: &&[u8]| text::fold((*word).into()).into_owned();
                let mut all: Vec<_> = words.list(option)?.iter().map(folded).collect();
                all.sort_unstable();
                self.stop_words = Some(all);
            }
            "NOHL" => self.flags.push("NOHL"),
            "MAXTEXTFIELDS" => self.flags.push("MAXTEXTFIELDS"),
            "INDEXALL" => drop(words.value(option)?),
            other => return Err(unknown(other)),
        }
        Ok(())
    }

    /// The position of the attribute with this name.
    pub(crate) fn find(&self, name: &[u8]) -> Option<usize> {
        self.attributes.iter().position(|it| it.name == name)
    }

    /// Whether a key of the right type belongs to the index.
    #[inline]
    pub fn covers(&self, key: &[u8]) -> bool {
        key.len() <= MAX_KEY_BYTES && self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// The prefixes in order, without those that another one includes.
    pub fn distinct_prefixes(&self) -> Vec<&[u8]> {
        let mut prefixes: Vec<&[u8]> = self.prefixes.iter().map(Vec::as_slice).collect();
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
        prefixes
    }

    /// The fields of a hash that the index reads.
    pub fn fields(&self) -> Vec<&[u8]> {
        let mut fields: Vec<_> = self
            .attributes
            .iter()
            .map(|it| &it.identifier[..])
            .collect();
        fields.sort_unstable();
        fields.dedup();
        fields
    }

    pub(crate) fn is_stop_word(&self, word: &[u8]) -> bool {
        match &self.stop_words {
            Some(own) => own.binary_search_by(|it| it[..].cmp(word)).is_ok(),
            None => STOP_WORDS
                .binary_search_by(|it| it.as_bytes().cmp(word))
                .is_ok(),
        }
    }
}
