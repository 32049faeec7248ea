//! `firn restore` into an existing store: copies a range of one namespace from a restored backup.
//!
//! The entries are written first, and newer keys are deleted afterwards. So a command that is interrupted has deleted
//! nothing without its replacement, and can be repeated.

use std::path::Path;

use firn_import::source::ImportFormat;

use crate::cmd::export;
use crate::cmd::export_args::{ExportArgs, ExportFormat};
use crate::cmd::import::{self, ImportArgs};
use crate::cmd::import_scan::ScanArgs;
use crate::exit::{Exit, Failure, Result};
use crate::flags::{Durability, DurabilityArgs, KeyArgs, RangeArgs, StoreArgs, TlsArgs};
use crate::output;
use crate::store::{Access, Batch, Op, Range, Store};
use crate::text::{count, readable_key};

/// How many newer keys one batch deletes.
const DELETES_PER_BATCH: usize = 1_000;

/// What happens to the keys of the range that the store has and the backup lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum NewerKeys {
    /// Delete them, so that the range equals that of the backup
    Delete,
    /// Keep them beside the restored keys
    Keep,
}

/// A restore of entries.
pub(super) struct Entries<'a> {
    /// The restored data directories that have the namespace: one for each shard.
    pub(super) dirs: Vec<&'a Path>,
    /// The namespace in those directories.
    pub(super) namespace: &'a str,
    pub(super) range: RangeArgs,
    pub(super) keys: KeyArgs,
    pub(super) target: StoreArgs,
    pub(super) newer_keys: Option<NewerKeys>,
}

impl Entries<'_> {
    /// Copies the entries through the file `dump`.
    pub(super) fn restore(&self, dump: &Path) -> Result<()> {
        let range = Range {
            keys_only: true,
            ..super::range_of(&self.range, self.keys)?
        };
        self.with_backup(|backup| self.check(backup, &range))?;
        for dir in &self.dirs {
            let export = ExportArgs {
                range: self.range.clone(),
                format: ExportFormat::Dump,
                rdb: Default::default(),
                output: Some(dump.to_owned()),
                keys: self.keys,
                store: self.source(dir),
            };
            export::run_with_advice(&export, "restore each with --from-ns NAME")?;
            import_dump(dump, self.target.clone())?;
        }
        if self.newer_keys == Some(NewerKeys::Delete) {
            self.with_backup(|backup| self.delete_newer_keys(backup, &range))?;
        }
        Ok(())
    }

    fn source(&self, dir: &Path) -> StoreArgs {
        StoreArgs {
            server: None,
            data_dir: Some(dir.to_owned()),
            ns: self.namespace.to_owned(),
            memory: None,
            no_direct_routing: true,
            tls: TlsArgs::default(),
        }
    }

    /// Runs `work` while the restored directories are open.
    fn with_backup(&self, work: impl FnOnce(&[Store]) -> Result<()>) -> Result<()> {
        let open = |dir: &&Path| Store::open(&self.source(dir), Access::Read);
        let backup: Vec<Store> = self.dirs.iter().map(open).collect::<Result<_>>()?;
        work(&backup)?;
        backup.into_iter().try_for_each(Store::close)
    }

    /// Refuses a restore that would restore nothing, or that would mix two moments without having been asked to.
    fn check(&self, backup: &[Store], range: &Range) -> Result<()> {
        if self.range.prefix.is_some() && !has_any_key(backup, range)? {
            let detail = format!(
                "the namespace {:?} of the backup has no key with the prefix {}, so nothing was restored",
                self.namespace,
                readable_key(&range.start)
            );
            let advice = "check --prefix, --key-encoding, --from-ns and --at";
            return Err(Failure::new(Exit::NotFound, detail).advise(advice));
        }
        if self.newer_keys.is_some() {
            return Ok(());
        }
        let target = Store::open(&self.target, Access::Create)?;
        let mut newer = None;
        let scanned = target.scan(range, &mut |entry| {
            if !has_key(backup, entry.key)? {
                newer = Some(readable_key(entry.key));
            }
            Ok(newer.is_none())
        });
        scanned.map_err(|failure| {
            failure.advise("to restore without reading the range, pass --newer-keys keep")
        })?;
        target.close()?;
        let Some(newer) = newer else {
            return Ok(());
        };
        let detail = format!(
            "the store has keys in this range that are not in the backup, such as {newer}; nothing was restored"
        );
        let advice = "pass --newer-keys delete to make the range equal the backup's, or --newer-keys keep to keep \
                      them beside the old keys; or restore into a new namespace with --ns NAME";
        Err(Failure::usage(detail).advise(advice))
    }

    fn delete_newer_keys(&self, backup: &[Store], range: &Range) -> Result<()> {
        let target = Store::open_retrying(&self.target, Access::Write)?;
        let mut rest = range.clone();
        let mut deleted = 0;
        loop {
            let mut batch = Batch::default();
            target.scan(&rest, &mut |entry| {
                if !has_key(backup, entry.key)? {
                    let key = entry.key.to_vec();
                    batch.ops.push(Op::Delete { key });
                }
                Ok(batch.ops.len() < DELETES_PER_BATCH)
            })?;
            let Some(Op::Delete { key: last }) = batch.ops.last() else {
                break;
            };
            rest.start = key_after(last);
            deleted += batch.ops.len() as u64;
            target.write(batch, Durability::Sync)?;
        }
        output::note(format_args!(
            "deleted {} keys that are not in the backup",
            count(deleted)
        ));
        target.close()
    }
}

fn key_after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

fn has_key(backup: &[Store], key: &[u8]) -> Result<bool> {
    let only_key = Range {
        start: key.to_vec(),
        end: Some(key_after(key)),
        keys_only: true,
        ..Range::default()
    };
    has_any_key(backup, &only_key)
}

fn has_any_key(backup: &[Store], range: &Range) -> Result<bool> {
    let mut is_found = false;
    for shard in backup {
        shard.scan(range, &mut |_| {
            is_found = true;
            Ok(false)
        })?;
    }
    Ok(is_found)
}

/// Writes the entries of a dump to a store.
pub(super) fn import_dump(dump: &Path, store: StoreArgs) -> Result<()> {
    import::run(&ImportArgs {
        value_type: firn_import::value_type::ValueType::String,
        from: Some(ImportFormat::Dump),
        path: dump.to_owned(),
        prefix: Default::default(),
        key_field: None,
        db: None,
        repeat: None,
        skip: 0,
        skip_bad: false,
        dry_run: false,
        allow_empty: true,
        batch_size: 1 << 20,
        follow: Default::default(),
        scan: ScanArgs::default(),
        durability: DurabilityArgs {
            durability: Durability::Sync,
        },
        store,
    })
}
