//! Runs a batch as one step of a job: first all conditions, then the actions in order.
//!
//! Each operation's writes enter the engine's batch before the next operation runs. So the engine gets the same writes,
//! in the same order, as from a plain batch, and a watch cannot tell which way a batch was applied.

use std::cell::LazyCell;
use std::collections::HashMap;

use bytes::Bytes;
use firn_api::code::Code;
use firn_engine::SeqNo;
use firn_json::Text;
use firn_store::access::Right;
use firn_store::budget::{COUNTED_REPLY_BYTES, Usage};
use firn_store::cost;
use firn_store::error::Error;
use firn_store::expiry::Expiry;
use firn_store::fingerprint::EntryHash;
use firn_store::limits::check_reply_bytes;
use firn_store::range::Range;

use crate::batch::append::Append;
use crate::batch::events::events_of_put;
use crate::batch::{Action, Condition, Found, KvBatch, Op};
use crate::error::{CommandError, CommandResult};
use crate::event::notify;
use crate::integer::integer;
use crate::storage::document::meter::JsonMeter;
use crate::storage::document::{Document, is_document};
use crate::storage::kind::type_name;
use crate::txn::Transaction;
use crate::txn::scan::scan_range;
use crate::view::collections::wrong_type;

/// Changing a key's TTL rewrites its value. So once a batch has written this many bytes, it skips a TTL change if its
/// next operation on that key changes the TTL again.
const MAX_BYTES_WITH_EVERY_RENEWAL: usize = 4 << 20;

/// The interface through which a batch uses the job that runs it. Errors are typed, and have no protocol's wording.
pub trait Host {
    /// The transaction of the job.
    fn txn(&mut self) -> &mut Transaction;

    /// Refuses a caller whose command rules forbid it to write JSON documents.
    fn require_document_writes(&self) -> CommandResult;

    /// Tells the secondary indexes of the writes that are not in the engine's batch yet.
    fn index_writes(&self);
}

/// What a batch has done, if its attempt commits.
#[derive(Debug, Default)]
pub struct Applied {
    /// What its gets, increments and appends have found.
    pub found: Vec<Found>,
    /// For each operation, the position in the engine's batch of the write that it has made or read.
    pub write_indexes: Vec<Option<usize>>,
}

/// A function that is applied to each operation of a batch. The last argument is the operation's index.
type Pass<'a> = &'a mut dyn FnMut(&mut dyn Host, &Op, u32) -> CommandResult;

impl KvBatch {
    /// Applies the operations.
    pub fn run(&self, host: &mut dyn Host) -> Result<Applied, CommandError> {
        self.for_each(host, &mut |host, op, _| check(host.txn(), op))?;
        let mut applied = Applied::default();
        let mut found_bytes = 0;
        let mut last_writes = HashMap::new();
        let renewals = LazyCell::new(|| self.repeated_renewals());
        let mut replaced = Vec::new();
        self.for_each(host, &mut |host, op, index| {
            let scoped_key = (host.txn().ns.id(), op.key.clone());
            if let Action::Append { entry } = &op.action {
                let number = next_number(host.txn(), &op.key)?;
                last_writes.insert(scoped_key.clone(), emit(host)?);
                let key = entry.key(number);
                let found = append(host, &key, entry, number, index)?;
                let write_index = emit(host)?;
                last_writes.insert((scoped_key.0, key), write_index);
                applied.write_indexes.push(write_index);
                applied.found.push(found);
                return Ok(());
            }
            let mut write_index = None;
            if may_skip_renewal(host.txn(), op)?
                && let Some(&later) = renewals.get(&(index as usize))
            {
                host.txn().event(notify::GENERIC, "expire", &op.key);
                replaced.push((index as usize, later));
            } else if op.action.writes() {
                apply(host, op)?;
                write_index = emit(host)?;
                if op.action.range().is_none() {
                    last_writes.insert(scoped_key, write_index);
                }
            } else if op.action.returns_value() {
                match last_writes.get(&scoped_key) {
                    Some(last) => write_index = *last,
                    None => host.txn().require_version(&op.key)?,
                }
            }
            applied.write_indexes.push(write_index);
            if op.action.returns_value()
                && let Some(found) = get(host.txn(), &op.key, index)?
            {
                found_bytes += found.value.len();
                charge_results(host.txn(), found_bytes)?;
                applied.found.push(found);
            }
            Ok(())
        })?;
        for (index, later) in replaced.into_iter().rev() {
            applied.write_indexes[index] = applied.write_indexes[later];
        }
        Ok(applied)
    }

    /// For each operation whose key's next operation sets an expiry, maps the first one's index to the second one's.
    fn repeated_renewals(&self) -> HashMap<usize, usize> {
        let mut last_of_key = HashMap::new();
        let mut renewals = HashMap::new();
        for (index, op) in self.ops.iter().enumerate() {
            let earlier = last_of_key.insert((self.namespace_of(op), &op.key), index);
            if let (Some(earlier), Action::SetExpiry { expiry: Some(_) }) = (earlier, &op.action) {
                renewals.insert(earlier, index);
            }
        }
        renewals
    }

    /// Runs a pass over each operation, in its namespace.
    fn for_each(&self, host: &mut dyn Host, pass: Pass<'_>) -> CommandResult {
        let db = host.txn().db;
        let notify_flags = host.txn().notify_flags;
        let mut selected = None;
        let done = self.ops.iter().enumerate().try_for_each(|(index, op)| {
            let txn = host.txn();
            let name = self.namespace_of(op);
            if selected.replace(name) != Some(name) {
                txn.select_namespace(name)?;
                // Only numbered databases have keyspace notifications.
                let db = txn.kv().database_of(name);
                txn.db = db.unwrap_or(0);
                txn.notify_flags = if db.is_some() { notify_flags } else { 0 };
            }
            txn.spend(cost::ACCESS)?;
            pass(host, op, index as u32).map_err(|failure| match failure {
                CommandError::Data(error) => Error::from(error).at(index).into(),
                CommandError::Failed(error) => error.at(index).into(),
                stop => stop,
            })
        });
        host.txn().db = db;
        host.txn().notify_flags = notify_flags;
        done
    }
}

/// Moves the writes of one key to the engine's batch, and returns the position of the key's own write.
fn emit(host: &mut dyn Host) -> Result<Option<usize>, CommandError> {
    host.index_writes();
    host.txn().emit_writes()?;
    // The key's own write is the last one, because its subkeys are written first.
    Ok(host.txn().batch.len().checked_sub(1))
}

/// Whether `op` may be skipped if a later operation replaces it: it only sets a future expiry on an existing key, and
/// the batch has exceeded `MAX_BYTES_WITH_EVERY_RENEWAL`.
fn may_skip_renewal(txn: &mut Transaction, op: &Op) -> Result<bool, CommandError> {
    let Action::SetExpiry { expiry } = op.action else {
        return Ok(false);
    };
    let is_large = txn
        .write_set
        .as_ref()
        .is_some_and(|writes| writes.bytes > MAX_BYTES_WITH_EVERY_RENEWAL);
    Ok(is_large
        && expiry.is_some()
        && !txn.has_passed(accept(txn, expiry))
        && txn.fetch_metadata(&op.key)?.is_some())
}

fn check(txn: &mut Transaction, op: &Op) -> CommandResult {
    match &op.action {
        Action::CheckRange { range, hash } => return check_range(txn, range, *hash),
        Action::PutWhenFree { .. } => return check_free(txn, &op.key),
        Action::CheckValue { value } => check_value(txn, &op.key, value)?,
        _ => {}
    }
    let Some(condition) = op.condition else {
        return Ok(());
    };
    txn.require_version(&op.key)?;
    let version = txn.fetch_metadata(&op.key)?.map(|found| found.version);
    if !condition.to_engine().holds(version.map(SeqNo)) {
        return Err(Condition::failure(version).into());
    }
    Ok(())
}

/// Needs no version, so it can follow the key's delete or put in the same attempt.
fn check_free(txn: &mut Transaction, key: &[u8]) -> CommandResult {
    match txn.fetch_metadata(key)? {
        Some(_) => Err(Error::new(Code::LockBusy, "the key exists").into()),
        None => Ok(()),
    }
}

fn check_value(txn: &mut Transaction, key: &[u8], expected: &[u8]) -> CommandResult {
    let Some(found) = txn.view_assembled(key)? else {
        return Err(Condition::failure(None).into());
    };
    if !found.is_typed && found.value[..] == *expected {
        return Ok(());
    }
    txn.require_version(key)?;
    Err(Error {
        version: Some(found.version),
        ..Error::new(Code::ConditionFailed, "the key has another value")
    }
    .into())
}

fn check_range(txn: &Transaction, range: &Range, expected: EntryHash) -> CommandResult {
    let mut hash = EntryHash::default();
    if !range.is_empty() {
        let reverse = false;
        let keys_only = true;
        scan_range(
            txn,
            &txn.ns,
            range.bounds(),
            reverse,
            keys_only,
            &mut |entry| {
                hash.add(entry.key, entry.version);
                Ok(true)
            },
        )?;
    }
    if hash != expected {
        let detail = "the range has changed since it was read";
        return Err(Error::new(Code::ConditionFailed, detail).into());
    }
    Ok(())
}

fn apply(host: &mut dyn Host, op: &Op) -> CommandResult {
    let txn = host.txn();
    let key = &op.key[..];
    match &op.action {
        Action::Put { value, expiry } => put(txn, key, value, accept(txn, *expiry)),
        Action::PutDocument {
            value,
            expiry,
            only_over_document,
        } => {
            let expiry = accept(txn, *expiry);
            if *only_over_document && !holds_document(txn, key)? {
                return put(txn, key, value, expiry);
            }
            put_document(host, key, value, expiry)
        }
        Action::PutWhenFree { value, expiry } => {
            let expiry = accept(txn, *expiry).map(|expiry| match expiry.ttl_ms {
                Some(ttl_ms) => Expiry::after(ttl_ms, txn.time_ms()),
                None => expiry,
            });
            put(txn, key, value, expiry)
        }
        Action::Delete => delete(txn, key),
        Action::DeleteRange { range } => {
            let ns = txn.ns.clone();
            txn.delete_range(&ns, op.first_key().to_vec(), range.end.clone())
        }
        Action::Increment { by } => increment(txn, key, *by).map(drop),
        Action::SetExpiry { expiry } => set_expiry(txn, key, accept(txn, *expiry)),
        // `run` handles these itself.
        Action::Get
        | Action::Check
        | Action::CheckValue { .. }
        | Action::CheckRange { .. }
        | Action::Append { .. } => Ok(()),
    }
}

/// Converts the expiry of an operation to the store's time. The batch keeps the client's, so that a retry has its hash.
fn accept(txn: &Transaction, expiry: Option<Expiry>) -> Option<Expiry> {
    expiry.map(|expiry| txn.store().accept_expiry(expiry))
}

fn put(txn: &mut Transaction, key: &[u8], value: &Bytes, expiry: Option<Expiry>) -> CommandResult {
    txn.put_shared(key, value, expiry)?;
    for (class, name) in events_of_put(expiry) {
        txn.event(class, name, key);
    }
    Ok(())
}

fn holds_document(txn: &mut Transaction, key: &[u8]) -> Result<bool, CommandError> {
    let found = txn.fetch_metadata(key)?;
    Ok(found.is_some_and(|found| is_document(&found.value, found.is_typed)))
}

fn put_document(
    host: &mut dyn Host,
    key: &[u8],
    text: &[u8],
    expiry: Option<Expiry>,
) -> CommandResult {
    host.require_document_writes()?;
    let txn = host.txn();
    let text = JsonMeter::default().run(txn, |meter| Text::parse(text, meter))?;
    if let Some(found) = txn.fetch_metadata(key)? {
        Document::clear_replaced(txn, key, &found)?;
    }
    Document::create(txn, key, text.as_bytes(), expiry)?;
    txn.event(notify::MODULE, "json.set", key);
    if txn.has_passed(expiry) {
        return delete(txn, key);
    }
    Ok(())
}

fn delete(txn: &mut Transaction, key: &[u8]) -> CommandResult {
    if txn.notify_flags & notify::GENERIC != 0 && txn.fetch_metadata(key)?.is_some() {
        txn.event(notify::GENERIC, "del", key);
    }
    txn.delete(key)
}

fn increment(txn: &mut Transaction, key: &[u8], by: i64) -> Result<i64, CommandError> {
    let mut old = 0;
    let mut expiry = None;
    if let Some(found) = txn.view_assembled(key)? {
        if found.is_typed {
            return Err(wrong_type(type_name(&found.value, true)).into());
        }
        let detail = "the value is not a decimal integer of 64 bits, so it cannot be incremented";
        old = integer(&found.value).ok_or_else(|| Error::invalid(detail))?;
        expiry = found.expiry;
    }
    let overflow = || Error::invalid(format!("the sum of {old} and {by} does not fit in 64 bits"));
    let new = old.checked_add(by).ok_or_else(overflow)?;
    txn.put(key, new.to_string().as_bytes(), expiry)?;
    txn.event(notify::STRING, "incrby", key);
    Ok(new)
}

fn next_number(txn: &mut Transaction, counter: &[u8]) -> Result<u64, CommandError> {
    match increment(txn, counter, 1)? {
        number @ 1.. => Ok(number.unsigned_abs()),
        _ => Err(Error::invalid("the counter of an append must not be negative").into()),
    }
}

/// Writes the new key of an append, and returns the result of the operation.
fn append(
    host: &mut dyn Host,
    key: &[u8],
    entry: &Append,
    number: u64,
    index: u32,
) -> Result<Found, CommandError> {
    let txn = host.txn();
    if txn.fetch_metadata(key)?.is_some() {
        return Err(Error::invalid(format!(
            "the key with the number {number} exists already, so the counter was reset, or the prefix has two \
             counters; nothing was written. Set the counter to the highest number under the prefix"
        ))
        .into());
    }
    let expiry = accept(txn, entry.expiry);
    let expires_at_ms = txn.store().show_expiry(expiry.map(|expiry| expiry.at_ms));
    if entry.is_document {
        put_document(host, key, &entry.value, expiry)?;
    } else {
        put(txn, key, &entry.value, expiry)?;
    }
    Ok(Found {
        index,
        value: number.to_string().into(),
        is_document: false,
        version: 0,
        expires_at_ms,
    })
}

fn set_expiry(txn: &mut Transaction, key: &[u8], expiry: Option<Expiry>) -> CommandResult {
    let Some(found) = txn.fetch_metadata(key)? else {
        return Err(Condition::failure(None).into());
    };
    match expiry {
        Some(_) if txn.has_passed(expiry) => {
            txn.delete_found(key, &found)?;
            txn.event(notify::GENERIC, "del", key);
        }
        Some(expiry) => {
            txn.set_or_renew_expiry(key, &found, expiry)?;
            txn.event(notify::GENERIC, "expire", key);
        }
        None => {
            txn.set_expiry(key, None)?;
            if found.expiry.is_some() {
                txn.event(notify::GENERIC, "persist", key);
            }
        }
    }
    Ok(())
}

fn get(txn: &mut Transaction, key: &[u8], index: u32) -> Result<Option<Found>, CommandError> {
    txn.ns.need(Right::Read, key)?;
    let Some(entry) = txn.view_assembled(key)? else {
        return Ok(None);
    };
    txn.record_read(Some(&entry));
    let is_document = is_document(&entry.value, entry.is_typed);
    let value = if is_document {
        Document::view(txn, key)?
            .map(Document::into_text)
            .unwrap_or_default()
    } else if entry.is_typed {
        return Err(wrong_type(type_name(&entry.value, true)).into());
    } else {
        entry.value.into_vec()
    };
    Ok(Some(Found {
        index,
        value: Bytes::from(value),
        is_document,
        version: entry.version,
        expires_at_ms: txn
            .store()
            .show_expiry(entry.expiry.map(|expiry| expiry.at_ms)),
    }))
}

/// Counts the values that a batch returns against the limit on a reply, and against the memory budget.
fn charge_results(txn: &Transaction, bytes: usize) -> CommandResult {
    check_reply_bytes(txn.store().limits(), bytes as u64)?;
    if bytes > COUNTED_REPLY_BYTES {
        txn.memory().raise(Usage::Replies, bytes)?;
    }
    Ok(())
}
