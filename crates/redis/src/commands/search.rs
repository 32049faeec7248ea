//! The commands of Redis Search. [`crate::search`] keeps the indexes.

use std::sync::Arc;

use firn_common::SpanMap;
use firn_engine::formats;
use firn_replica::index_marks::DEFINITIONS;
use firn_search::Schema;
use firn_store::access::Right;
use firn_store::store::overdue::FirstDeadline;

use crate::commands::indexed_documents::{STEP, delete_all, delete_some};
use crate::context::Context;
use crate::error::{CommandError, CommandResult, Fenced, command_error, command_error_with};
use crate::search::definitions::require_some_key;
use crate::search::index::{Definitions, Index};
use crate::search::rows::error_of;
use crate::search::{Source, Task};
use crate::syntax::args::Args;

const MAX_NAME_BYTES: usize = 1_024;
/// Clients recognize these texts.
const EXISTS: &str = "Index already exists";
const UNKNOWN_TO_DROP: &str = "Unknown Index name";
const UNKNOWN: &str = "Unknown index name";
const UNKNOWN_FOR_ALIAS: &str = "Unknown index name (or name is an alias itself)";
const ALIAS_EXISTS: &str = "Alias already exists";
const UNKNOWN_ALIAS: &str = "Alias does not exist";
const FIELD_EXISTS: &str = "Duplicate field in schema";

/// Whether a command has failed only because an index, alias or field already exists, or is already gone.
pub(crate) fn is_redundant(error: &CommandError) -> bool {
    let starts = [
        EXISTS,
        UNKNOWN_TO_DROP,
        UNKNOWN,
        ALIAS_EXISTS,
        UNKNOWN_ALIAS,
        FIELD_EXISTS,
    ];
    matches!(error, CommandError::Error(text) if starts.iter().any(|start| text.starts_with(start)))
}

fn checked_name(name: &[u8]) -> Result<Vec<u8>, CommandError> {
    if name.len() > MAX_NAME_BYTES {
        return Err(command_error_with(format!(
            "ERR the name of an index has at most {MAX_NAME_BYTES} bytes"
        )));
    }
    Ok(name.to_vec())
}

pub(crate) fn create(context: &mut Context, args: Args<'_>) -> CommandResult {
    context.require_transaction()?;
    let name = checked_name(args.get(1))?;
    let arguments = args.from(2).iter().map(<[u8]>::to_vec).collect();
    let index = Index::new(
        context.store().random(),
        context.ns.name().to_owned(),
        name,
        arguments,
    )
    .map_err(error_of)?;
    index.require(&context.ns, Right::Write)?;
    context.require_format_version(formats::GENERATIONS)?;
    context.require_blocking_pool()?;
    context.store().create_system_namespace(DEFINITIONS)?;
    let definitions = context.definitions()?;
    if definitions.find(&index.namespace, &index.name).is_some() {
        return Err(command_error(EXISTS));
    }
    // The new index's name takes precedence over an equal alias, so the caller needs `write` on the aliased index too.
    if let Some(aliased) = definitions.by_alias(&index.namespace, &index.name) {
        aliased.require(&context.ns, Right::Write)?;
    }
    let mut all = definitions.all.clone();
    all.push(index);
    context.store_definitions(all)?;
    context.out.ok();
    Ok(())
}

fn definitions_to_change(context: &mut Context) -> Result<Arc<Definitions>, CommandError> {
    context.require_transaction()?;
    require_some_key(&context.ns, Right::Write)?;
    context.definitions()
}

/// Returns a copy of the index `found` for changing it. Fails with `unknown` if there is none, or if the caller lacks
/// `write` on its keys.
fn writable(
    context: &Context,
    found: Option<&Index>,
    unknown: &'static str,
) -> Result<Index, CommandError> {
    let index = found.ok_or(command_error(unknown))?;
    index.require(&context.ns, Right::Write)?;
    Ok(index.clone())
}

/// Stores each index in `changed` in place of the definition with the same ID, and replies `OK`.
fn amend(context: &mut Context, definitions: &Definitions, changed: &[Index]) -> CommandResult {
    context.require_format_version(formats::GENERATIONS)?;
    let all = definitions
        .all
        .iter()
        .map(|old| changed.iter().find(|new| new.id == old.id).unwrap_or(old));
    context.store_definitions(all.cloned().collect())?;
    context.out.ok();
    Ok(())
}

pub(crate) fn alter(context: &mut Context, args: Args<'_>) -> CommandResult {
    let definitions = definitions_to_change(context)?;
    let is = |at: usize, word: &str| args.get(at).eq_ignore_ascii_case(word.as_bytes());
    // `SKIPINITIALSCAN` is accepted and ignored: an index always covers the existing documents too.
    let at = 2 + usize::from(is(2, "skipinitialscan"));
    if !is(at, "schema") || !is(at + 1, "add") {
        return Err(command_error(
            "ERR ALTER must be followed by SCHEMA ADD and the new fields",
        ));
    }
    let old = writable(
        context,
        definitions.resolve(context.ns.name(), args.get(1)),
        UNKNOWN,
    )?;
    let fields = args.from(at + 2);
    let added = Schema::parse(&Vec::from_iter(
        [&b"SCHEMA"[..]].into_iter().chain(fields.iter()),
    ))
    .map_err(error_of)?;
    let arguments = old
        .arguments
        .into_iter()
        .chain(fields.iter().map(<[u8]>::to_vec))
        .collect();
    let mut new = match Index::new(old.id, old.namespace, old.name, arguments) {
        Err(firn_search::Error::Invalid(text)) if text.starts_with(FIELD_EXISTS) => {
            return Err(command_error_with(text));
        }
        parsed => parsed.map_err(error_of)?,
    };
    let first_new = new.schema.attributes.get(old.schema.attributes.len());
    if first_new.map(|it| &it.identifier) != added.attributes.first().map(|it| &it.identifier) {
        return Err(command_error(
            "ERR a new field cannot have the name of an option",
        ));
    }
    new.amendments = old.amendments;
    new.amendments.is_altered = true;
    amend(context, &definitions, &[new])
}

pub(crate) fn rebuild(context: &mut Context, args: Args<'_>) -> CommandResult {
    let definitions = definitions_to_change(context)?;
    let mut index = writable(
        context,
        definitions.resolve(context.ns.name(), args.get(1)),
        UNKNOWN,
    )?;
    index.amendments.rebuilds += 1;
    amend(context, &definitions, &[index])
}

/// Returns a copy of the index that has `alias`, with that alias removed.
fn without_alias(
    context: &Context,
    definitions: &Definitions,
    alias: &[u8],
) -> Result<Index, CommandError> {
    let mut index = writable(
        context,
        definitions.by_alias(context.ns.name(), alias),
        UNKNOWN_ALIAS,
    )?;
    index.amendments.aliases.retain(|own| own != alias);
    Ok(index)
}

pub(crate) fn add_alias(context: &mut Context, args: Args<'_>) -> CommandResult {
    if definitions_to_change(context)?
        .by_alias(context.ns.name(), args.get(1))
        .is_some()
    {
        return Err(command_error(ALIAS_EXISTS));
    }
    update_alias(context, args)
}

pub(crate) fn update_alias(context: &mut Context, args: Args<'_>) -> CommandResult {
    let definitions = definitions_to_change(context)?;
    let alias = checked_name(args.get(1))?;
    let mut index = writable(
        context,
        definitions.find(context.ns.name(), args.get(2)),
        UNKNOWN_FOR_ALIAS,
    )?;
    let mut changed = Vec::new();
    if !index.has_alias(&alias) {
        if definitions.by_alias(context.ns.name(), &alias).is_some() {
            changed.push(without_alias(context, &definitions, &alias)?);
        }
        index.amendments.aliases.push(alias);
        changed.push(index);
    }
    amend(context, &definitions, &changed)
}

pub(crate) fn delete_alias(context: &mut Context, args: Args<'_>) -> CommandResult {
    let definitions = definitions_to_change(context)?;
    let index = without_alias(context, &definitions, args.get(1))?;
    amend(context, &definitions, &[index])
}

/// `FT.DROPINDEX`, and `FT.DROP`, which deletes the documents by default.
pub(crate) fn drop_index(context: &mut Context, args: Args<'_>) -> CommandResult {
    let definitions = definitions_to_change(context)?;
    let deletes_documents = match &args.get(2).to_ascii_lowercase()[..] {
        // Some clients send an empty argument in place of none.
        b"" if args.len() <= 3 => args.get(0).eq_ignore_ascii_case(b"ft.drop"),
        STEP if args.len() == 4 => false,
        b"dd" if args.len() == 3 => true,
        b"keepdocs" | b"_forcekeepdocs" if args.len() == 3 => false,
        _ => {
            return Err(command_error(
                "ERR Unknown argument: only DD or KEEPDOCS may follow the name",
            ));
        }
    };
    let index = writable(
        context,
        definitions.resolve(context.ns.name(), args.get(1)),
        UNKNOWN_TO_DROP,
    )?;
    if deletes_documents {
        delete_all(context, &index)?;
    } else if args.len() == 4
        && let Some(cursor) = delete_some(context, &index, args.get(3))?
    {
        context.out.bulk(&cursor);
        return Ok(());
    }
    let others = definitions.all.iter().filter(|other| other.id != index.id);
    context.store_definitions(others.cloned().collect())?;
    context.out.ok();
    Ok(())
}

pub(crate) fn list(context: &mut Context, _: Args<'_>) -> CommandResult {
    let definitions = context.definitions()?;
    let ns = &context.ns;
    let is_shown =
        |index: &&Index| index.namespace == ns.name() && index.require(ns, Right::Read).is_ok();
    let mut names: Vec<_> = definitions
        .all
        .iter()
        .filter(is_shown)
        .map(|index| &index.name)
        .collect();
    names.sort_unstable();
    context.out.set(names.len());
    names.into_iter().for_each(|name| context.out.bulk(name));
    Ok(())
}

/// `FT.SEARCH` and `FT.INFO`, unless the store is sharded.
pub(crate) fn search(context: &mut Context, args: Args<'_>) -> CommandResult {
    if context.is_nested() {
        return Err(command_error(
            "ERR not allowed inside a transaction or script, whose writes a search would miss: send the command on \
             its own, or in a pipeline without MULTI",
        ));
    }
    context.require_blocking_pool()?;
    context.txn.attempt.require_fresh_state();
    let task = Task::new(context, args)?;
    let store = Arc::clone(context.store());
    let (db, namespace) = store.backend.resolve_namespace(&context.ns.namespace)?;
    let snapshot = db.snapshot();
    if store.is_sharded() {
        return Err(Fenced::outdated(namespace.name()));
    }
    let first_deadline = FirstDeadline::default();
    let source = Source {
        db: &db,
        snapshot: &snapshot,
        namespace: &namespace,
        excluded: SpanMap::default(),
        unfinished: None,
        on_deadline: &|_, at_ms| first_deadline.record(Some(at_ms)),
    };
    let done = task.run(source, context);
    context.first_deadline.record(first_deadline.get());
    done
}
