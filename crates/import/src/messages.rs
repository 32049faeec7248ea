//! Notes and warnings about the input. The program decides how to print them.

use std::fmt::Arguments;
use std::sync::OnceLock;

/// The functions that print messages.
#[derive(Clone, Copy, Debug)]
pub struct Printer {
    /// Prints an informational message.
    pub note: fn(Arguments<'_>),
    /// Prints a warning that data was left out.
    pub warn: fn(Arguments<'_>),
}

static PRINTER: OnceLock<Printer> = OnceLock::new();

/// Sets the printer of this process. Messages are dropped until the first call, and later calls have no effect.
pub fn set_printer(printer: Printer) {
    PRINTER.get_or_init(|| printer);
}

pub(crate) fn note(message: Arguments<'_>) {
    if let Some(printer) = PRINTER.get() {
        (printer.note)(message);
    }
}

pub(crate) fn warn(message: Arguments<'_>) {
    if let Some(printer) = PRINTER.get() {
        (printer.warn)(message);
    }
}
