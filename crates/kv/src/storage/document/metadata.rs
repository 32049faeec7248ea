//! The metadata of a document in pieces, and the reads of its text.

use std::ops::{Bound, Range};

use firn_engine::{Scan, ScanOptions};
use firn_io::codec::Reader;
use firn_json::Splice;
use firn_store::cost;

use super::pieces::{Piece, len_after};
use crate::data_error::{DamagedPart, DataError};
use crate::error::{CommandError, CommandResult};
use crate::storage::short_bytes::{from_ordered, push_varint};
use crate::storage::{Collection, External, Type, ordered};
use crate::txn::{Bytes, Transaction};

/// The first byte of the subkey of every piece.
pub(super) const TAG: u8 = b'j';

pub(super) const DAMAGED: CommandError =
    CommandError::Data(DataError::Damaged(DamagedPart::Document));

pub(super) fn subkey(tag: u8, number: u64) -> [u8; 9] {
    let mut subkey = [tag; 9];
    subkey[1..].copy_from_slice(&ordered(number));
    subkey
}

/// The text and the pieces that were read so far.
#[derive(Debug)]
pub(super) struct Assembly {
    pub(super) text: Vec<u8>,
    pub(super) pieces: Vec<Piece>,
}

impl Assembly {
    fn new(metadata: &Metadata) -> Self {
        Self {
            text: Vec::with_capacity(metadata.len),
            pieces: Vec::new(),
        }
    }

    fn add(&mut self, subkey: &[u8], bytes: &[u8]) {
        let number = subkey.get(1..).and_then(from_ordered).unwrap_or_default();
        self.pieces.push(Piece::new(number, self.text.len(), bytes));
        self.text.extend_from_slice(bytes);
    }
}

/// The metadata of a document in pieces.
#[derive(Debug)]
pub(crate) struct Metadata {
    pub(super) collection: Box<Collection>,
    pub(super) len: usize,
    pub(super) digest: u64,
}

impl Metadata {
    pub(crate) fn decode(key: &[u8], value: &[u8]) -> Option<Self> {
        Self::of(Collection::decode_value(key, value, None, 0)?)
    }

    pub(crate) fn of(collection: Box<Collection>) -> Option<Self> {
        let mut reader = Reader::new(&collection.meta);
        let len = usize::try_from(reader.varint_u64()?).ok()?;
        let digest = reader.u64()?;
        let is_valid = reader.is_empty()
            && len <= firn_engine::options::MAX_VALUE_BYTES
            && collection.kind == Type::Document
            && collection.external().is_some();
        is_valid.then_some(Self {
            collection,
            len,
            digest,
        })
    }

    /// The length of the text.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Reads the text without a transaction. `open` scans the namespace of subkeys. `None` if the pieces do not match
    /// the digest.
    pub(crate) fn assemble(
        &self,
        open: impl FnOnce(ScanOptions) -> firn_engine::Result<Scan>,
    ) -> firn_engine::Result<Option<Vec<u8>>> {
        let prefix = self.collection.external().map_or(&[][..], External::prefix);
        let mut scan = open(ScanOptions::prefix(&[prefix, &[TAG]].concat()))?;
        let mut assembly = Assembly::new(self);
        while scan.next()? {
            assembly.add(&scan.key()[prefix.len()..], scan.value());
        }
        Ok(self.matches(&assembly.pieces).then_some(assembly.text))
    }

    pub(super) fn read(&self, txn: &mut Transaction) -> Result<Assembly, CommandError> {
        // Count the work before reading, so that a document that is too large for an event loop moves to the blocking
        // pool without being read twice.
        txn.spend(cost::bytes(self.len))?;
        txn.memory().add(self.len)?;
        let mut assembly = Assembly::new(self);
        let all = (Bound::Included(vec![TAG]), Bound::Excluded(vec![TAG + 1]));
        self.collection
            .scan(txn, all, false, u64::MAX, |subkey, bytes| {
                assembly.add(subkey, bytes);
                Ok(true)
            })?;
        if !self.matches(&assembly.pieces) {
            return Err(DAMAGED);
        }
        Ok(assembly)
    }

    /// Whether `pieces` are the complete document: their length and their hashes must match the metadata.
    pub(super) fn matches(&self, pieces: &[Piece]) -> bool {
        let digest = pieces.iter().fold(0, |sum, piece| sum ^ piece.hash);
        pieces.last().map_or(0, |last| last.span.end) == self.len && digest == self.digest
    }

    pub(super) fn read_piece(
        &self,
        txn: &mut Transaction,
        piece: &Piece,
    ) -> Result<Bytes, CommandError> {
        let bytes = self
            .collection
            .row(txn, &subkey(TAG, piece.number))?
            .ok_or(DAMAGED)?;
        let found = Piece::new(piece.number, piece.span.start, &bytes);
        if found.hash == piece.hash && found.span == piece.span {
            Ok(bytes)
        } else {
            Err(DAMAGED)
        }
    }

    /// The text of `span` after applying `splices`. Pieces that the splices replace completely are not read.
    pub(super) fn read_changed(
        &self,
        txn: &mut Transaction,
        pieces: &[Piece],
        span: Range<usize>,
        splices: &[Splice],
    ) -> Result<Vec<u8>, CommandError> {
        let mut text = Vec::with_capacity(len_after(span.len(), splices));
        let mut at = span.start;
        let mut loaded: Option<(&Piece, Bytes)> = None;
        let end = Splice {
            old: span.end..span.end,
            new: Vec::new(),
        };
        for splice in splices.iter().chain([&end]) {
            while at < splice.old.start {
                let Some((piece, bytes)) = loaded.as_ref().filter(|(piece, _)| at < piece.span.end)
                else {
                    let piece = pieces
                        .get(pieces.partition_point(|it| it.span.end <= at))
                        .ok_or(DAMAGED)?;
                    loaded = Some((piece, self.read_piece(txn, piece)?));
                    continue;
                };
                let until = piece.span.end.min(splice.old.start);
                text.extend_from_slice(&bytes[at - piece.span.start..until - piece.span.start]);
                at = until;
            }
            text.extend_from_slice(&splice.new);
            at = splice.old.end;
        }
        Ok(text)
    }

    pub(super) fn encode_meta(&mut self) {
        let meta = &mut self.collection.meta;
        meta.clear();
        push_varint(meta, self.len as u64);
        meta.extend_from_slice_copy(&self.digest.to_le_bytes());
    }

    pub(super) fn store(mut self, txn: &mut Transaction) -> CommandResult {
        self.encode_meta();
        self.collection.store(txn, false)
    }
}
