//! `firn import --type`: stores values as JSON documents instead of strings.

use clap::ValueEnum;
use firn_api::text::push_json_string;
use firn_json::{Text, Unlimited};
use firn_rdb::Object;
use firn_redis::import::batch;

use crate::entry::{Entry, Kind};
use crate::error::{Failure, Result};
use crate::messages::warn;
use crate::text::{count, show_key};

/// What the imported values are stored as.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum ValueType {
    /// Strings, unless the input names another type
    #[default]
    String,
    /// JSON documents, which indexes can search. In CSV, a column of JSON numbers gets numbers. An empty cell becomes
    /// null, and so does a missing number such as NA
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

/// How programs and people write a missing number. Case does not matter.
///
/// Words such as `none` and `unknown` are left out. Among the numbers of a column, they may be categories of their own.
#[rustfmt::skip]
const MISSING: &[&str] = &[
    // R, pandas, SAS and Stata
    "NA", "<NA>", "NaN", "-NaN", ".",
    // Databases and programming languages
    "NULL", "(null)", "<null>", "[null]", "\\N", "<nil>", "undefined",
    // The failed formulas of spreadsheets
    "#N/A", "#NA", "#NV", "#DIV/0!", "#NAME?", "#NULL!", "#NUM!", "#REF!", "#VALUE!", "#ERROR!",
    // People
    "n/a", "n.a.", "n.a", "n/d", "n.d.", "?", "..", "...", "-", "--", "---", "\u{2013}", "\u{2014}",
];

/// What a cell of a table looks like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cell {
    Blank,
    Number,
    /// One of [`MISSING`]. Among text it may be meant literally: `NA` is also the country code of Namibia.
    Missing,
    /// Text that people may mean as a number, such as `1,5` or `$3`.
    NumberAsText,
    Text,
}

impl Cell {
    fn of(cell: &str) -> Self {
        let cell = cell.trim();
        if cell.is_empty() {
            return Self::Blank;
        }
        let is_digit = |c: char| c.is_ascii_digit();
        let unsigned = cell.trim_prefix('-');
        if unsigned.starts_with(is_digit)
            && unsigned.ends_with(is_digit)
            && Text::parse(cell.as_bytes(), &mut Unlimited).is_ok()
        {
            return Self::Number;
        }
        if MISSING.iter().any(|word| word.eq_ignore_ascii_case(cell)) {
            return Self::Missing;
        }
        let without_symbols = cell.trim_matches(|c: char| !c.is_alphanumeric());
        let is_in_number = |c: char| is_digit(c) || c.is_whitespace() || ".,'\u{2019}".contains(c);
        if !without_symbols.is_empty() && without_symbols.chars().all(is_in_number) {
            return Self::NumberAsText;
        }
        Self::Text
    }
}

/// What the cells of a CSV column hold. All cells of a column get the same JSON type, because a search index skips a
/// document whose field has the wrong type.
#[derive(Clone, Default)]
pub(crate) struct Contents {
    /// Whether this is the key column. There, a word such as `NA` is text, never a missing number.
    pub(crate) is_key: bool,
    has_numbers: bool,
    /// The first cell that looks like a number but is text, and the first other text, each with its line.
    number_as_text: Option<String>,
    text: Option<String>,
    /// The first number whose point may separate thousands.
    ambiguous: Option<String>,
    /// The first cell that may stand for a missing number, and how many there are.
    missing: Option<String>,
    missing_cells: u64,
}

impl Contents {
    pub(crate) fn add(&mut self, cell: &str, line: u64) {
        let kind = match Cell::of(cell) {
            Cell::Missing if self.is_key => Cell::Text,
            kind => kind,
        };
        self.has_numbers |= kind == Cell::Number;
        self.missing_cells += u64::from(kind == Cell::Missing);
        let example = match kind {
            Cell::Number if may_have_thousands_point(cell.trim()) => &mut self.ambiguous,
            Cell::Blank | Cell::Number => return,
            Cell::Missing => &mut self.missing,
            Cell::NumberAsText => &mut self.number_as_text,
            Cell::Text => &mut self.text,
        };
        example.get_or_insert_with(|| format!("line {line}: \"{}\"", show_key(cell.as_bytes())));
    }

    fn is_numeric(&self) -> bool {
        self.has_numbers && self.number_as_text.is_none() && self.text.is_none()
    }

    /// Appends a cell as JSON. REQUIRES: all cells of the column have been added.
    pub(crate) fn push(&self, out: &mut Vec<u8>, cell: &str) -> std::result::Result<(), String> {
        if !self.is_numeric() && !cell.is_empty() {
            push_json_string(out, cell);
            return Ok(());
        }
        match Cell::of(cell) {
            // An index takes `null` for a missing value, but leaves out a document with `""` in place of a number.
            Cell::Blank | Cell::Missing => out.extend_from_slice(b"null"),
            Cell::Number => out.extend_from_slice(cell.trim().as_bytes()),
            Cell::NumberAsText | Cell::Text => {
                return Err("the file has changed while it was read: import it again".into());
            }
        }
        Ok(())
    }

    pub(crate) fn report(&self, column: &str, separator: u8) {
        // Spreadsheets write semicolons where the comma is the decimal mark.
        if separator == b';'
            && self.is_numeric()
            && let Some(example) = &self.ambiguous
        {
            warn(format_args!(
                "{example} in the column {column:?} is read with a decimal point: if the point separates thousands, \
                 remove it and import the file again"
            ));
        }
        if self.is_numeric() {
            if let Some(example) = &self.missing {
                warn(format_args!(
                    "{example} in the column {column:?} is read as a missing number, and stored as null (such cells \
                     in this column: {}): index the column as NUMERIC",
                    count(self.missing_cells)
                ));
            }
        } else if let Some(example) = self.surprising_text() {
            warn(format_args!(
                "{example} in the column {column:?} is no JSON number, so the whole column is stored as text, and an \
                 index with this column as NUMERIC leaves out these documents: for numbers, write them like -1234.5, \
                 and leave missing ones empty"
            ));
        }
    }

    /// The cell that has made this a column of text, if numbers may have been meant.
    fn surprising_text(&self) -> Option<&String> {
        if self.number_as_text.is_some() {
            return self.number_as_text.as_ref();
        }
        if self.has_numbers {
            return self.text.as_ref();
        }
        if self.text.is_none() {
            // A column with only `NA` is ambiguous: it could be missing numbers, or mean North America.
            return self.missing.as_ref();
        }
        None
    }
}

/// Whether a number has the form of `12.000`.
fn may_have_thousands_point(number: &str) -> bool {
    let unsigned = number.trim_start_matches('-');
    unsigned
        .split_once('.')
        .is_some_and(|(whole, fraction)| whole != "0" && whole.len() <= 3 && fraction.len() == 3)
}
