//! Administrative requests: flush, compact, checkpoint, verify, statistics.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use firn_api::code::Code;
use firn_api::compactions::Compaction;
use firn_api::history::TreeBody;
use firn_api::http::{LevelBody, StatsReply, VerifyProblem, VerifyReply};
use firn_common::BoxFuture;
use firn_engine::Namespace;
use firn_engine::types::LevelStats;
use firn_kv::state::keyspace::MAX_WAIT;
use firn_store::access::Right;
use firn_store::error::{Error, Result};
use firn_store::range::Range;

use crate::service::{Core, Service};

const MAX_CHECKPOINT_NAME_BYTES: usize = 100;

impl Core {
    /// Refuses a checkpoint in a sharded store. It would hold only one shard, but could be mistaken for a copy of the
    /// store.
    pub(crate) fn check_can_checkpoint(&self) -> Result<()> {
        let detail = "a sharded store has no checkpoints, because one node holds only a part of the keys; use `firn \
                      export`, or set backup.to for continuous backups";
        if self.store().is_sharded() {
            Err(Error::new(Code::Unsupported, detail))
        } else {
            Ok(())
        }
    }
}

impl Service {
    /// Writes all memtables to SSTables.
    ///
    /// # Errors
    /// I/O.
    pub fn flush(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.caller().require_global(Right::Admin)?;
            self.store().confirm_administrator(self.caller()).await?;
            let service = self.clone();
            self.store()
                .blocking(move || Ok(service.store().engine().flush()?))
                .await
        })
    }

    /// Writes all memtables to SSTables, on this thread.
    ///
    /// # Errors
    /// Permission denied, I/O.
    pub fn flush_now(&self) -> Result<()> {
        self.caller().require_global(Right::Admin)?;
        Ok(self.store().engine().flush()?)
    }

    /// Blocks until all writes on this server are synced to its disk.
    ///
    /// # Errors
    /// I/O.
    pub fn sync_now(&self) -> Result<()> {
        self.store().backend.sync()
    }

    /// Compacts a range of a namespace into the bottom level.
    ///
    /// # Errors
    /// Namespace not found, cancelled, I/O.
    pub fn compact<'a>(&'a self, namespace: &'a str, range: Range) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.store()
                .scope_of(self.caller(), namespace)?
                .need_admin()?;
            self.store().confirm_administrator(self.caller()).await?;
            let service = self.clone();
            let scoped = self.store().scoped_namespace(self.caller(), namespace)?;
            let compact = move || {
                let compactions = &service.inner.compactions;
                compactions.run(service.store(), scoped.namespace, &range)
            };
            self.store().blocking(compact).await
        })
    }

    /// The running calls of [`Service::compact`] in the namespaces that the caller administers.
    pub fn compactions(&self) -> Vec<Compaction> {
        let mut all = self.inner.compactions.list();
        all.retain(|compaction| {
            let scope = self.store().scope_of(self.caller(), &compaction.namespace);
            scope.is_ok_and(|scope| scope.need_admin().is_ok())
        });
        all
    }

    /// Makes the calls of [`Service::compact`] in a namespace end after their current steps.
    ///
    /// # Errors
    /// Permission denied, namespace not found.
    pub fn cancel_compactions(&self, namespace: &str) -> Result<()> {
        self.store()
            .scope_of(self.caller(), namespace)?
            .need_admin()?;
        self.store().scoped_namespace(self.caller(), namespace)?;
        self.inner.compactions.cancel(namespace);
        Ok(())
    }

    /// Creates a checkpoint called `name` in the checkpoint directory and returns its path.
    ///
    /// # Errors
    /// The name is not a single plain path component, or already exists; the store is sharded; I/O.
    pub fn checkpoint(&self, name: Option<String>) -> BoxFuture<'_, Result<String>> {
        Box::pin(async move {
            self.caller().require_global(Right::Admin)?;
            self.check_can_checkpoint()?;
            self.store().confirm_administrator(self.caller()).await?;
            let name =
                name.unwrap_or_else(|| format!("checkpoint-{}", self.store().clock().unix_ms()));
            let plain = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
            if name.is_empty()
                || name.len() > MAX_CHECKPOINT_NAME_BYTES
                || name.starts_with('.')
                || !name.bytes().all(plain)
            {
                let rule = "up to 100 letters, digits, '-', '_' or '.', not starting with '.'";
                return Err(Error::invalid(format!(
                    "{name:?} is not a valid checkpoint name: use {rule}"
                )));
            }
            let service = self.clone();
            self.store()
                .blocking(move || {
                    let parts = &service.store().parts;
                    let path = parts.checkpoint_dir.join(&name);
                    parts
                        .fs
                        .create_dir_all(&parts.checkpoint_dir)
                        .map_err(firn_engine::Error::from)?;
                    if parts.fs.exists(&path).map_err(firn_engine::Error::from)? {
                        let detail = format!("{} already exists", path.display());
                        return Err(Error::new(Code::CheckpointExists, detail));
                    }
                    let time_ms = service.run_checkpoint_hook().time_ms;
                    crate::data_time::checkpoint(
                        &*parts.fs,
                        &service.store().engine(),
                        &path,
                        time_ms,
                        service.store().lead(),
                    )?;
                    Ok(path.display().to_string())
                })
                .await
        })
    }

    /// Reads the whole store and verifies every checksum and invariant, while the server keeps serving.
    ///
    /// # Errors
    /// I/O. Corruption is reported in the reply, not as an error.
    pub fn verify(&self) -> BoxFuture<'_, Result<VerifyReply>> {
        Box::pin(async move {
            self.caller().require_global(Right::Admin)?;
            let service = self.clone();
            self.store()
                .blocking(move || {
                    let report = service.store().engine().verify()?;
                    let mut problems: Vec<_> = report
                        .problems
                        .into_iter()
                        .map(|p| VerifyProblem {
                            path: p.path.display().to_string(),
                            offset: p.offset,
                            detail: p.detail,
                        })
                        .collect();
                    if problems.is_empty() {
                        let wrong = firn_redis::search::verify(service.redis())?.into_iter();
                        problems.extend(wrong.map(|(path, detail)| VerifyProblem {
                            path,
                            offset: None,
                            detail,
                        }));
                    }
                    let counter = &service.inner.verify_problems;
                    counter.fetch_add(problems.len() as u64, Ordering::Relaxed);
                    let clean = problems.is_empty();
                    let files = report.files;
                    let bytes = report.bytes;
                    let entries = report.entries;
                    Ok(VerifyReply {
                        clean,
                        files,
                        bytes,
                        entries,
                        log_operations: report.log_operations,
                        problems,
                    })
                })
                .await
        })
    }

    /// The engine's gauges and counters. The front end fills in uptime and connections.
    ///
    /// # Errors
    /// Permission denied, or the server is shutting down.
    pub fn stats(&self) -> BoxFuture<'_, Result<StatsReply>> {
        Box::pin(async move {
            self.caller().require_global(Right::Admin)?;
            let service = self.clone();
            self.store().blocking(move || Ok(service.stats_now())).await
        })
    }

    /// The LSM levels of every namespace, including system namespaces.
    ///
    /// # Errors
    /// Permission denied, or the server is shutting down.
    pub fn trees(&self) -> BoxFuture<'_, Result<Vec<TreeBody>>> {
        Box::pin(async move {
            self.caller().require_global(Right::Admin)?;
            let service = self.clone();
            self.store()
                .blocking(move || {
                    let db = service.store().engine();
                    let level = |level: &LevelStats| LevelBody {
                        level: level.level as u64,
                        files: level.files,
                        bytes: level.bytes,
                    };
                    let tree = |namespace: &Namespace| TreeBody {
                        id: namespace.id().0,
                        name: namespace.name().to_owned(),
                        levels: db.levels(namespace).iter().map(level).collect(),
                    };
                    Ok(db.namespaces().iter().map(tree).collect())
                })
                .await
        })
    }

    fn stats_now(&self) -> StatsReply {
        let stats = self.engine_stats();
        let named = |pairs: &[(&str, u64)]| -> BTreeMap<String, u64> {
            pairs
                .iter()
                .map(|(name, value)| ((*name).to_owned(), *value))
                .collect()
        };
        StatsReply {
            server_version: env!("CARGO_PKG_VERSION").into(),
            uptime_ms: 0,
            connections: 0,
            last_version: stats.last_seqno.0,
            disk_bytes: stats.disk_bytes,
            compaction_debt_bytes: stats.compaction_debt_bytes,
            snapshots: stats.snapshots,
            oldest_snapshot_version: stats.oldest_snapshot.0,
            disk_full: stats.disk_full,
            poisoned: stats.poisoned,
            background_error: stats.background_error,
            memory: named(&[
                ("budget", stats.memory.budget),
                ("memtables", stats.memory.memtables),
                ("block_cache", stats.memory.block_cache),
                ("tables", stats.memory.tables),
            ]),
            log: named(&[
                ("segments", stats.log.segments),
                ("disk_bytes", stats.log.disk_bytes),
                ("unsynced_bytes", stats.log.unsynced_bytes),
            ]),
            blobs: named(&[
                ("files", stats.blob_files),
                ("bytes", stats.blob_bytes),
                ("garbage_bytes", stats.blob_garbage_bytes),
            ]),
            levels: stats
                .levels
                .iter()
                .map(|l| LevelBody {
                    level: l.level as u64,
                    files: l.files,
                    bytes: l.bytes,
                })
                .collect(),
            namespaces: self.namespaces_now(MAX_WAIT),
            counters: named(&stats.counters.named()),
        }
    }
}
