//! The table of data commands. The RESP front end adds the connection and server commands.
//!
//! A subcommand has its own row, named `container|name`. Arity includes the name and that of the container; a negative
//! arity is a minimum. Key positions are first, last (negative counts from the end) and step, or zeros if there are no
//! keys. For a last position of 0, see [`Command::key_positions`]. The execution mode is optionally followed by what
//! the command reveals about existing values ([`KeyAccess`]). The required permission is derived from the row
//! ([`Command::need`]). The handler may be followed by [`Facts`].

use std::sync::LazyLock;

use crate::commands::stream::{delete, entries, groups, info, trim};
use crate::commands::{
    bitmap, firn, geo, hash, hash_expiry, hyperloglog, json, keys, lcs, list, memory_usage, search,
    set, sort, strings, zset,
};
use crate::context::Context;
use crate::error::CommandResult;
use crate::import;
use crate::object::{dump, restore};
use crate::script::{
    library, {self},
};
use crate::spec::facts::Elements::{AfterFields, AfterKey, LastInTuples};
use crate::spec::facts::{Depth, Facts, Spread};
use crate::spec::{Command, DataCommand, DataHandler, ExecMode, Flags, KeyAccess, Table};
use crate::syntax::args::Args;

// Wraps every handler in the permission check of its keys.
macro_rules! commands {
    ($($name:literal $arity:literal $flags:literal $exec_mode:ident $($key_access:ident)?
       ($first:literal $last:literal $step:literal)
       $group:literal $since:literal $syntax:literal $summary:literal $run:path $(, $fact:ident: $value:expr)*;)*) => {
        static ROWS: &[DataCommand] = &[$({
            const ROW: &Command<()> = &Command {
                name: $name, arity: $arity, flags: Flags::of($flags), exec_mode: ExecMode::$exec_mode,
                key_access: [$(KeyAccess::$key_access,)? KeyAccess::Nothing][0],
                keys: ($first, $last, $step), group: $group, since: $since, syntax: $syntax,
                summary: $summary, facts: Facts { $($fact: $value,)* ..Facts::NONE }, run: (),
            };
            fn run(context: &mut Context, args: Args<'_>) -> CommandResult {
                require_keys(ROW, context, args)?;
                $run(context, args)
            }
            ROW.with(run as DataHandler)
        },)*];
    };
}

/// Checks the caller's permissions on the keys of a command.
#[inline]
fn require_keys(command: &Command<()>, context: &Context, args: Args<'_>) -> CommandResult {
    // The store checks reads itself, except those served from a transaction's write set.
    let is_checked_by_read = command.exec_mode == ExecMode::Read && !context.txn.has_write_set();
    if is_checked_by_read || !context.ns.is_limited() {
        return Ok(());
    }
    if let Some(rights) = command.single_key_rights(args) {
        let mut rights = rights.iter();
        return Ok(rights.try_for_each(|right| context.ns.need(*right, args.get(1)))?);
    }
    let mut uses = command.uses(args);
    Ok(uses.try_for_each(|(right, key)| context.ns.need(right, key))?)
}

/// All data commands.
pub static COMMANDS: LazyLock<Table<DataHandler>> = LazyLock::new(|| Table::new(ROWS));

commands! {
    // Strings.
    "get" 2 "readonly fast" Read (1 1 1) "string" "1.0.0" "key"
        "Returns the string stored at a key." strings::get;
    "set" -3 "write denyoom" Blind ValuesIfRequested (1 1 1) "string" "1.0.0"
        "key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET] [EX seconds | PX milliseconds | EXAT unix-seconds | PXAT unix-milliseconds | KEEPTTL]"
        "Stores a string at a key, with an optional condition and expiry." strings::set,
        depth: Depth::Metadata;
    "setnx" 3 "write denyoom fast" Modify (1 1 1) "string" "1.0.0" "key value"
        "Stores a string only if the key does not exist." strings::setnx,
        depth: Depth::Metadata;
    "setex" 4 "write denyoom" Blind (1 1 1) "string" "2.0.0" "key seconds value"
        "Stores a string with a TTL in seconds." strings::setex;
    "psetex" 4 "write denyoom" Blind (1 1 1) "string" "2.6.0" "key milliseconds value"
        "Stores a string with a TTL in milliseconds." strings::psetex;
    "getset" 3 "write denyoom fast" Modify Values (1 1 1) "string" "1.0.0" "key value"
        "Stores a string and returns the previous value." strings::getset;
    "getdel" 2 "write fast" Modify Values (1 1 1) "string" "6.2.0" "key"
        "Returns the string stored at a key and deletes the key." strings::getdel;
    "getex" -2 "write fast" Modify Values (1 1 1) "string" "6.2.0"
        "key [EX seconds | PX milliseconds | EXAT unix-seconds | PXAT unix-milliseconds | PERSIST]"
        "Returns the string stored at a key and optionally changes its expiry." strings::getex;
    "mget" -2 "readonly fast" Read (1 -1 1) "string" "1.0.0" "key [key ...]"
        "Returns the strings stored at several keys, read atomically." strings::mget,
        reads_each_key: true, spread: Some(Spread::Get);
    "mset" -3 "write denyoom" Blind (1 -1 2) "string" "1.0.1" "key value [key value ...]"
        "Stores strings at several keys atomically." strings::mset,
        spread: Some(Spread::Set);
    "msetnx" -3 "write denyoom" Modify (1 -1 2) "string" "1.0.1" "key value [key value ...]"
        "Stores strings at several keys atomically, only if none of the keys exists." strings::msetnx,
        depth: Depth::Metadata, reads_each_key: true;
    "msetex" -4 "write denyoom movablekeys" Modify (2 2 2) "string" "8.4.0"
        "numkeys key value [key value ...] [NX | XX] [EX seconds | PX milliseconds | EXAT unix-seconds | PXAT unix-milliseconds | KEEPTTL]"
        "Stores strings at several keys atomically, with an optional condition and a shared expiry." strings::msetex;
    "strlen" 2 "readonly fast" Read (1 1 1) "string" "2.2.0" "key"
        "Returns the length of a string in bytes." strings::strlen,
        depth: Depth::Metadata;
    "append" 3 "write denyoom fast" Modify (1 1 1) "string" "2.0.0" "key value"
        "Appends to a string, creating the key if needed." strings::append,
        depth: Depth::Metadata;
    "getrange" 4 "readonly" Read (1 1 1) "string" "2.4.0" "key start end"
        "Returns a byte range of a string." strings::getrange,
        depth: Depth::Metadata;
    "substr" 4 "readonly" Read (1 1 1) "string" "1.0.0" "key start end"
        "Returns a byte range of a string. Legacy name of GETRANGE." strings::getrange,
        depth: Depth::Metadata;
    "setrange" 4 "write denyoom" Modify (1 1 1) "string" "2.2.0" "key offset value"
        "Overwrites a string starting at a byte offset." strings::setrange,
        depth: Depth::Metadata;
    "incr" 2 "write denyoom fast" Modify Values (1 1 1) "string" "1.0.0" "key"
        "Increments the integer stored at a key by 1." strings::incr;
    "decr" 2 "write denyoom fast" Modify Values (1 1 1) "string" "1.0.0" "key"
        "Decrements the integer stored at a key by 1." strings::decr;
    "incrby" 3 "write denyoom fast" Modify Values (1 1 1) "string" "1.0.0" "key increment"
        "Increments the integer stored at a key by the given amount." strings::incrby;
    "decrby" 3 "write denyoom fast" Modify Values (1 1 1) "string" "1.0.0" "key decrement"
        "Decrements the integer stored at a key by the given amount." strings::decrby;
    "incrbyfloat" 3 "write denyoom fast" Modify Values (1 1 1) "string" "2.6.0" "key increment"
        "Increments the floating-point number stored at a key by the given amount." strings::incrbyfloat;
    "delifeq" 3 "write fast" Modify Values (1 1 1) "string" "9.0.0" "key value"
        "Deletes a key if it holds the given value. A Valkey command." strings::delifeq;
    "delex" -2 "write fast" Modify Values (1 1 1) "string" "8.4.0"
        "key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]"
        "Deletes a key, optionally depending on its value or digest." strings::delex;
    "digest" 2 "readonly fast" Read (1 1 1) "string" "8.4.0" "key"
        "Returns the XXH3 digest of a string." strings::digest;

    // Keys.
    "del" -2 "write" Modify (1 -1 1) "generic" "1.0.0" "key [key ...]"
        "Deletes the given keys." keys::del,
        depth: Depth::Metadata, reads_each_key: true, spread: Some(Spread::Delete);
    "unlink" -2 "write fast" Modify (1 -1 1) "generic" "4.0.0" "key [key ...]"
        "Deletes the given keys. Identical to DEL in FirnDB." keys::del,
        depth: Depth::Metadata, reads_each_key: true, spread: Some(Spread::Delete);
    "exists" -2 "readonly fast" Read (1 -1 1) "generic" "1.0.0" "key [key ...]"
        "Returns how many of the given keys exist." keys::exists,
        depth: Depth::Metadata, reads_each_key: true, spread: Some(Spread::Exists);
    "touch" -2 "readonly fast" Read (1 -1 1) "generic" "3.2.1" "key [key ...]"
        "Returns how many of the given keys exist. FirnDB does not record access times." keys::exists,
        depth: Depth::Metadata, reads_each_key: true, spread: Some(Spread::Exists);
    "type" 2 "readonly fast" Read (1 1 1) "generic" "1.0.0" "key"
        "Returns the data type of a key, or none if the key does not exist." keys::type_of,
        depth: Depth::Metadata;
    "expire" -3 "write fast" Modify (1 1 1) "generic" "1.0.0" "key seconds [NX | XX | GT | LT]"
        "Sets a key's TTL in seconds." keys::expire,
        depth: Depth::Metadata;
    "pexpire" -3 "write fast" Modify (1 1 1) "generic" "2.6.0" "key milliseconds [NX | XX | GT | LT]"
        "Sets a key's TTL in milliseconds." keys::pexpire,
        depth: Depth::Metadata;
    "expireat" -3 "write fast" Modify (1 1 1) "generic" "1.2.0" "key unix-seconds [NX | XX | GT | LT]"
        "Sets a key to expire at a Unix time in seconds." keys::expireat,
        depth: Depth::Metadata;
    "pexpireat" -3 "write fast" Modify (1 1 1) "generic" "2.6.0" "key unix-milliseconds [NX | XX | GT | LT]"
        "Sets a key to expire at a Unix time in milliseconds." keys::pexpireat,
        depth: Depth::Metadata;
    "ttl" 2 "readonly fast" Read (1 1 1) "generic" "1.0.0" "key"
        "Returns a key's remaining TTL in seconds." keys::ttl,
        depth: Depth::Metadata;
    "pttl" 2 "readonly fast" Read (1 1 1) "generic" "2.6.0" "key"
        "Returns a key's remaining TTL in milliseconds." keys::pttl,
        depth: Depth::Metadata;
    "expiretime" 2 "readonly fast" Read (1 1 1) "generic" "7.0.0" "key"
        "Returns the Unix time, in seconds, at which a key expires." keys::expiretime,
        depth: Depth::Metadata;
    "pexpiretime" 2 "readonly fast" Read (1 1 1) "generic" "7.0.0" "key"
        "Returns the Unix time, in milliseconds, at which a key expires." keys::pexpiretime,
        depth: Depth::Metadata;
    "persist" 2 "write fast" Modify (1 1 1) "generic" "2.2.0" "key"
        "Removes a key's expiry." keys::persist,
        depth: Depth::Metadata;
    "rename" 3 "write" Modify Moves (1 2 1) "generic" "1.0.0" "key newkey"
        "Renames a key, replacing any value at the new name." keys::rename;
    "renamenx" 3 "write fast" Modify Moves (1 2 1) "generic" "1.0.0" "key newkey"
        "Renames a key only if the new name does not exist." keys::renamenx;
    "move" 3 "write fast" Modify Values (1 1 1) "generic" "1.0.0" "key db"
        "Moves a key to another database, unless it already exists there." keys::move_to;
    "copy" -3 "write denyoom" Modify Copies (1 2 1) "generic" "6.2.0" "source destination [DB destination-db] [REPLACE]"
        "Copies a value to another key, optionally in another database." keys::copy;
    "keys" 2 "readonly" BlockingPool (0 0 0) "generic" "1.0.0" "pattern"
        "Returns the keys that match a pattern. A literal prefix limits the range that is scanned." keys::keys,
        categories: &["dangerous"], spread: Some(Spread::Keys);
    "scan" -2 "readonly" BlockingPool (0 0 0) "generic" "2.8.0" "cursor [MATCH pattern] [COUNT count] [TYPE type]"
        "Iterates over keys in order, one page per call." keys::scan,
        has_cursor: true, spread: Some(Spread::Scan);
    "randomkey" 1 "readonly" BlockingPool (0 0 0) "generic" "1.0.0" ""
        "Returns a random key. The choice is not uniform." keys::randomkey,
        spread: Some(Spread::Sample);
    "dbsize" 1 "readonly fast" BlockingPool (0 0 0) "server" "1.0.0" ""
        "Returns the number of keys in the database; an estimate above about one million." keys::dbsize,
        categories: &["keyspace"], spread: Some(Spread::Count);
    "flushdb" -1 "write" RangeWrite (0 0 0) "server" "1.0.0" "[ASYNC | SYNC]"
        "Atomically deletes all keys in the selected database." keys::flushdb,
        categories: &["dangerous"], is_flush: true, spread: Some(Spread::DeleteRange);
    "flushall" -1 "write" RangeWrite (0 0 0) "server" "1.0.0" "[ASYNC | SYNC]"
        "Atomically deletes all keys in all numbered databases." keys::flushall,
        categories: &["dangerous"], is_flush: true, spread: Some(Spread::DeleteRange);
    "dump" 2 "readonly" Read (1 1 1) "generic" "2.6.0" "key"
        "Serializes a value for RESTORE." dump::dump;
    "restore" -4 "write denyoom" Modify (1 1 1) "generic" "2.6.0"
        "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]"
        "Creates a key from a DUMP payload of FirnDB or Redis." restore::restore,
        categories: &["dangerous"], depth: Depth::Metadata;
    "object|encoding" 3 "readonly" Read (2 2 1) "generic" "2.2.3" "key"
        "Returns the encoding that Redis would use for a value." keys::object_encoding,
        depth: Depth::Metadata;
    "object|idletime" 3 "readonly" Read (2 2 1) "generic" "2.2.3" "key"
        "Returns 0, because access times are not recorded." keys::object_idletime,
        depth: Depth::Metadata;
    "object|refcount" 3 "readonly" Read (2 2 1) "generic" "2.2.3" "key"
        "Returns the reference count of a value, which is always 1." keys::object_refcount,
        depth: Depth::Metadata;
    "object|freq" 3 "readonly" Read (2 2 1) "generic" "4.0.0" "key"
        "Replies as Redis does without an LFU policy, because access frequency is not recorded." keys::object_freq,
        depth: Depth::Metadata;
    "memory|usage" -3 "readonly" Read (2 2 1) "server" "4.0.0" "key [SAMPLES count]"
        "Estimates the bytes used by a key and its value, from a sample of a collection's elements." memory_usage::memory_usage;
    "select" 2 "loading stale fast" Direct (0 0 0) "connection" "1.0.0" "index"
        "Selects a database. Database 0 is the namespace `default`; database n is `db<n>`, created on first use." keys::select;

    // Hashes.
    "hset" -4 "write denyoom fast" Modify (1 1 1) "hash" "2.0.0" "key field value [field value ...]"
        "Sets one or more fields of a hash." hash::hset,
        elements: AfterKey(2);
    "hmset" -4 "write denyoom fast" Modify (1 1 1) "hash" "2.0.0" "key field value [field value ...]"
        "Sets one or more fields of a hash. Legacy form of HSET." hash::hmset,
        elements: AfterKey(2);
    "hsetnx" 4 "write denyoom fast" Modify (1 1 1) "hash" "2.0.0" "key field value"
        "Sets a hash field only if it does not exist." hash::hsetnx,
        elements: AfterKey(2);
    "hget" 3 "readonly fast" Read (1 1 1) "hash" "2.0.0" "key field"
        "Returns the value of a hash field." hash::hget,
        elements: AfterKey(1);
    "hmget" -3 "readonly fast" Read (1 1 1) "hash" "2.0.0" "key field [field ...]"
        "Returns the values of the given hash fields." hash::hmget,
        elements: AfterKey(1);
    "hgetall" 2 "readonly" Read (1 1 1) "hash" "2.0.0" "key"
        "Returns every field of a hash with its value." hash::hgetall;
    "hkeys" 2 "readonly" Read (1 1 1) "hash" "2.0.0" "key"
        "Returns the field names of a hash." hash::hkeys;
    "hvals" 2 "readonly" Read (1 1 1) "hash" "2.0.0" "key"
        "Returns the field values of a hash." hash::hvals;
    "hlen" 2 "readonly fast" Read (1 1 1) "hash" "2.0.0" "key"
        "Returns how many fields a hash has." hash::hlen;
    "hstrlen" 3 "readonly fast" Read (1 1 1) "hash" "3.2.0" "key field"
        "Returns the length of a hash field's value in bytes." hash::hstrlen,
        elements: AfterKey(1);
    "hexists" 3 "readonly fast" Read (1 1 1) "hash" "2.0.0" "key field"
        "Checks whether a hash field exists." hash::hexists,
        elements: AfterKey(1);
    "hdel" -3 "write fast" Modify (1 1 1) "hash" "2.0.0" "key field [field ...]"
        "Deletes the given fields from a hash." hash::hdel,
        elements: AfterKey(1);
    "hincrby" 4 "write denyoom fast" Modify Values (1 1 1) "hash" "2.0.0" "key field increment"
        "Increments the integer in a hash field by the given amount." hash::hincrby,
        elements: AfterKey(2);
    "hincrbyfloat" 4 "write denyoom fast" Modify Values (1 1 1) "hash" "2.6.0" "key field increment"
        "Increments the floating-point number in a hash field by the given amount." hash::hincrbyfloat,
        elements: AfterKey(2);
    "hrandfield" -2 "readonly" Read (1 1 1) "hash" "6.2.0" "key [count [WITHVALUES]]"
        "Returns random fields of a hash." hash::hrandfield;
    "hscan" -3 "readonly" Read (1 1 1) "hash" "2.8.0" "key cursor [MATCH pattern] [COUNT count] [NOVALUES]"
        "Iterates over the fields of a hash, one page per call." hash::hscan,
        has_cursor: true;
    "hexpire" -6 "write denyoom fast" Modify (1 1 1) "hash" "7.4.0" "key seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]"
        "Sets the TTL of hash fields in seconds." hash_expiry::hexpire,
        elements: AfterFields(1);
    "hpexpire" -6 "write denyoom fast" Modify (1 1 1) "hash" "7.4.0" "key milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]"
        "Sets the TTL of hash fields in milliseconds." hash_expiry::hpexpire,
        elements: AfterFields(1);
    "hexpireat" -6 "write denyoom fast" Modify (1 1 1) "hash" "7.4.0" "key unix-seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]"
        "Sets hash fields to expire at a Unix time in seconds." hash_expiry::hexpireat,
        elements: AfterFields(1);
    "hpexpireat" -6 "write denyoom fast" Modify (1 1 1) "hash" "7.4.0" "key unix-milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]"
        "Sets hash fields to expire at a Unix time in milliseconds." hash_expiry::hpexpireat,
        elements: AfterFields(1);
    "hsetex" -6 "write denyoom fast" Modify (1 1 1) "hash" "8.0.0"
        "key [NX | XX] [FNX | FXX] [EX seconds | PX milliseconds | EXAT unix-seconds | PXAT unix-milliseconds | KEEPTTL] FIELDS numfields field value [field value ...]"
        "Sets hash fields atomically, with an optional condition and expiry." hash_expiry::hsetex,
        elements: AfterFields(2);
    "hgetex" -5 "write fast" Modify Values (1 1 1) "hash" "8.0.0"
        "key [EX seconds | PX milliseconds | EXAT unix-seconds | PXAT unix-milliseconds | PERSIST] FIELDS numfields field [field ...]"
        "Returns the values of hash fields and optionally changes their expiry." hash_expiry::hgetex,
        elements: AfterFields(1);
    "hgetdel" -5 "write fast" Modify Values (1 1 1) "hash" "8.0.0" "key FIELDS numfields field [field ...]"
        "Returns the values of hash fields and deletes the fields." hash_expiry::hgetdel,
        elements: AfterFields(1);
    "hpersist" -5 "write fast" Modify (1 1 1) "hash" "7.4.0" "key FIELDS numfields field [field ...]"
        "Removes the expiry of hash fields." hash_expiry::hpersist,
        elements: AfterFields(1);
    "httl" -5 "readonly fast" Read (1 1 1) "hash" "7.4.0" "key FIELDS numfields field [field ...]"
        "Returns the remaining TTL of hash fields in seconds." hash_expiry::httl,
        elements: AfterFields(1);
    "hpttl" -5 "readonly fast" Read (1 1 1) "hash" "7.4.0" "key FIELDS numfields field [field ...]"
        "Returns the remaining TTL of hash fields in milliseconds." hash_expiry::hpttl,
        elements: AfterFields(1);
    "hexpiretime" -5 "readonly fast" Read (1 1 1) "hash" "7.4.0" "key FIELDS numfields field [field ...]"
        "Returns the Unix times, in seconds, at which hash fields expire." hash_expiry::hexpiretime,
        elements: AfterFields(1);
    "hpexpiretime" -5 "readonly fast" Read (1 1 1) "hash" "7.4.0" "key FIELDS numfields field [field ...]"
        "Returns the Unix times, in milliseconds, at which hash fields expire." hash_expiry::hpexpiretime,
        elements: AfterFields(1);

    // Lists.
    "lpush" -3 "write denyoom fast" Modify (1 1 1) "list" "1.0.0" "key element [element ...]"
        "Inserts elements at the head of a list." list::lpush;
    "rpush" -3 "write denyoom fast" Modify (1 1 1) "list" "1.0.0" "key element [element ...]"
        "Inserts elements at the tail of a list." list::rpush;
    "lpushx" -3 "write denyoom fast" Modify (1 1 1) "list" "2.2.0" "key element [element ...]"
        "Inserts elements at the head of a list only if the list exists." list::lpushx;
    "rpushx" -3 "write denyoom fast" Modify (1 1 1) "list" "2.2.0" "key element [element ...]"
        "Inserts elements at the tail of a list only if the list exists." list::rpushx;
    "linsert" 5 "write denyoom" Modify Values (1 1 1) "list" "2.2.0" "key BEFORE | AFTER pivot element"
        "Inserts an element into a list, before or after a pivot element." list::linsert;
    "lset" 4 "write denyoom" Modify (1 1 1) "list" "1.0.0" "key index element"
        "Replaces the list element at an index." list::lset;
    "lpop" -2 "write fast" Modify Values (1 1 1) "list" "1.0.0" "key [count]"
        "Removes and returns elements from the head of a list." list::lpop;
    "rpop" -2 "write fast" Modify Values (1 1 1) "list" "1.0.0" "key [count]"
        "Removes and returns elements from the tail of a list." list::rpop;
    "lmpop" -4 "write movablekeys" Modify Values (1 0 1) "list" "7.0.0" "numkeys key [key ...] LEFT | RIGHT [COUNT count]"
        "Pops elements from the first non-empty list among the keys." list::lmpop;
    "rpoplpush" 3 "write denyoom" Modify Moves (1 2 1) "list" "1.2.0" "source destination"
        "Moves the tail element of one list to the head of another." list::rpoplpush;
    "lmove" 5 "write denyoom" Modify Moves (1 2 1) "list" "6.2.0" "source destination LEFT | RIGHT LEFT | RIGHT"
        "Moves an element from either end of one list to either end of another." list::lmove;
    "blpop" -3 "write blocking" Modify Values (1 -2 1) "list" "2.0.0" "key [key ...] timeout"
        "Pops the head element of the first non-empty list, blocking while all are empty." list::blpop;
    "brpop" -3 "write blocking" Modify Values (1 -2 1) "list" "2.0.0" "key [key ...] timeout"
        "Pops the tail element of the first non-empty list, blocking while all are empty." list::brpop;
    "blmpop" -5 "write blocking movablekeys" Modify Values (2 0 1) "list" "7.0.0" "timeout numkeys key [key ...] LEFT | RIGHT [COUNT count]"
        "Pops elements from the first non-empty list, blocking while all are empty." list::blmpop;
    "brpoplpush" 4 "write denyoom blocking" Modify Moves (1 2 1) "list" "2.2.0" "source destination timeout"
        "Moves the tail element of one list to the head of another, blocking while the source is empty." list::brpoplpush;
    "blmove" 6 "write denyoom blocking" Modify Moves (1 2 1) "list" "6.2.0" "source destination LEFT | RIGHT LEFT | RIGHT timeout"
        "Moves an element from one list to another, blocking while the source is empty." list::blmove;
    "lrem" 4 "write" Modify Values (1 1 1) "list" "1.0.0" "key count element"
        "Removes occurrences of an element from a list." list::lrem;
    "ltrim" 4 "write" Modify (1 1 1) "list" "1.0.0" "key start stop"
        "Trims a list to a range of indexes." list::ltrim;
    "llen" 2 "readonly fast" Read (1 1 1) "list" "1.0.0" "key"
        "Returns how many elements a list has." list::llen;
    "lindex" 3 "readonly" Read (1 1 1) "list" "1.0.0" "key index"
        "Returns the list element at an index." list::lindex;
    "lrange" 4 "readonly" Read (1 1 1) "list" "1.0.0" "key start stop"
        "Returns the list elements in a range of indexes." list::lrange;
    "lpos" -3 "readonly" Read (1 1 1) "list" "6.0.6" "key element [RANK rank] [COUNT num-matches] [MAXLEN len]"
        "Returns the indexes at which an element occurs in a list." list::lpos;

    // Sets.
    "sadd" -3 "write denyoom fast" Modify (1 1 1) "set" "1.0.0" "key member [member ...]"
        "Adds members to a set." set::sadd,
        elements: AfterKey(1);
    "srem" -3 "write fast" Modify (1 1 1) "set" "1.0.0" "key member [member ...]"
        "Removes members from a set." set::srem,
        elements: AfterKey(1);
    "smove" 4 "write fast" Modify Moves (1 2 1) "set" "1.0.0" "source destination member"
        "Moves a member between two sets." set::smove;
    "sismember" 3 "readonly fast" Read (1 1 1) "set" "1.0.0" "key member"
        "Checks whether a set contains a member." set::sismember,
        elements: AfterKey(1);
    "smismember" -3 "readonly fast" Read (1 1 1) "set" "6.2.0" "key member [member ...]"
        "Checks, for each given member, whether a set contains it." set::smismember,
        elements: AfterKey(1);
    "scard" 2 "readonly fast" Read (1 1 1) "set" "1.0.0" "key"
        "Returns how many members a set has." set::scard;
    "smembers" 2 "readonly" Read (1 1 1) "set" "1.0.0" "key"
        "Returns every member of a set." set::smembers;
    "sscan" -3 "readonly" Read (1 1 1) "set" "2.8.0" "key cursor [MATCH pattern] [COUNT count]"
        "Iterates over the members of a set, one page per call." set::sscan,
        has_cursor: true;
    "spop" -2 "write fast" Modify Values (1 1 1) "set" "1.0.0" "key [count]"
        "Removes and returns random members of a set." set::spop;
    "srandmember" -2 "readonly" Read (1 1 1) "set" "1.0.0" "key [count]"
        "Returns random members of a set." set::srandmember;
    "sunion" -2 "readonly" Read (1 -1 1) "set" "1.0.0" "key [key ...]"
        "Returns the union of the given sets." set::sunion;
    "sinter" -2 "readonly" Read (1 -1 1) "set" "1.0.0" "key [key ...]"
        "Returns the intersection of the given sets." set::sinter;
    "sintercard" -3 "readonly movablekeys" Read (1 0 1) "set" "7.0.0" "numkeys key [key ...] [LIMIT limit]"
        "Returns the size of the intersection of the given sets." set::sintercard;
    "sdiff" -2 "readonly" Read (1 -1 1) "set" "1.0.0" "key [key ...]"
        "Returns the members of the first set that are in none of the other sets." set::sdiff;
    "sunionstore" -3 "write denyoom" Modify Gathers (1 -1 1) "set" "1.0.0" "destination key [key ...]"
        "Writes the union of the given sets to a destination key." set::sunionstore;
    "sinterstore" -3 "write denyoom" Modify Gathers (1 -1 1) "set" "1.0.0" "destination key [key ...]"
        "Writes the intersection of the given sets to a destination key." set::sinterstore;
    "sdiffstore" -3 "write denyoom" Modify Gathers (1 -1 1) "set" "1.0.0" "destination key [key ...]"
        "Writes the first set minus the other sets to a destination key." set::sdiffstore;

    // Sorted sets.
    "zadd" -4 "write denyoom fast" Modify ValuesIfRequested (1 1 1) "sorted-set" "1.2.0" "key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]"
        "Adds members to a sorted set, or updates the scores of existing members." zset::zadd,
        elements: LastInTuples(2);
    "zincrby" 4 "write denyoom fast" Modify Values (1 1 1) "sorted-set" "1.2.0" "key increment member"
        "Increments a member's score by the given amount." zset::zincrby,
        elements: LastInTuples(2);
    "zrem" -3 "write fast" Modify (1 1 1) "sorted-set" "1.2.0" "key member [member ...]"
        "Removes members from a sorted set." zset::zrem,
        elements: AfterKey(1);
    "zremrangebyrank" 4 "write" Modify (1 1 1) "sorted-set" "2.0.0" "key start stop"
        "Removes the members in a range of ranks." zset::zremrangebyrank;
    "zremrangebyscore" 4 "write" Modify (1 1 1) "sorted-set" "1.2.0" "key min max"
        "Removes the members in a range of scores." zset::zremrangebyscore;
    "zremrangebylex" 4 "write" Modify (1 1 1) "sorted-set" "2.8.9" "key min max"
        "Removes the members in a lexicographic range." zset::zremrangebylex;
    "zpopmin" -2 "write fast" Modify Values (1 1 1) "sorted-set" "5.0.0" "key [count]"
        "Removes and returns the members with the lowest scores." zset::zpopmin;
    "zpopmax" -2 "write fast" Modify Values (1 1 1) "sorted-set" "5.0.0" "key [count]"
        "Removes and returns the members with the highest scores." zset::zpopmax;
    "zmpop" -4 "write movablekeys" Modify Values (1 0 1) "sorted-set" "7.0.0" "numkeys key [key ...] MIN | MAX [COUNT count]"
        "Pops members from the first non-empty sorted set among the keys." zset::zmpop;
    "bzpopmin" -3 "write fast blocking" Modify Values (1 -2 1) "sorted-set" "5.0.0" "key [key ...] timeout"
        "Pops the lowest-scoring member of the first non-empty sorted set, blocking while all are empty." zset::bzpopmin;
    "bzpopmax" -3 "write fast blocking" Modify Values (1 -2 1) "sorted-set" "5.0.0" "key [key ...] timeout"
        "Pops the highest-scoring member of the first non-empty sorted set, blocking while all are empty." zset::bzpopmax;
    "bzmpop" -5 "write blocking movablekeys" Modify Values (2 0 1) "sorted-set" "7.0.0" "timeout numkeys key [key ...] MIN | MAX [COUNT count]"
        "Pops members from the first non-empty sorted set, blocking while all are empty." zset::bzmpop;
    "zrange" -4 "readonly" Read (1 1 1) "sorted-set" "1.2.0" "key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]"
        "Returns the members in a range of ranks or scores, or in a lexicographic range." zset::zrange;
    "zrangestore" -5 "write denyoom" Modify Gathers (1 2 1) "sorted-set" "6.2.0" "dst src min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]"
        "Writes a range of a sorted set to a destination key." zset::zrangestore;
    "zrevrange" -4 "readonly" Read (1 1 1) "sorted-set" "1.2.0" "key start stop [WITHSCORES]"
        "Returns the members in a range of ranks, highest score first." zset::zrevrange;
    "zrangebyscore" -4 "readonly" Read (1 1 1) "sorted-set" "1.0.5" "key min max [WITHSCORES] [LIMIT offset count]"
        "Returns the members in a range of scores." zset::zrangebyscore;
    "zrevrangebyscore" -4 "readonly" Read (1 1 1) "sorted-set" "2.2.0" "key max min [WITHSCORES] [LIMIT offset count]"
        "Returns the members in a range of scores, highest score first." zset::zrevrangebyscore;
    "zrangebylex" -4 "readonly" Read (1 1 1) "sorted-set" "2.8.9" "key min max [LIMIT offset count]"
        "Returns the members in a lexicographic range." zset::zrangebylex;
    "zrevrangebylex" -4 "readonly" Read (1 1 1) "sorted-set" "2.8.9" "key max min [LIMIT offset count]"
        "Returns the members in a lexicographic range, in descending order." zset::zrevrangebylex;
    "zcount" 4 "readonly fast" Read (1 1 1) "sorted-set" "2.0.0" "key min max"
        "Counts the members in a range of scores." zset::zcount;
    "zlexcount" 4 "readonly fast" Read (1 1 1) "sorted-set" "2.8.9" "key min max"
        "Counts the members in a lexicographic range." zset::zlexcount;
    "zcard" 2 "readonly fast" Read (1 1 1) "sorted-set" "1.2.0" "key"
        "Returns how many members a sorted set has." zset::zcard;
    "zscore" 3 "readonly fast" Read (1 1 1) "sorted-set" "1.2.0" "key member"
        "Returns a member's score." zset::zscore,
        elements: AfterKey(1);
    "zmscore" -3 "readonly fast" Read (1 1 1) "sorted-set" "6.2.0" "key member [member ...]"
        "Returns the scores of the given members." zset::zmscore,
        elements: AfterKey(1);
    "zrank" -3 "readonly fast" Read (1 1 1) "sorted-set" "2.0.0" "key member [WITHSCORE]"
        "Returns a member's rank, counted from the lowest score." zset::zrank,
        elements: AfterKey(1);
    "zrevrank" -3 "readonly fast" Read (1 1 1) "sorted-set" "2.0.0" "key member [WITHSCORE]"
        "Returns a member's rank, counted from the highest score." zset::zrevrank,
        elements: AfterKey(1);
    "zscan" -3 "readonly" Read (1 1 1) "sorted-set" "2.8.0" "key cursor [MATCH pattern] [COUNT count]"
        "Iterates over the members of a sorted set, one page per call." zset::zscan,
        has_cursor: true;
    "zrandmember" -2 "readonly" Read (1 1 1) "sorted-set" "6.2.0" "key [count [WITHSCORES]]"
        "Returns random members of a sorted set." zset::zrandmember;
    "zunion" -3 "readonly movablekeys" Read (1 0 1) "sorted-set" "6.2.0" "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM | MIN | MAX | COUNT] [WITHSCORES]"
        "Returns the union of the given sorted sets." zset::zunion;
    "zinter" -3 "readonly movablekeys" Read (1 0 1) "sorted-set" "6.2.0" "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM | MIN | MAX | COUNT] [WITHSCORES]"
        "Returns the intersection of the given sorted sets." zset::zinter;
    "zdiff" -3 "readonly movablekeys" Read (1 0 1) "sorted-set" "6.2.0" "numkeys key [key ...] [WITHSCORES]"
        "Returns the members of the first sorted set that are in none of the others." zset::zdiff;
    "zintercard" -3 "readonly movablekeys" Read (1 0 1) "sorted-set" "7.0.0" "numkeys key [key ...] [LIMIT limit]"
        "Returns the size of the intersection of the given sorted sets." zset::zintercard;
    "zunionstore" -4 "write denyoom movablekeys" Modify Gathers (1 0 2) "sorted-set" "2.0.0" "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM | MIN | MAX | COUNT]"
        "Writes the union of the given sorted sets to a destination key." zset::zunionstore;
    "zinterstore" -4 "write denyoom movablekeys" Modify Gathers (1 0 2) "sorted-set" "2.0.0" "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM | MIN | MAX | COUNT]"
        "Writes the intersection of the given sorted sets to a destination key." zset::zinterstore;
    "zdiffstore" -4 "write denyoom movablekeys" Modify Gathers (1 0 2) "sorted-set" "6.2.0" "destination numkeys key [key ...]"
        "Writes the first sorted set minus the others to a destination key." zset::zdiffstore;

    // Streams.
    "xadd" -5 "write denyoom fast" Modify (1 1 1) "stream" "5.0.0" "key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [MAXLEN | MINID [= | ~] threshold [LIMIT count]] * | id field value [field value ...]"
        "Appends an entry to a stream, and optionally trims the stream." entries::xadd;
    "xtrim" -4 "write" Modify (1 1 1) "stream" "5.0.0" "key MAXLEN | MINID [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]"
        "Removes the oldest entries of a stream, by length or by minimum ID." trim::xtrim;
    "xdel" -3 "write fast" Modify (1 1 1) "stream" "5.0.0" "key id [id ...]"
        "Deletes stream entries by ID." delete::xdel;
    "xdelex" -5 "write fast" Modify (1 1 1) "stream" "8.2.0" "key [KEEPREF | DELREF | ACKED] IDS numids id [id ...]"
        "Deletes stream entries by ID, with a choice of how to treat those that consumer groups still refer to." delete::xdelex;
    "xackdel" -6 "write fast" Modify (1 1 1) "stream" "8.2.0" "key group [KEEPREF | DELREF | ACKED] IDS numids id [id ...]"
        "Acknowledges entries for a consumer group and deletes them from the stream." delete::xackdel;
    "xlen" 2 "readonly fast" Read (1 1 1) "stream" "5.0.0" "key"
        "Returns how many entries a stream has." entries::xlen;
    "xrange" -4 "readonly" Read (1 1 1) "stream" "5.0.0" "key start end [COUNT count]"
        "Returns the stream entries in a range of IDs." entries::xrange;
    "xrevrange" -4 "readonly" Read (1 1 1) "stream" "5.0.0" "key end start [COUNT count]"
        "Returns the stream entries in a range of IDs, newest first." entries::xrevrange;
    "xread" -4 "readonly blocking movablekeys" Read (1 0 3) "stream" "5.0.0" "[COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]"
        "Returns stream entries after the given IDs, optionally blocking until there are some." entries::xread;
    "xsetid" -3 "write denyoom fast" Modify (1 1 1) "stream" "5.0.0" "key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]"
        "Sets the last generated ID of a stream." entries::xsetid;
    "xgroup|create" -5 "write denyoom" Modify (2 2 1) "stream" "5.0.0" "key group id | $ [MKSTREAM] [ENTRIESREAD entries-read]"
        "Creates a consumer group for a stream." groups::create;
    "xgroup|setid" -5 "write" Modify (2 2 1) "stream" "5.0.0" "key group id | $ [ENTRIESREAD entries-read]"
        "Sets the ID of the last entry delivered to a consumer group." groups::setid;
    "xgroup|destroy" 4 "write" Modify (2 2 1) "stream" "5.0.0" "key group"
        "Deletes a consumer group." groups::destroy;
    "xgroup|createconsumer" 5 "write denyoom" Modify (2 2 1) "stream" "6.2.0" "key group consumer"
        "Adds a consumer to a consumer group." groups::create_consumer;
    "xgroup|delconsumer" 5 "write" Modify (2 2 1) "stream" "5.0.0" "key group consumer"
        "Deletes a consumer and its pending entries from a consumer group." groups::delete_consumer;
    "xreadgroup" -7 "write blocking movablekeys" Modify Values (1 0 3) "stream" "5.0.0" "GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key [key ...] id [id ...]"
        "Reads stream entries as a consumer in a group, optionally blocking until there are some." groups::xreadgroup;
    "xack" -4 "write fast" Modify (1 1 1) "stream" "5.0.0" "key group id [id ...]"
        "Acknowledges entries, which removes them from a consumer group's pending list." groups::xack;
    "xpending" -3 "readonly" Read (1 1 1) "stream" "5.0.0" "key group [[IDLE min-idle-time] start end count [consumer]]"
        "Returns a consumer group's unacknowledged entries, or a summary of them." groups::xpending;
    "xclaim" -6 "write fast" Modify Values (1 1 1) "stream" "5.0.0" "key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-time-milliseconds] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]"
        "Transfers the given pending entries to a consumer." groups::xclaim;
    "xautoclaim" -6 "write fast" Modify Values (1 1 1) "stream" "6.2.0" "key group consumer min-idle-time start [COUNT count] [JUSTID]"
        "Transfers pending entries that have been idle for a minimum time to a consumer." groups::xautoclaim;
    "xinfo|stream" -3 "readonly" Read (2 2 1) "stream" "5.0.0" "key [FULL [COUNT count]]"
        "Returns the metadata of a stream." info::stream;
    "xinfo|groups" 3 "readonly" Read (2 2 1) "stream" "5.0.0" "key"
        "Lists the consumer groups of a stream." info::groups;
    "xinfo|consumers" 4 "readonly" Read (2 2 1) "stream" "5.0.0" "key group"
        "Lists the consumers in a consumer group." info::consumers;

    // Bitmaps.
    "setbit" 4 "write denyoom" Modify Values (1 1 1) "bitmap" "2.2.0" "key offset value"
        "Sets or clears one bit of a string, and returns its previous value." bitmap::setbit,
        depth: Depth::Metadata;
    "getbit" 3 "readonly fast" Read (1 1 1) "bitmap" "2.2.0" "key offset"
        "Returns one bit of a string." bitmap::getbit,
        depth: Depth::Metadata;
    "bitcount" -2 "readonly" Read (1 1 1) "bitmap" "2.6.0" "key [start end [BYTE | BIT]]"
        "Counts the set bits in a string, or in a range of it." bitmap::bitcount;
    "bitpos" -3 "readonly" Read (1 1 1) "bitmap" "2.8.7" "key bit [start [end [BYTE | BIT]]]"
        "Returns the position of the first 0 or 1 bit in a string." bitmap::bitpos;
    "bitop" -4 "write denyoom" Modify Gathers (2 -1 1) "bitmap" "2.6.0" "AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE destkey key [key ...]"
        "Writes the result of a bitwise operation on strings to a destination key." bitmap::bitop;
    "bitfield" -2 "write denyoom" Modify Values (1 1 1) "bitmap" "3.2.0" "key [GET encoding offset | [OVERFLOW WRAP | SAT | FAIL] SET encoding offset value | INCRBY encoding offset increment ...]"
        "Reads, sets and increments integers at arbitrary bit offsets in a string." bitmap::bitfield;
    "bitfield_ro" -2 "readonly fast" Read (1 1 1) "bitmap" "6.0.0" "key [GET encoding offset [GET encoding offset ...]]"
        "Reads integers at arbitrary bit offsets in a string." bitmap::bitfield_ro;

    // HyperLogLog.
    "pfadd" -2 "write denyoom fast" Modify Values (1 1 1) "hyperloglog" "2.8.9" "key [element [element ...]]"
        "Adds elements to a HyperLogLog." hyperloglog::pfadd;
    "pfcount" -2 "readonly" Read (1 -1 1) "hyperloglog" "2.8.9" "key [key ...]"
        "Estimates the number of distinct elements in the union of the given HyperLogLogs." hyperloglog::pfcount;
    "pfmerge" -2 "write denyoom" Modify Gathers (1 -1 1) "hyperloglog" "2.8.9" "destkey [sourcekey [sourcekey ...]]"
        "Merges HyperLogLogs into a destination key." hyperloglog::pfmerge;

    "pfdebug" -3 "write denyoom" Modify Values (2 2 1) "hyperloglog" "2.8.9" "GETREG | ENCODING | TODENSE key"
        "Inspects or converts the internal representation of a HyperLogLog." hyperloglog::pfdebug;
    "pfselftest" 1 "admin" Direct (0 0 0) "hyperloglog" "2.8.9" ""
        "Runs a self-test of the HyperLogLog implementation." hyperloglog::pfselftest;

    // Geospatial indexes.
    "geoadd" -5 "write denyoom" Modify ValuesIfRequested (1 1 1) "geo" "3.2.0" "key [NX | XX] [CH] longitude latitude member [longitude latitude member ...]"
        "Adds members and their coordinates to a geospatial index." geo::geoadd,
        elements: LastInTuples(3);
    "geopos" -2 "readonly" Read (1 1 1) "geo" "3.2.0" "key [member [member ...]]"
        "Returns the coordinates of the given members." geo::geopos,
        elements: AfterKey(1);
    "geohash" -2 "readonly" Read (1 1 1) "geo" "3.2.0" "key [member [member ...]]"
        "Returns the geohashes of the given members." geo::geohash,
        elements: AfterKey(1);
    "geodist" -4 "readonly" Read (1 1 1) "geo" "3.2.0" "key member1 member2 [M | KM | FT | MI]"
        "Returns the distance between two members." geo::geodist,
        elements: AfterKey(1);
    "geosearch" -7 "readonly" Read (1 1 1) "geo" "6.2.0" "key FROMMEMBER member | FROMLONLAT longitude latitude BYRADIUS radius M | KM | FT | MI | BYBOX width height M | KM | FT | MI [ASC | DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]"
        "Returns the members within a circle or a rectangle." geo::geosearch;
    "geosearchstore" -8 "write denyoom" Modify Gathers (1 2 1) "geo" "6.2.0" "destination source FROMMEMBER member | FROMLONLAT longitude latitude BYRADIUS radius M | KM | FT | MI | BYBOX width height M | KM | FT | MI [ASC | DESC] [COUNT count [ANY]] [STOREDIST]"
        "Writes the members within a circle or a rectangle to a destination key." geo::geosearchstore;
    "georadius" -6 "write denyoom movablekeys" Modify Values (1 1 1) "geo" "3.2.0" "key longitude latitude radius M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC] [STORE key | STOREDIST key]"
        "Returns or stores the members within a radius of a point. Legacy form of GEOSEARCH." geo::georadius;
    "georadius_ro" -6 "readonly" Read (1 1 1) "geo" "3.2.10" "key longitude latitude radius M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC]"
        "Read-only variant of GEORADIUS." geo::georadius_ro;
    "georadiusbymember" -5 "write denyoom movablekeys" Modify Values (1 1 1) "geo" "3.2.0" "key member radius M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC] [STORE key | STOREDIST key]"
        "Returns or stores the members within a radius of another member. Legacy form of GEOSEARCH." geo::georadiusbymember;
    "georadiusbymember_ro" -5 "readonly" Read (1 1 1) "geo" "3.2.10" "key member radius M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC]"
        "Read-only variant of GEORADIUSBYMEMBER." geo::georadiusbymember_ro;

    // JSON documents.
    "json.set" -4 "write denyoom" Modify (1 1 1) "json" "8.0.0" "key path value [NX | XX] [FPHA FP16 | BF16 | FP32 | FP64]"
        "Stores a JSON document, or replaces or adds values in one." json::write::set;
    "json.mset" -4 "write denyoom" Modify (1 -1 3) "json" "8.0.0" "key path value [key path value ...]"
        "Stores values in several documents atomically." json::write::mset;
    "json.merge" 4 "write denyoom" Modify (1 1 1) "json" "8.0.0" "key path value"
        "Applies a JSON Merge Patch (RFC 7396) to the values at a path." json::write::merge;
    "json.get" -2 "readonly" Read (1 1 1) "json" "8.0.0" "key [INDENT indent] [NEWLINE newline] [SPACE space] [path ...]"
        "Returns a document, or the values at the given paths, as JSON." json::read::get;
    "json.mget" -3 "readonly" Read (1 -2 1) "json" "8.0.0" "key [key ...] path"
        "Returns the values at a path in several documents, read atomically." json::read::mget;
    "json.del" -2 "write" Modify (1 1 1) "json" "8.0.0" "key [path [KEEPEMPTY]]"
        "Deletes the values at a path. Without KEEPEMPTY, a document that becomes empty is deleted too." json::write::del;
    "json.forget" -2 "write" Modify (1 1 1) "json" "8.0.0" "key [path [KEEPEMPTY]]"
        "Another name of JSON.DEL." json::write::del;
    "json.clear" -2 "write" Modify (1 1 1) "json" "8.0.0" "key [path]"
        "Empties the arrays and objects at a path, and sets its numbers to 0." json::write::clear;
    "json.type" -2 "readonly" Read (1 1 1) "json" "8.0.0" "key [path]"
        "Returns the types of the values at a path." json::read::type_of;
    "json.toggle" -2 "write" Modify Values (1 1 1) "json" "8.0.0" "key [path]"
        "Negates the booleans at a path." json::change::toggle;
    "json.numincrby" 4 "write" Modify Values (1 1 1) "json" "8.0.0" "key path number"
        "Adds to the numbers at a path." json::change::numincrby;
    "json.nummultby" 4 "write" Modify Values (1 1 1) "json" "8.0.0" "key path number"
        "Multiplies the numbers at a path." json::change::nummultby;
    "json.strappend" -3 "write denyoom" Modify (1 1 1) "json" "8.0.0" "key [path] string"
        "Appends to the strings at a path." json::change::strappend;
    "json.strlen" -2 "readonly" Read (1 1 1) "json" "8.0.0" "key [path]"
        "Returns the lengths of the strings at a path, in bytes." json::read::strlen;
    "json.objkeys" -2 "readonly" Read (1 1 1) "json" "8.0.0" "key [path]"
        "Returns the member names of the objects at a path." json::read::objkeys;
    "json.objlen" -2 "readonly" Read (1 1 1) "json" "8.0.0" "key [path]"
        "Returns how many members the objects at a path have." json::read::objlen;
    "json.arrappend" -4 "write denyoom" Modify (1 1 1) "json" "8.0.0" "key path value [value ...]"
        "Appends values to the arrays at a path." json::change::arrappend;
    "json.arrinsert" -5 "write denyoom" Modify (1 1 1) "json" "8.0.0" "key path index value [value ...]"
        "Inserts values into the arrays at a path, before an index." json::change::arrinsert;
    "json.arrindex" -4 "readonly" Read (1 1 1) "json" "8.0.0" "key path value [start [stop]]"
        "Returns the first index of a value in the arrays at a path." json::read::arrindex;
    "json.arrlen" -2 "readonly" Read (1 1 1) "json" "8.0.0" "key [path]"
        "Returns the lengths of the arrays at a path." json::read::arrlen;
    "json.arrpop" -2 "write" Modify Values (1 1 1) "json" "8.0.0" "key [path [index]]"
        "Removes and returns one element of each array at a path, by default the last." json::change::arrpop;
    "json.arrtrim" 5 "write" Modify (1 1 1) "json" "8.0.0" "key path start stop"
        "Keeps only a range of indexes of the arrays at a path." json::change::arrtrim;
    "json.resp" -2 "readonly" Read (1 1 1) "json" "8.0.0" "key [path]"
        "Returns the values at a path as nested replies." json::read::resp;
    "json.debug|memory" -3 "readonly" Read (2 2 1) "json" "8.0.0" "key [path]"
        "Returns the sizes of the values at a path, in bytes of compact JSON." json::read::debug_memory;
    "firn.setjson" -3 "write denyoom" Modify (1 1 1) "json" "0.1.2" "key document [NX | XX | IFVERSION version] [PX milliseconds | PXAT unix-milliseconds]"
        "Replaces a key of any type by a document, as a PUT over HTTP does. Returns the new version or, if the condition fails, a list with the current one." json::write::replace_key;

    // Secondary indexes.
    "ft.create" -5 "write denyoom noscript" RangeWrite (0 0 0) "search" "8.0.0" "index [ON HASH | JSON] [PREFIX count prefix [prefix ...]] [LANGUAGE language] [SCORE score] [STOPWORDS count [word ...]] SCHEMA field [AS name] type [option ...] [field ...]"
        "Creates an index on hashes or JSON documents. It can be searched at once, and is built in the background." search::create;
    "ft.search" -3 "readonly noscript" BlockingPool (0 0 0) "search" "8.0.0" "index query [NOCONTENT] [VERBATIM] [WITHSCORES] [RETURN count field [AS name] ...] [SORTBY field [ASC | DESC]] [WITHOUTCOUNT] [LIMIT offset count] [TIMEOUT milliseconds] [PARAMS count name value ...] [DIALECT dialect]"
        "Returns the documents that match a query at one instant. Not allowed inside MULTI." search::search,
        spread: Some(Spread::Search);
    "ft.info" 2 "readonly noscript" BlockingPool (0 0 0) "search" "8.0.0" "index"
        "Describes an index, its size and the progress of its build. Not allowed inside MULTI." search::search,
        spread: Some(Spread::Search);
    "ft.dropindex" -2 "write noscript" RangeWrite (0 0 0) "search" "8.0.0" "index [DD]"
        "Deletes an index, and with DD its documents too." search::drop_index;
    "ft.drop" -2 "write noscript" RangeWrite (0 0 0) "search" "8.0.0" "index [KEEPDOCS]"
        "Deletes an index, and without KEEPDOCS its documents too." search::drop_index;
    "ft.alter" -6 "write denyoom noscript" RangeWrite (0 0 0) "search" "8.0.0" "index [SKIPINITIALSCAN] SCHEMA ADD field [AS name] type [option ...] [field ...]"
        "Adds fields to an index, and builds it again in the background." search::alter;
    "ft.aliasadd" 3 "write noscript" RangeWrite (0 0 0) "search" "8.0.0" "alias index"
        "Gives an index another name." search::add_alias;
    "ft.aliasupdate" 3 "write noscript" RangeWrite (0 0 0) "search" "8.0.0" "alias index"
        "Gives an index another name, and takes that from the index that has it." search::update_alias;
    "ft.aliasdel" 2 "write noscript" RangeWrite (0 0 0) "search" "8.0.0" "alias"
        "Removes an alias." search::delete_alias;
    "ft._rebuild" 2 "write denyoom noscript" RangeWrite (0 0 0) "search" "8.0.0" "index"
        "Builds an index again in the background, while searches use the old one. Only in FirnDB." search::rebuild;
    "ft._list" 1 "readonly noscript" BlockingPool (0 0 0) "search" "8.0.0" ""
        "Lists the indexes of the database whose keys the user may read." search::list;

    // Commands on several types.
    "sort" -2 "write denyoom movablekeys" Modify Copies (1 0 4) "generic" "1.0.0" "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA] [STORE destination]"
        "Returns or stores the sorted elements of a list, set or sorted set." sort::sort,
        categories: &["dangerous"], depth: Depth::Metadata;
    "sort_ro" -2 "readonly movablekeys" Read (1 1 1) "generic" "7.0.0" "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA]"
        "Read-only variant of SORT." sort::sort_ro,
        depth: Depth::Metadata;
    "lcs" -3 "readonly" Read (1 2 1) "string" "7.0.0" "key1 key2 [LEN] [IDX] [MINMATCHLEN min-match-len] [WITHMATCHLEN]"
        "Returns the longest common subsequence of two strings." lcs::lcs;

    // Scripts.
    "eval" -3 "noscript stale skip_monitor movablekeys write" Modify Values (2 0 1) "scripting" "2.6.0" "script numkeys [key [key ...]] [arg [arg ...]]"
        "Runs a Lua script as a transaction." script::eval;
    "evalsha" -3 "noscript stale skip_monitor movablekeys write" Modify Values (2 0 1) "scripting" "2.6.0" "sha1 numkeys [key [key ...]] [arg [arg ...]]"
        "Runs a cached Lua script, identified by its SHA-1." script::evalsha;
    "eval_ro" -3 "noscript readonly stale skip_monitor movablekeys" Modify (2 0 1) "scripting" "7.0.0" "script numkeys [key [key ...]] [arg [arg ...]]"
        "Runs a Lua script that may not write." script::eval_ro;
    "evalsha_ro" -3 "noscript readonly stale skip_monitor movablekeys" Modify (2 0 1) "scripting" "7.0.0" "sha1 numkeys [key [key ...]] [arg [arg ...]]"
        "Runs a cached Lua script that may not write, identified by its SHA-1." script::evalsha_ro;
    "fcall" -3 "noscript stale skip_monitor movablekeys write" Modify Values (2 0 1) "scripting" "7.0.0" "function numkeys [key [key ...]] [arg [arg ...]]"
        "Calls a function from a loaded library." library::fcall;
    "fcall_ro" -3 "noscript readonly stale skip_monitor movablekeys" Modify (2 0 1) "scripting" "7.0.0" "function numkeys [key [key ...]] [arg [arg ...]]"
        "Calls a read-only function from a loaded library." library::fcall_ro;
    "script|load" 3 "noscript stale write" RangeWrite (0 0 0) "scripting" "2.6.0" "script"
        "Stores a script on every node, and returns its SHA-1 for EVALSHA." script::load;
    "script|exists" -3 "noscript readonly" BlockingPool (0 0 0) "scripting" "2.6.0" "sha1 [sha1 ...]"
        "Checks which of the given scripts are available to EVALSHA." script::exists;
    "script|flush" -2 "noscript write" RangeWrite (0 0 0) "scripting" "2.6.0" "[ASYNC | SYNC]"
        "Deletes all cached and stored scripts." script::flush;
    "script|kill" 2 "noscript write" RangeWrite (0 0 0) "scripting" "2.6.0" ""
        "Stops the running scripts and discards their writes." script::kill,
        spread: Some(Spread::KillScripts);
    "script|debug" 3 "noscript" Direct (0 0 0) "scripting" "3.2.0" "YES | SYNC | NO"
        "Only NO is accepted, because there is no script debugger." script::debug;
    "function|load" -3 "noscript write denyoom" RangeWrite (0 0 0) "scripting" "7.0.0" "[REPLACE] function-code"
        "Stores a function library on every node." library::load;
    "function|delete" 3 "noscript write" RangeWrite (0 0 0) "scripting" "7.0.0" "library-name"
        "Deletes a function library." library::delete;
    "function|flush" -2 "noscript write" RangeWrite (0 0 0) "scripting" "7.0.0" "[ASYNC | SYNC]"
        "Deletes all function libraries." library::flush;
    "function|list" -2 "noscript readonly" BlockingPool (0 0 0) "scripting" "7.0.0" "[LIBRARYNAME library-name-pattern] [WITHCODE]"
        "Lists the libraries and their functions." library::list;
    "function|stats" 2 "noscript readonly" BlockingPool (0 0 0) "scripting" "7.0.0" ""
        "Returns the numbers of libraries and functions." library::stats;
    "function|dump" 2 "noscript readonly" BlockingPool (0 0 0) "scripting" "7.0.0" ""
        "Serializes all libraries for FUNCTION RESTORE." library::dump;
    "function|restore" -3 "noscript write denyoom" RangeWrite (0 0 0) "scripting" "7.0.0" "serialized-value [FLUSH | APPEND | REPLACE]"
        "Loads libraries from a FUNCTION DUMP payload." library::restore;
    "function|kill" 2 "noscript write" RangeWrite (0 0 0) "scripting" "7.0.0" ""
        "Stops the running functions and discards their writes." script::kill_function,
        spread: Some(Spread::KillFunctions);

    // FirnDB extensions.
    "firn.hpurge" -3 "write fast" Modify (1 1 1) "hash" "0.1.0" "key field [field ...]"
        "Deletes the given hash fields if they have expired. The server does this by itself." hash_expiry::purge;
    "firn.range" -3 "readonly" BlockingPool (0 0 0) "firn" "0.1.0" "start end [REV] [LIMIT count] [KEYSONLY]"
        "Returns the keys and values in a range, in order, and the position at which to resume. The value of a collection is null. A bound is `[key` (inclusive), `(key` (exclusive), `-` (before all keys) or `+` (after all keys)." firn::page,
        spread: Some(Spread::Page);
    "firn.prefix" -2 "readonly" BlockingPool (0 0 0) "firn" "0.1.0" "prefix [AFTER key] [REV] [LIMIT count] [KEYSONLY]"
        "Returns the keys with a prefix and their values, in order, and the position at which to resume. The value of a collection is null." firn::page,
        spread: Some(Spread::Page);
    "firn.delrange" 3 "write" RangeWrite (0 0 0) "firn" "0.1.0" "start end"
        "Atomically deletes all keys in a range. Bounds are as in FIRN.RANGE, but only - + selects every key." firn::delrange,
        categories: &["dangerous"], spread: Some(Spread::DeleteRange);
    "firn.delprefix" 2 "write" RangeWrite (0 0 0) "firn" "0.1.0" "prefix"
        "Atomically deletes all keys with a prefix, which must not be empty." firn::delprefix,
        categories: &["dangerous"], spread: Some(Spread::DeleteRange);
    "firn.getv" 2 "readonly fast" Read (1 1 1) "firn" "0.1.0" "key"
        "Returns the version and the value of a key." firn::getv;
    "firn.cas" -4 "write denyoom" Modify (1 1 1) "firn" "0.1.0" "key version value [EX seconds | PX milliseconds | KEEPTTL]"
        "Compare-and-set: writes a key only if it has the given version (0 for a missing key). Returns the new version, or null." firn::cas;
    "firn.cad" 3 "write" Modify (1 1 1) "firn" "0.1.0" "key version"
        "Compare-and-delete: deletes a key only if it has the given version. Returns 1 or 0." firn::cad;
    "firn.import" -2 "write denyoom noscript" RangeWrite (0 0 0) "firn" "0.1.0"
        "APPLY batch [owner sequence state] | STATE | SCAN [record] | CLAIM owner | FOREIGN namespace cursor | RELEASE namespace cursor"
        "Applies a batch of `firn import`. Each command in the batch needs its own permissions." import::import;
    "firn.durability" -1 "fast" Direct (0 0 0) "firn" "0.1.0" "[sync | buffered]"
        "Returns, and optionally sets, the durability of this connection's writes." firn::durability;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_option_ch_requires_read_permission_in_any_position() {
        let reads = |line: &str| {
            let words: crate::syntax::args::ArgBuffer = line.split(' ').collect();
            let command = &COMMANDS.rows[usize::from(COMMANDS.row_of(words.args()).unwrap())];
            command
                .uses(words.args())
                .any(|(right, _)| right == firn_store::access::Right::Read)
        };
        for line in ["geoadd k CH 1 2 m", "geoadd k XX CH 1 2 m", "zadd k CH 1 m"] {
            assert!(reads(line), "{line}");
        }
        assert!(!reads("geoadd k 1 2 m"));
    }
}
