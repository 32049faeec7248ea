//! The table of data commands. The RESP front end adds the connection and server commands.
//!
//! A subcommand has its own row, named `container|name`. Arity includes the name and that of the container; a negative
//! arity is a minimum. Key positions are first, last (negative counts from the end) and step, or zeros if there are no
//! keys. For a last position of 0, see [`Command::key_positions`]. The execution mode is optionally followed by what
//! the command reveals about existing values ([`Tells`]). The required permission is derived from the row
//! ([`Command::need`]).

use std::sync::LazyLock;

use crate::data::args::Args;
use crate::data::command::{Command, DataCommand, Flags, How, Run, Table, Tells};
use crate::data::context::Context;
use crate::data::script::{self, library};
use crate::data::stop::Done;
use crate::data::stream::{entries, groups, info};
use crate::data::{
    bits, geo, hash, hash_expiry, hyperloglog, keys, lcs, list, objects, own, set, sort, strings,
    zset,
};

// Wraps every handler in the permission check of its keys.
macro_rules! commands {
    ($($name:literal $arity:literal $flags:literal $how:ident $($tells:ident)?
       ($first:literal $last:literal $step:literal)
       $group:literal $since:literal $syntax:literal $summary:literal $run:path;)*) => {
        static ROWS: &[DataCommand] = &[$({
            const ROW: &Command<()> = &Command {
                name: $name, arity: $arity, flags: Flags::of($flags), how: How::$how,
                tells: [$(Tells::$tells,)? Tells::Nothing][0],
                keys: ($first, $last, $step), group: $group, since: $since, syntax: $syntax,
                summary: $summary, run: (),
            };
            fn run(context: &mut Context, args: Args<'_>) -> Done {
                need_keys(ROW, context, args)?;
                if const { works_on_collections(ROW) } {
                    return context.whole(|context| $run(context, args));
                }
                $run(context, args)
            }
            ROW.with(run as Run)
        },)*];
    };
}

/// Whether a command may read its own uncommitted writes.
const fn works_on_collections(command: &Command<()>) -> bool {
    matches!(command.how, How::Modify)
        && matches!(
            command.group.as_bytes(),
            b"hash" | b"list" | b"set" | b"sorted-set" | b"stream" | b"geo" | b"scripting"
        )
        || matches!(command.name.as_bytes(), b"sort" | b"bitop" | b"restore")
}

/// Checks the caller's permissions on the keys of a command.
#[inline]
fn need_keys(command: &Command<()>, context: &Context, args: Args<'_>) -> Done {
    // The store checks reads itself, except those served from a transaction's write set.
    let is_asked_below = command.how == How::Read && context.overlay.is_none();
    if is_asked_below || !context.ns.is_limited() {
        return Ok(());
    }
    if let Some(rights) = command.rights_on_one(args) {
        let mut rights = rights.iter();
        return Ok(rights.try_for_each(|right| context.ns.need(*right, args.get(1)))?);
    }
    let mut uses = command.uses(args);
    Ok(uses.try_for_each(|(right, key)| context.ns.need(right, key))?)
}

/// All data commands.
pub static COMMANDS: LazyLock<Table<Run>> = LazyLock::new(|| Table::new(ROWS));

commands! {
    // Strings.
    "get" 2 "readonly fast" Read (1 1 1) "string" "1.0.0" "key"
        "Returns the value of a key." strings::get;
    "set" -3 "write denyoom" Blind Asked (1 1 1) "string" "1.0.0"
        "key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET] [EX seconds | PX milliseconds | EXAT unix-seconds | PXAT unix-milliseconds | KEEPTTL]"
        "Sets the value of a key, on a condition and with an expiry if asked to." strings::set;
    "setnx" 3 "write denyoom fast" Modify (1 1 1) "string" "1.0.0" "key value"
        "Sets the value of a key that does not exist." strings::setnx;
    "setex" 4 "write denyoom" Blind (1 1 1) "string" "2.0.0" "key seconds value"
        "Sets value and time to live of a key." strings::setex;
    "psetex" 4 "write denyoom" Blind (1 1 1) "string" "2.6.0" "key milliseconds value"
        "Sets value and time to live of a key, in milliseconds." strings::psetex;
    "getset" 3 "write denyoom fast" Modify Values (1 1 1) "string" "1.0.0" "key value"
        "Returns the value of a key and sets a new one." strings::getset;
    "getdel" 2 "write fast" Modify Values (1 1 1) "string" "6.2.0" "key"
        "Returns the value of a key and deletes it." strings::getdel;
    "getex" -2 "write fast" Modify Values (1 1 1) "string" "6.2.0"
        "key [EX seconds | PX milliseconds | EXAT unix-seconds | PXAT unix-milliseconds | PERSIST]"
        "Returns the value of a key and sets its expiry." strings::getex;
    "mget" -2 "readonly fast" Read (1 -1 1) "string" "1.0.0" "key [key ...]"
        "Returns the values of keys at one instant." strings::mget;
    "mset" -3 "write denyoom" Blind (1 -1 2) "string" "1.0.1" "key value [key value ...]"
        "Sets keys, all at once." strings::mset;
    "msetnx" -3 "write denyoom" Modify (1 -1 2) "string" "1.0.1" "key value [key value ...]"
        "Sets keys, all at once, if none of them exists." strings::msetnx;
    "msetex" -4 "write denyoom movablekeys" Modify (2 2 2) "string" "8.4.0"
        "numkeys key value [key value ...] [NX | XX] [EX seconds | PX milliseconds | EXAT unix-seconds | PXAT unix-milliseconds | KEEPTTL]"
        "Sets keys with an expiry, all at once, if none or all of them exist." strings::msetex;
    "strlen" 2 "readonly fast" Read (1 1 1) "string" "2.2.0" "key"
        "Returns the length of a value." strings::strlen;
    "append" 3 "write denyoom fast" Modify (1 1 1) "string" "2.0.0" "key value"
        "Appends to a value." strings::append;
    "getrange" 4 "readonly" Read (1 1 1) "string" "2.4.0" "key start end"
        "Returns a part of a value." strings::getrange;
    "substr" 4 "readonly" Read (1 1 1) "string" "1.0.0" "key start end"
        "Returns a part of a value (the old name of GETRANGE)." strings::getrange;
    "setrange" 4 "write denyoom" Modify (1 1 1) "string" "2.2.0" "key offset value"
        "Overwrites a part of a value." strings::setrange;
    "incr" 2 "write denyoom fast" Modify Values (1 1 1) "string" "1.0.0" "key"
        "Adds one to a whole number." strings::incr;
    "decr" 2 "write denyoom fast" Modify Values (1 1 1) "string" "1.0.0" "key"
        "Takes one from a whole number." strings::decr;
    "incrby" 3 "write denyoom fast" Modify Values (1 1 1) "string" "1.0.0" "key increment"
        "Adds to a whole number." strings::incrby;
    "decrby" 3 "write denyoom fast" Modify Values (1 1 1) "string" "1.0.0" "key decrement"
        "Takes from a whole number." strings::decrby;
    "incrbyfloat" 3 "write denyoom fast" Modify Values (1 1 1) "string" "2.6.0" "key increment"
        "Adds to a decimal fraction." strings::incrbyfloat;
    "delifeq" 3 "write fast" Modify Values (1 1 1) "string" "9.0.0" "key value"
        "Deletes a key that has this value (Valkey's spelling)." strings::delifeq;
    "delex" -2 "write fast" Modify Values (1 1 1) "string" "8.4.0"
        "key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]"
        "Deletes a key on a condition." strings::delex;
    "digest" 2 "readonly fast" Read (1 1 1) "string" "8.4.0" "key"
        "Returns the XXH3 digest of a value." strings::digest;

    // Keys.
    "del" -2 "write" Modify (1 -1 1) "generic" "1.0.0" "key [key ...]"
        "Deletes keys." keys::del;
    "unlink" -2 "write fast" Modify (1 -1 1) "generic" "4.0.0" "key [key ...]"
        "Deletes keys; the same as DEL here." keys::del;
    "exists" -2 "readonly fast" Read (1 -1 1) "generic" "1.0.0" "key [key ...]"
        "Counts how many of the keys exist." keys::exists;
    "touch" -2 "readonly fast" Read (1 -1 1) "generic" "3.2.1" "key [key ...]"
        "Counts how many of the keys exist; there are no times of access to change." keys::exists;
    "type" 2 "readonly fast" Read (1 1 1) "generic" "1.0.0" "key"
        "Returns the type of a value: string, or none." keys::type_of;
    "expire" -3 "write fast" Modify (1 1 1) "generic" "1.0.0" "key seconds [NX | XX | GT | LT]"
        "Sets the time to live of a key." keys::expire;
    "pexpire" -3 "write fast" Modify (1 1 1) "generic" "2.6.0" "key milliseconds [NX | XX | GT | LT]"
        "Sets the time to live of a key in milliseconds." keys::pexpire;
    "expireat" -3 "write fast" Modify (1 1 1) "generic" "1.2.0" "key unix-seconds [NX | XX | GT | LT]"
        "Sets when a key expires." keys::expireat;
    "pexpireat" -3 "write fast" Modify (1 1 1) "generic" "2.6.0" "key unix-milliseconds [NX | XX | GT | LT]"
        "Sets when a key expires, in milliseconds." keys::pexpireat;
    "ttl" 2 "readonly fast" Read (1 1 1) "generic" "1.0.0" "key"
        "Returns the time to live of a key in seconds." keys::ttl;
    "pttl" 2 "readonly fast" Read (1 1 1) "generic" "2.6.0" "key"
        "Returns the time to live of a key in milliseconds." keys::pttl;
    "expiretime" 2 "readonly fast" Read (1 1 1) "generic" "7.0.0" "key"
        "Returns when a key expires." keys::expiretime;
    "pexpiretime" 2 "readonly fast" Read (1 1 1) "generic" "7.0.0" "key"
        "Returns when a key expires, in milliseconds." keys::pexpiretime;
    "persist" 2 "write fast" Modify (1 1 1) "generic" "2.2.0" "key"
        "Takes the expiry from a key." keys::persist;
    "rename" 3 "write" Modify Moves (1 2 1) "generic" "1.0.0" "key newkey"
        "Renames a key." keys::rename;
    "renamenx" 3 "write fast" Modify Moves (1 2 1) "generic" "1.0.0" "key newkey"
        "Renames a key if the new name is free." keys::renamenx;
    "move" 3 "write fast" Modify Values (1 1 1) "generic" "1.0.0" "key db"
        "Moves a key to another database, if it is free there." keys::move_to;
    "copy" -3 "write denyoom" Modify Copies (1 2 1) "generic" "6.2.0" "source destination [DB destination-db] [REPLACE]"
        "Copies a value to another key." keys::copy;
    "keys" 2 "readonly" Thread (0 0 0) "generic" "1.0.0" "pattern"
        "Returns the keys that match a pattern; a literal beginning narrows the search." keys::keys;
    "scan" -2 "readonly" Thread (0 0 0) "generic" "2.8.0" "cursor [MATCH pattern] [COUNT count] [TYPE type]"
        "Walks over the keys in order, a page at a time." keys::scan;
    "randomkey" 1 "readonly" Thread (0 0 0) "generic" "1.0.0" ""
        "Returns some key." keys::randomkey;
    "dbsize" 1 "readonly fast" Thread (0 0 0) "server" "1.0.0" ""
        "Counts the keys; beyond a million, approximately." keys::dbsize;
    "flushdb" -1 "write" Sweep (0 0 0) "server" "1.0.0" "[ASYNC | SYNC]"
        "Deletes every key of the database, at once." keys::flushdb;
    "flushall" -1 "write" Sweep (0 0 0) "server" "1.0.0" "[ASYNC | SYNC]"
        "Deletes every key of every numbered database, at once." keys::flushall;
    "dump" 2 "readonly" Read (1 1 1) "generic" "2.6.0" "key"
        "Returns a value in the form that RESTORE takes." objects::dump;
    "restore" -4 "write denyoom" Modify (1 1 1) "generic" "2.6.0"
        "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]"
        "Writes a value that DUMP gave, here or in Redis." objects::restore;
    "object|encoding" 3 "readonly" Read (2 2 1) "generic" "2.2.3" "key"
        "Returns the encoding that Redis would use." keys::object_encoding;
    "object|idletime" 3 "readonly" Read (2 2 1) "generic" "2.2.3" "key"
        "Returns 0: times of access are not kept." keys::object_idletime;
    "object|refcount" 3 "readonly" Read (2 2 1) "generic" "2.2.3" "key"
        "Returns 1." keys::object_refcount;
    "object|freq" 3 "readonly" Read (2 2 1) "generic" "4.0.0" "key"
        "Answers as Redis does without an LFU policy." keys::object_freq;
    "memory|usage" -3 "readonly" Read (2 2 1) "server" "4.0.0" "key [SAMPLES count]"
        "Returns the bytes of key and value and what keeping them costs, roughly." keys::memory_usage;
    "select" 2 "loading stale fast" Direct (0 0 0) "connection" "1.0.0" "index"
        "Chooses a database: 0 is the namespace `default`, n is `db<n>`, made when it is first chosen." keys::select;

    // Hashes.
    "hset" -4 "write denyoom fast" Modify (1 1 1) "hash" "2.0.0" "key field value [field value ...]"
        "Sets fields of a hash." hash::hset;
    "hmset" -4 "write denyoom fast" Modify (1 1 1) "hash" "2.0.0" "key field value [field value ...]"
        "Sets fields of a hash (the old name of HSET)." hash::hmset;
    "hsetnx" 4 "write denyoom fast" Modify (1 1 1) "hash" "2.0.0" "key field value"
        "Sets a field that does not exist." hash::hsetnx;
    "hget" 3 "readonly fast" Read (1 1 1) "hash" "2.0.0" "key field"
        "Returns the value of a field." hash::hget;
    "hmget" -3 "readonly fast" Read (1 1 1) "hash" "2.0.0" "key field [field ...]"
        "Returns the values of fields." hash::hmget;
    "hgetall" 2 "readonly" Read (1 1 1) "hash" "2.0.0" "key"
        "Returns all fields with their values." hash::hgetall;
    "hkeys" 2 "readonly" Read (1 1 1) "hash" "2.0.0" "key"
        "Returns all fields." hash::hkeys;
    "hvals" 2 "readonly" Read (1 1 1) "hash" "2.0.0" "key"
        "Returns all values." hash::hvals;
    "hlen" 2 "readonly fast" Read (1 1 1) "hash" "2.0.0" "key"
        "Counts the fields." hash::hlen;
    "hstrlen" 3 "readonly fast" Read (1 1 1) "hash" "3.2.0" "key field"
        "Returns the length of the value of a field." hash::hstrlen;
    "hexists" 3 "readonly fast" Read (1 1 1) "hash" "2.0.0" "key field"
        "Says whether a field exists." hash::hexists;
    "hdel" -3 "write fast" Modify (1 1 1) "hash" "2.0.0" "key field [field ...]"
        "Deletes fields." hash::hdel;
    "hincrby" 4 "write denyoom fast" Modify Values (1 1 1) "hash" "2.0.0" "key field increment"
        "Adds to the whole number in a field." hash::hincrby;
    "hincrbyfloat" 4 "write denyoom fast" Modify Values (1 1 1) "hash" "2.6.0" "key field increment"
        "Adds to the decimal fraction in a field." hash::hincrbyfloat;
    "hrandfield" -2 "readonly" Read (1 1 1) "hash" "6.2.0" "key [count [WITHVALUES]]"
        "Returns fields by chance." hash::hrandfield;
    "hscan" -3 "readonly" Read (1 1 1) "hash" "2.8.0" "key cursor [MATCH pattern] [COUNT count] [NOVALUES]"
        "Walks over the fields, a page at a time." hash::hscan;
    "hexpire" -6 "write denyoom fast" Modify (1 1 1) "hash" "7.4.0" "key seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]"
        "Sets the time to live of fields." hash_expiry::hexpire;
    "hpexpire" -6 "write denyoom fast" Modify (1 1 1) "hash" "7.4.0" "key milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]"
        "Sets the time to live of fields in milliseconds." hash_expiry::hpexpire;
    "hexpireat" -6 "write denyoom fast" Modify (1 1 1) "hash" "7.4.0" "key unix-seconds [NX | XX | GT | LT] FIELDS numfields field [field ...]"
        "Sets when fields expire." hash_expiry::hexpireat;
    "hpexpireat" -6 "write denyoom fast" Modify (1 1 1) "hash" "7.4.0" "key unix-milliseconds [NX | XX | GT | LT] FIELDS numfields field [field ...]"
        "Sets when fields expire, in milliseconds." hash_expiry::hpexpireat;
    "hsetex" -6 "write denyoom fast" Modify (1 1 1) "hash" "8.0.0"
        "key [NX | XX] [FNX | FXX] [EX seconds | PX milliseconds | EXAT unix-seconds | PXAT unix-milliseconds | KEEPTTL] FIELDS numfields field value [field value ...]"
        "Sets fields with an expiry, all or none of them." hash_expiry::hsetex;
    "hgetex" -5 "write fast" Modify Values (1 1 1) "hash" "8.0.0"
        "key [EX seconds | PX milliseconds | EXAT unix-seconds | PXAT unix-milliseconds | PERSIST] FIELDS numfields field [field ...]"
        "Returns the values of fields and sets their expiry." hash_expiry::hgetex;
    "hgetdel" -5 "write fast" Modify Values (1 1 1) "hash" "8.0.0" "key FIELDS numfields field [field ...]"
        "Returns the values of fields and deletes them." hash_expiry::hgetdel;
    "hpersist" -5 "write fast" Modify (1 1 1) "hash" "7.4.0" "key FIELDS numfields field [field ...]"
        "Takes the expiry from fields." hash_expiry::hpersist;
    "httl" -5 "readonly fast" Read (1 1 1) "hash" "7.4.0" "key FIELDS numfields field [field ...]"
        "Returns the time to live of fields in seconds." hash_expiry::httl;
    "hpttl" -5 "readonly fast" Read (1 1 1) "hash" "7.4.0" "key FIELDS numfields field [field ...]"
        "Returns the time to live of fields in milliseconds." hash_expiry::hpttl;
    "hexpiretime" -5 "readonly fast" Read (1 1 1) "hash" "7.4.0" "key FIELDS numfields field [field ...]"
        "Returns when fields expire." hash_expiry::hexpiretime;
    "hpexpiretime" -5 "readonly fast" Read (1 1 1) "hash" "7.4.0" "key FIELDS numfields field [field ...]"
        "Returns when fields expire, in milliseconds." hash_expiry::hpexpiretime;

    // Lists.
    "lpush" -3 "write denyoom fast" Modify (1 1 1) "list" "1.0.0" "key element [element ...]"
        "Adds elements before the first." list::lpush;
    "rpush" -3 "write denyoom fast" Modify (1 1 1) "list" "1.0.0" "key element [element ...]"
        "Adds elements behind the last." list::rpush;
    "lpushx" -3 "write denyoom fast" Modify (1 1 1) "list" "2.2.0" "key element [element ...]"
        "Adds elements before the first, if there is a list." list::lpushx;
    "rpushx" -3 "write denyoom fast" Modify (1 1 1) "list" "2.2.0" "key element [element ...]"
        "Adds elements behind the last, if there is a list." list::rpushx;
    "linsert" 5 "write denyoom" Modify Values (1 1 1) "list" "2.2.0" "key BEFORE | AFTER pivot element"
        "Inserts an element before or behind another." list::linsert;
    "lset" 4 "write denyoom" Modify (1 1 1) "list" "1.0.0" "key index element"
        "Replaces the element at an index." list::lset;
    "lpop" -2 "write fast" Modify Values (1 1 1) "list" "1.0.0" "key [count]"
        "Takes out the first elements." list::lpop;
    "rpop" -2 "write fast" Modify Values (1 1 1) "list" "1.0.0" "key [count]"
        "Takes out the last elements." list::rpop;
    "lmpop" -4 "write movablekeys" Modify Values (1 0 1) "list" "7.0.0" "numkeys key [key ...] LEFT | RIGHT [COUNT count]"
        "Takes elements out of the first list that has some." list::lmpop;
    "rpoplpush" 3 "write denyoom" Modify Moves (1 2 1) "list" "1.2.0" "source destination"
        "Moves the last element before the first of another list." list::rpoplpush;
    "lmove" 5 "write denyoom" Modify Moves (1 2 1) "list" "6.2.0" "source destination LEFT | RIGHT LEFT | RIGHT"
        "Moves an element to an end of another list." list::lmove;
    "blpop" -3 "write noscript blocking" Modify Values (1 -2 1) "list" "2.0.0" "key [key ...] timeout"
        "Takes out the first element of a list, when there is one." list::blpop;
    "brpop" -3 "write noscript blocking" Modify Values (1 -2 1) "list" "2.0.0" "key [key ...] timeout"
        "Takes out the last element of a list, when there is one." list::brpop;
    "blmpop" -5 "write noscript blocking movablekeys" Modify Values (2 0 1) "list" "7.0.0" "timeout numkeys key [key ...] LEFT | RIGHT [COUNT count]"
        "Takes elements out of the first list that has some, when there is one." list::blmpop;
    "brpoplpush" 4 "write denyoom noscript blocking" Modify Moves (1 2 1) "list" "2.2.0" "source destination timeout"
        "Moves the last element before the first of another list, when there is one." list::brpoplpush;
    "blmove" 6 "write denyoom noscript blocking" Modify Moves (1 2 1) "list" "6.2.0" "source destination LEFT | RIGHT LEFT | RIGHT timeout"
        "Moves an element to an end of another list, when there is one." list::blmove;
    "lrem" 4 "write" Modify Values (1 1 1) "list" "1.0.0" "key count element"
        "Removes elements that are equal to one." list::lrem;
    "ltrim" 4 "write" Modify (1 1 1) "list" "1.0.0" "key start stop"
        "Removes all elements but those of a range." list::ltrim;
    "llen" 2 "readonly fast" Read (1 1 1) "list" "1.0.0" "key"
        "Counts the elements." list::llen;
    "lindex" 3 "readonly" Read (1 1 1) "list" "1.0.0" "key index"
        "Returns the element at an index." list::lindex;
    "lrange" 4 "readonly" Read (1 1 1) "list" "1.0.0" "key start stop"
        "Returns the elements of a range." list::lrange;
    "lpos" -3 "readonly" Read (1 1 1) "list" "6.0.6" "key element [RANK rank] [COUNT num-matches] [MAXLEN len]"
        "Returns the index of elements that are equal to one." list::lpos;

    // Sets.
    "sadd" -3 "write denyoom fast" Modify (1 1 1) "set" "1.0.0" "key member [member ...]"
        "Adds members." set::sadd;
    "srem" -3 "write fast" Modify (1 1 1) "set" "1.0.0" "key member [member ...]"
        "Removes members." set::srem;
    "smove" 4 "write fast" Modify Moves (1 2 1) "set" "1.0.0" "source destination member"
        "Moves a member to another set." set::smove;
    "sismember" 3 "readonly fast" Read (1 1 1) "set" "1.0.0" "key member"
        "Says whether something is a member." set::sismember;
    "smismember" -3 "readonly fast" Read (1 1 1) "set" "6.2.0" "key member [member ...]"
        "Says of several whether they are members." set::smismember;
    "scard" 2 "readonly fast" Read (1 1 1) "set" "1.0.0" "key"
        "Counts the members." set::scard;
    "smembers" 2 "readonly" Read (1 1 1) "set" "1.0.0" "key"
        "Returns all members." set::smembers;
    "sscan" -3 "readonly" Read (1 1 1) "set" "2.8.0" "key cursor [MATCH pattern] [COUNT count]"
        "Walks over the members, a page at a time." set::sscan;
    "spop" -2 "write fast" Modify Values (1 1 1) "set" "1.0.0" "key [count]"
        "Takes out members by chance." set::spop;
    "srandmember" -2 "readonly" Read (1 1 1) "set" "1.0.0" "key [count]"
        "Returns members by chance." set::srandmember;
    "sunion" -2 "readonly" Read (1 -1 1) "set" "1.0.0" "key [key ...]"
        "Returns the members of several sets." set::sunion;
    "sinter" -2 "readonly" Read (1 -1 1) "set" "1.0.0" "key [key ...]"
        "Returns the members that are in all of several sets." set::sinter;
    "sintercard" -3 "readonly movablekeys" Read (1 0 1) "set" "7.0.0" "numkeys key [key ...] [LIMIT limit]"
        "Counts the members that are in all of several sets." set::sintercard;
    "sdiff" -2 "readonly" Read (1 -1 1) "set" "1.0.0" "key [key ...]"
        "Returns the members of the first set that are in no other." set::sdiff;
    "sunionstore" -3 "write denyoom" Modify Gathers (1 -1 1) "set" "1.0.0" "destination key [key ...]"
        "Stores the members of several sets." set::sunionstore;
    "sinterstore" -3 "write denyoom" Modify Gathers (1 -1 1) "set" "1.0.0" "destination key [key ...]"
        "Stores the members that are in all of several sets." set::sinterstore;
    "sdiffstore" -3 "write denyoom" Modify Gathers (1 -1 1) "set" "1.0.0" "destination key [key ...]"
        "Stores the members of the first set that are in no other." set::sdiffstore;

    // Sorted sets.
    "zadd" -4 "write denyoom fast" Modify Asked (1 1 1) "sorted-set" "1.2.0" "key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]"
        "Adds members, or gives them other scores." zset::zadd;
    "zincrby" 4 "write denyoom fast" Modify Values (1 1 1) "sorted-set" "1.2.0" "key increment member"
        "Adds to the score of a member." zset::zincrby;
    "zrem" -3 "write fast" Modify (1 1 1) "sorted-set" "1.2.0" "key member [member ...]"
        "Removes members." zset::zrem;
    "zremrangebyrank" 4 "write" Modify (1 1 1) "sorted-set" "2.0.0" "key start stop"
        "Removes the members of a range of ranks." zset::zremrangebyrank;
    "zremrangebyscore" 4 "write" Modify (1 1 1) "sorted-set" "1.2.0" "key min max"
        "Removes the members of a range of scores." zset::zremrangebyscore;
    "zremrangebylex" 4 "write" Modify (1 1 1) "sorted-set" "2.8.9" "key min max"
        "Removes the members between two." zset::zremrangebylex;
    "zpopmin" -2 "write fast" Modify Values (1 1 1) "sorted-set" "5.0.0" "key [count]"
        "Takes out the members with the least scores." zset::zpopmin;
    "zpopmax" -2 "write fast" Modify Values (1 1 1) "sorted-set" "5.0.0" "key [count]"
        "Takes out the members with the greatest scores." zset::zpopmax;
    "zmpop" -4 "write movablekeys" Modify Values (1 0 1) "sorted-set" "7.0.0" "numkeys key [key ...] MIN | MAX [COUNT count]"
        "Takes members out of the first set that has some." zset::zmpop;
    "bzpopmin" -3 "write fast noscript blocking" Modify Values (1 -2 1) "sorted-set" "5.0.0" "key [key ...] timeout"
        "Takes out the member with the least score, when there is one." zset::bzpopmin;
    "bzpopmax" -3 "write fast noscript blocking" Modify Values (1 -2 1) "sorted-set" "5.0.0" "key [key ...] timeout"
        "Takes out the member with the greatest score, when there is one." zset::bzpopmax;
    "bzmpop" -5 "write noscript blocking movablekeys" Modify Values (2 0 1) "sorted-set" "7.0.0" "timeout numkeys key [key ...] MIN | MAX [COUNT count]"
        "Takes members out of the first set that has some, when there is one." zset::bzmpop;
    "zrange" -4 "readonly" Read (1 1 1) "sorted-set" "1.2.0" "key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]"
        "Returns the members of a range." zset::zrange;
    "zrangestore" -5 "write denyoom" Modify Gathers (1 2 1) "sorted-set" "6.2.0" "dst src min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]"
        "Stores the members of a range." zset::zrangestore;
    "zrevrange" -4 "readonly" Read (1 1 1) "sorted-set" "1.2.0" "key start stop [WITHSCORES]"
        "Returns the members of a range of ranks from the greatest score on." zset::zrevrange;
    "zrangebyscore" -4 "readonly" Read (1 1 1) "sorted-set" "1.0.5" "key min max [WITHSCORES] [LIMIT offset count]"
        "Returns the members of a range of scores." zset::zrangebyscore;
    "zrevrangebyscore" -4 "readonly" Read (1 1 1) "sorted-set" "2.2.0" "key max min [WITHSCORES] [LIMIT offset count]"
        "Returns the members of a range of scores from the greatest on." zset::zrevrangebyscore;
    "zrangebylex" -4 "readonly" Read (1 1 1) "sorted-set" "2.8.9" "key min max [LIMIT offset count]"
        "Returns the members between two." zset::zrangebylex;
    "zrevrangebylex" -4 "readonly" Read (1 1 1) "sorted-set" "2.8.9" "key max min [LIMIT offset count]"
        "Returns the members between two, from the greatest on." zset::zrevrangebylex;
    "zcount" 4 "readonly fast" Read (1 1 1) "sorted-set" "2.0.0" "key min max"
        "Counts the members of a range of scores." zset::zcount;
    "zlexcount" 4 "readonly fast" Read (1 1 1) "sorted-set" "2.8.9" "key min max"
        "Counts the members between two." zset::zlexcount;
    "zcard" 2 "readonly fast" Read (1 1 1) "sorted-set" "1.2.0" "key"
        "Counts the members." zset::zcard;
    "zscore" 3 "readonly fast" Read (1 1 1) "sorted-set" "1.2.0" "key member"
        "Returns the score of a member." zset::zscore;
    "zmscore" -3 "readonly fast" Read (1 1 1) "sorted-set" "6.2.0" "key member [member ...]"
        "Returns the scores of members." zset::zmscore;
    "zrank" -3 "readonly fast" Read (1 1 1) "sorted-set" "2.0.0" "key member [WITHSCORE]"
        "Returns how many members are before one." zset::zrank;
    "zrevrank" -3 "readonly fast" Read (1 1 1) "sorted-set" "2.0.0" "key member [WITHSCORE]"
        "Returns how many members are behind one." zset::zrevrank;
    "zscan" -3 "readonly" Read (1 1 1) "sorted-set" "2.8.0" "key cursor [MATCH pattern] [COUNT count]"
        "Walks over the members, a page at a time." zset::zscan;
    "zrandmember" -2 "readonly" Read (1 1 1) "sorted-set" "6.2.0" "key [count [WITHSCORES]]"
        "Returns members by chance." zset::zrandmember;
    "zunion" -3 "readonly movablekeys" Read (1 0 1) "sorted-set" "6.2.0" "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]"
        "Returns the members of several sets." zset::zunion;
    "zinter" -3 "readonly movablekeys" Read (1 0 1) "sorted-set" "6.2.0" "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]"
        "Returns the members that are in all of several sets." zset::zinter;
    "zdiff" -3 "readonly movablekeys" Read (1 0 1) "sorted-set" "6.2.0" "numkeys key [key ...] [WITHSCORES]"
        "Returns the members of the first set that are in no other." zset::zdiff;
    "zintercard" -3 "readonly movablekeys" Read (1 0 1) "sorted-set" "7.0.0" "numkeys key [key ...] [LIMIT limit]"
        "Counts the members that are in all of several sets." zset::zintercard;
    "zunionstore" -4 "write denyoom movablekeys" Modify Gathers (1 0 2) "sorted-set" "2.0.0" "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM | MIN | MAX]"
        "Stores the members of several sets." zset::zunionstore;
    "zinterstore" -4 "write denyoom movablekeys" Modify Gathers (1 0 2) "sorted-set" "2.0.0" "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM | MIN | MAX]"
        "Stores the members that are in all of several sets." zset::zinterstore;
    "zdiffstore" -4 "write denyoom movablekeys" Modify Gathers (1 0 2) "sorted-set" "6.2.0" "destination numkeys key [key ...]"
        "Stores the members of the first set that are in no other." zset::zdiffstore;

    // Streams.
    "xadd" -5 "write denyoom fast" Modify (1 1 1) "stream" "5.0.0" "key [NOMKSTREAM] [MAXLEN | MINID [= | ~] threshold [LIMIT count]] * | id field value [field value ...]"
        "Adds an entry." entries::xadd;
    "xtrim" -4 "write" Modify (1 1 1) "stream" "5.0.0" "key MAXLEN | MINID [= | ~] threshold [LIMIT count]"
        "Removes the first entries." entries::xtrim;
    "xdel" -3 "write fast" Modify (1 1 1) "stream" "5.0.0" "key id [id ...]"
        "Removes entries." entries::xdel;
    "xlen" 2 "readonly fast" Read (1 1 1) "stream" "5.0.0" "key"
        "Counts the entries." entries::xlen;
    "xrange" -4 "readonly" Read (1 1 1) "stream" "5.0.0" "key start end [COUNT count]"
        "Returns the entries of a range of ids." entries::xrange;
    "xrevrange" -4 "readonly" Read (1 1 1) "stream" "5.0.0" "key end start [COUNT count]"
        "Returns the entries of a range of ids, the last one first." entries::xrevrange;
    "xread" -4 "readonly blocking movablekeys" Read (1 0 3) "stream" "5.0.0" "[COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]"
        "Returns the entries behind an id, when there are some." entries::xread;
    "xsetid" -3 "write denyoom fast" Modify (1 1 1) "stream" "5.0.0" "key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]"
        "Sets the last id of a stream." entries::xsetid;
    "xgroup|create" -5 "write denyoom" Modify (2 2 1) "stream" "5.0.0" "key group id | $ [MKSTREAM] [ENTRIESREAD entries-read]"
        "Makes a group of consumers." groups::create;
    "xgroup|setid" -5 "write" Modify (2 2 1) "stream" "5.0.0" "key group id | $ [ENTRIESREAD entries-read]"
        "Sets up to where a group has read." groups::setid;
    "xgroup|destroy" 4 "write" Modify (2 2 1) "stream" "5.0.0" "key group"
        "Deletes a group." groups::destroy;
    "xgroup|createconsumer" 5 "write denyoom" Modify (2 2 1) "stream" "6.2.0" "key group consumer"
        "Adds a consumer to a group." groups::create_consumer;
    "xgroup|delconsumer" 5 "write" Modify (2 2 1) "stream" "5.0.0" "key group consumer"
        "Deletes a consumer with what it has not acknowledged." groups::delete_consumer;
    "xreadgroup" -7 "write blocking movablekeys" Modify Values (1 0 3) "stream" "5.0.0" "GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key [key ...] id [id ...]"
        "Returns entries to one consumer of a group, when there are some." groups::xreadgroup;
    "xack" -4 "write fast" Modify (1 1 1) "stream" "5.0.0" "key group id [id ...]"
        "Says that a group is done with entries." groups::xack;
    "xpending" -3 "readonly" Read (1 1 1) "stream" "5.0.0" "key group [[IDLE min-idle-time] start end count [consumer]]"
        "Returns what a group has not acknowledged." groups::xpending;
    "xclaim" -6 "write fast" Modify Values (1 1 1) "stream" "5.0.0" "key group consumer min-idle-time id [id ...] [IDLE ms] [TIME unix-time-milliseconds] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]"
        "Gives entries to another consumer." groups::xclaim;
    "xautoclaim" -6 "write fast" Modify Values (1 1 1) "stream" "6.2.0" "key group consumer min-idle-time start [COUNT count] [JUSTID]"
        "Gives entries to another consumer that nobody acknowledged for long." groups::xautoclaim;
    "xinfo|stream" -3 "readonly" Read (2 2 1) "stream" "5.0.0" "key [FULL [COUNT count]]"
        "Describes a stream." info::stream;
    "xinfo|groups" 3 "readonly" Read (2 2 1) "stream" "5.0.0" "key"
        "Describes the groups of a stream." info::groups;
    "xinfo|consumers" 4 "readonly" Read (2 2 1) "stream" "5.0.0" "key group"
        "Describes the consumers of a group." info::consumers;

    // Bitmaps.
    "setbit" 4 "write denyoom" Modify Values (1 1 1) "bitmap" "2.2.0" "key offset value"
        "Sets a bit of a string." bits::setbit;
    "getbit" 3 "readonly fast" Read (1 1 1) "bitmap" "2.2.0" "key offset"
        "Returns a bit of a string." bits::getbit;
    "bitcount" -2 "readonly" Read (1 1 1) "bitmap" "2.6.0" "key [start end [BYTE | BIT]]"
        "Counts the bits that are 1." bits::bitcount;
    "bitpos" -3 "readonly" Read (1 1 1) "bitmap" "2.8.7" "key bit [start [end [BYTE | BIT]]]"
        "Returns where the first bit is that is 0 or 1." bits::bitpos;
    "bitop" -4 "write denyoom" Modify Gathers (2 -1 1) "bitmap" "2.6.0" "AND | OR | XOR | NOT destkey key [key ...]"
        "Joins strings bit by bit." bits::bitop;
    "bitfield" -2 "write denyoom" Modify Values (1 1 1) "bitmap" "3.2.0" "key [GET encoding offset | [OVERFLOW WRAP | SAT | FAIL] SET encoding offset value | INCRBY encoding offset increment ...]"
        "Reads and changes whole numbers of some bits." bits::bitfield;
    "bitfield_ro" -2 "readonly fast" Read (1 1 1) "bitmap" "6.0.0" "key [GET encoding offset [GET encoding offset ...]]"
        "Reads whole numbers of some bits." bits::bitfield_ro;

    // HyperLogLog.
    "pfadd" -2 "write denyoom fast" Modify Values (1 1 1) "hyperloglog" "2.8.9" "key [element [element ...]]"
        "Adds elements to what is counted." hyperloglog::pfadd;
    "pfcount" -2 "readonly" Read (1 -1 1) "hyperloglog" "2.8.9" "key [key ...]"
        "Returns about how many different elements there were." hyperloglog::pfcount;
    "pfmerge" -2 "write denyoom" Modify Gathers (1 -1 1) "hyperloglog" "2.8.9" "destkey [sourcekey [sourcekey ...]]"
        "Joins what was counted." hyperloglog::pfmerge;

    "pfdebug" -3 "write denyoom" Modify Values (2 2 1) "hyperloglog" "2.8.9" "GETREG | ENCODING | TODENSE key"
        "Shows how a count is kept." hyperloglog::pfdebug;
    "pfselftest" 1 "admin" Direct (0 0 0) "hyperloglog" "2.8.9" ""
        "Counts, and compares the counts with what they should be." hyperloglog::pfselftest;

    // Geospatial indexes.
    "geoadd" -5 "write denyoom" Modify Asked (1 1 1) "geo" "3.2.0" "key [NX | XX] [CH] longitude latitude member [longitude latitude member ...]"
        "Adds members with their places." geo::geoadd;
    "geopos" -2 "readonly" Read (1 1 1) "geo" "3.2.0" "key [member [member ...]]"
        "Returns the places of members." geo::geopos;
    "geohash" -2 "readonly" Read (1 1 1) "geo" "3.2.0" "key [member [member ...]]"
        "Returns the geohash of members." geo::geohash;
    "geodist" -4 "readonly" Read (1 1 1) "geo" "3.2.0" "key member1 member2 [M | KM | FT | MI]"
        "Returns how far two members are from each other." geo::geodist;
    "geosearch" -7 "readonly" Read (1 1 1) "geo" "6.2.0" "key FROMMEMBER member | FROMLONLAT longitude latitude BYRADIUS radius M | KM | FT | MI | BYBOX width height M | KM | FT | MI [ASC | DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]"
        "Returns the members in a circle or a box." geo::geosearch;
    "geosearchstore" -8 "write denyoom" Modify Gathers (1 2 1) "geo" "6.2.0" "destination source FROMMEMBER member | FROMLONLAT longitude latitude BYRADIUS radius M | KM | FT | MI | BYBOX width height M | KM | FT | MI [ASC | DESC] [COUNT count [ANY]] [STOREDIST]"
        "Stores the members in a circle or a box." geo::geosearchstore;
    "georadius" -6 "write denyoom movablekeys" Modify Values (1 1 1) "geo" "3.2.0" "key longitude latitude radius M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC] [STORE key | STOREDIST key]"
        "Returns the members in a circle (the old form of GEOSEARCH)." geo::georadius;
    "georadius_ro" -6 "readonly" Read (1 1 1) "geo" "3.2.10" "key longitude latitude radius M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC]"
        "The same without storing." geo::georadius_ro;
    "georadiusbymember" -5 "write denyoom movablekeys" Modify Values (1 1 1) "geo" "3.2.0" "key member radius M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC] [STORE key | STOREDIST key]"
        "Returns the members around another (the old form of GEOSEARCH)." geo::georadiusbymember;
    "georadiusbymember_ro" -5 "readonly" Read (1 1 1) "geo" "3.2.10" "key member radius M | KM | FT | MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC]"
        "The same without storing." geo::georadiusbymember_ro;

    // Commands on several types.
    "sort" -2 "write denyoom movablekeys" Modify Copies (1 0 4) "generic" "1.0.0" "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA] [STORE destination]"
        "Returns or stores the elements of a list, a set or a sorted set in order." sort::sort;
    "sort_ro" -2 "readonly movablekeys" Read (1 1 1) "generic" "7.0.0" "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA]"
        "Returns the elements of a list, a set or a sorted set in order." sort::sort_ro;
    "lcs" -3 "readonly" Read (1 2 1) "string" "7.0.0" "key1 key2 [LEN] [IDX] [MINMATCHLEN min-match-len] [WITHMATCHLEN]"
        "Returns the longest common subsequence of two strings." lcs::lcs;

    // Scripts.
    "eval" -3 "noscript stale skip_monitor movablekeys write" Modify Values (2 0 1) "scripting" "2.6.0" "script numkeys [key [key ...]] [arg [arg ...]]"
        "Runs a script in Lua as a transaction." script::eval;
    "evalsha" -3 "noscript stale skip_monitor movablekeys write" Modify Values (2 0 1) "scripting" "2.6.0" "sha1 numkeys [key [key ...]] [arg [arg ...]]"
        "Runs a script that was run or loaded before." script::evalsha;
    "eval_ro" -3 "noscript readonly stale skip_monitor movablekeys" Modify (2 0 1) "scripting" "7.0.0" "script numkeys [key [key ...]] [arg [arg ...]]"
        "Runs a script that only reads." script::eval_ro;
    "evalsha_ro" -3 "noscript readonly stale skip_monitor movablekeys" Modify (2 0 1) "scripting" "7.0.0" "sha1 numkeys [key [key ...]] [arg [arg ...]]"
        "Runs a script that only reads and was run or loaded before." script::evalsha_ro;
    "fcall" -3 "noscript stale skip_monitor movablekeys write" Modify Values (2 0 1) "scripting" "7.0.0" "function numkeys [key [key ...]] [arg [arg ...]]"
        "Calls a function of a library." library::fcall;
    "fcall_ro" -3 "noscript readonly stale skip_monitor movablekeys" Modify (2 0 1) "scripting" "7.0.0" "function numkeys [key [key ...]] [arg [arg ...]]"
        "Calls a function that only reads." library::fcall_ro;
    "script|load" 3 "noscript stale write" Sweep (0 0 0) "scripting" "2.6.0" "script"
        "Stores a script for EVALSHA, on every node." script::load;
    "script|exists" -3 "noscript readonly" Thread (0 0 0) "scripting" "2.6.0" "sha1 [sha1 ...]"
        "Says which scripts are there for EVALSHA." script::exists;
    "script|flush" -2 "noscript write" Sweep (0 0 0) "scripting" "2.6.0" "[ASYNC | SYNC]"
        "Forgets all scripts." script::flush;
    "script|kill" 2 "noscript write" Sweep (0 0 0) "scripting" "2.6.0" ""
        "Ends the scripts that run; nothing of them is in force." script::kill;
    "script|debug" 3 "noscript" Direct (0 0 0) "scripting" "3.2.0" "YES | SYNC | NO"
        "Refused: there is no debugger." script::debug;
    "function|load" -3 "noscript write denyoom" Sweep (0 0 0) "scripting" "7.0.0" "[REPLACE] function-code"
        "Stores a library of functions, on every node." library::load;
    "function|delete" 3 "noscript write" Sweep (0 0 0) "scripting" "7.0.0" "library-name"
        "Deletes a library." library::delete;
    "function|flush" -2 "noscript write" Sweep (0 0 0) "scripting" "7.0.0" "[ASYNC | SYNC]"
        "Deletes all libraries." library::flush;
    "function|list" -2 "noscript readonly" Thread (0 0 0) "scripting" "7.0.0" "[LIBRARYNAME library-name-pattern] [WITHCODE]"
        "Returns the libraries with their functions." library::list;
    "function|stats" 2 "noscript readonly" Thread (0 0 0) "scripting" "7.0.0" ""
        "Counts libraries and functions." library::stats;
    "function|dump" 2 "noscript readonly" Thread (0 0 0) "scripting" "7.0.0" ""
        "Returns all libraries in the form that FUNCTION RESTORE takes." library::dump;
    "function|restore" -3 "noscript write denyoom" Sweep (0 0 0) "scripting" "7.0.0" "serialized-value [FLUSH | APPEND | REPLACE]"
        "Stores the libraries that FUNCTION DUMP gave." library::restore;
    "function|kill" 2 "noscript write" Sweep (0 0 0) "scripting" "7.0.0" ""
        "Ends the functions that run; nothing of them is in force." script::kill_function;

    // FirnDB extensions.
    "firn.hpurge" -3 "write fast" Modify (1 1 1) "hash" "0.1.0" "key field [field ...]"
        "Deletes the fields that have expired, as the server does by itself within two seconds." hash_expiry::purge;
    "firn.range" -3 "readonly" Thread (0 0 0) "firn" "0.1.0" "start end [REV] [LIMIT count] [KEYSONLY]"
        "Returns keys and values from start to end in order, and where to go on. A bound is `[key` (with it), `(key` (without it), `-` (the least) or `+` (the greatest)." own::range;
    "firn.prefix" -2 "readonly" Thread (0 0 0) "firn" "0.1.0" "prefix [AFTER key] [REV] [LIMIT count] [KEYSONLY]"
        "Returns the keys that begin with a prefix and their values in order, and where to go on." own::prefix;
    "firn.delrange" 3 "write" Sweep (0 0 0) "firn" "0.1.0" "start end"
        "Deletes every key from start to end, at once; bounds as in FIRN.RANGE." own::delrange;
    "firn.delprefix" 2 "write" Sweep (0 0 0) "firn" "0.1.0" "prefix"
        "Deletes every key that begins with a prefix, at once." own::delprefix;
    "firn.getv" 2 "readonly fast" Read (1 1 1) "firn" "0.1.0" "key"
        "Returns version and value of a key." own::getv;
    "firn.cas" -4 "write denyoom" Modify (1 1 1) "firn" "0.1.0" "key version value [EX seconds | PX milliseconds | KEEPTTL]"
        "Sets a key that still has this version (0: that does not exist); returns the new version, or null." own::cas;
    "firn.cad" 3 "write" Modify (1 1 1) "firn" "0.1.0" "key version"
        "Deletes a key that still has this version; returns 1 or 0." own::cad;
    "firn.durability" -1 "fast" Direct (0 0 0) "firn" "0.1.0" "[sync | buffered]"
        "Chooses when writes of this connection are acknowledged, and returns the choice." own::durability;
}
