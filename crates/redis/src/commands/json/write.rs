//! The commands that store, merge and delete values of any type.

use firn_json::{Edits, Kind, LastStep, Need, Splice, Text};
use firn_kv::storage::document::meter::JsonMeter;
use firn_kv::storage::document::{Document, is_document};
use firn_store::budget::Usage;
use firn_store::expiry::Expiry;

use crate::commands::firn::NOT_IN_MULTI;
use crate::commands::json::selection::{NO_KEY, Selection, optional_path};
use crate::context::Context;
use crate::error::{CommandError, CommandResult, SYNTAX, WRONG_TYPE, command_error};
use crate::pubsub::event::notify;
use crate::syntax::args::{Args, int};

const NOT_AT_ROOT: CommandError = command_error("ERR new objects must be created at the root");
const NOT_STATIC: CommandError = command_error(
    "ERR wrong static path: it finds no value, and only a path of names and indexes can add one",
);
const OUT_OF_BOUNDS: CommandError = command_error("ERR index out of bounds");
const NO_PARENT: CommandError =
    command_error("ERR the path has no parent object to add the value to: set the parent first");
/// The types that `FPHA` can name.
const FLOAT_TYPES: [&str; 4] = ["fp16", "bf16", "fp32", "fp64"];

/// The condition for storing a value: none, `NX` or `XX`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum When {
    Always,
    Missing,
    Exists,
}

impl When {
    fn allows(self, exists: bool) -> bool {
        match self {
            Self::Always => true,
            Self::Missing => !exists,
            Self::Exists => exists,
        }
    }
}

/// What happens to a value that exists.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Replace,
    Merge,
}

/// Applies `splices` to the document and emits `event`. Does nothing if `splices` is empty.
pub(super) fn commit(
    context: &mut Context,
    key: &[u8],
    document: Document,
    splices: Vec<Splice>,
    event: &'static str,
) -> CommandResult {
    if !splices.is_empty() {
        document.update(context, key, splices)?;
        context.event(notify::MODULE, event, key);
    }
    Ok(())
}

/// Replaces a whole document without reading the old content. The key keeps its expiry.
fn set_root(
    context: &mut Context,
    key: &[u8],
    value: &Text,
    when: When,
) -> Result<bool, CommandError> {
    let found = context.fetch_metadata(key)?;
    if found
        .as_ref()
        .is_some_and(|it| !is_document(&it.value, it.is_typed))
    {
        return Err(WRONG_TYPE);
    }
    if !when.allows(found.is_some()) {
        return Ok(false);
    }
    if let Some(found) = &found {
        Document::clear_replaced(context, key, found)?;
    }
    Document::create(
        context,
        key,
        value.as_bytes(),
        found.and_then(|it| it.expiry),
    )?;
    Ok(true)
}

/// The edit that adds `value` where a path finds nothing. `None` if there is no object to add it to.
fn addition(
    context: &mut Context,
    selection: &mut Selection<'_>,
    document: &Document,
    value: &Text,
) -> Result<Option<Edits>, CommandError> {
    if !selection.path.is_static() {
        return Err(NOT_STATIC);
    }
    if selection.path.last_step() == LastStep::Index {
        return Err(OUT_OF_BOUNDS);
    }
    selection.run(context, |path, meter| {
        let parent = path.select_parents(document.root(), meter)?.pop();
        let (Some(parent), LastStep::Name(name)) = (parent, path.last_step()) else {
            return Ok(None);
        };
        if parent.kind() != Kind::Object {
            return Ok(None);
        }
        let mut edits = Edits::default();
        edits.add_member(parent, name, value, meter)?;
        Ok(Some(edits))
    })
}

/// Stores `input` at a path. Returns whether it did.
fn store(
    context: &mut Context,
    key: &[u8],
    selection: &mut Selection<'_>,
    input: &[u8],
    action: Action,
    when: When,
) -> Result<bool, CommandError> {
    context.require_transaction()?;
    let value = selection.parse(context, input)?;
    if selection.path.is_root() && action == Action::Replace {
        return set_root(context, key, &value, when);
    }
    let need = match action {
        Action::Replace => Need::Count,
        Action::Merge => Need::Merge(value.root()),
    };
    let Some(document) = selection.fetch(context, key, need)? else {
        if !selection.path.is_root() {
            return Err(NOT_AT_ROOT);
        }
        return set_root(context, key, &value, when);
    };
    let targets = selection.select_to_change(context, key, document.root())?;
    if !when.allows(!targets.is_empty()) {
        return Ok(false);
    }
    let edits = if targets.is_empty() {
        addition(context, selection, &document, &value)?
    } else {
        selection.run(context, |_, meter| {
            let mut edits = Edits::default();
            for target in firn_json::outermost(targets, meter)? {
                match action {
                    Action::Replace => edits.replace(target, &value, meter)?,
                    Action::Merge => edits.merge(target, &value, meter)?,
                }
            }
            Ok(Some(edits))
        })?
    };
    let Some(edits) = edits else {
        return Ok(false);
    };
    document.update(context, key, edits.finish())?;
    Ok(true)
}

pub(crate) fn set(context: &mut Context, args: Args<'_>) -> CommandResult {
    let mut when = When::Always;
    let mut options = args.from(4).iter().map(<[u8]>::to_ascii_lowercase);
    while let Some(option) = options.next() {
        match &option[..] {
            b"nx" if when != When::Exists => when = When::Missing,
            b"xx" if when != When::Missing => when = When::Exists,
            // Redis rounds arrays of numbers to this type to save memory. Here they keep their digits.
            b"fpha" => {
                let name = options.next().ok_or(SYNTAX)?;
                if !FLOAT_TYPES.iter().any(|known| known.as_bytes() == name) {
                    return Err(SYNTAX);
                }
            }
            _ => return Err(SYNTAX),
        }
    }
    let key = args.get(1);
    let mut selection = Selection::new(context, args.get(2))?;
    if store(
        context,
        key,
        &mut selection,
        args.get(3),
        Action::Replace,
        when,
    )? {
        context.event(notify::MODULE, "json.set", key);
        context.out.ok();
    } else {
        context.out.null();
    }
    Ok(())
}

pub(crate) fn mset(context: &mut Context, args: Args<'_>) -> CommandResult {
    const WORDS_PER_VALUE: usize = 3;
    if args.len() % WORDS_PER_VALUE != 1 {
        return Err(command_error(
            "ERR wrong number of arguments for 'json.mset' command",
        ));
    }
    let mut meter = JsonMeter::default();
    for at in (1..args.len()).step_by(WORDS_PER_VALUE) {
        let key = args.get(at);
        let mut selection = Selection::with_meter(context, args.get(at + 1), meter)?;
        if !store(
            context,
            key,
            &mut selection,
            args.get(at + 2),
            Action::Replace,
            When::Always,
        )? {
            return Err(NO_PARENT);
        }
        context.event(notify::MODULE, "json.mset", key);
        context.meter.release(Usage::Intermediate);
        meter = selection.meter;
    }
    context.out.ok();
    Ok(())
}

pub(crate) fn merge(context: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(1);
    let mut selection = Selection::new(context, args.get(2))?;
    if store(
        context,
        key,
        &mut selection,
        args.get(3),
        Action::Merge,
        When::Always,
    )? {
        context.event(notify::MODULE, "json.merge", key);
        context.out.ok();
    } else {
        context.out.null();
    }
    Ok(())
}

pub(crate) fn del(context: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(1);
    let keeps_empty = args.get(3).eq_ignore_ascii_case(b"keepempty");
    let source = optional_path(args, 2, 3 + usize::from(keeps_empty))?;
    let mut selection = Selection::new(context, source)?;
    let count = if selection.path.is_root() {
        delete_root(context, key)?
    } else {
        delete_values(context, key, &mut selection, keeps_empty)?
    };
    if count > 0 {
        context.event(notify::MODULE, "json.del", key);
    }
    context.out.count(count);
    Ok(())
}

fn delete_root(context: &mut Context, key: &[u8]) -> Result<usize, CommandError> {
    match context.fetch_metadata(key)? {
        Some(found) if is_document(&found.value, found.is_typed) => {
            context.delete_found(key, &found).map(|()| 1)
        }
        Some(_) => Err(WRONG_TYPE),
        None => Ok(0),
    }
}

/// Deletes the values that the path matches, and returns their number. As in Redis, deleting the last member or element
/// of the document also deletes the key.
fn delete_values(
    context: &mut Context,
    key: &[u8],
    selection: &mut Selection<'_>,
    keeps_empty: bool,
) -> Result<usize, CommandError> {
    let Some(document) = selection.fetch(context, key, Need::Count)? else {
        return Ok(0);
    };
    let values = selection.select_to_change(context, key, document.root())?;
    let mut edits = Edits::default();
    let count = selection.run(context, |_, meter| {
        let values = firn_json::outermost(values, meter)?;
        edits.remove(&values, meter).map(|()| values.len())
    })?;
    let splices = edits.finish();
    if count == 0 {
        return Ok(0);
    }
    if !keeps_empty && document.is_empty_after(&splices) {
        document.delete(context, key)?;
    } else {
        document.update(context, key, splices)?;
    }
    Ok(count)
}

pub(crate) fn clear(context: &mut Context, args: Args<'_>) -> CommandResult {
    let key = args.get(1);
    let mut selection = Selection::new(context, optional_path(args, 2, 3)?)?;
    let document = selection.fetch(context, key, Need::Count)?.ok_or(NO_KEY)?;
    let values = selection.select_to_change(context, key, document.root())?;
    let mut edits = Edits::default();
    let count = selection.run(context, |_, meter| {
        let mut count = 0;
        for value in firn_json::outermost(values, meter)? {
            count += usize::from(edits.clear(value, meter)?);
        }
        Ok(count)
    })?;
    commit(context, key, document, edits.finish(), "json.clear")?;
    context.out.count(count);
    Ok(())
}

/// `FIRN.SETJSON`.
pub(crate) fn replace_key(context: &mut Context, args: Args<'_>) -> CommandResult {
    if context.is_nested() {
        return Err(NOT_IN_MULTI);
    }
    let mut when = When::Always;
    let mut wanted_version = None;
    let mut expiry = None;
    let mut options = args.from(3).iter();
    while let Some(option) = options.next() {
        let mut number = || {
            let number = int(options.next().ok_or(SYNTAX)?)?;
            u64::try_from(number).map_err(|_| SYNTAX)
        };
        match &option.to_ascii_lowercase()[..] {
            b"nx" if when == When::Always => when = When::Missing,
            b"xx" if when == When::Always => when = When::Exists,
            b"ifversion" if when == When::Always => {
                when = When::Exists;
                wanted_version = Some(number()?);
            }
            b"px" if expiry.is_none() => expiry = Some(Expiry::after(number()?, context.time_ms())),
            b"pxat" if expiry.is_none() => {
                expiry = Some(Expiry::at(context.lead().to_store(number()?)))
            }
            _ => return Err(SYNTAX),
        }
    }
    let key = args.get(1);
    context.require_transaction()?;
    let value = JsonMeter::default().run(context, |meter| Text::parse(args.get(2), meter))?;
    if when != When::Always {
        context.require_version(key)?;
    }
    let found = context.fetch_metadata(key)?;
    let version = found.as_ref().map(|found| found.version);
    if !when.allows(found.is_some()) || wanted_version.is_some() && wanted_version != version {
        context.out.array(1);
        context.out.number(version.unwrap_or(0));
        return Ok(());
    }
    if let Some(found) = &found {
        Document::clear_replaced(context, key, found)?;
    }
    Document::create(context, key, value.as_bytes(), expiry)?;
    context.event(notify::MODULE, "json.set", key);
    context.reply_with_version();
    Ok(())
}
