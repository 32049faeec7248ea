//! `firn del`: deletes keys or a range of keys.

use std::ffi::OsString;

use clap::Args;

use crate::exit::Result;
use crate::flags::{DurabilityArgs, KeyArgs, RangeArgs, StoreArgs};
use crate::output::note;
use crate::store::{Access, Batch, Op, Range, Store};
use crate::text::{count, escape};

/// Delete keys or a range of keys
///
/// Deleting a missing key is not an error. Deleting a range requires confirmation or --yes.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn del greeting logo.png\n  firn del --prefix tmp/ --dry-run\n  firn del --prefix tmp/ --yes"
)]
pub(crate) struct DelArgs {
    /// Keys to delete
    #[arg(value_name = "KEY", required_unless_present_any = ["prefix", "start", "end"], conflicts_with_all = ["prefix", "start", "end"])]
    pub(crate) targets: Vec<OsString>,
    #[command(flatten)]
    pub(crate) range: RangeArgs,
    /// Dry run: report what would be deleted
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(long, short)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) keys: KeyArgs,
    #[command(flatten)]
    pub(crate) durability: DurabilityArgs,
    #[command(flatten)]
    pub(crate) store: StoreArgs,
}

pub(crate) fn run(args: &DelArgs) -> Result<()> {
    if args.targets.is_empty() {
        return delete_range(args);
    }
    let mut ops = Vec::new();
    for key in &args.targets {
        ops.push(Op::Delete {
            key: super::key_bytes(key, args.keys)?,
        });
    }
    if args.dry_run {
        let store = Store::open(&args.store, Access::Read)?;
        for op in &ops {
            let Op::Delete { key } = op else { continue };
            let state = if store.get(key)?.is_some() {
                "would be deleted"
            } else {
                "does not exist"
            };
            note(format_args!("{} {state}", escape(key)));
        }
        return store.close();
    }
    let store = Store::open_retrying(&args.store, Access::Write)?;
    store.write(
        Batch {
            requires: Vec::new(),
            ops,
        },
        args.durability.durability,
    )?;
    store.close()
}

fn delete_range(args: &DelArgs) -> Result<()> {
    let range = super::range_of(&args.range, args.keys)?;
    if args.dry_run {
        let store = Store::open(&args.store, Access::Read)?;
        let mut keys = 0;
        store.scan(
            &Range {
                keys_only: true,
                ..range
            },
            &mut |_| {
                keys += 1;
                Ok(true)
            },
        )?;
        note(format_args!("{} keys would be deleted", count(keys)));
        return store.close();
    }
    let to = range
        .end
        .as_deref()
        .map_or("to the last key".into(), |end| {
            format!("up to, but excluding, \"{}\"", escape(end))
        });
    let warning = format!(
        "this deletes every key from \"{}\" {to}",
        escape(&range.start)
    );
    super::confirm(args.yes, &warning)?;
    let store = Store::open_retrying(&args.store, Access::Write)?;
    if let Some(end) = store.end_of(&range)? {
        let ops = vec![Op::DeleteRange {
            start: range.start,
            end,
        }];
        store.write(
            Batch {
                requires: Vec::new(),
                ops,
            },
            args.durability.durability,
        )?;
    }
    store.close()
}
