//! Reads a possibly corrupt SSTable: recovers everything readable and reports the damage.
//!
//! [`SalvagedTable::read`] reads the metadata and never fails because of corruption. It locates the data blocks from
//! the index or, without one, by scanning. Blocks are contiguous from the start of the file, and each ends with a
//! checksum over its offset and bytes. So a block ends where the next four bytes match the checksum of the bytes so
//! far. The scan costs one CRC step per byte and finds all blocks up to the first corrupt one. After the data it finds
//! the other blocks, which it identifies by their format.
//!
//! [`SalvageIter`] iterates over the entries block by block, bypassing the block cache. It checks checksums, key order,
//! separators, that the filter matches every key, and the counts in the properties. An unreadable block is reported
//! with its possible key range and skipped. An out-of-order entry is also reported and skipped. The entries returned
//! are in order and have known kinds.

use std::cmp::Ordering;
use std::sync::Arc;

use firn_io::checksum::{crc32c, crc32c_append, mask};
use firn_io::fs::{Advice, File};

use crate::base::error::{Error, Result};
use crate::base::key::{FileId, Kind, SeqNo, Trailer};
use crate::base::options::MAX_KEY_BYTES;
use crate::table::file_reader::read_exact;
use crate::table::range_del::RangeTombstones;
use crate::table::sstable::block::{BlockBuf, Entry, MAX_BLOCK_BYTES};
use crate::table::sstable::envelope::{self, ENVELOPE_BYTES};
use crate::table::sstable::filter::{Filter, key_hash};
use crate::table::sstable::footer::{Footer, Handle};
use crate::table::sstable::index::Index;
use crate::table::sstable::opening::{
    WholeBlocks, block_error, decode_range_tombstones, read_decoded, read_dictionary, read_footer,
    read_meta,
};
use crate::table::sstable::properties::{KINDS, Properties};
use crate::table::sstable::zstandard::Dictionary;

/// Bytes of data blocks read at once.
const CHUNK_BYTES: usize = 256 << 10;
/// The first bytes of a Zstandard dictionary.
const DICTIONARY_MAGIC: [u8; 4] = [0x37, 0xa4, 0x30, 0xec];
/// Both copies of a dictionary are within this many bytes of the end of the file.
const DICTIONARY_SEARCH_BYTES: u64 = 64 << 10;

/// The readable parts of an SSTable.
pub(crate) struct SalvagedTable {
    pub(crate) file: Arc<dyn File>,
    pub(crate) id: FileId,
    pub(crate) file_bytes: u64,
    pub(crate) footer: Option<Footer>,
    pub(crate) index: Option<Index>,
    pub(crate) filter: Option<Filter>,
    /// `None` if the table may have range tombstones but they cannot be read.
    pub(crate) range_tombstones: Option<Arc<RangeTombstones>>,
    pub(crate) properties: Option<Properties>,
    dictionary: Option<Arc<Dictionary>>,
    /// Offset and stored length of every data block that was found.
    pub(crate) blocks: Vec<(u64, usize)>,
    /// The errors found, in order of discovery.
    pub(crate) errors: Vec<Error>,
}

impl SalvagedTable {
    /// Reads the metadata and locates the data blocks. Fails only if the file's length cannot be determined.
    pub(crate) fn read(file: Arc<dyn File>, id: FileId) -> Result<Self> {
        let file_bytes = file.len()?;
        file.advise(0, 0, Advice::Sequential);
        let mut parts = Self {
            file,
            id,
            file_bytes,
            footer: None,
            index: None,
            filter: None,
            range_tombstones: None,
            properties: None,
            dictionary: None,
            blocks: Vec::new(),
            errors: Vec::new(),
        };
        match read_footer(&*parts.file, file_bytes) {
            Ok(footer) => parts.read_from_footer(footer),
            Err(error) => {
                parts.errors.push(error);
                let end = parts.find_blocks(file_bytes);
                parts.find_meta(end, file_bytes);
                parts.find_dictionary();
            }
        }
        Ok(parts)
    }

    /// Reads the metadata blocks that the footer points to.
    fn read_from_footer(&mut self, footer: Footer) {
        self.footer = Some(footer);
        self.properties = self.part(footer.properties, Properties::decode);
        let data_bytes = footer.data_bytes();
        self.index = self.part(footer.index, |bytes| Index::decode(bytes, data_bytes));
        if let Some(handle) = footer.filter {
            self.filter = self.part(handle, Filter::decode);
        }
        self.range_tombstones = match footer.range_tombstones {
            Some(handle) => self
                .part(handle, decode_range_tombstones)
                .map(|list| Arc::new(RangeTombstones::from_unfragmented(list))),
            None => Some(Arc::default()),
        };
        for handle in footer.dictionary.into_iter().flatten() {
            match read_dictionary(&*self.file, handle) {
                Ok(dictionary) => self.keep_dictionary(dictionary),
                Err(error) => self.errors.push(error),
            }
        }
        if let Some(handle) = footer.page_map
            && let Err(error) = self.check_page_map(&footer, handle)
        {
            self.errors.push(error);
        }
        match &self.index {
            Some(index) => self.blocks = (0..index.len()).map(|i| index.block(i)).collect(),
            None => {
                self.find_blocks(data_bytes);
            }
        }
        if let Some(detail) = self.contradiction(&footer) {
            self.errors
                .push(self.damaged(footer.properties.offset, detail));
        }
    }

    /// Keeps the first copy of the dictionary that can be read, as readers of the table do.
    fn keep_dictionary(&mut self, dictionary: Arc<Dictionary>) {
        self.dictionary.get_or_insert(dictionary);
    }

    /// Checks the stored page map against one rebuilt from the index and the filter. Skips the comparison if either of
    /// those is unreadable.
    fn check_page_map(&self, footer: &Footer, handle: Handle) -> Result<()> {
        let file = &*self.file;
        let stored = read_meta(file, handle)?;
        if self.index.is_none() || self.filter.is_some() != footer.filter.is_some() {
            return Ok(());
        }
        if stored != WholeBlocks::read(file, footer)?.page_map(file, footer)? {
            let detail = "the page map does not match the index and the filter";
            return Err(self.damaged(handle.offset, detail));
        }
        Ok(())
    }

    fn contradiction(&self, footer: &Footer) -> Option<&'static str> {
        let properties = self.properties.as_ref()?;
        let index = self.index.as_ref()?;
        let wrong = properties.block_count != index.len() as u64
            || properties.keys.is_some() != (index.len() > 0)
            || properties.data_bytes != footer.data_bytes()
            || (footer.range_tombstones.is_none() && properties.range_tombstone_count > 0);
        wrong.then_some("the properties do not match the other blocks")
    }

    fn part<T>(
        &mut self,
        handle: Handle,
        decode: impl FnOnce(&[u8]) -> std::result::Result<T, &'static str>,
    ) -> Option<T> {
        match read_decoded(&*self.file, handle, decode) {
            Ok(part) => Some(part),
            Err(error) => {
                self.errors.push(error);
                None
            }
        }
    }

    pub(crate) fn damaged(&self, offset: u64, detail: impl Into<String>) -> Error {
        Error::corruption(self.file.path(), offset, detail)
    }

    /// Scans for data blocks without an index. Returns the offset after the last valid one.
    fn find_blocks(&mut self, end: u64) -> u64 {
        let mut offset = 0;
        while offset < end {
            match find_block(&*self.file, offset, end, |bytes| {
                is_data_block(bytes, offset)
            }) {
                Some(len) => {
                    self.blocks.push((offset, len));
                    offset += len as u64;
                }
                None => break,
            }
        }
        offset
    }

    /// Scans for the metadata blocks after the data, without a footer.
    fn find_meta(&mut self, mut offset: u64, end: u64) {
        let data_bytes = offset;
        while let Some(len) = find_block(&*self.file, offset, end, |_| true) {
            let handle = Handle {
                offset,
                len: len as u64,
            };
            offset += len as u64;
            let Ok(bytes) = read_meta(&*self.file, handle) else {
                break;
            };
            // Try the properties last, because their decoder is the most permissive.
            if let Ok(filter) = Filter::decode(&bytes) {
                self.filter = Some(filter);
            } else if let Ok(index) = Index::decode(&bytes, data_bytes)
                && index.len() == self.blocks.len()
            {
                self.index = Some(index);
            } else if self.index.is_none()
                && let Ok(list) = decode_range_tombstones(&bytes)
            {
                self.range_tombstones = Some(Arc::new(RangeTombstones::from_unfragmented(list)));
            } else if let Ok(properties) = Properties::decode(&bytes) {
                if properties.range_tombstone_count == 0 {
                    self.range_tombstones.get_or_insert_default();
                }
                self.properties = Some(properties);
                break;
            }
        }
    }

    /// Searches the end of the file for a copy of the dictionary, without a footer.
    fn find_dictionary(&mut self) {
        let start = self.file_bytes.saturating_sub(DICTIONARY_SEARCH_BYTES);
        let mut tail = vec![0; (self.file_bytes - start) as usize];
        if read_exact(&*self.file, &mut tail, start).is_err() {
            return;
        }
        for (offset, bytes) in (start..).zip(tail.windows(DICTIONARY_MAGIC.len())) {
            if bytes == DICTIONARY_MAGIC
                && let Some(len) = find_block(&*self.file, offset, self.file_bytes, |_| true)
            {
                let len = len as u64;
                match read_dictionary(&*self.file, Handle { offset, len }) {
                    Ok(dictionary) => return self.keep_dictionary(dictionary),
                    Err(error) => self.errors.push(error),
                }
            }
        }
    }

    /// Returns the key range of block `i`, or `None` without an index. The lower bound is `None` for the first block.
    pub(crate) fn bounds_of_block(&self, i: usize) -> Option<(Option<Vec<u8>>, Vec<u8>)> {
        let index = self.index.as_ref()?;
        let before = i.checked_sub(1).map(|before| index.separator(before));
        Some((before, index.separator(i)))
    }

    /// Formats the key range of block `i` for an error message.
    fn keys_of_block(&self, i: usize) -> String {
        match self.bounds_of_block(i) {
            None => "keys unknown".into(),
            Some((Some(first), last)) => {
                format!("keys from {} to {}", show_key(&first), show_key(&last))
            }
            Some((None, last)) => format!("keys up to {}", show_key(&last)),
        }
    }
}

/// Formats a key for display, truncating long keys.
pub(crate) fn show_key(key: &[u8]) -> String {
    const SHOWN: usize = 64;
    if key.len() <= SHOWN {
        return format!("\"{}\"", key.escape_ascii());
    }
    format!(
        "\"{}...\" ({} bytes)",
        key[..SHOWN].escape_ascii(),
        key.len()
    )
}

fn is_data_block(bytes: &[u8], offset: u64) -> bool {
    match envelope::open(bytes, offset) {
        // Such a block cannot be decoded yet, because the dictionary is stored after the data. But only data blocks use
        // the dictionary.
        Ok((_, envelope::WITH_DICTIONARY)) => true,
        Ok((payload, compression)) => BlockBuf::default().decompress(payload, compression).is_ok(),
        Err(_) => false,
    }
}

/// Finds the length of the stored block that starts at `offset` and ends at or before `end`, by trying each length
/// until the checksum matches. A wrong length matches by chance once in four billion tries, so `accept` must confirm
/// each candidate.
fn find_block(
    file: &dyn File,
    offset: u64,
    end: u64,
    mut accept: impl FnMut(&[u8]) -> bool,
) -> Option<usize> {
    const WINDOW: usize = 64 << 10;
    let max_len = usize::try_from(end.checked_sub(offset)?).unwrap_or(usize::MAX);
    let max_len = max_len.min(MAX_BLOCK_BYTES + ENVELOPE_BYTES + 4);
    let mut bytes = Vec::new();
    let mut crc = crc32c(&offset.to_le_bytes());
    let mut at = 0;
    loop {
        // `crc` covers the first `at` bytes. Compare it with the next four.
        while at + 4 <= bytes.len() {
            let stored = bytes.get(at..at + 4).and_then(|four| four.try_into().ok());
            if at > 0
                && stored.map(u32::from_le_bytes) == Some(mask(crc))
                && accept(&bytes[..at + 4])
            {
                return Some(at + 4);
            }
            crc = crc32c_append(crc, &bytes[at..=at]);
            at += 1;
        }
        let have = bytes.len();
        let want = max_len.min(have + WINDOW.max(have));
        if want <= have {
            return None;
        }
        bytes.resize(want, 0);
        read_exact(file, &mut bytes[have..], offset + have as u64).ok()?;
    }
}

/// Iterates over the readable entries of an SSTable, verifying them and reporting corruption.
pub(crate) struct SalvageIter {
    parts: SalvagedTable,
    next_block: usize,
    /// Read buffer with the stored bytes of several blocks, and its file offset.
    chunk: Vec<u8>,
    chunk_offset: u64,
    block: BlockBuf,
    block_offset: u64,
    next_entry: usize,
    entry: Entry,
    key: Vec<u8>,
    started: bool,
    /// The previous block could not be read.
    gap: bool,
    /// The blocks that could not be read, so far.
    unreadable: Vec<usize>,
    /// Some data was skipped, so the counts cannot be compared with the properties.
    incomplete: bool,
    counted: Properties,
    seqnos: Option<(SeqNo, SeqNo)>,
    first_key: Vec<u8>,
    separator_buf: Vec<u8>,
    bytes: u64,
    ended: bool,
}

impl SalvageIter {
    /// Starts before the first entry. Errors already in [`SalvagedTable::errors`] are not reported again.
    pub(crate) fn new(parts: SalvagedTable) -> Self {
        let data_end = parts
            .blocks
            .last()
            .map_or(0, |&(offset, len)| offset + len as u64);
        Self {
            next_block: 0,
            chunk: Vec::new(),
            chunk_offset: 0,
            block: BlockBuf::default(),
            block_offset: 0,
            next_entry: 0,
            entry: Entry::default(),
            key: Vec::new(),
            started: false,
            gap: false,
            unreadable: Vec::new(),
            incomplete: false,
            counted: Properties::default(),
            seqnos: None,
            first_key: Vec::new(),
            separator_buf: Vec::new(),
            bytes: parts.file_bytes.saturating_sub(data_end),
            ended: false,
            parts,
        }
    }

    pub(crate) fn parts(&self) -> &SalvagedTable {
        &self.parts
    }

    /// Bytes of the file that were read.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn key(&self) -> &[u8] {
        &self.key
    }

    pub(crate) fn trailer(&self) -> Trailer {
        Trailer(self.entry.trailer)
    }

    pub(crate) fn value(&self) -> &[u8] {
        self.block.view().value(&self.entry)
    }

    /// The offset of the block that the entry is in.
    pub(crate) fn offset(&self) -> u64 {
        self.block_offset
    }

    /// The number of the block that the entry is in.
    pub(crate) fn number(&self) -> u64 {
        self.next_block.saturating_sub(1) as u64
    }

    /// The numbers of the blocks that could not be read, so far.
    pub(crate) fn unreadable(&self) -> &[usize] {
        &self.unreadable
    }

    /// Number of entries returned.
    pub(crate) fn entries(&self) -> u64 {
        self.counted.entry_count()
    }

    /// Data blocks read.
    pub(crate) fn blocks(&self) -> u64 {
        self.counted.block_count
    }

    /// Moves to the next entry and returns `false` at the end. Calls `damage` for each error on the way.
    pub(crate) fn next(&mut self, damage: &mut dyn FnMut(Error)) -> bool {
        loop {
            while self.next_entry < self.block.view().count() {
                let i = self.next_entry;
                self.next_entry += 1;
                match self.load_entry(i) {
                    Ok(()) => return true,
                    Err(detail) => {
                        self.incomplete = true;
                        damage(self.parts.damaged(self.block_offset, detail));
                    }
                }
            }
            if let Some(detail) = self.check_separator() {
                damage(self.parts.damaged(self.block_offset, detail));
            }
            if self.next_block == self.parts.blocks.len() {
                self.block.clear();
                if !std::mem::replace(&mut self.ended, true)
                    && let Some(error) = self.check_counts()
                {
                    damage(error);
                }
                return false;
            }
            let no = self.next_block;
            self.next_block += 1;
            self.block_offset = self.parts.blocks[no].0;
            self.next_entry = 0;
            match self.load(no) {
                Ok(()) => self.counted.block_count += 1,
                Err(error) => {
                    self.block.clear();
                    self.gap = true;
                    self.incomplete = true;
                    self.unreadable.push(no);
                    damage(with_keys(error, &self.parts.keys_of_block(no)));
                }
            }
        }
    }

    /// Reads block `no` into `self.block`.
    fn load(&mut self, no: usize) -> Result<()> {
        self.block.clear();
        let (offset, len) = self.parts.blocks[no];
        self.bytes += len as u64;
        let end = self.chunk_offset + self.chunk.len() as u64;
        if offset < self.chunk_offset || offset + len as u64 > end {
            let mut want = len;
            let following = self.parts.blocks.get(no + 1..).unwrap_or_default();
            for &(_, more) in following {
                if want + more > CHUNK_BYTES {
                    break;
                }
                want += more;
            }
            self.read(offset, want)
                .or_else(|_| self.read(offset, len))?;
        }
        let from = (offset - self.chunk_offset) as usize;
        let file = &*self.parts.file;
        let dictionary = self.parts.dictionary.as_deref();
        envelope::open(&self.chunk[from..from + len], offset)
            .and_then(|(payload, compression)| {
                self.block.decompress_with(payload, compression, dictionary)
            })
            .map_err(|cause| block_error(file, offset, cause))
    }

    fn read(&mut self, offset: u64, len: usize) -> Result<()> {
        self.chunk.clear();
        self.chunk.resize(len, 0);
        self.chunk_offset = offset;
        let result = read_exact(&*self.parts.file, &mut self.chunk, offset);
        if result.is_err() {
            self.chunk.clear();
        }
        result
    }

    /// Validates entry `i` of the block and makes it the current entry.
    fn load_entry(&mut self, i: usize) -> std::result::Result<(), &'static str> {
        let entry = self.block.view().entry(i);
        let mut key = std::mem::take(&mut self.separator_buf);
        self.block.view().key_into(i, &entry, &mut key);
        let result = self.check(i, &entry, &key);
        self.separator_buf = key;
        let (kind, new_key) = result?;
        if new_key {
            std::mem::swap(&mut self.key, &mut self.separator_buf);
            self.counted.key_count += 1;
        }
        if !self.started {
            self.started = true;
            self.first_key.extend_from_slice(&self.key);
        }
        self.entry = entry;
        self.gap = false;
        let seqno = Trailer(entry.trailer).seqno();
        let (least, greatest) = self.seqnos.unwrap_or((seqno, seqno));
        self.seqnos = Some((least.min(seqno), greatest.max(seqno)));
        self.counted.kinds[(kind as usize).min(KINDS - 1)] += 1;
        self.counted.raw_key_bytes += self.key.len() as u64;
        self.counted.raw_value_bytes += (entry.end - entry.value) as u64;
        Ok(())
    }

    fn check(
        &self,
        i: usize,
        entry: &Entry,
        key: &[u8],
    ) -> std::result::Result<(Kind, bool), &'static str> {
        let kind = match Trailer(entry.trailer).kind() {
            Some(Kind::RangeDelete) | None => return Err("an entry has an unknown kind"),
            Some(kind) => kind,
        };
        let new_key = !self.started
            || match self.key[..].cmp(key) {
                Ordering::Less => true,
                // Compare sequence numbers, not whole trailers. Two entries of a key that differ only in their kind are
                // out of order too, because a read would find only one of them.
                Ordering::Equal
                    if Trailer(self.entry.trailer).seqno() > Trailer(entry.trailer).seqno() =>
                {
                    false
                }
                _ => return Err("the entries are not in order"),
            };
        if key.len() > MAX_KEY_BYTES {
            return Err("a key exceeds the maximum length");
        }
        if i == 0
            && let Some(before) = self.next_block.checked_sub(2)
            && let Some(index) = &self.parts.index
        {
            let separator = index.separator(before);
            if separator[..] > *key || (separator == key && new_key && !self.gap) {
                return Err("a block starts before the previous separator");
            }
        }
        if new_key
            && self
                .parts
                .filter
                .as_ref()
                .is_some_and(|f| !f.may_contain(key_hash(key)))
        {
            return Err("a key is missing from the filter");
        }
        Ok((kind, new_key))
    }

    /// Checks that the last key of the block just finished is not after its separator.
    fn check_separator(&self) -> Option<&'static str> {
        let index = self
            .parts
            .index
            .as_ref()
            .filter(|_| !self.block.image().is_empty())?;
        let no = self.next_block.checked_sub(1)?;
        (self.key > index.separator(no)).then_some("a block ends after its separator")
    }

    /// Compares what was read with what the properties say.
    fn check_counts(&mut self) -> Option<Error> {
        if self.incomplete {
            return None;
        }
        let recorded = self.parts.properties.as_ref()?;
        let tombstones = self.parts.range_tombstones.as_ref()?;
        for tombstone in tombstones.iter_raw() {
            let seqno = tombstone.seqno;
            let (least, greatest) = self.seqnos.unwrap_or((seqno, seqno));
            self.seqnos = Some((least.min(seqno), greatest.max(seqno)));
        }
        let counted = &self.counted;
        let keys_match = match &recorded.keys {
            Some((first, last)) => self.started && *first == self.first_key && *last == self.key,
            None => !self.started,
        };
        let is_consistent = keys_match
            && self.seqnos == recorded.seqnos
            && (counted.kinds, counted.key_count) == (recorded.kinds, recorded.key_count)
            && counted.raw_key_bytes == recorded.raw_key_bytes
            && counted.raw_value_bytes == recorded.raw_value_bytes
            && counted.block_count == recorded.block_count;
        let offset = self
            .parts
            .footer
            .map_or(0, |footer| footer.properties.offset);
        (!is_consistent).then(|| {
            self.parts
                .damaged(offset, "the properties do not match the entries")
        })
    }
}

/// Appends the affected key range to a corruption error.
fn with_keys(error: Error, keys: &str) -> Error {
    match error {
        Error::Corruption {
            path,
            offset,
            detail,
        } => Error::Corruption {
            path,
            offset,
            detail: format!("{detail} ({keys})"),
        },
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::options::Compression;
    use crate::table::range_del::RangeTombstone;
    use crate::table::sstable::tests::file_of;
    use crate::table::sstable::{TableOptions, TableWriter};

    type Item = (Vec<u8>, Trailer, Vec<u8>);

    /// Builds a table with many small blocks and every kind of metadata block.
    fn table() -> (Vec<u8>, Vec<Item>) {
        let file = file_of(Vec::new());
        let options = TableOptions {
            block_bytes: 128,
            restart_interval: 4,
            filter_bits_per_key: 10,
            compression: Compression::Lz4,
        };
        let mut writer = TableWriter::new(file.clone(), options).unwrap();
        let mut items = Vec::new();
        for number in 0..120_u64 {
            let key = format!("key{:03}", number / 2).into_bytes();
            let kind = if number % 7 == 0 {
                Kind::Delete
            } else {
                Kind::Put
            };
            let trailer = Trailer::new(SeqNo(1000 - number), kind);
            let value = match kind {
                Kind::Delete => Vec::new(),
                _ => vec![number as u8; number as usize % 30],
            };
            writer.add(&key, trailer, &value).unwrap();
            items.push((key, trailer, value));
        }
        for (start, end) in [("a", "b"), ("key010", "key020")] {
            let (start, end) = (start.into(), end.into());
            let seqno = SeqNo(5);
            writer
                .add_range_tombstone(RangeTombstone { start, end, seqno })
                .unwrap();
        }
        writer.finish().unwrap();
        let bytes = file.0.lock().unwrap().clone();
        (bytes, items)
    }

    struct Read {
        items: Vec<Item>,
        problems: usize,
        tombstones: Option<usize>,
        data_bytes: u64,
    }

    fn read(bytes: Vec<u8>) -> Read {
        let mut parts = SalvagedTable::read(file_of(bytes), FileId(7)).unwrap();
        let mut problems = std::mem::take(&mut parts.errors).len();
        let tombstones = parts.range_tombstones.as_ref().map(|set| set.len());
        let data_bytes = parts
            .blocks
            .last()
            .map_or(0, |&(offset, len)| offset + len as u64);
        let mut iter = SalvageIter::new(parts);
        let mut items = Vec::new();
        while iter.next(&mut |_| problems += 1) {
            items.push((iter.key().to_vec(), iter.trailer(), iter.value().to_vec()));
        }
        assert!(
            !iter.next(&mut |_| problems += 1000),
            "an exhausted iterator stays exhausted"
        );
        Read {
            items,
            problems,
            tombstones,
            data_bytes,
        }
    }

    #[test]
    fn an_intact_table_is_read_without_a_problem() {
        let (bytes, items) = table();
        let len = bytes.len() as u64;
        let found = read(bytes);
        assert_eq!(
            (found.items, found.problems, found.tombstones),
            (items, 0, Some(2))
        );
        assert!(found.data_bytes > 20 * 60 && found.data_bytes < len);
    }

    #[test]
    fn a_flipped_bit_costs_at_most_its_block() {
        let (bytes, items) = table();
        let data_bytes = read(bytes.clone()).data_bytes as usize;
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1 << (at % 8);
            let found = read(damaged);
            assert!(found.problems > 0, "byte {at} goes unnoticed");
            if at >= data_bytes {
                assert_eq!(found.items, items, "byte {at}");
                continue;
            }
            let lost = items.len() - found.items.len();
            assert!(lost > 0 && lost < 15, "byte {at}: {lost} entries");
            let before = items
                .iter()
                .zip(&found.items)
                .take_while(|(a, b)| a == b)
                .count();
            assert_eq!(found.items[before..], items[before + lost..], "byte {at}");
            assert_eq!(found.tombstones, Some(2), "byte {at}");
        }
    }

    #[test]
    fn a_truncated_table_is_read_up_to_the_truncation() {
        let (bytes, items) = table();
        let data_bytes = read(bytes.clone()).data_bytes as usize;
        let mut counts = Vec::new();
        for len in 0..bytes.len() {
            let found = read(bytes[..len].to_vec());
            assert!(found.problems > 0, "cut to {len}");
            assert_eq!(found.items, items[..found.items.len()], "cut to {len}");
            if len >= data_bytes {
                assert_eq!(found.items.len(), items.len(), "cut to {len}");
            }
            counts.push(found.items.len());
        }
        assert!(counts.is_sorted());
        assert!(counts[data_bytes / 2] > items.len() / 3);
    }

    #[test]
    fn without_footer_and_index_everything_is_found() {
        let (bytes, items) = table();
        let parts = SalvagedTable::read(file_of(bytes.clone()), FileId(7)).unwrap();
        let index = parts.footer.unwrap().index;
        let mut damaged = bytes.clone();
        let last = bytes.len() - 1;
        damaged[last] ^= 1;
        let found = read(damaged.clone());
        assert_eq!((&found.items, found.tombstones), (&items, Some(2)));
        damaged[index.offset as usize] ^= 1;
        let found = read(damaged);
        assert_eq!((&found.items, found.tombstones), (&items, Some(2)));
    }

    #[test]
    fn salvaging_arbitrary_bytes_never_panics() {
        let mut state = 1_u64;
        for len in 0..600 {
            let mut bytes = Vec::new();
            for _ in 0..len {
                state = state
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1);
                bytes.push((state >> 56) as u8);
            }
            let found = read(bytes);
            assert!(found.problems > 0 && found.items.is_empty());
        }
    }
}
