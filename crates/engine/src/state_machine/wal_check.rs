//! Checks a database's own WAL before an external log replaces it.

use std::path::Path;

use firn_io::Env;
use firn_io::wal::reader::{self, ScanReport};

use crate::base::batch::BatchReader;
use crate::base::error::{Error, Result};
use crate::base::key::{NamespaceId, SeqNo};
use crate::core::changefeed::DropRecord;
use crate::core::{RECORD_BATCH, RECORD_DROP};
use crate::tree::version::set::VersionSet;
use crate::tree::{BlobSlot, TableSlot};

/// Verifies that everything in the WAL is also in the manifest and the SSTables, since the WAL will not be replayed.
pub fn check(
    env: &Env,
    dir: &Path,
    versions: &VersionSet<TableSlot, BlobSlot>,
) -> Result<ScanReport> {
    if !env.fs.exists(dir)? {
        return Ok(ScanReport::default());
    }
    let namespaces = versions.namespaces();
    let is_flushed = |id: NamespaceId, seqno: SeqNo| {
        let exists = namespaces.iter().any(|(other, _)| *other == id);
        !exists || seqno <= versions.flushed_seqno(id)
    };
    let unflushed = || {
        let detail = "the write-ahead log has unflushed writes: open and close the database in standalone \
             mode first";
        Err(Error::InvalidArgument(detail.into()))
    };
    reader::scan(&*env.fs, dir, versions.log_start(), |record| {
        let damaged =
            |detail: &str| Error::corruption(dir, record.start.0, format!("log record: {detail}"));
        match record.kind {
            RECORD_BATCH => {
                let batch = BatchReader::new(record.payload).map_err(damaged)?;
                let mut seqno = batch.base;
                for operation in batch.operations() {
                    let id = operation.map_err(damaged)?.namespace;
                    if !is_flushed(id, seqno) {
                        return unflushed();
                    }
                    seqno.0 += 1;
                }
                Ok(())
            }
            RECORD_DROP => {
                let drop = DropRecord::decode(record.payload).map_err(damaged)?;
                let exists = namespaces.iter().any(|(id, _)| *id == drop.namespace);
                if exists { unflushed() } else { Ok(()) }
            }
            kind => Err(Error::UnsupportedFormat(format!(
                "log record of kind {kind} in {}",
                dir.display()
            ))),
        }
    })
}
