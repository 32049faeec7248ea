//! `cargo xtask release`: the steps of `.github/workflows/release.yml`.
//!
//! The steps collect the files of a release in `target/release-files`. Only `publish` uploads anything, and it does so
//! only if the files of all architectures are there and match their checksums.

mod publish;

use std::env::consts::{ARCH, OS};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::package::{self, deb_name, image_tag, tarball_stem};
use crate::{Result, VERSION, cargo_command, chart, file_error, root, run, stdout, target};
use crate::{tools, variable};

/// The architectures of a release for Linux, in Rust's spelling.
const ARCHITECTURES: [&str; 2] = ["x86_64", "aarch64"];
const MACOS_ARCHITECTURE: &str = "aarch64";
const CHECKSUMS: &str = "SHA256SUMS";

pub(crate) fn release(args: &[&str]) -> Result {
    match *args {
        ["check", tag] => check(tag),
        ["crates"] => crates(),
        ["clients"] => clients(),
        ["packages"] => packages(&[]),
        ["packages", binary] => packages(&["--binary", binary]),
        ["assemble"] => assemble(),
        ["publish", tag] => {
            check(tag)?;
            publish::publish(tag)
        }
        _ => Err(
            "release takes check TAG, crates, clients, packages [BINARY], assemble or publish TAG"
                .into(),
        ),
    }
}

fn check(tag: &str) -> Result {
    check_tag(tag)?;
    notes()?;
    chart::check_version()?;
    check_client_versions()?;
    println!("{tag} is the version of the crates, the clients, the changelog and the chart");
    Ok(())
}

fn check_tag(tag: &str) -> Result {
    if tag.strip_prefix('v') != Some(VERSION) {
        return Err(format!(
            "the tag is {tag}, but Cargo.toml has the version {VERSION}: tag this commit v{VERSION}, or change the version"
        ));
    }
    Ok(())
}

fn check_client_versions() -> Result {
    for (file, field) in [
        ("clients/python/pyproject.toml", "version ="),
        ("clients/typescript/package.json", "\"version\":"),
    ] {
        let path = root().join(file);
        let text = fs::read_to_string(&path).map_err(file_error(&path))?;
        if !text.contains(&format!("{field} \"{VERSION}\"")) {
            return Err(format!("{file} needs the version {VERSION}"));
        }
    }
    Ok(())
}

/// Builds the wheel and the npm package.
fn clients() -> Result {
    run(
        "clients",
        Command::new("sh").arg("clients/build.sh").arg(files_dir()),
    )
}

/// The changelog's section for this version.
fn notes() -> Result<String> {
    let path = root().join("CHANGELOG.md");
    let changelog = fs::read_to_string(&path).map_err(file_error(&path))?;
    let section = section_of(&changelog, VERSION);
    let section = section.ok_or_else(|| format!("CHANGELOG.md needs a section `## {VERSION}`"))?;
    Ok(section.to_owned())
}

/// The text under the heading `## version`, which may have more words, such as a date.
fn section_of<'a>(changelog: &'a str, version: &str) -> Option<&'a str> {
    changelog.split("\n## ").skip(1).find_map(|section| {
        let (heading, text) = section.split_once('\n')?;
        let is_wanted = heading.split(' ').next() == Some(version);
        is_wanted.then_some(text.trim())
    })
}

fn crates() -> Result {
    let mut publish = cargo_command("publish --dry-run --workspace --locked --target-dir");
    // By default cargo would write to target/package, which `cargo xtask package` empties.
    run("crates", publish.arg(target("publish")))
}

/// Builds the files for the system and the architecture of this machine. `flags` go to `cargo xtask package`.
fn packages(flags: &[&str]) -> Result {
    let mut flags = Vec::from_iter(flags.iter().map(|&flag| flag.to_owned()));
    if cfg!(target_os = "macos") {
        package::package(&flags)?;
        return collect(&tarball_name(ARCH, OS));
    }
    tools::install_from_debian("lintian", "lintian")?;
    flags.extend(["--image", "--lintian"].map(str::to_owned));
    package::package(&flags)?;
    collect(&tarball_name(ARCH, OS))?;
    collect(&deb_name(ARCH))?;
    let mut save = Command::new("docker");
    save.args(["save", "--output"]);
    save.arg(files_dir().join(image_name(ARCH)))
        .arg(image_tag());
    run("docker save", &mut save)
}

/// Copies a package to the files of the release.
fn collect(name: &str) -> Result {
    let dir = files_dir();
    fs::create_dir_all(&dir).map_err(file_error(&dir))?;
    let from = target("package").join(name);
    fs::copy(&from, dir.join(name)).map_err(file_error(&from))?;
    Ok(())
}

/// Adds the clients, the chart and the checksums to the files of all architectures.
fn assemble() -> Result {
    let dir = files_dir();
    let missing: Vec<_> = architecture_files()
        .into_iter()
        .filter(|name| !dir.join(name).is_file())
        .collect();
    if !missing.is_empty() {
        return Err(format!(
            "{} lacks {}: run `cargo xtask release packages` on each platform, and copy its files there",
            dir.display(),
            missing.join(", ")
        ));
    }
    clients()?;
    chart::package(&dir, image_repository().as_deref())?;
    // `stdout` runs in the repository, and the list must have bare file names.
    let mut sha256sum = Command::new("env");
    sha256sum.arg("--chdir").arg(&dir).arg("sha256sum");
    let checksums = stdout(sha256sum.args(release_files()))?;
    print!("{checksums}");
    let path = dir.join(CHECKSUMS);
    fs::write(&path, checksums).map_err(file_error(&path))
}

fn files_dir() -> PathBuf {
    target("release-files")
}

fn tarball_name(arch: &str, os: &str) -> String {
    format!("{}.tar.gz", tarball_stem(arch, os))
}

/// The file name of the image, as `docker save` writes it.
fn image_name(arch: &str) -> String {
    format!("firn-{VERSION}-{arch}-image.tar")
}

fn architecture_files() -> Vec<String> {
    let names = |arch| {
        [
            tarball_name(arch, "linux"),
            deb_name(arch),
            image_name(arch),
        ]
    };
    let mut files = Vec::from_iter(ARCHITECTURES.into_iter().flat_map(names));
    files.push(tarball_name(MACOS_ARCHITECTURE, "macos"));
    files
}

/// Every file of a release but the checksums.
fn release_files() -> Vec<String> {
    let mut names = architecture_files();
    names.push(chart::archive_name());
    names.push(format!("firn_client-{VERSION}-py3-none-any.whl"));
    names.push(format!("firn-client-{VERSION}.tgz"));
    names
}

/// The host of the container registry and a path below it, if the release goes to one.
fn registry() -> Option<String> {
    variable("REGISTRY").map(|registry| registry.trim_end_matches('/').to_owned())
}

fn image_repository() -> Option<String> {
    registry().map(|registry| format!("{registry}/firn"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tag_must_be_the_version() {
        check_tag(&format!("v{VERSION}")).unwrap();
        for tag in [VERSION, &format!("v{VERSION}0"), "v0.1.0", "main", ""] {
            assert!(check_tag(tag).unwrap_err().contains(VERSION), "{tag}");
        }
    }

    #[test]
    fn notes_are_the_section_of_one_version() {
        let changelog =
            "# Log\n\n## 1.2.30\n\nc\n\n## 1.2.3 (date)\n\n### Added\n\nb\n\n## 1.2.2\n\na\n";
        assert_eq!(section_of(changelog, "1.2.3"), Some("### Added\n\nb"));
        assert_eq!(section_of(changelog, "1.2"), None);
    }

    #[test]
    fn the_clients_have_this_version() {
        check_client_versions().unwrap();
    }

    #[test]
    fn the_changelog_names_this_version() {
        notes().unwrap();
    }
}
