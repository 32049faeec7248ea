//! Opens an SSTable: reads and verifies its footer and its metadata blocks.

use std::sync::{Arc, OnceLock};

use firn_io::codec::Reader;
use firn_io::fs::{Advice, File};

use crate::base::error::{Error, Result};
use crate::base::key::{FileId, SeqNo};
use crate::base::options::MAX_KEY_BYTES;
use crate::table::cache::BlockCache;
use crate::table::file_reader::read_exact;
use crate::table::range_del::{RangeTombstone, RangeTombstones};
use crate::table::sstable::block::MAX_BLOCK_BYTES;
use crate::table::sstable::envelope::{self, BlockError};
use crate::table::sstable::filter::Filter;
use crate::table::sstable::footer::{BadFooter, FOOTER_BYTES, Footer, Handle};
use crate::table::sstable::index::Index;
use crate::table::sstable::mapped::Mapped;
use crate::table::sstable::page_map::{self, PageMap};
use crate::table::sstable::properties::Properties;
use crate::table::sstable::reader::{Residency, Table};
use crate::table::sstable::writer::bounds;
use crate::table::sstable::zstandard::Dictionary;

/// The end of a table usually has its page map, its properties and its footer within this many bytes. They are
/// requested together, so that opening the table waits for the disk once.
const TAIL_BYTES: u64 = 16 << 10;

pub(crate) fn block_error(file: &dyn File, offset: u64, cause: BlockError) -> Error {
    match cause {
        BlockError::Corrupt(detail) => Error::corruption(file.path(), offset, detail),
        BlockError::Unsupported(detail) => Error::UnsupportedFormat(format!(
            "{} at offset {offset}: {detail}",
            file.path().display()
        )),
    }
}

/// Reads and checks the footer of a file of this length.
pub(crate) fn read_footer(file: &dyn File, file_bytes: u64) -> Result<Footer> {
    let Some(offset) = file_bytes.checked_sub(FOOTER_BYTES as u64) else {
        let detail = "the file is too short for an SSTable";
        return Err(Error::corruption(file.path(), 0, detail));
    };
    let mut bytes = [0; FOOTER_BYTES];
    read_exact(file, &mut bytes, offset)?;
    Footer::decode(&bytes, file_bytes).map_err(|cause| match cause {
        BadFooter::Damaged(detail) => Error::corruption(file.path(), offset, detail),
        BadFooter::Version(version) => Error::UnsupportedFormat(format!(
            "{} has format version {version}",
            file.path().display()
        )),
    })
}

/// Reads and verifies a metadata block.
pub(crate) fn read_meta(file: &dyn File, handle: Handle) -> Result<Vec<u8>> {
    // The allocation is bounded: decoding the footer checked that every block lies within the file.
    let mut bytes = vec![0; handle.len as usize];
    read_exact(file, &mut bytes, handle.offset)?;
    let (payload, compression) = envelope::open(&bytes, handle.offset)
        .map_err(|cause| block_error(file, handle.offset, cause))?;
    if compression == 0 {
        let len = payload.len();
        bytes.truncate(len);
        return Ok(bytes);
    }
    let mut out = Vec::new();
    envelope::decode_payload(payload, compression, MAX_BLOCK_BYTES, &mut out)
        .map_err(|cause| block_error(file, handle.offset, cause))?;
    Ok(out)
}

pub(crate) fn decode_range_tombstones(
    bytes: &[u8],
) -> std::result::Result<Vec<RangeTombstone>, &'static str> {
    const BAD: &str = "the range tombstones are malformed";
    let mut reader = Reader::new(bytes);
    let count = reader.varint_u64().ok_or(BAD)?;
    // Each tombstone takes at least ten bytes, so reject a larger count before allocating memory for it.
    if count > reader.remaining() as u64 / 10 {
        return Err(BAD);
    }
    let mut tombstones = Vec::with_capacity(count as usize);
    for _ in 0..count {
        let start = reader.bytes().ok_or(BAD)?;
        let end = reader.bytes().ok_or(BAD)?;
        let seqno = SeqNo(reader.u64().ok_or(BAD)?);
        if start >= end || end.len() > MAX_KEY_BYTES || seqno > SeqNo::MAX {
            return Err(BAD);
        }
        tombstones.push(RangeTombstone {
            start: start.to_vec(),
            end: end.to_vec(),
            seqno,
        });
    }
    if reader.is_empty() {
        Ok(tombstones)
    } else {
        Err(BAD)
    }
}

/// Reads, verifies and decodes a metadata block.
pub(crate) fn read_decoded<T>(
    file: &dyn File,
    handle: Handle,
    decode: impl FnOnce(&[u8]) -> std::result::Result<T, &'static str>,
) -> Result<T> {
    let bytes = read_meta(file, handle)?;
    decode(&bytes).map_err(|detail| Error::corruption(file.path(), handle.offset, detail))
}

/// Reads one copy of the dictionary.
pub(crate) fn read_dictionary(file: &dyn File, handle: Handle) -> Result<Arc<Dictionary>> {
    let bytes = read_meta(file, handle)?;
    Dictionary::load(&bytes).map_err(|cause| block_error(file, handle.offset, cause))
}

/// The contents of a table's index and filter blocks.
pub(crate) struct WholeBlocks {
    index: Vec<u8>,
    filter: Option<Vec<u8>>,
}

impl WholeBlocks {
    pub(crate) fn read(file: &dyn File, footer: &Footer) -> Result<Self> {
        let index = read_meta(file, footer.index)?;
        let filter = footer.filter.map(|handle| read_meta(file, handle));
        Ok(Self {
            index,
            filter: filter.transpose()?,
        })
    }

    /// The encoded page map of these blocks.
    pub(crate) fn page_map(&self, file: &dyn File, footer: &Footer) -> Result<Vec<u8>> {
        page_map::encode(footer, &self.index, self.filter.as_deref())
            .map_err(|detail| Error::corruption(file.path(), footer.index.offset, detail))
    }
}

/// The metadata that an open table always keeps in memory, even if its index and filter are paged.
#[derive(Debug)]
pub(super) struct Metadata {
    pub(super) footer: Footer,
    pub(super) page_map: PageMap,
    pub(super) dictionary: Option<Arc<Dictionary>>,
    pub(super) mapped: OnceLock<Mapped>,
    pub(super) properties: Properties,
    pub(super) smallest: Vec<u8>,
    pub(super) largest: Vec<u8>,
    pub(super) largest_exclusive: bool,
    pub(super) file_bytes: u64,
}

/// A half-opened table, whose footer and properties have been read. The caller uses them to decide whether to keep the
/// index and the filter in memory, and then calls `finish`.
#[derive(Debug)]
pub(crate) struct TableOpening {
    file: Arc<dyn File>,
    file_bytes: u64,
    footer: Footer,
    properties: Properties,
}

impl TableOpening {
    /// Reads the footer and the properties.
    pub(crate) fn begin(file: Arc<dyn File>) -> Result<Self> {
        // Give the advice before the first read, so that even that read triggers no kernel readahead.
        file.advise(0, 0, Advice::Random);
        let file_bytes = file.len()?;
        let tail = file_bytes.saturating_sub(TAIL_BYTES);
        file.advise(tail, file_bytes - tail, Advice::WillNeed);
        let footer = read_footer(&*file, file_bytes)?;
        let properties = read_decoded(&*file, footer.properties, Properties::decode)?;
        Ok(Self {
            file,
            file_bytes,
            footer,
            properties,
        })
    }

    pub(crate) fn properties(&self) -> &Properties {
        &self.properties
    }

    /// Whether the file has a page map. If not, the whole index and filter are read to build one.
    pub(crate) fn has_page_map(&self) -> bool {
        self.footer.page_map.is_some()
    }

    /// Estimated bytes of memory needed to keep the whole index and filter resident.
    pub(crate) fn estimate_resident_bytes(&self) -> usize {
        let stored_bytes = self.footer.index.len as usize;
        let blocks = (self.properties.block_count as usize).min(stored_bytes);
        let filter_bytes = self.footer.filter.unwrap_or_default().len as usize;
        Index::estimate_memory_bytes(blocks, stored_bytes) + filter_bytes
    }

    /// Completes the open. Reads the remaining metadata, including the index and the filter if `residency` keeps them
    /// in memory.
    pub(crate) fn finish(
        self,
        id: FileId,
        cache: Arc<BlockCache>,
        residency: Residency,
    ) -> Result<Table> {
        let file = &*self.file;
        let footer = self.footer;
        let damaged =
            |handle: Handle, detail| Error::corruption(file.path(), handle.offset, detail);

        let mut index = None;
        let mut filter = None;
        let page_map = match footer.page_map {
            Some(handle) => read_decoded(file, handle, |bytes| PageMap::decode(bytes, &footer))?,
            None => {
                let blocks = WholeBlocks::read(file, &footer)?;
                if residency.index {
                    let decoded = Index::decode(&blocks.index, footer.data_bytes());
                    index = Some(decoded.map_err(|detail| damaged(footer.index, detail))?);
                }
                if residency.filter
                    && let Some((handle, bytes)) = footer.filter.zip(blocks.filter.as_ref())
                {
                    filter = Some(Filter::decode(bytes).map_err(|detail| damaged(handle, detail))?);
                }
                PageMap::decode(&blocks.page_map(file, &footer)?, &footer)
                    .map_err(|_| damaged(footer.index, "the index does not cover the data"))?
            }
        };
        let tombstones = match footer.range_tombstones {
            Some(handle) => read_decoded(file, handle, decode_range_tombstones)?,
            None => Vec::new(),
        };
        let dictionary = match footer.dictionary {
            // Fall back to the second copy if the first is damaged. Verification reports that damage.
            Some([first, second]) => {
                Some(read_dictionary(file, first).or_else(|_| read_dictionary(file, second))?)
            }
            None => None,
        };

        let properties = self.properties;
        let blocks = page_map.block_count();
        if properties.block_count != blocks as u64
            || properties.keys.is_some() != (blocks > 0)
            || properties.range_tombstone_count != tombstones.len() as u64
            || properties.data_bytes != footer.data_bytes()
        {
            let detail = "the properties do not match the other blocks";
            return Err(damaged(footer.properties, detail));
        }
        let (smallest, largest, largest_exclusive) = bounds(&properties, &tombstones);
        let metadata = Metadata {
            footer,
            page_map,
            dictionary,
            mapped: OnceLock::new(),
            properties,
            smallest,
            largest,
            largest_exclusive,
            file_bytes: self.file_bytes,
        };
        let table = Table {
            file: self.file,
            id,
            cache,
            index: index.map(Arc::new),
            filter: filter.map(Arc::new),
            range_tombstones: Arc::new(RangeTombstones::from_unfragmented(tombstones)),
            metadata: Arc::new(metadata),
        };
        table.with_residency(residency)
    }
}
