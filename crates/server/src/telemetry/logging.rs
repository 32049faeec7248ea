//! Non-blocking logging to standard error.
//!
//! The reader of the log may be slow, stopped or gone, or the log file may be on a full disk. Lines are therefore
//! queued for a dedicated writer thread, up to `MAX_WAITING_BYTES`. Lines that do not fit or cannot be written are
//! dropped and counted, and a notice reports their number once writing works again. The `ready ...` line on standard
//! output, panics and the server's final error message do not block either.
//!
//! A line's level depends on what the operator has to do. `docs/guides/monitor.md` gives the rule.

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
use crate::telemetry::history::History;
use crate::telemetry::logging::text::{AUDIT, Text};

/// Maximum bytes of queued lines.
const MAX_WAITING_BYTES: usize = 1 << 20;
/// Further bytes that only audit lines may use, so that a flood of other lines does not displace them.
const AUDIT_RESERVE_BYTES: usize = 1 << 20;
/// Interval between attempts to write the notice about dropped lines.
const NOTICE_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before retrying a non-blocking output that is full.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Maximum wait for queued lines to be written at exit.
const EXIT_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum wait for queued lines after a panic, when the process may be about to abort.
const PANIC_FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

/// The process's log queue, once logging has started.
static LOG: OnceLock<Arc<Lines>> = OnceLock::new();

/// Returns the counter of dropped log lines.
pub(crate) fn dropped_lines() -> Counter {
    static DROPPED_LINES: OnceLock<Counter> = OnceLock::new();
    DROPPED_LINES.get_or_init(Counter::default).clone()
}

/// The queue of lines for the writer thread.
#[derive(Debug)]
struct Lines {
    state: Mutex<State>,
    /// Notified when lines are queued, dropped or written.
    changed: Condvar,
    dropped_lines: Counter,
}

#[derive(Debug, Default)]
struct State {
    waiting: Vec<Vec<u8>>,
    /// Bytes queued or being written.
    bytes: usize,
    /// Lines dropped since the writer last took the queue.
    dropped: u64,
}

impl Lines {
    fn new(lost: Counter) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            changed: Condvar::new(),
            dropped_lines: lost,
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a line without blocking.
    fn push(&self, line: &[u8]) {
        self.push_line(line, false);
    }

    fn push_line(&self, line: &[u8], is_audit: bool) {
        let mut state = self.lock();
        let bytes = state.bytes + line.len();
        let fits = if is_audit {
            bytes <= MAX_WAITING_BYTES + AUDIT_RESERVE_BYTES
        } else {
            // After one drop, keep dropping until the writer takes the queue, so that the notice marks the exact gap.
            state.dropped == 0 && bytes <= MAX_WAITING_BYTES
        };
        if fits {
            state.bytes = bytes;
            state.waiting.push(line.to_vec());
        } else {
            state.dropped += 1;
            self.dropped_lines.inc();
        }
        drop(state);
        // Wake the writer thread even if the line was dropped, because only that thread resets `dropped`.
        self.changed.notify_all();
    }

    /// Waits until all lines are written or dropped, for at most `time_limit`.
    fn flush(&self, time_limit: Duration) {
        let busy = |state: &mut State| state.bytes > 0;
        drop(
            self.changed
                .wait_timeout_while(self.lock(), time_limit, busy),
        );
    }

    /// Waits for lines and takes them, with the number dropped after them. If earlier drops still need a notice
    /// (`unreported` is not 0), waits at most [`NOTICE_INTERVAL`].
    fn take(&self, unreported: u64) -> (Vec<Vec<u8>>, u64) {
        let idle = |state: &mut State| state.waiting.is_empty() && state.dropped == 0;
        let state = self.lock();
        let mut state = if unreported == 0 {
            let woken = self.changed.wait_while(state, idle);
            woken.unwrap_or_else(PoisonError::into_inner)
        } else {
            let woken = self
                .changed
                .wait_timeout_while(state, NOTICE_INTERVAL, idle);
            woken.unwrap_or_else(PoisonError::into_inner).0
        };
        (
            std::mem::take(&mut state.waiting),
            std::mem::take(&mut state.dropped),
        )
    }

    /// Writes one batch of lines to `out`, with a `notice` for dropped ones. Returns the number of drops that are still
    /// unreported.
    fn write_to<W: Write>(
        &self,
        out: &mut Output<W>,
        mut unreported: u64,
        notice: &impl Fn(u64) -> Vec<u8>,
    ) -> u64 {
        let (lines, dropped) = self.take(unreported);
        for line in &lines {
            if unreported > 0 && out.write(&notice(unreported)) {
                unreported = 0;
            }
            if unreported > 0 || !out.write(line) {
                unreported += 1;
                self.dropped_lines.inc();
            }
        }
        unreported += dropped;
        if unreported > 0 && out.write(&notice(unreported)) {
            unreported = 0;
        }
        let bytes = lines.iter().map(Vec::len).sum::<usize>();
        self.lock().bytes -= bytes;
        self.changed.notify_all();
        unreported
    }
}

/// The destination of log lines.
struct Output<W> {
    to: W,
    /// The last line was only partly written.
    torn: bool,
}

impl<W: Write> Output<W> {
    /// Writes a whole line, blocking while the output is slow. Returns `false` on failure.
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
                Ok(written) => {
                    rest = &rest[written..];
                    self.torn = !rest.is_empty();
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    #[allow(
                        clippy::disallowed_methods,
                        reason = "the log writer thread is not part of a store"
                    )]
                    std::thread::sleep(RETRY_DELAY);
                }
                Err(_) => return false,
            }
        }
        true
    }
}

/// Creates the writer that `tracing` uses for each line.
struct LineFactory(Arc<Lines>);

/// Writer for one line, which `tracing` passes in a single call.
struct Line<'a> {
    lines: &'a Lines,
    is_audit: bool,
}

/// Escapes U+0085, U+2028 and U+2029. JSON allows these line breaks inside strings, but some readers split lines at
/// them.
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

impl<'a> MakeWriter<'a> for LineFactory {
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

/// Format and level of the log.
#[derive(Clone, Copy)]
struct Style {
    format: LogFormat,
    level: tracing::Level,
    colours: bool,
}

impl Style {
    /// Builds a subscriber that queues its output in `lines`.
    fn subscriber(self, lines: &Arc<Lines>) -> Box<dyn tracing::Subscriber + Send + Sync> {
        // openraft logs every step, and reports an unreachable node repeatedly.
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
            .with_writer(LineFactory(Arc::clone(lines)));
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

    /// Formats the notice about dropped lines. It is empty if the log level excludes warnings.
    fn notice(self, missing: u64) -> Vec<u8> {
        let lines = Lines::new(Counter::default());
        tracing::subscriber::with_default(self.subscriber(&lines), || {
            tracing::warn!(
                lines = missing,
                "log lines are missing here: the log output failed or was too slow"
            );
        });
        lines.take(1).0.concat()
    }
}

/// Starts logging to standard error, including panics. An already installed logger is kept.
///
/// # Errors
/// The writer thread cannot be started.
pub(crate) fn start(config: &Config) -> io::Result<()> {
    let style = Style {
        format: config.log_format,
        level: config.log_level,
        colours: io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none(),
    };
    let lines = Lines::new(dropped_lines());
    if style.subscriber(&lines).try_init().is_err() {
        return Ok(());
    }
    // Use a duplicate descriptor, because a blocked write would otherwise hold the process-wide stderr lock.
    let to = File::from(io::stderr().as_fd().try_clone_to_owned()?);
    let writing = Arc::clone(&lines);
    let work = move || {
        let mut out = Output { to, torn: false };
        let mut unreported = 0;
        loop {
            unreported = writing.write_to(&mut out, unreported, &|missing| style.notice(missing));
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

/// Panic hook that reports what the default hook does, without blocking on standard error.
fn log_panic(info: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let thread = thread.name().unwrap_or("unnamed");
    let location = info.location().map(ToString::to_string);
    let location = location.unwrap_or_default();
    let reason = info.payload_as_str().unwrap_or("no message");
    let trace = Backtrace::capture();
    match trace.status() {
        BacktraceStatus::Captured => {
            tracing::error!(thread, %trace, "panicked at {location}: {reason}");
        }
        _ => tracing::error!(thread, "panicked at {location}: {reason}"),
    }
    flush_within(PANIC_FLUSH_TIMEOUT);
}

/// Queues a line for standard error and waits briefly for it to be written. Returns `false` if logging has not started.
pub fn print_stderr(line: &str) -> bool {
    let Some(log) = LOG.get() else {
        return false;
    };
    log.push(line.as_bytes());
    log.flush(EXIT_FLUSH_TIMEOUT);
    true
}

/// Waits briefly for queued lines to be written before the process exits.
pub(crate) fn flush() {
    flush_within(EXIT_FLUSH_TIMEOUT);
}

fn flush_within(time_limit: Duration) {
    if let Some(log) = LOG.get() {
        log.flush(time_limit);
    }
}

/// Prints a line on standard output from a separate thread, so that the caller does not block.
///
/// # Errors
/// The thread cannot be started.
pub(crate) fn print_stdout(line: String) -> io::Result<()> {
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
pub(crate) struct LogEvents(pub(crate) Arc<History>);

impl EventListener for LogEvents {
    fn on_event(&self, event: &Event) {
        self.0.record_engine_event(event);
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

    /// Accepts `capacity` bytes, then fails as a full disk does.
    #[derive(Debug, Default)]
    struct Disk {
        written: Vec<u8>,
        capacity: usize,
    }

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let taken = bytes.len().min(self.capacity);
            if taken == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.capacity -= taken;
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
    fn lines_that_cannot_be_written_are_counted_and_reported() {
        let lines = Lines::new(Counter::default());
        let mut out = Output {
            to: Disk::default(),
            torn: false,
        };
        out.to.capacity = 6;
        for line in ["one\n", "two\n", "three\n"] {
            lines.push(line.as_bytes());
        }
        let unreported = lines.write_to(&mut out, 0, &notice);
        assert_eq!((unreported, lines.dropped_lines.get()), (2, 2));
        assert_eq!(out.to.written, b"one\ntw");
        out.to.capacity = usize::MAX;
        lines.push(b"four\n");
        assert_eq!(lines.write_to(&mut out, unreported, &notice), 0);
        assert_eq!(out.to.written, b"one\ntw\n2 missing\nfour\n");
        assert_eq!(lines.dropped_lines.get(), 2);
        lines.flush(Duration::MAX);
    }

    #[test]
    fn the_queue_of_unread_lines_is_bounded() {
        let lines = Lines::new(Counter::default());
        let line = vec![b'x'; MAX_WAITING_BYTES / 4];
        for _ in 0..7 {
            lines.push(&line);
        }
        // This line would fit, but accepting it would hide the position of the gap.
        lines.push(b"short\n");
        assert_eq!(lines.dropped_lines.get(), 4);
        let mut out = Output {
            to: Disk::default(),
            torn: false,
        };
        out.to.capacity = usize::MAX;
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
    fn the_notice_has_the_standard_line_format() {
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
