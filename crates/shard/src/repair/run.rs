//! The requests that repair a store, and that give up a lost shard.

use std::collections::BTreeSet;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::shards::ShardCheck;
use firn_common::BoxFuture;
use firn_common::tasks::join_all;
use firn_engine::SeqNo;
use firn_replica::Outcome;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{ShardId, Step};
use firn_replica::version_gap::VersionGap;
use firn_store::access::Caller;
use firn_store::error::{Error, RETRY_LATER_MS, Result};
use tokio::time::sleep;

use crate::admin::inventory::{CheckCall, IntentNote, Inventory, Round, keys_of};
use crate::catalog::members::{MemberCall, no_such_shard};
use crate::catalog::publish::VersionCall;
use crate::members::list::{Phase, serving};
use crate::repair::Repairer;
use crate::repair::call::{MAX_COUNTED_KEYS, RepairCall};
use crate::repair::plan::{Action, plan};

/// The margin above the highest reported version at which a repaired shard resumes. Only one node of each shard is
/// asked. The others may have seen a second or two more of versions, and would take a shard that resumes below those
/// for an older copy.
const UNSURVEYED_VERSIONS: u64 = 1 << 24;
/// The most rounds in which a repair looks for two equal successive ones, and the pause between rounds.
const MAX_ROUNDS: usize = 500;
const ROUND_PAUSE: Duration = Duration::from_millis(5);

/// The store at one instant.
#[derive(Default)]
struct Survey {
    round: Round,
    /// The shards that were removed by force.
    lost: BTreeSet<ShardId>,
    /// What keeps the repair from seeing all shards.
    problems: Vec<String>,
}

impl Survey {
    /// A version above those that the shard has reported to others.
    fn seen_of(&self, shard: ShardId) -> SeqNo {
        let seen = self
            .round
            .values()
            .filter_map(|other| other.seen.get(&shard));
        let highest = seen.copied().max().unwrap_or_default();
        SeqNo(highest.0 + UNSURVEYED_VERSIONS).min(SeqNo::MAX)
    }

    /// A version above all that a lost owner has given to its keys, even if no other shard has seen them.
    fn above_lost_versions(&self, now_ms: u64) -> SeqNo {
        let seen = self.round.values().flat_map(|shard| shard.seen.values());
        let highest = seen.copied().max().unwrap_or_default();
        VersionGap::after(highest, now_ms).last_skipped
    }

    /// The version and the shard of the newest copy of the catalog.
    fn newest_copy(&self) -> Option<(u64, ShardId)> {
        let others = self
            .round
            .iter()
            .filter(|(shard, _)| **shard != CATALOG_SHARD);
        others
            .map(|(shard, copy)| (copy.catalog_version, *shard))
            .max()
    }
}

fn have_same_owners(a: &Round, b: &Round) -> bool {
    let is_same = |(a, b): (&Inventory, &Inventory)| {
        (&a.owned, &a.released, &a.incoming) == (&b.owned, &b.released, &b.incoming)
            && a.namespaces == b.namespaces
    };
    a.keys().eq(b.keys()) && a.values().zip(b.values()).all(is_same)
}

fn amount(keys: u64) -> String {
    match keys {
        1 => "1 key".to_owned(),
        MAX_COUNTED_KEYS.. => format!("at least {keys} keys"),
        _ => format!("{keys} keys"),
    }
}

/// Says what an action does. `keys` is the number of stored keys that it concerns, if that is known.
fn describe(shard: ShardId, action: &Action, keys: Option<u64>) -> String {
    let stored = keys.map_or("its keys".to_owned(), amount);
    match action {
        Action::EndIntent(IntentNote { writes, .. }) => format!(
            "shard {shard} aborts its part of a write over several shards, because the decision is lost. Other shards \
             may have applied their parts. It would have written {writes}"
        ),
        Action::Disown {
            namespace,
            span,
            owner,
        } => format!(
            "shard {shard} leaves {} to shard {owner}, which got them later, and deletes its old copy ({stored})",
            keys_of(namespace, span)
        ),
        Action::Own {
            namespace, span, ..
        } => {
            let data = match keys {
                None | Some(0) => "their data is lost".to_owned(),
                Some(_) => format!(
                    "it has {stored} of them; any others are lost, and its last collection may be incomplete"
                ),
            };
            format!(
                "shard {shard} takes over {}: {data}",
                keys_of(namespace, span)
            )
        }
        Action::Purge { namespace } => format!(
            "shard {shard} deletes what it stored outside of its ranges in the namespace {namespace:?} ({stored})"
        ),
        Action::Discard(piece) => format!(
            "shard {shard} ends the move of {} from the lost shard {}",
            keys_of(&piece.namespace, &piece.span),
            piece.peer
        ),
        Action::Resume => {
            format!("shard {shard} serves again, without the writes that only its lost nodes had")
        }
    }
}

impl Repairer {
    /// Asks the shards, except `without`, until two successive rounds are equal.
    async fn survey_store(&self, without: Option<ShardId>) -> Result<Survey> {
        let mut earlier = Survey::default();
        let mut down = BTreeSet::new();
        for _ in 0..MAX_ROUNDS {
            let (number, all) = self.catalog.current().await?;
            let ask = async |shard| {
                // Update the shard's catalog first. Once a shard knows of a removal, it refuses the calls of the
                // removed shard.
                let copied = self.catalog.copy_to(shard, Some(number)).await;
                let asked = async { self.rpc.call_shard(shard, &CheckCall {}).await };
                (
                    shard,
                    match copied {
                        Err(error) if error.code == Code::NoLeader => Err(error),
                        _ => asked.await,
                    },
                )
            };
            let asked =
                serving(&all).filter(|shard| Some(*shard) != without && !down.contains(shard));
            let answers = join_all(asked.map(ask)).await;
            let lost = all
                .iter()
                .filter(|info| info.is_lost)
                .map(|info| info.shard);
            let mut survey = Survey {
                round: Round::new(),
                lost: lost.chain(without).collect(),
                problems: std::mem::take(&mut earlier.problems),
            };
            for (shard, answer) in answers {
                match answer {
                    Ok(inventory) => drop(survey.round.insert(shard, inventory)),
                    Err(error) => {
                        down.insert(shard);
                        survey.problems.push(format!(
                            "no keys get an owner while shard {shard} does not answer ({}); start it and run `firn \
                             shards check --repair`, or give it up with `firn shards remove --force {shard}`",
                            error.detail
                        ));
                    }
                }
            }
            if have_same_owners(&earlier.round, &survey.round) {
                return Ok(survey);
            }
            earlier = survey;
            sleep(ROUND_PAUSE).await;
        }
        let detail = "ranges keep moving, so nothing was repaired; run `firn shards balance off`, cancel the jobs, and \
                      run `firn shards check --repair`";
        Err(Error::overloaded(detail, RETRY_LATER_MS))
    }

    /// Surveys the store. If shard 0 has lost changes of the catalog, first gives it the newest copy.
    async fn survey_with_catalog(
        &self,
        caller: &Caller,
        repairs: &mut Vec<String>,
    ) -> Result<Survey> {
        let mut adopted = None;
        loop {
            let survey = self.survey_store(None).await?;
            let Some(first) = survey.round.get(&CATALOG_SHARD) else {
                return Ok(survey);
            };
            let known = adopted.or(first.suspended);
            let newer = survey
                .newest_copy()
                .filter(|copy| known.is_some_and(|known| copy.0 > known));
            // Survey again after adopting a copy: it may list further shards, which may have still newer copies.
            if let Some((version, from)) = newer {
                let created = self
                    .rpc
                    .call_shard(CATALOG_SHARD, &RepairCall::AdoptCatalog { from })
                    .await?;
                self.report_repair(caller, repairs, format!(
                    "shard 0 takes the newer catalog of shard {from}. Namespaces that it creates again, without its \
                     own keys of them: {created}. A namespace that was dropped meanwhile may exist again"
                ));
                adopted = Some(version);
                continue;
            }
            for &shard in survey
                .round
                .keys()
                .filter(|shard| adopted.is_some() && **shard != CATALOG_SHARD)
            {
                let origins = first.namespaces.clone();
                self.committer.step(shard, Step::Rebase { origins }).await?;
            }
            return Ok(survey);
        }
    }

    fn report_repair(&self, caller: &Caller, repairs: &mut Vec<String>, text: String) {
        tracing::warn!(target: "audit", by = caller.name(), "repair: {text}");
        repairs.push(text);
    }

    /// Ends an intent. Returns whether it had to be abandoned.
    async fn end_intent(
        &self,
        survey: &Survey,
        shard: ShardId,
        intent: &IntentNote,
    ) -> Result<bool> {
        let id = intent.id;
        let deadline_ms = intent.deadline_ms;
        let is_committed = survey.round.contains_key(&intent.home)
            && self
                .committer
                .step(intent.home, Step::Abort { id, deadline_ms })
                .await?
                == Outcome::Committed;
        let step = if is_committed {
            Step::Finish { id, is_committed }
        } else {
            Step::Abandon { id }
        };
        let outcome = self.committer.step(shard, step).await?;
        Ok(!is_committed && outcome != Outcome::Refused)
    }

    /// Carries out an action, and says what it has done, unless that is nothing of interest.
    async fn carry_out(
        &self,
        survey: &Survey,
        shard: ShardId,
        action: &Action,
    ) -> Result<Option<String>> {
        let report = |keys| Some(describe(shard, action, keys));
        let call = match action.clone() {
            Action::EndIntent(intent) => {
                let is_abandoned = self.end_intent(survey, shard, &intent).await?;
                return Ok(report(None).filter(|_| is_abandoned));
            }
            Action::Discard(piece) => {
                self.committer
                    .step(shard, Step::Discard { id: piece.id })
                    .await?;
                return Ok(report(None));
            }
            Action::Resume => {
                let step = Step::Resume {
                    least_version: survey.seen_of(shard),
                    least_catalog: survey.newest_copy().unwrap_or_default().0,
                };
                self.committer.step(shard, step).await?;
                return Ok(report(None));
            }
            Action::Own {
                namespace,
                span,
                epoch,
            } => RepairCall::Own {
                namespace,
                span,
                epoch,
                least_version: survey.above_lost_versions(self.store.clock().unix_ms()),
            },
            Action::Disown {
                namespace, span, ..
            } => RepairCall::Disown { namespace, span },
            Action::Purge { namespace } => RepairCall::Purge { namespace },
        };
        let keys = self.rpc.call_shard(shard, &call).await?;
        let is_nothing = keys == 0 && matches!(action, Action::Purge { .. });
        Ok(report(Some(keys)).filter(|_| !is_nothing))
    }

    async fn repair_store(&self, caller: &Caller, repairs: &mut Vec<String>) -> Result<ShardCheck> {
        let survey = self.survey_with_catalog(caller, repairs).await?;
        if !survey.problems.is_empty() {
            let mut check = ShardCheck::default();
            check.shards = survey.round.len() as u64;
            check.problems = survey.problems;
            return Ok(check);
        }
        for (shard, action) in plan(&survey.round, |shard| survey.lost.contains(&shard)) {
            if let Some(text) = self.carry_out(&survey, shard, &action).await? {
                self.report_repair(caller, repairs, text);
            }
        }
        // Ignore failures to copy the catalog: the check below reports a copy that still differs.
        join_all(
            survey
                .round
                .keys()
                .map(|shard| self.catalog.copy_to(*shard, None)),
        )
        .await;
        self.router.refresh_routes();
        self.admin.check_shards(caller).await
    }

    /// Gives every key one owner, ends what lost log entries have left undecided, and resumes the suspended shards.
    /// Then checks the store. The reply lists each change, also if the repair stops halfway.
    ///
    /// # Errors
    /// Permission denied; the store is not sharded; shard 0 is unavailable.
    pub fn repair_shards<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Result<ShardCheck>> {
        Box::pin(async move {
            self.members.begin_shard_admin(caller).await?;
            self.agreement.require_no_original().await?;
            let mut repairs = Vec::new();
            let mut check = match self.repair_store(caller, &mut repairs).await {
                Err(error) if !repairs.is_empty() => {
                    let mut check = ShardCheck::default();
                    let cause = error.detail;
                    check.problems.push(format!(
                        "the repair has stopped: {cause}; run `firn shards check --repair`"
                    ));
                    check
                }
                checked => checked?,
            };
            check.repairs = repairs;
            Ok(check)
        })
    }

    /// Removes a shard that is lost for good, and [repairs](Repairer::repair_shards) the store. Its keys are lost. With
    /// `is_dry_run`, changes nothing and lists what the repair would do.
    ///
    /// # Errors
    /// Permission denied; the shard is shard 0, is unknown or still answers; shard 0 is unavailable.
    pub fn force_remove_shard<'a>(
        &'a self,
        caller: &'a Caller,
        shard: ShardId,
        is_dry_run: bool,
    ) -> BoxFuture<'a, Result<ShardCheck>> {
        Box::pin(async move {
            self.members.begin_shard_admin(caller).await?;
            self.agreement.require_no_original().await?;
            if shard == CATALOG_SHARD {
                return Err(Error::invalid(
                    "shard 0 holds the catalog and cannot be removed; recover one of its nodes, or restore the store",
                ));
            }
            let (_, all) = self.catalog.current().await?;
            let info = all.iter().find(|info| info.shard == shard);
            if info.ok_or_else(|| no_such_shard(shard))?.phase != Phase::Removed {
                match self
                    .rpc
                    .call_shard(
                        shard,
                        &VersionCall {
                            reloads_users: false,
                        },
                    )
                    .await
                {
                    Err(error) if error.code == Code::NoLeader => {}
                    _ => {
                        return Err(Error::invalid(format!(
                            "shard {shard} answers, so its keys need not be lost; run `firn shards drain {shard}`, and \
                             remove it without --force"
                        )));
                    }
                }
            }
            if is_dry_run {
                let survey = self.survey_store(Some(shard)).await?;
                let mut check = ShardCheck::default();
                if survey.problems.is_empty() {
                    let actions = plan(&survey.round, |shard| survey.lost.contains(&shard));
                    let described = actions
                        .iter()
                        .map(|(shard, action)| describe(*shard, action, None));
                    check.repairs = described.collect();
                }
                check.shards = survey.round.len() as u64;
                check.problems = survey.problems;
                return Ok(check);
            }
            self.rpc
                .call_shard(CATALOG_SHARD, &MemberCall::GiveUp { shard })
                .await?;
            tracing::warn!(target: "audit", by = caller.name(), "removed shard {shard} by force");
            self.repair_shards(caller).await
        })
    }
}
