//! Serves the files of a temporary checkpoint to a backup client.

use std::sync::Arc;

use firn_api::checkpoint::{CopyFile, CopyReply};
use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_io::fs::OpenMode;
use firn_io::fs::scratch::ScratchDir;
use firn_store::access::Right;
use firn_store::error::{Error, Result};

use crate::data_time::CheckpointOrigin;
use crate::service::{CheckpointHook, Core, Service};
use crate::temp_checkpoints::{TempCheckpoint, clear, dir_of};

/// Maximum size of one read, in bytes.
const MAX_READ_BYTES: u64 = 16 << 20;

fn io_error(error: firn_io::error::Error) -> Error {
    firn_engine::Error::from(error).into()
}

fn missing(name: &str) -> Error {
    let detail =
        format!("temporary checkpoint {name:?} does not exist, or expired after ten idle minutes");
    Error::new(Code::NotFound, detail)
}

impl Service {
    /// Creates a temporary checkpoint and lists its files.
    ///
    /// # Errors
    /// Permission denied; the store is sharded; I/O.
    pub fn create_temp_checkpoint(&self) -> BoxFuture<'_, Result<CopyReply>> {
        Box::pin(async move {
            self.caller().require_global(Right::Admin)?;
            self.check_can_checkpoint()?;
            self.store().confirm_administrator(self.caller()).await?;
            let service = self.clone();
            self.store()
                .blocking(move || {
                    let extra_file = service.run_checkpoint_hook().file;
                    let parts = &service.store().parts;
                    let fs = &parts.fs;
                    let dir = &parts.checkpoint_dir;
                    fs.create_dir_all(dir).map_err(io_error)?;
                    let name = format!("{:016x}", parts.entropy.next_u64());
                    let scratch = ScratchDir::create(fs, &dir_of(dir, &name)).map_err(io_error)?;
                    let dir = scratch.path().join("db");
                    let db = service.store().engine().clone();
                    let version = db.checkpoint_version(&dir).inspect_err(|_| {
                        // The first error is the one to report.
                        let _ = scratch.remove();
                    })?;
                    if let Some((name, content)) = extra_file {
                        fs.write_whole(&dir.join(name), &content)
                            .map_err(io_error)?;
                    }
                    let mut files = Vec::new();
                    for entry in fs.list(&dir).map_err(io_error)? {
                        let modified = fs.modified_ns(&dir.join(&entry.name)).map_err(io_error)?;
                        files.push(CopyFile {
                            name: entry.name,
                            bytes: entry.len,
                            modified_ns: modified.unwrap_or_default(),
                        });
                    }
                    let reply = CopyReply {
                        copy: name,
                        version: version.0,
                        time_ms: service.store().time_ms(),
                        level: db.format_level(),
                        files,
                    };
                    service.inner.temp_checkpoints.add(TempCheckpoint {
                        dir,
                        scratch: Arc::new(scratch),
                        reply: reply.clone(),
                        last_used: service.store().clock().monotonic(),
                    });
                    Ok(reply)
                })
                .await
        })
    }

    /// Reads `bytes` bytes at offset `from` of a file in a temporary checkpoint.
    ///
    /// # Errors
    /// Permission denied; unknown checkpoint or file; invalid range; I/O.
    pub fn temp_checkpoint_file<'a>(
        &'a self,
        name: &'a str,
        file: &'a str,
        (from, bytes): (u64, u64),
    ) -> BoxFuture<'a, Result<Vec<u8>>> {
        Box::pin(async move {
            self.caller().require_global(Right::Admin)?;
            self.store().check_login(self.caller()).await?;
            let checkpoint = self
                .inner
                .temp_checkpoints
                .get(name, self.store().clock().monotonic());
            let checkpoint = checkpoint.ok_or_else(|| missing(name))?;
            // Accept only listed names, so that no other file can be read.
            let found = checkpoint
                .reply
                .files
                .iter()
                .find(|listed| listed.name == file);
            let listed = found.ok_or_else(|| {
                Error::new(
                    Code::NotFound,
                    format!("the checkpoint has no file {file:?}"),
                )
            })?;
            if bytes > MAX_READ_BYTES
                || from.checked_add(bytes).is_none_or(|end| end > listed.bytes)
            {
                return Err(Error::invalid(format!(
                    "invalid range: {file} has {} bytes, and one read is limited to {MAX_READ_BYTES}",
                    listed.bytes
                )));
            }
            let path = checkpoint.dir.join(file);
            let service = self.clone();
            self.store()
                .blocking(move || {
                    let file = service.store().parts.fs.open(&path, OpenMode::Read);
                    let mut part = vec![0; bytes as usize];
                    file.and_then(|file| file.read_exact_at(&mut part, from))
                        .map_err(io_error)?;
                    Ok(part)
                })
                .await
        })
    }

    /// Removes a temporary checkpoint.
    ///
    /// # Errors
    /// Permission denied; unknown checkpoint; I/O.
    pub fn remove_temp_checkpoint<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.caller().require_global(Right::Admin)?;
            self.store().check_login(self.caller()).await?;
            let checkpoint = self
                .inner
                .temp_checkpoints
                .take(name)
                .ok_or_else(|| missing(name))?;
            self.store()
                .blocking(move || checkpoint.scratch.remove().map_err(io_error))
                .await
        })
    }
}

impl Core {
    /// Sets the function that runs before each checkpoint. Only the first call has an effect.
    pub fn set_checkpoint_hook(&self, hook: CheckpointHook) {
        let _ = self.inner.checkpoint_hook.set(hook);
    }

    pub(crate) fn run_checkpoint_hook(&self) -> CheckpointOrigin {
        match self.inner.checkpoint_hook.get() {
            Some(hook) => hook(self),
            None => CheckpointOrigin {
                time_ms: self.store().clock().unix_ms(),
                file: None,
            },
        }
    }

    /// Removes the temporary checkpoints that an earlier process left. Blocks.
    ///
    /// # Errors
    /// I/O.
    pub fn remove_abandoned_checkpoints(&self) -> Result<()> {
        let parts = &self.store().parts;
        clear(&parts.fs, &parts.checkpoint_dir).map_err(io_error)
    }

    /// Removes the temporary checkpoints that no client has used for ten minutes. Blocks.
    ///
    /// # Errors
    /// I/O.
    pub fn remove_idle_checkpoints(&self) -> Result<()> {
        remove(
            self.inner
                .temp_checkpoints
                .take_idle(self.store().clock().monotonic()),
        )
    }

    /// Removes all temporary checkpoints, at shutdown. Blocks.
    ///
    /// # Errors
    /// I/O.
    pub fn remove_temp_checkpoints(&self) -> Result<()> {
        remove(self.inner.temp_checkpoints.take_all())
    }
}

fn remove(checkpoints: Vec<TempCheckpoint>) -> Result<()> {
    checkpoints
        .iter()
        .try_for_each(|checkpoint| checkpoint.scratch.remove().map_err(io_error))
}
