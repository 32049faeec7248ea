//! `XDEL`, `XDELEX` and `XACKDEL`: deleting entries by ID.

use firn_kv::storage::stream::Stream;
use firn_kv::storage::stream::group::ConsumerGroup;
use firn_kv::storage::stream::id::Id;
use firn_store::cost;

use crate::context::Context;
use crate::error::{CommandError, CommandResult, SYNTAX, command_error};
use crate::pubsub::event::notify;
use crate::syntax::args::{Args, integer};

/// The replies of `XDELEX` and `XACKDEL` for one ID.
const NOT_FOUND: i64 = -1;
const DELETED: i64 = 1;
const STILL_REFERENCED: i64 = 2;

/// How a deletion treats an entry that consumer groups still refer to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum References {
    /// `KEEPREF`: the entry is deleted, and stays pending.
    #[default]
    Keep,
    /// `DELREF`: the entry is also removed from the pending entries of every group.
    Delete,
    /// `ACKED`: the entry is kept until every group has read and acknowledged it.
    Acked,
}

impl References {
    pub(super) fn of(option: &[u8]) -> Option<Self> {
        match option.to_ascii_lowercase().as_slice() {
            b"keepref" => Some(Self::Keep),
            b"delref" => Some(Self::Delete),
            b"acked" => Some(Self::Acked),
            _ => None,
        }
    }

    /// The groups that [`References::release`] needs.
    pub(super) fn groups(
        self,
        s: &mut Context,
        stream: &Stream,
    ) -> Result<Vec<ConsumerGroup>, CommandError> {
        match self {
            Self::Keep => Ok(Vec::new()),
            Self::Delete | Self::Acked => stream.groups(s),
        }
    }

    /// Prepares the groups for the deletion of an entry. Returns `false` if it must be kept.
    pub(super) fn release(
        self,
        s: &mut Context,
        stream: &mut Stream,
        groups: &mut [ConsumerGroup],
        id: Id,
    ) -> Result<bool, CommandError> {
        s.spend(groups.len() * cost::ELEMENT)?;
        for group in groups {
            match self {
                Self::Delete => drop(stream.acknowledge(s, group, id)?),
                Self::Acked if group.last < id || stream.pending(s, group, id)?.is_some() => {
                    return Ok(false);
                }
                Self::Keep | Self::Acked => {}
            }
        }
        Ok(true)
    }
}

pub(crate) fn xdel(s: &mut Context, args: Args<'_>) -> CommandResult {
    let mut deleted = 0;
    if let Some(mut stream) = Stream::fetch(s, args.get(1))? {
        for id in Id::parse_all(args.from(2).iter())? {
            deleted += i64::from(stream.delete(s, id)?);
        }
        if deleted > 0 {
            stream.store(s)?;
            s.event(notify::STREAM, "xdel", args.get(1));
        }
    }
    s.out.int(deleted);
    Ok(())
}

/// Parses `[KEEPREF | DELREF | ACKED] IDS count id...`, in any order.
fn options(mut args: Args<'_>) -> Result<(References, Args<'_>), CommandError> {
    let mut references = None;
    let mut ids = None;
    while !args.is_empty() {
        if let Some(option) = References::of(args.get(0)).filter(|_| references.is_none()) {
            references = Some(option);
            args = args.from(1);
            continue;
        }
        if !args.get(0).eq_ignore_ascii_case(b"ids") || args.len() < 2 {
            return Err(SYNTAX);
        }
        let count = integer(args.get(1)).and_then(|count| usize::try_from(count).ok());
        let count = count.filter(|count| *count > 0);
        let count = count.ok_or(command_error(
            "ERR Number of IDs must be a positive integer",
        ))?;
        if count > args.len() - 2 {
            return Err(command_error(
                "ERR The `numids` parameter must match the number of arguments",
            ));
        }
        ids = Some(args.from(2).to(count));
        args = args.from(2 + count);
    }
    Ok((references.unwrap_or_default(), ids.ok_or(SYNTAX)?))
}

/// Runs `XDELEX`, or `XACKDEL` for the group `name`.
fn delete(s: &mut Context, key: &[u8], name: Option<&[u8]>, args: Args<'_>) -> CommandResult {
    let stream = Stream::fetch(s, key)?;
    let (references, ids) = options(args)?;
    s.out.array(ids.len());
    let mut groups = match (&stream, name) {
        (Some(stream), Some(name)) if references == References::Keep => {
            Vec::from_iter(stream.group(s, name)?)
        }
        (Some(stream), _) => references.groups(s, stream)?,
        (None, _) => Vec::new(),
    };
    let group_index = name.and_then(|name| groups.iter().position(|group| group.name == name));
    let Some(mut stream) = stream.filter(|_| name.is_none() || group_index.is_some()) else {
        ids.iter().for_each(|_| s.out.int(NOT_FOUND));
        return Ok(());
    };
    let len = stream.len;
    for id in Id::parse_all(ids.iter())? {
        let outcome = match group_index {
            Some(group_index) if !stream.acknowledge(s, &mut groups[group_index], id)? => NOT_FOUND,
            _ if !references.release(s, &mut stream, &mut groups, id)? => STILL_REFERENCED,
            _ if stream.delete(s, id)? || group_index.is_some() => DELETED,
            _ => NOT_FOUND,
        };
        s.out.int(outcome);
    }
    let mut is_changed = stream.len < len;
    for group in groups
        .iter_mut()
        .filter(|group| group.has_removed_pending())
    {
        stream.save_group(s, group)?;
        is_changed = true;
    }
    if is_changed {
        stream.store(s)?;
    }
    if stream.len < len {
        s.event(notify::STREAM, "xdel", key);
    }
    Ok(())
}

pub(crate) fn xdelex(s: &mut Context, args: Args<'_>) -> CommandResult {
    delete(s, args.get(1), None, args.from(2))
}

pub(crate) fn xackdel(s: &mut Context, args: Args<'_>) -> CommandResult {
    delete(s, args.get(1), Some(args.get(2)), args.from(3))
}
