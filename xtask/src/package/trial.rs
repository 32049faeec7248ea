//! Runs `deploy/packages.sh` with the systems that it installs the packages on. These are kept in `target/tools`.

use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::elf::OLDEST_GLIBC;
use crate::{Result, file_error, root, run, target, tools};

/// The Debian release of the Dockerfile's base image.
const DEBIAN_RELEASE: &str = "trixie";
/// The GCC release of RHEL 9 and Amazon Linux 2023. The libgcc of a newer system needs a newer glibc.
const OLDEST_LIBGCC: &str = "libgcc-ng=11";

/// Makes the archive `$2` of the Debian release `$1`. It gets its name only when it is complete.
const BOOTSTRAP: &str = r#"
    dir=$(mktemp -d)
    trap 'rm -rf --one-file-system "$dir"' EXIT
    debootstrap --variant=minbase --include=ca-certificates,passwd "$1" "$dir/root"
    tar -C "$dir/root" --exclude='./dev/*' --exclude='./var/cache/apt/*' --exclude='./var/lib/apt/*' -cf "$2.partial" .
    mv "$2.partial" "$2"
"#;

/// Requires each package in the directory `packages` to serve a put and a get.
pub(super) fn serve_from_each(packages: &Path) -> Result {
    let script = root().join("deploy/packages.sh");
    if cfg!(target_os = "macos") {
        return run("serve", Command::new(script).arg(packages));
    }
    tools::install_from_debian("buildah", "buildah")?;
    tools::install_from_debian("ip", "iproute2")?;
    let mut serve = tools::as_root()?;
    // A network with only loopback has every port free, and shows that no package downloads anything.
    serve.arg(root().join("tests/isolated.sh"));
    serve.arg(script).arg(packages);
    run("serve", serve.arg(oldest_glibc()?).arg(minimal_debian()?))
}

/// Follows the guides for systemd with the packages in this directory.
pub(super) fn serve_under_systemd(packages: &Path) -> Result {
    tools::install_from_debian("debootstrap", "debootstrap debian-archive-keyring")?;
    tools::install_from_debian("systemd-nspawn", "systemd-container")?;
    let mut script = tools::as_root()?;
    script.args(["unshare", "--mount", "deploy/systemd.sh"]);
    run("systemd", script.arg(packages))
}

/// A conda environment with [`OLDEST_GLIBC`] and [`OLDEST_LIBGCC`].
fn oldest_glibc() -> Result<PathBuf> {
    let prefix = target("tools").join(format!("glibc-{OLDEST_GLIBC}"));
    if !prefix.join("lib/libgcc_s.so.1").is_file() {
        let platform = if ARCH == "x86_64" { "64" } else { ARCH };
        let package = format!("sysroot_linux-{platform}={OLDEST_GLIBC}");
        tools::install_from_conda_forge(&prefix, &[&package, OLDEST_LIBGCC])?;
    }
    Ok(prefix)
}

/// An archive of a root file system.
fn minimal_debian() -> Result<PathBuf> {
    let dir = target("tools");
    let archive = dir.join(format!("debian-{DEBIAN_RELEASE}.tar"));
    if !archive.is_file() {
        tools::install_from_debian("debootstrap", "debootstrap debian-archive-keyring")?;
        fs::create_dir_all(&dir).map_err(file_error(&dir))?;
        let mut bootstrap = tools::as_root()?;
        bootstrap.args([
            "unshare",
            "--mount",
            "sh",
            "-euc",
            BOOTSTRAP,
            "sh",
            DEBIAN_RELEASE,
        ]);
        run("debootstrap", bootstrap.arg(&archive))?;
    }
    Ok(archive)
}
