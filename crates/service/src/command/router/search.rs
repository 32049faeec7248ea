//! Searches across shards. Each shard searches its own snapshot, all taken at one instant, and the caller merges the
//! hits.

use std::sync::Arc;
use std::time::Duration;

use firn_common::BoxFuture;
use firn_common::tasks::try_join_all;
use firn_redis::Redis;
use firn_redis::search::{Answer, Outcome, Phase, Source, Task, Unfinished};
use firn_shard::routing::owners::Retry;
use firn_shard::rpc::message::{Serve, call, kind};
use firn_shard::scan::query::{OnDeadline, PinnedKeys, Query, QueryScope};
use firn_store::backend::Consistency;
use firn_store::error::Result;

use crate::command::router::CommandRouter;

call! {
    /// Runs a search in a pinned snapshot. The call goes to the node that holds the snapshot.
    pub(crate) struct SearchCall {
        scope: QueryScope,
        task: Task,
    }
    kind: kind::SEARCH,
    reply: Outcome,
    is_repeatable: true,
    is_served_while_stopping: true,
}

call! {
    /// Runs one phase of a `SearchCall`. Requires format version 9.
    pub(crate) struct PhaseCall {
        search: SearchCall,
        phase: Phase,
    }
    kind: kind::SEARCH_PHASE,
    reply: Answer,
    is_repeatable: true,
    is_served_while_stopping: true,
}

impl Serve for SearchCall {
    type Server = CommandRouter;

    async fn serve(self, router: &Arc<CommandRouter>) -> Result<Self::Reply> {
        let call = PhaseCall {
            search: self,
            phase: Phase::Everything {},
        };
        Ok(call.serve(router).await?.outcome)
    }
}

impl Serve for PhaseCall {
    type Server = CommandRouter;

    async fn serve(self, router: &Arc<CommandRouter>) -> Result<Self::Reply> {
        let search = ShardSearch {
            redis: Arc::clone(&router.redis),
            call: self,
        };
        router.scanner.answer_query(search).await
    }
}

/// A phase of a search, in the shard that runs it.
struct ShardSearch {
    redis: Arc<Redis>,
    call: PhaseCall,
}

impl Query for ShardSearch {
    type Answer = Answer;

    fn namespace(&self) -> &str {
        self.call.search.task.namespace()
    }

    fn scope(&self) -> &QueryScope {
        &self.call.search.scope
    }

    fn run(&self, pinned: PinnedKeys<'_>, on_deadline: OnDeadline<'_>) -> Result<Answer> {
        let keys = pinned.intent_keys;
        let source = Source {
            db: pinned.db,
            snapshot: pinned.snapshot,
            namespace: pinned.namespace,
            excluded: pinned.excluded,
            unfinished: pinned
                .intent_writes
                .map(|writes| Unfinished { keys, writes }),
            on_deadline,
        };
        let PhaseCall { search, phase } = &self.call;
        search.task.run_in_shard(&self.redis, source, phase)
    }
}

impl CommandRouter {
    /// Runs a search at one instant, in each shard that owns keys of its index.
    ///
    /// # Errors
    /// A shard is unavailable, or the search has failed in one.
    pub(super) fn search_over_shards<'a>(
        &'a self,
        task: &'a Task,
        level: Consistency,
    ) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let mut retry = Retry::new(&self.router);
            loop {
                match Box::pin(self.try_search(task, level, retry.deadline)).await {
                    Ok(outcome) => return Ok(outcome),
                    Err(error) => retry.restart(&self.scanner, error).await?,
                }
            }
        })
    }

    async fn try_search(
        &self,
        task: &Task,
        level: Consistency,
        deadline: Duration,
    ) -> Result<Outcome> {
        let name = task.namespace();
        let owners = self
            .scanner
            .pin_owners(name, &task.spans(), level, deadline)
            .await?;
        let ask = |phases: Vec<Option<Phase>>| -> BoxFuture<'_, Result<Vec<Answer>>> {
            let mut asked = Vec::new();
            for (owner, phase) in owners.iter().zip(phases) {
                let Some(phase) = phase else { continue };
                let search = SearchCall {
                    scope: owner.scope.clone(),
                    task: task.clone(),
                };
                asked.push(async move {
                    self.scanner
                        .call_pinned_owner(owner, &PhaseCall { search, phase })
                        .await
                });
            }
            Box::pin(try_join_all(asked))
        };
        task.run_over_shards(&self.store, owners.len(), &ask).await
    }
}
