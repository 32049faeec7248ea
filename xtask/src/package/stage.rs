//! Staging directories for packages, and file and process helpers whose errors name the path or command.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::Fallible;
use crate::Result;

/// A directory whose contents become a package. Modes are set explicitly, so they do not depend on the umask.
pub(super) struct Stage(PathBuf);

impl Stage {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self(dir)
    }

    pub(super) fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.0.join(name)
    }

    pub(super) fn create_dir(&self, name: impl AsRef<Path>) -> Result {
        let path = self.path(&name);
        fs::create_dir_all(&path).map_err(failed("create", &path))?;
        name.as_ref()
            .ancestors()
            .try_for_each(|dir| set_mode(&self.path(dir), 0o755))
    }

    pub(super) fn write(
        &self,
        name: impl AsRef<Path>,
        contents: impl AsRef<[u8]>,
        mode: u32,
    ) -> Result {
        self.create_dir(name.as_ref().parent().unwrap_or(Path::new("")))?;
        let path = self.path(name);
        fs::write(&path, contents).map_err(failed("write", &path))?;
        set_mode(&path, mode)
    }

    pub(super) fn copy(&self, from: &Path, name: impl AsRef<Path>, mode: u32) -> Result {
        self.write(name, read(from)?, mode)
    }
}

pub(super) fn set_mode(path: &Path, mode: u32) -> Result {
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
        .map_err(failed("set the mode of", path))
}

fn failed(action: &str, path: &Path) -> impl Fn(std::io::Error) -> String {
    move |error| format!("cannot {action} {}: {error}", path.display())
}

pub(super) fn read(path: &Path) -> Fallible<Vec<u8>> {
    fs::read(path).map_err(failed("read", path))
}

/// Lists the files below `base/dir` recursively, as paths relative to `base`. Skips hidden files.
pub(super) fn list_files(base: &Path, dir: &str) -> Fallible<Vec<String>> {
    let path = base.join(dir);
    let mut files = Vec::new();
    for entry in fs::read_dir(&path).map_err(failed("list", &path))? {
        let entry = entry.map_err(failed("list", &path))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') {
            continue;
        }
        let name = format!("{dir}/{name}");
        if entry.path().is_dir() {
            files.extend(list_files(base, &name)?);
        } else {
            files.push(name);
        }
    }
    Ok(files)
}

/// Runs a command and returns its standard output. Fails if the command does.
pub(super) fn stdout_of(command: &mut Command) -> Fallible<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command
        .output()
        .map_err(|error| format!("cannot run {program}: {error}"))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(format!(
            "{program} failed ({}): {}",
            output.status,
            stderr.trim()
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// A staging directory for one test, removed on drop.
#[cfg(test)]
pub(super) struct TempStage(Stage);

#[cfg(test)]
impl TempStage {
    /// `name` must be unique among the tests.
    pub(super) fn new(name: &str) -> Self {
        let dir = format!("firn-package-{}-{name}", std::process::id());
        Self(Stage(std::env::temp_dir().join(dir)))
    }
}

#[cfg(test)]
impl std::ops::Deref for TempStage {
    type Target = Stage;

    fn deref(&self) -> &Stage {
        &self.0
    }
}

#[cfg(test)]
impl Drop for TempStage {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(self.path(""));
    }
}
