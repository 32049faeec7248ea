//! Writes a large collection as a series of small commands.
//!
//! Servers limit the request size, so a collection that is too large for one `RESTORE` is deleted and rebuilt in
//! chunks, as in a Redis AOF rewrite. This is not atomic: concurrent readers see a partial collection. If an import is
//! interrupted, resuming it rebuilds the collection from the start.

use firn_service::data::rdb::Object;
use firn_service::data::rdb::stream::StreamObject;

use crate::exit::Result;

/// Maximum payload size in bytes for a single `RESTORE`.
pub(crate) const LARGE: usize = 16 << 20;
/// Maximum number of elements per command. `MAX_COMMAND_BYTES` limits their total size.
const MAX_COMMAND_ELEMENTS: usize = 1_000;
const MAX_COMMAND_BYTES: usize = 4 << 20;

type Run<'r> = &'r mut dyn FnMut(&[&[u8]]) -> Result<()>;

/// Runs the command `head` once per chunk of `elements`. Each element is a list of arguments.
fn run_in_chunks<'a>(
    run: Run<'_>,
    head: &[&'a [u8]],
    elements: impl Iterator<Item = Vec<&'a [u8]>>,
) -> Result<()> {
    let mut words = head.to_vec();
    let (mut count, mut bytes) = (0, 0);
    for element in elements {
        let more: usize = element.iter().map(|word| word.len()).sum();
        if count == MAX_COMMAND_ELEMENTS || count > 0 && bytes + more > MAX_COMMAND_BYTES {
            run(&words)?;
            words.truncate(head.len());
            (count, bytes) = (0, 0);
        }
        words.extend(element);
        (count, bytes) = (count + 1, bytes + more);
    }
    match count {
        0 => Ok(()),
        _ => run(&words),
    }
}

fn id((ms, number): (u64, u64)) -> Vec<u8> {
    format!("{ms}-{number}").into_bytes()
}

fn number(number: u64) -> Vec<u8> {
    number.to_string().into_bytes()
}

fn stream(run: Run<'_>, key: &[u8], stream: &StreamObject) -> Result<()> {
    for (at, fields) in &stream.entries {
        let at = id(*at);
        let mut words = vec![&b"XADD"[..], key, &at];
        words.extend(fields.iter().map(Vec::as_slice));
        run(&words)?;
    }
    if stream.entries.is_empty() {
        // Create the empty stream through a temporary consumer group.
        run(&[b"XGROUP", b"CREATE", key, b"-", b"0", b"MKSTREAM"])?;
        run(&[b"XGROUP", b"DESTROY", key, b"-"])?;
    }
    let (last, added, deleted) = (
        id(stream.last),
        number(stream.added),
        id(stream.max_deleted),
    );
    run(&[
        b"XSETID",
        key,
        &last,
        b"ENTRIESADDED",
        &added,
        b"MAXDELETEDID",
        &deleted,
    ])?;
    for group in &stream.groups {
        let (name, last) = (&group.name, id(group.last));
        let read = group.read.map(number);
        let mut words = vec![&b"XGROUP"[..], b"CREATE", key, name, &last];
        if let Some(read) = &read {
            words.extend([&b"ENTRIESREAD"[..], read]);
        }
        run(&words)?;
        for (consumer, ..) in &group.consumers {
            run(&[b"XGROUP", b"CREATECONSUMER", key, name, consumer])?;
        }
        for pending in &group.pending {
            let (at, since) = (id(pending.id), number(pending.delivered_ms));
            let times = number(pending.times);
            run(&[
                b"XCLAIM",
                key,
                name,
                &pending.consumer,
                b"0",
                &at,
                b"TIME",
                &since,
                b"RETRYCOUNT",
                &times,
                b"FORCE",
                b"JUSTID",
            ])?;
        }
    }
    Ok(())
}

/// Replaces `key` with `object`, calling `run` for each command.
pub(crate) fn make(
    key: &[u8],
    object: &Object,
    expires_at_ms: Option<u64>,
    run: Run<'_>,
) -> Result<()> {
    run(&[b"DEL", key])?;
    match object {
        Object::Text(value) => run(&[b"SET", key, value])?,
        Object::List(all) | Object::Set(all) => {
            let name: &[u8] = match object {
                Object::List(_) => b"RPUSH",
                _ => b"SADD",
            };
            let elements = all.iter().map(|element| vec![element.as_slice()]);
            run_in_chunks(run, &[name, key], elements)?;
        }
        Object::Hash(all) => {
            let pairs = all.iter().map(|(field, value)| vec![&field[..], value]);
            run_in_chunks(run, &[b"HSET", key], pairs)?;
        }
        Object::Expiring(all) => {
            let pairs = all.iter().map(|(field, value, _)| vec![&field[..], value]);
            run_in_chunks(run, &[b"HSET", key], pairs)?;
            for (field, _, at) in all {
                if let Some(at) = at.map(number) {
                    run(&[b"HPEXPIREAT", key, &at, b"FIELDS", b"1", field])?;
                }
            }
        }
        Object::Scored(all) => {
            let scores: Vec<_> = all.iter().map(|(_, score)| score.to_string()).collect();
            let pairs = all.iter().zip(&scores);
            let pairs = pairs.map(|((member, _), score)| vec![score.as_bytes(), member]);
            run_in_chunks(run, &[b"ZADD", key], pairs)?;
        }
        Object::Stream(all) => stream(run, key, all)?,
    }
    match expires_at_ms.map(number) {
        Some(at) => run(&[b"PEXPIREAT", key, &at]),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use firn_engine::{Db, Options};
    use firn_service::data::rdb::stream::{GroupObject, PendingObject};

    use super::*;
    use crate::embedded;

    /// A stream with deleted entries and a consumer group that has a pending entry.
    fn log(text: &dyn Fn(u32) -> Vec<u8>) -> StreamObject {
        let pending = PendingObject {
            id: (5, 0),
            consumer: b"ann".to_vec(),
            delivered_ms: 1_700_000_000_000,
            times: 3,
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
    fn collections_of_all_types_come_back() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(dir.path().join("db"), Options::default()).unwrap();
        let ns = db.default_namespace();
        let text = |n: u32| format!("element {n}").into_bytes();
        let many = 0..2 * MAX_COMMAND_ELEMENTS as u32 + 1;
        let objects = [
            Object::List(many.clone().map(text).collect()),
            Object::Set(many.clone().map(text).collect()),
            Object::Hash(many.clone().map(|n| (text(n), text(n + 1))).collect()),
            Object::Scored(many.map(|n| (text(n), f64::from(n) / 3.0)).collect()),
            Object::Expiring(vec![
                (text(1), text(2), Some(9_000_000_000_000)),
                (text(3), text(4), None),
            ]),
            Object::Stream(Box::new(log(&text))),
        ];
        for (n, object) in objects.iter().enumerate() {
            let key = format!("key {n}").into_bytes();
            let mut largest = 0;
            make(&key, object, None, &mut |words| {
                largest = largest.max(words.len());
                embedded::command(&db, &ns, words)
            })
            .unwrap();
            assert!(
                largest <= 2 * MAX_COMMAND_ELEMENTS + 2,
                "{largest} arguments"
            );
            let (_, payload) = embedded::dumped(&db, &ns, &key).unwrap().unwrap();
            let back = firn_service::data::dump::restore(&payload, usize::MAX).unwrap();
            let sorted = |object: &Object| match object.clone() {
                Object::Set(mut all) => {
                    all.sort();
                    Object::Set(all)
                }
                Object::Hash(mut all) => {
                    all.sort();
                    Object::Hash(all)
                }
                Object::Expiring(mut all) => {
                    all.sort();
                    Object::Expiring(all)
                }
                Object::Stream(mut all) => {
                    // The commands do not restore the consumers' activity times.
                    for (_, seen, got) in all.groups.iter_mut().flat_map(|g| &mut g.consumers) {
                        (*seen, *got) = (0, None);
                    }
                    Object::Stream(all)
                }
                Object::Scored(mut all) => {
                    all.sort_by(|a, b| a.0.cmp(&b.0));
                    Object::Scored(all)
                }
                other => other,
            };
            assert!(sorted(&back) == sorted(object), "object {n}");
        }
    }
}
