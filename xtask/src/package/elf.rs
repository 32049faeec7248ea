//! Derives the runtime requirements of a binary from its ELF dynamic section and symbol versions.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use super::Fallible;
use super::stage::stdout_of;

/// The oldest glibc with which a package must start: that of RHEL 9 and Amazon Linux 2023.
pub(super) const OLDEST_GLIBC: &str = "2.34";

/// A project that supplies shared libraries.
struct Provider {
    name: &'static str,
    debian_package: &'static str,
    /// Prefixes of the file names of its libraries.
    libraries: &'static [&'static str],
    /// Prefix of its symbol versions. The rest is the release that introduced the version.
    version_prefix: &'static str,
}

const GLIBC: Provider = Provider {
    name: "glibc",
    debian_package: "libc6",
    libraries: &[
        "libc.so.6",
        "libm.so.6",
        "libdl.so.2",
        "libpthread.so.0",
        "librt.so.1",
        "libutil.so.1",
        "ld-linux",
    ],
    version_prefix: "GLIBC_",
};
const LIBGCC: Provider = Provider {
    name: "libgcc",
    debian_package: "libgcc-s1",
    libraries: &["libgcc_s.so.1"],
    version_prefix: "GCC_",
};
const PROVIDERS: [Provider; 2] = [GLIBC, LIBGCC];

impl Provider {
    fn supplies(&self, library: &str) -> bool {
        self.libraries
            .iter()
            .any(|prefix| library.starts_with(prefix))
    }

    /// The release that introduced a symbol version, as numbers that compare correctly (2.9 before 2.35).
    fn release(&self, symbol_version: &str) -> Option<Vec<u32>> {
        // Not a symbol: the linker adds this version when it uses packed relocations.
        if symbol_version == "GLIBC_ABI_DT_RELR" {
            return Some(vec![2, 36]);
        }
        let parts = symbol_version.strip_prefix(self.version_prefix)?.split('.');
        let mut release: Vec<u32> = parts.map(|part| part.parse().ok()).collect::<Option<_>>()?;
        // dpkg sorts 12.0.0 after 12, so a trailing zero could exclude the release itself.
        while release.len() > 1 && release.last() == Some(&0) {
            release.pop();
        }
        Some(release)
    }
}

/// What a binary needs from shared libraries.
#[derive(Debug, Default)]
pub(super) struct Requirements {
    /// Each library, with the symbol versions that it must define.
    libraries: BTreeMap<String, BTreeSet<String>>,
    /// The imported symbols of each version.
    symbols: BTreeMap<String, Vec<String>>,
}

impl Requirements {
    /// Inspects `binary` with `readelf`, which comes with `strip` in binutils.
    pub(super) fn of(binary: &Path) -> Fallible<Self> {
        let mut readelf = Command::new("readelf");
        readelf
            .env("LC_ALL", "C")
            .args(["--wide", "--dynamic", "--dyn-syms", "--version-info"]);
        let output = stdout_of(readelf.arg(binary)).map_err(|error| {
            format!(
                "cannot list the libraries that {} needs: {error}",
                binary.display()
            )
        })?;
        Ok(Self::parse(&output))
    }

    /// Parses the output of `readelf --dynamic --dyn-syms --version-info`.
    pub(super) fn parse(readelf: &str) -> Self {
        let mut libraries = BTreeMap::<String, BTreeSet<String>>::new();
        let mut symbols = BTreeMap::<String, Vec<String>>::new();
        // The library whose required versions are being listed.
        let mut current = None;
        for line in readelf.lines() {
            let field = |label| line.split_once(label)?.1.split_whitespace().next();
            if let Some(library) = field("Shared library:") {
                libraries
                    .entry(library.trim_matches(['[', ']']).to_owned())
                    .or_default();
            } else if let Some((name, version)) = field(" UND ").and_then(|it| it.split_once('@')) {
                symbols.entry(version.into()).or_default().push(name.into());
            } else if line.starts_with("Version ") {
                // A new section. Versions that the binary itself defines also have a `Name:`.
                current = None;
            } else if let Some(library) = field("File:") {
                current = Some(library);
            } else if let (Some(library), Some(version)) = (current, field("Name:")) {
                libraries
                    .entry(library.to_owned())
                    .or_default()
                    .insert(version.to_owned());
            }
        }
        Self { libraries, symbols }
    }

    /// Fails unless the binary starts with [`OLDEST_GLIBC`]. Weak symbols count too: the loader requires their version.
    pub(super) fn check_glibc(&self) -> Fallible<()> {
        let oldest = GLIBC.release(&format!("GLIBC_{OLDEST_GLIBC}"));
        let mut too_new = BTreeSet::new();
        for version in self.libraries.values().flatten() {
            let is_known_to_fit = GLIBC.release(version).is_some_and(|it| Some(it) <= oldest);
            if version.starts_with(GLIBC.version_prefix) && !is_known_to_fit {
                too_new.insert(match self.symbols.get(version) {
                    Some(names) => format!("{version} for {}", names.join(", ")),
                    None => version.clone(),
                });
            }
        }
        if too_new.is_empty() {
            return Ok(());
        }
        Err(format!(
            "packages must start with glibc {OLDEST_GLIBC}, but the binary needs {}. Build it on Debian 12, and avoid \
             any symbol that remains. For machines like this one only, run `cargo xtask package --newer-glibc`",
            Vec::from_iter(too_new).join("; ")
        ))
    }

    /// The providers in use, each with the oldest release that suffices, if the binary uses symbol versions.
    fn providers(&self) -> Vec<(&'static Provider, Option<String>)> {
        let mut providers = Vec::new();
        for provider in &PROVIDERS {
            let mut libraries = self
                .libraries
                .iter()
                .filter(|(library, _)| provider.supplies(library))
                .peekable();
            if libraries.peek().is_some() {
                let versions = libraries.flat_map(|(_, versions)| versions);
                let newest = versions
                    .filter_map(|version| provider.release(version))
                    .max();
                let dotted = |release: Vec<u32>| {
                    release
                        .iter()
                        .map(u32::to_string)
                        .collect::<Vec<_>>()
                        .join(".")
                };
                providers.push((provider, newest.map(dotted)));
            }
        }
        providers
    }

    /// The libraries and symbol versions that `PROVIDERS` does not cover.
    fn unknown(&self) -> Vec<String> {
        let mut unknown = Vec::new();
        for (library, versions) in &self.libraries {
            let Some(provider) = PROVIDERS.iter().find(|provider| provider.supplies(library))
            else {
                unknown.push(format!("`{library}`"));
                continue;
            };
            let versions = versions
                .iter()
                .filter(|version| provider.release(version).is_none());
            unknown.extend(
                versions.map(|version| format!("`{library}` with symbol version `{version}`")),
            );
        }
        unknown
    }

    /// Entries for the `Depends` field. Fails rather than declare less than the binary needs.
    pub(super) fn debian_packages(&self) -> Fallible<Vec<String>> {
        let unknown = self.unknown();
        if !unknown.is_empty() {
            return Err(format!(
                "cannot derive the Debian dependencies: no known package provides {}; add it to {}",
                unknown.join(", "),
                file!()
            ));
        }
        let entry = |(provider, release): (&Provider, Option<String>)| match release {
            Some(release) => format!("{} (>= {release})", provider.debian_package),
            None => provider.debian_package.to_owned(),
        };
        Ok(self.providers().into_iter().map(entry).collect())
    }

    /// The requirements as text for the tarball's README.
    pub(super) fn markdown(&self) -> String {
        if self.libraries.is_empty() {
            return "The binary is statically linked and needs no shared libraries.\n".to_owned();
        }
        let mut text = "The binary is dynamically linked and needs:\n\n".to_owned();
        for (provider, release) in self.providers() {
            let release =
                release.map_or_else(String::new, |release| format!(" {release} or later"));
            let libraries = self
                .libraries
                .keys()
                .filter(|library| provider.supplies(library));
            let libraries: Vec<_> = libraries.map(|library| format!("`{library}`")).collect();
            text += &format!("* {}{release} ({})\n", provider.name, libraries.join(", "));
        }
        for requirement in self.unknown() {
            text += &format!("* {requirement}\n");
        }
        text + "\n`ldd --version` shows your C library. If it is older or a different one, build from source.\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Abridged output for a release build. The newest version belongs to libm, not to libc.
    const READELF: &str = "
Dynamic section at offset 0x1d8e5a0 contains 30 entries:
 0x0000000000000001 (NEEDED)             Shared library: [libgcc_s.so.1]
 0x0000000000000001 (NEEDED)             Shared library: [libm.so.6]
 0x0000000000000001 (NEEDED)             Shared library: [libc.so.6]

Version needs section '.gnu.version_r' contains 3 entries:
  000000: Version: 1  File: libgcc_s.so.1  Cnt: 2
  0x0040:   Name: GCC_3.0  Flags: none  Version: 5
  0x0060:   Name: GCC_4.2.0  Flags: none  Version: 30
  0x0010: Version: 1  File: libm.so.6  Cnt: 1
  0x0090:   Name: GLIBC_2.35  Flags: none  Version: 15
  0x0020: Version: 1  File: libc.so.6  Cnt: 3
  0x00a0:   Name: GLIBC_2.2.5  Flags: none  Version: 3
  0x0110:   Name: GLIBC_2.9  Flags: none  Version: 16
  0x01f0:   Name: GLIBC_2.34  Flags: none  Version: 2
";

    fn with(more: &str) -> Requirements {
        Requirements::parse(&format!("{READELF}{more}\n"))
    }

    #[test]
    fn the_newest_version_across_all_libraries_counts() {
        let requirements = with("");
        assert_eq!(
            requirements.debian_packages().unwrap(),
            ["libc6 (>= 2.35)", "libgcc-s1 (>= 4.2)"]
        );
        let text = requirements.markdown();
        assert!(
            text.contains("* glibc 2.35 or later (`libc.so.6`, `libm.so.6`)\n"),
            "{text}"
        );
        assert!(
            text.contains("* libgcc 4.2 or later (`libgcc_s.so.1`)\n"),
            "{text}"
        );
    }

    #[test]
    fn a_newer_glibc_is_refused_with_the_symbols_that_need_it() {
        let symbols = "  7: 00 0 FUNC GLOBAL DEFAULT  UND hypot@GLIBC_2.35 (15)\n\
                       8: 00 0 FUNC WEAK   DEFAULT  UND hypotf@GLIBC_2.35 (15)\n\
                       9: 00 0 FUNC GLOBAL DEFAULT  UND dlsym@GLIBC_2.34 (2)";
        let error = with(symbols).check_glibc().unwrap_err();
        assert!(
            error.contains("needs GLIBC_2.35 for hypot, hypotf. "),
            "{error}"
        );
        let check =
            |version| Requirements::parse(&READELF.replace("GLIBC_2.35", version)).check_glibc();
        check("GLIBC_2.29").unwrap();
        for version in ["GLIBC_ABI_DT_RELR", "GLIBC_PRIVATE"] {
            assert!(check(version).unwrap_err().contains(version));
        }
    }

    #[test]
    fn packed_relocations_need_glibc_2_36() {
        let packages = with("Name: GLIBC_ABI_DT_RELR").debian_packages().unwrap();
        assert_eq!(packages[0], "libc6 (>= 2.36)");
    }

    #[test]
    fn versions_that_the_binary_defines_are_not_requirements() {
        let requirements = with("Version definition section\n  Rev: 1  Name: GLIBC_9.9");
        assert_eq!(
            requirements.debian_packages().unwrap()[0],
            "libc6 (>= 2.35)"
        );
    }

    #[test]
    fn unknown_requirements_are_never_dropped() {
        for (line, name) in [
            ("Shared library: [libssl.so.3]", "libssl.so.3"),
            ("Name: GLIBC_PRIVATE", "GLIBC_PRIVATE"),
        ] {
            let requirements = with(line);
            assert!(requirements.debian_packages().unwrap_err().contains(name));
            assert!(requirements.markdown().contains(name));
        }
    }

    #[test]
    fn a_static_binary_needs_nothing() {
        let requirements = Requirements::parse("\nThere is no dynamic section in this file.\n");
        assert!(requirements.debian_packages().unwrap().is_empty());
        assert!(requirements.markdown().contains("statically linked"));
    }

    /// Guards against a change in the output format, which would make every binary look static.
    #[test]
    #[cfg(all(
        target_os = "linux",
        target_env = "gnu",
        not(target_feature = "crt-static")
    ))]
    fn the_installed_readelf_is_understood() {
        let requirements = Requirements::of(&std::env::current_exe().unwrap()).unwrap();
        assert!(
            requirements
                .symbols
                .values()
                .flatten()
                .any(|name| name == "malloc")
        );
        assert!(
            requirements.markdown().contains("* glibc 2."),
            "{requirements:?}"
        );
    }
}
