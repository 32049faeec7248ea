//! What a check leaves in `target/long`: its output in `NAME.log`, and after a pass its inputs in `NAME.passed`.
//!
//! A check deletes its pass before it starts. So a failure or an interruption leaves none, and a pass belongs to the
//! log beside it.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};

use crate::{Result, file_error, root, source_files};

/// How a script begins a line about a part that it leaves out.
const SKIPPED: &str = "skipped  ";

pub(super) struct Record {
    dir: PathBuf,
    pub(super) log: PathBuf,
    pass: PathBuf,
}

impl Record {
    pub(super) fn new(dir: &Path, name: &str) -> Self {
        Self {
            dir: dir.to_owned(),
            log: dir.join(format!("{name}.log")),
            pass: dir.join(format!("{name}.passed")),
        }
    }

    /// Forgets the last run, and returns the empty log.
    pub(super) fn begin(&self) -> Result<File> {
        fs::create_dir_all(&self.dir).map_err(file_error(&self.dir))?;
        for path in [&self.pass, &self.log] {
            if path.exists() {
                fs::remove_file(path).map_err(file_error(path))?;
            }
        }
        File::create(&self.log).map_err(file_error(&self.log))
    }

    pub(super) fn save_pass(&self, inputs: &str, seconds: u64) -> Result {
        fs::write(&self.pass, format!("{inputs}\n{seconds}")).map_err(file_error(&self.pass))
    }

    /// How long the check took, if its last run passed with these inputs.
    pub(super) fn seconds_of_pass(&self, inputs: &str) -> Option<u64> {
        let text = fs::read_to_string(&self.pass).ok()?;
        text.strip_prefix(inputs)?.strip_prefix('\n')?.parse().ok()
    }

    pub(super) fn skipped_parts(&self) -> Vec<String> {
        let log = fs::read(&self.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        log.lines()
            .filter_map(|line| line.strip_prefix(SKIPPED))
            .map(str::to_owned)
            .collect()
    }
}

/// Covers the manual too, because checks run its examples. A commit does not change it.
pub(super) fn hash_of_source() -> Result<u64> {
    hash_of_files(source_files()?.iter().map(|name| root().join(name)))
}

pub(super) fn hash_of_files(paths: impl IntoIterator<Item = PathBuf>) -> Result<u64> {
    let mut hasher = DefaultHasher::new();
    for path in paths {
        path.hash(&mut hasher);
        fs::read(&path)
            .map_err(file_error(&path))?
            .hash(&mut hasher);
    }
    Ok(hasher.finish())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::ci::create_temporary_dir;

    #[test]
    fn a_pass_counts_for_its_inputs_until_the_check_starts_again() {
        let dir = create_temporary_dir().unwrap();
        let record = Record::new(&dir, "clients");
        writeln!(
            record.begin().unwrap(),
            "ok       curl\nskipped  nginx: not installed"
        )
        .unwrap();
        assert_eq!(record.seconds_of_pass("source 12"), None);
        record.save_pass("source 12", 7).unwrap();
        assert_eq!(record.seconds_of_pass("source 12"), Some(7));
        assert_eq!(record.seconds_of_pass("source 1"), None);
        assert_eq!(record.skipped_parts(), ["nginx: not installed"]);
        record.begin().unwrap();
        assert_eq!(record.seconds_of_pass("source 12"), None);
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn the_hash_follows_names_and_contents() {
        let dir = create_temporary_dir().unwrap();
        let hash = |name, text| {
            fs::write(dir.join(name), text).unwrap();
            hash_of_files([dir.join(name)]).unwrap()
        };
        let first = hash("a", "1");
        assert_ne!(hash("a", "2"), first);
        assert_ne!(hash("b", "1"), first);
        assert_eq!(hash("a", "1"), first);
        fs::remove_dir_all(dir).unwrap();
    }
}
