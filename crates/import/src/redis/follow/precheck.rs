//! The checks of a snapshot before it replaces the keys of the target, which may be the only copy.
//!
//! They change no key and no state, so after a refusal or a crash the target is still at its stored position.

use std::collections::BTreeMap;

use firn_service::redis::import::{batch, held};
use xxhash_rust::xxh3::xxh3_64;

use crate::entry::now_ms;
use crate::error::{Cause, Failure, Result};
use crate::input::Rewindable;
use crate::messages::warn;
use crate::redis::follow::session::Session;
use crate::redis::rdb;
use crate::redis::replay::{Destination, Position, Replayer, Settings};
use crate::redis::target::Refusal;
use crate::text::{count, show_key};

/// The number of keys that a source with a new history may lack in a namespace, if they are less than half of it.
const MAX_LOST_KEYS: u64 = 100;

/// A record of no known type. The target applies the records before it, fails, and undoes them.
const INVALID_RECORD: [u8; 1] = [0];
/// The target's error for that record.
const INVALID_BATCH: &str = "invalid import batch";

/// Lets the target check each batch against its own limits and permissions, without keeping any.
struct Rehearsal<'s, 'a>(&'s mut Session<'a>);

impl Destination for Rehearsal<'_, '_> {
    const IS_REHEARSAL: bool = true;

    fn apply(&mut self, batch: &[u8], _: &Position) -> std::result::Result<(), Refusal> {
        if batch == batch::HEADER {
            return Ok(());
        }
        let batch = [batch, &INVALID_RECORD].concat();
        match self.0.call(&[b"APPLY", &batch]) {
            Err(refusal) if !refusal.says(INVALID_BATCH) => Err(refusal),
            _ => Ok(()),
        }
    }

    fn existing_databases(&mut self) -> Result<Vec<u64>> {
        self.0.existing_databases()
    }

    fn create(&mut self, namespace: &str) -> Result<()> {
        self.0.create(namespace)
    }

    fn check_deletable(&mut self, namespace: &str) -> Result<()> {
        self.0.check_deletable(namespace)
    }
}

/// Fails if loading the snapshot would fail because of its contents.
pub(super) fn rehearse(
    session: &mut Session<'_>,
    settings: Settings<'_>,
    snapshot: &Rewindable,
) -> Result<()> {
    let position = session.state.position.clone();
    let mut replayer = Replayer::new(Rehearsal(session), settings);
    replayer.rewind(position);
    let loaded = replayer.load(&mut snapshot.open()?, false);
    loaded.and_then(|()| replayer.flush()).map_err(|failure| {
        let advice = match &failure.advice {
            Some(advice) => format!("nothing was deleted in FirnDB; {advice}"),
            None => "nothing was deleted in FirnDB".into(),
        };
        failure.advise(advice)
    })
}

/// Fails if the snapshot lacks many of the keys in `namespaces`, which maps databases to their namespaces.
///
/// This is for a source whose history is not the one that was followed, as after a restart. Nothing says whether its
/// clients have deleted the missing keys, or whether it has lost them. The check takes 8 bytes of memory per key.
pub(super) fn require_known_keys(
    session: &Session<'_>,
    namespaces: &BTreeMap<u64, String>,
    snapshot: &Rewindable,
) -> Result<()> {
    let mut hashes: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    rdb::each_key(snapshot, &mut |db, key| {
        if namespaces.contains_key(&db) {
            hashes.entry(db).or_default().push(xxh3_64(key));
        }
    })?;
    let is_empty = hashes.is_empty();
    for (db, namespace) in namespaces {
        let mut hashes = hashes.remove(db).unwrap_or_default();
        hashes.sort_unstable();
        let loss = Loss::of(session, namespace, &hashes)?;
        let Some(first) = &loss.first else {
            continue;
        };
        let how = if is_empty {
            "has restarted without any keys"
        } else {
            "has restarted or was replaced"
        };
        let message = format!(
            "the source {how}, and lacks {} of the {} keys in the namespace {namespace}, such as {first}",
            count(loss.lost),
            count(loss.total)
        );
        if loss.lost > MAX_LOST_KEYS || 2 * loss.lost >= loss.total {
            let advice = "nothing was deleted, because FirnDB may have the only copy: save it with `firn export`, \
                          keep it with --cut-over --offline, or delete it with --resync";
            return Err(Failure::new(Cause::Refused, message).advise(advice));
        }
        warn(format_args!("{message}; the snapshot deletes them"));
    }
    Ok(())
}

/// What a snapshot would delete in a namespace. Keys whose real expiry time has passed do not count.
#[derive(Default)]
struct Loss {
    total: u64,
    lost: u64,
    first: Option<String>,
}

impl Loss {
    /// `kept` has the sorted hashes of the snapshot's keys.
    fn of(session: &Session<'_>, namespace: &str, kept: &[u64]) -> Result<Self> {
        let now_ms = now_ms();
        let scanned = session.retry(|| {
            let mut loss = Self::default();
            session.target.scan_keys(namespace, &mut |key, expiry| {
                if expiry.is_some_and(|at| held::release(at) <= now_ms) {
                    return;
                }
                loss.total += 1;
                if kept.binary_search(&xxh3_64(key)).is_err() {
                    loss.lost += 1;
                    loss.first.get_or_insert_with(|| show_key(key));
                }
            })?;
            Ok(loss)
        });
        scanned.map_err(|refusal| {
            refusal.failure.advise(
                "the source has restarted or was replaced, and FirnDB may have keys that it lacks: --resync deletes \
                 them unseen",
            )
        })
    }
}
