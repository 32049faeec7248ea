//! Command specifications, and their lookup by name.

pub mod facts;

use firn_store::access::requirement::{READ, READ_AND_WRITE, WRITE};
use firn_store::access::{Caller, Requirement, Right};
use firn_store::error::Error;

use crate::context::Context;
use crate::error::CommandResult;
use crate::spec::facts::Facts;
use crate::syntax::args::{Args, integer};

/// The Redis version reported to clients and scripts.
pub const REDIS_VERSION: &str = "7.4.0";

/// The constants of the 32-bit FNV-1a hash.
const FNV_OFFSET: u32 = 0x811c_9dc5;
const FNV_PRIME: u32 = 0x0100_0193;
/// No command has a longer name.
const MAX_NAME_BYTES: usize = 32;

/// The handler of a data command.
pub type DataHandler = fn(&mut Context, Args<'_>) -> CommandResult;

/// The specification of a data command.
pub type DataCommand = Command<DataHandler>;

/// How a command is executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExecMode {
    /// Runs directly: the command accesses no data, or synchronizes itself.
    Direct,
    /// Reads keys.
    Read,
    /// Read-modify-write, in the executor.
    Modify,
    /// Joins the batch of pipelined plain writes if it reads nothing. Otherwise like `Modify`.
    Blind,
    /// Dispatches to a subcommand.
    Container,
    /// Waits for the connection's earlier writes, then runs on the blocking pool. A scan of keys is first attempted on
    /// the event loop.
    BlockingPool,
    /// Writes keys that its arguments do not name. The executor runs it on the blocking pool.
    RangeWrite,
}

/// What a write command reveals about existing values. The caller needs `read` on the keys that are revealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAccess {
    /// Nothing beyond the existence, length and expiry of a value.
    Nothing,
    /// The values of all its keys, or the result of a comparison with them.
    Values,
    /// Like `Values`, but only with `GET` or an option that compares.
    ValuesIfRequested,
    /// Moves the value of the first key to the second.
    Moves,
    /// Copies the value of the first key, possibly to another database.
    Copies,
    /// Writes to the first key a result computed from the others.
    Gathers,
}

/// Options that reveal the old value, directly or through a comparison.
const REVEALING_OPTIONS: [&str; 9] = [
    "get", "ifeq", "ifne", "ifdeq", "ifdne", "incr", "ch", "gt", "lt",
];

/// The ACL category of the administrative commands that only read a server's state. A user whose rules name this
/// category, or one of its commands, may run them without the permission `admin`. A wider rule such as `+@all` is not
/// enough, because the slow log shows the keys of all users.
pub const DIAGNOSTICS: &str = "diagnostics";

/// The ACL categories, without the `@`.
pub const CATEGORIES: [&str; 26] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "json",
    "search",
    "pubsub",
    "admin",
    DIAGNOSTICS,
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
    "firn",
    "all",
];

/// The flags of a command, as `COMMAND` shows them. Those checked on every call are parsed at compile time.
#[derive(Clone, Copy, Debug)]
pub struct Flags {
    /// All flags, separated by spaces.
    pub text: &'static str,
    /// `write`: the command may modify data.
    pub writes: bool,
    /// `denyoom`: the command may add data, so a full store refuses it.
    pub adds_data: bool,
    /// `no_auth`: the command needs no authentication.
    pub is_open: bool,
    /// `blocking`: the command may block until data arrives.
    pub blocks: bool,
    /// `fast`: the command's cost does not grow with the size of a collection.
    pub is_fast: bool,
}

impl Flags {
    /// Parses space-separated flags.
    pub const fn of(text: &'static str) -> Self {
        Self {
            text,
            writes: has_word(text.as_bytes(), b"write"),
            adds_data: has_word(text.as_bytes(), b"denyoom"),
            is_open: has_word(text.as_bytes(), b"no_auth"),
            blocks: has_word(text.as_bytes(), b"blocking"),
            is_fast: has_word(text.as_bytes(), b"fast"),
        }
    }
}

const fn has_word(text: &[u8], word: &[u8]) -> bool {
    let mut at = 0;
    let mut same = 0;
    while at <= text.len() {
        if at == text.len() || text[at] == b' ' {
            if same == word.len() {
                return true;
            }
            same = 0;
        } else if same < word.len() && text[at] == word[same] {
            same += 1;
        } else {
            // The current word differs from `word`. Set a match length that no word can have, so that it cannot match
            // any more.
            same = usize::MAX - text.len();
        }
        at += 1;
    }
    false
}

/// An entry of a command table. `R` is the type of the handler.
#[derive(derive_more::Debug)]
#[debug("Command({name:?})")]
pub struct Command<R> {
    /// The name in lower case.
    pub name: &'static str,
    /// The number of arguments, including the name. A negative arity is a minimum.
    pub arity: i64,
    /// The command flags.
    pub flags: Flags,
    /// The execution mode.
    pub exec_mode: ExecMode,
    /// What the command reveals about existing values, if it writes.
    pub key_access: KeyAccess,
    /// First and last key, and the step between keys.
    pub keys: (i64, i64, i64),
    /// The group of Redis's documentation.
    pub group: &'static str,
    /// The version of Redis, Valkey or FirnDB that introduced the command.
    pub since: &'static str,
    /// The argument syntax, for the documentation.
    pub syntax: &'static str,
    /// A short description, for the documentation.
    pub summary: &'static str,
    /// The optional columns.
    pub facts: Facts,
    /// The handler.
    pub run: R,
}

impl<R> Command<R> {
    /// Whether the command only reads, at a cost that grows with its data.
    #[inline]
    pub fn is_unbounded_read(&self) -> bool {
        self.exec_mode == ExecMode::Read && !self.flags.is_fast
    }

    /// Whether a data command can share a commit with other commands, at any position. That excludes commands that
    /// scan, use another database, or work with versions.
    pub fn can_share_commit(&self) -> bool {
        let is_on_keys = matches!(
            self.exec_mode,
            ExecMode::Read | ExecMode::Modify | ExecMode::Blind
        );
        is_on_keys && self.group != "firn"
    }

    /// A copy of this entry with another handler.
    pub const fn with<T>(&self, run: T) -> Command<T> {
        Command {
            name: self.name,
            arity: self.arity,
            flags: self.flags,
            exec_mode: self.exec_mode,
            key_access: self.key_access,
            keys: self.keys,
            group: self.group,
            since: self.since,
            syntax: self.syntax,
            summary: self.summary,
            facts: self.facts,
            run,
        }
    }

    /// Whether the arity allows `args` arguments.
    #[inline]
    pub fn accepts_arity(&self, args: usize) -> bool {
        let args = args as i64;
        if self.arity >= 0 {
            args == self.arity
        } else {
            args >= -self.arity
        }
    }

    /// Whether the command has `flag`.
    #[inline]
    pub fn is(&self, flag: &str) -> bool {
        self.flags.text.split(' ').any(|f| f == flag)
    }

    /// Whether the command reveals the value of every key that it accesses. If so, `write` alone is not enough.
    pub fn shows_values(&self, args: Args<'_>) -> bool {
        match self.key_access {
            KeyAccess::Values => true,
            KeyAccess::ValuesIfRequested => self.requests_old_value(args),
            // These reveal only their source keys, which `uses` covers.
            KeyAccess::Moves | KeyAccess::Copies | KeyAccess::Gathers => false,
            KeyAccess::Nothing => !self.flags.writes,
        }
    }

    /// The permissions required on the first key, and on the other keys.
    fn rights(&self, reveals_old_value: bool) -> [&'static [Right]; 2] {
        match self.key_access {
            _ if !self.flags.writes => [READ; 2],
            KeyAccess::Values => [READ_AND_WRITE; 2],
            KeyAccess::ValuesIfRequested if reveals_old_value => [READ_AND_WRITE; 2],
            KeyAccess::Nothing | KeyAccess::ValuesIfRequested => [WRITE; 2],
            KeyAccess::Moves => [READ_AND_WRITE, WRITE],
            KeyAccess::Copies => [READ, WRITE],
            KeyAccess::Gathers => [WRITE, READ],
        }
    }

    /// The keys of the selected database in `args`, paired with each permission that they require.
    pub fn uses<'a>(&self, args: Args<'a>) -> impl Iterator<Item = (Right, &'a [u8])> + use<'a, R> {
        let [first, others] = self.rights(
            self.key_access == KeyAccess::ValuesIfRequested && self.requests_old_value(args),
        );
        let is_db = |arg: &[u8]| arg.eq_ignore_ascii_case(b"db");
        let targets_other_db = self.name == "copy" && args.from(3).iter().any(is_db);
        let keys = self.key_positions(args).enumerate();
        let keys = keys.take(if targets_other_db { 1 } else { usize::MAX });
        keys.flat_map(move |(nth, at)| {
            let rights = if nth == 0 { first } else { others };
            rights.iter().map(move |right| (*right, args.get(at)))
        })
    }

    /// Fast path of `uses` for the common case that the first argument is the only key.
    #[inline]
    pub(crate) fn single_key_rights(&self, args: Args<'_>) -> Option<&'static [Right]> {
        let is_single_key = self.keys == (1, 1, 1) && self.key_access != KeyAccess::Copies;
        is_single_key.then(|| {
            self.rights(
                self.key_access == KeyAccess::ValuesIfRequested && self.requests_old_value(args),
            )[0]
        })
    }

    /// Whether an option in `args` reveals the old value.
    fn requests_old_value(&self, args: Args<'_>) -> bool {
        // Options follow the key, or the key and the value.
        let options = args.from(if matches!(self.name, "zadd" | "geoadd") {
            2
        } else {
            3
        });
        let is_revealing_option = |arg: &[u8]| {
            let mut options = REVEALING_OPTIONS.iter();
            options.any(|option| arg.eq_ignore_ascii_case(option.as_bytes()))
        };
        options.iter().any(is_revealing_option)
    }

    /// Whether the command belongs to an ACL category.
    pub fn is_in(&self, category: &str) -> bool {
        if self.facts.categories.contains(&category) {
            return true;
        }
        match category {
            "all" => true,
            "keyspace" => self.group == "generic",
            "sortedset" => self.group == "sorted-set",
            "transaction" => self.group == "transactions",
            "blocking" => self.flags.blocks,
            "read" => self.is("readonly"),
            "write" => self.flags.writes,
            "admin" | "dangerous" => self.is("admin"),
            "fast" => self.is("fast"),
            "slow" => !self.is("fast"),
            _ => self.group == category && CATEGORIES.contains(&category),
        }
    }

    /// Whether the caller may run this command, apart from its keys and channels. All protocols and scripts use
    /// this check: an administrative command needs the permission `admin`, and the rules must allow the command.
    pub fn is_allowed_to(&self, caller: &Caller) -> bool {
        let Some(user) = caller.user() else {
            return true;
        };
        if !caller.is_admin() && self.is("admin") && !self.is_named_diagnostic(&user.commands) {
            return false;
        }
        user.commands.is_empty() || self.is_allowed_by(&user.commands)
    }

    /// Whether this is one of the [`DIAGNOSTICS`], and a rule adds it by name.
    pub fn is_named_diagnostic(&self, rules: &[String]) -> bool {
        let mut added = rules.iter().filter_map(|rule| rule.strip_prefix('+'));
        self.is_in(DIAGNOSTICS)
            && added.any(|subject| match subject.strip_prefix('@') {
                Some(category) => category == DIAGNOSTICS,
                None => self.is_named_by(subject),
            })
    }

    /// Whether the last of these rules that matches the command allows it.
    pub fn is_allowed_by(&self, rules: &[String]) -> bool {
        let mut rules = rules.iter().filter_map(|rule| rule.split_at_checked(1));
        let last = rules.rfind(|&(sign, name)| match name.strip_prefix('@') {
            // An unknown category, from a newer build, may contain any command. Fail closed: it matches only deny
            // rules.
            Some(category) if !CATEGORIES.contains(&category) => sign != "+",
            Some("keyspace") if self.facts.is_flush => sign != "+",
            _ => self.is_named_by(name),
        });
        last.is_some_and(|(sign, _)| sign == "+")
    }

    /// Whether the subject of a rule is this command, its container, or one of its categories (`@read`).
    #[inline]
    pub fn is_named_by(&self, subject: &str) -> bool {
        match subject.strip_prefix('@') {
            Some(category) => self.is_in(category),
            None => self.name == subject || self.container() == Some(subject),
        }
    }

    /// Whether the command changes or kills scripts or functions that other clients use.
    fn changes_scripts(&self) -> bool {
        self.group == "scripting"
            && self.keys.0 == 0
            && self.flags.writes
            && self.name != "script|load"
    }

    /// Whether the command runs a script or a function.
    #[inline]
    pub fn runs_script(&self) -> bool {
        self.group == "scripting" && self.keys.0 > 0
    }

    /// Whether the command changes scripts, functions or indexes, which a sharded store keeps in its catalog.
    pub(crate) fn changes_catalog(&self) -> bool {
        self.exec_mode == ExecMode::RangeWrite
            && matches!(self.group, "scripting" | "search")
            && !self.name.ends_with("|kill")
    }

    /// Requires `write` everywhere for commands that affect other clients' scripts.
    pub fn require_script_permission(&self, caller: &Caller) -> firn_store::error::Result<()> {
        if self.changes_scripts() {
            caller.require_global(Right::Write)
        } else {
            Ok(())
        }
    }

    /// The permission that the command requires, as enforced and documented.
    pub fn need(&self) -> Requirement {
        let uses_blocking_pool = matches!(
            self.exec_mode,
            ExecMode::BlockingPool | ExecMode::RangeWrite
        );
        let has_keys = self.keys.0 > 0;
        match self.rights(false) {
            _ if self.flags.is_open => Requirement::Open,
            _ if self.is_in(DIAGNOSTICS) => Requirement::Diagnostics,
            _ if self.is("admin") => Requirement::Admin,
            // Like `MULTI`, an import batch needs the permissions of its commands.
            _ if self.name == "firn.import" => Requirement::Authenticated,
            // `FT._LIST` needs no permission, because it lists only the indexes that its caller may read.
            _ if self.name == "ft._list" => Requirement::Authenticated,
            // Any user may load a script, because a script is named by its hash and cannot replace another. Loading a
            // function needs `write`, because it can replace a function of the same name.
            _ if self.group == "scripting" && !has_keys => {
                if self.changes_scripts() {
                    Requirement::Range(Right::Write)
                } else {
                    Requirement::Authenticated
                }
            }
            _ if has_keys && self.key_access == KeyAccess::ValuesIfRequested => {
                Requirement::KeysReadIfRequested
            }
            [first, others] if has_keys && first == others => Requirement::Keys(first),
            [first, second] if has_keys => Requirement::Pair(first, second),
            _ if uses_blocking_pool && self.flags.writes => Requirement::Range(Right::Write),
            _ if uses_blocking_pool && self.is("readonly") => Requirement::Range(Right::Read),
            _ => Requirement::Authenticated,
        }
    }

    /// The container of a subcommand.
    #[inline]
    pub fn container(&self) -> Option<&'static str> {
        self.name.split_once('|').map(|(container, _)| container)
    }

    /// The position of the key after the last `STORE` or `STOREDIST` option.
    fn store_position(&self, args: Args<'_>) -> Option<usize> {
        // The options follow the required arguments.
        let mut at = self.arity.unsigned_abs() as usize;
        let mut found = None;
        while at + 1 < args.len() {
            let is = |option: &str| args.get(at).eq_ignore_ascii_case(option.as_bytes());
            let is_store = is("store") || is("storedist");
            if is_store {
                found = Some(at + 1);
            }
            // Skip a key or pattern, which may be spelled like an option.
            at += 1 + usize::from(is_store || is("by") || is("get"));
        }
        found
    }

    /// The positions of the keys in `args`.
    ///
    /// If `keys` has a first position but a last position of 0, the step selects a layout:
    ///
    /// * 1: a key count at the first position, followed by the keys.
    /// * 2: a destination key, then a key count and the keys.
    /// * 3: the keys follow `STREAMS`.
    /// * 4: one key at the first position, and one after `STORE`.
    ///
    /// `GEORADIUS` and `GEORADIUSBYMEMBER` also have the last layout, but declare only their first key, as in Redis.
    pub fn key_positions(&self, args: Args<'_>) -> impl Iterator<Item = usize> + Clone + use<R> {
        let (mut first, mut last, mut step) = self.keys;
        let len = args.len() as i64;
        let mut target = None;
        if step == 4 || self.arity <= -5 && matches!(self.name, "georadius" | "georadiusbymember") {
            let at = self.store_position(args).map(|at| at as i64);
            target = Some(first as usize);
            (first, last, step) = at.map_or((0, 0, 0), |at| (at, at, 1));
        } else if (last, step) == (0, 3) {
            // `STREAMS` is followed by the keys and as many IDs.
            let word = args
                .iter()
                .position(|arg| arg.eq_ignore_ascii_case(b"streams"));
            let at = word.map_or(len, |at| at as i64 + 1);
            first = at;
            last = at + (len - at) / 2 - 1;
            step = 1;
        } else if first > 0 && last == 0 {
            let at = first + step - 1;
            target = (step == 2).then_some(first as usize);
            let count = integer(args.get(at as usize)).unwrap_or(0).clamp(0, len);
            first = at + 1;
            last = at + count;
            step = 1;
        }
        if self.name == "msetex" {
            // The second argument says how many pairs there are.
            let pairs = integer(args.get(1)).unwrap_or(0);
            first = 2;
            last = pairs.clamp(0, len) * 2;
        } else if last < 0 {
            last += len;
        }
        let last = last.min(len - 1);
        let range = if first > 0 && step > 0 && first <= last {
            first..last + 1
        } else {
            0..0
        };
        let range = range.step_by(step.max(1) as usize).map(|at| at as usize);
        target.into_iter().chain(range)
    }
}

/// Number of slots in a table's hash index.
pub const SLOTS: usize = 1024;

/// A command table with lookup by name.
#[derive(derive_more::Debug)]
#[debug("Table")]
pub struct Table<R: 'static> {
    /// One row per command.
    pub rows: &'static [Command<R>],
    /// Hash index from name to row. Uses open addressing and is less than half full.
    index: [u16; SLOTS],
}

/// FNV-1a hash of a name, whatever its case.
#[inline]
fn hash(name: &[u8]) -> usize {
    const LOWERCASE_BIT: u8 = 0x20;
    let mix =
        |hash: u32, byte: &u8| (hash ^ u32::from(byte | LOWERCASE_BIT)).wrapping_mul(FNV_PRIME);
    let hash = name.iter().fold(FNV_OFFSET, mix);
    (hash ^ hash >> 15) as usize % SLOTS
}

impl<R> Table<R> {
    /// Builds the index for `rows`.
    pub fn new(rows: &'static [Command<R>]) -> Self {
        let mut index = [u16::MAX; SLOTS];
        for (row, command) in rows.iter().enumerate() {
            let mut slot = hash(command.name.as_bytes());
            while index[slot] != u16::MAX {
                slot = (slot + 1) % SLOTS;
            }
            index[slot] = row as u16;
        }
        Self { rows, index }
    }

    /// Finds the row of a command name, ignoring case.
    #[inline]
    pub fn find(&self, name: &[u8]) -> Option<u16> {
        if name.len() > MAX_NAME_BYTES {
            return None;
        }
        let mut slot = hash(name);
        loop {
            let row = self.index[slot];
            let command = self.rows.get(usize::from(row))?;
            if command.name.as_bytes().eq_ignore_ascii_case(name) {
                return Some(row);
            }
            slot = (slot + 1) % SLOTS;
        }
    }

    /// Applies the user's command rules to a request of the key/value API that does the same as the command `name`.
    ///
    /// # Errors
    /// Permission denied.
    pub fn require_equivalent(&self, caller: &Caller, name: &str) -> Result<(), Error> {
        let row = self.find(name.as_bytes());
        if row.is_some_and(|row| self.rows[usize::from(row)].is_allowed_to(caller)) {
            return Ok(());
        }
        Err(Error::denied(format!(
            "this request is equivalent to the command {name}, which the command rules of {user} do not allow; \
             an administrator can allow it with ACL SETUSER {user} +{name}",
            user = caller.name()
        )))
    }

    /// The row of a subcommand.
    pub fn find_sub(&self, container: &str, name: &[u8]) -> Option<u16> {
        let mut full_name =
            Vec::with_capacity(container.len() + 1 + name.len().min(MAX_NAME_BYTES));
        full_name.extend_from_slice(container.as_bytes());
        full_name.push(b'|');
        full_name.extend_from_slice(name.get(..MAX_NAME_BYTES).unwrap_or(name));
        self.find(&full_name)
    }

    /// Finds the row of the command or subcommand that `args` invoke.
    #[inline]
    pub fn row_of(&self, args: Args<'_>) -> Option<u16> {
        let name = args.get(0);
        let found = self.find(name);
        found.or_else(|| self.find_sub(&String::from_utf8_lossy(name), args.get(1)))
    }

    /// The rows of the subcommands of a command.
    pub fn subcommands(
        &self,
        command: &Command<R>,
    ) -> impl Iterator<Item = &'static Command<R>> + Clone + use<R> {
        let rows = self.rows;
        let name = command.name;
        rows.iter().filter(move |c| c.container() == Some(name))
    }
}
