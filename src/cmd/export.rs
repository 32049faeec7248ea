//! `firn export`: writes a consistent snapshot of a range, in a format that `firn import` restores exactly.

use std::io::Write;
use std::path::Path;

use firn_import::dump;
use firn_import::messages::Omissions;
use firn_import::redis::export;
use firn_import::redis::rdb::Databases;
use firn_import::redis::target::{Reason, Target as _, database_of};
use firn_service::redis::import::held;

use crate::cmd::export_args::{ExportArgs, ExportFormat};
use crate::exit::{Failure, Result};
use crate::flags::redis::check_databases;
use crate::host;
use crate::output;
use crate::progress::Progress;
use crate::store::{Access, DEFAULT_NAMESPACE, Range, Store, Visit};

pub(crate) fn run(args: &ExportArgs) -> Result<()> {
    run_with_advice(args, "export each with --ns NAME")
}

/// `advice` says how to get the namespaces that are left out.
pub(crate) fn run_with_advice(args: &ExportArgs, advice: &str) -> Result<()> {
    let range = Range {
        snapshot: true,
        ..super::range_of(&args.range, args.keys)?
    };
    let rdb = &args.rdb;
    let has_rdb_flags = rdb.db.is_some() || rdb.rdb_version.is_some() || rdb.old_listpacks;
    if has_rdb_flags && args.format != ExportFormat::Rdb {
        return Err(Failure::usage(
            "--db, --rdb-version and --old-listpacks require --format rdb",
        ));
    }
    if let Some(path) = &args.output {
        check_replaceable(path)?;
    }
    let store = Store::open(&args.store, Access::Read)?;
    let mut progress = Progress::new("export", None);
    match &args.output {
        Some(path) => {
            host::create_output(path, |out| write(&store, &range, args, out, &mut progress))?;
        }
        None => {
            let mut out = output::stdout();
            write(&store, &range, args, &mut out, &mut progress)?;
            out.flush()?;
        }
    }
    progress.finish();
    report_other_namespaces(&store, args, advice);
    output::note(format_args!("exported {}", progress.rates()));
    store.close()
}

/// Names the namespaces that have keys and are not in the export.
fn report_other_namespaces(store: &Store, args: &ExportArgs, advice: &str) {
    let Ok(mut others) = store.namespaces() else {
        return output::warn(format_args!(
            "the namespaces cannot be listed, so it is unknown whether the export leaves out any"
        ));
    };
    let has_all_databases = args.rdb.db == Some(Databases::All);
    others.retain(|(name, estimate)| {
        let is_exported =
            *name == args.store.ns || has_all_databases && database_of(name).is_some();
        !is_exported && (*estimate != Some(0) || has_keys(store, name).unwrap_or(true))
    });
    let names = Vec::from_iter(others.iter().map(|(name, _)| name.as_str()));
    if names.is_empty() {
        return;
    }
    let has_databases = names.iter().any(|name| database_of(name).is_some());
    let advice = if args.format == ExportFormat::Rdb && has_databases {
        "pass --db all for the numbered databases, and export any other with --ns NAME"
    } else {
        advice
    };
    // Whoever names a namespace expects that the others are left out, so `--quiet` hides this.
    let print = if args.store.ns == DEFAULT_NAMESPACE {
        output::warn
    } else {
        output::note
    };
    print(format_args!(
        "other namespaces were left out: {}; {advice}",
        names.join(", ")
    ));
}

fn has_keys(store: &Store, namespace: &str) -> Result<bool> {
    let first_key = Range {
        keys_only: true,
        limit: Some(1),
        ..Range::default()
    };
    let mut is_found = false;
    store.namespace(namespace)?.scan(&first_key, &mut |_| {
        is_found = true;
        Ok(false)
    })?;
    Ok(is_found)
}

/// Refuses to replace a file that is neither empty nor an earlier export.
fn check_replaceable(path: &Path) -> Result<()> {
    let Some([head, tail]) = host::read_head_and_tail(path, 64)? else {
        return Ok(());
    };
    let last_line = tail.trim_ascii_end().rsplit(|byte| *byte == b'\n').next();
    let is_ndjson = last_line.is_some_and(|line| line.starts_with(br#"{"end":true,"count":"#));
    let is_rdb =
        (head.get(9..)).is_some_and(|rest| rest.starts_with(firn_rdb::file::WRITER_PROPERTY));
    if head.is_empty() || is_rdb || head.starts_with(b"FIRNDMP") || is_ndjson {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "{} exists and is not an export of firn: move it, or choose another --output",
        path.display()
    )))
}

/// Scans a range, and warns about keys that a follower has stored without their real expiry.
fn scan(store: &Store, range: &Range, visit: &mut Visit<'_>) -> Result<()> {
    let mut held_keys = Omissions::default();
    store.scan(range, &mut |entry| {
        if entry.expires_at_ms.is_some_and(held::is_held) {
            held_keys.add(export::HELD_EXPIRY, entry.key);
        }
        visit(entry)
    })?;
    held_keys.report();
    Ok(())
}

fn write(
    store: &Store,
    range: &Range,
    args: &ExportArgs,
    out: &mut dyn Write,
    progress: &mut Progress,
) -> Result<()> {
    match args.format {
        ExportFormat::Rdb => write_rdb(store, range, args, out, progress),
        ExportFormat::Dump => {
            let mut writer = dump::Writer::new(out)?;
            scan(store, range, &mut |entry| {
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
            scan(store, range, &mut |entry| {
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

fn write_rdb(
    store: &Store,
    range: &Range,
    args: &ExportArgs,
    out: &mut dyn Write,
    progress: &mut Progress,
) -> Result<()> {
    let ns = &args.store.ns;
    let databases = args
        .rdb
        .db
        .unwrap_or(Databases::One(database_of(ns).unwrap_or(0)));
    check_databases(databases, &args.store)?;
    let mut writer = export::Writer::new(args.rdb.rdb_version, args.rdb.old_listpacks)?;
    match store.command(&[b"FUNCTION", b"DUMP"]) {
        Ok(libraries) => writer.functions(&libraries)?,
        Err(refusal) if matches!(refusal.reason, Reason::Denied | Reason::Rejected) => {
            let why = refusal.failure.message.unwrap_or_default();
            output::warn(format_args!("function libraries were left out: {why}"));
        }
        Err(refusal) => return Err(refusal.into()),
    }
    for (db, name) in store.databases(databases, ns)? {
        scan(&store.namespace(&name)?, range, &mut |entry| {
            let value = (entry.value, entry.kind.is_some());
            writer.key((db, entry.key), value, entry.expires_at_ms)?;
            progress.advance(1, (entry.key.len() + entry.value.len()) as u64, 0);
            Ok(true)
        })?;
    }
    let version = writer.finish(out)?;
    output::note(format_args!(
        "RDB version {}: for {}",
        version.0,
        version.servers()
    ));
    Ok(())
}
