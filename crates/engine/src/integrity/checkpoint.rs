//! Checkpoints: consistent copies of a live database.
//!
//! 1. Make a *cut*: rotate the active memtables of all trees together, under the commit lock. (With an external log the
//!    last cut may suffice, see [`Applier::checkpoint`](crate::Applier::checkpoint).) Until step 3, only memtables from
//!    before the cut are flushed.
//! 2. Wait for these flushes. The SSTables then hold exactly the data before the cut.
//! 3. Pin the levels of all trees, and resume flushing.
//! 4. Hard-link (or, across file systems, copy) the pinned files into a scratch directory beside the target, write a
//!    manifest and CURRENT there, sync, and rename the directory into place.
//!
//! Writers stall only if they fill a whole memtable during step 2. The target appears atomically, and only its owner
//! can access it. A crash leaves at worst the scratch directory `NAME.partial`, which the next checkpoint of that name
//! removes. A directory of that name that FirnDB did not create is left alone (see [`ScratchDir`]).

use std::path::Path;
use std::sync::Arc;

use firn_io::fs::scratch::{ScratchDir, sibling};
use firn_io::fs::{link_or_copy, parent_of};

use crate::base::error::{Error, Result};
use crate::base::filenames;
use crate::base::key::{NamespaceId, SeqNo};
use crate::compaction::scheduler;
use crate::core::Core;
use crate::state_machine::state::External;
use crate::tree::version::edit::{Op, VersionEdit};
use crate::tree::{Levels, Tree};

/// Creates a checkpoint in `dir`, which must not exist. The copy is a standalone database with its own WAL, even if the
/// source uses an external log. Returns the copy's last sequence number.
pub(crate) fn copy(core: &Arc<Core>, dir: &Path) -> Result<SeqNo> {
    Ok(create_checkpoint(core, dir, true, false)?.last_seqno)
}

/// Like [`copy`], but with an external log the copy keeps its position in that log, which is returned. Entries applied
/// since the last cut are included only if `flush_first` is set.
pub(crate) fn checkpoint(
    core: &Arc<Core>,
    dir: &Path,
    flush_first: bool,
) -> Result<Option<VersionEdit>> {
    Ok(create_checkpoint(core, dir, flush_first, true)?.position)
}

fn create_checkpoint(
    core: &Arc<Core>,
    dir: &Path,
    flush_first: bool,
    with_position: bool,
) -> Result<Pinned> {
    core.check_writable()?;
    let dir = &core.env.fs.resolve(dir)?;
    let _exclusive = core.checkpoint.lock();
    if core.env.fs.exists(dir)? {
        return Err(Error::InvalidArgument(format!(
            "{} exists already",
            dir.display()
        )));
    }
    let mut pinned = pin(core, flush_first)?;
    if !with_position {
        pinned.position = None;
    }
    let scratch = ScratchDir::create(&core.env.fs, &sibling(dir, ".partial"))?;
    let partial = scratch.path();
    let result = write_files(core, &partial, &pinned).and_then(|()| {
        core.env.fs.rename(&partial, dir)?;
        if let Some(parent) = parent_of(dir) {
            core.env.fs.sync_dir(parent)?;
        }
        Ok(())
    });
    // Ignore errors: a leftover scratch directory is harmless, and the next checkpoint of this name removes it.
    let _ = scratch.remove();
    for (_, _, levels) in &pinned.trees {
        scheduler::room::mark_shared_files(core, levels);
    }
    result.map(|()| pinned)
}

/// The pinned state to copy.
struct Pinned {
    trees: Vec<(NamespaceId, String, Arc<Levels>)>,
    /// The last sequence number included.
    last_seqno: SeqNo,
    /// The Raft log position and the next namespace ID, if the copy continues that log.
    position: Option<VersionEdit>,
}

/// Resumes flushing when dropped, also after an error.
struct FlushGate<'a>(&'a Arc<Core>);

impl Drop for FlushGate<'_> {
    fn drop(&mut self) {
        self.0.work.lock().flush_only_up_to = None;
        if let Some(external) = &self.0.external {
            external.lift_gate();
        }
        scheduler::schedule(self.0);
    }
}

/// Flushes and pins the levels of all trees at one cut (steps 1 to 3).
fn pin(core: &Arc<Core>, flush_first: bool) -> Result<Pinned> {
    if let Some(external) = &core.external {
        return pin_external(core, external, flush_first);
    }
    let _no_namespace_change = core.namespace_change.lock();
    core.check_open()?;
    let cut = {
        let commit = core.commit_lock();
        for tree in core.trees.load().iter() {
            core.rotate(&commit, tree)?;
        }
        core.work.lock().flush_only_up_to = Some(commit.last_seqno);
        commit.last_seqno
    };
    let _gate = FlushGate(core);
    scheduler::wait_for_flushes(core)?;
    let trees = core.trees.load();
    let levels = |t: &Arc<Tree>| (t.id, t.name.to_string(), Arc::clone(&t.state().levels));
    Ok(Pinned {
        trees: trees.iter().map(levels).collect(),
        last_seqno: cut,
        position: None,
    })
}

/// [`pin`] for a database with an external log. Namespace changes reach the manifest with each cut, so the manifest
/// lists exactly the namespaces of this cut.
fn pin_external(core: &Arc<Core>, external: &External, flush_first: bool) -> Result<Pinned> {
    core.check_open()?;
    external.check_whole()?;
    {
        let commit = core.commit_lock();
        if flush_first {
            external.cut(core.trees.load().iter(), commit.last_seqno);
        }
        external.close_gate();
    }
    let _gate = FlushGate(core);
    scheduler::wait_for_flushes(core)?;
    let versions = &core.versions;
    let namespaces = versions.namespaces().into_iter();
    Ok(Pinned {
        trees: namespaces
            .map(|(id, name)| (id, name, versions.current(id)))
            .collect(),
        last_seqno: versions.last_seqno(),
        position: Some(VersionEdit {
            applied: versions.applied(),
            applied_state: versions.applied_state(),
            next_namespace: Some(versions.next_namespace()),
            ..VersionEdit::default()
        }),
    })
}

/// Links the pinned files into `dir` and writes its manifest (step 4 without the rename).
fn write_files(core: &Arc<Core>, dir: &Path, pinned: &Pinned) -> Result<()> {
    let fs = &core.env.fs;
    let mut ops = Vec::new();
    for (namespace, name, levels) in &pinned.trees {
        let namespace = *namespace;
        ops.push(Op::CreateNamespace {
            id: namespace,
            name: name.clone(),
        });
        for blob in levels.blobs() {
            let meta = blob.file.meta.clone();
            let id = meta.id;
            link_or_copy(
                &**fs,
                &filenames::blob_path(&core.dir, id),
                &filenames::blob_path(dir, id),
            )?;
            ops.push(Op::AddBlob { namespace, meta });
        }
        for (level, file) in levels.all_files() {
            let meta = file.described();
            let id = meta.id;
            link_or_copy(
                &**fs,
                &filenames::sstable_path(&core.dir, id),
                &filenames::sstable_path(dir, id),
            )?;
            ops.push(Op::AddFile {
                namespace,
                level,
                meta,
            });
        }
        ops.push(Op::Flushed {
            namespace,
            seqno: pinned.last_seqno,
        });
    }
    let mut edit = VersionEdit {
        ops,
        ..pinned.position.clone().unwrap_or_default()
    };
    edit.last_seqno = Some(pinned.last_seqno);
    core.versions.write_copy(dir, edit)?;
    fs.sync_dir(dir)?;
    Ok(())
}
