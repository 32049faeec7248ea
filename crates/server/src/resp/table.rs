//! The RESP command table: the data commands ([`firn_service::data::table`]), plus the connection and server commands
//! defined here. Dispatch, arity and permission checks, `COMMAND` and `docs/api/resp.md` all use it.
//!
//! In a row, the execution mode is optionally followed by which arguments are channels ([`Channels`]).

use std::sync::LazyLock;

use firn_service::data;
use firn_service::data::command::{Flags, How, Table, Tells};

use crate::resp::command::{Channels, Command, Run};
use crate::resp::{acl, client, operate, pubsub, topology, tracking, txn};

macro_rules! commands {
    ($($name:literal $arity:literal $flags:literal $how:ident $($channels:ident)?
       ($first:literal $last:literal $step:literal)
       $group:literal $since:literal $syntax:literal $summary:literal $run:path;)*) => {
        const ROWS: &[Command] = &[$(Command {
            name: $name, arity: $arity, flags: Flags::of($flags), how: How::$how, tells: Tells::Nothing,
            keys: ($first, $last, $step), group: $group, since: $since, syntax: $syntax,
            summary: $summary, run: [$(Run::Channels(Channels::$channels, $run),)? Run::Door($run)][0],
        },)*];
    };
}

/// All commands. The data commands come first, in the order of their own table.
pub static COMMANDS: LazyLock<Table<Run>> = LazyLock::new(|| {
    let data = data::table::COMMANDS.rows.iter();
    let rows = data.map(|command| command.with(Run::Data(command.run)));
    let own = ROWS.iter().map(|command| command.with(command.run));
    Table::new(Vec::leak(rows.chain(own).collect()))
});

commands! {
    "object" -2 "" Container (0 0 0) "generic" "2.2.3" "subcommand"
        "About how a value is kept." operate::container;
    "script" -2 "noscript" Container (0 0 0) "scripting" "2.6.0" "subcommand"
        "About scripts." operate::container;
    "function" -2 "noscript" Container (0 0 0) "scripting" "7.0.0" "subcommand"
        "About libraries of functions." operate::container;
    "xgroup" -2 "" Container (0 0 0) "stream" "5.0.0" "subcommand"
        "About groups of consumers." operate::container;
    "xinfo" -2 "" Container (0 0 0) "stream" "5.0.0" "subcommand"
        "About streams." operate::container;
    "memory" -2 "" Container (0 0 0) "server" "4.0.0" "subcommand"
        "About memory." operate::container;

    "memory|purge" 2 "" Direct (0 0 0) "server" "4.0.0" ""
        "Accepted; there is nothing to purge." operate::accept;
    "memory|stats" 2 "" Direct (0 0 0) "server" "4.0.0" ""
        "Returns where the memory is." operate::memory_stats;
    "module" -2 "admin noscript" Container (0 0 0) "server" "4.0.0" "subcommand"
        "About modules, of which there are none." operate::container;
    "module|list" 2 "admin noscript" Direct (0 0 0) "server" "4.0.0" ""
        "Returns nothing." operate::empty_array;

    // Transactions.
    "multi" 1 "noscript loading stale fast" Direct (0 0 0) "transactions" "1.2.0" ""
        "Starts a transaction." txn::multi;
    "exec" 1 "noscript loading stale" Direct (0 0 0) "transactions" "1.2.0" ""
        "Runs what was queued, all or nothing." txn::exec;
    "discard" 1 "noscript loading stale fast" Direct (0 0 0) "transactions" "2.0.0" ""
        "Forgets what was queued." txn::discard;
    "watch" -2 "noscript loading stale fast" Read (1 -1 1) "transactions" "2.2.0" "key [key ...]"
        "Makes the next transaction depend on keys staying as they are." txn::watch;
    "unwatch" 1 "noscript loading stale fast" Direct (0 0 0) "transactions" "2.2.0" ""
        "Forgets what was watched." txn::unwatch;

    // Connection.
    "ping" -1 "fast" Direct (0 0 0) "connection" "1.0.0" "[message]"
        "Answers PONG, or the message." client::ping;
    "echo" 2 "loading stale fast" Direct (0 0 0) "connection" "1.0.0" "message"
        "Returns the message." client::echo;
    "quit" -1 "noscript loading stale fast no_auth" Direct (0 0 0) "connection" "1.0.0" ""
        "Closes the connection." client::quit;
    "reset" 1 "noscript loading stale fast no_auth" Direct (0 0 0) "connection" "6.2.0" ""
        "Makes the connection as it was when it was opened." client::reset;
    "hello" -1 "noscript loading stale fast no_auth" Direct (0 0 0) "connection" "6.0.0"
        "[protover [AUTH username password] [SETNAME clientname]]"
        "Chooses the protocol and describes the server." client::hello;
    "auth" -2 "noscript loading stale fast no_auth" Direct (0 0 0) "connection" "1.0.0" "[username] password"
        "Says who the client is. The password may be a token." client::auth;
    "client" -2 "noscript loading stale" Container (0 0 0) "connection" "2.4.0" "subcommand"
        "About connections." operate::container;
    "client|id" 2 "noscript loading stale" Direct (0 0 0) "connection" "5.0.0" ""
        "Returns the number of the connection." client::id;
    "client|getname" 2 "noscript loading stale" Direct (0 0 0) "connection" "2.6.9" ""
        "Returns the name of the connection." client::getname;
    "client|setname" 3 "noscript loading stale" Direct (0 0 0) "connection" "2.6.9" "connection-name"
        "Names the connection." client::setname;
    "client|setinfo" 4 "noscript loading stale" Direct (0 0 0) "connection" "7.2.0" "LIB-NAME name | LIB-VER version"
        "Names the client's library." client::setinfo;
    "client|info" 2 "noscript loading stale" Direct (0 0 0) "connection" "6.2.0" ""
        "Describes this connection." client::info;
    "client|list" -2 "admin noscript loading stale" Direct (0 0 0) "connection" "2.4.0" "[TYPE type] [ID client-id [client-id ...]]"
        "Describes the connections." client::list;
    "client|kill" -3 "admin noscript loading stale" Direct (0 0 0) "connection" "2.4.0"
        "ip:port | [ID client-id] [ADDR ip:port] [LADDR ip:port] [TYPE type] [SKIPME YES|NO]"
        "Closes connections." client::kill;
    "client|unblock" -3 "admin noscript loading stale" Direct (0 0 0) "connection" "5.0.0" "client-id [TIMEOUT | ERROR]"
        "Ends the waiting of a client for an element." client::unblock;
    "client|reply" 3 "noscript loading stale" Direct (0 0 0) "connection" "3.2.0" "ON | OFF | SKIP"
        "Chooses whether commands are answered." client::reply;
    "client|pause" -3 "admin noscript loading stale" Direct (0 0 0) "connection" "3.0.0" "timeout [WRITE | ALL]"
        "Has the commands of all clients of this server wait, or those that write." client::pause;
    "client|unpause" 2 "admin noscript loading stale" Direct (0 0 0) "connection" "6.2.0" ""
        "Ends that." client::unpause;
    "client|tracking" -3 "noscript loading stale" Direct (0 0 0) "connection" "6.0.0"
        "ON | OFF [REDIRECT client-id] [PREFIX prefix [PREFIX prefix ...]] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]"
        "Has the client told when keys change that it has read." tracking::commands::tracking;
    "client|caching" 3 "noscript loading stale" Direct (0 0 0) "connection" "6.0.0" "YES | NO"
        "Says whether the client keeps what the next command reads." tracking::commands::caching;
    "client|trackinginfo" 2 "noscript loading stale" Direct (0 0 0) "connection" "6.2.0" ""
        "Returns what the client is told of." tracking::commands::trackinginfo;
    "client|getredir" 2 "noscript loading stale" Direct (0 0 0) "connection" "6.0.0" ""
        "Returns which connection is told in this one's place." tracking::commands::getredir;
    "client|no-evict" 3 "admin noscript loading stale" Direct (0 0 0) "connection" "7.0.0" "ON | OFF"
        "Accepted; connections are not evicted." client::on_off;
    "client|no-touch" 3 "noscript loading stale" Direct (0 0 0) "connection" "7.2.0" "ON | OFF"
        "Accepted; times of access are not kept." client::on_off;

    // Server.
    "monitor" 1 "admin noscript loading stale" Direct (0 0 0) "server" "1.0.0" ""
        "Shows the commands that this server runs for clients of this protocol." client::monitor;
    "command" -1 "loading stale" Container (0 0 0) "server" "2.8.13" "[subcommand]"
        "Describes the commands." operate::command;
    "command|count" 2 "loading stale" Direct (0 0 0) "server" "2.8.13" ""
        "Counts the commands." operate::command_count;
    "command|list" -2 "loading stale" Direct (0 0 0) "server" "7.0.0" "[FILTERBY MODULE name | ACLCAT category | PATTERN pattern]"
        "Returns the names of the commands." operate::command_list;
    "command|info" -2 "loading stale" Direct (0 0 0) "server" "2.8.13" "[name ...]"
        "Describes commands for programs." operate::command_info;
    "command|docs" -2 "loading stale" Direct (0 0 0) "server" "7.0.0" "[name ...]"
        "Describes commands for people." operate::command_docs;
    "command|getkeys" -3 "loading stale" Direct (0 0 0) "server" "2.8.13" "command [arg ...]"
        "Returns the keys among the arguments of a command." operate::command_getkeys;
    "command|getkeysandflags" -3 "loading stale" Direct (0 0 0) "server" "7.0.0" "command [arg ...]"
        "The same with what the command does to each." operate::command_getkeysandflags;
    "info" -1 "loading stale" Direct (0 0 0) "server" "1.0.0" "[section ...]"
        "Describes the server." operate::info;
    "time" 1 "loading stale fast" Direct (0 0 0) "server" "2.6.0" ""
        "Returns the time: seconds, and microseconds of the second." operate::time;
    "lolwut" -1 "readonly fast" Direct (0 0 0) "server" "5.0.0" "[VERSION version]"
        "Snow." operate::lolwut;
    "config" -2 "admin noscript loading stale" Container (0 0 0) "server" "2.0.0" "subcommand"
        "About the configuration." operate::container;
    "config|get" -3 "admin noscript loading stale" Direct (0 0 0) "server" "2.0.0" "parameter [parameter ...]"
        "Returns parameters by pattern, with Redis's names." operate::config_get;
    "config|set" -4 "admin noscript loading stale" Direct (0 0 0) "server" "2.0.0" "parameter value [parameter value ...]"
        "Changes parameters of the slow log and of key events." operate::config_set;
    "config|rewrite" 2 "admin noscript loading stale" Direct (0 0 0) "server" "2.8.0" ""
        "Refused: what CONFIG SET changes lasts until the server stops." operate::config_rewrite;
    "config|resetstat" 2 "admin noscript loading stale" Direct (0 0 0) "server" "2.0.0" ""
        "Makes the counters of INFO start again; metrics go on." operate::config_resetstat;
    "slowlog" -2 "admin loading stale" Container (0 0 0) "server" "2.2.12" "subcommand"
        "About slow commands." operate::container;
    "slowlog|get" -2 "admin loading stale" Direct (0 0 0) "server" "2.2.12" "[count]"
        "Returns the last slow commands." operate::slowlog_get;
    "slowlog|len" 2 "admin loading stale" Direct (0 0 0) "server" "2.2.12" ""
        "Counts the slow commands that are kept." operate::slowlog_len;
    "slowlog|reset" 2 "admin loading stale" Direct (0 0 0) "server" "2.2.12" ""
        "Forgets the slow commands." operate::slowlog_reset;
    "latency" -2 "admin noscript loading stale" Container (0 0 0) "server" "2.8.13" "subcommand"
        "About latency spikes, of which none are recorded: see /metrics." operate::container;
    "latency|latest" 2 "admin noscript loading stale" Direct (0 0 0) "server" "2.8.13" ""
        "Returns nothing." operate::empty_array;
    "latency|history" 3 "admin noscript loading stale" Direct (0 0 0) "server" "2.8.13" "event"
        "Returns nothing." operate::empty_array;
    "latency|histogram" -2 "admin noscript loading stale" Direct (0 0 0) "server" "7.0.0" "[command ...]"
        "Returns nothing." operate::empty_map;
    "latency|reset" -2 "admin noscript loading stale" Direct (0 0 0) "server" "2.8.13" "[event ...]"
        "Returns 0." operate::zero;
    "role" 1 "noscript loading stale fast" Direct (0 0 0) "server" "2.8.12" ""
        "Returns the role in replication: master, as every node takes writes." topology::role;
    "wait" 3 "noscript" Direct (0 0 0) "generic" "3.0.0" "numreplicas timeout"
        "Waits for replicas, of which there are none." operate::wait;
    "waitaof" 4 "noscript" Thread (0 0 0) "generic" "7.2.0" "numlocal numreplicas timeout"
        "Syncs what was written, here." operate::waitaof;
    "save" 1 "admin noscript" Thread (0 0 0) "server" "1.0.0" ""
        "Flushes memtables to disk." operate::save;
    "bgsave" -1 "admin noscript" Direct (0 0 0) "server" "1.0.0" "[SCHEDULE]"
        "Flushes memtables to disk, in the background." operate::bgsave;
    "bgrewriteaof" 1 "admin noscript" Direct (0 0 0) "server" "1.0.0" ""
        "Accepted; the log needs no rewriting." operate::bgrewriteaof;
    "lastsave" 1 "loading stale fast" Direct (0 0 0) "server" "1.0.0" ""
        "Returns when SAVE or BGSAVE last ended, or the server started." operate::lastsave;
    "debug" -2 "admin noscript loading stale" Direct (0 0 0) "server" "1.0.0" "subcommand"
        "Refused, as Redis does by default." operate::debug;
    "acl" -2 "noscript loading stale" Container (0 0 0) "server" "6.0.0" "subcommand"
        "About users and what they may do." operate::container;
    "acl|whoami" 2 "noscript loading stale" Direct (0 0 0) "server" "6.0.0" ""
        "Returns the name of the connection's user." acl::whoami;
    "acl|cat" -2 "noscript loading stale" Direct (0 0 0) "server" "6.0.0" "[category]"
        "Returns the categories of commands, or the commands of one." acl::cat;
    "acl|genpass" -2 "noscript loading stale" Direct (0 0 0) "server" "6.0.0" "[bits]"
        "Returns a random password." acl::genpass;
    "acl|list" 2 "admin noscript loading stale" Thread (0 0 0) "server" "6.0.0" ""
        "Returns the users as rules." acl::list;
    "acl|users" 2 "admin noscript loading stale" Thread (0 0 0) "server" "6.0.0" ""
        "Returns the names of the users." acl::users;
    "acl|getuser" 3 "admin noscript loading stale" Thread (0 0 0) "server" "6.0.0" "username"
        "Describes a user." acl::getuser;
    "acl|setuser" -3 "admin noscript loading stale" Thread (0 0 0) "server" "6.0.0" "username [rule [rule ...]]"
        "Makes or changes a user, on every node." acl::setuser;
    "acl|deluser" -3 "admin noscript loading stale" Thread (0 0 0) "server" "6.0.0" "username [username ...]"
        "Deletes users." acl::deluser;
    "acl|dryrun" -4 "admin noscript loading stale" Direct (0 0 0) "server" "7.0.0" "username command [arg [arg ...]]"
        "Says whether a user might run a command." acl::dryrun;
    "acl|load" 2 "admin noscript loading stale" Direct (0 0 0) "server" "6.0.0" ""
        "Refused: users are in the store, or read from their file at SIGHUP." acl::reload;
    "acl|save" 2 "admin noscript loading stale" Direct (0 0 0) "server" "6.0.0" ""
        "Refused: users are in the store, or in a file that you write." acl::reload;
    "readonly" 1 "loading stale fast" Direct (0 0 0) "cluster" "3.0.0" ""
        "On a node of a cluster: reads answer with what it has, which may be old." operate::readonly;
    "readwrite" 1 "loading stale fast" Direct (0 0 0) "cluster" "3.0.0" ""
        "The end of that: reads miss nothing." operate::readwrite;
    "cluster" -2 "loading stale" Container (0 0 0) "cluster" "3.0.0" "subcommand"
        "About the cluster, seen as one shard." operate::container;
    "cluster|info" 2 "loading stale" Direct (0 0 0) "cluster" "3.0.0" ""
        "Describes the cluster." topology::info;
    "cluster|myid" 2 "loading stale" Direct (0 0 0) "cluster" "3.0.0" ""
        "Returns this node's id." topology::myid;
    "cluster|keyslot" 3 "loading stale" Direct (0 0 0) "cluster" "3.0.0" "key"
        "Returns the slot of a key." topology::keyslot;
    "cluster|slots" 2 "loading stale" Direct (0 0 0) "cluster" "3.0.0" ""
        "Returns the nodes: each takes all slots." topology::slots;
    "cluster|shards" 2 "loading stale" Direct (0 0 0) "cluster" "7.0.0" ""
        "Describes the one shard." topology::shards;
    "cluster|nodes" 2 "loading stale" Direct (0 0 0) "cluster" "3.0.0" ""
        "Describes the nodes." topology::nodes;

    // Pub/sub.
    "subscribe" -2 "pubsub noscript loading stale" Direct Names (0 0 0) "pubsub" "2.0.0" "channel [channel ...]"
        "Listens to channels; key events come this way too." pubsub::subscribe;
    "unsubscribe" -1 "pubsub noscript loading stale" Direct (0 0 0) "pubsub" "2.0.0" "[channel ...]"
        "Stops listening to channels." pubsub::unsubscribe;
    "psubscribe" -2 "pubsub noscript loading stale" Direct Patterns (0 0 0) "pubsub" "2.0.0" "pattern [pattern ...]"
        "Listens to channels whose names match." pubsub::psubscribe;
    "punsubscribe" -1 "pubsub noscript loading stale" Direct (0 0 0) "pubsub" "2.0.0" "[pattern ...]"
        "Stops listening to patterns." pubsub::punsubscribe;
    "publish" 3 "pubsub loading stale fast" Direct Name (0 0 0) "pubsub" "2.0.0" "channel message"
        "Sends a message to those who listen; it is not kept." pubsub::publish;
    "ssubscribe" -2 "pubsub noscript loading stale" Direct Names (0 0 0) "pubsub" "7.0.0" "shardchannel [shardchannel ...]"
        "Listens to channels of SPUBLISH." pubsub::ssubscribe;
    "sunsubscribe" -1 "pubsub noscript loading stale" Direct (0 0 0) "pubsub" "7.0.0" "[shardchannel ...]"
        "Stops listening to them." pubsub::sunsubscribe;
    "spublish" 3 "pubsub loading stale fast" Direct Name (0 0 0) "pubsub" "7.0.0" "shardchannel message"
        "Sends a message to those who listen with SSUBSCRIBE. There is one shard: on every node." pubsub::spublish;
    "pubsub" -2 "" Container (0 0 0) "pubsub" "2.8.0" "subcommand"
        "About channels." operate::container;
    "pubsub|channels" -2 "pubsub loading stale" Direct (0 0 0) "pubsub" "2.8.0" "[pattern]"
        "Returns the channels that somebody listens to and the user may use." pubsub::channels;
    "pubsub|numsub" -2 "pubsub loading stale" Direct Names (0 0 0) "pubsub" "2.8.0" "[channel ...]"
        "Counts who listens to channels." pubsub::numsub;
    "pubsub|shardchannels" -2 "pubsub loading stale" Direct (0 0 0) "pubsub" "7.0.0" "[pattern]"
        "The same for channels of SPUBLISH." pubsub::shardchannels;
    "pubsub|shardnumsub" -2 "pubsub loading stale" Direct Names (0 0 0) "pubsub" "7.0.0" "[shardchannel ...]"
        "Counts who listens to them." pubsub::shardnumsub;
    "pubsub|numpat" 2 "pubsub loading stale" Direct (0 0 0) "pubsub" "2.8.0" ""
        "Counts the patterns." pubsub::numpat;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::parse::Args;
    use firn_service::data::command::SLOTS;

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
            let decides = matches!(command.how, How::Modify | How::Blind);
            let walks = matches!(command.how, How::Thread | How::Sweep);
            // A read-only script is a transaction too: its read set is validated.
            let is_script = command.group == "scripting";
            assert!(decides == (command.flags.writes && !walks) || is_script);
            assert!(!decides || command.keys.0 > 0);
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
