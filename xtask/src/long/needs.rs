//! What a check needs, and cannot install from a package registry. No probe here contacts a server.

use std::path::Path;
use std::process::Command;

use crate::{arm, isolated, stdout, target, tools};

pub(super) enum Need {
    /// Space-separated programs on the `PATH`.
    Programs(&'static str),
    Root,
    /// The right to run `tests/isolated.sh`.
    Namespace,
    /// The commits of the earlier releases.
    History,
    ArmTarget,
    /// A download from this service.
    Internet(&'static str),
    /// A clone from GitHub, unless this path below the target directory has it.
    Checkout(&'static str),
}

impl Need {
    /// What this machine lacks, if anything.
    pub(super) fn lack(&self, has_internet: bool) -> Option<String> {
        let (is_met, what) = match *self {
            Self::Programs(programs) => {
                let missing = Vec::from_iter(
                    programs
                        .split(' ')
                        .filter(|program| !tools::is_on_path(program)),
                );
                (
                    missing.is_empty(),
                    format!("{} on the PATH", missing.join(", ")),
                )
            }
            Self::Root => (
                cfg!(target_os = "linux") && output("id", "-u") == "0",
                "root on Linux".into(),
            ),
            Self::Namespace => (
                stdout(&mut isolated(&Command::new("true"))).is_ok(),
                "`unshare`, `ip` and the right to create a network namespace".into(),
            ),
            Self::History => (
                output("git", "rev-parse --is-shallow-repository") == "false",
                "the git history: run `git fetch --unshallow`".into(),
            ),
            Self::ArmTarget => {
                let libraries = output(
                    "rustc",
                    &format!("--print target-libdir --target {}", arm::TARGET),
                );
                let what = format!("Rust's target {}, or --internet to add it", arm::TARGET);
                (has_internet || Path::new(&libraries).is_dir(), what)
            }
            Self::Internet(service) => (has_internet, format!("{service}: pass --internet")),
            Self::Checkout(path) => (
                has_internet || target(path).exists(),
                format!("a clone in target/{path}, or --internet to get it from GitHub"),
            ),
        };
        (!is_met).then_some(what)
    }
}

/// Empty if the program fails.
fn output(program: &str, args: &str) -> String {
    let text = stdout(Command::new(program).args(args.split(' ')));
    text.unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_missing_is_named() {
        assert_eq!(Need::Programs("sh").lack(false), None);
        assert_eq!(
            Need::Programs("sh no-such-program").lack(true).unwrap(),
            "no-such-program on the PATH"
        );
        assert!(
            Need::Checkout("no-such-clone")
                .lack(false)
                .unwrap()
                .contains("--internet")
        );
        assert_eq!(Need::Checkout("no-such-clone").lack(true), None);
    }
}
