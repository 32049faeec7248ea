//! `firn import --type`: stores values as JSON documents instead of strings.

use clap::ValueEnum;
use firn_api::text::push_json_string;
use firn_json::{Text, Unlimited};
use firn_rdb::Object;
use firn_redis::import::batch;

use crate::entry::{Entry, Kind};
use crate::error::{Failure, Result};
use crate::text::show_key;

/// What the imported values are stored as.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum ValueType {
    /// Strings, unless the input names another type
    #[default]
    String,
    /// JSON documents, which indexes can search. In CSV, a cell that is a JSON number becomes a number, and an empty
    /// cell becomes null
    Json,
}

impl ValueType {
    /// Converts a string to this type, and leaves other entries as they are.
    ///
    /// # Errors
    /// The value is not valid JSON.
    pub fn convert(self, entry: &mut Entry) -> Result<()> {
        if self == Self::String || entry.kind != Kind::String || entry.deleted {
            return Ok(());
        }
        let text = Text::parse(&entry.value, &mut Unlimited).map_err(|error| {
            let key = show_key(&entry.key);
            Failure::usage(format!(
                "key {key}: the value is not a JSON document: {error}"
            ))
            .advise(
                "omit --type json to store strings, or pass --skip-bad to leave such entries out",
            )
        })?;
        entry.value = batch::encode(&Object::Json(text.as_bytes().to_vec()));
        entry.kind = Kind::Part {
            is_first: true,
            is_last: true,
        };
        Ok(())
    }
}

/// What a cell of a table becomes in a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cell {
    /// An index takes `null` for a missing value, but leaves out a document that has `""` in place of a number.
    Null,
    Number,
    /// Text that people may mean as a number, such as `1,5` or `$3`.
    NumberAsText,
    Text,
}

impl Cell {
    pub(crate) fn of(cell: &str) -> Self {
        if cell.is_empty() {
            return Self::Null;
        }
        let is_digit = |c: char| c.is_ascii_digit();
        let unsigned = cell.strip_prefix('-').unwrap_or(cell);
        if unsigned.starts_with(is_digit)
            && unsigned.ends_with(is_digit)
            && Text::parse(cell.as_bytes(), &mut Unlimited).is_ok()
        {
            return Self::Number;
        }
        let without_symbols = cell.trim_matches(|c: char| !c.is_alphanumeric());
        let is_in_number = |c: char| is_digit(c) || c.is_whitespace() || ".,'\u{2019}".contains(c);
        if !without_symbols.is_empty() && without_symbols.chars().all(is_in_number) {
            return Self::NumberAsText;
        }
        Self::Text
    }

    /// Appends `cell` as JSON.
    pub(crate) fn push(self, out: &mut Vec<u8>, cell: &str) {
        match self {
            Self::Null => out.extend_from_slice(b"null"),
            Self::Number => out.extend_from_slice(cell.as_bytes()),
            Self::NumberAsText | Self::Text => push_json_string(out, cell),
        }
    }
}
