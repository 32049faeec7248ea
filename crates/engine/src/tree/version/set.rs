//! The current version of every namespace. Versions change only through an edit, which is logged and synced to the
//! manifest before it is published.
//!
//! The set also allocates file numbers and namespace IDs. Two files or namespaces never share a number, even after a
//! crash: each edit records the next free number, recovery starts above every number that it sees, and files without an
//! edit are removed before their number can be reused. (Blob files of a replicated database are numbered differently;
//! see [`FileId::from_contents`].)
//!
//! # Failures
//!
//! If a manifest append fails, the edit may or may not be durable. The set keeps its old state and the edit's new
//! files, because a restart may find the edit. Before logging the next edit, it starts a new manifest without the
//! failed one. Once that manifest is active, the in-doubt files are deleted. The database therefore survives a full
//! disk without a restart. If an edit fails before it is appended, its new files are deleted immediately.
//!
//! A new manifest is also started at each open, because the old one may have a torn tail, and when the edits have grown
//! to several times the size of the initial snapshot.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};

use firn_io::Env;
use firn_io::wal::Lsn;
use parking_lot::Mutex;

use crate::base::error::{Error, Result};
use crate::base::filenames::{self, FileKind};
use crate::base::formats;
use crate::base::key::{FileId, NamespaceId, SeqNo};
use crate::tree::version::edit::{Applied, Op, VersionEdit};
use crate::tree::version::manifest::{self, ManifestWriter};
use crate::tree::version::replay::Replay;
use crate::tree::version::{BlobFile, FileClass, LevelFile, Purger, Version, VersionBuilder};

/// The name of the namespace that always exists, with number 0.
pub const DEFAULT_NAMESPACE: &str = "default";

/// A manifest shorter than this is not replaced.
const ROLL_BYTES: u64 = 1 << 20;
/// A manifest is replaced when it is this many times as long as its initial snapshot.
const ROLL_FACTOR: u64 = 4;

struct NamespaceState<T, B> {
    name: Arc<str>,
    flushed: SeqNo,
    version: Arc<Version<T, B>>,
}

impl<T, B> Clone for NamespaceState<T, B> {
    fn clone(&self) -> Self {
        Self {
            name: Arc::clone(&self.name),
            flushed: self.flushed,
            version: Arc::clone(&self.version),
        }
    }
}

/// Database-wide fields that edits change.
#[derive(Clone, Default)]
struct GlobalState {
    next_namespace: NamespaceId,
    last_seqno: SeqNo,
    log_start: Option<u64>,
    log_contiguous_from: Option<u64>,
    applied: Option<Applied>,
    applied_state: Option<Arc<[u8]>>,
    /// `None` means the oldest format version, which the manifest does not record.
    format_version: Option<u16>,
}

/// Everything that edits change.
struct State<T, B> {
    namespaces: BTreeMap<NamespaceId, NamespaceState<T, B>>,
    names: BTreeMap<Arc<str>, NamespaceId>,
    global: GlobalState,
    /// The version shared by all namespaces without files.
    empty: Arc<Version<T, B>>,
}

impl<T, B> Default for State<T, B> {
    fn default() -> Self {
        Self {
            namespaces: BTreeMap::new(),
            names: BTreeMap::new(),
            global: GlobalState::default(),
            empty: Arc::new(Version::empty()),
        }
    }
}

/// An edit's changes, staged on top of an unmodified state.
struct Staged<'s, T, B> {
    state: &'s State<T, B>,
    change: Change<T, B>,
}

struct Change<T, B> {
    /// `None` means that the namespace is dropped.
    namespaces: BTreeMap<NamespaceId, Option<NamespaceState<T, B>>>,
    names: BTreeMap<Arc<str>, Option<NamespaceId>>,
    global: GlobalState,
    removed: Vec<Arc<LevelFile<T>>>,
    removed_blobs: Vec<Arc<BlobFile<B>>>,
}

impl<T, B> State<T, B> {
    /// Computes the changes of `edit` without applying them. An error describes the inconsistency.
    fn stage(
        &self,
        edit: &VersionEdit,
        purger: Option<&Purger>,
    ) -> std::result::Result<Change<T, B>, String> {
        let mut staged = Staged {
            state: self,
            change: Change {
                namespaces: BTreeMap::new(),
                names: BTreeMap::new(),
                global: self.global.clone(),
                removed: Vec::new(),
                removed_blobs: Vec::new(),
            },
        };
        let mut builders: BTreeMap<NamespaceId, VersionBuilder<T, B>> = BTreeMap::new();
        for op in &edit.ops {
            staged.apply(op, &mut builders, purger)?;
        }
        for (id, builder) in builders {
            let built = builder.finish()?;
            staged.change.removed.extend(built.removed);
            staged.change.removed_blobs.extend(built.removed_blobs);
            staged.namespace_mut(id)?.version = Arc::new(built.version);
        }
        let global = &mut staged.change.global;
        global.next_namespace = global
            .next_namespace
            .max(edit.next_namespace.unwrap_or_default());
        global.last_seqno = global.last_seqno.max(edit.last_seqno.unwrap_or_default());
        global.log_start = global.log_start.max(edit.log_start);
        global.log_contiguous_from = global.log_contiguous_from.max(edit.log_whole_from);
        global.applied = global.applied.max(edit.applied);
        global.format_version = global.format_version.max(edit.format_level);
        if edit.applied_state.is_some() {
            global.applied_state.clone_from(&edit.applied_state);
        }
        Ok(staged.change)
    }

    /// Applies a staged change and returns the files that it removes.
    fn commit(&mut self, change: Change<T, B>) -> RemovedFiles<T, B> {
        for (id, namespace) in change.namespaces {
            match namespace {
                Some(namespace) => self.namespaces.insert(id, namespace),
                None => self.namespaces.remove(&id),
            };
        }
        for (name, id) in change.names {
            match id {
                Some(id) => self.names.insert(name, id),
                None => self.names.remove(&name),
            };
        }
        self.global = change.global;
        (change.removed, change.removed_blobs)
    }

    /// Returns an edit that recreates this state from an empty one.
    fn snapshot_edit(&self, next_file: FileId) -> VersionEdit {
        let mut ops = Vec::new();
        for (&namespace, tree) in &self.namespaces {
            ops.push(Op::CreateNamespace {
                id: namespace,
                name: tree.name.to_string(),
            });
            let blobs = tree.version.blobs().iter();
            ops.extend(blobs.map(|b| Op::AddBlob {
                namespace,
                meta: b.file.meta.clone(),
            }));
            let files = tree.version.all_files();
            ops.extend(files.map(|(level, file)| Op::AddFile {
                namespace,
                level,
                meta: file.described(),
            }));
            ops.push(Op::Flushed {
                namespace,
                seqno: tree.flushed,
            });
        }
        let global = self.global.clone();
        VersionEdit {
            ops,
            next_file: Some(next_file),
            next_namespace: Some(global.next_namespace),
            last_seqno: Some(global.last_seqno),
            log_start: global.log_start,
            log_whole_from: global.log_contiguous_from,
            applied: global.applied,
            applied_state: global.applied_state,
            format_level: global.format_version,
            snapshot_end: false,
        }
    }
}

/// Removed SSTables and blob files.
type RemovedFiles<T, B> = (Vec<Arc<LevelFile<T>>>, Vec<Arc<BlobFile<B>>>);

impl<T, B> Staged<'_, T, B> {
    /// Returns a namespace with the changes staged so far.
    fn namespace(&self, id: NamespaceId) -> std::result::Result<&NamespaceState<T, B>, String> {
        let namespace = match self.change.namespaces.get(&id) {
            Some(changed) => changed.as_ref(),
            None => self.state.namespaces.get(&id),
        };
        namespace.ok_or_else(|| format!("there is no namespace {}", id.0))
    }

    fn namespace_mut(
        &mut self,
        id: NamespaceId,
    ) -> std::result::Result<&mut NamespaceState<T, B>, String> {
        let present = self.namespace(id)?.clone();
        let changed = self.change.namespaces.entry(id).or_default();
        Ok(changed.get_or_insert(present))
    }

    fn is_taken(&self, name: &str) -> bool {
        match self.change.names.get(name) {
            Some(changed) => changed.is_some(),
            None => self.state.names.contains_key(name),
        }
    }

    /// Returns the builder of a namespace's next version, creating it if needed.
    fn builder<'b>(
        &self,
        builders: &'b mut BTreeMap<NamespaceId, VersionBuilder<T, B>>,
        id: NamespaceId,
        purger: Option<&Purger>,
    ) -> std::result::Result<&'b mut VersionBuilder<T, B>, String> {
        let tree = self.namespace(id)?;
        let begin = || VersionBuilder::new(Arc::clone(&tree.version), purger.cloned());
        Ok(builders.entry(id).or_insert_with(begin))
    }

    fn apply(
        &mut self,
        op: &Op,
        builders: &mut BTreeMap<NamespaceId, VersionBuilder<T, B>>,
        purger: Option<&Purger>,
    ) -> std::result::Result<(), String> {
        match op {
            Op::AddFile {
                namespace,
                level,
                meta,
            } => {
                let builder = self.builder(builders, *namespace, purger)?;
                builder.add_file(*level, meta.clone())
            }
            Op::RemoveFile {
                namespace,
                level,
                id,
            } => {
                let builder = self.builder(builders, *namespace, purger)?;
                builder.remove_file(*level, *id)
            }
            Op::AddBlob { namespace, meta } => {
                let builder = self.builder(builders, *namespace, purger)?;
                builder.add_blob(meta.clone())
            }
            Op::Flushed { namespace, seqno } => {
                let tree = self.namespace_mut(*namespace)?;
                tree.flushed = tree.flushed.max(*seqno);
                Ok(())
            }
            Op::CreateNamespace { id, name } => {
                if self.namespace(*id).is_ok() || self.is_taken(name) {
                    return Err(format!("namespace {} {name:?} already exists", id.0));
                }
                let name: Arc<str> = name.as_str().into();
                let tree = NamespaceState {
                    name: Arc::clone(&name),
                    flushed: SeqNo::ZERO,
                    version: Arc::clone(&self.state.empty),
                };
                let change = &mut self.change;
                change.namespaces.insert(*id, Some(tree));
                change.names.insert(name, Some(*id));
                let next = NamespaceId(id.0.saturating_add(1));
                change.global.next_namespace = change.global.next_namespace.max(next);
                Ok(())
            }
            Op::DropNamespace { id } => {
                builders.remove(id);
                let tree = self.namespace(*id)?.clone();
                let change = &mut self.change;
                change.namespaces.insert(*id, None);
                change.names.insert(tree.name, None);
                let files = tree.version.all_files().map(|(_, file)| Arc::clone(file));
                change.removed.extend(files);
                let blobs = tree.version.blobs().iter();
                let blobs = blobs.map(|blob| Arc::clone(&blob.file));
                change.removed_blobs.extend(blobs);
                Ok(())
            }
        }
    }
}

/// The mutable state of a `VersionSet`, guarded by its mutex.
struct Inner<T, B> {
    state: State<T, B>,
    /// `None` in read-only mode, and after a failure until a new manifest is started.
    manifest: Option<ManifestWriter>,
    /// The active manifest, as far as is known.
    manifest_id: FileId,
    /// Manifests to delete once a new one is active.
    old_manifests: Vec<FileId>,
    /// New files of failed edits that may or may not be durable.
    in_doubt: Vec<(FileId, FileClass)>,
}

/// The current versions of all namespaces, and the manifest. `T` is the SSTable reader type, `B` the blob reader type.
pub struct VersionSet<T = (), B = ()> {
    env: Env,
    dir: PathBuf,
    purger: Purger,
    read_only: bool,
    next_file: AtomicU64,
    /// Copy of the state's format version that can be read without the lock.
    format_version: AtomicU16,
    /// A copy of the state's WAL start, for readers that must not wait for a write of the manifest.
    log_start: Mutex<Option<Lsn>>,
    inner: Mutex<Inner<T, B>>,
}

impl<T, B> std::fmt::Debug for VersionSet<T, B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VersionSet")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

impl<T, B> VersionSet<T, B> {
    /// Recovers the state from the manifest that CURRENT names, or creates an empty state with the default namespace,
    /// then starts a new manifest. `purger` is called for every file that is no longer needed.
    ///
    /// Errors: corruption, or data files without CURRENT. Such files are never treated as garbage.
    pub fn open(env: Env, dir: &Path, purger: Purger) -> Result<Self> {
        let set = Self::open_without_manifest(env, dir, purger)?;
        set.begin_manifest(&mut set.inner.lock())?;
        Ok(set)
    }

    /// Like [`open`](Self::open), but if the disk has no space for the new manifest, the next edit starts it.
    pub fn open_on_full_disk(env: Env, dir: &Path, purger: Purger) -> Result<Self> {
        let has_manifest = env.fs.exists(&dir.join(filenames::CURRENT))?;
        let set = Self::open_without_manifest(env, dir, purger)?;
        let started = set.begin_manifest(&mut set.inner.lock());
        match started {
            Err(error) if error.is_out_of_space() && has_manifest => Ok(set),
            started => started.map(|()| set),
        }
    }

    fn open_without_manifest(env: Env, dir: &Path, purger: Purger) -> Result<Self> {
        let exists = env.fs.exists(&dir.join(filenames::CURRENT))?;
        Ok(if exists {
            Self::recover(env, dir, purger, false)?
        } else {
            check_empty(&env, dir)?;
            let mut state = State::default();
            let create = Op::CreateNamespace {
                id: NamespaceId::default(),
                name: DEFAULT_NAMESPACE.to_string(),
            };
            let edit = VersionEdit::of(vec![create]);
            if let Ok(change) = state.stage(&edit, None) {
                state.commit(change);
            }
            Self::new(env, dir, purger, false, state, FileId(1), FileId(0))
        })
    }

    /// Recovers the state from the manifest that CURRENT names. The returned set never writes.
    pub fn recover_read_only(env: Env, dir: &Path, purger: Purger) -> Result<Self> {
        Self::recover(env, dir, purger, true)
    }

    fn new(
        env: Env,
        dir: &Path,
        purger: Purger,
        read_only: bool,
        state: State<T, B>,
        next_file: FileId,
        manifest_id: FileId,
    ) -> Self {
        let log_start = Mutex::new(state.global.log_start.map(Lsn));
        let format_level = AtomicU16::new(state.global.format_version.unwrap_or(formats::OLDEST));
        let inner = Inner {
            state,
            manifest: None,
            manifest_id,
            old_manifests: Vec::new(),
            in_doubt: Vec::new(),
        };
        Self {
            env,
            dir: dir.to_path_buf(),
            purger,
            read_only,
            next_file: AtomicU64::new(next_file.0),
            format_version: format_level,
            log_start,
            inner: Mutex::new(inner),
        }
    }

    /// Recovers the state from manifest `id` in read-only mode, ignoring CURRENT.
    pub fn recover_manifest(env: Env, dir: &Path, id: FileId, purger: Purger) -> Result<Self> {
        Self::recover_from(env, dir, id, purger, true)
    }

    fn recover(env: Env, dir: &Path, purger: Purger, read_only: bool) -> Result<Self> {
        let id = manifest::read_current(&*env.fs, dir)?;
        Self::recover_from(env, dir, id, purger, read_only)
    }

    fn recover_from(
        env: Env,
        dir: &Path,
        id: FileId,
        purger: Purger,
        read_only: bool,
    ) -> Result<Self> {
        let path = dir.join(filenames::manifest_name(id));
        let mut state: State<T, B> = State::default();
        let mut next_file = id.next_counted();
        // The initial snapshot may span several edits, and is consistent only as a whole.
        let mut pending_snapshot = Some(VersionEdit::default());
        let mut files = Replay::default();
        manifest::read(&*env.fs, dir, id, |offset, mut edit| {
            for op in &edit.ops {
                match op {
                    Op::AddFile { meta, .. } => next_file = next_file.max(meta.id.next_counted()),
                    Op::AddBlob { meta, .. } => next_file = next_file.max(meta.id.next_counted()),
                    _ => {}
                }
            }
            next_file = next_file.max(edit.next_file.unwrap_or_default().if_counted());
            if let Some(mut snapshot_edit) = pending_snapshot.take() {
                snapshot_edit.ops.append(&mut edit.ops);
                if !edit.snapshot_end {
                    pending_snapshot = Some(snapshot_edit);
                    return Ok(());
                }
                edit.ops = snapshot_edit.ops;
            }
            let corrupt = |detail| Error::corruption(&path, offset, detail);
            edit.ops = files.apply(edit.ops).map_err(corrupt)?;
            let change = state.stage(&edit, None).map_err(corrupt)?;
            state.commit(change);
            Ok(())
        })?;
        let all_files = VersionEdit::of(files.into_ops());
        let change = state
            .stage(&all_files, (!read_only).then_some(&purger))
            .map_err(|detail| Error::corruption(&path, 0, detail))?;
        state.commit(change);
        for tree in state.namespaces.values() {
            tree.version
                .check()
                .map_err(|detail| Error::corruption(&path, 0, detail))?;
        }
        if !state.namespaces.contains_key(&NamespaceId::default()) {
            return Err(Error::corruption(
                &path,
                0,
                "the default namespace is missing",
            ));
        }
        Ok(Self::new(env, dir, purger, read_only, state, next_file, id))
    }

    /// Makes an edit durable, then visible. Files that it removes are deleted once they are unused.
    ///
    /// Errors: if the edit is inconsistent with the state (a bug, or its namespace was dropped concurrently), nothing
    /// changes. After an I/O error the set is unchanged, only a restart can find the edit, and the next call starts a
    /// new manifest. In both cases the set is responsible for deleting the edit's new files.
    pub fn apply(&self, edit: VersionEdit) -> Result<()> {
        let inner = &mut *self.inner.lock();
        self.apply_locked(inner, edit)
    }

    fn apply_locked(&self, inner: &mut Inner<T, B>, mut edit: VersionEdit) -> Result<()> {
        let mut is_logged = false;
        let result = self.log_and_apply(inner, &mut edit, &mut is_logged);
        if result.is_err() && !is_logged {
            // No manifest lists the new files, and a retry writes fresh ones. Delete the edit's files, except for
            // already live files that it wrongly added again.
            let live = inner.live_files();
            for (file, class) in new_files(&edit) {
                if !live.contains(&file) {
                    // Delete now instead of through the purger: no manifest reserves the file number, so a deferred
                    // deletion could hit another file that gets this number after the next open.
                    let path = match class {
                        FileClass::Sstable => filenames::sstable_path(&self.dir, file),
                        FileClass::Blob => filenames::blob_path(&self.dir, file),
                    };
                    // If this fails, the next open removes the file as an orphan.
                    let _ = self.env.fs.remove_file(&path);
                }
            }
        }
        result
    }

    /// `is_logged` is set once the edit may be durable.
    fn log_and_apply(
        &self,
        inner: &mut Inner<T, B>,
        edit: &mut VersionEdit,
        is_logged: &mut bool,
    ) -> Result<()> {
        let change = inner
            .state
            .stage(edit, Some(&self.purger))
            .map_err(|detail| Error::InvalidArgument(format!("version edit: {detail}")))?;
        edit.next_file = Some(self.peek_file_id());
        edit.next_namespace = Some(change.global.next_namespace);
        let due = inner.manifest.as_ref().is_none_or(|manifest| {
            manifest.file_bytes() > ROLL_BYTES.max(ROLL_FACTOR * manifest.snapshot_bytes())
        });
        if due {
            self.begin_manifest(inner)?;
        }
        let Some(manifest) = &mut inner.manifest else {
            return Err(Error::Closed("the database is open for reading only"));
        };
        *is_logged = true;
        if let Err(error) = manifest.append(edit) {
            inner.manifest = None;
            inner.in_doubt.extend(new_files(edit));
            return Err(error);
        }
        let (files, blobs) = inner.state.commit(change);
        let level = inner.state.global.format_version.unwrap_or(formats::OLDEST);
        self.format_version.store(level, Ordering::Release);
        *self.log_start.lock() = inner.state.global.log_start.map(Lsn);
        files.iter().for_each(|file| file.mark_obsolete());
        blobs.iter().for_each(|file| file.mark_obsolete());
        Ok(())
    }

    /// Writes a new manifest with the current state and makes it active.
    fn begin_manifest(&self, inner: &mut Inner<T, B>) -> Result<()> {
        if self.read_only {
            return Err(Error::Closed("the database is open for reading only"));
        }
        inner.manifest = None;
        let fs = &*self.env.fs;
        let id = self.next_file_id();
        let state = inner.state.snapshot_edit(self.peek_file_id());
        let writer = match ManifestWriter::create(fs, &self.dir, id, state) {
            Ok(writer) => writer,
            Err(error) => {
                // CURRENT does not name the new manifest yet.
                let _ = fs.remove_file(&self.dir.join(filenames::manifest_name(id)));
                return Err(error);
            }
        };
        // From here on the new manifest may be active, even after an error.
        let old = std::mem::replace(&mut inner.manifest_id, id);
        // A new database has no old manifest: file numbers start at 1.
        if old != FileId(0) {
            inner.old_manifests.push(old);
        }
        manifest::set_current(fs, &self.dir, id)?;
        inner.manifest = Some(writer);
        for old in inner.old_manifests.drain(..) {
            // A leftover manifest is harmless; the next open tries again.
            let _ = fs.remove_file(&self.dir.join(filenames::manifest_name(old)));
        }
        for (file, class) in inner.in_doubt.drain(..) {
            (self.purger)(file, class);
        }
        Ok(())
    }

    /// Starts a new manifest, which includes file metadata computed since the last one was started.
    pub fn renew_manifest(&self) -> Result<()> {
        self.begin_manifest(&mut self.inner.lock())
    }

    /// Allocates a file number.
    pub fn next_file_id(&self) -> FileId {
        FileId(self.next_file.fetch_add(1, Ordering::Relaxed))
    }

    fn peek_file_id(&self) -> FileId {
        FileId(self.next_file.load(Ordering::Relaxed))
    }

    /// The version of a namespace; an empty one if there is no such namespace.
    pub fn current(&self, id: NamespaceId) -> Arc<Version<T, B>> {
        self.with_current(id, |version| version)
    }

    /// Passes the version of a namespace to `install`. No edit is applied meanwhile, so versions are installed in their
    /// order. A lock that `install` takes is not held while this call waits for a write of the manifest.
    pub(crate) fn with_current<R>(
        &self,
        id: NamespaceId,
        install: impl FnOnce(Arc<Version<T, B>>) -> R,
    ) -> R {
        let inner = self.inner.lock();
        let tree = inner.state.namespaces.get(&id);
        install(Arc::clone(
            tree.map_or(&inner.state.empty, |tree| &tree.version),
        ))
    }

    /// All namespaces, in ID order.
    pub fn namespaces(&self) -> Vec<(NamespaceId, String)> {
        let inner = self.inner.lock();
        inner
            .state
            .namespaces
            .iter()
            .map(|(&id, tree)| (id, tree.name.to_string()))
            .collect()
    }

    /// Adds an empty namespace; durable on return. Fails if the name is taken, or on an I/O error, after which a
    /// restart may still find the namespace.
    pub fn create_namespace(
        &self,
        name: &str,
        id: Option<NamespaceId>,
    ) -> Result<(NamespaceId, Arc<Version<T, B>>)> {
        let inner = &mut *self.inner.lock();
        if inner.state.names.contains_key(name) {
            return Err(Error::NamespaceExists(name.to_string()));
        }
        if let Some(taken) = id.filter(|id| inner.state.namespaces.contains_key(id)) {
            let detail = format!("namespace ID {} is already in use", taken.0);
            return Err(Error::InvalidArgument(detail));
        }
        let next = inner.state.global.next_namespace;
        let id = id.unwrap_or(next);
        let edit = VersionEdit::of(vec![Op::CreateNamespace {
            id,
            name: name.to_string(),
        }]);
        let result = self.apply_locked(inner, edit);
        if result.is_err() {
            // Do not reuse the ID: it may be in a manifest that a restart reads.
            inner.state.global.next_namespace = next.max(NamespaceId(id.0.saturating_add(1)));
        }
        result?;
        Ok((id, Arc::clone(&inner.state.empty)))
    }

    /// Removes a namespace and all its files; durable on return. `last` is the newest sequence number that is durable
    /// in the WAL. It is recorded because the namespace no longer retains the WAL, and sequence numbers must not be
    /// reused.
    pub fn drop_namespace(&self, id: NamespaceId, last: SeqNo) -> Result<()> {
        let mut edit = VersionEdit::of(vec![Op::DropNamespace { id }]);
        edit.last_seqno = Some(last);
        self.apply(edit)
    }

    /// Numbers of all SSTables and blob files in the current versions, plus those of failed edits that may be durable.
    pub fn live_files(&self) -> Vec<FileId> {
        self.inner.lock().live_files()
    }

    /// Checks that every file of the current versions exists with the right length, using one directory listing and
    /// opening no file. Reports the first mismatch as corruption.
    pub fn check_files_exist(&self) -> Result<()> {
        let present: BTreeMap<String, u64> = self
            .env
            .fs
            .list(&self.dir)?
            .into_iter()
            .map(|e| (e.name, e.len))
            .collect();
        let check = |path: PathBuf, want: u64| {
            let name = path
                .file_name()
                .and_then(|name| name.to_str())
                .unwrap_or_default();
            match present.get(name) {
                None => Err(Error::corruption(
                    path,
                    0,
                    "the manifest names it, but it is missing",
                )),
                Some(&len) if len != want => Err(Error::corruption(
                    path,
                    len.min(want),
                    format!("the manifest records {want} bytes, but the file has {len}"),
                )),
                Some(_) => Ok(()),
            }
        };
        let inner = self.inner.lock();
        for tree in inner.state.namespaces.values() {
            for (_, file) in tree.version.all_files() {
                check(
                    filenames::sstable_path(&self.dir, file.meta.id),
                    file.meta.file_bytes,
                )?;
            }
            for blob in tree.version.blobs() {
                let meta = &blob.file.meta;
                check(filenames::blob_path(&self.dir, meta.id), meta.file_bytes)?;
            }
        }
        Ok(())
    }

    /// The number of the active manifest.
    pub fn manifest_id(&self) -> FileId {
        self.inner.lock().manifest_id
    }

    /// Whether manifest `id` is or may be active. After a failure, an older manifest may still be active.
    pub fn needs_manifest(&self, id: FileId) -> bool {
        let inner = self.inner.lock();
        id == inner.manifest_id || inner.old_manifests.contains(&id)
    }

    /// The sequence number up to which all of a namespace's operations are in SSTables.
    pub fn flushed_seqno(&self, id: NamespaceId) -> SeqNo {
        self.inner
            .lock()
            .state
            .namespaces
            .get(&id)
            .map_or(SeqNo::ZERO, |tree| tree.flushed)
    }

    /// Upper bound of the sequence numbers in all SSTables.
    pub fn last_seqno(&self) -> SeqNo {
        self.inner.lock().state.global.last_seqno
    }

    /// The lowest WAL position that recovery needs; `None` if no edit has recorded one yet.
    pub fn log_start(&self) -> Option<Lsn> {
        *self.log_start.lock()
    }

    /// The WAL may have gaps before this position. The SSTables contain the data of the missing records.
    pub fn log_whole_from(&self) -> Option<Lsn> {
        self.inner.lock().state.global.log_contiguous_from.map(Lsn)
    }

    /// The next unused namespace ID.
    pub fn next_namespace(&self) -> NamespaceId {
        self.inner.lock().state.global.next_namespace
    }

    /// The last replicated command whose effect is in the SSTables.
    pub fn applied(&self) -> Option<Applied> {
        self.inner.lock().state.global.applied
    }

    /// The replicated log's state as of [`VersionSet::applied`]; see [`VersionEdit::applied_state`].
    pub fn applied_state(&self) -> Option<Arc<[u8]>> {
        self.inner.lock().state.global.applied_state.clone()
    }

    /// The format version; see [`crate::base::formats`].
    pub fn format_level(&self) -> u16 {
        self.format_version.load(Ordering::Acquire)
    }

    /// Raises the format version to at least `level`; durable on return.
    pub fn raise_format_level(&self, level: u16) -> Result<()> {
        if self.format_level() >= level {
            return Ok(());
        }
        self.apply(VersionEdit {
            format_level: Some(level),
            ..VersionEdit::default()
        })
    }

    /// Writes a manifest and CURRENT into another directory, with `edit` as the whole state. Both are durable on
    /// return; directory entries created by other calls may not be. Uses this set's format version, and its next
    /// namespace ID if the edit has none.
    pub fn write_copy(&self, dir: &Path, mut edit: VersionEdit) -> Result<()> {
        let id = self.next_file_id();
        edit.next_file = Some(FileId(id.0 + 1));
        {
            let inner = self.inner.lock();
            edit.next_namespace
                .get_or_insert(inner.state.global.next_namespace);
            edit.format_level = inner.state.global.format_version;
        }
        ManifestWriter::create(&*self.env.fs, dir, id, edit)?;
        manifest::set_current(&*self.env.fs, dir, id)
    }
}

impl<T, B> Inner<T, B> {
    fn live_files(&self) -> Vec<FileId> {
        let mut ids: Vec<FileId> = self.in_doubt.iter().map(|&(id, _)| id).collect();
        for tree in self.state.namespaces.values() {
            ids.extend(tree.version.all_files().map(|(_, file)| file.meta.id));
            ids.extend(tree.version.blobs().iter().map(|blob| blob.file.meta.id));
        }
        ids
    }
}

/// The files that an edit adds, excluding moved files.
fn new_files(edit: &VersionEdit) -> Vec<(FileId, FileClass)> {
    let moved = |id: FileId| {
        edit.ops
            .iter()
            .any(|op| matches!(op, Op::RemoveFile { id: other, .. } if *other == id))
    };
    let added = edit.ops.iter().filter_map(|op| match op {
        Op::AddFile { meta, .. } => Some((meta.id, FileClass::Sstable)),
        Op::AddBlob { meta, .. } => Some((meta.id, FileClass::Blob)),
        _ => None,
    });
    added.filter(|&(id, _)| !moved(id)).collect()
}

/// Checks that a directory without CURRENT holds at most the leftovers of a crash during creation.
fn check_empty(env: &Env, dir: &Path) -> Result<()> {
    let missing = |what: &str| {
        let detail = format!("it is missing, but the directory contains {what}: run repair");
        Err(Error::corruption(dir.join(filenames::CURRENT), 0, detail))
    };
    for entry in env.fs.list(dir)? {
        if let Some(FileKind::Sstable(_) | FileKind::Blob(_)) = filenames::parse(&entry.name) {
            return missing(&entry.name);
        }
        // The WAL is created only after CURRENT is durable.
        if entry.name == filenames::WAL_DIR
            && !env.fs.list(&dir.join(filenames::WAL_DIR))?.is_empty()
        {
            return missing("a log");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use firn_io::clock::ManualClock;
    use firn_io::exec::Stepper;
    use firn_io::fs::fault::{Fault, FaultFs, OpKind, Rule};
    use firn_io::fs::mem::MemFs;
    use firn_io::fs::{Fs, OpenMode};
    use firn_io::rng::SeededEntropy;

    use super::*;
    use crate::tree::version::FileMeta;

    fn add(namespace: u32, id: FileId) -> VersionEdit {
        let key = format!("k{}", id.0).into_bytes();
        let meta = FileMeta {
            id,
            file_bytes: 1,
            raw_bytes: 1,
            entry_count: 1,
            tombstone_count: 0,
            range_tombstone_count: 0,
            smallest: key.clone().into(),
            largest: key.into(),
            largest_exclusive: false,
            min_seqno: SeqNo(id.0),
            max_seqno: SeqNo(id.0),
            blob_refs: Vec::new(),
            expiry: None,
        };
        VersionEdit::of(vec![Op::AddFile {
            namespace: NamespaceId(namespace),
            level: 0,
            meta,
        }])
    }

    /// An older build that did not know content-derived file numbers may have advanced the file number counter past
    /// such a number. Recovery must ignore that counter value.
    #[test]
    fn content_derived_file_ids_do_not_advance_the_counter() {
        let clock = Arc::new(ManualClock::new(7));
        let env = Env {
            fs: Arc::new(MemFs::new()),
            exec: Arc::new(Stepper::new(1, clock.clone())),
            entropy: Arc::new(SeededEntropy::new(1)),
            clock,
        };
        env.fs.create_dir_all(Path::new("/db")).unwrap();
        let open = || {
            let purger: Purger = Arc::new(|_, _| ());
            VersionSet::<(), ()>::open(env.clone(), Path::new("/db"), purger).unwrap()
        };
        let set = open();
        let counted = set.next_file_id();
        let other = FileId::from_contents(SeqNo(5));
        set.next_file.store(other.0 + 1, Ordering::Relaxed);
        set.apply(add(0, counted)).unwrap();
        drop(set);
        let next = open().next_file_id();
        assert!(next > counted && next.0 < 100, "{next}");
    }

    #[test]
    fn new_files_of_an_unlogged_edit_are_removed() {
        let clock = Arc::new(ManualClock::new(7));
        let fs = FaultFs::new(Arc::new(MemFs::new()), 1);
        let env = Env {
            fs: Arc::new(fs.clone()),
            exec: Arc::new(Stepper::new(1, clock.clone())),
            entropy: Arc::new(SeededEntropy::new(1)),
            clock,
        };
        fs.create_dir_all(Path::new("/db")).unwrap();
        // Files that may still have readers go to the purger, which deletes them later, possibly after a close.
        let later = Arc::new(Mutex::new(Vec::new()));
        let purged = Arc::clone(&later);
        let purger: Purger = Arc::new(move |id, _| purged.lock().push(id));
        let set: VersionSet<(), ()> = VersionSet::open(env, Path::new("/db"), purger).unwrap();
        let path = |id| filenames::sstable_path(Path::new("/db"), id);
        let next = || {
            let id = set.next_file_id();
            fs.open(&path(id), OpenMode::CreateNew).unwrap();
            id
        };
        let is_present = |id| fs.exists(&path(id)).unwrap();

        let kept = next();
        set.apply(add(0, kept)).unwrap();
        let refused = next();
        assert!(set.apply(add(9, refused)).is_err());
        assert!(!is_present(refused));
        // A live file is kept even if a failed edit adds it again.
        assert!(set.apply(add(0, kept)).is_err());
        assert!(is_present(kept));

        let failing = |kind| fs.add_rule(Rule::new(Fault::Io).on(kind).path_contains("MANIFEST"));
        failing(OpKind::Write);
        failing(OpKind::Sync);
        let in_doubt = next();
        assert!(set.apply(add(0, in_doubt)).is_err());
        assert!(is_present(in_doubt), "recovery may still need the file");
        let refused = next();
        assert!(set.apply(add(0, refused)).is_err());
        assert!(!is_present(refused), "there is no manifest to log it in");
        assert_eq!(*later.lock(), []);
        fs.clear_rules();
        let last = next();
        set.apply(add(0, last)).unwrap();
        assert_eq!(*later.lock(), [in_doubt]);
        assert_eq!(set.live_files().len(), 2);
    }
}
