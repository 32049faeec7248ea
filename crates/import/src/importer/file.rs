//! Gives the entries of a file or a directory to the importer.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use firn_engine::options::MAX_VALUE_BYTES;

use crate::entry::Entry;
use crate::error::{Cause, Failure, Result};
use crate::importer::{Host, Importer, Origin, Settings};
use crate::input::{self, Input, Rewindable};
use crate::messages::warn;
use crate::read::{self, Options};
use crate::redis::aof;
use crate::redis::rdb::{self, Contents, Properties};
use crate::redis::target::KeyRange;
use crate::source::ImportFormat;
use crate::{detect, files, legacy};

/// An input that is not a server.
#[derive(Clone, Copy, Debug)]
pub struct File<'a> {
    /// A file, a directory, or `-` for stdin.
    pub path: &'a Path,
    /// Its format.
    pub format: ImportFormat,
    /// The column or field that has the key.
    pub key_field: Option<&'a str>,
    /// How many copies of a directory are stored.
    pub repeat: u64,
}

/// Imports a file, and reports the result. `input` is set if the detection of the format has opened the file.
pub fn import_file(
    file: File<'_>,
    input: Option<Input>,
    settings: Settings<'_>,
    host: &mut dyn Host,
) -> Result<()> {
    let target = host.open_target()?;
    let mut importer = Importer::open(settings, host, Origin::File(file.format), target)?;
    let read = importer.process_input(file, input);
    importer.finish(read)
}

impl Importer<'_> {
    /// Reads and processes the whole input. Format detection may have opened it.
    fn process_input(&mut self, file: File<'_>, input: Option<Input>) -> Result<()> {
        let kind = file.format;
        let open = || input.map_or_else(|| input::open(file.path), Ok);
        match (kind, kind.legacy_format()) {
            (ImportFormat::Dir, _) => self.dir(file.path, file.repeat),
            (_, Some(legacy_format)) => {
                legacy::read(legacy_format, file.path, &mut |path, change| {
                    let entry = change.map(|change| Entry {
                        deleted: change.value.is_none(),
                        ..Entry::of(change.key, change.value.unwrap_or_default(), change.read)
                    });
                    self.process_entry(Some(path), entry)
                })
            }
            (ImportFormat::Aof, _) => match aof::manifest_at(file.path)? {
                // Open all files now, because a rewrite by a running server deletes them.
                Some(manifest) => {
                    let paths = aof::listed_files(&manifest)?.into_iter();
                    let inputs = paths.map(|path| input::open(&path).map(|input| (path, input)));
                    self.aof(inputs.collect::<std::result::Result<_, _>>()?)
                }
                None => self.aof(vec![(file.path.to_owned(), open()?)]),
            },
            (ImportFormat::Rdb, _) => {
                let data = Rewindable::new(file.path, detect::require_rdb(open()?)?)?;
                match rdb::verify(&data)? {
                    Contents::Snapshot => {
                        let databases = self.settings.databases;
                        let properties = rdb::read_verified(&data, databases, &mut |entry| {
                            self.on_entry(entry)
                        })?;
                        self.has_other_keys = properties.has_omissions();
                        self.report_private_indexes(&properties)
                    }
                    Contents::SnapshotAndCommands => {
                        self.aof(vec![(file.path.to_owned(), data.open()?)])
                    }
                }
            }
            (kind, None) => {
                let options = Options {
                    key_field: file.key_field,
                    namespace: self.settings.namespace,
                    value_type: self.settings.value_type,
                    path: Some(file.path),
                };
                read::entries(kind, open()?, &options, &mut |entry| self.on_entry(entry))
            }
        }
    }

    /// Replays append-only files into the scratch store, and processes its keys.
    fn aof(&mut self, inputs: Vec<(PathBuf, Input)>) -> Result<()> {
        let scratch = self.host.scratch()?;
        let replayed = aof::replay(inputs, &*scratch, self.settings.skip_bad)?;
        self.bad += replayed.skipped;
        let has_prefix = !self.settings.prefix.is_empty();
        for entry in replayed
            .indexes
            .into_entries(self.settings.databases, has_prefix)
        {
            self.on_entry(entry)?;
        }
        let libraries = scratch.command(&[b"FUNCTION", b"DUMP"])?;
        let libraries =
            firn_rdb::payload::Payload::open(&libraries).and_then(|all| all.functions(usize::MAX));
        for code in libraries.unwrap_or_default() {
            self.process_entry(None, Ok(Entry::function(code)))?;
        }
        for (db, name) in replayed.namespaces {
            let keys_only = !self.settings.databases.contains(db);
            let range = KeyRange {
                keys_only,
                ..KeyRange::default()
            };
            let mut splitter = rdb::Splitter::default();
            scratch
                .in_namespace(&name)?
                .scan_range(range, &mut |found| {
                    if keys_only {
                        self.has_other_keys = true;
                        self.omissions.add(&rdb::other_database(db), found.name);
                        return Ok(());
                    }
                    let value = (found.value, found.is_payload);
                    let entry = aof::released_entry((db, found.name), value, found.expires_at_ms)?;
                    splitter.split(Ok(entry), &mut |entry| self.on_entry(entry))
                })?;
        }
        self.report_private_indexes(&replayed.base)
    }

    /// Reports the indexes of a snapshot as a bad entry, after all keys. Only a running server describes them.
    fn report_private_indexes(&mut self, snapshot: &Properties) -> Result<()> {
        const LEFT_OUT: &str =
            "the search indexes in the RDB data were left out, because their form is private";
        if !snapshot.has_indexes_in(self.settings.databases) {
            return Ok(());
        }
        // With `--prefix`, the index definitions would not match the renamed keys anyway, so only warn.
        if !self.settings.prefix.is_empty() {
            warn(format_args!("{LEFT_OUT}"));
            return Ok(());
        }
        let advice = "all keys were read: create the indexes with FT.CREATE, or copy the running server. --skip-bad \
                      accepts their loss";
        self.on_entry(Err(Failure::refused(LEFT_OUT).advise(advice)))
    }

    fn dir(&mut self, root: &Path, repeat: u64) -> Result<()> {
        for round in 0..repeat {
            let prefix = match repeat {
                1 => Vec::new(),
                _ => format!("{round:04}/").into_bytes(),
            };
            let skipped = files::walk(root, &mut |found| {
                let relative = found.path.trim_prefix(root);
                let key = [&prefix, relative.as_os_str().as_bytes()].concat();
                if found.len > MAX_VALUE_BYTES as u64 {
                    let message = format!(
                        "{}: larger than the maximum value size of {MAX_VALUE_BYTES} bytes",
                        found.path.display()
                    );
                    return self.process_entry(None, Err(Failure::new(Cause::Refused, message)));
                }
                let value = files::read_input(&found.path, MAX_VALUE_BYTES);
                let entry = value.map(|value| Entry::of(key, value, found.len));
                self.process_entry(None, entry)
            })?;
            if round == 0 {
                skipped.print_note();
            }
        }
        Ok(())
    }
}
