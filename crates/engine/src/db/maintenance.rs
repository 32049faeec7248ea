//! Flushes, compactions, checkpoints, verification and repair.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::base::error::{Error, Result};
use crate::base::event::Event;
use crate::base::key::{FileId, NamespaceId, SeqNo};
use crate::compaction::run::manual::{self, CompactionProgress};
use crate::compaction::scheduler;
use crate::db::{Db, Medium, Namespace};
use crate::integrity::checkpoint;
use crate::integrity::peer_repair::{self, Damage, RangeView, RepairOutcome};
use crate::integrity::verify::{self, VerifyReport};
use crate::tree::Tree;
use crate::tree::version::KeyRange;

impl Db {
    /// Writes all memtables to SSTables and waits for it. Does not wait for later writes.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// db.insert("a", "1")?;
    /// db.flush()?;
    /// assert!(db.stats().disk_bytes > 0);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn flush(&self) -> Result<()> {
        let core = self.core();
        core.check_open()?;
        let last = {
            let commit = core.commit_lock();
            for tree in core.trees.load().iter() {
                core.rotate(&commit, tree)?;
            }
            commit.last_seqno
        };
        scheduler::wait_for_flushes_of(core, last, None)
    }

    /// Waits until no flush or compaction is running or due.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// db.wait_idle()?;
    /// assert_eq!(db.stats().compaction_debt_bytes, 0);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn wait_idle(&self) -> Result<()> {
        self.core().check_open()?;
        scheduler::wait_idle(self.core())
    }

    /// Compacts the keys from `start` (inclusive) to `end` (exclusive) into the last level with data, and waits for
    /// completion. This is optional: it frees space sooner than background compaction would. It also merges tiny files,
    /// and applies a changed compression. It works in steps, between which other compactions go on.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// users.put("1", "Ada")?;
    /// db.flush()?;
    /// users.delete("1")?;
    /// db.compact_range(&users, None, None)?;
    /// assert_eq!(db.approximate_size(&users, None, None)?, 0);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn compact_range(
        &self,
        namespace: &Namespace,
        start: Option<&[u8]>,
        end: Option<&[u8]>,
    ) -> Result<()> {
        self.compact_range_with(namespace, start, end, |_| ControlFlow::Continue(()))
    }

    /// Like [`Db::compact_range`], but calls `on_step` after each step. If `on_step` returns `ControlFlow::Break`, the
    /// compaction ends there. The finished steps stay in effect.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// use std::ops::ControlFlow;
    ///
    /// users.put("1", "Ada")?;
    /// db.compact_range_with(&users, None, None, |progress| {
    ///     println!("{} bytes left", progress.left_bytes);
    ///     ControlFlow::Continue(())
    /// })?;
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn compact_range_with(
        &self,
        namespace: &Namespace,
        start: Option<&[u8]>,
        end: Option<&[u8]>,
        on_step: impl FnMut(CompactionProgress) -> ControlFlow<()>,
    ) -> Result<()> {
        let tree = namespace.tree_in(self.core())?;
        self.flush()?;
        let range = KeyRange::of_user(start, end);
        manual::compact(self.core(), &tree, range, on_step)
    }

    /// Creates a consistent copy of all namespaces in `dir`, using hard links where the file system allows. The copy is
    /// a standalone database. Errors: `dir` exists; the database is in memory.
    ///
    /// ```
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let db = firn_engine::Db::open(dir.path().join("db"), firn_engine::Options::default())?;
    /// # let backup = dir.path().join("backup");
    /// use firn_engine::{Db, Options};
    ///
    /// db.put(b"a", b"1")?;
    /// db.checkpoint(&backup)?;
    /// let copy = Db::open(&backup, Options::default())?;
    /// assert_eq!(copy.get(b"a")?.unwrap(), b"1");
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn checkpoint(&self, dir: &Path) -> Result<()> {
        self.checkpoint_version(dir).map(|_| ())
    }

    /// Like [`Db::checkpoint`], for a path of any type, such as `&str`.
    ///
    /// ```
    /// # use firn_engine::Db;
    /// # let root = tempfile::tempdir().unwrap();
    /// # let dir = root.path().join("db");
    /// # let db = firn_engine::Db::builder().open(&dir)?;
    /// # let backups = root.path().display();
    /// db.insert("a", "1")?;
    /// db.checkpoint_to(format!("{backups}/monday"))?;
    /// let copy = Db::builder().read_only(true).open(format!("{backups}/monday"))?;
    /// assert_eq!(copy.fetch("a")?.unwrap(), "1");
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn checkpoint_to(&self, dir: impl AsRef<Path>) -> Result<()> {
        self.checkpoint(dir.as_ref())
    }

    fn check_can_checkpoint(&self) -> Result<()> {
        if self.handle.medium == Medium::Memory {
            let detail = "a database in memory cannot make a checkpoint on disk: open it in a \
                          directory instead, or copy its entries with a scan";
            return Err(Error::InvalidArgument(detail.into()));
        }
        self.core().check_open()
    }

    /// Like [`Db::checkpoint`], but returns the version of the newest write in the copy.
    #[doc(hidden)]
    pub fn checkpoint_version(&self, dir: &Path) -> Result<SeqNo> {
        self.check_can_checkpoint()?;
        checkpoint::copy(self.core(), dir)
    }

    /// Checks all checksums and invariants while the database is in use. Corruption is listed in the report, and
    /// the listener is notified of each damaged file. An error means that the check itself could not run.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// let report = db.verify()?;
    /// assert!(report.is_clean(), "{:?}", report.problems);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn verify(&self) -> Result<VerifyReport> {
        self.core().check_open()?;
        let report = verify::verify_open(self.core())?;
        for of_file in report.problems.chunk_by(|a, b| a.path == b.path) {
            let problem = &of_file[0];
            self.core().note_damaged(&problem.path);
            self.core().observer.emit(Event::Corruption {
                path: problem.path.clone(),
                offset: problem.offset.unwrap_or(0),
                detail: problem.detail.clone(),
            });
        }
        Ok(report)
    }

    /// How long the WAL has been waiting for the disk. Call this regularly: see [`firn_io::wal::Log::stalled_for`].
    /// Zero if the database has no WAL of its own.
    #[doc(hidden)]
    pub fn stalled_for(&self) -> Duration {
        let log = self.core().log.as_ref();
        log.map_or(Duration::ZERO, |log| log.stalled_for())
    }

    /// See [`firn_io::wal::Log::longest_sync_wait`]. Zero if the database has no WAL of its own.
    #[doc(hidden)]
    pub fn longest_sync_wait(&self) -> Duration {
        let log = self.core().log.as_ref();
        log.map_or(Duration::ZERO, |log| log.longest_sync_wait())
    }

    /// Whether flushes or compactions fail for a reason that is not confined to one file, or a damaged file has
    /// blocked them for so long that writes fail.
    #[doc(hidden)]
    pub fn is_background_work_failing(&self) -> bool {
        let core = self.core();
        let trees = core.trees.load();
        let mut states = trees.iter().map(|tree| tree.state());
        if states.any(|state| core.set_aside.write_error(&state.levels).is_some()) {
            return true;
        }
        let work = core.work.lock();
        work.flush.last_error.is_some() || work.compaction.last_error.is_some()
    }

    /// The SSTables and blob files reported as damaged. Unlike [`Db::damages`], this does not reread them.
    #[doc(hidden)]
    pub fn damaged_files(&self) -> BTreeSet<FileId> {
        self.core().damaged.lock().keys().copied().collect()
    }

    /// The live SSTables that reads, compactions or [`Db::verify`] found damaged, or that point into a damaged blob
    /// file. Rereads each of them in full.
    #[doc(hidden)]
    pub fn damages(&self) -> Result<Vec<Damage>> {
        self.core().check_open()?;
        peer_repair::damages(self.core())
    }

    /// Returns the visible entries in a key range, up to about `max_bytes` of keys and values, for repairing another
    /// replica. In a mostly deleted range the view ends early, possibly without entries, but it always advances.
    /// Expired values are included until compaction drops them.
    #[doc(hidden)]
    pub fn view(
        &self,
        namespace: NamespaceId,
        range: KeyRange,
        max_bytes: usize,
    ) -> Result<RangeView> {
        let Some(tree) = self.tree(namespace)? else {
            let detail = format!("there is no namespace {}", namespace.0);
            return Err(Error::InvalidArgument(detail));
        };
        peer_repair::view(self.core(), &tree, range, max_bytes)
    }

    /// Repairs a damaged SSTable online from another replica's views. The views must cover the damaged ranges in order,
    /// and none may be older than [`Damage::newest`]. Compaction is paused meanwhile.
    ///
    /// Errors: the database is not a replica; the views do not match the ranges or contradict the local data; an I/O
    /// error. Nothing is changed on error.
    #[doc(hidden)]
    pub fn refill(&self, damage: &Damage, views: &[RangeView]) -> Result<RepairOutcome> {
        let Some(tree) = self.tree(damage.namespace)? else {
            return Ok(RepairOutcome::Gone);
        };
        let done = peer_repair::refill(self.core(), &tree, damage, views);
        scheduler::schedule(self.core());
        done
    }

    /// Reports to the listener why a damaged SSTable could not be repaired, once per reason.
    #[doc(hidden)]
    pub fn note_not_refilled(&self, damage: &Damage, reason: &str) {
        self.core().note_not_refilled(damage.file, reason);
    }

    fn tree(&self, namespace: NamespaceId) -> Result<Option<Arc<Tree>>> {
        self.core().check_open()?;
        let trees = self.core().trees.load();
        let tree = trees.get(namespace).filter(|tree| !tree.is_dropped());
        Ok(tree.cloned())
    }
}
