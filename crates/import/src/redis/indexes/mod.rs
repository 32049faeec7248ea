//! Reads, copies and compares the definitions and aliases of search indexes.
//!
//! An RDB snapshot stores definitions in the search module's private format, so they are read with `FT.INFO` instead,
//! on both the source and the target. Before Redis 8.10, no command lists aliases. But `FT.INFO` accepts an alias in
//! place of an index name, so this module tries candidate names to find out which are aliases.

mod change;
mod description;

use std::collections::{BTreeMap, BTreeSet};

use firn_redis::DATABASES;
use firn_redis::import::batch;

pub(super) use self::change::Change;
use self::description::{Definition, items, map_of, word};
use crate::entry::{Entry, Kind};
use crate::error::{Failure, Result};
use crate::messages::warn;
use crate::redis::info::Info;
use crate::redis::rdb::Databases;
use crate::redis::reader::node::Node;
use crate::redis::resp::{self, Reply};
use crate::redis::target::{Refusal, Target};
use crate::text::{escape, show_key};

/// The warning for [`Indexes::may_hide_aliases`].
pub(super) const HIDDEN_ALIASES: &str = "the source cannot list the aliases of its indexes: a follower finds them, but for a scan name each with \
     --source-alias";
/// How many names are resolved in one round trip.
const PROBED_TOGETHER: usize = 100;
/// A query that Redis accepts only if a field is `PHONETIC`, which `FT.INFO` does not show.
const PHONETIC_QUERY: &[u8] = b"(firn)=>{$phonetic:true}";

/// A database, and the name of an index or an alias in it.
pub(super) type Name = (u64, Vec<u8>);

/// The indexes of a source or a target.
#[derive(Debug, Default)]
pub(crate) struct Indexes {
    all: BTreeMap<Name, Definition>,
    /// The index of each alias.
    aliases: BTreeMap<Name, Vec<u8>>,
    /// Set if the list may be incomplete because the server refused a command. Has the reason.
    pub(super) refusal: Option<String>,
    /// Whether the source has a search module.
    pub(super) has_search: bool,
    /// Whether the source may have aliases other than those that it was asked for.
    pub(super) may_hide_aliases: bool,
}

/// Whether this command, in lower case, creates an alias.
pub(super) fn names_alias(command: &[u8]) -> bool {
    matches!(
        command,
        b"ft.aliasadd" | b"ft._aliasaddifnx" | b"ft.aliasupdate"
    )
}

/// Whether the command is sent by other servers or by the import itself. Its call count then says nothing about what
/// clients use.
pub(super) fn is_internal(command: &str) -> bool {
    command.starts_with("ft._")
        || command.starts_with("_ft.")
        || matches!(
            command,
            "ft.syndump" | "ft.aliaslist" | "ft.internal_update"
        )
}

/// Whether an error says that the index does not exist, as after it was just dropped.
fn is_gone(error: &str) -> bool {
    let error = error.to_ascii_lowercase();
    ["unknown index", "no such index", "not found"]
        .iter()
        .any(|text| error.contains(text))
}

/// Whether a server that answers `FT._LIST` with this error may have indexes.
fn may_have_indexes(node: &mut Node, error: &str) -> Result<bool> {
    let has_module = node
        .info
        .iter()
        .any(|info| info.0.contains("module:name=search"));
    if !has_module && !error.starts_with("NOPERM") {
        return Ok(false);
    }
    let modules = word(&node.call(&["INFO", "modules"])?);
    let modules = Info(String::from_utf8_lossy_owned(modules));
    Ok(modules.number("search_number_of_indexes") != Some(0))
}

/// Whether the server has the search module of Redis, whose indexes all belong to database 0.
fn is_redis(node: &Node) -> bool {
    node.field("valkey_version")
        .or(node.field("firn_version"))
        .is_none()
}

impl Indexes {
    /// Reads the indexes of a source server. Also tries each name in `candidates`, and records those that are aliases.
    pub(super) fn read_source(
        &mut self,
        node: &mut Node,
        databases: Databases,
        candidates: &BTreeSet<Vec<u8>>,
    ) -> Result<()> {
        if is_redis(node) && !databases.contains(0) {
            return Ok(());
        }
        if let Reply::Error(error) = node.call(&["FT._LIST"])? {
            if may_have_indexes(node, &error)? {
                self.refusal = Some(format!("the source refused FT._LIST: {error}"));
            }
            return Ok(());
        }
        self.has_search = true;
        let mut numbers = BTreeSet::from([0]);
        if !is_redis(node) {
            numbers.extend(node.info.iter().flat_map(Info::keys).map(|(db, _)| db));
        }
        let used = numbers.clone();
        if node.field("valkey_version").is_some() {
            numbers.extend(0..DATABASES as u64);
        }
        for db in numbers.into_iter().filter(|db| databases.contains(*db)) {
            match node.select(db) {
                Ok(()) => self.read_database(node, db, candidates)?,
                Err(failure) if node.is_lost || used.contains(&db) => return Err(failure),
                Err(_) => {}
            }
        }
        Ok(())
    }

    fn read_database(
        &mut self,
        node: &mut Node,
        db: u64,
        candidates: &BTreeSet<Vec<u8>>,
    ) -> Result<()> {
        for name in items(&node.call(&["FT._LIST"])?).iter().map(word) {
            match node.call(&[&b"FT.INFO"[..], &name])? {
                Reply::Error(error) if is_gone(&error) => {}
                Reply::Error(error) => {
                    self.refusal = Some(format!(
                        "the source refused FT.INFO {}: {error}",
                        show_key(&name)
                    ));
                }
                info => {
                    self.add(db, &name, &info);
                    if is_redis(node) {
                        self.read_undescribed(node, &name)?;
                    }
                }
            }
        }
        if self.may_hide_aliases {
            self.resolve_aliases(node, db, candidates)?;
        }
        Ok(())
    }

    fn add(&mut self, db: u64, name: &[u8], info: &Reply) {
        self.all.insert((db, name.to_vec()), Definition::of(info));
        if let Some(aliases) = map_of(info).get("ALIASES") {
            self.add_aliases(db, name, aliases);
        }
    }

    fn add_aliases(&mut self, db: u64, name: &[u8], aliases: &Reply) {
        for alias in items(aliases) {
            self.aliases.insert((db, word(alias)), name.to_vec());
        }
    }

    /// Asks Redis for what its `FT.INFO` leaves out.
    fn read_undescribed(&mut self, node: &mut Node, name: &[u8]) -> Result<()> {
        let aliases = node.call(&[b"FT.ALIASLIST", name])?;
        self.may_hide_aliases |= matches!(aliases, Reply::Error(_));
        self.add_aliases(0, name, &aliases);
        let definition = self.all.entry((0, name.to_vec())).or_default();
        if !definition.arguments.iter().any(|word| word == b"TEXT") {
            return Ok(());
        }
        let probes: [(&str, &[&[u8]]); 2] = [
            ("synonyms", &[b"FT.SYNDUMP", name]),
            (
                "a PHONETIC field",
                &[b"FT.SEARCH", name, PHONETIC_QUERY, b"LIMIT", b"0", b"0"],
            ),
        ];
        for (what, command) in probes {
            match node.call(command)? {
                Reply::Array(found) if !found.is_empty() => definition.extras.push(what.into()),
                Reply::Error(error) if error.starts_with("NOPERM") => {
                    self.refusal = Some(format!(
                        "the source does not show whether they have {what}: {error}"
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn resolve_aliases(
        &mut self,
        node: &mut Node,
        db: u64,
        candidates: &BTreeSet<Vec<u8>>,
    ) -> Result<()> {
        for names in Vec::from_iter(candidates).chunks(PROBED_TOGETHER) {
            let mut requests = Vec::new();
            for name in names {
                resp::put_command(&mut requests, &[&b"FT.INFO"[..], name]);
            }
            for (&name, info) in names.iter().zip(node.round_trip(&requests, names.len())?) {
                if let Some(index) = map_of(&info).remove("INDEX_NAME").map(word)
                    && index != *name
                {
                    self.aliases.insert((db, name.clone()), index);
                }
            }
        }
        Ok(())
    }

    /// The indexes of a target, by the numbers that their databases have in the source.
    pub(super) fn of_target(
        target: &dyn Target,
        databases: Databases,
        namespace: &str,
    ) -> std::result::Result<Self, Refusal> {
        let mut indexes = Self::default();
        for (db, namespace) in target.databases(databases, namespace)? {
            let target = target.in_namespace(&namespace)?;
            let names = target.call(&[b"FT._LIST"])?;
            for name in items(&names).iter().map(word) {
                match target.call(&[b"FT.INFO", &name]) {
                    Err(refusal) if refusal.failure.message.as_deref().is_some_and(is_gone) => {}
                    info => indexes.add(db, &name, &info?),
                }
            }
        }
        Ok(indexes)
    }

    pub(super) fn alias_names(&self) -> BTreeSet<Vec<u8>> {
        self.aliases
            .keys()
            .map(|(_, alias)| alias.clone())
            .collect()
    }

    /// The indexes that FirnDB can create.
    pub(super) fn supported(&self) -> BTreeSet<Name> {
        let all = self
            .all
            .iter()
            .filter(|(_, definition)| definition.obstacle().is_none());
        all.map(|(name, _)| name.clone()).collect()
    }

    /// Describes each index, or feature of an index, that a copy in FirnDB would lack.
    pub(super) fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if let Some(why) = &self.refusal {
            problems.push(format!("the search indexes cannot be read, because {why}"));
        }
        for ((_, name), definition) in &self.all {
            let name = show_key(name);
            if let Some(why) = definition.obstacle() {
                problems.push(format!("FirnDB cannot create the index {name}: {why}"));
            } else if !definition.extras.is_empty() {
                let extras = definition.extras.join(" and ");
                problems.push(format!("the index {name} has {extras}, which FirnDB lacks"));
            }
        }
        problems
    }

    /// The aliases of an index.
    fn aliases_of(&self, (db, name): &Name) -> Vec<&[u8]> {
        let all = self
            .aliases
            .iter()
            .filter(|((own, _), index)| own == db && *index == name);
        all.map(|((_, alias), _)| &alias[..]).collect()
    }

    /// Builds the batch records that make the index `name` and its aliases in `target` equal to those in `self`. Empty
    /// if they already are.
    pub(super) fn records_for(&self, name: &Name, target: &Self) -> Vec<u8> {
        let mut records = Vec::new();
        let Some(definition) = self.all.get(name) else {
            return records;
        };
        let index = &name.1[..];
        let mut present = Vec::new();
        if target
            .all
            .get(name)
            .is_some_and(|old| old.essentials == definition.essentials)
        {
            present = target.aliases_of(name);
        } else {
            let mut create = vec![b"FT.CREATE", index];
            create.extend(definition.arguments.iter().map(Vec::as_slice));
            batch::put_command(&mut records, &[b"FT.DROPINDEX", index]);
            batch::put_command(&mut records, &create);
        }
        for alias in self.aliases_of(name) {
            if !present.contains(&alias) {
                batch::put_command(&mut records, &[b"FT.ALIASUPDATE", alias, index]);
            }
        }
        records
    }

    /// The aliases of `target` that `self` lacks, or that point to another index in `self`.
    pub(super) fn outdated_aliases<'a>(&self, target: &'a Self) -> Vec<&'a Name> {
        let all = target
            .aliases
            .iter()
            .filter(|(alias, index)| self.aliases.get(alias) != Some(index));
        all.map(|(alias, _)| alias).collect()
    }

    pub(super) fn contains(&self, name: &Name) -> bool {
        self.all.contains_key(name)
    }

    /// Returns an entry for each index of `databases`, followed by an error for each problem. With `has_prefix`, it
    /// only warns and returns nothing, because the indexes would not match the renamed keys.
    pub(crate) fn into_entries(
        mut self,
        databases: Databases,
        has_prefix: bool,
    ) -> Vec<Result<Entry>> {
        self.all.retain(|(db, _), _| databases.contains(*db));
        let mut entries = Vec::new();
        if has_prefix {
            for (_, name) in self.all.keys() {
                warn(format_args!(
                    "the index {} was left out, because the import has --prefix",
                    show_key(name)
                ));
            }
            return entries;
        }
        for name in self.supported() {
            let records = self.records_for(&name, &Self::default());
            entries.push(Ok(Entry {
                db: name.0,
                kind: Kind::Index,
                ..Entry::of(name.1, records, 0)
            }));
        }
        for problem in self.problems() {
            entries.push(Err(
                Failure::refused(problem).advise("--skip-bad continues without it")
            ));
        }
        entries
    }

    /// Each index and alias that differs in `target`, with the difference.
    pub(super) fn differences(&self, target: &Self) -> BTreeSet<(Name, String)> {
        let mut found = BTreeSet::new();
        let show = |definition: &Definition| escape(&definition.essentials.join(&b' '));
        for name in self.all.keys().chain(target.all.keys()) {
            let what = match (self.all.get(name), target.all.get(name)) {
                (None, _) => "index only in FirnDB".into(),
                (_, None) => "index only in Redis".into(),
                (Some(own), Some(other)) if own.essentials != other.essentials => {
                    format!("index: {} in Redis, {} in FirnDB", show(own), show(other))
                }
                (Some(own), _) if own.extras.is_empty() => continue,
                (Some(own), _) => format!("index: {} only in Redis", own.extras.join(" and ")),
            };
            found.insert((name.clone(), what));
        }
        for name in self.aliases.keys().chain(target.aliases.keys()) {
            let what = match (self.aliases.get(name), target.aliases.get(name)) {
                (None, _) => "alias only in FirnDB".into(),
                (_, None) => "alias only in Redis".into(),
                (Some(own), Some(other)) if own == other => continue,
                (Some(own), Some(other)) => format!(
                    "alias: {} in Redis, {} in FirnDB",
                    escape(own),
                    escape(other)
                ),
            };
            found.insert((name.clone(), what));
        }
        found
    }
}
