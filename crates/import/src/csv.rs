//! Imports CSV with a header row, as exported by spreadsheets and databases.
//!
//! If the only columns are `key` and `value`, they are stored as such. Otherwise the key is the column given with
//! `--key` (default: `key`), and the value is the row as a JSON object. The separator is whichever of comma, semicolon
//! and tab occurs most often in the first line.
//!
//! For documents the input is read twice, because the last row can change the type of a column.

use std::io::BufRead;

use csv_core::{ReadRecordResult, Reader, ReaderBuilder};
use firn_api::text::push_json_string;

use crate::entry::{Entry, OnEntry};
use crate::error::{Failure, Result};
use crate::input::{self, Input, MAX_PLAIN_LINE_BYTES, Rewindable, next_line};
use crate::messages::note;
use crate::value_type::Contents;

/// Supported column separators.
const SEPARATORS: [u8; 3] = *b",;\t";

const MAX_COLUMNS: usize = 1 << 20;

const NOT_UTF8: &str = "invalid UTF-8: save the file as UTF-8";

/// Returns the most frequent unquoted separator in the first line, if there is one.
pub(crate) fn separator(head: &[u8]) -> Option<u8> {
    let line = head.split(|&byte| byte == b'\n').next().unwrap_or(head);
    let mut quoted = false;
    let mut counts = [0_usize; SEPARATORS.len()];
    for &byte in line {
        quoted ^= byte == b'"';
        if let (false, Some(at)) = (quoted, SEPARATORS.iter().position(|&s| s == byte)) {
            counts[at] += 1;
        }
    }
    let max_count = counts
        .into_iter()
        .max()
        .filter(|&max_count| max_count > 0)?;
    let at = counts.into_iter().position(|count| count == max_count)?;
    Some(SEPARATORS[at])
}

/// The column names, and the positions of the key and the value.
struct Columns {
    names: Vec<String>,
    key: usize,
    /// Set only if the columns are exactly `key` and `value`.
    value: Option<usize>,
    /// Whether the header has spaces after its separators.
    has_padding: bool,
}

/// The column with exactly this name, or else the only one that has it in another case.
fn position(names: &[String], wanted: &str) -> std::result::Result<Option<usize>, String> {
    if let Some(at) = names.iter().position(|name| name == wanted) {
        return Ok(Some(at));
    }
    let mut similar = (0..names.len()).filter(|at| names[*at].eq_ignore_ascii_case(wanted));
    match (similar.next(), similar.next()) {
        (Some(one), Some(other)) => Err(format!(
            "line 1: {wanted:?} can mean the column {:?} or {:?}: pass --key with the exact name",
            names[one], names[other]
        )),
        (only, _) => Ok(only),
    }
}

impl Columns {
    fn of(names: &Row, wanted: Option<&str>) -> std::result::Result<Self, String> {
        let names = names.cells().map(std::str::from_utf8);
        let names = names.collect::<std::result::Result<Vec<_>, _>>();
        let names = names.map_err(|_| format!("line 1: {NOT_UTF8}"))?;
        let has_padding = names
            .iter()
            .skip(1)
            .any(|name| name.starts_with(' ') && name.len() > 1);
        let mut names: Vec<_> = names
            .into_iter()
            .map(|name| name.trim().to_owned())
            .collect();
        // Some spreadsheets write trailing separators.
        while names.pop_if(|name| name.is_empty()).is_some() {}
        let at = |wanted: &str| position(&names, wanted);
        let shown = names.join(", ");
        for (number, name) in names.iter().enumerate() {
            if names[..number].contains(name) {
                return Err(format!("line 1: duplicate column {name:?} in {shown}"));
            }
        }
        let key = match wanted {
            Some(name) => at(name)?.ok_or_else(|| format!("there is no column {name:?} among {shown}: the header must be the first line"))?,
            None => at("key")?.ok_or_else(|| {
                format!(
                    "line 1 must be a header with a key column, but has {shown}: if this is the header, select the \
                     key column, as in --key {}; otherwise add a header line, or remove the lines above it",
                    names.first().map_or("id", String::as_str)
                )
            })?,
        };
        let is_pair = names.len() == 2 && names[key].eq_ignore_ascii_case("key");
        let value = if is_pair { at("value")? } else { None };
        Ok(Self {
            names,
            key,
            value,
            has_padding,
        })
    }

    fn print_notes(&self, has_chosen_key: bool) {
        if self.has_padding {
            note(format_args!(
                "the header has spaces after its separators: in other rows, such spaces are stored"
            ));
        }
        if !has_chosen_key && self.value.is_none() {
            let shown = self.names.join(", ");
            note(format_args!(
                "the columns are {shown}, not just key and value: each row is stored as a JSON object"
            ));
        }
    }

    /// The cells of a row that can be stored.
    fn cells<'r>(&self, row: &'r Row) -> std::result::Result<Vec<&'r str>, String> {
        if !row.has_valid_quotes {
            return Err(BAD_QUOTE.into());
        }
        let mut extra_cells = row.cells().skip(self.names.len());
        let advice = if row.len < self.names.len() {
            "quote cells that contain line breaks, and keep the separators of empty cells"
        } else if extra_cells.any(|cell| !cell.is_empty()) {
            "remove any lines above the header"
        } else {
            ""
        };
        if !advice.is_empty() {
            let (columns, cells) = (self.names.len(), row.len);
            return Err(format!(
                "{cells} cells, but the header has {columns} columns: {advice}"
            ));
        }
        let mut cells = Vec::with_capacity(row.len);
        for cell in row.cells() {
            let text = std::str::from_utf8(cell);
            cells.push(text.map_err(|_| NOT_UTF8)?);
        }
        if self.value.is_none() && cells[self.key].is_empty() {
            let name = &self.names[self.key];
            return Err(format!("the key column {name:?} is empty"));
        }
        Ok(cells)
    }

    /// Converts a row to an entry. `contents` gives the type of each column; if it is empty, all cells become strings.
    fn entry(&self, row: &Row, contents: &[Contents]) -> std::result::Result<Entry, String> {
        let cells = self.cells(row)?;
        let read = row.cells().map(|cell| cell.len() as u64 + 1).sum();
        let key = cells[self.key].as_bytes().to_vec();
        if let Some(value) = self.value {
            return Ok(Entry::of(key, cells[value].into(), read));
        }
        let mut object = Vec::new();
        for (column, (name, cell)) in self.names.iter().zip(cells).enumerate() {
            object.push(if object.is_empty() { b'{' } else { b',' });
            push_json_string(&mut object, name);
            object.push(b':');
            match contents.get(column) {
                Some(contents) => contents.push(&mut object, cell)?,
                None => push_json_string(&mut object, cell),
            }
        }
        object.push(b'}');
        Ok(Entry::of(key, object, read))
    }
}

/// Checks the quotes of a row as RFC 4180 requires. The CSV parser accepts anything, so an unclosed quote would
/// swallow the following rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Quoting {
    CellStart,
    Unquoted,
    Quoted,
    /// After a quote inside a quoted cell: it ends the cell, or is the first of two.
    AfterQuote,
    /// Text follows a closing quote.
    Invalid,
}

impl Quoting {
    fn after(self, byte: u8, separator: u8) -> Self {
        match self {
            Self::Invalid => self,
            Self::Quoted if byte == b'"' => Self::AfterQuote,
            Self::Quoted => self,
            _ if byte == separator || byte == b'\r' || byte == b'\n' => Self::CellStart,
            Self::CellStart | Self::AfterQuote if byte == b'"' => Self::Quoted,
            Self::AfterQuote => Self::Invalid,
            Self::CellStart | Self::Unquoted => Self::Unquoted,
        }
    }
}

const BAD_QUOTE: &str = "a quote that opens a cell does not close it: put the cell in quotes and double the quotes \
                         in it, or pass --format lines for tab-separated text without quoting";

/// A row's concatenated cells and their end offsets.
struct Row {
    bytes: Vec<u8>,
    ends: Vec<usize>,
    len: usize,
    separator: u8,
    has_valid_quotes: bool,
}

impl Row {
    fn cells(&self) -> impl Iterator<Item = &[u8]> {
        let starts = std::iter::once(0).chain(self.ends.iter().copied());
        let ends = self.ends[..self.len].iter().copied();
        starts.zip(ends).map(|(start, end)| &self.bytes[start..end])
    }

    /// Reads the next row; `false` at the end.
    fn read(&mut self, input: &mut Input, reader: &mut Reader) -> Result<bool> {
        let (mut filled, mut quoting, line) = (0, Quoting::CellStart, reader.line());
        let row_error = |detail: &str| Err(Failure::usage(format!("line {line}: {detail}")));
        self.len = 0;
        loop {
            let bytes = input.fill_buf()?;
            let (free_bytes, free_field_ends) =
                (&mut self.bytes[filled..], &mut self.ends[self.len..]);
            let (result, bytes_read, bytes_written, fields_read) =
                reader.read_record(bytes, free_bytes, free_field_ends);
            let check = |state: Quoting, byte: &u8| state.after(*byte, self.separator);
            quoting = bytes[..bytes_read].iter().fold(quoting, check);
            input.consume(bytes_read);
            filled += bytes_written;
            self.len += fields_read;
            match result {
                ReadRecordResult::InputEmpty => {}
                ReadRecordResult::OutputFull if filled >= MAX_PLAIN_LINE_BYTES => {
                    return row_error(
                        "the row exceeds the maximum entry size: check for an unclosed quote",
                    );
                }
                ReadRecordResult::OutputEndsFull if self.len >= MAX_COLUMNS => {
                    return row_error(&format!("the row has more than {MAX_COLUMNS} cells"));
                }
                ReadRecordResult::OutputFull => {
                    self.bytes
                        .resize(MAX_PLAIN_LINE_BYTES.min(2 * self.bytes.len()), 0);
                }
                ReadRecordResult::OutputEndsFull => self.ends.resize(2 * self.ends.len(), 0),
                ReadRecordResult::Record => {
                    self.has_valid_quotes = !matches!(quoting, Quoting::Quoted | Quoting::Invalid);
                    // A badly quoted row that spans several lines cannot be skipped: some of those lines may be rows of
                    // their own.
                    let has_lines = || {
                        self.bytes[..filled]
                            .iter()
                            .any(|byte| b"\r\n".contains(byte))
                    };
                    return if self.has_valid_quotes || !has_lines() {
                        Ok(true)
                    } else {
                        row_error(BAD_QUOTE)
                    };
                }
                ReadRecordResult::End => return Ok(false),
            }
        }
    }
}

/// An input whose header has been read.
struct Table {
    input: Input,
    reader: Reader,
    columns: Columns,
    row: Row,
}

impl Table {
    /// Returns `None` if the input is empty.
    fn open(input: Input, key: Option<&str>) -> Result<Option<Self>> {
        let (head, mut input) = input::peek_head(input)?;
        // Excel's `sep=` line declares the separator.
        let declared = head.strip_prefix(b"sep=").and_then(<[u8]>::first).copied();
        let separator = declared.or_else(|| separator(&head)).unwrap_or(b',');
        if declared.is_some() {
            next_line(&mut input, &mut Vec::new(), &mut 0, 4096)?;
        }
        let mut reader = ReaderBuilder::new().delimiter(separator).build();
        reader.set_line(if declared.is_some() { 2 } else { 1 });
        let mut row = Row {
            bytes: vec![0; 4096],
            ends: vec![0; 64],
            len: 0,
            separator,
            has_valid_quotes: true,
        };
        if !row.read(&mut input, &mut reader)? {
            return Ok(None);
        }
        let columns = Columns::of(&row, key).map_err(Failure::usage)?;
        Ok(Some(Self {
            input,
            reader,
            columns,
            row,
        }))
    }

    /// Reads the next row, and returns its line. Skips the blank rows that spreadsheets export.
    fn next_row(&mut self) -> Result<Option<u64>> {
        loop {
            let line = self.reader.line();
            if !self.row.read(&mut self.input, &mut self.reader)? {
                return Ok(None);
            }
            if self.row.cells().any(|cell| !cell.trim_ascii().is_empty()) {
                return Ok(Some(line));
            }
        }
    }

    /// Reads all rows to infer the type of each column. Bad rows are ignored, because they will not be stored.
    fn survey(mut self) -> Result<Vec<Contents>> {
        if self.columns.value.is_some() {
            return Ok(Vec::new());
        }
        let mut all = vec![Contents::default(); self.columns.names.len()];
        all[self.columns.key].is_key = true;
        while let Some(line) = self.next_row()? {
            let cells = self.columns.cells(&self.row).unwrap_or_default();
            for (contents, cell) in all.iter_mut().zip(cells) {
                contents.add(cell, line);
            }
        }
        for (name, contents) in self.columns.names.iter().zip(&all) {
            contents.report(name, self.row.separator);
        }
        Ok(all)
    }
}

/// Passes each row to `on_entry`. `contents` gives the type of each column; if it is empty, all cells are strings.
pub(crate) fn read(
    input: Input,
    key: Option<&str>,
    contents: &[Contents],
    on_entry: &mut OnEntry<'_>,
) -> Result<()> {
    let Some(mut table) = Table::open(input, key)? else {
        return Ok(());
    };
    table.columns.print_notes(key.is_some());
    while let Some(line) = table.next_row()? {
        let entry = table.columns.entry(&table.row, contents);
        on_entry(entry.map_err(|detail| Failure::usage(format!("line {line}: {detail}"))))?;
    }
    Ok(())
}

/// Reads rows as documents, in which each column has one type.
pub(crate) fn read_documents(
    data: &Rewindable,
    key: Option<&str>,
    on_entry: &mut OnEntry<'_>,
) -> Result<()> {
    let open = || input::text(data.open()?);
    let Some(table) = Table::open(open()?, key)? else {
        return Ok(());
    };
    let contents = table.survey()?;
    read(open()?, key, &contents, on_entry)
}
