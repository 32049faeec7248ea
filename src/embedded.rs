//! Access to hashes, lists and other Redis types in a directly opened data directory, through an in-process service.

use std::sync::{Arc, LazyLock};

use firn_api::limits::Limits;
use firn_backup::restore::RestoreTime;
use firn_engine::{Db, Durability, Namespace};
use firn_io::Env;
use firn_io::clock::Clock;
use firn_service::access::Settings;
use firn_service::redis::Dumped;
use firn_service::{Caller, Core, Parts, Service};

use crate::exit::{Exit, Failure, Result};

/// Shared, to avoid creating an environment for each value.
static ENV: LazyLock<Env> = LazyLock::new(|| Env::os(1));

fn service(db: &Db) -> Service {
    core(db, Arc::clone(&ENV.clock)).serve(Caller::UNRESTRICTED)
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

/// Reads a typed value: a collection's type name and `DUMP` payload, or `None` and the bytes of a segmented string.
pub(crate) fn dump(db: &Db, ns: &Namespace, key: &[u8]) -> Result<Option<Dumped>> {
    let service = service(db);
    let scoped = service
        .scoped_namespace(ns.name())
        .map_err(|e| failure(&e))?;
    service.dumped(&scoped, key).map_err(|e| failure(&e))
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

#[cfg(test)]
mod tests {
    use firn_engine::Options;
    use firn_import::chunked::{MAX_COMMAND_ELEMENTS, rebuild};
    use firn_service::redis::rdb::Object;
    use firn_service::redis::rdb::stream::{GroupObject, PendingObject, StreamObject};

    use super::*;

    /// A stream with deleted entries and a consumer group that has a pending entry.
    fn sample_stream(text: &dyn Fn(u32) -> Vec<u8>) -> StreamObject {
        let pending = PendingObject {
            id: (5, 0),
            consumer: b"ann".to_vec(),
            delivered_ms: 1_700_000_000_000,
            delivery_count: 3,
        };
        StreamObject {
            entries: vec![
                ((5, 0), vec![text(1), text(2)]),
                ((7, 1), vec![text(3), text(4)]),
            ],
            last: (9, 0),
            max_deleted: (8, 0),
            added: 4,
            groups: vec![GroupObject {
                name: b"team".to_vec(),
                last: (7, 1),
                read: Some(2),
                pending: vec![pending],
                consumers: vec![(b"ann".to_vec(), 0, None), (b"bob".to_vec(), 0, None)],
            }],
        }
    }

    /// After rebuilding an object, `DUMP` returns the same object.
    #[test]
    fn collections_of_all_types_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(dir.path().join("db"), Options::default()).unwrap();
        let ns = db.default_namespace();
        let text = |n: u32| format!("element {n}").into_bytes();
        let many = 0..2 * MAX_COMMAND_ELEMENTS as u32 + 1;
        let objects = [
            Object::List(many.clone().map(text).collect()),
            Object::Set(many.clone().map(text).collect()),
            Object::Hash(many.clone().map(|n| (text(n), text(n + 1))).collect()),
            Object::SortedSet(many.map(|n| (text(n), f64::from(n) / 3.0)).collect()),
            Object::HashWithExpiry(vec![
                (text(1), text(2), Some(9_000_000_000_000)),
                (text(3), text(4), None),
            ]),
            Object::Stream(Box::new(sample_stream(&text))),
        ];
        for (n, object) in objects.iter().enumerate() {
            let key = format!("key {n}").into_bytes();
            let mut largest = 0;
            rebuild(&key, object, None, &mut |words| {
                largest = largest.max(words.len());
                command(&db, &ns, words)
            })
            .unwrap();
            assert!(
                largest <= 2 * MAX_COMMAND_ELEMENTS + 2,
                "{largest} arguments"
            );
            let (_, payload) = dump(&db, &ns, &key).unwrap().unwrap();
            let back = firn_service::redis::dump::restore(&payload, usize::MAX).unwrap();
            let sorted = |object: &Object| match object.clone() {
                Object::Set(mut all) => {
                    all.sort();
                    Object::Set(all)
                }
                Object::Hash(mut all) => {
                    all.sort();
                    Object::Hash(all)
                }
                Object::HashWithExpiry(mut all) => {
                    all.sort();
                    Object::HashWithExpiry(all)
                }
                Object::Stream(mut all) => {
                    // The commands do not restore the consumers' activity times.
                    for (_, seen_ms, active_ms) in
                        all.groups.iter_mut().flat_map(|g| &mut g.consumers)
                    {
                        (*seen_ms, *active_ms) = (0, None);
                    }
                    Object::Stream(all)
                }
                Object::SortedSet(mut all) => {
                    all.sort_by(|a, b| a.0.cmp(&b.0));
                    Object::SortedSet(all)
                }
                other => other,
            };
            assert!(sorted(&back) == sorted(object), "object {n}");
        }
    }
}
