//! `cargo xtask package`: what people install: a tarball and a package for Debian, of one stripped binary.
//!
//! Both have the manual pages and the completions that the binary prints, so they fit it. The package also has the unit
//! of `deploy/systemd`, a configuration, and a user of its own. The image is built from the same binary with
//! `--image`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Result, root, run, target};

const MAINTAINER: &str = "The FirnDB developers <firn@localhost>";

/// What `dpkg` runs when the package was installed, and before and after it is removed. Data is never removed.
const AFTER_INSTALL: &str = r#"#!/bin/sh
set -e
if [ "$1" = configure ]; then
    if ! getent passwd firn >/dev/null; then
        useradd --system --user-group --home-dir /var/lib/firn --shell /usr/sbin/nologin firn
    fi
    install -d -o firn -g firn -m 0750 /var/lib/firn
    # A unit from before may have named the directory instead.
    if [ -d /var/lib/firn/data ] && ! grep -q '^ *data_dir' /etc/firn/firn.toml; then
        echo 'firn: /etc/firn/firn.toml does not say where the data is: add data_dir = "/var/lib/firn/data" above the' \
            'first [section], then run: dpkg --configure firn' >&2
        exit 1
    fi
    if [ -d /run/systemd/system ]; then
        systemctl daemon-reload
        # A new version takes over at once; the first one waits for `systemctl enable --now firn`.
        systemctl try-restart firn.service
    fi
fi
"#;
const BEFORE_REMOVAL: &str = r#"#!/bin/sh
set -e
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
    systemctl disable --now firn.service
fi
"#;
const SETTINGS: &str =
    "# `firn config print` shows every setting.\ndata_dir = \"/var/lib/firn/data\"\n";

/// The arguments of `cargo xtask package`.
#[derive(Debug, Default, PartialEq)]
struct Options {
    /// The binary to package. Default: a new release build.
    binary: Option<PathBuf>,
    /// Whether to build the container image. Nothing else contacts Docker.
    image: bool,
}

impl Options {
    fn parse(args: &[String]) -> std::result::Result<Self, String> {
        const USAGE: &str = "usage: cargo xtask package [--binary FILE] [--image]";
        let mut options = Self::default();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            match arg.as_str() {
                "--image" => options.image = true,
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
    let options = Options::parse(args)?;
    let binary = match options.binary {
        Some(binary) => binary,
        None => {
            let build = ["build", "--release", "--locked", "--bin", "firn"];
            crate::cargo("build", &build, &[])?;
            target("release/firn")
        }
    };
    let out = target("package");
    if out.exists() {
        fs::remove_dir_all(&out).map_err(|error| format!("{}: {error}", out.display()))?;
    }
    let name = format!(
        "firn-{}-{}-linux",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::ARCH
    );
    let stage = Stage(out.join(&name));
    stage.copy(&binary, "bin/firn", 0o755)?;
    let firn = stage.0.join("bin/firn");
    run("strip", Command::new("strip").arg(&firn))?;
    stage.generated(&firn)?;
    for page in ["README.md", "CHANGELOG.md", "LICENSE"] {
        stage.copy(&root().join(page), page, 0o644)?;
    }
    run(
        "docs",
        Command::new("cp")
            .arg("-r")
            .arg(root().join("docs"))
            .arg(&stage.0),
    )?;
    stage.copy(
        &root().join("deploy/systemd/firn.service"),
        "firn.service",
        0o644,
    )?;
    let tarball = out.join(format!("{name}.tar.gz"));
    let pack = ["--owner=0", "--group=0", "--sort=name", "-czf"];
    run(
        "tarball",
        Command::new("tar")
            .args(pack)
            .arg(&tarball)
            .arg("-C")
            .arg(&out)
            .arg(&name),
    )?;
    println!("{}", tarball.display());
    debian(&out, &stage)?;
    if options.image {
        image(&out, &firn)?;
    }
    Ok(())
}

/// A package for Debian and what is made of it.
fn debian(out: &Path, from: &Stage) -> Result {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let version = env!("CARGO_PKG_VERSION");
    let to = Stage(out.join("deb"));
    for (source, place, mode) in [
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
        ("CHANGELOG.md", "usr/share/doc/firn/changelog.md", 0o644),
    ] {
        to.copy(&from.0.join(source), place, mode)?;
    }
    let pages = to.0.join("usr/share");
    run(
        "manual",
        Command::new("cp")
            .arg("-r")
            .arg(from.0.join("man"))
            .arg(&pages),
    )?;
    let unit =
        fs::read_to_string(from.0.join("firn.service")).map_err(|error| error.to_string())?;
    // The settings say where the data is.
    let unit = unit
        .lines()
        .filter(|line| !line.starts_with("Environment=FIRN_DATA_DIR"));
    let unit: Vec<_> = unit
        .map(|line| line.replace("/usr/local/", "/usr/"))
        .collect();
    to.write(
        "usr/lib/systemd/system/firn.service",
        &(unit.join("\n") + "\n"),
        0o644,
    )?;
    to.write("etc/firn/firn.toml", SETTINGS, 0o644)?;
    let control = format!(
        "Package: firn\nVersion: {version}\nArchitecture: {arch}\nMaintainer: {MAINTAINER}\nSection: database\n\
         Priority: optional\nDepends: libc6 (>= 2.34), passwd\n\
         Description: persistent, ordered, replicated key/value store\n \
         One binary with HTTP, gRPC and the Redis protocol.\n"
    );
    to.write("DEBIAN/control", &control, 0o644)?;
    to.write("DEBIAN/conffiles", "/etc/firn/firn.toml\n", 0o644)?;
    to.write("DEBIAN/postinst", AFTER_INSTALL, 0o755)?;
    to.write("DEBIAN/prerm", BEFORE_REMOVAL, 0o755)?;
    let package = out.join(format!("firn_{version}_{arch}.deb"));
    let built = Command::new("dpkg-deb").arg("--version").output();
    if !built.is_ok_and(|output| output.status.success()) {
        println!("no package for Debian: there is no dpkg-deb");
        return Ok(());
    }
    let build = ["--root-owner-group", "--build"];
    run(
        "deb",
        Command::new("dpkg-deb")
            .args(build)
            .arg(&to.0)
            .arg(&package),
    )?;
    println!("{}", package.display());
    Ok(())
}

fn image(out: &Path, firn: &Path) -> Result {
    let context = Stage(out.join("image"));
    context.copy(firn, "firn", 0o755)?;
    context.copy(
        &root().join("deploy/docker/Dockerfile"),
        "Dockerfile",
        0o644,
    )?;
    let tag = format!("firn:{}", env!("CARGO_PKG_VERSION"));
    let build = ["build", "--target", "local", "-t", &tag];
    run("image", Command::new("docker").args(build).arg(&context.0))?;
    println!("{tag}");
    Ok(())
}

/// A directory that becomes a package.
struct Stage(PathBuf);

impl Stage {
    fn write(&self, place: &str, text: &str, mode: u32) -> Result {
        self.put(place, mode, |path| fs::write(path, text))
    }

    fn copy(&self, from: &Path, place: &str, mode: u32) -> Result {
        self.put(place, mode, |path| fs::copy(from, path).map(drop))
            .map_err(|error| format!("{}: {error}", from.display()))
    }

    fn put(
        &self,
        place: &str,
        mode: u32,
        make: impl FnOnce(&Path) -> std::io::Result<()>,
    ) -> Result {
        use std::os::unix::fs::PermissionsExt as _;
        let path = self.0.join(place);
        let made = path.parent().map_or(Ok(()), fs::create_dir_all);
        let made = made.and_then(|()| make(&path));
        let made = made.and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(mode)));
        made.map_err(|error| format!("{place}: {error}"))
    }

    /// What the binary prints of itself.
    fn generated(&self, firn: &Path) -> Result {
        let man = self.0.join("man/man1");
        fs::create_dir_all(&man).map_err(|error| format!("{}: {error}", man.display()))?;
        run(
            "manual",
            Command::new(firn).args(["man", "--dir"]).arg(&man),
        )?;
        for (shell, name) in [
            ("bash", "firn.bash"),
            ("zsh", "_firn"),
            ("fish", "firn.fish"),
        ] {
            let printed = Command::new(firn).args(["completions", shell]).output();
            let printed = printed.map_err(|error| format!("completions: {error}"))?;
            let text = String::from_utf8_lossy(&printed.stdout).into_owned();
            self.write(&format!("completions/{name}"), &text, 0o644)?;
        }
        Ok(())
    }
}
