//! Lints and type-checks JavaScript and TypeScript with the tools that `package-lock.json` pins.

use std::process::Command;

use crate::{Result, run};

pub(crate) fn check() -> Result {
    for (step, args) in [
        ("npm", "ci --ignore-scripts --no-audit --no-fund"),
        ("eslint", "run --silent lint"),
        ("tsc", "run --silent typecheck"),
    ] {
        run(step, Command::new("npm").args(args.split(' ')))?;
    }
    Ok(())
}
