//! A buffered, sequential file writer, shared by the SSTable and blob writers.
//!
//! Writes are aligned to multiples of the chunk size, except for the last one and around appends larger than a chunk.
//! Aligned writes let the kernel use large folios in the page cache, which makes small reads of a cached file 10 to 14%
//! faster. They also avoid writing a page twice because two chunks share it.
//!
//! The writer yields the CPU every [`YIELD_INTERVAL_BYTES`]. Flushes and compactions are the only work that runs for
//! many milliseconds, and foreground writers on the same CPU would otherwise wait for the scheduler tick (usually 4
//! ms). Foreground writers never yield, so a job stops yielding once it falls behind (see `scheduler::update_pacing`).

use std::sync::Arc;

use firn_io::exec::give_way;
use firn_io::fs::File;

use crate::base::error::Result;

/// Bytes written between two yields: about half a millisecond of compaction.
const YIELD_INTERVAL_BYTES: u64 = 64 << 10;

/// A file that is being written.
pub(crate) struct FileWriter {
    pub(crate) file: Arc<dyn File>,
    /// Data that has been appended but not yet written.
    pub(crate) buf: Vec<u8>,
    /// File offset of the start of `buf`.
    written: u64,
    chunk_bytes: usize,
    /// File position at which to yield next.
    next_yield: u64,
}

impl FileWriter {
    /// Creates a writer for an empty file, with a chunk size of `chunk_bytes` bytes.
    pub(crate) fn new(file: Arc<dyn File>, chunk_bytes: usize) -> Self {
        Self {
            file,
            buf: Vec::new(),
            written: 0,
            chunk_bytes,
            next_yield: YIELD_INTERVAL_BYTES,
        }
    }

    /// File offset of the next byte to append.
    pub(crate) fn position(&self) -> u64 {
        self.written + self.buf.len() as u64
    }

    /// Writes the buffer up to the last chunk boundary, if it holds at least one chunk's worth of data.
    #[inline]
    pub(crate) fn write_chunks(&mut self) -> Result<()> {
        if self.position() >= self.next_yield {
            self.next_yield = self.position() + YIELD_INTERVAL_BYTES;
            give_way();
        }
        if self.buf.len() < self.chunk_bytes {
            return Ok(());
        }
        let end = self.position();
        let end = end - end % self.chunk_bytes as u64;
        // `end > self.written`: the buffer holds at least `chunk_bytes` bytes, so it reaches a chunk boundary.
        self.write_until((end - self.written) as usize)
    }

    /// Writes all buffered data.
    pub(crate) fn write_all(&mut self) -> Result<()> {
        self.write_until(self.buf.len())
    }

    fn write_until(&mut self, len: usize) -> Result<()> {
        if len == 0 {
            return Ok(());
        }
        self.file.write_at(&self.buf[..len], self.written)?;
        self.file.start_writeback(self.written, len as u64);
        self.written += len as u64;
        self.buf.drain(..len);
        // Shrink the buffer after an oversized append.
        self.buf.shrink_to(2 * self.chunk_bytes);
        Ok(())
    }

    /// Appends bytes. Slices of a chunk or more are written directly, without a copy.
    pub(crate) fn append(&mut self, bytes: &[u8]) -> Result<()> {
        if bytes.len() < self.chunk_bytes {
            self.buf.extend_from_slice(bytes);
            return self.write_chunks();
        }
        self.write_all()?;
        self.file.write_at(bytes, self.written)?;
        self.written += bytes.len() as u64;
        Ok(())
    }

    /// Writes everything and syncs the file; returns its length.
    pub(crate) fn finish(&mut self) -> Result<u64> {
        self.write_all()?;
        self.file.sync_data()?;
        Ok(self.written)
    }
}

#[cfg(test)]
mod tests {
    use firn_io::fs::fault::{Fault, FaultFs, OpKind, Rule};
    use firn_io::fs::mem::MemFs;
    use firn_io::fs::{Fs, OpenMode};
    use parking_lot::Mutex;

    use super::*;

    const CHUNK: usize = 64;

    /// Offset and length of each write.
    type Writes = Arc<Mutex<Vec<(u64, u64)>>>;

    /// Returns a writer to an in-memory file, a log of its writes, and the file system.
    fn writer() -> (FileWriter, Writes, FaultFs) {
        let fs = FaultFs::new(Arc::new(MemFs::new()), 1);
        let writes = Writes::default();
        let seen = Arc::clone(&writes);
        fs.set_after_hook(Box::new(move |_, op| {
            if op.kind == OpKind::Write {
                seen.lock().push((op.offset, op.len));
            }
        }));
        let file = fs.open("/file".as_ref(), OpenMode::CreateNew).unwrap();
        (FileWriter::new(file, CHUNK), writes, fs)
    }

    fn content(fs: &FaultFs) -> Vec<u8> {
        let file = fs.open("/file".as_ref(), OpenMode::Read).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        assert_eq!(file.read_at(&mut bytes, 0).unwrap(), bytes.len());
        bytes
    }

    #[test]
    fn chunks_are_aligned_and_no_data_is_lost() {
        let (mut writer, writes, fs) = writer();
        let mut all = Vec::new();
        for n in 0..60_u8 {
            let part = vec![n; 1 + usize::from(n) % 37];
            assert_eq!(writer.position(), all.len() as u64);
            all.extend_from_slice(&part);
            if n % 2 == 0 {
                writer.append(&part).unwrap();
            } else {
                writer.buf.extend_from_slice(&part);
                writer.write_chunks().unwrap();
            }
            assert!(writer.buf.len() < CHUNK);
        }
        for (offset, len) in writes.lock().drain(..) {
            assert_eq!((offset % CHUNK as u64, len % CHUNK as u64), (0, 0));
        }
        // A large append is written immediately, and later chunks are aligned again.
        let long = vec![200; 3 * CHUNK + 5];
        writer.append(&long).unwrap();
        all.extend_from_slice(&long);
        assert!(writer.buf.is_empty());
        writes.lock().clear();
        for n in 0..20 {
            writer.append(&[n; 30]).unwrap();
            all.extend_from_slice(&[n; 30]);
        }
        let ends: Vec<u64> = writes.lock().drain(..).map(|(at, len)| at + len).collect();
        assert!(ends.len() > 5 && ends.iter().all(|end| end % CHUNK as u64 == 0));
        assert_eq!(writer.finish().unwrap(), all.len() as u64);
        assert_eq!(content(&fs), all);
    }

    #[test]
    fn a_failed_write_can_be_retried() {
        let (mut writer, _, fs) = writer();
        writer.append(&[1; 50]).unwrap();
        fs.add_rule(Rule::new(Fault::NoSpace).on(OpKind::Write));
        writer.append(&[2; 50]).unwrap_err();
        assert_eq!(writer.position(), 100);
        fs.clear_rules();
        assert_eq!(writer.finish().unwrap(), 100);
        assert_eq!(content(&fs), [[1; 50], [2; 50]].concat());
    }
}
