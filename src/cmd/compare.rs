//! `firn compare`: reports the keys that differ between a Redis server and FirnDB.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::time::Duration;

use clap::Args;
use firn_import::entry::now_ms;
use firn_import::redis::digest::{NOT_READ, Summarized, Summarizer, Summary, WholeSource};
use firn_import::redis::export::HELD_EXPIRY;
use firn_import::redis::identity::{TargetKeys, require_other_keys};
use firn_import::redis::rdb::Databases;
use firn_io::clock::{Clock as _, SystemClock};
use firn_service::redis::import::held;

use crate::exit::{Exit, Failure, Result};
use crate::flags::{SourceArgs, StoreArgs};
use crate::output;
use crate::store::{Access, Range, Store};
use crate::text::{count, escape};

/// Compare the keys of a Redis or Valkey server with those of FirnDB
///
/// Prints one line for each key whose type, value or expiry differs, or that only one side has: the database, the
/// difference and the key, separated by tabs. The exit code is 1 if any key differs. Keys that differ are read again a
/// few times, so that writes which a follower has not applied yet are not reported. Memory use is about 150 bytes for
/// each key of the largest database. A key that would take Redis near its `maxmemory` is not read, and counts as a
/// difference. The exit code is 1 too if Redis is full and evicts keys, because a follower deletes those as well.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn compare redis://127.0.0.1:6379\n  firn compare rediss://ada@cache:6380 --db 2 --ns shop"
)]
pub(crate) struct CompareArgs {
    /// Redis server, or any node of a Redis Cluster: redis://USER@HOST:PORT, or rediss:// for TLS
    #[arg(value_name = "URL")]
    url: String,
    /// Redis database to compare with --ns, or `all` [default: all]
    #[arg(long, value_name = "NUMBER")]
    db: Option<Databases>,
    /// Number of times to read differing keys again
    #[arg(long, value_name = "COUNT", default_value_t = 3)]
    recheck: u32,
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    source: SourceArgs,
}

const RECHECK_DELAY: Duration = Duration::from_millis(300);
/// More differences than this are not caused by lag, and are not read again.
const MAX_RECHECKED_KEYS: usize = 100_000;
/// How far expiry times may differ if the source reports only TTLs.
const TTL_TOLERANCE_MS: u64 = 2_000;
/// How many keys are read again at a time. The two sides are then read at nearly the same time.
const RECHECKED_TOGETHER: usize = 500;
/// How many keys a scan of FirnDB may read for each key that differs.
const SCANNED_PER_KEY: u64 = 64;
const TOO_LARGE: &str = "not compared: too large for the free memory of Redis";

/// One database on both sides.
struct Pair<'a> {
    source: &'a mut WholeSource,
    db: u64,
    /// `None` if FirnDB does not have the namespace.
    store: Option<Store>,
    /// Set if a key of FirnDB has a held expiry time, which is compared by its real time.
    has_held_expiry: &'a Cell<bool>,
}

type Differences = BTreeMap<Vec<u8>, String>;

pub(crate) fn run(args: &CompareArgs) -> Result<()> {
    let (server, databases) = args.source.source(&args.url, args.db, &args.store)?;
    let mut source = WholeSource::open(&server)?;
    let store = Store::open(&args.store, Access::Read)?;
    require_other_keys(&server, databases, &store, &args.store.ns, TargetKeys::Kept)?;
    let stored = store.databases(databases, &args.store.ns)?;
    let mut numbers = BTreeSet::from_iter(stored.keys().copied());
    if databases == Databases::All {
        numbers.extend(source.databases()?);
    } else {
        report_other_databases(&source, databases);
    }
    let (mut out, mut compared, mut different) = (output::stdout(), 0, 0);
    let has_held_expiry = Cell::new(false);
    let mut unread = 0;
    for db in numbers {
        let store = stored.get(&db).map(|name| store.namespace(name));
        let mut pair = Pair {
            source: &mut source,
            db,
            store: store.transpose()?,
            has_held_expiry: &has_held_expiry,
        };
        let mut differences = pair.compare_all(&mut compared)?;
        for _ in 0..args.recheck {
            if (1..=MAX_RECHECKED_KEYS).contains(&differences.len()) {
                SystemClock::new().sleep(RECHECK_DELAY);
                differences = pair.compare_again(differences.into_keys().collect())?;
            }
        }
        different += differences.len() as u64;
        unread += (differences.values())
            .filter(|what| *what == TOO_LARGE)
            .count() as u64;
        // The exit code reports the differences even if nobody reads them.
        let _ = (differences.iter())
            .try_for_each(|(key, what)| writeln!(out, "{db}\t{what}\t{}", escape(key)));
    }
    let _ = out.flush();
    if has_held_expiry.get() {
        output::note(format_args!(
            "keys do not expire in FirnDB yet: {HELD_EXPIRY}"
        ));
    }
    let has_evicted = report_evictions(&mut source)?;
    if unread > 0 {
        output::warn(format_args!(
            "{} keys were not compared, because each takes more than half of the memory that Redis has left, or \
             makes it close the connection: raise its maxmemory and client-output-buffer-limit, or compare a replica \
             without them",
            count(unread)
        ));
    }
    let is_empty = compared == 0;
    let compared = count(compared.saturating_sub(unread));
    let differing = count(different - unread);
    let caveat = if has_evicted {
        ", not counting evicted keys"
    } else {
        ""
    };
    output::note(format_args!(
        "compared {compared} keys; {differing} differ{caveat}"
    ));
    if is_empty {
        output::warn(format_args!(
            "neither side has a key: if that is unexpected, check the URL, --db and --server"
        ));
    }
    store.close()?;
    if different > 0 || has_evicted {
        return Err(Failure::silent(Exit::NotFound));
    }
    Ok(())
}

/// Warns and returns `true` if Redis may have evicted keys because of this command. Both sides then lack them.
fn report_evictions(source: &mut WholeSource) -> Result<bool> {
    let what = match source.evicted_keys()? {
        0 if !source.was_full() => return Ok(false),
        0 => "has reached its maxmemory, so it may have evicted keys for this connection".into(),
        evicted => format!("evicted {} keys during the comparison", count(evicted)),
    };
    output::warn(format_args!(
        "Redis {what}, and a follower deletes those too: for a conclusive result, raise maxmemory or compare a replica"
    ));
    Ok(true)
}

/// Names the other databases that have keys, because a URL that ends in `/0` selects one without saying so.
fn report_other_databases(source: &WholeSource, databases: Databases) {
    for db in source.listed_databases() {
        if !databases.contains(db) {
            output::warn(format_args!(
                "database {db} of Redis has keys, and is not compared: --db all includes it"
            ));
        }
    }
}

impl Pair<'_> {
    fn scan(&self, range: &Range, each: &mut dyn FnMut(&[u8], Option<Summary>)) -> Result<()> {
        let mut summarizer = Summarizer::default();
        self.store.iter().try_for_each(|store| {
            store.scan(range, &mut |entry| {
                if entry.expires_at_ms.is_some_and(held::is_held) {
                    self.has_held_expiry.set(true);
                }
                let is_payload = entry.kind.is_some();
                if let Summarized::Key(summary) =
                    summarizer.add(entry.value, is_payload, entry.expires_at_ms)
                {
                    each(entry.key, summary);
                }
                Ok(true)
            })
        })
    }

    fn difference(&self, source: Option<Summary>, target: Option<Summary>) -> Option<String> {
        let is_alive = |summary: &Summary| summary.expires_at_ms.is_none_or(|at| at > now_ms());
        let (source, target) = match (source.filter(is_alive), target) {
            (None, target) if !target.as_ref().is_some_and(is_alive) => return None,
            (None, _) => return Some("only in FirnDB".into()),
            (Some(_), None) => return Some("only in Redis".into()),
            (Some(source), Some(target)) => (source, target),
        };
        let tolerance_ms = if self.source.has_exact_expiry() {
            0
        } else {
            TTL_TOLERANCE_MS
        };
        let show = |at: Option<u64>| at.map_or("none".into(), |at| at.to_string());
        match (source.expires_at_ms, target.expires_at_ms) {
            _ if source.kind == NOT_READ => Some(TOO_LARGE.into()),
            _ if source.kind != target.kind => Some(format!(
                "type: {} in Redis, {} in FirnDB",
                source.kind, target.kind
            )),
            _ if source.digest != target.digest => Some("value".into()),
            (None, None) => None,
            (Some(one), Some(other)) if one.abs_diff(other) <= tolerance_ms => None,
            (one, other) => Some(format!(
                "expiry: {} in Redis, {} in FirnDB",
                show(one),
                show(other)
            )),
        }
    }

    fn compare_all(&mut self, compared: &mut u64) -> Result<Differences> {
        let (mut unmatched, mut differences) = (BTreeMap::new(), Differences::new());
        self.source.all(self.db, &mut |key, summary| {
            unmatched.extend(summary.map(|summary| (key, summary)));
        })?;
        self.scan(&Range::in_parts(), &mut |key, summary| {
            *compared += 1;
            let difference = self.difference(unmatched.remove(key), summary);
            differences.extend(difference.map(|what| (key.to_vec(), what)));
        })?;
        *compared += unmatched.len() as u64;
        for (key, summary) in unmatched {
            differences.extend(self.difference(Some(summary), None).map(|what| (key, what)));
        }
        Ok(differences)
    }

    /// Compares keys again. They are in order.
    fn compare_again(&mut self, keys: Vec<Vec<u8>>) -> Result<Differences> {
        let mut differences = Differences::new();
        for keys in keys.chunks(RECHECKED_TOGETHER) {
            let mut source = BTreeMap::new();
            self.source.some(self.db, keys, &mut |key, summary| {
                source.extend(summary.map(|summary| (key, summary)));
            })?;
            let mut target = self.summaries_of(keys)?;
            for key in keys {
                let difference = self.difference(source.remove(key), target.remove(key));
                differences.extend(difference.map(|what| (key.clone(), what)));
            }
        }
        Ok(differences)
    }

    /// The summaries of those of the keys that FirnDB has, and of some others. One scan reads keys that are close.
    fn summaries_of(&self, mut keys: &[Vec<u8>]) -> Result<BTreeMap<Vec<u8>, Summary>> {
        let mut found = BTreeMap::new();
        let mut limit = 1;
        while let Some((first, rest)) = keys.split_first() {
            // FirnDB cannot have a key that is too long to start a range.
            if first.len() > firn_engine::options::MAX_KEY_BYTES {
                keys = rest;
                continue;
            }
            let from_key = Range {
                start: first.clone(),
                limit: Some(limit),
                ..Range::in_parts()
            };
            let mut scanned = 0;
            let mut last = Vec::new();
            self.scan(&from_key, &mut |key, summary| {
                scanned += 1;
                key.clone_into(&mut last);
                found.extend(summary.map(|summary| (key.to_vec(), summary)));
            })?;
            if scanned < limit {
                break;
            }
            let passed = keys.partition_point(|key| *key <= last);
            keys = &keys[passed..];
            limit = (limit * 2).min(passed as u64 * SCANNED_PER_KEY);
        }
        Ok(found)
    }
}
