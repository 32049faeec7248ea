//! Runs a batch as one step of a job: first all conditions, then the actions in order.
//!
//! A step writes each key once. So all operations on a key report the version of its last value.

use std::collections::HashMap;

use bytes::Bytes;
use firn_api::code::Code;
use firn_engine::SeqNo;
use firn_engine::batch::BatchReader;
use firn_engine::key::Kind;
use firn_json::Text;
use firn_replica::wire::Wire;
use firn_store::access::Right;
use firn_store::error::Error;
use firn_store::expiry::Expiry;
use firn_store::fingerprint::EntryHash;
use firn_store::limits::check_reply_bytes;
use firn_store::range::Range;

use crate::commands::json::meter::JsonMeter;
use crate::commands::keys::scan_range;
use crate::context::Context;
use crate::error::{CommandError, CommandResult};
use crate::kv_batch::{Action, Condition, Found, KvBatch, Op};
use crate::kv_view::collections::wrong_type;
use crate::meter::cost;
use crate::pubsub::event::notify;
use crate::storage::document::{Document, is_document};
use crate::storage::kind::type_name;
use crate::syntax::args::integer;

/// One pass over an operation, which has this index.
type Pass = fn(&mut Context, &Op, u32) -> CommandResult;

impl KvBatch {
    /// Applies the operations, and writes each [`Found`] to the reply.
    pub(crate) fn run(&self, context: &mut Context) -> CommandResult {
        let db = context.db;
        let notify_flags = context.notify_flags;
        let done = context.run_without_command(&mut |context| {
            self.for_each(context, notify_flags, check)?;
            self.for_each(context, notify_flags, apply)
        });
        context.db = db;
        context.notify_flags = notify_flags;
        done
    }

    fn for_each(&self, context: &mut Context, notify_flags: u32, pass: Pass) -> CommandResult {
        let mut selected = None;
        for (index, op) in self.ops.iter().enumerate() {
            let name = self.namespace_of(op);
            if selected.replace(name) != Some(name) {
                context.select_namespace(name)?;
                // Only numbered databases have keyspace notifications.
                let db = context.redis().database_of(name);
                context.db = db.unwrap_or(0);
                context.notify_flags = if db.is_some() { notify_flags } else { 0 };
            }
            context.spend(cost::ACCESS)?;
            pass(context, op, index as u32).map_err(|failure| match failure {
                CommandError::Error(_) | CommandError::Failed(_) => {
                    failure.into_error().at(index).into()
                }
                stop => stop,
            })?;
        }
        Ok(())
    }

    /// For each operation, the index of the write in the attempt's batch that has given its key a new version. The
    /// step's writes begin at the index `first`.
    pub(crate) fn write_indexes(&self, context: &mut Context, first: usize) -> Vec<Option<usize>> {
        let db = context.store().engine().clone();
        let mut of_keys = HashMap::new();
        let mut of_ranges = HashMap::new();
        let reader = context.txn.batch.reader();
        let written = reader
            .into_iter()
            .flat_map(BatchReader::operations)
            .flatten();
        for (index, write) in written.enumerate().skip(first) {
            if write.kind == Kind::RangeDelete {
                of_ranges.insert((write.namespace, write.key), index);
            } else {
                of_keys.insert((write.namespace, write.key), index);
            }
        }
        let index_of = |op: &Op| {
            let namespace = db.namespace(self.namespace_of(op)).ok()?.id();
            let index = match op.action {
                Action::Check | Action::CheckRange { .. } => return None,
                Action::DeleteRange { .. } => of_ranges.get(&(namespace, op.first_key())).copied(),
                _ => of_keys.get(&(namespace, op.first_key())).copied(),
            };
            // A later range delete has replaced the write. Those come first in the batch.
            if index.is_none() && op.action.writes() {
                return Some(first);
            }
            index
        };
        self.ops.iter().map(index_of).collect()
    }
}

fn check(context: &mut Context, op: &Op, _index: u32) -> CommandResult {
    if let Action::CheckRange { range, hash } = &op.action {
        return check_range(context, range, *hash);
    }
    let Some(condition) = op.condition else {
        return Ok(());
    };
    context.require_version(&op.key)?;
    let version = context.fetch_metadata(&op.key)?.map(|found| found.version);
    if !condition.to_engine().holds(version.map(SeqNo)) {
        return Err(Condition::failure(version).into());
    }
    Ok(())
}

fn check_range(context: &Context, range: &Range, expected: EntryHash) -> CommandResult {
    let mut hash = EntryHash::default();
    if !range.is_empty() {
        let reverse = false;
        let keys_only = true;
        scan_range(
            context,
            &context.ns,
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

fn apply(context: &mut Context, op: &Op, index: u32) -> CommandResult {
    let key = &op.key[..];
    match &op.action {
        Action::Put { expiry, .. } if has_passed(context, *expiry) => delete(context, key),
        Action::Put { value, expiry } => put(context, key, value, *expiry),
        Action::PutDocument {
            value,
            expiry,
            only_over_document,
        } => {
            if *only_over_document && !holds_document(context, key)? {
                return put(context, key, value, *expiry);
            }
            put_document(context, key, value, *expiry)?;
            if has_passed(context, *expiry) {
                return delete(context, key);
            }
            Ok(())
        }
        Action::Delete => delete(context, key),
        Action::DeleteRange { range } => {
            let ns = context.ns.clone();
            context.delete_range(&ns, op.first_key().to_vec(), range.end.clone())
        }
        Action::Increment { by } => {
            increment(context, key, *by)?;
            get(context, key, index)
        }
        Action::SetExpiry { expiry } => set_expiry(context, key, *expiry),
        Action::Get => get(context, key, index),
        Action::Check | Action::CheckRange { .. } => Ok(()),
    }
}

/// Whether an expiry names a time that has passed.
fn has_passed(context: &mut Context, expiry: Option<Expiry>) -> bool {
    expiry.is_some_and(|expiry| expiry.ttl_ms.is_none() && expiry.at_ms <= context.time_ms())
}

fn put(context: &mut Context, key: &[u8], value: &[u8], expiry: Option<Expiry>) -> CommandResult {
    context.put(key, value, expiry)?;
    context.event(notify::STRING, "set", key);
    if expiry.is_some() {
        context.event(notify::GENERIC, "expire", key);
    }
    Ok(())
}

fn holds_document(context: &mut Context, key: &[u8]) -> Result<bool, CommandError> {
    let found = context.fetch_metadata(key)?;
    Ok(found.is_some_and(|found| is_document(&found.value, found.is_typed)))
}

fn put_document(
    context: &mut Context,
    key: &[u8],
    text: &[u8],
    expiry: Option<Expiry>,
) -> CommandResult {
    context
        .commands
        .require_equivalent(context.caller(), "firn.setjson")?;
    let text = JsonMeter::new().run(context, |meter| Text::parse(text, meter))?;
    if let Some(found) = context.fetch_metadata(key)? {
        Document::clear_replaced(context, key, &found)?;
    }
    Document::create(context, key, text.as_bytes(), expiry)?;
    context.event(notify::MODULE, "json.set", key);
    Ok(())
}

fn delete(context: &mut Context, key: &[u8]) -> CommandResult {
    if context.notify_flags & notify::GENERIC != 0 && context.fetch_metadata(key)?.is_some() {
        context.event(notify::GENERIC, "del", key);
    }
    context.delete(key)
}

fn increment(context: &mut Context, key: &[u8], by: i64) -> CommandResult {
    let mut old = 0;
    let mut expiry = None;
    if let Some(found) = context.view_assembled(key)? {
        if found.is_typed {
            return Err(wrong_type(type_name(&found.value, true)).into());
        }
        let detail = "the value is not a decimal integer of 64 bits, so it cannot be incremented";
        old = integer(&found.value).ok_or_else(|| Error::invalid(detail))?;
        expiry = found.expiry;
    }
    let overflow = || Error::invalid(format!("the sum of {old} and {by} does not fit in 64 bits"));
    let new = old.checked_add(by).ok_or_else(overflow)?;
    context.put(key, new.to_string().as_bytes(), expiry)?;
    context.event(notify::STRING, "incrby", key);
    Ok(())
}

fn set_expiry(context: &mut Context, key: &[u8], expiry: Option<Expiry>) -> CommandResult {
    let Some(found) = context.fetch_metadata(key)? else {
        return Err(Condition::failure(None).into());
    };
    match expiry {
        Some(_) if has_passed(context, expiry) => {
            context.delete_found(key, &found)?;
            context.event(notify::GENERIC, "del", key);
        }
        Some(expiry) => {
            context.set_or_renew_expiry(key, &found, expiry)?;
            context.event(notify::GENERIC, "expire", key);
        }
        None => {
            context.set_expiry(key, None)?;
            if found.expiry.is_some() {
                context.event(notify::GENERIC, "persist", key);
            }
        }
    }
    Ok(())
}

fn get(context: &mut Context, key: &[u8], index: u32) -> CommandResult {
    context.ns.need(Right::Read, key)?;
    context.require_version(key)?;
    let Some(entry) = context.view_assembled(key)? else {
        return Ok(());
    };
    context.record_read(Some(&entry));
    let is_document = is_document(&entry.value, entry.is_typed);
    let value = if is_document {
        Document::view(context, key)?
            .map(Document::into_text)
            .unwrap_or_default()
    } else if entry.is_typed {
        return Err(wrong_type(type_name(&entry.value, true)).into());
    } else {
        entry.value.into_vec()
    };
    let reply_bytes = context.out.bytes.len() + value.len();
    check_reply_bytes(context.store().limits(), reply_bytes as u64)?;
    let found = Found {
        index,
        value: Bytes::from(value),
        is_document,
        version: entry.version,
        expires_at_ms: entry.expiry.map(|expiry| expiry.at_ms),
    };
    found.put(&mut context.out.bytes);
    context.charge_replies()
}
