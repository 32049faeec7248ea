//! The servers' log. Under overload, their warnings would bury the cells, and a terminal would slow them down.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Result;
use crate::bench::options::target;
use crate::bench::results::write_file;

fn path() -> PathBuf {
    target("bench/overload.log")
}

/// Empties the log, and says where it is.
pub(super) fn begin() -> Result {
    write_file(&path(), "")?;
    eprintln!("the servers log to {}", path().display());
    Ok(())
}

/// A command that writes to the log, or to this program's stderr if the log is gone.
pub(super) fn command(firn: &Path) -> Command {
    let mut command = Command::new(firn);
    if let Ok(file) = File::options().append(true).open(path()) {
        command.stderr(file);
    }
    command
}
