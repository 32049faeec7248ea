//! A progress bar, shown only if stderr is a terminal.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::{host, output, text};

/// Counts the entries and bytes of a task, and displays them with their rates.
#[derive(Debug)]
pub(crate) struct Progress {
    bar: ProgressBar,
    started: Instant,
    /// Entries so far.
    pub(crate) entries: u64,
    /// Bytes so far.
    pub(crate) bytes: u64,
    shown: Instant,
}

impl Progress {
    /// Starts a progress bar labelled `label`. `total` is in bytes, if known.
    pub(crate) fn new(label: &'static str, total: Option<u64>) -> Self {
        let bar = match total {
            Some(total) => ProgressBar::new(total),
            None => ProgressBar::no_length(),
        };
        // stderr() draws only if stderr is a terminal.
        let target = if output::quiet() {
            ProgressDrawTarget::hidden()
        } else {
            ProgressDrawTarget::stderr()
        };
        bar.set_draw_target(target);
        let template = if total.is_some() {
            "{prefix} [{bar:30}] {percent:>3}% {msg} eta {eta}"
        } else {
            "{prefix} {spinner} {msg}"
        };
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style.progress_chars("=> "));
        }
        bar.set_prefix(label);
        let started = host::now();
        Self {
            bar,
            started,
            entries: 0,
            bytes: 0,
            shown: started,
        }
    }

    /// Adds `entries` and `bytes` to the counters. `position` is the offset in the input.
    pub(crate) fn advance(&mut self, entries: u64, bytes: u64, position: u64) {
        self.entries += entries;
        self.bytes += bytes;
        self.show(position);
    }

    /// Sets the counters, and the total in bytes unless it is zero.
    pub(crate) fn set(&mut self, entries: u64, bytes: u64, total: u64) {
        self.entries = entries;
        self.bytes = bytes;
        if total > 0 {
            self.bar.set_length(total);
        }
        self.show(bytes);
    }

    fn show(&mut self, position: u64) {
        const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
        let now = host::now();
        if now - self.shown >= REFRESH_INTERVAL {
            self.shown = now;
            self.bar.set_position(position);
            self.bar.set_message(self.rates());
        }
    }

    /// Formats the current counts and rates.
    pub(crate) fn rates(&self) -> String {
        let seconds = self.started.elapsed().as_secs_f64().max(1e-6);
        format!(
            "{} entries, {} in {seconds:.1} s ({} entries/s, {}/s)",
            text::count(self.entries),
            text::size(self.bytes),
            text::count((self.entries as f64 / seconds) as u64),
            text::size((self.bytes as f64 / seconds) as u64),
        )
    }

    /// Returns a handle with which another thread can clear the bar.
    pub(crate) fn bar(&self) -> ProgressBar {
        self.bar.clone()
    }

    /// Clears the bar.
    pub(crate) fn finish(&self) {
        self.bar.finish_and_clear();
    }
}
