//! Lints and type-checks JavaScript and TypeScript with the tools that `xtask/javascript` pins.

use std::process::Command;

use crate::{Result, run};

const TOOLS_DIR: &str = "xtask/javascript";

pub(crate) fn check() -> Result {
    for (step, args) in [
        ("npm", "ci --ignore-scripts --no-audit --no-fund"),
        ("eslint", "run --silent lint"),
        ("tsc", "run --silent typecheck"),
    ] {
        let mut npm = Command::new("npm");
        npm.args(["--prefix", TOOLS_DIR]);
        run(step, npm.args(args.split(' ')))?;
    }
    Ok(())
}
