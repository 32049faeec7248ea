//! The log of the server: lines on the standard error, for which nobody waits.
//!
//! Whoever reads them may be slow, stopped or gone, and a file may be on a full disk. So lines are handed
//! to a thread of their own, which may wait. Up to `MAX_WAITING_BYTES` of them wait with it; what comes
//! then, and what could not be written, is dropped and counted, and as soon as a line can be written again
//! one says how many are missing. The line `ready ...` on the standard output, panics, and the last words of
//! a server that ends go the same way.
//!
//! Which level a line has is decided by what an operator has to do: `docs/operations.md` has the rule.

mod text;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::borrow::Cow;
use std::fs::File;
use std::io::{self, IsTerminal as _, Write};
use std::os::fd::AsFd as _;
use std::panic::PanicHookInfo;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use firn_engine::{Event, EventListener, Severity};
use prometheus_client::metrics::counter::Counter;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::config::{Config, LogFormat};
use crate::logging::text::{AUDIT, Text};
use crate::pulse::Pulse;

/// Bytes of lines that wait for whoever reads them.
const MAX_WAITING_BYTES: usize = 1 << 20;
/// Further bytes that only audit lines may use, so that a flood of other lines does not displace them.
const AUDIT_RESERVE_BYTES: usize = 1 << 20;
/// While lines are missing it is tried this often to say so.
const TELL_EVERY: Duration = Duration::from_secs(5);
/// How long a non-blocking output that takes nothing is left alone.
const LEAVE_ALONE: Duration = Duration::from_millis(10);
/// How long a server that ends waits for its last lines to be taken.
const LAST_LINES: Duration = Duration::from_millis(500);
/// The same for a thread that panics: the process may be about to abort.
const LAST_WORDS: Duration = Duration::from_millis(100);

/// The log of this process, once it has one.
static LOG: OnceLock<Arc<Lines>> = OnceLock::new();

/// Log lines of this process that were dropped.
pub(crate) fn lost() -> Counter {
    static LOST: OnceLock<Counter> = OnceLock::new();
    LOST.get_or_init(Counter::default).clone()
}

/// Lines on their way to the thread that writes them.
#[derive(Debug)]
struct Lines {
    state: Mutex<State>,
    /// There is something to write, or it is written.
    changed: Condvar,
    lost: Counter,
}

#[derive(Debug, Default)]
struct State {
    waiting: Vec<Vec<u8>>,
    /// Of what waits and of what is being written.
    bytes: usize,
    /// Lines that came after those that wait, and found no room.
    dropped: u64,
}

impl Lines {
    fn new(lost: Counter) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            changed: Condvar::new(),
            lost,
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Hands a line over. Waits for nobody.
    fn push(&self, line: &[u8]) {
        self.push_line(line, false);
    }

    fn push_line(&self, line: &[u8], is_audit: bool) {
        let mut state = self.lock();
        let bytes = state.bytes + line.len();
        let fits = match is_audit {
            true => bytes <= MAX_WAITING_BYTES + AUDIT_RESERVE_BYTES,
            // Once one is dropped, so are those after it, until it is known where they are missing.
            false => state.dropped == 0 && bytes <= MAX_WAITING_BYTES,
        };
        if fits {
            state.bytes = bytes;
            state.waiting.push(line.to_vec());
        } else {
            state.dropped += 1;
            self.lost.inc();
        }
        drop(state);
        // Also after a drop: only the writing thread resets `dropped`.
        self.changed.notify_all();
    }

    /// Waits until everything was written or given up, but not longer than `most`.
    fn flush(&self, most: Duration) {
        let busy = |state: &mut State| state.bytes > 0;
        drop(self.changed.wait_timeout_while(self.lock(), most, busy));
    }

    /// What waits, and how many lines are missing after it. Waits for it, or for [`TELL_EVERY`] where
    /// `untold` lines are missing.
    fn take(&self, untold: u64) -> (Vec<Vec<u8>>, u64) {
        let idle = |state: &mut State| state.waiting.is_empty() && state.dropped == 0;
        let state = self.lock();
        let mut state = if untold == 0 {
            let woken = self.changed.wait_while(state, idle);
            woken.unwrap_or_else(PoisonError::into_inner)
        } else {
            let woken = self.changed.wait_timeout_while(state, TELL_EVERY, idle);
            woken.unwrap_or_else(PoisonError::into_inner).0
        };
        (
            std::mem::take(&mut state.waiting),
            std::mem::take(&mut state.dropped),
        )
    }

    /// Writes one turn of lines to `out`, and `notice` of those that are missing. Returns how many still are
    /// without a word about them.
    fn write_to<W: Write>(
        &self,
        out: &mut Output<W>,
        mut untold: u64,
        notice: &impl Fn(u64) -> Vec<u8>,
    ) -> u64 {
        let (lines, dropped) = self.take(untold);
        for line in &lines {
            if untold > 0 && out.write(&notice(untold)) {
                untold = 0;
            }
            if untold > 0 || !out.write(line) {
                untold += 1;
                self.lost.inc();
            }
        }
        untold += dropped;
        if untold > 0 && out.write(&notice(untold)) {
            untold = 0;
        }
        let bytes = lines.iter().map(Vec::len).sum::<usize>();
        self.lock().bytes -= bytes;
        self.changed.notify_all();
        untold
    }
}

/// Where lines go.
struct Output<W> {
    to: W,
    /// The last line was begun and not ended.
    torn: bool,
}

impl<W: Write> Output<W> {
    /// Writes a whole line; `false` if that cannot be. An output that is only slow is waited for.
    fn write(&mut self, line: &[u8]) -> bool {
        if self.torn && !self.write_part(b"\n") {
            return false;
        }
        self.torn = false;
        self.write_part(line)
    }

    fn write_part(&mut self, mut rest: &[u8]) -> bool {
        while !rest.is_empty() {
            match self.to.write(rest) {
                Ok(0) => return false,
                Ok(wrote) => {
                    rest = &rest[wrote..];
                    self.torn = !rest.is_empty();
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    #[allow(
                        clippy::disallowed_methods,
                        reason = "the thread of the log, which has nothing to do with a store"
                    )]
                    std::thread::sleep(LEAVE_ALONE);
                }
                Err(_) => return false,
            }
        }
        true
    }
}

/// Gives the library a place for each line.
struct Pen(Arc<Lines>);

/// Takes one line, which the library writes at once.
struct Line<'a> {
    lines: &'a Lines,
    is_audit: bool,
}

/// JSON allows three line breaks of Unicode inside strings, and some readers split lines at them.
fn escape_line_breaks(line: &[u8]) -> Cow<'_, [u8]> {
    let mut text = String::from_utf8_lossy(line);
    for (raw, escaped) in [
        ('\u{85}', "\\u0085"),
        ('\u{2028}', "\\u2028"),
        ('\u{2029}', "\\u2029"),
    ] {
        if text.contains(raw) {
            text = text.replace(raw, escaped).into();
        }
    }
    match text {
        Cow::Borrowed(_) => Cow::Borrowed(line),
        Cow::Owned(text) => Cow::Owned(text.into_bytes()),
    }
}

impl Write for Line<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.lines
            .push_line(&escape_line_breaks(line), self.is_audit);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for Pen {
    type Writer = Line<'a>;

    fn make_writer(&'a self) -> Line<'a> {
        Line {
            lines: &self.0,
            is_audit: false,
        }
    }

    fn make_writer_for(&'a self, event: &tracing::Metadata<'_>) -> Line<'a> {
        Line {
            lines: &self.0,
            is_audit: event.target() == AUDIT,
        }
    }
}

/// How lines look, and which there are.
#[derive(Clone, Copy)]
struct Style {
    format: LogFormat,
    level: tracing::Level,
    colours: bool,
}

impl Style {
    /// Hands lines to `lines`.
    fn subscriber(self, lines: &Arc<Lines>) -> Box<dyn tracing::Subscriber + Send + Sync> {
        // The consensus library tells of every step, and of the same dead node again and again.
        let consensus = match self.level {
            tracing::Level::DEBUG => LevelFilter::INFO,
            tracing::Level::TRACE => LevelFilter::TRACE,
            _ => LevelFilter::OFF,
        };
        let filter = Targets::new()
            .with_default(self.level)
            .with_target("openraft", consensus);
        let format = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_max_level(self.level)
            .with_writer(Pen(Arc::clone(lines)));
        match self.format {
            LogFormat::Text => {
                let format = format.event_format(Text {
                    colours: self.colours,
                });
                Box::new(format.finish().with(filter))
            }
            LogFormat::Json => {
                let format = format.json().flatten_event(true);
                Box::new(format.finish().with(filter))
            }
        }
    }

    /// The line that says how many are missing; empty if the level leaves it out.
    fn notice(self, missing: u64) -> Vec<u8> {
        let lines = Lines::new(Counter::default());
        tracing::subscriber::with_default(self.subscriber(&lines), || {
            tracing::warn!(
                lines = missing,
                "log lines are missing here: they could not be written, or nobody took them"
            );
        });
        lines.take(1).0.concat()
    }
}

/// Log lines go to the standard error from here on, those of panics too. A logger that is there already
/// stays.
///
/// # Errors
/// The system gives no thread.
pub(crate) fn start(config: &Config) -> io::Result<()> {
    let style = Style {
        format: config.log_format,
        level: config.log_level,
        colours: io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none(),
    };
    let lines = Lines::new(lost());
    if style.subscriber(&lines).try_init().is_err() {
        return Ok(());
    }
    // A handle of its own: that of the process has a lock, which a writer that waits would hold.
    let to = File::from(io::stderr().as_fd().try_clone_to_owned()?);
    let writing = Arc::clone(&lines);
    let work = move || {
        let (mut out, mut untold) = (Output { to, torn: false }, 0);
        loop {
            untold = writing.write_to(&mut out, untold, &|missing| style.notice(missing));
        }
    };
    std::thread::Builder::new()
        .name("firn-log".into())
        .spawn(work)?;
    if LOG.set(lines).is_ok() {
        std::panic::set_hook(Box::new(log_panic));
    }
    Ok(())
}

/// What the standard library does by default, without waiting for the standard error.
fn log_panic(info: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let thread = thread.name().unwrap_or("without a name");
    let place = info.location().map(ToString::to_string);
    let place = place.unwrap_or_default();
    let why = info.payload_as_str().unwrap_or("no text");
    let trace = Backtrace::capture();
    match trace.status() {
        BacktraceStatus::Captured => {
            tracing::error!(thread, %trace, "panicked at {place}: {why}");
        }
        _ => tracing::error!(thread, "panicked at {place}: {why}"),
    }
    flush_within(LAST_WORDS);
}

/// Prints a line on the standard error in the same way, and sees to it that it is written if that can be;
/// `false` if this process has no log.
pub fn say(line: &str) -> bool {
    let Some(log) = LOG.get() else {
        return false;
    };
    log.push(line.as_bytes());
    log.flush(LAST_LINES);
    true
}

/// Gives the lines that were logged a moment to be written: the process ends.
pub(crate) fn flush() {
    flush_within(LAST_LINES);
}

fn flush_within(most: Duration) {
    if let Some(log) = LOG.get() {
        log.flush(most);
    }
}

/// Prints a line on the standard output, for which nobody waits either.
///
/// # Errors
/// The system gives no thread.
pub(crate) fn announce(line: String) -> io::Result<()> {
    let print = move || {
        let mut stdout = io::stdout().lock();
        let printed = stdout
            .write_all(line.as_bytes())
            .and_then(|()| stdout.flush());
        if let Err(error) = printed {
            tracing::warn!(%error, "the line \"ready\" cannot be written to the standard output");
        }
    };
    std::thread::Builder::new()
        .name("firn-ready".into())
        .spawn(print)?;
    Ok(())
}

/// Turns the engine's events into log lines, and keeps them for the console.
pub(crate) struct LogEvents(pub(crate) Arc<Pulse>);

impl EventListener for LogEvents {
    fn on_event(&self, event: &Event) {
        self.0.note_engine(event);
        match event.severity() {
            Severity::Error => tracing::error!(target: "firn_engine", "{event}"),
            Severity::Warning => tracing::warn!(target: "firn_engine", "{event}"),
            Severity::Info => tracing::info!(target: "firn_engine", "{event}"),
            Severity::Debug => tracing::debug!(target: "firn_engine", "{event}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes what it is told to take, and then says why not.
    #[derive(Debug, Default)]
    struct Disk {
        written: Vec<u8>,
        room: usize,
    }

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let taken = bytes.len().min(self.room);
            if taken == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.room -= taken;
            self.written.extend_from_slice(&bytes[..taken]);
            Ok(taken)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn notice(missing: u64) -> Vec<u8> {
        format!("{missing} missing\n").into_bytes()
    }

    #[test]
    fn lines_that_cannot_be_written_are_counted_and_told() {
        let lines = Lines::new(Counter::default());
        let mut out = Output {
            to: Disk::default(),
            torn: false,
        };
        out.to.room = 6;
        for line in ["one\n", "two\n", "three\n"] {
            lines.push(line.as_bytes());
        }
        let untold = lines.write_to(&mut out, 0, &notice);
        assert_eq!((untold, lines.lost.get()), (2, 2));
        assert_eq!(out.to.written, b"one\ntw");
        out.to.room = usize::MAX;
        lines.push(b"four\n");
        assert_eq!(lines.write_to(&mut out, untold, &notice), 0);
        assert_eq!(out.to.written, b"one\ntw\n2 missing\nfour\n");
        assert_eq!(lines.lost.get(), 2);
        lines.flush(Duration::MAX);
    }

    #[test]
    fn what_nobody_takes_is_bounded() {
        let lines = Lines::new(Counter::default());
        let line = vec![b'x'; MAX_WAITING_BYTES / 4];
        for _ in 0..7 {
            lines.push(&line);
        }
        // It would fit, and would hide where lines are missing.
        lines.push(b"short\n");
        assert_eq!(lines.lost.get(), 4);
        let mut out = Output {
            to: Disk::default(),
            torn: false,
        };
        out.to.room = usize::MAX;
        assert_eq!(lines.write_to(&mut out, 0, &notice), 0);
        assert!(out.to.written.ends_with(b"x4 missing\n"));
        assert_eq!(out.to.written.len(), MAX_WAITING_BYTES + 10);
        lines.push(b"again\n");
        lines.write_to(&mut out, 0, &notice);
        assert!(out.to.written.ends_with(b"4 missing\nagain\n"));
    }

    /// The lines that `log` produces in this format.
    fn logged(format: LogFormat, log: impl FnOnce()) -> Vec<String> {
        let style = Style {
            format,
            level: tracing::Level::INFO,
            colours: false,
        };
        let lines = Lines::new(Counter::default());
        tracing::subscriber::with_default(style.subscriber(&lines), log);
        let text = String::from_utf8(lines.take(1).0.concat()).unwrap();
        let breaks = ['\n', '\r', '\x0b', '\x0c', '\u{85}', '\u{2028}', '\u{2029}'];
        text.split_terminator(breaks).map(str::to_owned).collect()
    }

    #[test]
    fn only_audit_events_have_the_mark_and_each_event_is_one_line() {
        for (format, mark) in [
            (LogFormat::Text, "[audit]"),
            (LogFormat::Json, r#""target":"audit""#),
        ] {
            let audit = || tracing::warn!(target: "audit", by = "ada", "changed user/bob");
            let real = logged(format, audit).remove(0);
            assert!(real.contains(mark), "{real}");
            for prefix in [
                "", "\n", "\r", "\x0b", "\u{85}", "\u{2028}", "\x1b[2K", "\",\"", "\\",
            ] {
                let text = format!("{prefix}{real}");
                let lines = logged(format, || {
                    tracing::warn!(target: "script", "{text}");
                    tracing::warn!(quoted = text, plain = %text, "slow request");
                });
                assert_eq!(lines.len(), 2, "{lines:?}");
                let is_clean = |line: &String| !line.contains(mark) && !line.contains('\x1b');
                assert!(lines.iter().all(is_clean), "{lines:?}");
            }
        }
    }

    #[test]
    fn a_flood_of_other_lines_does_not_displace_audit_lines() {
        let lines = logged(LogFormat::Text, || {
            tracing::warn!(target: "script", "{}", "x".repeat(MAX_WAITING_BYTES));
            tracing::warn!(target: "audit", "changed user/bob");
        });
        assert_eq!(lines.len(), 1);
        assert!(
            lines[0].ends_with(" WARN [audit] changed user/bob"),
            "{lines:?}"
        );
    }

    #[test]
    fn the_notice_looks_as_other_lines_do() {
        let mut style = Style {
            format: LogFormat::Text,
            level: tracing::Level::INFO,
            colours: false,
        };
        let text = String::from_utf8(style.notice(7)).unwrap();
        assert!(text.contains(" WARN log lines are missing") && text.ends_with("lines=7\n"));
        style.format = LogFormat::Json;
        let object: serde_json::Value = serde_json::from_slice(&style.notice(7)).unwrap();
        assert_eq!(
            (&object["level"], &object["lines"]),
            (&"WARN".into(), &7.into())
        );
        style.level = tracing::Level::ERROR;
        assert!(style.notice(7).is_empty());
    }
}
