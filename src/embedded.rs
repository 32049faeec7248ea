//! Access to hashes, lists and other Redis types in a directly opened data directory, through an in-process service.

use std::sync::{Arc, LazyLock};

use firn_api::limits::Limits;
use firn_backup::restore::RestoreTime;
use firn_engine::{Db, Durability, Namespace};
use firn_io::Env;
use firn_io::clock::Clock;
use firn_service::access::Settings;
use firn_service::redis::Dumped;
use firn_service::redis::value::Reply;
use firn_service::store::ScopedNamespace;
use firn_service::{Caller, Core, Parts, Service};

use crate::exit::Result;

/// Shared, to avoid creating an environment for each value.
static ENV: LazyLock<Env> = LazyLock::new(|| Env::os(1));

fn service(db: &Db) -> Service {
    core_of(db).serve(Caller::UNRESTRICTED)
}

/// A service for a database that no server has open.
pub(crate) fn core_of(db: &Db) -> Core {
    core(db, Arc::clone(&ENV.clock))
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
            value_bytes: firn_api::limits::MAX_VALUE_BYTES,
            inflight_bytes: 1 << 40,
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

/// Reads typed values.
pub(crate) struct Dumper(Service, ScopedNamespace);

impl Dumper {
    pub(crate) fn new(db: &Db, ns: &Namespace) -> Result<Self> {
        let service = service(db);
        let scoped = service
            .store()
            .scoped_namespace(service.caller(), ns.name())?;
        Ok(Self(service, scoped))
    }

    /// A collection's type name and `DUMP` payload, or `None` and the bytes of a segmented string.
    pub(crate) fn dump(&self, key: &[u8]) -> Result<Option<Dumped>> {
        Ok(self.0.redis().dumped(self.0.caller(), &self.1, key)?)
    }
}

/// Runs a Redis data command. Returns the text of a string or integer reply.
pub(crate) fn command(db: &Db, ns: &Namespace, words: &[&[u8]]) -> Result<Vec<u8>> {
    let words = words.iter().map(|word| word.to_vec()).collect();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    match runtime
        .block_on(service(db).command(ns.name(), &[words]))?
        .pop()
    {
        Some(Reply::Bytes(bytes)) => Ok(bytes),
        Some(Reply::Integer(number)) => Ok(number.to_string().into()),
        _ => Ok(Vec::new()),
    }
}

/// Runs the service's post-restore steps on a restored store. Returns whether the backup contained users.
pub(crate) fn post_restore(
    db: &Db,
    restore_time: &RestoreTime,
    with_users: bool,
) -> std::result::Result<bool, String> {
    let core = core(db, Arc::clone(&restore_time.clock));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    let had_users = runtime.block_on(core.post_restore(restore_time.elapsed_ms, with_users));
    had_users.map_err(|error| error.detail)
}
