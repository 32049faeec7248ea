//! The catalog's move jobs: one row `job/NUMBER` each, with 20 decimal digits.
//!
//! Every change of a row is copied to all shards, so progress is saved seldom. Rows of finished jobs are deleted only
//! when a job is added. The row with the highest number therefore stays, and no number is used twice.

use firn_api::code::Code;
use firn_api::shards::MoveJob;
use firn_api::text::percent_encode;
use firn_common::{Span, wire_enum, wire_struct};
use firn_engine::key::NamespaceId;
use firn_engine::{Condition, DEFAULT_NAMESPACE, Db, Namespace, ScanOptions, SeqNo};
use firn_replica::Outcome;
use firn_replica::shard::types::CATALOG_SHARD;
use firn_replica::shard::{ShardId, ShardView, Step, rows};
use firn_store::backend::batch::Batch;
use firn_store::backend::{find_namespace, read_error};
use firn_store::error::{Error, Result};
use tokio::time::timeout;

use crate::catalog::Catalog;
use crate::commit::resolve::unexpected;
use crate::members::Members;
use crate::members::list::disabled_meanwhile;
use crate::rpc::message::{call, kind};

const PREFIX: &str = "job/";

/// Identifies a user's namespace, and distinguishes it from earlier and later ones of the same name. **Stored.**
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamespaceRef {
    pub(super) name: String,
    /// Its ID in the catalog shard.
    pub(super) origin: NamespaceId,
}
wire_struct!(NamespaceRef { name, origin });

impl NamespaceRef {
    /// Refers to a namespace of the catalog shard.
    pub(crate) fn of(namespace: &Namespace) -> Self {
        let name = namespace.name().to_owned();
        let origin = namespace.id();
        Self { name, origin }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The namespace in this node's shard.
    ///
    /// # Errors
    /// It was dropped, or the shard's copy of the catalog does not have it yet.
    pub(crate) fn find(&self, members: &Members) -> Result<(ShardView, Namespace)> {
        // The list of namespaces is not part of a view, and can be ahead of it while a log entry is being applied. So a
        // caller that acts on the result must look the namespace up again after its next step.
        let (view, found) = loop {
            let view = members.shard_view()?;
            let found = find_namespace(&view.db, &self.name)?;
            if members.shard_state()?.catalog.number == view.state.catalog.number {
                break (view, found);
            }
        };
        let is_same = |namespace: &Namespace| {
            if self.name == DEFAULT_NAMESPACE {
                true
            } else if view.state.is_catalog_shard() {
                namespace.id() == self.origin
            } else {
                view.state.catalog.namespaces.get(&self.name) == Some(&self.origin)
            }
        };
        let Some(namespace) = found.filter(is_same) else {
            let shard = view.state.identity.shard;
            let name = &self.name;
            let detail = format!("shard {shard} does not have the namespace {name:?}");
            return Err(Error::new(Code::NamespaceNotFound, detail));
        };
        Ok((view, namespace))
    }
}

/// What a job moves, and where to. **Stored.**
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Order {
    pub(crate) namespace: NamespaceRef,
    pub(crate) span: Span,
    pub(crate) to: ShardId,
    /// Set if only the keys of this shard move.
    pub(crate) from: Option<ShardId>,
}
wire_struct!(Order {
    namespace,
    span,
    to,
    from
});

impl Order {
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.namespace.origin == other.namespace.origin && self.span.overlaps(&other.span)
    }
}

/// The state of a job. **Stored.**
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobState {
    Queued,
    Running,
    Paused,
    Done,
    Failed,
    Cancelled,
}
wire_enum!(JobState {
    1 => Queued {},
    2 => Running {},
    3 => Paused {},
    4 => Done {},
    5 => Failed {},
    6 => Cancelled {},
});

/// The row of a job. **Stored.**
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Job {
    pub(crate) id: u64,
    pub(crate) order: Order,
    pub(crate) reason: Reason,
    pub(crate) state: JobState,
    /// The reason for the state.
    pub(crate) detail: Option<String>,
    pub(crate) moved: MoveProgress,
}
wire_struct!(Job {
    id,
    order,
    reason,
    state,
    detail,
    moved
});

impl Job {
    pub(crate) fn key(id: u64) -> Vec<u8> {
        format!("{PREFIX}{id:020}").into_bytes()
    }

    fn decode(value: &[u8]) -> Result<Self> {
        let detail = "a move job's row in the catalog cannot be decoded; verify this node's data";
        rows::decode(value).ok_or_else(|| Error::new(Code::Corruption, detail))
    }

    pub(crate) fn is_finished(&self) -> bool {
        use JobState::{Cancelled, Done, Failed};
        matches!(self.state, Done | Failed | Cancelled)
    }

    /// Whether this is an operator's job that is not finished.
    pub(crate) fn is_ordered(&self) -> bool {
        self.reason == Reason::Operator && !self.is_finished()
    }

    /// Changes the state, unless the job is finished.
    pub(crate) fn set_state(&mut self, state: JobState, detail: Option<String>) {
        if !self.is_finished() {
            self.state = state;
            self.detail = detail;
        }
    }

    /// Cancels the job if `db`, which is that of the catalog shard, no longer has its namespace.
    pub(crate) fn cancel_if_dropped(&mut self, db: &Db) -> Result<()> {
        let NamespaceRef { name, origin } = &self.order.namespace;
        if find_namespace(db, name)?.is_none_or(|namespace| namespace.id() != *origin) {
            let detail = "the namespace was dropped".to_owned();
            self.set_state(JobState::Cancelled, Some(detail));
        }
        Ok(())
    }

    pub(crate) fn describe(self) -> MoveJob {
        let mut shown = MoveJob::default();
        let span = self.order.span;
        shown.id = self.id;
        shown.namespace = self.order.namespace.name;
        shown.start = percent_encode(&span.start, true);
        shown.end = span.end.map(|end| percent_encode(&end, true));
        shown.from = self.order.from;
        shown.to = self.order.to;
        self.reason.name().clone_into(&mut shown.reason);
        shown.state = String::from(match self.state {
            JobState::Queued => "queued",
            JobState::Running => "running",
            JobState::Paused => "paused",
            JobState::Done => "done",
            JobState::Failed => "failed",
            JobState::Cancelled => "cancelled",
        });
        shown.detail = self.detail;
        shown.moved_keys = self.moved.keys;
        shown.moved_bytes = self.moved.bytes;
        shown
    }
}

impl Catalog {
    /// The namespace of the catalog's rows.
    pub(crate) fn job_namespace(&self) -> Result<Namespace> {
        self.store.backend.namespace(rows::CATALOG_NAMESPACE)
    }

    /// The jobs in this node's copy of the catalog, ordered by number.
    pub(crate) fn stored_jobs(&self) -> Result<Vec<Job>> {
        let db = self.store.engine();
        let Some(catalog) = find_namespace(&db, rows::CATALOG_NAMESPACE)? else {
            return Ok(Vec::new());
        };
        let scan = db.scan(&catalog, ScanOptions::prefix(PREFIX.as_bytes()));
        let mut scan = scan.map_err(read_error)?;
        let mut jobs = Vec::new();
        while scan.next().map_err(read_error)? {
            jobs.push(Job::decode(scan.value())?);
        }
        Ok(jobs)
    }

    /// The jobs in this node's copy of the catalog, in the form that clients see.
    pub(crate) fn described_jobs(&self) -> Result<Vec<MoveJob>> {
        Ok(self.stored_jobs()?.into_iter().map(Job::describe).collect())
    }

    /// One job in this node's copy of the catalog, with the version of its row.
    pub(crate) fn stored_job(&self, id: u64) -> Result<Option<(Job, SeqNo)>> {
        let catalog = self.job_namespace()?;
        let key = Job::key(id);
        let entry = self.store.backend.get(&catalog, &key, SeqNo::ZERO)?;
        let decoded = entry.map(|entry| Ok((Job::decode(&entry.value)?, entry.version)));
        decoded.transpose()
    }

    /// The number of unfinished jobs in this node's copy of the catalog.
    pub(crate) fn unfinished_jobs(&self) -> u64 {
        let jobs = self.stored_jobs().unwrap_or_default();
        jobs.iter().filter(|job| !job.is_finished()).count() as u64
    }

    /// Writes rows of jobs in the catalog shard. Returns `false` if a condition failed.
    pub(crate) async fn write_jobs(&self, mut batch: Batch) -> Result<bool> {
        let step = Step::WriteCatalog;
        let causes = self.committer.causes();
        match self
            .committer
            .propose_step(&step, &causes, &mut batch)
            .await?
        {
            Outcome::Written { .. } => Ok(true),
            Outcome::ConditionFailed { .. } => Ok(false),
            Outcome::Refused => Err(disabled_meanwhile()),
            other => Err(unexpected(&other)),
        }
    }

    /// Changes a job in the catalog shard. Returns it as it is afterwards, if it exists.
    pub(crate) async fn update_job(
        &self,
        id: u64,
        change: impl Fn(&mut Job) + Send,
    ) -> Result<Option<Job>> {
        while let Some((old, version)) = self.stored_job(id)? {
            let mut job = old.clone();
            change(&mut job);
            if job == old {
                return Ok(Some(job));
            }
            let catalog = self.job_namespace()?;
            let key = Job::key(id);
            let mut batch = Batch::default();
            batch
                .0
                .require(&catalog, &key, Condition::VersionEquals(version))?;
            batch.0.put(&catalog, &key, &rows::encode(&job))?;
            if self.write_jobs(batch).await? {
                if job.state != old.state {
                    let state = job.state;
                    let detail = job.detail.as_deref();
                    tracing::info!(job = id, ?state, detail, "a move job changed its state");
                }
                return Ok(Some(job));
            }
        }
        Ok(None)
    }

    /// The jobs for a status: from the catalog shard, or from this node's copy if that shard does not answer soon.
    pub(crate) async fn listed_jobs(&self) -> Result<Vec<MoveJob>> {
        let asked = self.rpc.call_shard(CATALOG_SHARD, &JobsCall::List);
        let jobs = match timeout(self.members.request_timeout() / 4, asked).await {
            Ok(Ok(jobs)) => jobs,
            _ => self.stored_jobs()?,
        };
        Ok(jobs.into_iter().map(Job::describe).collect())
    }
}

/// Why a job was started. **Stored.**
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Operator,
    Size,
    Load,
}

wire_enum!(Reason { 1 => Operator {}, 2 => Size {}, 3 => Load {} });

impl Reason {
    /// The name that clients see.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Operator => "operator",
            Self::Size => "size",
            Self::Load => "load",
        }
    }
}

/// An amount of moved data. **Stored.**
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MoveProgress {
    pub(crate) pieces: u64,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
}

wire_struct!(MoveProgress {
    pieces,
    keys,
    bytes
});

impl MoveProgress {
    pub(crate) fn add(&mut self, other: Self) {
        self.pieces += other.pieces;
        self.keys += other.keys;
        self.bytes += other.bytes;
    }
}

/// A request about jobs. The reply has the jobs that it concerns.
#[derive(Clone, Debug)]
pub(crate) enum JobsCall {
    List,
    Move {
        namespace: String,
        span: Span,
        to: ShardId,
    },
    Drain {
        shard: ShardId,
    },
    Cancel {
        id: u64,
    },
}

wire_enum!(JobsCall {
    1 => List {},
    2 => Move { namespace, span, to },
    3 => Drain { shard },
    4 => Cancel { id },
});

call! {
    impl JobsCall,
    kind: kind::MOVE_JOBS,
    reply: Vec<Job>,
    is_repeatable: |call| !matches!(call, Self::Move { .. }),
    is_change: |call| !matches!(call, Self::List),
    needs_leader: true,
}
