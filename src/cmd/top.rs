//! `firn top`: the keys with the most conflicts, and the load by user and namespace.

use std::io::Write;

use clap::Args;
use firn_api::text::base64_decode;
use firn_api::top::{ConflictBody, LoadBody};
use serde_json::json;

use crate::cmd::user::{AccessArgs, connect};
use crate::exit::{Exit, Failure, Result};
use crate::output::{self, ReportFormat, Table};
use crate::text::{count, escape, readable_key};

const MICROS_PER_MILLI: u64 = 1_000;

/// Show the keys with the most conflicts, and the load by user and namespace
///
/// Needs a running server. The counts are those of all nodes, for the last one to two minutes. You see only keys that
/// you may read, and only an administrator sees the load of other users.
#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// Maximum number of rows in each table
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub(crate) limit: u64,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
    pub(crate) format: ReportFormat,
    #[command(flatten)]
    pub(crate) access: AccessArgs,
}

pub(crate) fn run(args: &TopArgs) -> Result<()> {
    let top = connect(&args.access)?.top(args.limit)?;
    if args.format == ReportFormat::Json {
        output::print_json(&json!(top))?;
    } else {
        let mut out = output::stdout();
        conflict_table(&top.conflicts)?.print(&mut out)?;
        writeln!(out)?;
        load_table(&top.load).print(&mut out)?;
        out.flush()?;
    }
    if top.missing_nodes > 0 {
        output::warn(format_args!(
            "the counts are incomplete, because {} of the nodes did not answer",
            top.missing_nodes
        ));
    }
    Ok(())
}

fn conflict_table(rows: &[ConflictBody]) -> Result<Table> {
    let invalid = |error| Failure::new(Exit::Unreachable, format!("invalid response: {error}"));
    let mut table = Table::new(&["conflicts", "namespace", "key"]);
    for row in rows {
        let key = base64_decode(&row.key_b64).map_err(invalid)?;
        table.row([
            count(row.conflicts),
            escape(row.namespace.as_bytes()),
            readable_key(&key),
        ]);
    }
    Ok(table)
}

fn load_table(rows: &[LoadBody]) -> Table {
    let name = |text: &str| match text {
        "" => "-".to_owned(),
        _ => escape(text.as_bytes()),
    };
    let mut table = Table::new(&["user", "namespace", "requests", "time"]);
    for row in rows {
        table.row([
            name(&row.user),
            name(&row.namespace),
            count(row.requests),
            format!("{} ms", count(row.time_us / MICROS_PER_MILLI)),
        ]);
    }
    table
}
