//! Output: data on stdout, messages on stderr, and the formats for entries and tables.

use std::fmt;
use std::io::{self, BufWriter, IsTerminal, StdoutLock, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use firn_api::text::Enc;
use serde_json::Value;

use crate::exit::Result;

use crate::store::ScanEntry;

static QUIET: AtomicBool = AtomicBool::new(false);

/// Silences [`note`]. Errors are still printed.
pub(crate) fn set_quiet(quiet: bool) {
    QUIET.store(quiet, Ordering::Relaxed);
}

/// Whether `--quiet` was given.
pub(crate) fn quiet() -> bool {
    QUIET.load(Ordering::Relaxed)
}

/// Prints an informational message to stderr, unless `--quiet` was given.
pub(crate) fn note(message: fmt::Arguments<'_>) {
    if !quiet() {
        warn(message);
    }
}

/// Escapes control characters, so that a file name cannot move the cursor or change the terminal's colours.
fn escape_controls(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() && !matches!(c, '\n' | '\t') {
            out.extend(c.escape_default())
        } else {
            out.push(c)
        }
    }
    out
}

/// Prints a message to stderr, even with `--quiet`. Write errors are ignored. In a running server the message goes
/// through the logger, so that a blocked stderr does not block the caller.
pub(crate) fn warn(message: fmt::Arguments<'_>) {
    let line = escape_controls(&format!("{message}\n"));
    if !firn_server::telemetry::logging::print_stderr(&line) {
        let _ = io::stderr().lock().write_all(line.as_bytes());
    }
}

/// Buffered stdout.
pub(crate) fn stdout() -> BufWriter<StdoutLock<'static>> {
    BufWriter::with_capacity(64 << 10, io::stdout().lock())
}

/// Whether stdout is a terminal.
pub(crate) fn stdout_is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// Output formats for entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// Raw bytes, with nothing added
    Raw,
    /// One entry per line: key, tab, value, with unprintable bytes escaped
    Text,
    /// Aligned columns
    Table,
    /// One JSON document
    Json,
    /// One JSON object per line, followed by a trailer that marks the end
    Ndjson,
}

/// Output formats for reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ReportFormat {
    /// Human-readable text
    Table,
    /// One JSON document
    Json,
}

/// Appends an entry as a JSON object: bytes as text where they are UTF-8, else base64 under
/// `..._b64`.
pub(crate) fn push_json(
    out: &mut Vec<u8>,
    key: &[u8],
    value: Option<&[u8]>,
    version: u64,
    expires_at_ms: Option<u64>,
) {
    // reason: only the encoding `Utf8` can fail.
    let _ = firn_api::http::push_entry(out, key, value, version, expires_at_ms, Enc::Auto);
}

/// Appends an entry of a scan.
pub(crate) fn push_scan_entry(out: &mut Vec<u8>, entry: ScanEntry<'_>, with_value: bool) {
    let value = with_value.then_some(entry.value);
    let (version, expires) = (entry.version, entry.expires_at_ms);
    // reason: only the encoding `Utf8` can fail.
    let _ = firn_api::http::push_typed_entry(
        out,
        entry.key,
        value,
        entry.kind,
        version,
        expires,
        Enc::Auto,
    );
}

/// Prints a JSON document, indented, with a newline.
pub(crate) fn print_json(value: &Value) -> Result<()> {
    let mut out = stdout();
    writeln!(out, "{value:#}")?;
    out.flush()?;
    Ok(())
}

/// Number of leading rows that determine the column widths of a long table.
const LAYOUT_ROWS: usize = 1_000;

/// Columns padded to the widest cell; columns of numbers are aligned to the right.
#[derive(Debug, Default)]
pub(crate) struct Table {
    head: Vec<String>,
    rows: Vec<Vec<String>>,
    /// Each column's width, and whether it is numeric. Empty until the header is printed.
    layout: Vec<(usize, bool)>,
}

impl Table {
    pub(crate) fn new(head: &[&str]) -> Self {
        Self {
            head: head.iter().map(|&s| s.to_owned()).collect(),
            rows: Vec::new(),
            layout: Vec::new(),
        }
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().collect());
    }

    /// Adds a row, and prints the buffered rows once there are [`LAYOUT_ROWS`] of them.
    pub(crate) fn row_to(
        &mut self,
        out: &mut dyn Write,
        cells: impl IntoIterator<Item = String>,
    ) -> io::Result<()> {
        self.row(cells);
        match self.rows.len() {
            LAYOUT_ROWS.. => self.print(out),
            _ => Ok(()),
        }
    }

    fn layout(&self) -> Vec<(usize, bool)> {
        let columns = self.head.len();
        let cells = |column: usize| self.rows.iter().filter_map(move |row| row.get(column));
        let width = |column: usize| {
            let head = self.head[column].chars().count();
            cells(column)
                .map(|cell| cell.chars().count())
                .max()
                .unwrap_or(0)
                .max(head)
        };
        let is_number = |column: usize| {
            cells(column).next().is_some()
                && cells(column).all(|cell| {
                    cell == "-" || cell.starts_with(|c: char| c.is_ascii_digit() || c == '<')
                })
        };
        (0..columns).map(|c| (width(c), is_number(c))).collect()
    }

    /// Prints the buffered rows, preceded by the header on the first call.
    pub(crate) fn print(&mut self, out: &mut dyn Write) -> io::Result<()> {
        let is_first = self.layout.is_empty();
        if is_first {
            self.layout = self.layout();
        }
        let mut rows = std::mem::take(&mut self.rows);
        if is_first {
            rows.insert(0, self.head.clone());
        }
        for row in &rows {
            let mut line = String::new();
            for (cell, &(width, right)) in row.iter().zip(&self.layout) {
                if !line.is_empty() {
                    line.push_str("  ");
                }
                let pad = width.saturating_sub(cell.chars().count());
                let blanks = " ".repeat(pad);
                if right {
                    line.push_str(&blanks);
                    line.push_str(cell);
                } else {
                    line.push_str(cell);
                    line.push_str(&blanks);
                }
            }
            writeln!(out, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_align() {
        let mut table = Table::new(&["name", "bytes"]);
        table.row(["a".into(), "5".into()]);
        table.row(["long".into(), "1234567".into()]);
        let mut out = Vec::new();
        table.print(&mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        assert_eq!(text, "name    bytes\na           5\nlong  1234567\n");
    }

    #[test]
    fn long_tables_are_printed_as_they_grow() {
        let mut table = Table::new(&["name", "bytes"]);
        let mut out = Vec::new();
        for number in 0..3 * LAYOUT_ROWS + 1 {
            let name = format!("n{number:06}");
            table.row_to(&mut out, [name, "5".into()]).unwrap();
            assert!(table.rows.len() < LAYOUT_ROWS);
        }
        table.print(&mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        assert!(text.starts_with("name     bytes\nn000000      5\n"));
        assert!(text.ends_with("\nn002999      5\nn003000      5\n"));
        assert_eq!(text.lines().count(), 3 * LAYOUT_ROWS + 2);
    }
}
