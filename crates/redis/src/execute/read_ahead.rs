//! Finds the keys and subkeys that commands will read, from their arguments, so that their disk reads can overlap.
//!
//! This runs on the blocking pool, after a command has found data that is not in memory. It is a guess: a wrong one
//! costs a read, and never changes a result. What arguments do not name, such as a range, is read when it is needed.

use std::iter;

use firn_engine::SeqNo;
use firn_kv::storage::Collection;
use firn_kv::storage::hash::row_of;
use firn_store::access::Right;
use firn_store::backend::ScopedNamespace;
use firn_store::backend::cold::{Depth, ReadPlan, Stage};

use crate::context::{Context, KeyEntry};
use crate::error::{CommandError, CommandResult, Wait};
use crate::spec::facts::Elements;
use crate::spec::{Command, DataHandler, ExecMode};
use crate::state::Redis;
use crate::syntax::args::Args;

/// How many commands of a pipeline are read ahead at once.
pub const MAX_COMMANDS: usize = 256;
/// The groups of the commands that work on collections.
const COLLECTION_GROUPS: [&str; 6] = ["hash", "list", "set", "sorted-set", "geo", "stream"];

/// How much of its keys a command reads. `None` if it reads nothing.
fn depth_of<R>(command: &Command<R>, args: Args<'_>) -> Option<Depth> {
    if command.exec_mode == ExecMode::Blind {
        let is_conditional = |option: &[u8]| {
            let options: [&[u8]; 4] = [b"nx", b"xx", b"get", b"keepttl"];
            options.iter().any(|name| option.eq_ignore_ascii_case(name))
        };
        // Only `SET` has options that make it read. It is recognized by its single key and its variable arity.
        let has_options = command.keys == (1, 1, 1) && command.arity < 0;
        if !has_options || !args.from(3).iter().any(is_conditional) {
            return None;
        }
    }
    Some(command.facts.depth)
}

/// The fields or members that a command looks up in its first key.
fn element_names<'a, R>(
    command: &Command<R>,
    args: Args<'a>,
) -> impl Iterator<Item = &'a [u8]> + use<'a, R> {
    let after_fields = || {
        let mut options = args.iter().skip(2);
        let keyword = options.position(|arg| arg.eq_ignore_ascii_case(b"fields"));
        keyword.map_or(args.len(), |at| at + 4)
    };
    let (first, step) = match command.facts.elements {
        Elements::None => (args.len(), 1),
        Elements::AfterKey(step) => (2, step),
        Elements::AfterFields(step) => (after_fields(), step),
        // Options come first, so the tuples are counted from the end.
        Elements::LastInTuples(len) => (1 + len + args.len().saturating_sub(2) % len, len),
    };
    let positions = (first..args.len()).step_by(step);
    positions.map(move |at| args.get(at))
}

/// Whether a command makes several point reads, and can be aborted and run again without side effects: it neither
/// streams its reply nor writes chunks.
fn has_many_point_reads<R>(command: &Command<R>, args: Args<'_>) -> bool {
    if command.facts.reads_each_key {
        args.len() > 2
    } else {
        element_names(command, args).nth(1).is_some()
    }
}

/// Adds the reads of commands that begin in the namespace `ns` to `plan`. Blocks.
pub(crate) fn plan<'a, R: 'a>(
    redis: &Redis,
    ns: &ScopedNamespace,
    commands: impl Iterator<Item = (&'a Command<R>, Args<'a>)>,
    stage: Stage,
    plan: &mut ReadPlan,
) {
    let is_allowed = |key: &&[u8]| {
        let has_right = |right| ns.need(right, key).is_ok();
        redis.store.check_size(key, 0).is_ok()
            && (has_right(Right::Read) || has_right(Right::Write))
    };
    for (command, args) in commands.take_while(|(command, _)| command.name != "select") {
        let Some(depth) = depth_of(command, args) else {
            continue;
        };
        let keys = command.key_positions(args).map(|at| args.get(at));
        let mut keys = keys.filter(is_allowed);
        match stage {
            Stage::Keys => keys.for_each(|key| plan.add(&ns.namespace, depth, key.to_vec())),
            Stage::Subkeys => {
                if let Some(key) = keys.next()
                    && COLLECTION_GROUPS.contains(&command.group)
                {
                    plan_subkeys(redis, ns, key, element_names(command, args), plan);
                }
            }
        }
    }
}

/// Adds the subkeys of the elements `names`, if `key` holds an external collection, or all pages of a paged one.
fn plan_subkeys<'a>(
    redis: &Redis,
    ns: &ScopedNamespace,
    key: &[u8],
    names: impl Iterator<Item = &'a [u8]>,
    plan: &mut ReadPlan,
) -> Option<()> {
    let subkeys = redis.store.subkeys_of(ns).ok()??;
    let metadata = redis
        .store
        .read_part(ns, key, SeqNo::MAX, &|_| 0..0)
        .ok()??;
    let collection = Collection::of(key, &KeyEntry::from(metadata.entry)).ok()?;
    let external = collection.external()?;
    let mut wanted = collection.unread_page_subkeys();
    if wanted.is_empty() {
        wanted.extend(names.map(|name| external.key(&row_of(name).0)));
    }
    for subkey in wanted {
        plan.add(&subkeys.namespace, Depth::Value, subkey.to_vec());
    }
    Some(())
}

impl Context {
    /// Runs a command on a thread that may block.
    pub(crate) fn run_on_pool<R>(
        &mut self,
        run: DataHandler,
        command: &Command<R>,
        args: Args<'_>,
    ) -> CommandResult {
        if self.txn.has_write_set() {
            return self.run_overlapped(run, command, args);
        }
        // Fix the command's time now, so that keys that expire during a long scan do not count as overdue.
        self.time_ms();
        let done = self.run_overlapped(run, command, args);
        let needs_job = matches!(done, Err(CommandError::NeedsTransaction));
        if needs_job && self.has_met_overdue_key() && self.try_to_expire_keys() {
            return self.run_overlapped(run, command, args);
        }
        done
    }

    /// Runs a command. If it has many point reads and one of them needs the disk, prefetches them all concurrently, and
    /// runs the command again.
    fn run_overlapped<R>(
        &mut self,
        run: DataHandler,
        command: &Command<R>,
        args: Args<'_>,
    ) -> CommandResult {
        if self.txn.shard_reads().is_none() && has_many_point_reads(command, args) {
            match self.run_once(run, command, args, false) {
                Err(CommandError::Wait(Wait::Disk)) => self.read_ahead(iter::once((command, args))),
                done => return done,
            }
        }
        self.run_once(run, command, args, true)
    }

    /// Prefetches what `commands` will read, if they run next in this context. Blocks.
    pub fn read_ahead<'a, R: 'a>(
        &self,
        commands: impl Iterator<Item = (&'a Command<R>, Args<'a>)> + Clone,
    ) {
        let redis = self.redis();
        let store = &redis.store.backend;
        store.read_ahead(|stage, reads| plan(redis, &self.ns, commands.clone(), stage, reads));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::syntax::args::ArgBuffer;
    use crate::table::COMMANDS;

    #[test]
    fn the_elements_of_a_command_are_found_behind_its_options() {
        for line in [
            "HMGET k a b",
            "HSET k a 1 b 2",
            "HSETEX k EX 5 FIELDS 2 a 1 b 2",
            "HEXPIRE k 5 NX FIELDS 2 a b",
            "ZADD k 1 a 2 b",
            "ZADD k NX 1 a 2 b",
            "GEOADD k 1 1 a 2 2 b",
            "GEOADD k NX CH 1 1 a 2 2 b",
        ] {
            let words: ArgBuffer = line.split(' ').collect();
            let command = &COMMANDS.rows[usize::from(COMMANDS.row_of(words.args()).unwrap())];
            let names: Vec<_> = element_names(command, words.args()).collect();
            assert_eq!(names, [b"a", b"b"], "{line}");
        }
    }
}
