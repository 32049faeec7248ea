//! Parses the structure of a query.
//!
//! ```text
//! query     := union ["=>" "[" "KNN" ... "]" [settings]]
//! union     := sequence ("|" sequence)*
//! sequence  := clause+
//! clause    := ("-" | "~") clause | primary [settings]
//! primary   := "(" union ")" | "@" names ":" (tags | range | clause) | "*" | phrase | pattern | term ("-" term)*
//! ```
//!
//! In dialect 1, `|` binds more tightly than a space, except for one between two words. A `-` or `~` reaches to the
//! next of them, and `@name:` covers all words that follow.

use std::borrow::Cow;

use crate::error::{Error, Result, invalid, shown};
use crate::pattern::Pattern;
use crate::query::brackets::require_flag;
use crate::query::reader::Reader;
use crate::query::{Distance, Nearest, Node, Query, Text, Word};
use crate::schema::{AttributeKind, Schema};
use crate::text::{self, Language, is_separator};
use crate::words::keyword;

const MAX_QUERY_BYTES: usize = 1 << 20;
const MAX_DEPTH: usize = 64;
const MAX_CLAUSES: usize = 16_384;
const MAX_VECTORS: usize = 16;
const MAX_FUZZY_DISTANCE: usize = 3;

/// The options of `FT.SEARCH` that change what a query means.
pub(crate) struct Settings<'a> {
    pub(crate) dialect: u32,
    /// The arguments of `PARAMS`: alternating names and values.
    pub(crate) parameters: &'a [&'a [u8]],
    pub(crate) language: Language,
    /// Whether words are not stemmed.
    pub(crate) is_verbatim: bool,
    /// The attributes in which words are searched, if not all.
    pub(crate) attributes: Option<Vec<usize>>,
}

/// A part of a query. `None` if it has only stop words.
type Parsed = Result<Option<Node>>;

struct Parser<'a> {
    reader: Reader<'a>,
    schema: &'a Schema,
    settings: &'a Settings<'a>,
    /// The text attributes that words apply to.
    scope: Vec<usize>,
    distances: Vec<Distance>,
    depth: usize,
    clauses: usize,
}

fn join(mut parts: Vec<Node>, combine: fn(Vec<Node>) -> Node) -> Option<Node> {
    if parts.len() > 1 {
        Some(combine(parts))
    } else {
        parts.pop()
    }
}

pub(crate) fn parse(source: &[u8], schema: &Schema, settings: &Settings<'_>) -> Result<Query> {
    if source.len() > MAX_QUERY_BYTES {
        return Err(invalid(format!(
            "a query has at most {MAX_QUERY_BYTES} bytes: split it"
        )));
    }
    let is_searched = |at: &usize| {
        matches!(schema.attributes[*at].kind, AttributeKind::Text { .. })
            && settings
                .attributes
                .as_ref()
                .is_none_or(|all| all.contains(at))
    };
    let mut parser = Parser {
        reader: Reader {
            source,
            at: 0,
            parameters: settings.parameters,
            parameter_bytes: 0,
        },
        schema,
        settings,
        scope: (0..schema.attributes.len()).filter(is_searched).collect(),
        distances: Vec::new(),
        depth: 0,
        clauses: 0,
    };
    let filter = match parser.reader.peek() {
        Some(_) => parser.expression()?,
        None => None,
    };
    let has_nearest = parser.reader.take_all(&["=>", "["]);
    let nearest = has_nearest.then(|| parser.nearest()).transpose()?;
    if parser.reader.peek().is_some() {
        return Err(parser.reader.error("the end of the query"));
    }
    Ok(Query {
        filter: filter.unwrap_or(Node::Nothing),
        nearest,
        distances: parser.distances,
    })
}

impl Parser<'_> {
    fn is_dialect_1(&self) -> bool {
        self.settings.dialect == 1
    }

    fn is_at_clause(&mut self) -> bool {
        !matches!(self.reader.peek(), None | Some(b')' | b'|' | b'='))
    }

    fn is_at_word(&mut self) -> bool {
        self.reader.peek().is_some_and(|byte| !is_separator(byte))
    }

    fn take_bar(&mut self) -> bool {
        self.reader.peek();
        self.reader.take("|")
    }

    /// Reads one part, and more while `has_more`.
    fn repeat(
        &mut self,
        part: fn(&mut Self) -> Parsed,
        has_more: fn(&mut Self) -> bool,
        combine: fn(Vec<Node>) -> Node,
    ) -> Parsed {
        let mut parts = Vec::from_iter(part(self)?);
        while has_more(self) {
            parts.extend(part(self)?);
        }
        Ok(join(parts, combine))
    }

    fn expression(&mut self) -> Parsed {
        if self.is_dialect_1() {
            self.repeat(Self::tight_union, Self::is_at_clause, Node::And)
        } else {
            self.repeat(Self::sequence, Self::take_bar, Node::Or)
        }
    }

    fn sequence(&mut self) -> Parsed {
        self.repeat(Self::clause, Self::is_at_clause, Node::And)
    }

    /// Parses a union in dialect 1, where `|` binds more tightly than a space, except for a space between two words.
    fn tight_union(&mut self) -> Parsed {
        let operand = |parser: &mut Self| {
            if parser.is_at_word() {
                parser.repeat(Self::clause, Self::is_at_word, Node::And)
            } else {
                parser.clause()
            }
        };
        self.repeat(operand, Self::take_bar, Node::Or)
    }

    /// What a `-` or `~` applies to.
    fn operand(&mut self) -> Parsed {
        if !self.is_dialect_1() {
            return self.clause();
        }
        let has_more = |parser: &mut Self| {
            parser.is_at_clause() && !matches!(parser.reader.peek(), Some(b'-' | b'~'))
        };
        self.repeat(Self::tight_union, has_more, Node::And)
    }

    fn clause(&mut self) -> Parsed {
        self.depth += 1;
        self.clauses += 1;
        if self.depth > MAX_DEPTH || self.clauses > MAX_CLAUSES {
            return Err(invalid(format!(
                "a query has at most {MAX_CLAUSES} clauses in {MAX_DEPTH} levels: split it"
            )));
        }
        self.reader.peek();
        let node = if self.reader.take("-") {
            self.operand()?.map(|node| Node::Not(Box::new(node)))
        } else if self.reader.take("~") {
            self.operand()?.map(|node| Node::Optional(Box::new(node)))
        } else {
            let node = self.primary()?;
            self.with_settings(node)?
        };
        self.depth -= 1;
        Ok(node)
    }

    fn with_settings(&mut self, node: Option<Node>) -> Parsed {
        let settings = self.reader.clause_settings()?;
        if let Some(name) = settings.distance_name {
            let Some(Node::Near { distance, .. }) = node else {
                return Err(invalid(
                    "$YIELD_DISTANCE_AS applies only to VECTOR_RANGE and KNN",
                ));
            };
            self.distances[distance].name = Some(name);
        }
        Ok(match settings.weight {
            Some(weight) => node.map(|node| Node::Weighted(Box::new(node), weight)),
            None => node,
        })
    }

    fn primary(&mut self) -> Parsed {
        if self.reader.take("(") {
            let inner = self.expression()?;
            self.reader.expect(")")?;
            return Ok(inner);
        }
        if self.reader.take("@") {
            return self.with_attributes();
        }
        if self.reader.take_all(&["ismissing(", "@"]) {
            let at = self.attribute()?;
            self.reader.expect(")")?;
            require_flag(&self.schema.attributes[at], "INDEXMISSING")?;
            return Ok(Some(Node::Missing(at)));
        }
        let rest = self.reader.rest();
        if rest.starts_with(b"*") && rest.get(1).is_none_or(|byte| is_separator(*byte)) {
            self.reader.take("*");
            return Ok(Some(Node::All));
        }
        let texts = self.texts()?.into_iter();
        let nodes = texts.map(|text| Node::Text(self.scope.clone(), text));
        Ok(join(nodes.collect(), Node::And))
    }

    fn word(&self, word: Cow<'_, [u8]>, is_stemmed: bool) -> Option<Word> {
        let text = text::fold(word).into_owned();
        let stem = is_stemmed.then(|| self.settings.language.stem(&text).into_owned());
        (!self.schema.is_stop_word(&text)).then_some(Word { text, stem })
    }

    fn phrase(&mut self) -> Result<Option<Text>> {
        let quoted = self.reader.quoted(b'"')?;
        if quoted.is_empty() {
            let attributes = &self.schema.attributes;
            self.scope
                .iter()
                .try_for_each(|at| require_flag(&attributes[*at], "INDEXEMPTY"))?;
            return Ok(Some(Text::Empty));
        }
        let parameter = quoted
            .strip_prefix(b"$")
            .and_then(|name| self.reader.value_of(name).ok());
        let words =
            text::words(parameter.unwrap_or(quoted)).filter_map(|word| self.word(word, false));
        let words = words.take(MAX_CLAUSES + 1).collect();
        self.in_a_row(words)
    }

    /// Counts `count` words against the limit on clauses. Their clause has already been counted as one word.
    fn count_words(&mut self, count: usize) -> Result<()> {
        self.clauses += count.saturating_sub(1);
        if self.clauses > MAX_CLAUSES {
            return Err(invalid(format!(
                "a query has at most {MAX_CLAUSES} words: split it"
            )));
        }
        Ok(())
    }

    fn in_a_row(&mut self, mut words: Vec<Word>) -> Result<Option<Text>> {
        self.count_words(words.len())?;
        Ok(if words.len() > 1 {
            Some(Text::Phrase(words))
        } else {
            words.pop().map(Text::Word)
        })
    }

    /// Splits a term into words in lower case. `None` stands for an empty part before or after a separator.
    fn parts_of(&mut self, term: &[u8], has_escapes: bool) -> Result<Vec<Option<Vec<u8>>>> {
        let parts = Vec::from_iter(text::parts(term).take(MAX_CLAUSES + 1));
        self.count_words(parts.len())?;
        // A backslash before a separator stays with the part before it.
        let is_blank = |part: &&[u8]| part.is_empty() || parts.len() > 1 && *part == b"\\";
        if parts.iter().all(is_blank) {
            // Keep a term that has only separators as one word. Dropping it would make the query match more documents.
            return Ok(vec![Some(term.to_vec())]);
        }
        let word_of = |part: &[u8]| {
            let word = if has_escapes {
                text::unescape(part)
            } else {
                part.into()
            };
            (!word.is_empty()).then(|| text::fold(word).into_owned())
        };
        Ok(parts.into_iter().map(word_of).collect())
    }

    /// Reads a term or a parameter, and splits it.
    fn term(&mut self) -> Result<Vec<Option<Vec<u8>>>> {
        let is_parameter = self.reader.take_adjacent("$");
        let term = if is_parameter {
            self.reader.parameter()?
        } else {
            self.reader.term()?
        };
        self.parts_of(term, !is_parameter)
    }

    /// A pattern for each part of a term. If the term has several parts, stop words are skipped.
    fn patterns(
        &self,
        parts: &[Option<Vec<u8>>],
        pattern_of: &dyn Fn(&[u8]) -> Pattern,
    ) -> Vec<Text> {
        let words = parts
            .iter()
            .flatten()
            .filter(|word| parts.len() == 1 || !self.schema.is_stop_word(word));
        words.map(|word| Text::Pattern(pattern_of(word))).collect()
    }

    fn fuzzy(&mut self) -> Result<Vec<Text>> {
        let mut distance = 1;
        while distance < MAX_FUZZY_DISTANCE && self.reader.take_adjacent("%") {
            distance += 1;
        }
        let parts = self.term()?;
        self.reader.expect(&"%".repeat(distance))?;
        Ok(self.patterns(&parts, &|word| {
            Pattern::Fuzzy(String::from_utf8_lossy(word).into_owned(), distance)
        }))
    }

    /// Parses a text clause. A document matches only if it contains all the returned texts.
    fn texts(&mut self) -> Result<Vec<Text>> {
        if self.reader.take("\"") {
            return self.phrase().map(Vec::from_iter);
        }
        if self.reader.take("%") {
            return self.fuzzy();
        }
        if self.reader.take("w'") {
            let pattern = self.reader.wildcards()?;
            let parts = self.parts_of(&pattern, false)?;
            return Ok(self.patterns(&parts, &|word| Pattern::parse(word, true)));
        }
        let mut texts = Vec::new();
        let mut words = Vec::new();
        loop {
            let has_star_before = self.reader.take("*");
            let parts = self.term()?;
            let has_star_after = self.reader.take_adjacent("*");
            for (nth, part) in parts.iter().enumerate() {
                let Some(word) = part else { continue };
                let is_open_at_start = has_star_before && nth == 0;
                let is_open_at_end = has_star_after && nth + 1 == parts.len();
                if is_open_at_start || is_open_at_end {
                    texts.push(Text::Pattern(Pattern::around(
                        word,
                        is_open_at_start,
                        is_open_at_end,
                    )));
                } else {
                    words.extend(self.word(word.into(), !self.settings.is_verbatim));
                }
            }
            if has_star_after || words.len() > MAX_CLAUSES || !self.reader.take_hyphen() {
                texts.extend(self.in_a_row(words)?);
                return Ok(texts);
            }
        }
    }

    /// Reads the name of an attribute.
    fn any_attribute(&mut self) -> Result<usize> {
        let offset = self.reader.at;
        let name = self.reader.name()?;
        let found = self.schema.find(&name);
        let name = shown(&name);
        found.ok_or_else(|| {
            invalid(format!(
                "Unknown field at offset {offset} near {name}: FT.INFO lists the fields"
            ))
        })
    }

    fn attribute(&mut self) -> Result<usize> {
        let at = self.any_attribute()?;
        let attribute = &self.schema.attributes[at];
        if !attribute.is_searchable() {
            let name = shown(&attribute.name);
            return Err(invalid(format!(
                "the field '{name}' has NOINDEX, so it can only be sorted by"
            )));
        }
        Ok(at)
    }

    /// Reads what follows an `@`.
    fn with_attributes(&mut self) -> Parsed {
        let mut all = vec![self.any_attribute()?];
        while self.reader.take_adjacent("|") {
            all.push(self.any_attribute()?);
        }
        let is_searchable = all
            .iter()
            .any(|at| self.schema.attributes[*at].is_searchable());
        let node = self.clause_for(all)?;
        // As in Redis, a field with `NOINDEX` has no matches.
        Ok(if is_searchable {
            node
        } else {
            Some(Node::Nothing)
        })
    }

    fn clause_for(&mut self, all: Vec<usize>) -> Parsed {
        let at = all[0];
        let attribute = &self.schema.attributes[at];
        let is_text =
            |at: &usize| matches!(self.schema.attributes[*at].kind, AttributeKind::Text { .. });
        if all.len() > 1 && !all.iter().all(is_text) {
            return Err(invalid("only TEXT fields can share a clause"));
        }
        if attribute.kind == AttributeKind::Numeric && !self.reader.take_all(&[":", "["]) {
            return self
                .reader
                .comparison(at)
                .map(Some)
                .map_err(|_| self.wrong_syntax(at));
        }
        let node = match attribute.kind {
            AttributeKind::Numeric => self.reader.range(at),
            AttributeKind::Tag { .. } if self.reader.take_all(&[":", "{"]) => {
                self.reader.tags(at, attribute)
            }
            AttributeKind::Geo if self.reader.take_all(&[":", "["]) => self.reader.circle(at),
            AttributeKind::Vector(_) if self.reader.take_all(&[":", "["]) => self.vector_range(at),
            AttributeKind::Text { .. }
                if self.reader.take(":") && !matches!(self.reader.peek(), Some(b'{' | b'[')) =>
            {
                return self.within(all);
            }
            _ => Err(self.wrong_syntax(at)),
        };
        node.map(Some)
    }

    fn wrong_syntax(&self, at: usize) -> Error {
        let attribute = &self.schema.attributes[at];
        let example = match attribute.kind {
            AttributeKind::Text { .. } => "(words)",
            AttributeKind::Tag { .. } => "{tag}",
            AttributeKind::Numeric => "[min max]",
            AttributeKind::Geo => "[longitude latitude radius km]",
            AttributeKind::Vector(_) => "[VECTOR_RANGE radius $vector]",
        };
        let name = shown(&attribute.name);
        let kind = attribute.kind.name();
        self.reader
            .error(format_args!("@{name}:{example} for a {kind} field"))
    }

    /// Reads the clause for some text attributes.
    fn within(&mut self, attributes: Vec<usize>) -> Parsed {
        let outer = self.scope.clone();
        self.scope.retain(|at| attributes.contains(at));
        let node = if self.is_dialect_1() && self.reader.peek() != Some(b'(') {
            let operand =
                |parser: &mut Self| parser.repeat(Self::clause, Self::is_at_word, Node::And);
            self.repeat(operand, Self::take_bar_before_text, Node::Or)?
        } else {
            self.clause()?
        };
        self.scope = outer;
        Ok(node)
    }

    fn take_bar_before_text(&mut self) -> bool {
        let start = self.reader.at;
        let is_next = self.take_bar() && (self.is_at_word() || self.reader.peek() == Some(b'"'));
        if !is_next {
            self.reader.at = start;
        }
        is_next
    }

    /// Reads a vector for an attribute. Returns its position among the distances.
    fn add_distance(&mut self, at: usize) -> Result<usize> {
        if self.distances.len() == MAX_VECTORS {
            return Err(invalid(format!(
                "a query has at most {MAX_VECTORS} vectors: split it"
            )));
        }
        self.distances
            .push(self.reader.distance(at, &self.schema.attributes[at])?);
        Ok(self.distances.len() - 1)
    }

    fn vector_range(&mut self, at: usize) -> Result<Node> {
        if keyword(&self.reader.argument()?) != "VECTOR_RANGE" {
            return Err(self.wrong_syntax(at));
        }
        let radius = self.reader.radius()?;
        let distance = self.add_distance(at)?;
        self.reader.expect("]")?;
        Ok(Node::Near { distance, radius })
    }

    /// Reads what follows `=>[`.
    fn nearest(&mut self) -> Result<Nearest> {
        if keyword(&self.reader.argument()?) != "KNN" {
            return Err(self.reader.error("KNN"));
        }
        let count = self.reader.number()?;
        self.reader.expect("@")?;
        let at = self.attribute()?;
        let distance = self.add_distance(at)?;
        let name = self.reader.nearest_options()?;
        let name = self.reader.clause_settings()?.distance_name.or(name);
        let default_name = || [b"__", &self.schema.attributes[at].name[..], b"_score"].concat();
        self.distances[distance].name = Some(name.unwrap_or_else(default_name));
        Ok(Nearest { count, distance })
    }
}
