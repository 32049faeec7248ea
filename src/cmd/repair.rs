//! `firn repair`: repairs a damaged data directory and reports any data loss.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use firn_backup::records;
use firn_engine::Db;
use firn_engine::verify::Problem;
use firn_engine::{RepairReport, repair_dir};
use firn_replica::index_marks::ENTRIES;
use firn_server::config::Machine;
use serde_json::json;

use crate::exit::{Exit, Failure, Result};
use crate::flags::parse::path;
use crate::host;
use crate::output::{self, ReportFormat};
use crate::progress::Progress;
use crate::text;

/// Repair a damaged data directory, keeping all readable data
///
/// Unusable data is moved to lost/ and reported. Copy the directory first. Prefer an intact backup to a repair, which
/// may lose acknowledged writes. Exits with code 5 if data was lost.
#[derive(Debug, Args)]
pub(crate) struct RepairArgs {
    /// Data directory
    #[arg(long, value_name = "DIR", value_parser = path())]
    pub(crate) data_dir: PathBuf,
    /// Dry run: verify and report without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
    pub(crate) format: ReportFormat,
}

/// Deletes the entries of all secondary indexes if any index may disagree with its documents. The server rebuilds them
/// when it starts.
fn discard_wrong_indexes(dir: &Path, report: &mut RepairReport) -> Result<()> {
    let is_wrong = match super::verify::open_if_indexed(dir)? {
        Some(db) => !report.losses.is_empty() || !super::verify::index_problems(&db)?.is_empty(),
        None => false,
    };
    if is_wrong {
        let db = Db::open(dir, Machine::detect().engine_options())?;
        db.drop_namespace(ENTRIES)?;
        db.close()?;
        report.changed = true;
        let detail = "the server builds the search indexes again when it starts; until then searches are slow".into();
        report.notes.push(Problem {
            path: dir.to_owned(),
            offset: None,
            detail,
        });
    }
    Ok(())
}

pub(crate) fn run(args: &RepairArgs) -> Result<()> {
    let dir = host::absolute(&args.data_dir);
    let env = firn_io::Env::os(1);
    if !env.fs.exists(&dir)? {
        return Err(Failure::usage(format!("{} does not exist", dir.display())));
    }
    if firn_engine::directory::is_node(&*env.fs, &dir)? {
        let warning = format!(
            "cannot repair {}: it belongs to a node of a cluster",
            dir.display()
        );
        return Err(Failure::usage(warning).advise(
            "a running node repairs damaged tables from its peers. If it does not start, keep this directory, and \
             let it join with a new one (`firn verify` shows the damage)",
        ));
    }
    if args.dry_run {
        let report = super::verify::verify_files(&dir)?;
        super::verify::print(&report, args.format)?;
        return if report.is_clean() {
            Ok(())
        } else {
            Err(Failure::silent(Exit::Corruption))
        };
    }
    let warning = format!(
        "this rewrites the state of {} (copy it first)",
        dir.display()
    );
    super::confirm(args.yes, &warning)?;
    let mut progress = Progress::new("repair", Some(0));
    let options = Machine::detect().engine_options();
    let report = repair_dir(&env, &dir, &options, &mut |now| {
        progress.set(0, now.bytes_done, now.bytes_total);
    });
    progress.finish();
    let mut report = report?;
    if !report.losses.is_empty() {
        let db = Db::open(&dir, options)?;
        records::branch(&db, &env)?;
        db.close()?;
    }
    discard_wrong_indexes(&dir, &mut report)?;
    if args.format == ReportFormat::Json {
        output::print_json(&json!({
            "changed": report.changed,
            "tables_kept": report.tables_kept,
            "tables_rewritten": report.tables_rewritten,
            "tables_lost": report.tables_lost,
            "entries_kept": report.entries_kept,
            "log_operations_kept": report.log_operations_kept,
            "log_operations_lost": report.log_operations_lost,
            "losses": super::verify::problems_json(&report.losses),
            "notes": super::verify::problems_json(&report.notes),
        }))?;
    } else {
        let mut out = output::stdout();
        if !report.changed {
            writeln!(out, "nothing to repair")?;
        }
        writeln!(
            out,
            "tables: {} kept, {} rewritten, {} lost; {} entries kept",
            report.tables_kept,
            report.tables_rewritten,
            report.tables_lost,
            text::count(report.entries_kept)
        )?;
        writeln!(
            out,
            "log: {} operations moved to tables, {} lost",
            text::count(report.log_operations_kept),
            text::count(report.log_operations_lost)
        )?;
        writeln!(out, "losses: {}", report.losses.len())?;
        super::verify::print_problems(&report.losses, &mut out)?;
        super::verify::print_notes(&report.notes, &mut out)?;
        out.flush()?;
    }
    if report.losses.is_empty() {
        Ok(())
    } else {
        Err(Failure::silent(Exit::Corruption))
    }
}
