//! Test restores: restores the newest backup next to the data, verifies it and removes it.

use std::path::Path;

use firn_backup::base::Base;
use firn_backup::names::BaseName;
use firn_backup::rate_limit::RateLimiter;
use firn_backup::restore::restore;
use firn_backup::{Error, Repository, Result, catalog};
use firn_engine::{Options, verify_dir};
use firn_io::Env;
use firn_io::fs::scratch::ScratchDir;

/// Memory budget of the temporary store.
const MEMORY_BYTES: usize = 32 << 20;

fn io_error(error: firn_io::error::Error) -> Error {
    Error::Engine(error.into())
}

/// Restores and verifies the newest backup in a scratch directory named `name`. Returns its time and version as text.
///
/// # Errors
/// The restore or verification failed, or the disk has too little space.
pub(crate) fn test_restore(
    env: &Env,
    name: &Path,
    (repository, chain): (&Repository, Option<&str>),
    limiter: &RateLimiter,
) -> Result<String> {
    let bases = catalog::choose(repository, None, chain)?;
    let scratch = ScratchDir::create(&env.fs, name).map_err(io_error)?;
    let dir = &scratch.path();
    let restored = check_disk_space(env, dir, repository, &bases)
        .and_then(|()| restore_in(env, dir, (repository, &bases), limiter));
    // Free the space whether or not the restore succeeded.
    scratch.remove().map_err(io_error)?;
    restored
}

fn check_disk_space(
    env: &Env,
    dir: &Path,
    repository: &Repository,
    bases: &[BaseName],
) -> Result<()> {
    let Some(base) = bases.first() else {
        return Ok(());
    };
    let manifest = Base::decode(&repository.get_required(&base.object())?);
    // Allow a quarter more for the replayed log.
    let needed = manifest.map_or(0, |manifest| manifest.bytes() + manifest.bytes() / 4);
    let available = env.fs.space(dir).map_err(io_error)?.available;
    if needed > available {
        let detail =
            format!("not enough disk space: {needed} bytes required, {available} available");
        return Err(Error::Usage(detail));
    }
    Ok(())
}

fn restore_in(
    env: &Env,
    dir: &Path,
    (repository, bases): (&Repository, &[BaseName]),
    limiter: &RateLimiter,
) -> Result<String> {
    let target = dir.join("store");
    let options = Options {
        memory_bytes: MEMORY_BYTES,
        ..Options::default()
    };
    let destination = (&*target, &options);
    let restored = restore(
        repository,
        env,
        (bases, None),
        destination,
        limiter,
        &|_| {},
        &mut |_, _| Ok(()),
    )?;
    if let Some(skipped) = restored.skipped.first() {
        return Err(Error::Damaged(skipped.clone()));
    }
    let report = verify_dir(env, &target, &mut |_| {})?;
    match report.problems.first() {
        Some(problem) => Err(Error::Damaged(problem.detail.clone())),
        None => Ok(restored.describe()),
    }
}
