//! What a command is, and how it is found by its name.

use crate::access::need::{READ, READ_AND_WRITE, WRITE};
use crate::access::{Caller, Need, Right};
use crate::data::args::{Args, integer};
use crate::data::context::Context;
use crate::data::stop::Done;

/// The version of Redis that clients and scripts think they talk to.
pub const REDIS_VERSION: &str = "7.4.0";

/// What runs a command on data.
pub type Run = fn(&mut Context, Args<'_>) -> Done;

/// A command on data.
pub type DataCommand = Command<Run>;

/// How a command is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum How {
    /// As it stands: it touches no data, or sees to it itself.
    Direct,
    /// Reads a key.
    Read,
    /// Reads, decides and writes, with its keys locked.
    Modify,
    /// Joins the run of plain writes if it decides nothing, and else is as `Modify`.
    Blind,
    /// Runs one of its subcommands.
    Container,
    /// Waits for what the connection wrote, then runs on a thread that may wait.
    Thread,
    /// The same for one that writes ranges, with all keys locked.
    Sweep,
}

/// What a command that writes tells of the values that were there. Whoever runs it must be allowed to read them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tells {
    /// Nothing: at most whether there was one, its length and its expiry.
    Nothing,
    /// Those of all its keys, or whether they are like this.
    Values,
    /// The same, if one of its options asks for that: `GET`, or one that compares.
    Asked,
    /// It moves that of its first key to the second one.
    Moves,
    /// It copies it, perhaps to another database.
    Copies,
    /// It writes to its first key what it makes of the others.
    Gathers,
}

/// Options that ask what a value was. (Whether it was this one tells it, too.)
const ASKING: [&str; 9] = [
    "get", "ifeq", "ifne", "ifdeq", "ifdne", "incr", "ch", "gt", "lt",
];

/// Members of `@dangerous` besides the administrative commands: those of Redis, and FirnDB's range deletes, which can
/// empty a database.
const DANGEROUS: [&str; 10] = [
    "flushall",
    "flushdb",
    "keys",
    "info",
    "role",
    "restore",
    "lastsave",
    "sort",
    "firn.delrange",
    "firn.delprefix",
];

/// The categories, without the `@`.
pub const CATEGORIES: [&str; 23] = [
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
    "pubsub",
    "admin",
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

/// The flags of a command, as `COMMAND` shows them. Those that every call asks for are found when it is compiled.
#[derive(Clone, Copy, Debug)]
pub struct Flags {
    /// All of them, separated by spaces.
    pub text: &'static str,
    /// `write`: it may change data.
    pub writes: bool,
    /// `no_auth`: everybody may run it.
    pub is_open: bool,
    /// `blocking`: it may wait for an element.
    pub blocks: bool,
}

impl Flags {
    /// Reads them.
    pub const fn of(text: &'static str) -> Self {
        Self {
            text,
            writes: has_word(text.as_bytes(), b"write"),
            is_open: has_word(text.as_bytes(), b"no_auth"),
            blocks: has_word(text.as_bytes(), b"blocking"),
        }
    }
}

const fn has_word(text: &[u8], word: &[u8]) -> bool {
    let (mut at, mut same) = (0, 0);
    while at <= text.len() {
        if at == text.len() || text[at] == b' ' {
            if same == word.len() {
                return true;
            }
            same = 0;
        } else if same < word.len() && text[at] == word[same] {
            same += 1;
        } else {
            // No word is this long.
            same = usize::MAX - text.len();
        }
        at += 1;
    }
    false
}

/// A row of a table of commands; `R` is what runs one.
pub struct Command<R> {
    /// The name in lower case.
    pub name: &'static str,
    /// How many arguments.
    pub arity: i64,
    /// What it is like.
    pub flags: Flags,
    /// How it is run.
    pub how: How,
    /// What it tells if it writes.
    pub tells: Tells,
    /// First and last key, and the step between keys.
    pub keys: (i64, i64, i64),
    /// The group of Redis's documentation.
    pub group: &'static str,
    /// The version of Redis (or Valkey, or Firn) that had it first.
    pub since: &'static str,
    /// The arguments, as documentation writes them.
    pub syntax: &'static str,
    /// One sentence.
    pub summary: &'static str,
    /// What runs it.
    pub run: R,
}

impl<R> std::fmt::Debug for Command<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Command")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl<R> Command<R> {
    /// The same row with something else that runs it.
    pub const fn with<T>(&self, run: T) -> Command<T> {
        Command {
            name: self.name,
            arity: self.arity,
            flags: self.flags,
            how: self.how,
            tells: self.tells,
            keys: self.keys,
            group: self.group,
            since: self.since,
            syntax: self.syntax,
            summary: self.summary,
            run,
        }
    }

    /// Whether it may be called with so many arguments.
    #[inline]
    pub fn takes(&self, args: usize) -> bool {
        let args = args as i64;
        if self.arity >= 0 {
            args == self.arity
        } else {
            args >= -self.arity
        }
    }

    /// Whether it has this flag.
    pub fn is(&self, flag: &str) -> bool {
        self.flags.text.split(' ').any(|f| f == flag)
    }

    /// Whether it tells of the value of every key that it looks at. Whoever may only write keys may not run it.
    pub fn shows_values(&self, args: Args<'_>) -> bool {
        match self.tells {
            Tells::Values => true,
            Tells::Asked => self.asks(args),
            // Of one key, which `uses` has.
            Tells::Moves | Tells::Copies | Tells::Gathers => false,
            Tells::Nothing => !self.flags.writes,
        }
    }

    /// What is needed for its first key, and for the others.
    fn rights(&self, is_asked: bool) -> [&'static [Right]; 2] {
        match self.tells {
            _ if !self.flags.writes => [READ; 2],
            Tells::Values => [READ_AND_WRITE; 2],
            Tells::Asked if is_asked => [READ_AND_WRITE; 2],
            Tells::Nothing | Tells::Asked => [WRITE; 2],
            Tells::Moves => [READ_AND_WRITE, WRITE],
            Tells::Copies => [READ, WRITE],
            Tells::Gathers => [WRITE, READ],
        }
    }

    /// The keys of the chosen database among these arguments, with what whoever runs it needs for each.
    pub fn uses<'a>(&self, args: Args<'a>) -> impl Iterator<Item = (Right, &'a [u8])> + use<'a, R> {
        let [first, others] = self.rights(self.tells == Tells::Asked && self.asks(args));
        let is_db = |arg: &[u8]| arg.eq_ignore_ascii_case(b"db");
        let goes_elsewhere = self.name == "copy" && args.from(3).iter().any(is_db);
        let keys = self.key_positions(args).enumerate();
        let keys = keys.take(if goes_elsewhere { 1 } else { usize::MAX });
        keys.flat_map(move |(nth, at)| {
            let rights = if nth == 0 { first } else { others };
            rights.iter().map(move |right| (*right, args.get(at)))
        })
    }

    /// What whoever runs it needs for its first argument, if that is the only key: most commands are so.
    #[inline]
    pub(crate) fn rights_on_one(&self, args: Args<'_>) -> Option<&'static [Right]> {
        let is_one = self.keys == (1, 1, 1) && self.tells != Tells::Copies;
        is_one.then(|| self.rights(self.tells == Tells::Asked && self.asks(args))[0])
    }

    /// Whether an option asks what a value was.
    fn asks(&self, args: Args<'_>) -> bool {
        // Behind the key, or the key and the value.
        let options = args.from(if self.name == "zadd" { 2 } else { 3 });
        let is_asking = |arg: &[u8]| {
            let mut options = ASKING.iter();
            options.any(|option| arg.eq_ignore_ascii_case(option.as_bytes()))
        };
        options.iter().any(is_asking)
    }

    /// Whether it belongs to a category of access control.
    pub fn is_in(&self, category: &str) -> bool {
        match category {
            "all" => true,
            "keyspace" => self.group == "generic",
            "string" | "hash" | "list" | "set" | "stream" | "scripting" | "pubsub"
            | "connection" | "firn" | "geo" | "bitmap" | "hyperloglog" => self.group == category,
            "sortedset" => self.group == "sorted-set",
            "transaction" => self.group == "transactions",
            "blocking" => self.flags.blocks,
            "read" => self.is("readonly"),
            "write" => self.flags.writes,
            "admin" => self.is("admin"),
            "dangerous" => self.is("admin") || DANGEROUS.contains(&self.name),
            "fast" => self.is("fast"),
            "slow" => !self.is("fast"),
            _ => false,
        }
    }

    /// Whether the caller may run this command, apart from its keys and channels. Every protocol and every script
    /// decides by this: an administrative command needs the permission `admin`, and the rules must allow the command.
    pub fn is_allowed_to(&self, caller: &Caller) -> bool {
        let Some(user) = caller.user() else {
            return true;
        };
        if !caller.is_admin() && self.is("admin") {
            return false;
        }
        user.commands.is_empty() || self.is_allowed_by(&user.commands)
    }

    /// Whether the last of these rules that matches the command allows it.
    pub fn is_allowed_by(&self, rules: &[String]) -> bool {
        let mut rules = rules.iter().filter_map(|rule| rule.split_at_checked(1));
        let last = rules.rfind(|&(sign, name)| match name.strip_prefix('@') {
            // A category of a newer build may contain any command.
            Some(category) if !CATEGORIES.contains(&category) => sign != "+",
            _ => self.is_named_by(name),
        });
        last.is_some_and(|(sign, _)| sign == "+")
    }

    /// Whether the subject of a rule is this command, its container, or one of its categories (`@read`).
    pub fn is_named_by(&self, subject: &str) -> bool {
        match subject.strip_prefix('@') {
            Some(category) => self.is_in(category),
            None => self.name == subject || self.container() == Some(subject),
        }
    }

    /// Whether it changes or ends what others run.
    fn changes_scripts(&self) -> bool {
        self.group == "scripting"
            && self.keys.0 == 0
            && self.flags.writes
            && self.name != "script|load"
    }

    /// Refuses who may not do what concerns all databases.
    pub(crate) fn need_everywhere(&self, caller: &Caller) -> crate::error::Result<()> {
        match self.changes_scripts() {
            true => caller.need_everywhere(Right::Write),
            false => Ok(()),
        }
    }

    /// What whoever runs it needs, by what is checked.
    pub fn need(&self) -> Need {
        let walks = matches!(self.how, How::Thread | How::Sweep);
        let has_keys = self.keys.0 > 0;
        match self.rights(false) {
            _ if self.flags.is_open => Need::Open,
            _ if self.is("admin") => Need::Admin,
            // Anybody may load a script: its name says what it does. A function may be replaced by another one.
            _ if self.group == "scripting" && !has_keys => match self.changes_scripts() {
                true => Need::Range(Right::Write),
                false => Need::Known,
            },
            _ if has_keys && self.tells == Tells::Asked => Need::KeysAsked,
            [first, others] if has_keys && first == others => Need::Keys(first),
            [first, second] if has_keys => Need::Pair(first, second),
            _ if walks && self.flags.writes => Need::Range(Right::Write),
            _ if walks && self.is("readonly") => Need::Range(Right::Read),
            _ => Need::Known,
        }
    }

    /// The container of a subcommand.
    pub fn container(&self) -> Option<&'static str> {
        self.name.split_once('|').map(|(container, _)| container)
    }

    /// The positions of the keys among these arguments. If the last position is 0, the first is that of their number,
    /// which they follow; with a step of 2 that of a key, which the number follows; with one of 3 they follow the word
    /// `STREAMS`; with one of 4 a key stands there, and one behind the word `STORE`.
    pub fn key_positions(&self, args: Args<'_>) -> impl Iterator<Item = usize> + Clone + use<R> {
        let (mut first, mut last, mut step) = self.keys;
        let len = args.len() as i64;
        let mut target = None;
        if step == 4 {
            // And the one behind the last word `STORE`.
            let word = args
                .iter()
                .enumerate()
                .filter(|(_, arg)| arg.eq_ignore_ascii_case(b"store"));
            let at = word
                .last()
                .map(|(at, _)| at as i64 + 1)
                .filter(|at| *at < len);
            target = Some(first as usize);
            (first, last, step) = at.map_or((0, 0, 0), |at| (at, at, 1));
        } else if step == 3 {
            // Behind the word are as many keys as ids.
            let word = args
                .iter()
                .position(|arg| arg.eq_ignore_ascii_case(b"streams"));
            let at = word.map_or(len, |at| at as i64 + 1);
            (first, last, step) = (at, at + (len - at) / 2 - 1, 1);
        } else if first > 0 && last == 0 {
            let at = first + step - 1;
            target = (step == 2).then_some(first as usize);
            let count = integer(args.get(at as usize)).unwrap_or(0).clamp(0, len);
            (first, last, step) = (at + 1, at + count, 1);
        }
        if self.name == "msetex" {
            // The second argument says how many pairs there are.
            let pairs = integer(args.get(1)).unwrap_or(0);
            (first, last) = (2, pairs.clamp(0, len) * 2);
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

/// Places in the index of a table.
pub const SLOTS: usize = 1024;

/// Commands, found by their names.
pub struct Table<R: 'static> {
    /// A row for each.
    pub rows: &'static [Command<R>],
    /// Names to rows: open addressing, half empty at most.
    index: [u16; SLOTS],
}

impl<R> std::fmt::Debug for Table<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Table").finish_non_exhaustive()
    }
}

/// FNV-1a of the lower case.
fn hash(name: &[u8]) -> usize {
    let mix = |hash: u32, byte: &u8| {
        (hash ^ u32::from(byte.to_ascii_lowercase())).wrapping_mul(0x0100_0193)
    };
    let hash = name.iter().fold(0x811c_9dc5, mix);
    (hash ^ hash >> 15) as usize % SLOTS
}

impl<R> Table<R> {
    /// The table of these.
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

    /// The row of a name in any case.
    #[inline]
    pub fn find(&self, name: &[u8]) -> Option<u16> {
        if name.len() > 32 {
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

    /// The row of a subcommand.
    pub fn find_sub(&self, container: &str, name: &[u8]) -> Option<u16> {
        let mut whole = Vec::with_capacity(container.len() + 1 + name.len().min(32));
        whole.extend_from_slice(container.as_bytes());
        whole.push(b'|');
        whole.extend_from_slice(name.get(..32).unwrap_or(name));
        self.find(&whole)
    }

    /// The row of the command that these arguments are, if they are one.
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
        let (rows, name) = (self.rows, command.name);
        rows.iter().filter(move |c| c.container() == Some(name))
    }
}
