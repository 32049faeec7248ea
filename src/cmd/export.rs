//! `firn export`: writes a consistent snapshot of a range, in a format that `firn import` restores exactly.

use std::io::Write;
use std::path::Path;

use firn_import::dump;

use crate::cmd::export_args::{ExportArgs, ExportFormat};
use crate::exit::{Failure, Result};
use crate::host;
use crate::output;
use crate::progress::Progress;
use crate::store::{Access, Range, Store};

pub(crate) fn run(args: &ExportArgs) -> Result<()> {
    let range = Range {
        snapshot: true,
        ..super::range_of(&args.range, args.keys)?
    };
    if let Some(path) = &args.output {
        check_replaceable(path)?;
    }
    let store = Store::open(&args.store, Access::Read)?;
    let mut progress = Progress::new("export", None);
    match &args.output {
        Some(path) => {
            host::create_output(path, |out| {
                write(&store, &range, args.format, out, &mut progress)
            })?;
        }
        None => {
            let mut out = output::stdout();
            write(&store, &range, args.format, &mut out, &mut progress)?;
            out.flush()?;
        }
    }
    progress.finish();
    output::note(format_args!("exported {}", progress.rates()));
    store.close()
}

/// Refuses to replace a file that is neither empty nor an earlier export.
fn check_replaceable(path: &Path) -> Result<()> {
    let Some([head, tail]) = host::read_head_and_tail(path, 64)? else {
        return Ok(());
    };
    let last_line = tail.trim_ascii_end().rsplit(|byte| *byte == b'\n').next();
    let is_ndjson = last_line.is_some_and(|line| line.starts_with(br#"{"end":true,"count":"#));
    if head.is_empty() || head.starts_with(b"FIRNDMP") || is_ndjson {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "{} exists and is not an export of firn: move it, or choose another --output",
        path.display()
    )))
}

fn write(
    store: &Store,
    range: &Range,
    format: ExportFormat,
    out: &mut dyn Write,
    progress: &mut Progress,
) -> Result<()> {
    match format {
        ExportFormat::Dump => {
            let mut writer = dump::Writer::new(out)?;
            store.scan(range, &mut |entry| {
                writer.entry(
                    entry.key,
                    entry.value,
                    entry.kind.is_some(),
                    entry.expires_at_ms,
                )?;
                progress.advance(1, (entry.key.len() + entry.value.len()) as u64, 0);
                Ok(true)
            })?;
            writer.finish()
        }
        ExportFormat::Ndjson => {
            let mut line = Vec::new();
            store.scan(range, &mut |entry| {
                line.clear();
                output::push_scan_entry(&mut line, entry, true);
                line.push(b'\n');
                out.write_all(&line)?;
                progress.advance(1, (entry.key.len() + entry.value.len()) as u64, 0);
                Ok(true)
            })?;
            writeln!(out, "{{\"end\":true,\"count\":{}}}", progress.entries)?;
            Ok(())
        }
    }
}
