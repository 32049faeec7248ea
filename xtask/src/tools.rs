//! Installs the cargo tools that the checks need into `target/tools`.

use std::path::PathBuf;
use std::process::Command;

use crate::{Result, cargo_command, run, stdout, target};

pub(crate) struct Tool {
    name: &'static str,
    /// The version to compile if there is no prebuilt binary.
    version: &'static str,
    on_conda_forge: bool,
}

pub(crate) const CARGO_DENY: Tool = Tool {
    name: "cargo-deny",
    version: "0.20.2",
    on_conda_forge: true,
};

pub(crate) const CARGO_SEMVER_CHECKS: Tool = Tool {
    name: "cargo-semver-checks",
    version: "0.51.0",
    on_conda_forge: false,
};

impl Tool {
    /// Prefers a copy that is installed, then a prebuilt one from conda-forge. Compiling it takes minutes.
    pub(crate) fn find_or_install(&self) -> Result<PathBuf> {
        let name = self.name;
        let prefix = target("tools").join(name);
        let binary = prefix.join("bin").join(name);
        for found in [PathBuf::from(name), binary.clone()] {
            if stdout(Command::new(&found).arg("--version")).is_ok() {
                return Ok(found);
            }
        }
        let step = format!("install {name}");
        if self.on_conda_forge {
            let mut create = Command::new("micromamba");
            create.args(["create", "--yes", "--quiet", "--channel", "conda-forge"]);
            match run(&step, create.arg("--prefix").arg(&prefix).arg(name)) {
                Ok(()) => return Ok(binary),
                Err(error) => println!("micromamba: {error}; compiling {name} instead"),
            }
        }
        // Use a debug build: optimizing the tool would take longer than running it.
        let mut install = cargo_command("install --locked --quiet --debug --version");
        install.args([self.version, name, "--root"]).arg(&prefix);
        run(&step, install.env("CARGO_PROFILE_DEV_DEBUG", "false"))?;
        Ok(binary)
    }
}
