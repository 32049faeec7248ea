//! The commands of Redis Search. [`crate::search`] keeps the indexes.

use std::sync::Arc;

use firn_engine::formats;
use firn_replica::index_marks::DEFINITIONS;
use firn_search::{Document, Schema};
use firn_store::access::Right;
use firn_store::range::bounds_of_span;
use firn_store::store::overdue::FirstDeadline;

use crate::commands::json::meter::JsonMeter;
use crate::commands::keys::scan_range;
use crate::context::Context;
use crate::error::{CommandError, CommandResult, Fenced, command_error, command_error_with};
use crate::pubsub::event::notify;
use crate::search::corpus::error_of;
use crate::search::definitions::require_some_key;
use crate::search::index::{Index, slices};
use crate::search::{Source, Task};
use crate::syntax::args::Args;

const MAX_NAME_BYTES: usize = 1_024;
/// `DD` deletes the documents in one transaction.
const MAX_DELETED_DOCUMENTS: usize = 20_000;
/// Clients recognize these two texts.
const EXISTS: &str = "Index already exists";
const UNKNOWN: &str = "Unknown Index name";

/// Whether a command has failed only because the index already exists, or is already gone.
pub(crate) fn is_redundant(error: &CommandError) -> bool {
    matches!(error, CommandError::Error(text) if text == EXISTS || text == UNKNOWN)
}

pub(crate) fn create(context: &mut Context, args: Args<'_>) -> CommandResult {
    context.need_transaction()?;
    let name = args.get(1);
    if name.len() > MAX_NAME_BYTES {
        return Err(command_error_with(format!(
            "ERR the name of an index has at most {MAX_NAME_BYTES} bytes"
        )));
    }
    let arguments: Vec<_> = args.from(2).iter().map(<[u8]>::to_vec).collect();
    let index = Index {
        id: context.store().random(),
        namespace: context.ns.name().to_owned(),
        name: name.to_vec(),
        schema: Arc::new(Schema::parse(&slices(&arguments)).map_err(error_of)?),
        arguments,
    };
    index.require(&context.ns, Right::Write)?;
    context.require_format_version(formats::DOCUMENTS)?;
    context.need_blocking_pool()?;
    context.store().create_system_namespace(DEFINITIONS)?;
    let definitions = context.definitions()?;
    if definitions.find(&index.namespace, name).is_some() {
        return Err(command_error(EXISTS));
    }
    let mut all = definitions.all.clone();
    all.push(index);
    context.store_definitions(all)?;
    context.out.ok();
    Ok(())
}

fn delete_documents(context: &mut Context, index: &Index) -> CommandResult {
    let schema = &index.schema;
    let mut keys = Vec::new();
    for span in index.spans() {
        scan_range(
            context,
            &context.ns,
            bounds_of_span(&span),
            false,
            true,
            &mut |entry| {
                if entry.is_typed && schema.covers(entry.key) {
                    keys.push(entry.key.to_vec());
                }
                Ok(keys.len() <= MAX_DELETED_DOCUMENTS)
            },
        )?;
    }
    if keys.len() > MAX_DELETED_DOCUMENTS {
        return Err(command_error_with(format!(
            "ERR DD deletes at most {MAX_DELETED_DOCUMENTS} keys, and nothing was changed: drop the index without DD, \
             and delete its prefixes with `firn del --prefix`"
        )));
    }
    if let Some(reads) = context.shard_reads_of(&context.ns) {
        reads.prefetch(&context.ns, &keys)?;
    }
    let fields = schema.fields();
    for key in keys {
        let Some((content, _)) =
            context.read_content(schema, &key, Some(&fields), context.time_ms())?
        else {
            continue;
        };
        let document =
            JsonMeter::new().run(context, |meter| Document::new(schema, &content, meter))?;
        if document.is_valid()
            && let Some(found) = context.fetch_metadata(&key)?
        {
            context.delete_found(&key, &found)?;
            context.event(notify::GENERIC, "del", &key);
        }
    }
    Ok(())
}

pub(crate) fn drop_index(context: &mut Context, args: Args<'_>) -> CommandResult {
    context.need_transaction()?;
    let deletes_documents = args.get(2).eq_ignore_ascii_case(b"dd");
    if args.len() > 2 + usize::from(deletes_documents) {
        return Err(command_error(
            "ERR Unknown argument: only DD may follow the name",
        ));
    }
    require_some_key(&context.ns, Right::Write)?;
    let definitions = context.definitions()?;
    let index = definitions
        .find(context.ns.name(), args.get(1))
        .ok_or(command_error(UNKNOWN))?;
    index.require(&context.ns, Right::Write)?;
    if deletes_documents {
        delete_documents(context, index)?;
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
    context.need_blocking_pool()?;
    *context.txn.needs_fresh_state.get_mut() = true;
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
        is_current: &|_| true,
        unfinished: None,
        on_deadline: &|_, at_ms| first_deadline.record(Some(at_ms)),
    };
    let done = task.run(source, context);
    context.first_deadline.record(first_deadline.get());
    done
}
