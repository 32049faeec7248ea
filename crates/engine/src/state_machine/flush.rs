//! Flushes a cut: writes all its memtables to SSTables and commits them in one manifest edit. [`crate::state_machine`]
//! lists the steps.

use std::path::PathBuf;
use std::sync::Arc;

use firn_io::exec::Priority;

use crate::base::error::{Error, Result};
use crate::base::event::Event;
use crate::base::filenames;
use crate::base::key::NamespaceId;
use crate::compaction::flush;
use crate::compaction::output::Written;
use crate::compaction::parts::Parts;
use crate::compaction::reclaim;
use crate::compaction::split::max_merges;
use crate::compaction::survey;
use crate::core::{Core, remove_quietly};
use crate::state_machine::state::{Cut, External};
use crate::tree::version::edit::{Op, VersionEdit};
use crate::tree::{Immutable, Tree};

/// Flushes the oldest cut, if one is due.
pub fn flush_oldest(core: &Arc<Core>) -> Result<()> {
    let Some(external) = &core.external else {
        return Ok(());
    };
    let Some(cut) = external.due() else {
        return Ok(());
    };
    external.log.sync_to(cut.applied.index)?;
    let hook = external.flush_hook.0.lock().clone();
    if let Some(hook) = hook {
        hook();
    }
    let mut created = Vec::new();
    let ops = match write(core, &cut, &mut created) {
        Ok(ops) => ops,
        Err(error) => {
            // Delete the unreferenced files now, since the disk may be full. The retry writes them again.
            created
                .iter()
                .for_each(|path| remove_quietly(&core.env, path));
            return Err(error);
        }
    };
    let mut edit = VersionEdit::of(ops);
    edit.last_seqno = Some(cut.last_seqno);
    edit.next_namespace = Some(cut.next_namespace);
    edit.applied = Some(cut.applied);
    edit.applied_state = Some(cut.state.encode());
    core.versions.apply(edit)?;
    finish(core, external, &cut);
    Ok(())
}

/// Writes the files of a cut and adds their paths to `created`. Returns the operations for the manifest edit.
fn write(core: &Arc<Core>, cut: &Arc<Cut>, created: &mut Vec<PathBuf>) -> Result<Vec<Op>> {
    // Drops come first, because a new namespace may reuse the name of a dropped one.
    let dropped = cut.dropped.iter();
    let mut ops: Vec<Op> = dropped.map(|&id| Op::DropNamespace { id }).collect();
    ops.extend(cut.created.iter().map(|(id, name)| Op::CreateNamespace {
        id: *id,
        name: name.clone(),
    }));
    let (all_written, error) = write_memtables(core, cut);
    for (namespace, written) in all_written {
        for meta in written.blobs {
            created.push(filenames::blob_path(&core.dir, meta.id));
            ops.push(Op::AddBlob { namespace, meta });
        }
        for meta in written.tables {
            created.push(filenames::sstable_path(&core.dir, meta.id));
            ops.push(Op::AddFile {
                namespace,
                level: 0,
                meta,
            });
        }
        ops.push(Op::Flushed {
            namespace,
            seqno: cut.last_seqno,
        });
    }
    error.map_or(Ok(ops), Err)
}

/// Writes the memtables of a cut, as many at once as there are idle threads. Returns the files of those that were
/// written, and the first error.
fn write_memtables(
    core: &Arc<Core>,
    cut: &Arc<Cut>,
) -> (Vec<(NamespaceId, Written)>, Option<Error>) {
    let count = cut.memtables.len();
    let cut = Arc::clone(cut);
    let parts = Parts::new(count, move |core, number, _| {
        let (tree, immutable) = &cut.memtables[number];
        Ok((tree.id, write_memtable(core, tree, immutable)?))
    });
    let helpers = (count.min(core.env.exec.threads()).saturating_sub(1)).min(max_merges(core));
    for _ in 0..helpers {
        let weak_core = Arc::downgrade(core);
        let weak_parts = Arc::downgrade(&parts);
        let help = move || {
            if let Some(parts) = weak_parts.upgrade()
                && let Some(core) = weak_core.upgrade()
            {
                parts.run_waiting(&core);
            }
        };
        core.env.exec.submit(Priority::High, Box::new(help));
    }
    parts.run_waiting(core);
    parts.finish()
}

fn write_memtable(core: &Arc<Core>, tree: &Tree, immutable: &Immutable) -> Result<Written> {
    let started = core.env.clock.monotonic();
    core.observer.emit(Event::FlushBegin {
        namespace: tree.id,
        memtable_bytes: immutable.memtable.memory_bytes() as u64,
    });
    let written = flush::write(core, tree, immutable)?;
    core.observer.counters.flushes.add(1);
    core.observer.counters.flush_bytes.add(written.bytes);
    let now = core.env.clock.monotonic();
    core.observer.emit(Event::FlushEnd {
        namespace: tree.id,
        bytes: written.bytes,
        micros: now.saturating_sub(started).as_micros() as u64,
    });
    Ok(written)
}

/// After the manifest edit is durable, installs the new files and notifies the log's owner.
fn finish(core: &Arc<Core>, external: &External, cut: &Arc<Cut>) {
    for (tree, flushed) in &cut.memtables {
        // The newest L0 file is the one just written. Ignore errors in opening it: readers will report them.
        let written = core.versions.current(tree.id).files(0).first().cloned();
        let _ = core.open_ahead(&written);
        if let Some(written) = written.filter(|_| flushed.memtable.has_range_tombstones()) {
            reclaim::note_covered(core, &tree.state().levels, &flushed.memtable, &written);
        }
        let freed_bytes = core.install_flush(tree, flushed);
        core.uncount_memtables(freed_bytes);
        core.reshaped(tree);
        survey::after_flush(core, tree);
    }
    external.finish_cut(cut);
    external.log.flushed(cut.applied);
}
