//! `FIRN.IMPORT`: the server's side of `firn import`.
//!
//! | Form | Effect | Reply |
//! |---|---|---|
//! | `APPLY batch` | applies a [`batch`] atomically; any error undoes all of it | `OK` |
//! | `APPLY batch` without records | makes all acknowledged writes durable, also buffered ones | `OK` |
//! | `APPLY batch owner sequence state` | also stores `state`, if `owner` and `sequence` are the expected ones | `OK` |
//! | `DATABASES` | | the number of databases, as text |
//! | `ID` | | a text that all nodes and shards of one running store share |
//! | `LIMITS` | | `limits.key_bytes` and `limits.value_bytes`, as text with a space |
//! | `ROOM` | fails with [`NO_ROOM`] if the store is above its size limit | `OK` |
//! | `STATE` | | the stored state |
//! | `SCAN` | | the record of an unfinished scan |
//! | `SCAN record` | stores that record; an empty one deletes it | `OK` |
//! | `CLAIM owner` | makes `owner` the only follower that may write, from sequence number 1 | the stored state |
//! | `FOREIGN namespace cursor` | looks for a key that no follower wrote last | a [`Page`] |
//! | `RELEASE namespace cursor` | gives [`held`] keys and hash fields their real expiry times | a [`Page`] |
//!
//! Each namespace has one follower state. The records of a batch need the permissions of their commands. `DATABASES`,
//! `ID`, `LIMITS` and `ROOM` need none. The other forms need `write` on the whole namespace.
//!
//! # In a sharded store
//!
//! 1. **The state is in the catalog shard,** which is never removed, and in a system namespace, which never moves. It
//!    is where it was before the store was sharded.
//! 2. **That shard runs every form that uses the state.** A batch with keys of other shards is a transaction over
//!    shards, with the catalog shard as its home. The state is read with a condition on its version, and written by the
//!    step that decides the transaction. So a batch and its state are committed together or not at all.
//! 3. **The state names no shard.** A batch that meets a move is tried again at the new owner, like any transaction.
//! 4. **Versions do not tell who wrote a key,** because each shard has its own and a move assigns new ones. `FOREIGN`
//!    fails with [`UNKNOWN_WRITER`] unless the namespace is empty.
//!
//! | A crash of the follower or of a node | Leaves | The batch is then |
//! |---|---|---|
//! | before the deciding step | the old state, and intents that resolvers abort | sent again, and applied |
//! | after it | the new state, and intents that lock keys until resolvers finish them | recognized by its number |
//!
//! A `CLAIM` changes the version of the state, so a batch of the earlier owner that is on its way cannot commit.

pub mod batch;
pub mod held;
mod page;
mod records;
mod state;

use std::collections::{BTreeMap, BTreeSet};

use firn_engine::Durability;
use firn_kv::databases::MAX_DATABASES;
use firn_kv::object::by_type::descriptor::BAD_DATA;
use firn_kv::storage::Type;
use firn_kv::storage::hash::Fields;
use firn_rdb::payload::PackedHash;
use firn_store::access::Right;
use firn_store::error::Error;
use firn_store::expiry::Expiry;
pub use page::Page;
pub use records::{Records, records};
pub use state::{FENCED, NAMESPACE, OUT_OF_SEQUENCE, UNKNOWN_WRITER};

use crate::commands::search::is_redundant;
use crate::context::Context;
use crate::error::{CommandError, CommandResult, SYNTAX, command_error, command_error_with};
use crate::import::batch::{BatchReader, Record};
use crate::object::restore;
use crate::spec::{DataCommand, ExecMode};
use crate::syntax::args::{Args, integer};

/// The error of `ROOM`.
pub const NO_ROOM: &str = "FirnDB is above its size limit, and would refuse new data";

const BAD_BATCH: CommandError = command_error("ERR invalid import batch");

pub(crate) fn import(s: &mut Context, args: Args<'_>) -> CommandResult {
    if s.is_nested() {
        return Err(command_error(
            "ERR not allowed inside a transaction or script: run the command on its own",
        ));
    }
    s.require_transaction()?;
    s.require_blocking_pool()?;
    let verb = args.get(1).to_ascii_lowercase();
    let form = (&verb[..], args.len());
    if let (b"apply", 6)
    | (b"state", 2)
    | (b"claim", 3)
    | (b"foreign" | b"release", 4)
    | (b"scan", 2 | 3) = form
    {
        s.ns.scope.need_range(Right::Write, b"", None)?;
        s.require_catalog_shard()?;
    }
    let apply = |s: &mut Context| keeping_selection(s, |s| apply_records(s, args.get(2)));
    let reply = match form {
        (b"apply", 3) if args.get(2) == batch::HEADER => sync(s).map(|()| None)?,
        (b"apply", 3) => apply(s).map(|()| None)?,
        (b"apply", 6) => {
            let sequence = integer(args.get(4)).ok_or(SYNTAX)? as u64;
            let guard = (args.get(3), sequence);
            state::advance(s, guard, args.get(5), apply).map(|()| None)?
        }
        (b"databases", 2) => Some(s.kv().database_count().to_string().into_bytes()),
        (b"id", 2) => {
            // Identify the store by its catalog shard's cluster. The store's own ID would not do: a restored sharded
            // store has the same ID as the original.
            s.require_catalog_shard()?;
            Some(s.redis().instance_id().into())
        }
        (b"limits", 2) => {
            let limits = s.store().limits();
            Some(format!("{} {}", limits.key_bytes, limits.value_bytes).into_bytes())
        }
        (b"scan", 2) => Some(records::read_scan(s)?),
        (b"scan", 3) => records::write_scan(s, args.get(2)).map(|()| None)?,
        (b"room", 2) if s.kv().is_full() => {
            return Err(command_error_with(format!("ERR {NO_ROOM}")));
        }
        (b"room", 2) => None,
        (b"state", 2) => Some(state::read(s)?),
        (b"claim", 3) => Some(state::claim(s, args.get(2))?),
        (b"foreign", 4) => {
            let ns = keeping_selection(s, |s| {
                select(s, name_of(args.get(2))?).map(|()| s.ns.clone())
            })?;
            Some(state::find_foreign(s, &ns, args.get(3))?.encode())
        }
        (b"release", 4) => {
            allowed_command(s, Args::new(b"pexpireat", &[(0, 9)]))?;
            let release = |s: &mut Context| {
                select(s, name_of(args.get(2))?)?;
                held::release_page(s, args.get(3))
            };
            Some(keeping_selection(s, release)?.encode())
        }
        _ => return Err(SYNTAX),
    };
    match reply {
        Some(bytes) => s.out.bulk(&bytes),
        None => s.out.ok(),
    }
    Ok(())
}

fn sync(s: &Context) -> CommandResult {
    // Only a single server has buffered writes to sync.
    if s.store().effective_durability(Durability::Buffered) == Durability::Buffered {
        s.store().engine().sync().map_err(Error::from)?;
    }
    Ok(())
}

fn name_of(bytes: &[u8]) -> Result<&str, CommandError> {
    std::str::from_utf8(bytes).map_err(|_| command_error("ERR a namespace name must be UTF-8"))
}

/// Calls `run`, and then selects the client's database again.
fn keeping_selection<T>(
    s: &mut Context,
    run: impl FnOnce(&mut Context) -> Result<T, CommandError>,
) -> Result<T, CommandError> {
    let selected = (s.ns.clone(), s.db);
    let done = run(s);
    (s.ns, s.db) = selected;
    done
}

fn apply_records(s: &mut Context, batch: &[u8]) -> CommandResult {
    let mut records = BatchReader::new(batch).ok_or(BAD_BATCH)?;
    prefetch(s, batch)?;
    let mut may_restore = false;
    let mut buffers = Default::default();
    while !records.is_at_end() {
        match records.record().ok_or(BAD_BATCH)? {
            Record::Select(name) => select(s, name_of(name)?)?,
            Record::Value {
                key,
                encoded,
                expires_at_ms,
                is_continuation,
            } => {
                if !std::mem::replace(&mut may_restore, true) {
                    allowed_command(s, Args::new(b"restore", &[(0, 7)]))?;
                }
                s.ns.need(Right::Write, key)?;
                let payload = batch::payload_of(encoded);
                let expires_at_ms = expires_at_ms.map(|at| s.lead().to_store(at));
                let expiry = expires_at_ms.map(Expiry::at);
                // Like a plain `SET`, a new value does not read its key. Garbage collection deletes the old subkeys.
                if expires_at_ms.is_some_and(|at| at <= s.time_ms()) {
                    s.delete(key)?;
                } else if let Some(packed) = payload.packed_hash().filter(|_| !is_continuation) {
                    write_hash(s, key, packed, expiry, &mut buffers)?;
                } else {
                    let object = restore::decode(s, payload)?;
                    restore::write(s, key, &object, expiry, is_continuation)?;
                }
            }
            Record::Command(words) => {
                let args = words.args();
                let reply_at = s.out.bytes.len();
                let command = allowed_command(s, args)?;
                if !command.accepts_arity(args.len()) {
                    return Err(command_error("ERR wrong number of arguments"));
                }
                // A command that only reads has no effect, and its reply could be large.
                if command.flags.writes {
                    match s.run(command.run, command, args) {
                        // The source's index definitions are read after its snapshot, so its replication stream may
                        // repeat a change that is already applied. Ignore the resulting error.
                        Err(error) if is_redundant(&error) => {}
                        done => done?,
                    }
                    s.out.bytes.truncate(reply_at);
                    s.wait = None;
                }
            }
        }
    }
    Ok(())
}

/// In a transaction over shards, fetches the keys of a batch's commands together, instead of one in each round trip.
/// Leaves all errors in the batch to the code that applies it.
fn prefetch(s: &Context, batch: &[u8]) -> CommandResult {
    let (Some(reads), Some(mut records)) = (s.txn.shard_reads(), BatchReader::new(batch)) else {
        return Ok(());
    };
    let mut keys = BTreeMap::<&[u8], BTreeSet<Vec<u8>>>::new();
    let mut selected = s.ns.name().as_bytes();
    while let Some(record) = records.record() {
        match record {
            Record::Select(name) => selected = name,
            Record::Value { .. } => {}
            Record::Command(words) => {
                let args = words.args();
                if let Ok(command) = allowed_command(s, args)
                    && command.accepts_arity(args.len())
                    && command.exec_mode != ExecMode::Blind
                {
                    let named = command.key_positions(args).map(|at| args.get(at).to_vec());
                    keys.entry(selected).or_default().extend(named);
                }
            }
        }
    }
    for (name, mut keys) in keys {
        if let Ok(name) = name_of(name)
            && let Ok(ns) = s.store().scoped_namespace(s.caller(), name)
        {
            keys.retain(|key| s.check_size(key, 0).is_ok() && ns.need(Right::Write, key).is_ok());
            reads.prefetch(&ns, &Vec::from_iter(keys))?;
        }
    }
    Ok(())
}

/// Stores a small hash, the most common collection, without an allocation for each field.
fn write_hash(
    s: &mut Context,
    key: &[u8],
    mut packed: PackedHash<'_>,
    expiry: Option<Expiry>,
    (field, stored): &mut (Vec<u8>, Vec<u8>),
) -> CommandResult {
    let mut hash = Fields::new(key, Type::Hash);
    hash.0.expiry = expiry;
    loop {
        field.clear();
        stored.clear();
        // The tag of a value without an expiry.
        stored.push(0);
        if !packed.read(field, stored).ok_or(BAD_DATA)? {
            return hash.store(s);
        }
        hash.put(s, field, stored)?;
    }
}

fn allowed_command(s: &Context, args: Args<'_>) -> Result<&'static DataCommand, CommandError> {
    let row = (!args.is_empty()).then(|| s.commands.row_of(args));
    let command = row.flatten().map(|row| &s.commands.rows[usize::from(row)]);
    let command = command.ok_or(command_error("ERR unknown command"))?;
    if command.group == "scripting" && command.keys.0 > 0 {
        return Err(command_error("ERR an import batch cannot run scripts"));
    }
    if command.is_allowed_to(s.caller()) {
        Ok(command)
    } else {
        Err(command_error_with(format!(
            "NOPERM the user has no permission to run {}",
            command.name
        )))
    }
}

/// Selects a namespace. The namespace of a numbered database is created on first use, as by `SELECT`.
fn select(s: &mut Context, name: &str) -> CommandResult {
    let db = s.kv().database_of(name);
    let scope = s.caller().scope(name);
    if scope.is_empty() {
        // Do not reveal whether the namespace exists.
        scope.need_admin()?;
    }
    s.ns = match db {
        _ if s.ns.name() == name => s.ns.clone(),
        Some(_) => s.redis().namespace_or_create(s.caller(), name)?,
        None => s.store().scoped_namespace(s.caller(), name)?,
    };
    s.db = db.unwrap_or(MAX_DATABASES);
    Ok(())
}
