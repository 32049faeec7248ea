//! Access to hashes, lists and other Redis types in a directly opened data directory, through an in-process service.

use std::sync::{Arc, LazyLock};

use firn_api::limits::Limits;
use firn_backup::restore::Era;
use firn_engine::{Db, Durability, Namespace};
use firn_io::Env;
use firn_io::clock::Clock;
use firn_service::access::Settings;
use firn_service::{Caller, Core, Parts, Service};

use crate::exit::{Exit, Failure, Result};

/// Shared, to avoid creating an environment for each value.
static ENV: LazyLock<Env> = LazyLock::new(|| Env::os(1));

fn service(db: &Db) -> Service {
    core(db, Arc::clone(&ENV.clock)).serve(Caller::ANYBODY)
}

fn core(db: &Db, clock: Arc<dyn Clock>) -> Core {
    let env = ENV.clone();
    let parts = Parts {
        clock,
        fs: env.fs,
        exec: env.exec,
        // The limits can be generous because there are no other clients to protect.
        limits: Limits {
            body_bytes: 500 << 20,
            ..Limits::default()
        },
        durability: Durability::Buffered,
        write_delay: std::time::Duration::from_secs(60),
        checkpoint_dir: std::path::PathBuf::new(),
        access: Settings::default(),
        entropy: env.entropy,
    };
    Core::new(db.clone(), parts)
}

fn failure(error: &firn_service::error::Error) -> Failure {
    Failure::new(Exit::Refused, error.detail.clone())
}

/// Returns the type name and `DUMP` payload of a key that holds a non-string value.
pub(crate) fn dumped(
    db: &Db,
    ns: &Namespace,
    key: &[u8],
) -> Result<Option<(&'static str, Vec<u8>)>> {
    let service = service(db);
    let place = service.place(ns.name()).map_err(|e| failure(&e))?;
    service.dumped(&place, key).map_err(|e| failure(&e))
}

/// Runs a Redis data command.
pub(crate) fn command(db: &Db, ns: &Namespace, words: &[&[u8]]) -> Result<()> {
    let words = words.iter().map(|word| word.to_vec()).collect();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let done = runtime.block_on(service(db).command(ns.name(), &[words]));
    done.map(drop).map_err(|e| failure(&e))
}

/// Runs the service's post-restore steps on a restored store. Returns whether the backup contained users.
pub(crate) fn renew(db: &Db, era: &Era, with_users: bool) -> std::result::Result<bool, String> {
    let core = core(db, Arc::clone(&era.clock));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    let renewed = runtime.block_on(core.renew(era.passed_ms, with_users));
    renewed.map_err(|error| error.detail)
}
