//! What differs in the tarball for macOS.

use std::env::consts::ARCH;
use std::path::Path;
use std::process::Command;

use super::stage::stdout_of;
use crate::{Result, VERSION};

/// For bsdtar: no owner, and no extended attributes.
pub(super) const TAR_FLAGS: [&str; 4] = ["--uid=0", "--gid=0", "--no-xattrs", "--no-mac-metadata"];

/// The directories of the libraries that every Mac has.
const SYSTEM_DIRS: [&str; 2] = ["/usr/lib/", "/System/Library/"];

/// Fails if the binary needs a library that is no part of macOS, such as one of Homebrew.
pub(super) fn check_libraries(binary: &Path) -> Result {
    let listing = stdout_of(Command::new("otool").arg("-L").arg(binary))?;
    let foreign = foreign_libraries(&listing);
    if foreign.is_empty() {
        return Ok(());
    }
    Err(format!(
        "the binary needs libraries that other Macs may lack: {}. Link them statically",
        foreign.join(", ")
    ))
}

/// Parses the output of `otool -L`, which indents each library.
fn foreign_libraries(listing: &str) -> Vec<&str> {
    listing
        .lines()
        .filter_map(|line| line.strip_prefix('\t')?.split(" (").next())
        .filter(|path| !SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir)))
        .collect()
}

/// The start of the tarball's README. The project's README follows it.
pub(super) fn readme_preface() -> String {
    format!(
        "# FirnDB {VERSION} for macOS on {ARCH}

This archive contains a prebuilt server. Start it with `bin/firn serve`, or copy that file to a folder on your `PATH`.
It is not notarized: if a browser downloaded it, first run `xattr -d com.apple.quarantine bin/firn`.

`man/` has the man pages, and `completions/` the completions for bash, zsh and fish. The manual is in `docs/`; start
with [index.md](docs/index.md). The project's README follows; you can skip its build steps.

"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_libraries_outside_the_system_are_foreign() {
        let listing = "target/dist/firn:\n\
            \t/System/Library/Frameworks/Security.framework/Versions/A/Security (compatibility version 1.0.0)\n\
            \t/opt/homebrew/lib/libzstd.1.dylib (compatibility version 1.0.0)\n\
            \t/usr/lib/libSystem.B.dylib (compatibility version 1.0.0)\n";
        assert_eq!(
            foreign_libraries(listing),
            ["/opt/homebrew/lib/libzstd.1.dylib"]
        );
    }
}
