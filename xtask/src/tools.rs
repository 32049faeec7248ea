//! Installs the tools that the checks need into `target/tools`.

use std::env;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Result, cargo_command, file_error, lock, run, stdout, target};

pub(crate) struct Tool {
    name: &'static str,
    /// The version to compile if there is no prebuilt binary.
    version: &'static str,
    on_conda_forge: bool,
}

pub(crate) const CARGO_DENY: Tool = Tool {
    name: "cargo-deny",
    version: "0.22.3",
    on_conda_forge: true,
};

pub(crate) const CARGO_NEXTEST: Tool = Tool {
    name: "cargo-nextest",
    version: "0.9.155",
    on_conda_forge: true,
};

pub(crate) const CARGO_SEMVER_CHECKS: Tool = Tool {
    name: "cargo-semver-checks",
    version: "0.52.0",
    on_conda_forge: false,
};

pub(crate) const MDBOOK: Tool = Tool {
    name: "mdbook",
    version: "0.5.4",
    on_conda_forge: true,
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
            match install_from_conda_forge(&prefix, &[name]) {
                Ok(()) => return Ok(binary),
                Err(error) => println!("micromamba: {error}; compiling {name} instead"),
            }
        }
        // Use a debug build: optimizing the tool would take longer than running it.
        let mut install = cargo_command("install --locked --quiet --debug --version");
        install.args([self.version, name, "--root"]).arg(&prefix);
        // The manifest of cargo-semver-checks optimizes its dependencies even then.
        install.args(["--config", r#"profile.dev.package."*".opt-level=0"#]);
        run(&step, install.env("CARGO_PROFILE_DEV_DEBUG", "false"))?;
        Ok(binary)
    }
}

/// Programs that one task needs, and that cargo cannot compile. They are installed together, which is faster.
pub(crate) struct Toolset {
    /// The directory below `target/tools`.
    pub(crate) name: &'static str,
    /// Each program, and its package on conda-forge.
    pub(crate) programs: &'static [(&'static str, &'static str)],
}

/// A value for `PATH` on which the programs of a task are found.
pub(crate) struct SearchPath(OsString);

impl SearchPath {
    /// `dir` comes last, so that the packages' own dependencies, such as Python, do not replace those of the machine.
    fn with(dir: PathBuf) -> Result<Self> {
        let mut dirs = path_dirs();
        dirs.push(dir);
        let path = env::join_paths(dirs).map_err(|error| format!("PATH: {error}"))?;
        Ok(Self(path))
    }

    /// A command that is looked up on this path, and passes it on to its children.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command.env("PATH", &self.0);
        command
    }
}

impl Toolset {
    /// Installs the programs that are not on the `PATH`, unless an earlier run has.
    pub(crate) fn find_or_install(&self) -> Result<SearchPath> {
        let prefix = target("tools").join(self.name);
        let bin = prefix.join("bin");
        let dirs = path_dirs();
        let (programs, mut packages): (Vec<_>, Vec<_>) = self
            .programs
            .iter()
            .copied()
            .filter(|(program, _)| !is_in(&dirs, program))
            .unzip();
        packages.dedup();
        if programs.iter().any(|program| !bin.join(program).is_file()) {
            install_from_conda_forge(&prefix, &packages).map_err(|error| {
                let programs = programs.join(", ");
                format!(
                    "{error}; put micromamba on the PATH, or install these yourself: {programs}"
                )
            })?;
        }
        SearchPath::with(bin)
    }
}

/// Installs the space-separated Debian `packages`, unless their `program` is on the `PATH`.
pub(crate) fn install_from_debian(program: &str, packages: &str) -> Result {
    if is_on_path(program) {
        return Ok(());
    }
    apt_get_as_root(&["update"])?;
    let mut args = vec!["install", "--yes", "--no-install-recommends"];
    args.extend(packages.split(' '));
    apt_get_as_root(&args)
}

/// For each program that is missing, unpacks the Debian package of that name below `target/tools/name`. Installing the
/// package of a server would start it.
pub(crate) fn unpack_from_debian(name: &str, programs: &[&str]) -> Result<SearchPath> {
    let prefix = target("tools").join(name);
    let bin = prefix.join("usr/bin");
    for program in programs {
        if is_on_path(program) || bin.join(program).is_file() {
            continue;
        }
        apt_get_as_root(&["update"])?;
        fs::create_dir_all(&prefix).map_err(file_error(&prefix))?;
        let script =
            r#"cd "$1" && apt-get -qq download "$2" && dpkg-deb -x "$2"_*.deb . && rm "$2"_*.deb"#;
        let mut unpack = Command::new("sh");
        unpack.args(["-c", script, "sh"]).arg(&prefix).arg(program);
        run(&format!("unpack {program}"), &mut unpack)?;
    }
    SearchPath::with(bin)
}

/// A command that runs its arguments as root.
pub(crate) fn as_root() -> Result<Command> {
    let is_root = stdout(Command::new("id").arg("-u"))?.trim() == "0";
    Ok(Command::new(if is_root { "env" } else { "sudo" }))
}

fn apt_get_as_root(args: &[&str]) -> Result {
    let _lock = lock("apt")?;
    let mut apt = as_root()?;
    apt.args(["DEBIAN_FRONTEND=noninteractive", "apt-get", "-qq"]);
    run(&format!("apt-get {}", args.join(" ")), apt.args(args))
}

/// The `program` of this package of conda-forge, whatever version is on the `PATH`.
pub(crate) fn program_of_conda_forge(program: &str, package: &str) -> Result<PathBuf> {
    let prefix = target("tools").join(package.replace('=', "-"));
    let path = prefix.join("bin").join(program);
    if !path.is_file() {
        install_from_conda_forge(&prefix, &[package])?;
    }
    Ok(path)
}

pub(crate) fn install_from_conda_forge(prefix: &Path, packages: &[&str]) -> Result {
    let _lock = lock("micromamba")?;
    let mut create = Command::new("micromamba");
    create.args(["create", "--yes", "--quiet", "--channel", "conda-forge"]);
    create.arg("--prefix").arg(prefix).args(packages);
    run(&format!("install {}", packages.join(", ")), &mut create)
}

pub(crate) fn is_on_path(program: &str) -> bool {
    is_in(&path_dirs(), program)
}

pub(crate) fn path_dirs() -> Vec<PathBuf> {
    env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect()
}

fn is_in(dirs: &[PathBuf], program: &str) -> bool {
    dirs.iter().any(|dir| dir.join(program).is_file())
}
