//! The values that a hash or a JSON document has for the attributes of an index.

use std::borrow::Cow;

use firn_json::{Kind, Meter, Value};

use crate::error::shown;
use crate::geo::Point;
use crate::schema::{Attribute, AttributeKind, Schema};
use crate::text::words;
use crate::vector::VectorType;
use crate::words::number;

/// A field of a hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// Its name.
    pub name: Vec<u8>,
    /// Its value.
    pub value: Vec<u8>,
    /// Whether it has an expiry.
    pub expires: bool,
}

/// What a key holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// The fields of a hash that were asked for.
    Hash(Vec<Field>),
    /// Valid, compact JSON, or an [excerpt](firn_json::Excerpt) of it.
    Json(Vec<u8>),
}

impl Content {
    /// The size in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Hash(fields) => fields.iter().map(|it| it.name.len() + it.value.len()).sum(),
            Self::Json(text) => text.len(),
        }
    }
}

/// A value of an attribute.
#[derive(Debug)]
pub(crate) enum Item<'a> {
    Text(Cow<'a, [u8]>),
    Number(f64),
    Point(Point),
    Vector(Vec<f64>),
}

/// The values of an attribute. It is missing if there are none.
#[derive(Debug, Default)]
pub(crate) struct Values<'a> {
    pub(crate) items: Vec<Item<'a>>,
}

impl Values<'_> {
    pub(crate) fn texts(&self) -> impl Iterator<Item = &[u8]> {
        self.items.iter().filter_map(|item| match item {
            Item::Text(text) => Some(&**text),
            _ => None,
        })
    }
}

/// A word of a text attribute.
pub(crate) struct Token<'a> {
    pub(crate) word: Cow<'a, [u8]>,
    pub(crate) attribute: usize,
    /// Whether the word directly follows the previous token in the same value, so that both can be part of a phrase.
    pub(crate) continues: bool,
}

/// The content of a key, read as the attributes of a schema.
#[derive(Debug)]
pub struct Document<'a> {
    pub(crate) schema: &'a Schema,
    pub(crate) content: &'a Content,
    /// The values of each attribute, in the order of the schema.
    pub(crate) values: Vec<Values<'a>>,
    /// The first attribute that has a value of the wrong type.
    invalid: Option<&'a Attribute>,
}

fn item_of_field<'a>(attribute: &Attribute, value: &'a [u8]) -> Option<Item<'a>> {
    match attribute.kind {
        AttributeKind::Text { .. } | AttributeKind::Tag { .. } => Some(Item::Text(value.into())),
        AttributeKind::Numeric => number(value.trim_ascii()).map(Item::Number),
        AttributeKind::Geo => Point::parse(value).map(Item::Point),
        AttributeKind::Vector(kind) => kind.decode(value).map(Item::Vector),
    }
}

fn vector_of(kind: VectorType, array: Value<'_>) -> Option<Vec<f64>> {
    let numbers = array
        .children()
        .map(|element| Some(element.as_number()?.to_f64()));
    let numbers = numbers.take(kind.dimensions + 1).collect::<Option<_>>()?;
    kind.round(numbers).filter(|_| array.kind() == Kind::Array)
}

fn item_of_json<'a>(attribute: &Attribute, value: Value<'a>) -> Option<Item<'a>> {
    match attribute.kind {
        AttributeKind::Tag { .. } if value.kind() == Kind::Boolean => {
            Some(Item::Text(value.text().into()))
        }
        AttributeKind::Text { .. } | AttributeKind::Tag { .. } => value.as_string().map(Item::Text),
        AttributeKind::Numeric => Some(Item::Number(value.as_number()?.to_f64())),
        AttributeKind::Geo => Point::parse(&value.as_string()?).map(Item::Point),
        AttributeKind::Vector(kind) => vector_of(kind, value).map(Item::Vector),
    }
}

/// Whether `value` is a JSON array whose elements are separate values of the attribute. An array of numbers for a
/// vector attribute is a single value.
fn is_list(attribute: &Attribute, value: Value<'_>) -> bool {
    let is_number = |first: Value<'_>| first.kind() == Kind::Number;
    let is_vector = matches!(attribute.kind, AttributeKind::Vector(_));
    value.kind() == Kind::Array && !(is_vector && value.children().next().is_some_and(is_number))
}

fn items_of_json<'a>(attribute: &Attribute, values: Vec<Value<'a>>) -> Option<Vec<Item<'a>>> {
    let mut items = Vec::new();
    let mut add = |value: Value<'a>| {
        if value.kind() != Kind::Null {
            items.push(item_of_json(attribute, value)?);
        }
        Some(())
    };
    for value in values {
        if is_list(attribute, value) {
            value.children().try_for_each(&mut add)?;
        } else {
            add(value)?;
        }
    }
    Some(items)
}

impl<'a> Document<'a> {
    /// Reads the attributes of `schema`. Fails if the meter stops one of their paths.
    pub fn new(
        schema: &'a Schema,
        content: &'a Content,
        meter: &mut dyn Meter,
    ) -> firn_json::Result<Self> {
        let mut invalid = None;
        let mut values = Vec::with_capacity(schema.attributes.len());
        for (at, attribute) in schema.attributes.iter().enumerate() {
            let items = match content {
                Content::Json(json) => match schema.paths.get(at) {
                    Some(path) => items_of_json(attribute, path.select(Value::root(json), meter)?),
                    None => None,
                },
                Content::Hash(fields) => {
                    match fields.iter().find(|it| it.name == attribute.identifier) {
                        Some(field) => {
                            item_of_field(attribute, &field.value).map(|item| vec![item])
                        }
                        None => Some(Vec::new()),
                    }
                }
            };
            if items.is_none() {
                invalid.get_or_insert(attribute);
            }
            let items = items.unwrap_or_default();
            values.push(Values { items });
        }
        Ok(Self {
            schema,
            content,
            values,
            invalid,
        })
    }

    /// Whether every value has the type of its attribute. As in Redis, an invalid document matches no query.
    pub fn is_valid(&self) -> bool {
        self.invalid.is_none()
    }

    /// Why the document is invalid, as text for `FT.INFO`. `None` if it is valid.
    pub(crate) fn failure(&self) -> Option<String> {
        let attribute = self.invalid?;
        let expected = match attribute.kind {
            AttributeKind::Text { .. } => "a string".to_owned(),
            AttributeKind::Tag { .. } => "a string or a boolean".to_owned(),
            AttributeKind::Numeric => "a number".to_owned(),
            AttributeKind::Geo => "a longitude and a latitude".to_owned(),
            AttributeKind::Vector(kind) => format!(
                "{} finite numbers ({} bytes in a hash)",
                kind.dimensions,
                kind.bytes()
            ),
        };
        let name = shown(&attribute.name);
        Some(format!(
            "the {} field '{name}' needs {expected}",
            attribute.kind.name()
        ))
    }

    /// The values whose words are searched, each with its attribute.
    pub(crate) fn texts(&self) -> impl Iterator<Item = (usize, &[u8])> {
        let attributes =
            (0..self.values.len()).filter(|at| self.schema.attributes[*at].has_words());
        attributes.flat_map(|at| self.values[at].texts().map(move |text| (at, text)))
    }

    /// The words of all text attributes, without the stop words.
    pub(crate) fn tokens(&self) -> impl Iterator<Item = Token<'_>> {
        let schema = self.schema;
        self.texts().flat_map(move |(attribute, text)| {
            let words = words(text).filter(move |word| !schema.is_stop_word(word));
            words.enumerate().map(move |(nth, word)| Token {
                word,
                attribute,
                continues: nth > 0,
            })
        })
    }
}
