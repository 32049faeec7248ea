//! Applies the steps that end sharding, and those that suspend and repair a shard that has lost log entries.

use std::sync::Arc;

use firn_common::{Span, SpanMap};
use firn_engine::Result;
use firn_engine::key::NamespaceId;

use super::{Draft, ShardApplier, StepWrite};
use crate::outcome::Outcome;
use crate::shard::operations::delete_span;
use crate::shard::rows;
use crate::shard::state::{NamespaceKind, ShardState};
use crate::shard::step::Step;
use crate::shard::types::CatalogVersion;

impl Draft {
    /// Deletes the keys of `spans` that lie outside the shard's ranges.
    pub(super) fn delete_unowned(&mut self, namespace: NamespaceId, mut spans: SpanMap<()>) {
        for (owned, _) in self.next.stored_ranges(namespace).spans() {
            spans.remove(owned);
        }
        for (span, ()) in spans.spans() {
            self.is_too_large |= delete_span(&mut self.batch, namespace, span).is_err();
        }
    }

    fn suspend(&mut self) {
        let number = *self.next.suspended.get_or_insert(self.next.catalog.number);
        self.put(rows::SUSPENDED, &number);
    }
}

/// Whether this is the catalog shard, it owns every key, and no intent or move is in progress.
fn is_whole(state: &ShardState) -> bool {
    state.is_catalog_shard()
        && state.suspended.is_none()
        && state.ranges.values().all(|map| map.covers(&Span::ALL))
        && state.intents.is_empty()
        && state.outgoing.is_none()
        && state.incoming.is_none()
}

impl ShardApplier<'_, '_> {
    /// Applies a step while sharding is disabled. Transactions that began before are told to try again.
    pub(super) fn step_while_disabled(
        &mut self,
        mut draft: Draft,
        write: &StepWrite<'_>,
    ) -> Result<Outcome> {
        match write.step {
            Step::Enable { .. } => {
                let all = self.entry.namespaces();
                let names = all.iter().map(|(id, name)| (*id, &**name));
                draft.next = ShardState {
                    catalog: Arc::clone(&draft.next.catalog),
                    ..ShardState::new(draft.next.identity, names)
                };
                draft.delete(rows::DISABLED);
                draft.raise_catalog_version();
                self.write_catalog(draft, write)
            }
            Step::Prepare { .. } => Ok(Outcome::WrongShard),
            Step::Commit { .. } | Step::Abort { .. } => Ok(Outcome::Expired),
            _ => Ok(Outcome::Refused),
        }
    }

    /// Applies [`Step::Disable`].
    pub(super) fn disable(&mut self, mut draft: Draft, catalog_version: u64) -> Result<Outcome> {
        if draft.next.catalog.number != catalog_version || !is_whole(&draft.next) {
            return Ok(Outcome::Refused);
        }
        for id in std::mem::take(&mut draft.next.ranges).keys() {
            draft.delete(&rows::ranges(*id));
        }
        for id in std::mem::take(&mut draft.next.records).keys() {
            draft.delete(&rows::record(*id));
        }
        draft.put(rows::DISABLED, &());
        draft.next.is_disabled = true;
        self.write(draft, &[])
    }

    /// Applies a step that suspends or repairs the shard.
    pub(super) fn repair(&mut self, mut draft: Draft, step: &Step) -> Result<Outcome> {
        if let Step::Own { namespace, .. }
        | Step::Disown { namespace, .. }
        | Step::Purge { namespace } = *step
            && !(self.entry.has_namespace(namespace)
                && draft.next.kind_of(namespace) == NamespaceKind::User)
        {
            return Ok(Outcome::NamespaceNotFound);
        }
        match step {
            _ if draft.next.is_retired => return Ok(Outcome::Refused),
            Step::Suspend => draft.suspend(),
            Step::Evict if !draft.next.is_catalog_shard() => {
                draft.next.is_retired = true;
                draft.put_self();
                draft.suspend();
            }
            Step::Resume {
                least_version,
                least_catalog,
            } if draft.next.suspended.is_some() => {
                self.entry.skip_versions_to(*least_version);
                draft.next.suspended = None;
                draft.delete(rows::SUSPENDED);
                if draft.next.is_catalog_shard() {
                    draft.set_catalog(CatalogVersion {
                        number: draft.next.catalog.number.max(*least_catalog) + 1,
                        ..CatalogVersion::default()
                    });
                }
            }
            Step::Own {
                namespace,
                span,
                epoch,
                least_version,
            } => {
                self.entry.skip_versions_to(*least_version);
                draft.change_ranges(*namespace, |ranges| ranges.insert(span.clone(), *epoch));
            }
            Step::Disown { namespace, span } => {
                let is_frozen = (draft.next.frozen()).is_some_and(|piece| {
                    piece.namespace == *namespace && piece.span.overlaps(span)
                });
                if is_frozen || draft.next.intents_in(*namespace, span).next().is_some() {
                    return Ok(Outcome::Locked);
                }
                draft.change_ranges(*namespace, |ranges| ranges.remove(span));
                draft.delete_unowned(*namespace, SpanMap::of(span.clone(), ()));
            }
            Step::Purge { namespace } => {
                let unowned = draft.next.unowned(*namespace);
                draft.delete_unowned(*namespace, unowned);
            }
            Step::Abandon { id } => return self.finish(draft, *id, false),
            Step::Rebase { origins } if !draft.next.is_catalog_shard() => {
                let mut version = CatalogVersion::clone(&draft.next.catalog);
                for (name, origin) in &mut version.namespaces {
                    *origin = origins.get(name).copied().unwrap_or(*origin);
                }
                draft.set_catalog(version);
            }
            _ => return Ok(Outcome::Refused),
        }
        self.write(draft, &[])
    }
}
