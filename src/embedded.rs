//! Access to hashes, lists and other Redis types in a directly opened data directory, through an in-process service.

use std::ops::Bound;

use firn_engine::{Db, Namespace, ScanOptions};
use firn_import::redis::target;
use firn_io::lead::Lead;
use firn_server::offline::core_of;
use firn_service::redis::import::records;
use firn_service::redis::part::NextPart;
use firn_service::redis::snapshot_dumper::SnapshotDumper;
use firn_service::redis::value::Reply;
use firn_service::{Caller, Service};

use crate::exit::Result;
use crate::store::{Range, ScanEntry, Visit};

fn service(db: &Db) -> Service {
    core_of(db).serve(Caller::UNRESTRICTED)
}

/// Reads the typed values of a namespace.
pub(crate) fn dumper(db: &Db, ns: &Namespace) -> Result<SnapshotDumper> {
    let service = service(db);
    let store = service.store();
    let scoped = store.scoped_namespace(service.caller(), ns.name())?;
    let snapshot = store.snapshot_of(&scoped)?;
    Ok(SnapshotDumper::new(
        service.kv(),
        service.caller(),
        &scoped,
        snapshot,
    ))
}

/// Scans a range. Returns when `visit` returns `false`.
pub(crate) fn scan(db: &Db, ns: &Namespace, range: &Range, visit: &mut Visit<'_>) -> Result<()> {
    let options = ScanOptions {
        start: Bound::Included(range.start.clone()),
        end: range.end.clone().map_or(Bound::Unbounded, Bound::Excluded),
        reverse: range.reverse,
        keys_only: range.keys_only,
    };
    let mut scan = db.scan(ns, options)?;
    let lead = Lead::of(db.clock());
    let mut typed_values = None;
    let mut left = range.limit.unwrap_or(u64::MAX);
    while left > 0 && scan.next()? {
        let entry = ScanEntry {
            key: scan.key(),
            value: if range.keys_only { &[] } else { scan.value() },
            kind: None,
            version: scan.version().0,
            expires_at_ms: lead.show(scan.expires_at_ms()),
        };
        let continues = if scan.is_typed() && !range.keys_only {
            let dumper = match &mut typed_values {
                Some(dumper) => dumper,
                none => none.insert(dumper(db, ns)?),
            };
            let has_expired = || Ok(db.get_entry(ns, entry.key)?.is_none());
            visit_typed(dumper, entry, range.in_parts, &has_expired, visit)?
        } else {
            visit(entry)?
        };
        if !continues {
            break;
        }
        left -= 1;
    }
    Ok(())
}

/// Visits the typed value of `entry`, whole or part by part. Returns whether to continue.
fn visit_typed(
    dumper: &mut SnapshotDumper,
    entry: ScanEntry<'_>,
    in_parts: bool,
    has_expired: &dyn Fn() -> Result<bool>,
    visit: &mut Visit<'_>,
) -> Result<bool> {
    let mut next: Option<NextPart> = None;
    let mut earlier_kind = None;
    loop {
        let dumped = if in_parts {
            dumper.dump_part(entry.key, next.as_ref())
        } else {
            dumper.dump(entry.key)
        };
        let (kind, value) = match (dumped, next) {
            (Err(_), None) if has_expired()? => return Ok(true),
            (Err(_), Some(next)) if has_expired()? => (earlier_kind, next.withdrawal()),
            (dumped, _) => dumped?,
        };
        let value = &value[..];
        let continues = visit(ScanEntry {
            kind,
            value,
            ..entry
        })?;
        earlier_kind = kind;
        next = kind.and_then(|_| NextPart::after_payload(entry.key, value));
        if !continues || next.is_none() {
            return Ok(continues);
        }
    }
}

/// Runs a Redis command.
pub(crate) fn command(db: &Db, ns: &Namespace, words: &[&[u8]]) -> Result<target::Reply> {
    // Read the import's records directly instead of running `FIRN.IMPORT`, because an export or a comparison opens the
    // database read-only.
    if let [b"FIRN.IMPORT", form @ (b"STATE" | b"SCAN")] = words {
        let mut all = records(service(db).store())?.into_iter();
        return Ok(match all.find(|own| own.namespace == ns.name()) {
            Some(own) if *form == b"STATE" => target::Reply::Text(own.follower),
            Some(own) => target::Reply::Text(own.scan),
            None => target::Reply::Null,
        });
    }
    let is_read = matches!(
        words,
        [b"FUNCTION", b"DUMP"] | [b"FT._LIST" | b"FT.INFO", ..]
    );
    let words = words.iter().map(|word| word.to_vec()).collect();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let reply = if is_read {
        service(db).read_directly(ns.name(), words)?
    } else {
        runtime
            .block_on(service(db).command(ns.name(), &[words]))?
            .pop()
    };
    Ok(reply_of(reply.unwrap_or(Reply::Null)))
}

fn reply_of(reply: Reply) -> target::Reply {
    match reply {
        Reply::Null => target::Reply::Null,
        Reply::Error(text) => target::Reply::Error(text),
        Reply::Integer(number) => target::Reply::Integer(number),
        Reply::Boolean(is_true) => target::Reply::Integer(is_true.into()),
        Reply::Double(number) => target::Reply::Text(number.to_string().into()),
        Reply::Status(text) => target::Reply::Text(text.into()),
        Reply::Bytes(bytes) => target::Reply::Text(bytes),
        Reply::List(items) => target::Reply::Array(items.into_iter().map(reply_of).collect()),
        Reply::Map(pairs) => {
            let items = pairs.into_iter().flat_map(|(name, value)| [name, value]);
            target::Reply::Array(items.map(reply_of).collect())
        }
    }
}
