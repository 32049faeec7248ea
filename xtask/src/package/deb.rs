//! Builds the Debian package from the contents of the tarball.

use std::path::Path;
use std::process::Command;

use super::docs::Docs;
use super::elf::Requirements;
use super::stage::{Stage, list_files, read};
use super::{Fallible, VERSION};
use crate::{Result, run};

const MAINTAINER: &str = "The FirnDB developers <firn@localhost>";
const DOC_DIR: &str = "usr/share/doc/firn";

/// Runs after installation or upgrade: creates the service's user and directory.
const POSTINST: &str = r#"#!/bin/sh
set -e
if [ "$1" = configure ]; then
    if ! getent passwd firn >/dev/null; then
        useradd --system --user-group --home-dir /var/lib/firn --shell /usr/sbin/nologin firn
    fi
    install -d -o firn -g firn -m 0750 /var/lib/firn
    # An earlier unit file may have set the data directory. Do not restart on an empty one.
    if [ -d /var/lib/firn/data ] && ! grep -q '^ *data_dir' /etc/firn/firn.toml; then
        echo 'firn: /etc/firn/firn.toml does not set the data directory: add data_dir = "/var/lib/firn/data"' \
            'above the first [section], then run: dpkg --configure firn' >&2
        exit 1
    fi
    if [ -d /run/systemd/system ]; then
        systemctl daemon-reload
        # An upgrade restarts a running server. A first installation needs `systemctl enable --now firn`.
        systemctl try-restart firn.service
    fi
fi
"#;

/// Runs before removal: stops the service. Removing the package never deletes data.
const PRERM: &str = r#"#!/bin/sh
set -e
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
    systemctl disable --now firn.service
fi
"#;

const CONFIG: &str = "# `firn config print` shows every setting. The manual is in /usr/share/doc/firn/docs.\n\
                      data_dir = \"/var/lib/firn/data\"\n";

/// Files copied from the tarball: path in the tarball, path in the package, mode.
const FILES: [(&str, &str, u32); 5] = [
    ("bin/firn", "usr/bin/firn", 0o755),
    (
        "completions/firn.bash",
        "usr/share/bash-completion/completions/firn",
        0o644,
    ),
    (
        "completions/_firn",
        "usr/share/zsh/vendor-completions/_firn",
        0o644,
    ),
    (
        "completions/firn.fish",
        "usr/share/fish/vendor_completions.d/firn.fish",
        0o644,
    ),
    ("LICENSE", "usr/share/doc/firn/copyright", 0o644),
];

/// Builds the package in `out`. Skips it with a message if `dpkg-deb` is not installed.
pub(super) fn build(
    out: &Path,
    tarball: &Stage,
    requirements: &Requirements,
    docs: &Docs,
) -> Result {
    let probe = Command::new("dpkg-deb").arg("--version").output();
    if !probe.is_ok_and(|output| output.status.success()) {
        println!("skipped the Debian package: dpkg-deb is not installed");
        return Ok(());
    }
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let stage = Stage::new(out.join("deb"));
    stage.write("DEBIAN/control", control(arch, requirements)?, 0o644)?;
    stage.write("DEBIAN/conffiles", "/etc/firn/firn.toml\n", 0o644)?;
    stage.write("DEBIAN/postinst", POSTINST, 0o755)?;
    stage.write("DEBIAN/prerm", PRERM, 0o755)?;
    stage.write("etc/firn/firn.toml", CONFIG, 0o644)?;
    for (from, to, mode) in FILES {
        stage.copy(&tarball.path(from), to, mode)?;
    }
    for page in list_files(&tarball.path(""), "man")? {
        stage.copy(&tarball.path(&page), format!("usr/share/{page}"), 0o644)?;
    }
    let unit = packaged_unit(&String::from_utf8_lossy(&read(
        &tarball.path("firn.service"),
    )?));
    stage.write("usr/lib/systemd/system/firn.service", unit, 0o644)?;
    docs.install(&stage, DOC_DIR, "")?;

    let package = out.join(format!("firn_{VERSION}_{arch}.deb"));
    let mut dpkg_deb = Command::new("dpkg-deb");
    dpkg_deb.args(["--root-owner-group", "--build"]);
    run("deb", dpkg_deb.arg(stage.path("")).arg(&package))?;
    println!("{}", package.display());
    Ok(())
}

fn control(arch: &str, requirements: &Requirements) -> Fallible<String> {
    let mut depends = requirements.debian_packages()?;
    // `postinst` calls `useradd`.
    depends.push("passwd".to_owned());
    let depends = depends.join(", ");
    Ok(format!(
        "Package: firn\nVersion: {VERSION}\nArchitecture: {arch}\nMaintainer: {MAINTAINER}\nSection: database\n\
         Priority: optional\nDepends: {depends}\nRecommends: ca-certificates\n\
         Description: persistent, ordered, replicated key/value store\n \
         One binary with HTTP, gRPC and the Redis protocol.\n"
    ))
}

/// Adapts the systemd unit to the package: no instructions for manual installation, paths under `/usr`, and the data
/// directory taken from `firn.toml`.
fn packaged_unit(unit: &str) -> String {
    unit.lines()
        .skip_while(|line| line.starts_with('#'))
        .filter(|line| !line.starts_with("Environment=FIRN_DATA_DIR"))
        .map(|line| line.replace("/usr/local/", "/usr/") + "\n")
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn depends_comes_from_the_binary() {
        let readelf = "(NEEDED) Shared library: [libc.so.6]\nFile: libc.so.6\nName: GLIBC_2.39\n";
        let control = control("amd64", &Requirements::parse(readelf)).unwrap();
        assert!(
            control.contains("\nDepends: libc6 (>= 2.39), passwd\n"),
            "{control}"
        );
    }

    #[test]
    fn the_unit_uses_the_paths_of_the_package() {
        let unit = packaged_unit(include_str!("../../../deploy/systemd/firn.service"));
        assert!(unit.starts_with("[Unit]\n"), "{unit}");
        assert!(
            unit.contains(&format!("\nDocumentation=file:///{DOC_DIR}\n")),
            "{unit}"
        );
        assert!(unit.contains("\nExecStart=/usr/bin/firn serve "), "{unit}");
        assert!(!unit.contains("FIRN_DATA_DIR"), "{unit}");
    }
}
