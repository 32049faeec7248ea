//! `cargo xtask package`: builds a tarball, a Debian package and, with `--image`, a container image.
//!
//! All three contain the same stripped binary. The manual pages, the shell completions and the list of required
//! libraries are derived from that binary, so they always match it. macOS gets only the tarball.

mod deb;
mod docs;
mod elf;
mod licences;
mod links;
mod macos;
mod site;
mod stage;
mod trial;

use std::env::consts::{ARCH, OS};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

pub(crate) use self::deb::{deb_name, debian_arch};
use self::docs::Docs;
use self::elf::Requirements;
pub(crate) use self::site::build_site;
use self::stage::{Stage, list_files, set_mode, stdout_of};
use crate::{Result, VERSION, cargo_command, root, run, take_flag, target, tools};

/// The alerting rules and the dashboard: path in the repository, path in the tarball.
const MONITORING_FILES: [(&str, &str); 2] = [
    ("deploy/prometheus/alerts.yml", "prometheus/alerts.yml"),
    ("deploy/grafana/dashboards/firn.json", "grafana/firn.json"),
];

type Fallible<T> = std::result::Result<T, String>;

/// The arguments of `cargo xtask package`.
#[derive(Debug, Default, PartialEq)]
struct Options {
    /// The binary to package. Default: a new build with the `dist` profile.
    binary: Option<PathBuf>,
    /// Whether to build the container image. Nothing else contacts Docker.
    image: bool,
    /// Whether to check the Debian package with lintian.
    lintian: bool,
    /// Whether the binary may need a glibc after [`elf::OLDEST_GLIBC`].
    newer_glibc: bool,
}

impl Options {
    fn parse(args: &[String]) -> Fallible<Self> {
        const USAGE: &str =
            "usage: cargo xtask package [--binary FILE] [--image] [--lintian] [--newer-glibc]";
        let mut options = Self::default();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            match arg.as_str() {
                "--image" => options.image = true,
                "--lintian" => options.lintian = true,
                "--newer-glibc" => options.newer_glibc = true,
                "--binary" => {
                    let file = args.next().filter(|file| !file.starts_with("--"));
                    let file = file.ok_or_else(|| format!("--binary requires a file; {USAGE}"))?;
                    options.binary = Some(file.into());
                }
                other => return Err(format!("unknown argument {other}; {USAGE}")),
            }
        }
        Ok(options)
    }
}

/// Builds the packages in `target/package`.
pub(crate) fn package(args: &[String]) -> Result {
    build(Options::parse(args)?)
}

/// `cargo xtask test-packages`.
pub(crate) fn test_packages(args: &[&str]) -> Result {
    let (uses_systemd, args) = take_flag(args, "--systemd");
    if args.len() > 1 {
        return Err("test-packages takes --systemd and one binary".into());
    }
    if uses_systemd {
        tools::install_from_debian("lintian", "lintian")?;
    }
    build(Options {
        binary: args.first().map(PathBuf::from),
        lintian: uses_systemd,
        ..Options::default()
    })?;
    if uses_systemd {
        return trial::serve_under_systemd(&target("package"));
    }
    trial::serve_from_each(&target("package"))
}

fn build(options: Options) -> Result {
    if cfg!(target_os = "macos") && (options.image || options.lintian) {
        return Err("--image and --lintian need Linux: on macOS, only a tarball is built".into());
    }
    let binary = match options.binary {
        Some(binary) => binary,
        None => {
            run(
                "build",
                &mut cargo_command("build --profile dist --locked --package firn"),
            )?;
            target("dist/firn")
        }
    };
    let docs = Docs::collect(&root())?;

    let out = target("package");
    if cfg!(target_os = "macos") {
        macos::check_libraries(&binary)?;
        return tarball(&out, &binary, &macos::readme_preface(), &docs).map(drop);
    }
    let requirements = Requirements::of(&binary)?;
    if !options.newer_glibc {
        requirements.check_glibc()?;
    }
    let contents = tarball(&out, &binary, &readme_preface(&requirements), &docs)?;
    let deb = deb::build(&out, &contents, &requirements, &docs)?;
    if options.lintian {
        deb::lintian(&deb.ok_or("--lintian needs the Debian package: install dpkg-deb")?)?;
    }
    let context = image_context(&out, &contents)?;
    if options.image {
        image(&context)?;
    }
    Ok(())
}

/// Prints the licences of the binary's dependencies.
pub(crate) fn print_licences() -> Result {
    print!("{}", licences::collect()?);
    Ok(())
}

/// The name of the tarball without `.tar.gz`, which is also the name of the directory in it.
pub(crate) fn tarball_stem(arch: &str, os: &str) -> String {
    format!("firn-{VERSION}-{arch}-{os}")
}

/// The name under which `--image` stores the image.
pub(crate) fn image_tag() -> String {
    format!("firn:{VERSION}")
}

/// Empties `out`, builds the tarball there, and returns the directory with its contents.
fn tarball(out: &Path, binary: &Path, preface: &str, docs: &Docs) -> Fallible<Stage> {
    if out.exists() {
        fs::remove_dir_all(out).map_err(crate::file_error(out))?;
    }
    let name = tarball_stem(ARCH, OS);
    let stage = Stage::new(out.join(&name));
    stage.copy(binary, "bin/firn", 0o755)?;
    let firn = stage.path("bin/firn");
    run("strip", Command::new("strip").arg(&firn))?;

    stage.create_dir("man/man1")?;
    stdout_of(
        Command::new(&firn)
            .args(["man", "--dir"])
            .arg(stage.path("man/man1")),
    )?;
    for page in list_files(&stage.path(""), "man")? {
        set_mode(&stage.path(page), 0o644)?;
    }
    for (shell, file) in [
        ("bash", "firn.bash"),
        ("zsh", "_firn"),
        ("fish", "firn.fish"),
    ] {
        let script = stdout_of(Command::new(&firn).args(["completions", shell]))?;
        stage.write(format!("completions/{file}"), script, 0o644)?;
    }
    if cfg!(target_os = "linux") {
        stage.copy(
            &root().join("deploy/systemd/firn.service"),
            "firn.service",
            0o644,
        )?;
    }
    for (from, to) in MONITORING_FILES {
        stage.copy(&root().join(from), to, 0o644)?;
    }
    docs.install(&stage, "", preface)?;
    stage.write(licences::FILE, licences::collect()?, 0o644)?;

    let tarball = out.join(format!("{name}.tar.gz"));
    let mut tar = Command::new("tar");
    if cfg!(target_os = "macos") {
        tar.args(macos::TAR_FLAGS);
    } else {
        tar.args(["--owner=0", "--group=0", "--sort=name"]);
    }
    tar.arg("-czf").arg(&tarball);
    run("tarball", tar.arg("-C").arg(out).arg(&name))?;
    println!("{}", tarball.display());
    Ok(stage)
}

/// The start of the tarball's README: system requirements and installation. The project's README follows it.
fn readme_preface(requirements: &Requirements) -> String {
    let requirements = requirements.markdown();
    format!(
        r#"# FirnDB {VERSION} for Linux on {ARCH}

This archive contains a prebuilt server. Start it with `bin/firn serve`.

## System requirements

{requirements}
## Install from this archive

To run FirnDB as a systemd service, run as root in this directory:

```sh
useradd --system --user-group --home-dir /var/lib/firn --shell /usr/sbin/nologin firn
install -D -m 0755 bin/firn /usr/local/bin/firn
install -D -m 0644 -t /usr/local/share/man/man1 man/man1/*
mkdir -p /etc/firn /usr/local/share/doc/firn
cp -r *.md LICENSE THIRD-PARTY-LICENSES docs /usr/local/share/doc/firn
touch /etc/firn/firn.toml
install -m 0644 firn.service /etc/systemd/system/firn.service
systemctl enable --now firn
```

`completions/` has the completions for bash, zsh and fish, `prometheus/` the alerting rules, and `grafana/` the
dashboard. The manual is in `docs/`; start with [index.md](docs/index.md). Other files that the manual
mentions, including `deploy/` and `proto/`, are in the source repository. The project's README follows; you can skip
its build steps.

"#
    )
}

/// Collects the files from which Docker or buildah builds the image.
fn image_context(out: &Path, contents: &Stage) -> Fallible<Stage> {
    let context = Stage::new(out.join("image"));
    context.copy(&contents.path("bin/firn"), "firn", 0o755)?;
    context.copy(&contents.path(licences::FILE), licences::FILE, 0o644)?;
    context.copy(
        &root().join("deploy/docker/Dockerfile"),
        "Dockerfile",
        0o644,
    )?;
    Ok(context)
}

/// Builds the image `firn:VERSION` with the local Docker daemon.
fn image(context: &Stage) -> Result {
    let tag = image_tag();
    let build = ["build", "--target", "local", "-t", &tag];
    run(
        "docker build",
        Command::new("docker").args(build).arg(context.path("")),
    )?;
    // The binary must start on the base image, whose glibc may be older than that of this machine.
    let mut start = Command::new("docker");
    run(
        "start the image",
        start.args(["run", "--rm", &tag, "--version"]),
    )?;
    println!("{tag}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::stage::TempStage;
    use super::*;

    fn parse(args: &[&str]) -> Fallible<Options> {
        Options::parse(&args.iter().map(|arg| (*arg).to_owned()).collect::<Vec<_>>())
    }

    #[test]
    fn the_image_is_opt_in() {
        assert!(!parse(&[]).unwrap().image);
        assert!(!parse(&["--binary", "firn"]).unwrap().image);
        let both = Options {
            binary: Some("firn".into()),
            image: true,
            ..Options::default()
        };
        assert_eq!(parse(&["--image", "--binary", "firn"]).unwrap(), both);
        assert_eq!(parse(&["--binary", "firn", "--image"]).unwrap(), both);
    }

    #[test]
    fn invalid_arguments_show_the_usage() {
        for args in [&["--binary"][..], &["--binary", "--image"], &["firn"]] {
            assert!(parse(args).unwrap_err().contains("usage:"), "{args:?}");
        }
    }

    #[test]
    fn the_monitoring_files_exist() {
        for (path, _) in MONITORING_FILES {
            assert!(root().join(path).is_file(), "{path}");
        }
    }

    #[test]
    fn the_shipped_manual_has_no_dead_links() {
        let docs = Docs::collect(&root()).unwrap();
        let stage = TempStage::new("manual");
        let preface = readme_preface(&Requirements::default()) + &macos::readme_preface();
        if let Err(error) = docs.install(&stage, "", &preface) {
            panic!("{error}");
        }
        // Error messages of the server refer to these pages.
        for page in [
            "docs/guides/secure.md",
            "docs/cluster.md",
            "docs/reference/errors.md",
        ] {
            assert!(stage.path(page).is_file(), "{page}");
        }
    }
}
