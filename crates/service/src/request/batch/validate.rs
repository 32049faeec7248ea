//! The rules of a batch, for every protocol: its shape, its limits and the caller's permissions.

use firn_api::code::Code;
use firn_engine::key::prefix_end;
use firn_kv::batch::{Action, KvBatch, Op};
use firn_redis::table::COMMANDS;
use firn_store::access::Right;
use firn_store::backend::ScopedNamespace;
use firn_store::error::{Error, Result};
use firn_store::limits;
use firn_store::range::Range;
use smallvec::SmallVec;

use crate::service::Service;

/// The namespaces of a batch's operations, each with the number of consecutive operations that use it.
#[derive(Default)]
pub(super) struct Namespaces(SmallVec<(ScopedNamespace, usize), 1>);

impl Namespaces {
    pub(super) fn only(scoped: ScopedNamespace, op_count: usize) -> Self {
        Self(SmallVec::from([(scoped, op_count)]))
    }

    pub(super) fn of_each_op(&self) -> impl Iterator<Item = &ScopedNamespace> {
        self.0
            .iter()
            .flat_map(|(scoped, count)| std::iter::repeat_n(scoped, *count))
    }
}

impl Service {
    /// Checks a batch, and returns the namespace of each operation.
    pub(super) async fn validate(&self, batch: &KvBatch) -> Result<Namespaces> {
        let ops = &batch.ops;
        let max = self.store().limits().batch_ops;
        limits::within(
            Code::LimitExceeded,
            "limits.batch_ops",
            max,
            ops.len() as u64,
        )?;
        if ops.is_empty() {
            return Err(Error::invalid("the batch has no operations"));
        }
        self.store().confirm_login(self.caller()).await?;
        let mut namespaces = Namespaces(SmallVec::new());
        for (index, op) in ops.iter().enumerate() {
            self.check_shape(op).map_err(|e| e.at(index))?;
            let name = batch.namespace_of(op);
            if namespaces
                .0
                .last()
                .is_none_or(|(last, _)| last.name() != name)
            {
                let found = self.store().namespace_to_write(self.caller(), name).await;
                namespaces.0.push((found.map_err(|e| e.at(index))?, 0));
            }
            if let Some((scoped, count)) = namespaces.0.last_mut() {
                self.check_permissions(op, scoped)
                    .map_err(|e| e.at(index))?;
                *count += 1;
            }
        }
        Ok(namespaces)
    }

    /// Checks one operation, as [`Service::validate`] does.
    pub(crate) fn check_op(&self, op: &Op, scoped: &ScopedNamespace) -> Result<()> {
        self.check_shape(op)?;
        self.check_permissions(op, scoped)
    }

    fn check_shape(&self, op: &Op) -> Result<()> {
        let problem = match &op.action {
            Action::Check if op.condition.is_none() => {
                "condition: a check needs if_absent, if_exists, if_version or if_value"
            }
            Action::DeleteRange { .. } | Action::CheckRange { .. } if op.condition.is_some() => {
                "condition: an operation on a range takes no condition; add a check or a check_range to the batch"
            }
            Action::DeleteRange { range } if range.is_empty() => {
                "the start of the range is not before its end"
            }
            action => return self.store().check_size(&op.key, action.value().len()),
        };
        Err(Error::invalid(problem))
    }

    fn check_permissions(&self, op: &Op, scoped: &ScopedNamespace) -> Result<()> {
        let key = op.first_key();
        match &op.action {
            Action::DeleteRange { range } => {
                self.require_range_deletes(range)?;
                scoped
                    .scope
                    .need_range(Right::Write, key, range.end.as_deref())
            }
            Action::CheckRange { range, .. } if range.is_empty() => Ok(()),
            Action::CheckRange { range, .. } => {
                scoped
                    .scope
                    .need_range(Right::Read, key, range.end.as_deref())
            }
            Action::Check if scoped.need(Right::Write, key).is_ok() => Ok(()),
            Action::Check | Action::CheckValue { .. } | Action::Get => {
                scoped.need(Right::Read, key)
            }
            Action::Increment { .. } => {
                scoped.need(Right::Write, key)?;
                scoped.need(Right::Read, key)
            }
            Action::Append { entry } => {
                scoped.need(Right::Write, key)?;
                scoped.need(Right::Read, key)?;
                let end = prefix_end(&entry.prefix);
                scoped
                    .scope
                    .need_range(Right::Write, &entry.prefix, end.as_deref())
            }
            Action::Put { .. }
            | Action::PutDocument { .. }
            | Action::PutWhenFree { .. }
            | Action::Delete
            | Action::SetExpiry { .. } => scoped.need(Right::Write, key),
        }
    }

    /// Applies the user's command rules to a range delete, so that `-@dangerous` holds in every protocol.
    fn require_range_deletes(&self, range: &Range) -> Result<()> {
        let prefix = range.start.as_deref().unwrap_or_default();
        if range.end == prefix_end(prefix) && self.require_command("firn.delprefix").is_ok() {
            return Ok(());
        }
        self.require_command("firn.delrange")
    }

    /// Refuses unless the user's command rules allow the Redis command that does the same as this request.
    pub(crate) fn require_command(&self, name: &str) -> Result<()> {
        COMMANDS.require_equivalent(self.caller(), name)
    }
}
