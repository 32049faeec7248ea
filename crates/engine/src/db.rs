//! The database handle for embedders.

pub(crate) mod builder;
pub(crate) mod expiry;
pub mod key_sample;
mod maintenance;
mod map_like;
mod namespace;
pub(crate) mod pinned_view;
mod stats;
mod versions;
mod write_async;

use std::borrow::Cow;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use firn_io::Env;
use firn_io::clock::{Clock, SystemClock};
use firn_io::exec::{Executor, Priority, ThreadPool};
use firn_io::fs::guard::GuardedFs;

use crate::base::batch::{Commit, WriteBatch};
use crate::base::callback;
use crate::base::error::{Error, Result};
use crate::base::event::EventListener;
use crate::base::formats;
use crate::base::key::{NamespaceId, SeqNo};
use crate::base::options::{MAX_NAMESPACE_BYTES, Options};
use crate::base::read_set::ReadSet;
use crate::base::target::Target;
use crate::commit::{Caller, Ticket, WriteOptions};
use crate::compaction::scheduler;
use crate::core::Core;
use crate::core::space::Footprint;
use crate::integrity::recovery;
use crate::read::part::{EntryPart, SelectPart};
use crate::read::value::{Entry, Value};
use crate::read::watch::{Watch, WatchOptions};
use crate::read::{Holds, Scan, ScanAt, ScanOptions};
use crate::state_machine::apply::Applier;
use crate::state_machine::state::ExternalLog;
use crate::table::sstable::ReadOptions;
use crate::tree::Tree;

/// The name of the namespace that always exists.
pub const DEFAULT_NAMESPACE: &str = "default";

/// A handle to a namespace: an ordered key space with its own LSM tree. Cheap to clone. After the namespace is dropped,
/// calls with the handle return [`Error::NamespaceNotFound`].
///
/// A handle stands for an ID and a name. It works with any database whose namespace of that ID has that name, such as
/// the same database after a reopen, or a checkpoint of it. Other databases refuse it.
///
/// Its own methods, such as [`Namespace::put`], use the database that returned it. The handle does not keep that
/// database open: once the last [`Db`] is gone, they return [`Error::Closed`].
#[derive(Clone, Debug)]
pub struct Namespace(Arc<Tree>);

impl Namespace {
    /// The namespace ID.
    pub fn id(&self) -> NamespaceId {
        self.0.id
    }

    /// The namespace name.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// The tree that the handle stands for in `core`. Fails if the database is closed or has no such namespace.
    #[inline]
    pub(crate) fn tree_in(&self, core: &Core) -> Result<Cow<'_, Arc<Tree>>> {
        let tree = self.unchecked_tree_in(core)?;
        core.check_tree(&tree)?;
        Ok(tree)
    }

    /// Like [`Namespace::tree_in`], but the database may be closed, and the tree may be dropped.
    #[inline]
    fn unchecked_tree_in(&self, core: &Core) -> Result<Cow<'_, Arc<Tree>>> {
        if self.0.uses_pool(&core.chunks) {
            return Ok(Cow::Borrowed(&self.0));
        }
        self.look_up_in(core).map(Cow::Owned)
    }

    /// Looks up a handle that another database, or an earlier open, has returned.
    #[cold]
    fn look_up_in(&self, core: &Core) -> Result<Arc<Tree>> {
        match core.trees.load().get(self.id()) {
            Some(tree) if tree.name == self.0.name => Ok(Arc::clone(tree)),
            Some(tree) => Err(tree.foreign_handle()),
            None => Err(Error::NamespaceNotFound(self.name().into())),
        }
    }
}

impl From<&Namespace> for NamespaceId {
    #[inline]
    fn from(namespace: &Namespace) -> Self {
        let target = Target {
            id: namespace.0.id,
            name_hash: Some(namespace.0.name_hash),
        };
        target.into_id()
    }
}

/// An open database. Cheap to clone; all clones are one database, which is closed when
/// [`Db::close`] is called or the last clone, scan, snapshot and transaction is gone. If that happens inside a listener
/// or a callback, the database closes in the background, and its directory is unlocked a little later.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// # let dir = dir.path().join("db");
/// use firn_engine::{Db, Options, ScanOptions};
///
/// let db = Db::open(&dir, Options::default())?;
/// db.put(b"snow", b"falls")?;
/// db.put(b"firn", b"settles")?;
/// assert_eq!(db.get(b"firn")?.as_deref(), Some(&b"settles"[..]));
///
/// let mut scan = db.scan(&db.default_namespace(), ScanOptions::prefix(b"s"))?;
/// while scan.next()? {
///     println!("{:?} = {:?}", scan.key(), scan.value());
/// }
/// db.close()?;
/// # Ok::<(), firn_engine::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Db {
    handle: Arc<Handle>,
}

/// Closes the database when the last [`Db`], [`Snapshot`] or [`Scan`] is dropped. Background jobs hold only the core.
#[derive(Debug)]
struct Handle {
    core: Arc<Core>,
    default: Namespace,
    medium: Medium,
    /// Submits the batches of [`Db::write_async`]. Started on first use.
    write_thread: OnceLock<Arc<ThreadPool>>,
}

/// Where the files of a database are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Medium {
    /// In a file system that the caller can reach.
    Directory,
    /// In memory that only this database can reach.
    Memory,
}

impl Handle {
    /// Makes a namespace handle that can reach this database.
    fn namespace(self: &Arc<Self>, tree: Arc<Tree>) -> Namespace {
        tree.owner.get_or_init(|| Arc::downgrade(self) as _);
        Namespace(tree)
    }

    /// What a scan must hold: a reference that keeps the database open, and the snapshot `pin` if it has one.
    fn holds(self: &Arc<Self>, pin: Option<SeqNo>) -> Holds {
        let owner = Some(Arc::clone(self) as _);
        Holds { pin, owner }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // Pending writers already received the error, and `drop` cannot return it.
        let _ = close(&self.core, None);
    }
}

impl Db {
    /// Opens the database in `dir`, and recovers it if it was not closed cleanly.
    ///
    /// The path is resolved once, so the working directory and symbolic links may change afterwards. If the directory
    /// itself is moved, removed or replaced, calls that need to open or create a file fail. Nothing is written to a
    /// directory that takes its place.
    ///
    /// Errors: it is [open elsewhere](Error::Locked); it does not exist and `create_if_missing` is off; it is damaged
    /// (nothing is changed); its format is newer than this build.
    ///
    /// ```
    /// # use firn_engine::{Db, Options};
    /// # let root = tempfile::tempdir().unwrap();
    /// # let dir = root.path().join("db");
    /// let db = Db::open(&dir, Options::default())?;
    /// db.insert("a", "1")?;
    /// db.close()?;
    /// assert_eq!(Db::open(&dir, Options::default())?.fetch("a")?.unwrap(), "1");
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn open(dir: impl AsRef<Path>, options: Options) -> Result<Self> {
        Self::open_with_clock(dir.as_ref(), options, Arc::new(SystemClock::new()))
    }

    /// Like [`Db::open`], with the clock that decides expiry.
    #[doc(hidden)]
    pub fn open_with_clock(dir: &Path, options: Options, clock: Arc<dyn Clock>) -> Result<Self> {
        let mut env = Env::os(options.background_threads.max(1));
        env.clock = clock;
        let dir = env.fs.resolve(dir)?;
        let guard = GuardedFs::new(env.fs, &dir);
        env.fs = Arc::clone(&guard) as _;
        let db = Self::open_with(env, dir, options)?;
        guard.arm();
        Ok(db)
    }

    /// Like [`Db::open`], with the caller's file system, clock and executor. To notice a replaced directory, wrap the
    /// file system in a [`GuardedFs`].
    ///
    /// ```
    /// # use firn_engine::{Db, Env, Options};
    /// # let root = tempfile::tempdir().unwrap();
    /// # let dir = root.path().join("db");
    /// let env = Env::os(4); // both databases share these background threads
    /// let db = Db::open_with(env.clone(), dir.join("one"), Options::default())?;
    /// let other = Db::open_with(env, dir.join("two"), Options::default())?;
    /// assert_ne!(db.dir(), other.dir());
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn open_with(env: Env, dir: impl AsRef<Path>, options: Options) -> Result<Self> {
        let core = recovery::open(env, dir.as_ref(), options)?;
        Self::of(core, Medium::Directory)
    }

    /// Opens the database in `dir` as the state machine of a replicated log, without a WAL. Read through the [`Db`] and
    /// write through the [`Applier`]. See [`crate::state_machine`].
    ///
    /// Errors: as for [`Db::open`], or the WAL holds unflushed operations because the database was not closed cleanly.
    #[doc(hidden)]
    pub fn open_external(
        env: Env,
        dir: impl AsRef<Path>,
        options: Options,
        log: Arc<dyn ExternalLog>,
    ) -> Result<(Self, Applier)> {
        let core = recovery::open_external(env, dir.as_ref(), options, log)?;
        let applier = Applier::new(Arc::clone(&core));
        Ok((Self::of(core, Medium::Directory)?, applier))
    }

    fn of(core: Arc<Core>, medium: Medium) -> Result<Self> {
        let tree = core.trees.load().get(NamespaceId::default()).cloned();
        let default = tree.ok_or_else(|| Error::NamespaceNotFound(DEFAULT_NAMESPACE.into()))?;
        Ok(Self {
            handle: Arc::new(Handle {
                core,
                default: Namespace(default),
                medium,
                write_thread: OnceLock::new(),
            }),
        })
    }

    pub(crate) fn core(&self) -> &Arc<Core> {
        &self.handle.core
    }

    /// The database directory, as [resolved](firn_io::fs::Fs::resolve) when it was opened.
    ///
    /// ```
    /// # let root = tempfile::tempdir().unwrap();
    /// # let dir = root.path().join("db");
    /// # let db = firn_engine::Db::builder().open(&dir)?;
    /// assert!(db.dir().is_absolute());
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn dir(&self) -> &Path {
        &self.core().dir
    }

    // ---- formats --------------------------------------------------------------------------------

    /// The format version, see [`crate::base::formats`].
    #[doc(hidden)]
    pub fn format_level(&self) -> u16 {
        self.core().versions.format_level()
    }

    /// Call before storing data that requires format version `level`. A standalone database is upgraded durably and
    /// irreversibly if necessary. Builds that do not support the version then refuse to open it.
    ///
    /// Errors: [`Error::FormatLevel`] on a cluster node, where the cluster must be upgraded first; this build does not
    /// support the version; a write fails.
    #[doc(hidden)]
    pub fn need_format_level(&self, level: u16) -> Result<()> {
        let core = self.core();
        let has = core.versions.format_level();
        if has >= level {
            return Ok(());
        }
        if let Some(detail) = formats::unknown(level) {
            return Err(Error::UnsupportedFormat(detail));
        }
        core.check_open()?;
        if core.external.is_some() {
            return Err(Error::FormatLevel { needs: level, has });
        }
        let raised = core.run_as_job(|| core.raise_format_version(level));
        core.schedule_soon();
        raised
    }

    // ---- namespaces -----------------------------------------------------------------------------

    /// The namespace named "default", which always exists.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// db.insert("a", "1")?;
    /// assert_eq!(db.default_namespace().get("a")?.unwrap(), "1");
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn default_namespace(&self) -> Namespace {
        self.handle.namespace(Arc::clone(&self.handle.default.0))
    }

    /// Looks up a namespace by name. Errors: it does not exist.
    ///
    /// ```
    /// # use firn_engine::Error;
    /// # let db = firn_engine::Db::in_memory()?;
    /// db.create_namespace("users")?;
    /// assert_eq!(db.namespace("users")?.name(), "users");
    /// assert!(matches!(db.namespace("orders"), Err(Error::NamespaceNotFound(_))));
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn namespace(&self, name: &str) -> Result<Namespace> {
        self.core().check_open()?;
        let tree = self.core().trees.load().by_name(name).cloned();
        tree.map(|tree| self.handle.namespace(tree))
            .ok_or_else(|| Error::NamespaceNotFound(name.into()))
    }

    /// All namespaces, in creation order.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// db.create_namespace("users")?;
    /// assert!(db.namespaces().iter().map(|namespace| namespace.name()).eq(["default", "users"]));
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn namespaces(&self) -> Vec<Namespace> {
        self.core()
            .trees
            .load()
            .iter()
            .cloned()
            .map(|tree| self.handle.namespace(tree))
            .collect()
    }

    /// Creates a namespace, durably. Errors: the name is taken, empty or too long.
    ///
    /// ```
    /// # use firn_engine::Error;
    /// # let db = firn_engine::Db::in_memory()?;
    /// db.create_namespace("users")?;
    /// assert!(matches!(db.create_namespace("users"), Err(Error::NamespaceExists(_))));
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn create_namespace(&self, name: &str) -> Result<Namespace> {
        self.create(name, None)
    }

    /// Like [`Db::create_namespace`], with a given ID, for replaying another database's writes. Also fails if the ID is
    /// taken.
    #[doc(hidden)]
    pub fn create_numbered_namespace(&self, name: &str, id: NamespaceId) -> Result<Namespace> {
        self.create(name, Some(id))
    }

    fn create(&self, name: &str, id: Option<NamespaceId>) -> Result<Namespace> {
        let core = self.core();
        core.check_open()?;
        core.log()?;
        if name.is_empty() {
            return Err(Error::InvalidArgument("a namespace needs a name".into()));
        }
        if name.len() > MAX_NAMESPACE_BYTES {
            return Err(Error::LimitExceeded {
                limit: "namespace_bytes",
                max: MAX_NAMESPACE_BYTES as u64,
                actual: name.len() as u64,
            });
        }
        let _exclusive = core.namespace_change.lock();
        core.check_open()?;
        if core.trees.load().by_name(name).is_some() {
            return Err(Error::NamespaceExists(name.into()));
        }
        // Namespace changes are ordered with writes, so earlier writes must become durable first.
        let log = core.log()?;
        core.sync_log(log, log.appended())?;
        let (id, levels) = core.versions.create_namespace(name, id)?;
        let tree = Arc::new(Tree::new(id, name.into(), levels, Arc::clone(&core.chunks)));
        let _no_write = core.commit_lock();
        let mut trees = (**core.trees.load()).clone();
        trees.insert(Arc::clone(&tree));
        core.trees.store(Arc::new(trees));
        core.count_namespace();
        Ok(self.handle.namespace(tree))
    }

    /// Returns the namespace with this name, creating it if necessary.
    ///
    /// ```
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let db = firn_engine::Db::open(dir.path().join("db"), firn_engine::Options::default())?;
    /// let users = db.namespace_or_create("users")?;
    /// let mut batch = firn_engine::WriteBatch::new();
    /// batch.put(&users, b"1", b"Ada")?;
    /// db.write(batch, &firn_engine::WriteOptions::sync())?;
    /// assert_eq!(db.get_in(&users, b"1")?.unwrap(), b"Ada");
    /// assert!(db.get(b"1")?.is_none()); // the default namespace has keys of its own
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn namespace_or_create(&self, name: &str) -> Result<Namespace> {
        loop {
            match self.namespace(name) {
                Err(Error::NamespaceNotFound(_)) => {}
                result => return result,
            }
            match self.create_namespace(name) {
                Err(Error::NamespaceExists(_)) => {}
                result => return result,
            }
        }
    }

    /// Durably removes a namespace and its data. The space is freed once no scan reads it.
    ///
    /// Errors: the namespace does not exist or is the default one. After an I/O error it is inaccessible until the drop
    /// is retried or the next open determines the outcome.
    ///
    /// ```
    /// # use firn_engine::Error;
    /// # let db = firn_engine::Db::in_memory()?;
    /// let users = db.create_namespace("users")?;
    /// db.drop_namespace("users")?;
    /// assert!(matches!(users.get("1"), Err(Error::NamespaceNotFound(_))));
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn drop_namespace(&self, name: &str) -> Result<()> {
        let core = self.core();
        core.check_open()?;
        core.log()?;
        let _exclusive = core.namespace_change.lock();
        core.check_open()?;
        let present = core.trees.load().by_name(name).cloned();
        // This call may be the retry of a failed drop.
        let partly_dropped = || {
            let dropping = core.leaving.lock();
            dropping.iter().find(|tree| &*tree.name == name).cloned()
        };
        let Some(tree) = present.or_else(partly_dropped) else {
            return Err(Error::NamespaceNotFound(name.into()));
        };
        if tree.id == NamespaceId::default() {
            return Err(Error::InvalidArgument(
                "the default namespace cannot be dropped".into(),
            ));
        }
        let log = core.log()?;
        let (last, end) = {
            let mut commit = core.commit_lock();
            if !tree.is_dropped() {
                core.log_drop(&mut commit, &tree)?;
                core.leaving.lock().push(Arc::clone(&tree));
            }
            core.uncount_memtables(tree.set_dropped());
            core.overview.forget(&tree);
            core.forget_collection_debt(&tree);
            core.space.record(tree.id, Footprint::default());
            let mut trees = (**core.trees.load()).clone();
            trees.remove(tree.id);
            core.trees.store(Arc::new(trees));
            (commit.last_seqno, log.appended())
        };
        core.sync_log(log, end)
            .map_err(Error::with_unknown_outcome)?;
        // Wait for the tree's running jobs. That is brief: no new job starts for a dropped tree, and a running
        // compaction stops within a few entries.
        let has_job = || tree.flushing.load(Ordering::Acquire) || tree.is_being_compacted();
        core.wait_for(|_| (!has_job()).then_some(()));
        match core.versions.drop_namespace(tree.id, last) {
            // The drop is durable in the WAL. The manifest is updated once there is space, which the drop may free.
            Err(error) if error.is_out_of_space() => scheduler::disk_full(core, &error.to_string()),
            dropped => {
                dropped?;
                core.leaving.lock().retain(|other| other.id != tree.id);
                core.overview.forget_needs(&tree, &tree.needs_log_from());
                scheduler::room::request(core, &mut core.work.lock());
            }
        }
        scheduler::schedule(core);
        Ok(())
    }

    // ---- writes ---------------------------------------------------------------------------------

    /// Sets a key in the default namespace; durable on return. Returns its version. [`Db::insert`] takes strings.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// let first = db.put(b"a", b"1")?;
    /// assert!(db.put(b"a", b"2")? > first);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn put(&self, key: &[u8], value: &[u8]) -> Result<SeqNo> {
        let mut batch = WriteBatch::with_capacity(key.len() + value.len() + 16);
        batch.put(&self.handle.default, key, value)?;
        Ok(self.core().write(&mut batch, &WriteOptions::sync())?.last)
    }

    /// Removes a key from the default namespace; durable on return. Returns the version of the
    /// removal. [`Db::remove`] takes a string.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// db.put(b"a", b"1")?;
    /// db.delete(b"a")?;
    /// assert!(db.get(b"a")?.is_none());
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn delete(&self, key: &[u8]) -> Result<SeqNo> {
        let mut batch = WriteBatch::with_capacity(key.len() + 16);
        batch.delete(&self.handle.default, key)?;
        Ok(self.core().write(&mut batch, &WriteOptions::sync())?.last)
    }

    /// Writes a batch atomically and waits for the durability that `options` request.
    ///
    /// Errors: nothing is written if a condition fails, a namespace does not exist, the disk is full or a write stall
    /// rejects the batch. After a WAL failure the database accepts no more writes, and the batch may have been written
    /// if [`Error::is_outcome_unknown`] is true.
    ///
    /// ```
    /// # use firn_engine::{WriteBatch, WriteOptions};
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// let mut batch = WriteBatch::new();
    /// batch.insert(&users, "1", "Ada")?.remove(&users, "2")?;
    /// db.write(batch, &WriteOptions::sync())?;
    /// assert_eq!(users.get("1")?.unwrap(), "Ada");
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn write(&self, mut batch: WriteBatch, options: &WriteOptions) -> Result<Commit> {
        self.core().write(&mut batch, options)
    }

    /// Like [`Db::write`], but borrows the batch, so that it can be reused or written again.
    ///
    /// ```
    /// # use firn_engine::{WriteBatch, WriteOptions};
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// let mut batch = WriteBatch::new();
    /// for name in ["Ada", "Grace"] {
    ///     batch.clear();
    ///     db.write_reusing(batch.insert(&users, name, "")?, &WriteOptions::buffered())?;
    /// }
    /// assert_eq!(users.iter().count(), 2);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn write_reusing(&self, batch: &mut WriteBatch, options: &WriteOptions) -> Result<Commit> {
        self.core().write(batch, options)
    }

    /// Assigns a batch its position in the write order without waiting for the acknowledgement. The call can still
    /// block, for example in a write stall; [`Db::write_async`] cannot. Errors as [`Db::write`].
    ///
    /// ```
    /// # use firn_engine::{WriteBatch, WriteOptions};
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// # pollster::block_on(async {
    /// let mut batch = WriteBatch::new();
    /// batch.insert(&users, "1", "Ada")?;
    /// let ticket = db.submit(batch, &WriteOptions::sync())?;
    /// ticket.wait()?; // or `ticket.await?`
    /// assert_eq!(users.get("1")?.unwrap(), "Ada");
    /// # Ok::<(), firn_engine::Error>(()) })?;
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn submit(&self, mut batch: WriteBatch, options: &WriteOptions) -> Result<Ticket> {
        self.core().submit(&mut batch, options)
    }

    /// Like [`Db::submit`], but borrows the batch, so that it can be reused or submitted again.
    ///
    /// ```
    /// # use firn_engine::{WriteBatch, WriteOptions};
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// let mut batch = WriteBatch::new();
    /// let first = db.submit_reusing(batch.insert(&users, "1", "Ada")?, &WriteOptions::sync())?;
    /// batch.clear();
    /// let second = db.submit_reusing(batch.insert(&users, "2", "Grace")?, &WriteOptions::sync())?;
    /// second.wait()?; // one fsync serves both
    /// assert!(first.is_acked());
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn submit_reusing(&self, batch: &mut WriteBatch, options: &WriteOptions) -> Result<Ticket> {
        self.core().submit(batch, options)
    }

    /// Like [`Db::submit_reusing`], but a failed condition is reported at once, although the write that it conflicts
    /// with may not be durable yet. The caller must retry, and must not reveal the failure.
    ///
    /// `holds_at` is a version at which the conditions are known to hold: they are checked only if something was
    /// written after it. If the caller built all conditions from reads of keys that do not expire, it may pass the
    /// database's latest version from before the first of those reads. The batch's read set is checked in any case.
    #[doc(hidden)]
    pub fn submit_optimistic(
        &self,
        batch: &mut WriteBatch,
        options: &WriteOptions,
        holds_at: Option<SeqNo>,
    ) -> Result<Ticket> {
        self.core()
            .submit_as(batch, options, Caller::Optimistic { holds_at })
    }

    /// The version of the latest acknowledged write.
    #[doc(hidden)]
    pub fn last_seqno(&self) -> SeqNo {
        self.core().snapshots.published()
    }

    /// Skips the versions up to `last`, so that a restore can give writes the same versions as in a shard's history.
    /// The skip is not logged in the WAL. So it survives a restart only if a write follows, and a watch that starts
    /// before the skipped versions fails as too old.
    #[doc(hidden)]
    pub fn skip_versions_to(&self, last: SeqNo) -> Result<()> {
        let core = self.core();
        core.check_open()?;
        let log = core.log()?;
        if last >= SeqNo::MAX {
            let detail = format!("version {last} is out of range");
            return Err(Error::InvalidArgument(detail));
        }
        let mut commit = core.commit_lock();
        if last > commit.last_seqno {
            commit.last_seqno = last;
            let published = core.snapshots.number();
            commit
                .unpublished
                .place(published, last, log.appended(), false);
        }
        Ok(())
    }

    /// Makes everything written so far durable, buffered writes too.
    ///
    /// ```
    /// # use firn_engine::{WriteBatch, WriteOptions};
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// let mut batch = WriteBatch::new();
    /// batch.insert(&users, "1", "Ada")?;
    /// db.write(batch, &WriteOptions::buffered())?;
    /// db.sync()?;
    /// assert_eq!(db.stats().log.unsynced_bytes, 0);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn sync(&self) -> Result<()> {
        self.core().check_open()?;
        let log = self.core().log()?;
        self.core().sync_log(log, log.appended())
    }

    // ---- reads ----------------------------------------------------------------------------------

    /// The value of a key in the default namespace. [`Db::fetch`] takes a string.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// db.put(b"a", b"1")?;
    /// assert_eq!(db.get(b"a")?.unwrap(), b"1");
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        Ok(self
            .core()
            .get_now(&self.handle.default.0, key)?
            .map(|entry| entry.value))
    }

    /// The value of a key.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// users.put("1", "Ada")?;
    /// assert_eq!(db.get_in(&users, b"1")?.unwrap(), "Ada");
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn get_in(&self, namespace: &Namespace, key: &[u8]) -> Result<Option<Value>> {
        Ok(self.get_entry(namespace, key)?.map(|entry| entry.value))
    }

    /// The value of a key with its version and expiry.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// let version = users.put("1", "Ada")?;
    /// assert_eq!(db.get_entry(&users, b"1")?.unwrap().version, version);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn get_entry(&self, namespace: &Namespace, key: &[u8]) -> Result<Option<Entry>> {
        let tree = namespace.unchecked_tree_in(self.core())?;
        self.core().get_now(&tree, key)
    }

    /// Like [`Db::get_entry`], but also sees unacknowledged writes up to `at_least`. They may be lost in a crash, so
    /// the caller must not expose them before they are durable. It must either write on the condition that the version
    /// is unchanged, or wait for the write's [`Ticket`] before replying. [`SeqNo::MAX`] reads the newest version, and
    /// may see part of a batch.
    #[doc(hidden)]
    pub fn get_entry_at_least(
        &self,
        namespace: &Namespace,
        key: &[u8],
        at_least: SeqNo,
    ) -> Result<Option<Entry>> {
        let tree = namespace.unchecked_tree_in(self.core())?;
        self.core().get_at_least(&tree, key, at_least)
    }

    /// Like [`Db::get_entry_at_least`], for a part of the value.
    #[doc(hidden)]
    pub fn get_part(
        &self,
        namespace: &Namespace,
        key: &[u8],
        at_least: SeqNo,
        select: SelectPart<'_>,
    ) -> Result<Option<EntryPart>> {
        let core = self.core();
        let tree = &*namespace.tree_in(core)?;
        // Load the state before the published sequence number. Then every version that the state's files have dropped
        // was superseded by one that this read sees.
        let state = tree.state();
        let snapshot = core.snapshots.published().max(at_least);
        core.get_part_at(tree, &state, (key, snapshot), select)
    }

    /// Reads several keys from one snapshot. The results are in the order of `keys`.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// users.put("1", "Ada")?;
    /// let entries = db.multi_get(&users, &[b"1", b"2"])?;
    /// assert!(matches!(entries[..], [Some(_), None]));
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn multi_get(&self, namespace: &Namespace, keys: &[&[u8]]) -> Result<Vec<Option<Entry>>> {
        let core = self.core();
        let tree = namespace.tree_in(core)?;
        let state = tree.state();
        let snapshot = core.snapshots.published();
        core.multi_get_at(&tree, &state, keys, snapshot)
    }

    /// Loads the data that later reads of `keys` need from the disk, with all disk reads in flight at once. The data is
    /// then in the block cache or the page cache.
    ///
    /// ```
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// # users.put("1", "Ada")?;
    /// # db.flush()?;
    /// db.prefetch(&users, &[b"1", b"2"])?;
    /// assert_eq!(users.get("1")?.unwrap(), "Ada");
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn prefetch(&self, namespace: &Namespace, keys: &[&[u8]]) -> Result<()> {
        let tree = namespace.tree_in(self.core())?;
        self.core().prefetch(&tree, keys)
    }

    /// Like [`prefetch`](Self::prefetch), for reads of a part of each value. An empty part needs no blob file.
    #[doc(hidden)]
    pub fn prefetch_parts(
        &self,
        namespace: &Namespace,
        keys: &[&[u8]],
        select: SelectPart<'_>,
    ) -> Result<()> {
        let tree = namespace.tree_in(self.core())?;
        self.core().prefetch_parts(&tree, keys, select)
    }

    /// Loads into the CPU caches what reads and writes of these keys need from the active memtable. Searching for many
    /// keys at once overlaps the cache misses.
    #[doc(hidden)]
    pub fn warm_up(&self, namespace: &Namespace, keys: &[&[u8]]) {
        let state = namespace.0.state();
        let mut descents = Vec::with_capacity(keys.len());
        state
            .active
            .get_many(keys, SeqNo::MAX, &mut descents, |_, found| {
                std::hint::black_box(found);
            });
    }

    /// Opens a scan over a snapshot of the current state.
    ///
    /// ```
    /// # use firn_engine::ScanOptions;
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// users.put("1", "Ada")?;
    /// let mut scan = db.scan(&users, ScanOptions::within("1".."5"))?;
    /// assert!(scan.next()?);
    /// assert_eq!(scan.value(), b"Ada"); // borrowed, not copied
    /// assert!(!scan.next()?);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn scan(&self, namespace: &Namespace, options: ScanOptions) -> Result<Scan> {
        let core = self.core();
        let tree = namespace.tree_in(core)?;
        let state = tree.pin_state();
        let snapshot = core.snapshots.published();
        core.scan_holding(&tree, state, snapshot, self.handle.holds(None), options)
    }

    /// Like [`Db::scan`], but also sees unacknowledged writes, as [`Db::get_entry_at_least`] does at [`SeqNo::MAX`].
    #[doc(hidden)]
    pub fn scan_newest(&self, namespace: &Namespace, options: ScanOptions) -> Result<Scan> {
        self.scan_unpinned(namespace, SeqNo::MAX, options)
    }

    /// Scans at a version that no snapshot pins. A flush or compaction may have dropped entries that were overwritten
    /// after `version`. The scan then omits those keys or returns older values, so the caller must verify the result.
    #[doc(hidden)]
    pub fn scan_unpinned(
        &self,
        namespace: &Namespace,
        version: SeqNo,
        options: ScanOptions,
    ) -> Result<Scan> {
        let core = self.core();
        let tree = namespace.tree_in(core)?;
        let state = tree.pin_state();
        core.scan_holding(&tree, state, version, self.handle.holds(None), options)
    }

    /// Takes a consistent snapshot of all namespaces.
    ///
    /// ```
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let db = firn_engine::Db::open(dir.path().join("db"), firn_engine::Options::default())?;
    /// db.put(b"a", b"1")?;
    /// let before = db.snapshot();
    /// db.put(b"a", b"2")?;
    /// assert_eq!(before.get(&db.default_namespace(), b"a")?.unwrap(), b"1");
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            handle: Arc::clone(&self.handle),
            seqno: self.core().snapshots.pin(),
        }
    }

    /// Whether nothing in `reads` has been written since the version at which it was read. Every put, delete and range
    /// delete counts, even if it is not acknowledged yet or left the value as it was, and so does dropping the
    /// namespace. The expiry of the set is not checked. Only data newer than the reads is searched, so recent reads
    /// need no disk.
    ///
    /// The answer is exact while a [`Snapshot`] at or before the oldest read is held. Without one, it is also false if
    /// a compaction may have removed the traces of a newer write, or if the database was reopened after such a write.
    /// Do not keep a set across a crash, after which the versions of lost writes are used again.
    ///
    /// ```
    /// # use firn_engine::ReadSet;
    /// # let db = firn_engine::Db::in_memory()?;
    /// # let users = db.namespace_or_create("users")?;
    /// let snapshot = db.snapshot();
    /// let mut reads = ReadSet::new();
    /// reads.add_key(&users, b"1", snapshot.seqno());
    /// assert!(db.is_unchanged(&reads)?);
    /// users.put("1", "Ada")?;
    /// assert!(!db.is_unchanged(&reads)?);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn is_unchanged(&self, reads: &ReadSet) -> Result<bool> {
        self.core().check_open()?;
        self.core().is_unchanged(reads)
    }

    // ---- changes --------------------------------------------------------------------------------

    /// Opens a changefeed: every durable batch from a version on, in order. See [`Watch`].
    ///
    /// Errors: [`Error::WatchTooOld`]; the version is in the future; the filter is invalid or names an unknown
    /// namespace.
    ///
    /// ```
    /// # use firn_engine::WatchOptions;
    /// # let db = firn_engine::Db::in_memory()?;
    /// let mut watch = db.watch(WatchOptions::default())?;
    /// let version = db.insert("a", "1")?;
    /// assert_eq!(watch.next().unwrap()?.version(), version);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn watch(&self, options: WatchOptions) -> Result<Watch> {
        Watch::open(self.core(), options)
    }

    /// Like [`Db::watch`], but changes that have left the memory of a cluster node are read from its external log. So
    /// any step may wait for the disk, as it may in a database with its own WAL.
    #[doc(hidden)]
    pub fn watch_retained(&self, options: WatchOptions) -> Result<Watch> {
        Watch::open_retained(self.core(), options)
    }

    /// Opens an unfiltered, [internal](Watch::internal) watch that skips batches that only copy keys from another
    /// database. It may get a record without events in place of such a batch, so copies do not shorten the history that
    /// it can read. It reaches as far back as [`Db::watch_retained`]. Version 0 stands for the oldest retained version.
    ///
    /// Errors: as for [`Db::watch`], except that a version that is too old is reported by the watch's first step, not
    /// by this call.
    #[doc(hidden)]
    pub fn watch_without_copies(&self, from: Option<SeqNo>) -> Result<Watch> {
        Watch::open_without_copies(self.core(), from)
    }

    /// The oldest version that a watch can begin at now.
    ///
    /// ```
    /// # use firn_engine::WatchOptions;
    /// # let db = firn_engine::Db::in_memory()?;
    /// let version = db.insert("a", "1")?;
    /// let mut history = db.watch(WatchOptions::from(db.oldest_watchable()?))?;
    /// assert_eq!(history.next().unwrap()?.version(), version);
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn oldest_watchable(&self) -> Result<SeqNo> {
        self.core().oldest_watchable()
    }

    /// Like [`Db::oldest_watchable`], for a watch that may also read an external log.
    #[doc(hidden)]
    pub fn oldest_resumable(&self) -> Result<SeqNo> {
        let oldest = self.oldest_watchable()?;
        let external = self.core().external.as_ref();
        let in_log = external.and_then(|external| external.log.oldest_change());
        Ok(in_log.map_or(oldest, |in_log| in_log.min(oldest)))
    }

    /// Retains the WAL from version `from` regardless of age, up to `max_bytes`, unless the disk is full. `others`
    /// limits [`Options::changefeed_bytes`], the retention for other readers. Each call overrides the previous one.
    /// Errors: as for [`Db::watch`].
    #[doc(hidden)]
    pub fn keep_log(&self, from: SeqNo, (max_bytes, others): (u64, u64)) -> Result<()> {
        self.core().check_open()?;
        self.core().keep_log(from, (max_bytes, others))
    }

    /// Retains fewer changes than the options allow, from the next flush on. Each call overrides the previous one.
    #[doc(hidden)]
    pub fn limit_changefeed(&self, limit: crate::feed::FeedLimit) {
        *self.core().feed.limit.lock() = Some(limit);
    }

    /// The limit of [`Db::limit_changefeed`], or else that of the options.
    #[doc(hidden)]
    pub fn changefeed_limit(&self) -> crate::feed::FeedLimit {
        self.core().feed_limit()
    }

    /// With an external log, calls `hook` on a background thread before each flush. Until it returns, a restart would
    /// replay the writes of that flush. Replaces the previous hook.
    #[doc(hidden)]
    pub fn set_flush_hook(&self, hook: Arc<dyn Fn() + Send + Sync>) {
        if let Some(external) = &self.core().external {
            *external.flush_hook.0.lock() = Some(hook);
        }
    }

    // ---- the handle -----------------------------------------------------------------------------

    /// Sets the event listener, replacing any previous one.
    ///
    /// ```
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let db = firn_engine::Db::open(dir.path().join("db"), firn_engine::Options::default())?;
    /// use firn_engine::{Event, EventListener, Severity};
    ///
    /// struct Print;
    ///
    /// impl EventListener for Print {
    ///     fn on_event(&self, event: &Event) {
    ///         if event.severity() >= Severity::Info {
    ///             eprintln!("{event}");
    ///         }
    ///     }
    /// }
    ///
    /// db.set_listener(std::sync::Arc::new(Print));
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn set_listener(&self, listener: Arc<dyn EventListener>) {
        self.core().observer.set_listener(listener);
    }

    /// Enables memory-mapped reads of uncached blocks, which saves a system call per block in the page cache. Mapped
    /// pages count toward the process's memory, on top of [`Options::memory_bytes`], until the kernel reclaims them. A
    /// `SIGBUS` handler turns failed reads into errors, so the program must not replace that handler while it reads.
    ///
    /// ```
    /// # let root = tempfile::tempdir().unwrap();
    /// # let dir = root.path().join("db");
    /// # let db = firn_engine::Db::builder().open(&dir)?;
    /// db.map_tables();
    /// db.insert("a", "1")?;
    /// db.flush()?;
    /// assert_eq!(db.fetch("a")?.unwrap(), "1");
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn map_tables(&self) {
        self.core().map_tables();
    }

    /// Flushes the memtables, syncs the WAL, stops background work and unlocks the directory. Later calls, including
    /// reads from a [`Snapshot`], return [`Error::Closed`]. Closing again does nothing. An open scan stays usable until
    /// the directory is reopened, which may remove its files.
    ///
    /// Errors: the WAL fsync failed. The directory is unlocked anyway. Inside a listener or a callback, the call cannot
    /// wait: it returns [`Error::Closed`], and the database closes in the background.
    ///
    /// ```
    /// # use firn_engine::Error;
    /// # let db = firn_engine::Db::in_memory()?;
    /// db.close()?;
    /// assert!(matches!(db.fetch("a"), Err(Error::Closed(_))));
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn close(&self) -> Result<()> {
        close(self.core(), None)
    }

    /// Like [`Db::close`], but limits the time spent flushing. Unflushed data stays in the WAL and slows the next open.
    ///
    /// ```
    /// # use firn_engine::Error;
    /// # let db = firn_engine::Db::in_memory()?;
    /// db.close_within(std::time::Duration::from_secs(5))?;
    /// assert!(matches!(db.fetch("a"), Err(Error::Closed(_))));
    /// # Ok::<(), firn_engine::Error>(())
    /// ```
    pub fn close_within(&self, timeout: Duration) -> Result<()> {
        close(self.core(), Some(timeout))
    }
}

/// A consistent view of all namespaces: reads see exactly the operations up to its sequence number. While it is held,
/// data that is deleted or overwritten later keeps its disk space, and the database stays open unless it is closed
/// explicitly.
#[derive(Debug)]
pub struct Snapshot {
    handle: Arc<Handle>,
    seqno: SeqNo,
}

impl Clone for Snapshot {
    fn clone(&self) -> Self {
        self.core().snapshots.pin_again(self.seqno);
        Self {
            handle: Arc::clone(&self.handle),
            seqno: self.seqno,
        }
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        self.core().unpin(self.seqno);
    }
}

impl Snapshot {
    pub(crate) fn core(&self) -> &Arc<Core> {
        &self.handle.core
    }

    /// The newest sequence number visible in the snapshot.
    pub fn seqno(&self) -> SeqNo {
        self.seqno
    }

    /// The value of a key.
    pub fn get(&self, namespace: &Namespace, key: &[u8]) -> Result<Option<Value>> {
        Ok(self.get_entry(namespace, key)?.map(|entry| entry.value))
    }

    /// The value of a key with its version and expiry.
    pub fn get_entry(&self, namespace: &Namespace, key: &[u8]) -> Result<Option<Entry>> {
        let tree = namespace.tree_in(self.core())?;
        self.core().get_at(&tree, &tree.state(), key, self.seqno)
    }

    /// Like [`Snapshot::get_entry`], for a part of the value.
    #[doc(hidden)]
    pub fn get_part(
        &self,
        namespace: &Namespace,
        key: &[u8],
        select: SelectPart<'_>,
    ) -> Result<Option<EntryPart>> {
        let tree = &*namespace.tree_in(self.core())?;
        self.core()
            .get_part_at(tree, &tree.state(), (key, self.seqno), select)
    }

    /// Reads several keys. The results are in the order of `keys`.
    pub fn multi_get(&self, namespace: &Namespace, keys: &[&[u8]]) -> Result<Vec<Option<Entry>>> {
        let tree = namespace.tree_in(self.core())?;
        let state = tree.state();
        self.core().multi_get_at(&tree, &state, keys, self.seqno)
    }

    /// Opens a scan.
    pub fn scan(&self, namespace: &Namespace, options: ScanOptions) -> Result<Scan> {
        self.scan_as_of(namespace, options, self.core().expiry_horizon.time_ms())
    }

    /// Opens a scan that omits what has expired at `now_ms`, which is the current time or a pinned one.
    pub(crate) fn scan_as_of(
        &self,
        namespace: &Namespace,
        options: ScanOptions,
        now_ms: u64,
    ) -> Result<Scan> {
        self.scan_with(namespace, options, now_ms, ReadOptions::default())
    }

    fn scan_with(
        &self,
        namespace: &Namespace,
        options: ScanOptions,
        now_ms: u64,
        read: ReadOptions,
    ) -> Result<Scan> {
        let tree = namespace.tree_in(self.core())?;
        // The scan takes its own pin because it may outlive the snapshot.
        self.core().snapshots.pin_again(self.seqno);
        let state = tree.pin_state();
        let holds = self.handle.holds(Some(self.seqno));
        let at = ScanAt {
            snapshot: self.seqno,
            now_ms,
            read,
        };
        let scan = self.core().open_scan(&tree, state, holds, options, at);
        if let Err(error) = &scan {
            self.core().note_error(error);
            self.core().snapshots.unpin(self.seqno);
        }
        scan
    }
}

/// Closes the database on a new thread. On one of the database's own threads, closing would deadlock: it waits for jobs
/// that are queued for that thread.
fn close_in_background(core: Arc<Core>, timeout: Option<Duration>) {
    let mut exec: Arc<dyn Executor> = Arc::clone(&core.env.exec);
    if !exec.is_stepped() {
        exec = Arc::new(ThreadPool::named("firn-close", 1));
    }
    let own_thread = (!exec.is_stepped()).then(|| Arc::clone(&exec));
    let job = move || {
        // Ignore the result: pending writers get the error, and there is no caller to return it to.
        let _ = close(&core, timeout);
        // Drop the core before the pool. Dropping the core may wait for the callback's thread. If that thread held the
        // last reference to the pool, it would wait for this thread in turn.
        drop(core);
        drop(own_thread);
    };
    exec.submit(Priority::High, Box::new(job));
}

fn close(core: &Arc<Core>, timeout: Option<Duration>) -> Result<()> {
    if core.log.is_none() && core.external.is_none() {
        core.closed.store(true, Ordering::Release);
        *core.lock.lock() = None;
        return Ok(());
    }
    if core.closed.load(Ordering::Acquire) {
        return Ok(());
    }
    if callback::is_running() {
        close_in_background(Arc::clone(core), timeout);
        return Err(Error::Closed(
            "a listener or a callback cannot wait for the database to close, so it is closing in the \
             background. To learn the result, close it from another thread instead",
        ));
    }
    // Flushing speeds up the next open. If it fails, the WAL still has all data.
    if core.poisoned.lock().is_none() && !core.disk_full.load(Ordering::Acquire) {
        let rotated = {
            let commit = core.commit_lock();
            core.trees
                .load()
                .iter()
                .try_for_each(|tree| core.rotate(&commit, tree).map(|_| ()))
        };
        let until = timeout.and_then(|timeout| core.env.clock.monotonic().checked_add(timeout));
        let _ = rotated.and_then(|()| scheduler::wait_for_flushes_until(core, until));
    }
    {
        // The commit lock ensures that every admitted write reaches the WAL before it is closed.
        let _no_write = core.commit_lock();
        if core.closed.swap(true, Ordering::AcqRel) {
            return Ok(());
        }
    }
    core.work_done.notify_all();
    core.feed.wake();
    // Wait for all manifest writers: once the directory is unlocked, another process may open it.
    let _no_change = core.namespace_change.lock();
    scheduler::wait_stopped(core);
    core.wait_for_rebalance();
    if core.external.is_some() {
        core.removals.finish();
        *core.lock.lock() = None;
        return Ok(());
    }
    let log = core.log()?;
    let synced = core.sync_log(log, log.appended());
    let result = synced.and_then(|()| log.close().map_err(|error| core.poison(&error)));
    core.fail_acks(&Error::Closed("the database is closed"));
    core.removals.finish();
    *core.lock.lock() = None;
    result
}
