//! The RESP command table: the data commands ([`firn_service::redis::table`]), plus the connection and server commands
//! defined here. Dispatch, arity and permission checks, `COMMAND` and `docs/reference/redis-commands.md` all use it.
//!
//! In a row, the execution mode is optionally followed by which arguments are channels ([`Channels`]).

use std::sync::LazyLock;

use firn_service::redis;
use firn_service::redis::facts::{Depth, Facts};
use firn_service::redis::spec::{DIAGNOSTICS, ExecMode, Flags, KeyAccess, Table};

use crate::command::{Channels, Command, CommandHandler};
use crate::commands::{
    self, command, config, info, latency, memory, modules, persistence, slowlog,
};
use crate::parse::Args;
use crate::session::Session;
use crate::wait::{SessionResult, Stop};
use crate::{acl, client, pubsub, sentinel, topology, tracking, txn};

macro_rules! commands {
    ($($name:literal $arity:literal $flags:literal $exec_mode:ident $($channels:ident)?
       ($first:literal $last:literal $step:literal)
       $group:literal $since:literal $syntax:literal $summary:literal $run:path $(, $fact:ident: $value:expr)*;)*) => {
        const ROWS: &[Command] = &[$(Command {
            name: $name, arity: $arity, flags: Flags::of($flags), exec_mode: ExecMode::$exec_mode,
            key_access: KeyAccess::Nothing,
            keys: ($first, $last, $step), group: $group, since: $since, syntax: $syntax,
            summary: $summary, facts: Facts { $($fact: $value,)* ..Facts::NONE },
            run: {
                // Most handlers need no wait of the front end, and return a `CommandResult`.
                fn run(session: &mut Session, args: Args<'_>) -> SessionResult {
                    $run(session, args).map_err(Stop::from)
                }
                [$(CommandHandler::Channels(Channels::$channels, run),)? CommandHandler::Session(run)][0]
            },
        },)*];
    };
}

/// All commands. The data commands come first, in the order of their own table.
pub static COMMANDS: LazyLock<Table<CommandHandler>> = LazyLock::new(|| {
    let data = redis::table::COMMANDS.rows.iter();
    let rows = data.map(|command| command.with(CommandHandler::Data(command.run)));
    let server_commands = ROWS.iter().map(|command| command.with(command.run));
    Table::new(Vec::leak(rows.chain(server_commands).collect()))
});

commands! {
    "object" -2 "" Container (0 0 0) "generic" "2.2.3" "subcommand"
        "Commands that inspect stored values." commands::container;
    "script" -2 "noscript" Container (0 0 0) "scripting" "2.6.0" "subcommand"
        "Commands that manage Lua scripts." commands::container;
    "function" -2 "noscript" Container (0 0 0) "scripting" "7.0.0" "subcommand"
        "Commands that manage function libraries." commands::container;
    "xgroup" -2 "" Container (0 0 0) "stream" "5.0.0" "subcommand"
        "Commands that manage consumer groups." commands::container;
    "xinfo" -2 "" Container (0 0 0) "stream" "5.0.0" "subcommand"
        "Commands that inspect streams." commands::container;
    "json.debug" -2 "" Container (0 0 0) "json" "8.0.0" "subcommand"
        "Commands that inspect JSON documents." commands::container;
    "memory" -2 "" Container (0 0 0) "server" "4.0.0" "subcommand"
        "Commands that report memory use." commands::container;

    "memory|purge" 2 "" Direct (0 0 0) "server" "4.0.0" ""
        "Accepted for compatibility; has no effect." commands::accept;
    "memory|stats" 2 "" Direct (0 0 0) "server" "4.0.0" ""
        "Returns a breakdown of the server's memory use." memory::memory_stats;
    "module" -2 "noscript" Container (0 0 0) "server" "4.0.0" "subcommand"
        "Module commands. FirnDB loads no modules." commands::container;
    "module|list" 2 "noscript" Direct (0 0 0) "server" "4.0.0" ""
        "Lists the Redis modules whose commands are built in." modules::list;

    // Transactions.
    "multi" 1 "noscript loading stale fast" Direct (0 0 0) "transactions" "1.2.0" ""
        "Begins a transaction; later commands are queued until EXEC." txn::multi;
    "exec" 1 "noscript loading stale" Direct (0 0 0) "transactions" "1.2.0" ""
        "Runs the queued commands atomically." txn::exec;
    "discard" 1 "noscript loading stale fast" Direct (0 0 0) "transactions" "2.0.0" ""
        "Aborts the transaction and drops its queued commands." txn::discard;
    "watch" -2 "noscript loading stale fast" Read (1 -1 1) "transactions" "2.2.0" "key [key ...]"
        "Watches keys, so that the next EXEC aborts if any of them changes." txn::watch,
        depth: Depth::Metadata;
    "unwatch" 1 "noscript loading stale fast" Direct (0 0 0) "transactions" "2.2.0" ""
        "Stops watching all keys." txn::unwatch;

    // Connection.
    "ping" -1 "fast" Direct (0 0 0) "connection" "1.0.0" "[message]"
        "Returns PONG, or the given message." client::ping;
    "echo" 2 "loading stale fast" Direct (0 0 0) "connection" "1.0.0" "message"
        "Returns the given message." client::echo;
    "quit" -1 "noscript loading stale fast no_auth" Direct (0 0 0) "connection" "1.0.0" ""
        "Closes the connection." client::quit;
    "reset" 1 "noscript loading stale fast no_auth" Direct (0 0 0) "connection" "6.2.0" ""
        "Restores the connection to its initial state." client::reset;
    "hello" -1 "noscript loading stale fast no_auth" Direct (0 0 0) "connection" "6.0.0"
        "[protover [AUTH username password] [SETNAME clientname]]"
        "Selects the protocol version, optionally authenticates, and returns server properties." client::hello;
    "auth" -2 "noscript loading stale fast no_auth" Direct (0 0 0) "connection" "1.0.0" "[username] password"
        "Authenticates with a password or a token." client::auth;
    "client" -2 "noscript loading stale" Container (0 0 0) "connection" "2.4.0" "subcommand"
        "Commands that inspect and manage connections." commands::container;
    "client|id" 2 "noscript loading stale" Direct (0 0 0) "connection" "5.0.0" ""
        "Returns the ID of this connection." client::id;
    "client|getname" 2 "noscript loading stale" Direct (0 0 0) "connection" "2.6.9" ""
        "Returns the name of this connection." client::getname;
    "client|setname" 3 "noscript loading stale" Direct (0 0 0) "connection" "2.6.9" "connection-name"
        "Sets the name of this connection." client::setname;
    "client|setinfo" 4 "noscript loading stale" Direct (0 0 0) "connection" "7.2.0" "LIB-NAME name | LIB-VER version"
        "Records the name or version of the client library." client::setinfo;
    "client|info" 2 "noscript loading stale" Direct (0 0 0) "connection" "6.2.0" ""
        "Returns the properties of this connection." client::info;
    "client|list" -2 "admin noscript loading stale" Direct (0 0 0) "connection" "2.4.0" "[TYPE type] [ID client-id [client-id ...]]"
        "Lists the connections and their properties." client::list,
        categories: &[DIAGNOSTICS];
    "client|kill" -3 "admin noscript loading stale" Direct (0 0 0) "connection" "2.4.0"
        "ip:port | [ID client-id] [ADDR ip:port] [LADDR ip:port] [TYPE type] [SKIPME YES|NO]"
        "Closes the connections that match the filters." client::kill;
    "client|unblock" -3 "admin noscript loading stale" Direct (0 0 0) "connection" "5.0.0" "client-id [TIMEOUT | ERROR]"
        "Ends another client's blocking command." client::unblock;
    "client|reply" 3 "noscript loading stale" Direct (0 0 0) "connection" "3.2.0" "ON | OFF | SKIP"
        "Turns replies on or off, or skips the next one." client::reply;
    "client|pause" -3 "admin noscript loading stale" Direct (0 0 0) "connection" "3.0.0" "timeout [WRITE | ALL]"
        "Suspends all commands, or only writes, for this server's RESP clients." client::pause;
    "client|unpause" 2 "admin noscript loading stale" Direct (0 0 0) "connection" "6.2.0" ""
        "Ends a CLIENT PAUSE early." client::unpause;
    "client|tracking" -3 "noscript loading stale" Direct (0 0 0) "connection" "6.0.0"
        "ON | OFF [REDIRECT client-id] [PREFIX prefix [PREFIX prefix ...]] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]"
        "Turns invalidation messages for client-side caching on or off." tracking::commands::tracking;
    "client|caching" 3 "noscript loading stale" Direct (0 0 0) "connection" "6.0.0" "YES | NO"
        "Opts the next command in to, or out of, key tracking." tracking::commands::caching;
    "client|trackinginfo" 2 "noscript loading stale" Direct (0 0 0) "connection" "6.2.0" ""
        "Returns the tracking options of this connection." tracking::commands::trackinginfo;
    "client|getredir" 2 "noscript loading stale" Direct (0 0 0) "connection" "6.0.0" ""
        "Returns the ID of the connection that receives this connection's invalidations." tracking::commands::getredir;
    "client|no-evict" 3 "admin noscript loading stale" Direct (0 0 0) "connection" "7.0.0" "ON | OFF"
        "Accepted for compatibility; connections are never evicted." client::on_off;
    "client|no-touch" 3 "noscript loading stale" Direct (0 0 0) "connection" "7.2.0" "ON | OFF"
        "Accepted for compatibility; access times are not recorded." client::on_off;

    // Server.
    "monitor" 1 "admin noscript loading stale" Direct (0 0 0) "server" "1.0.0" ""
        "Streams the commands that this server runs for RESP clients." client::monitor;
    "command" -1 "loading stale" Container (0 0 0) "server" "2.8.13" "[subcommand]"
        "Returns the metadata of all commands." command::command,
        categories: &["connection"];
    "command|count" 2 "loading stale" Direct (0 0 0) "server" "2.8.13" ""
        "Returns the number of commands." command::command_count,
        categories: &["connection"];
    "command|list" -2 "loading stale" Direct (0 0 0) "server" "7.0.0" "[FILTERBY MODULE name | ACLCAT category | PATTERN pattern]"
        "Lists command names, optionally filtered." command::command_list,
        categories: &["connection"];
    "command|info" -2 "loading stale" Direct (0 0 0) "server" "2.8.13" "[name ...]"
        "Returns the arity, flags and key positions of commands." command::command_info,
        categories: &["connection"];
    "command|docs" -2 "loading stale" Direct (0 0 0) "server" "7.0.0" "[name ...]"
        "Returns the summary and syntax of commands." command::command_docs,
        categories: &["connection"];
    "command|getkeys" -3 "loading stale" Direct (0 0 0) "server" "2.8.13" "command [arg ...]"
        "Returns the keys in a command's arguments." command::command_getkeys,
        categories: &["connection"];
    "command|getkeysandflags" -3 "loading stale" Direct (0 0 0) "server" "7.0.0" "command [arg ...]"
        "Returns the keys in a command's arguments, with their access flags." command::command_getkeysandflags,
        categories: &["connection"];
    "info" -1 "loading stale" Direct (0 0 0) "server" "1.0.0" "[section ...]"
        "Returns server information and statistics, by section." info::info,
        categories: &["dangerous"];
    "time" 1 "loading stale fast" Direct (0 0 0) "server" "2.6.0" ""
        "Returns the current Unix time as seconds and microseconds." info::time;
    "lolwut" -1 "readonly fast" Direct (0 0 0) "server" "5.0.0" "[VERSION version]"
        "Returns a small picture and the FirnDB version." info::lolwut;
    "config" -2 "admin noscript loading stale" Container (0 0 0) "server" "2.0.0" "subcommand"
        "Commands that read and change runtime parameters." commands::container;
    "config|get" -3 "admin noscript loading stale" Direct (0 0 0) "server" "2.0.0" "parameter [parameter ...]"
        "Returns the parameters that match the patterns, under their Redis names." config::config_get,
        categories: &[DIAGNOSTICS];
    "config|set" -4 "admin noscript loading stale" Direct (0 0 0) "server" "2.0.0" "parameter value [parameter value ...]"
        "Changes runtime parameters until the next restart." config::config_set;
    "config|rewrite" 2 "admin noscript loading stale" Direct (0 0 0) "server" "2.8.0" ""
        "Not supported: changes by CONFIG SET are not persisted." config::config_rewrite;
    "config|resetstat" 2 "admin noscript loading stale" Direct (0 0 0) "server" "2.0.0" ""
        "Resets the counters of INFO. Prometheus metrics are not reset." config::config_resetstat;
    "slowlog" -2 "admin loading stale" Container (0 0 0) "server" "2.2.12" "subcommand"
        "Commands that read and reset the slow log." commands::container;
    "slowlog|get" -2 "admin loading stale" Direct (0 0 0) "server" "2.2.12" "[count]"
        "Returns the most recent entries of the slow log." slowlog::slowlog_get,
        categories: &[DIAGNOSTICS];
    "slowlog|len" 2 "admin loading stale" Direct (0 0 0) "server" "2.2.12" ""
        "Returns how many entries the slow log has." slowlog::slowlog_len,
        categories: &[DIAGNOSTICS];
    "slowlog|reset" 2 "admin loading stale" Direct (0 0 0) "server" "2.2.12" ""
        "Clears the slow log." slowlog::slowlog_reset;
    "latency" -2 "admin noscript loading stale" Container (0 0 0) "server" "2.8.13" "subcommand"
        "Latency monitor commands. No events are recorded." commands::container;
    "latency|latest" 2 "admin noscript loading stale" Direct (0 0 0) "server" "2.8.13" ""
        "Returns an empty list, because latency events are not recorded." commands::empty_array,
        categories: &[DIAGNOSTICS];
    "latency|history" 3 "admin noscript loading stale" Direct (0 0 0) "server" "2.8.13" "event"
        "Returns an empty list, because latency events are not recorded." commands::empty_array,
        categories: &[DIAGNOSTICS];
    "latency|histogram" -2 "admin noscript loading stale" Direct (0 0 0) "server" "7.0.0" "[command ...]"
        "Returns the cumulative distribution of the durations of commands." latency::histogram,
        categories: &[DIAGNOSTICS];
    "latency|reset" -2 "admin noscript loading stale" Direct (0 0 0) "server" "2.8.13" "[event ...]"
        "Returns 0, because latency events are not recorded." commands::zero;
    "role" 1 "noscript loading stale fast" Direct (0 0 0) "server" "2.8.12" ""
        "Returns the replication role, which by default is master because every node accepts writes." topology::role,
        categories: &["dangerous"];
    "wait" 3 "" Direct (0 0 0) "generic" "3.0.0" "numreplicas timeout"
        "Waits for replicas to have this connection's writes, or for the timeout, and returns their number." persistence::wait,
        categories: &["connection", "blocking"];
    "waitaof" 4 "" BlockingPool (0 0 0) "generic" "7.2.0" "numlocal numreplicas timeout"
        "Syncs this server's log to disk, and returns the local and replica counts." persistence::waitaof,
        categories: &["connection", "blocking"];
    "save" 1 "admin noscript" BlockingPool (0 0 0) "server" "1.0.0" ""
        "Flushes memtables to disk." persistence::save;
    "bgsave" -1 "admin noscript" Direct (0 0 0) "server" "1.0.0" "[SCHEDULE]"
        "Flushes memtables to disk in the background." persistence::bgsave;
    "bgrewriteaof" 1 "admin noscript" Direct (0 0 0) "server" "1.0.0" ""
        "Accepted for compatibility; the log needs no rewriting." persistence::bgrewriteaof;
    "lastsave" 1 "loading stale fast" Direct (0 0 0) "server" "1.0.0" ""
        "Returns the Unix time of the last SAVE or BGSAVE, or else of the server's start." persistence::lastsave,
        categories: &["dangerous"];
    "debug" -2 "admin noscript loading stale" Direct (0 0 0) "server" "1.0.0" "subcommand"
        "Always rejected, as in the default configuration of Redis." commands::debug;
    "acl" -2 "noscript loading stale" Container (0 0 0) "server" "6.0.0" "subcommand"
        "Commands that manage users and their permissions." commands::container;
    "acl|whoami" 2 "noscript loading stale" Direct (0 0 0) "server" "6.0.0" ""
        "Returns the name of the connection's user." acl::whoami;
    "acl|cat" -2 "noscript loading stale" Direct (0 0 0) "server" "6.0.0" "[category]"
        "Lists the command categories, or the commands in one category." acl::cat;
    "acl|genpass" -2 "noscript loading stale" Direct (0 0 0) "server" "6.0.0" "[bits]"
        "Generates a random password." acl::genpass;
    "acl|list" 2 "admin noscript loading stale" BlockingPool (0 0 0) "server" "6.0.0" ""
        "Lists the users and their ACL rules." acl::list;
    "acl|users" 2 "admin noscript loading stale" BlockingPool (0 0 0) "server" "6.0.0" ""
        "Lists the user names." acl::users;
    "acl|getuser" 3 "admin noscript loading stale" BlockingPool (0 0 0) "server" "6.0.0" "username"
        "Returns the flags, passwords and rules of a user." acl::getuser;
    "acl|setuser" -3 "admin noscript loading stale" BlockingPool (0 0 0) "server" "6.0.0" "username [rule [rule ...]]"
        "Creates or changes a user on every node." acl::setuser;
    "acl|deluser" -3 "admin noscript loading stale" BlockingPool (0 0 0) "server" "6.0.0" "username [username ...]"
        "Deletes the given users." acl::deluser;
    "acl|dryrun" -4 "admin noscript loading stale" Direct (0 0 0) "server" "7.0.0" "username command [arg [arg ...]]"
        "Checks whether a user may run a command, without running it." acl::dryrun;
    "acl|load" 2 "admin noscript loading stale" Direct (0 0 0) "server" "6.0.0" ""
        "Not supported: users are kept in the store, or reloaded from the users file on SIGHUP." acl::reload;
    "acl|save" 2 "admin noscript loading stale" Direct (0 0 0) "server" "6.0.0" ""
        "Not supported: users are kept in the store, and the server never writes the users file." acl::reload;
    "readonly" 1 "loading stale fast" Direct (0 0 0) "cluster" "3.0.0" ""
        "Allows stale reads on this connection: a cluster node then reads its local state." persistence::readonly,
        categories: &["connection"];
    "readwrite" 1 "loading stale fast" Direct (0 0 0) "cluster" "3.0.0" ""
        "Restores linearizable reads on this connection." persistence::readwrite,
        categories: &["connection"];
    "cluster" -2 "loading stale" Container (0 0 0) "cluster" "3.0.0" "subcommand"
        "Commands that describe the cluster, which appears as a single shard." commands::container;
    "cluster|info" 2 "loading stale" Direct (0 0 0) "cluster" "3.0.0" ""
        "Returns the state of the cluster." topology::info;
    "cluster|myid" 2 "loading stale" Direct (0 0 0) "cluster" "3.0.0" ""
        "Returns this node's ID." topology::cluster_myid;
    "cluster|keyslot" 3 "loading stale" Direct (0 0 0) "cluster" "3.0.0" "key"
        "Returns the hash slot of a key." topology::keyslot;
    "cluster|slots" 2 "loading stale" Direct (0 0 0) "cluster" "3.0.0" ""
        "Returns the slot map, in which every node serves all slots." topology::slots;
    "cluster|shards" 2 "loading stale" Direct (0 0 0) "cluster" "7.0.0" ""
        "Returns the single shard and its nodes." topology::shards;
    "cluster|nodes" 2 "loading stale" Direct (0 0 0) "cluster" "3.0.0" ""
        "Lists the nodes of the cluster." topology::nodes;

    // Sentinel.
    "sentinel" -2 "noscript loading stale" Container (0 0 0) "sentinel" "2.8.4" "subcommand"
        "Commands with which Sentinel clients find a live node." commands::container;
    "sentinel|get-master-addr-by-name" 3 "noscript loading stale" Direct (0 0 0) "sentinel" "2.8.4" "name"
        "Returns the host and port of the node to use, or null without a quorum." sentinel::master_address;
    "sentinel|master" 3 "noscript loading stale" Direct (0 0 0) "sentinel" "2.8.4" "name"
        "Describes the node to use." sentinel::master;
    "sentinel|masters" 2 "noscript loading stale" Direct (0 0 0) "sentinel" "2.8.4" ""
        "Returns a list with the description of the node to use." sentinel::masters;
    "sentinel|replicas" 3 "noscript loading stale" Direct (0 0 0) "sentinel" "5.0.0" "name"
        "Describes the nodes other than the master." sentinel::replicas;
    "sentinel|slaves" 3 "noscript loading stale" Direct (0 0 0) "sentinel" "2.8.0" "name"
        "The older name of SENTINEL REPLICAS." sentinel::replicas;
    "sentinel|sentinels" 3 "noscript loading stale" Direct (0 0 0) "sentinel" "2.8.4" "name"
        "Describes the nodes other than this one." sentinel::sentinels;
    "sentinel|myid" 2 "noscript loading stale" Direct (0 0 0) "sentinel" "6.2.0" ""
        "Returns this node's ID." topology::myid;
    "sentinel|ckquorum" 3 "noscript loading stale" Direct (0 0 0) "sentinel" "2.8.4" "name"
        "Checks that this node reaches a quorum." sentinel::ckquorum;
    "sentinel|failover" 3 "admin noscript loading stale" Direct (0 0 0) "sentinel" "2.8.4" "name"
        "Starts to transfer leadership to another node." sentinel::failover;

    // Pub/sub.
    "subscribe" -2 "pubsub noscript loading stale" Direct Names (0 0 0) "pubsub" "2.0.0" "channel [channel ...]"
        "Subscribes to channels, including those of keyspace notifications." pubsub::subscribe;
    "unsubscribe" -1 "pubsub noscript loading stale" Direct (0 0 0) "pubsub" "2.0.0" "[channel ...]"
        "Unsubscribes from the given channels, or from all." pubsub::unsubscribe;
    "psubscribe" -2 "pubsub noscript loading stale" Direct Patterns (0 0 0) "pubsub" "2.0.0" "pattern [pattern ...]"
        "Subscribes to channel patterns." pubsub::psubscribe;
    "punsubscribe" -1 "pubsub noscript loading stale" Direct (0 0 0) "pubsub" "2.0.0" "[pattern ...]"
        "Unsubscribes from the given patterns, or from all." pubsub::punsubscribe;
    "publish" 3 "pubsub loading stale fast" Direct Name (0 0 0) "pubsub" "2.0.0" "channel message"
        "Sends a message to a channel's subscribers. The message is not stored." pubsub::publish;
    "ssubscribe" -2 "pubsub noscript loading stale" Direct Names (0 0 0) "pubsub" "7.0.0" "shardchannel [shardchannel ...]"
        "Subscribes to shard channels." pubsub::ssubscribe;
    "sunsubscribe" -1 "pubsub noscript loading stale" Direct (0 0 0) "pubsub" "7.0.0" "[shardchannel ...]"
        "Unsubscribes from the given shard channels, or from all." pubsub::sunsubscribe;
    "spublish" 3 "pubsub loading stale fast" Direct Name (0 0 0) "pubsub" "7.0.0" "shardchannel message"
        "Sends a message to a shard channel's subscribers on every node." pubsub::publish;
    "pubsub" -2 "" Container (0 0 0) "pubsub" "2.8.0" "subcommand"
        "Commands that inspect subscriptions." commands::container;
    "pubsub|channels" -2 "pubsub loading stale" Direct (0 0 0) "pubsub" "2.8.0" "[pattern]"
        "Lists the channels that have subscribers and that the user may access." pubsub::channels;
    "pubsub|numsub" -2 "pubsub loading stale" Direct Names (0 0 0) "pubsub" "2.8.0" "[channel ...]"
        "Returns the number of subscribers of each given channel." pubsub::numsub;
    "pubsub|shardchannels" -2 "pubsub loading stale" Direct (0 0 0) "pubsub" "7.0.0" "[pattern]"
        "Lists the shard channels that have subscribers and that the user may access." pubsub::shardchannels;
    "pubsub|shardnumsub" -2 "pubsub loading stale" Direct Names (0 0 0) "pubsub" "7.0.0" "[shardchannel ...]"
        "Returns the number of subscribers of each given shard channel." pubsub::shardnumsub;
    "pubsub|numpat" 2 "pubsub loading stale" Direct (0 0 0) "pubsub" "2.8.0" ""
        "Returns the number of patterns that have subscribers." pubsub::numpat;
}

/// Whether the server has the command with this name, such as `get` or `client|list`.
pub fn has_command(name: &str) -> bool {
    // Every container answers `HELP`.
    let row = name.trim_suffix("|help");
    COMMANDS.find(row.as_bytes()).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse::Args;
    use firn_service::redis::spec::SLOTS;

    #[test]
    fn every_row_is_found_and_names_are_unique() {
        assert!(COMMANDS.rows.len() * 2 < SLOTS);
        for (row, command) in COMMANDS.rows.iter().enumerate() {
            let upper = command.name.to_uppercase();
            assert_eq!(COMMANDS.find(upper.as_bytes()), Some(row as u16), "{upper}");
            assert!(!command.summary.is_empty() && command.summary.ends_with('.'));
            if let Some(container) = command.container() {
                let (_, sub) = command.name.split_once('|').unwrap();
                assert!(COMMANDS.find(container.as_bytes()).is_some());
                assert_eq!(
                    COMMANDS.find_sub(container, sub.as_bytes()),
                    Some(row as u16)
                );
            }
            // Commands that latch or prefetch keys must declare their positions.
            let is_transactional = matches!(command.exec_mode, ExecMode::Modify | ExecMode::Blind);
            let uses_blocking_pool = matches!(
                command.exec_mode,
                ExecMode::BlockingPool | ExecMode::RangeWrite
            );
            // A read-only script is a transaction too: its read set is validated.
            let is_script = command.group == "scripting";
            assert!(is_transactional == (command.flags.writes && !uses_blocking_pool) || is_script);
            assert!(!is_transactional || command.keys.0 > 0);
        }
        for name in [
            "",
            "hget|",
            "modules",
            "client|",
            "client|nothing",
            "getgetgetgetgetgetgetgetgetgetgetget",
        ] {
            assert_eq!(COMMANDS.find(name.as_bytes()), None, "{name}");
        }
    }

    #[test]
    fn key_positions_follow_the_row() {
        let positions = |name: &str, args: usize| -> Vec<usize> {
            let spans = vec![(0, 0); args];
            let row = COMMANDS.find(name.as_bytes()).unwrap();
            COMMANDS.rows[usize::from(row)]
                .key_positions(Args::new(b"", &spans))
                .collect()
        };
        assert_eq!(positions("get", 2), [1]);
        assert_eq!(positions("mset", 5), [1, 3]);
        assert_eq!(positions("del", 4), [1, 2, 3]);
        assert_eq!(positions("rename", 3), [1, 2]);
        assert_eq!(positions("ping", 2), Vec::<usize>::new());
    }
}
