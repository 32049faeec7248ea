//! The command line, and the build that it selects.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use super::machine;
use super::parts::{PARTS, Part};
use super::results::{FULL_ROUNDS, OWN, PREVIOUS};
use super::session::Protocol;
use super::systems::{Kind, Rival};
use crate::Result;

pub(super) const HELP: &str = "\
Usage: cargo xtask bench [PART...] [FLAG...]
       cargo xtask bench --render

Measures these parts, or all, and stores the results in bench/results. From those it writes the
tables and plots of docs/benchmarks.md, and the README's figures. --render only writes.
The data is below TMPDIR, which needs 15 GB on a disk.

  Part         Measures                                  Needs
  api          put, get, batch and range on one server   etcd
  sustained    ten minutes of writes, for two sizes      kvrocks, root
  load         latency of gets and puts at fixed rates   etcd, redis-server, kvrocks
  overload     timely replies, up to 3x the capacity     haproxy, openssl, taskset, root
  ycsb         YCSB A to F, on data beyond memory        kvrocks, root
  client       sustained and ycsb, by the Rust client    root
  outgrow      gets, as the data outgrows memory         kvrocks, root
  restart      restart after kill -9, memory and disk    etcd, redis-server, kvrocks
  cluster      three nodes, and failover                 etcd
  redis        Redis commands on data in memory          redis-server, valkey-server, kvrocks
  collections  Redis commands on data beyond memory      kvrocks, root
  search       FT.SEARCH                                 sqlite3
  embedded     the engine of this checkout               libclang, ROCKSDB_LIB_DIR
  demos        the six `firn demo` commands

  --quick          Try it with little data and one short round. Writes only to target/bench
  --rounds N       The number of rounds (default 3). Fewer are labelled as a trial
  --profile NAME   The Cargo profile of the server (default release)
  --binary FILE    Measure this server instead of building one. Needs --profile and --commit
  --commit HASH    The commit that FILE was built from
  --previous FILE  Let this older server take turns too, except in embedded and demos. Prints how
                   the two compare, and does not store its figures
";

const TURN: Duration = Duration::from_secs(2);
const QUICK_DIVISOR: u64 = 50;

/// A binary of the server, and its name in the results.
pub(super) struct Build {
    pub(super) name: &'static str,
    pub(super) path: PathBuf,
}

pub(super) struct Options {
    pub(super) parts: Vec<&'static Part>,
    pub(super) firn: Build,
    previous: Option<Build>,
    pub(super) rounds: u64,
    pub(super) is_quick: bool,
    is_prebuilt: bool,
    profile: String,
    commit: String,
}

impl Options {
    pub(super) fn parse(args: &[&str]) -> Result<Self> {
        let is_quick = args.contains(&"--quick");
        let mut rounds = if is_quick { 1 } else { FULL_ROUNDS };
        let mut parts = Vec::new();
        let mut binary = None;
        let mut previous = None;
        let mut profile = None;
        let mut commit = None;
        let mut args = args.iter().copied();
        while let Some(arg) = args.next() {
            let mut value = || args.next().ok_or(format!("{arg} needs a value"));
            match arg {
                "--quick" => {}
                "--rounds" => rounds = value()?.parse().unwrap_or(0),
                "--binary" => binary = Some(std::path::absolute(value()?)?),
                "--previous" => previous = Some(std::path::absolute(value()?)?),
                "--profile" => profile = Some(value()?),
                "--commit" => commit = Some(value()?.to_owned()),
                _ => {
                    let part = PARTS.iter().find(|part| part.name == arg);
                    parts.push(part.ok_or(format!("no part or flag {arg:?}; see --help"))?);
                }
            }
        }
        if rounds == 0 {
            return Err("--rounds needs a positive number".into());
        }
        let is_prebuilt = binary.is_some();
        if is_prebuilt != commit.is_some() || is_prebuilt && profile.is_none() {
            return Err(
                "pass --binary, --commit and --profile together: the results name the build".into(),
            );
        }
        if parts.is_empty() {
            parts.extend(&PARTS);
        }
        let profile = profile.unwrap_or("release");
        let dir = if profile == "dev" { "debug" } else { profile };
        Ok(Self {
            parts,
            firn: Build {
                name: OWN,
                path: binary.unwrap_or_else(|| target(dir).join("firn")),
            },
            previous: previous.map(|path| Build {
                name: PREVIOUS,
                path,
            }),
            rounds,
            is_quick,
            is_prebuilt,
            profile: profile.to_owned(),
            commit: commit.map_or_else(machine::commit, Ok)?,
        })
    }

    /// Builds the server unless it was given, and checks that it runs.
    pub(super) fn build(&self) -> Result {
        if !self.is_prebuilt {
            cargo_build(&["--locked", "--package=firn", "--profile", &self.profile])?;
        }
        self.builds()
            .try_for_each(|build| machine::version(&build.path).map(drop))
    }

    pub(super) fn builds(&self) -> impl Iterator<Item = &Build> {
        std::iter::once(&self.firn).chain(&self.previous)
    }

    /// The builds of FirnDB, and then these rivals.
    pub(super) fn kinds(&self, protocol: Protocol, rivals: &[Rival]) -> Vec<Kind<'_>> {
        let own = self.builds().map(|build| Kind::Firn(build, protocol));
        own.chain(rivals.iter().copied().map(Kind::Rival)).collect()
    }

    /// How long one system runs one workload in one round.
    pub(super) fn turn(&self) -> Duration {
        self.timed(TURN)
    }

    /// A time, which `--quick` reduces.
    pub(super) fn timed(&self, full: Duration) -> Duration {
        Duration::from_millis(self.sized(full.as_millis() as u64))
    }

    /// An amount of data, which `--quick` reduces.
    pub(super) fn sized(&self, full: u64) -> u64 {
        if self.is_quick {
            full / QUICK_DIVISOR
        } else {
            full
        }
    }

    pub(super) fn describe(&self) -> Result<Value> {
        Ok(json!({
            "version": machine::version(&self.firn.path)?,
            "commit": self.commit,
            "profile": self.profile,
            "machine": machine::describe()?,
            "date": machine::output(Command::new("date").args(["-u", "+%F"]))?,
            "rounds": self.rounds,
            "quick": self.is_quick,
        }))
    }
}

/// A path below cargo's target directory.
pub(super) fn target(name: &str) -> PathBuf {
    let dir = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    PathBuf::from(dir).join(name)
}

pub(super) fn cargo_build(args: &[&str]) -> Result {
    let mut cargo = Command::new("cargo");
    // `cargo run` set these for this program. Build scripts that watch them would run again.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    if !cargo.arg("build").args(args).status()?.success() {
        return Err(format!("cargo build {} failed", args.join(" ")).into());
    }
    Ok(())
}
