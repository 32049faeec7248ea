//! Storage of JSON documents, as the compact text of [`firn_json`].
//!
//! A small document is *whole* in its metadata. A large one is cut into *pieces*, which are the subkeys of an external
//! collection. A change then writes only the metadata and the pieces that it touches.
//!
//! ```text
//! whole   := 7 u8 | 0 u8 | text bytes | 0 u8                  an inline collection without rows
//! meta    := length varint | digest u64                       of a document in pieces
//! subkey  := prefix | 'j' | number u64, big-endian -> at most 16 KiB of the text
//! ```
//!
//! # Invariants
//!
//! 1. The text is the concatenation of the pieces in the order of their numbers. No piece is empty. A cut may be
//!    anywhere, also inside a character.
//! 2. The digest is the XOR of the XXH3-64 hashes of all pieces, each seeded with its number. Every read checks it, so
//!    a lost piece causes an error, and never another document.
//! 3. Every change writes the metadata, whose version is therefore that of the document.
//!
//! **After a crash** or a rollback the document is the old or the new one. A change is one batch. A new document of
//! more than 256 KiB is written in chunks, which nothing refers to before its metadata is committed.

mod pieces;

use std::ops::{Bound, Range};

use firn_engine::{Scan, ScanOptions};
use firn_io::codec::{MAX_VARINT_U32_LEN, Reader, put_bytes};
use firn_json::{Splice, Value};
use firn_store::expiry::Expiry;
use firn_store::txn::write_set::ValueKind;
use pieces::{Piece, Rewrite};

use crate::context::{Bytes, Context, KeyEntry};
use crate::error::{CommandError, CommandResult, WRONG_TYPE, command_error};
use crate::meter::cost;
use crate::storage::short_bytes::{from_ordered, push_varint};
use crate::storage::{Collection, Elements, External, INLINE_FORM, Type, ordered};

/// A larger document is cut into pieces.
const MAX_WHOLE_BYTES: usize = 32 << 10;
/// A document in pieces becomes whole again at this size.
const MIN_CUT_BYTES: usize = MAX_WHOLE_BYTES / 2;
/// A change that rewrites more than this stores a new document, whose size no transaction limits.
const MAX_REWRITTEN_BYTES: usize = 1 << 20;
/// The first byte of the subkey of every piece.
const TAG: u8 = b'j';
/// The number of rows of a whole document.
const NO_ROWS: u8 = 0;

const DAMAGED: CommandError = command_error(
    "ERR a part of the JSON document is missing: verify the store, or write the key again",
);

/// Whether a stored value is a document or its metadata.
#[inline]
pub fn is_document(value: &[u8], is_typed: bool) -> bool {
    is_typed && Type::of(value) == Some(Type::Document)
}

/// Where the text is in a whole document. `None` for any other value.
#[inline]
pub(crate) fn whole_text(value: &[u8]) -> Option<Range<usize>> {
    let mut reader = Reader::new(value.strip_prefix(&[Type::Document as u8, INLINE_FORM])?);
    let len = reader.bytes()?.len();
    let end = value.len() - reader.remaining();
    (reader.rest() == [NO_ROWS]).then(|| end - len..end)
}

fn encode_whole(text: &[u8], out: &mut Vec<u8>) {
    out.reserve(text.len() + 2 * MAX_VARINT_U32_LEN);
    out.extend_from_slice(&[Type::Document as u8, INLINE_FORM]);
    put_bytes(out, text);
    out.push(NO_ROWS);
}

fn subkey(number: u64) -> [u8; 9] {
    let mut subkey = [TAG; 9];
    subkey[1..].copy_from_slice(&ordered(number));
    subkey
}

/// The text and the pieces that were read so far.
struct Assembly {
    text: Vec<u8>,
    pieces: Vec<Piece>,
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

    fn matches(&self, metadata: &Metadata) -> bool {
        let digest = self.pieces.iter().fold(0, |sum, piece| sum ^ piece.hash);
        self.text.len() == metadata.len && digest == metadata.digest
    }
}

/// The metadata of a document in pieces.
#[derive(Debug)]
pub(crate) struct Metadata {
    collection: Box<Collection>,
    len: usize,
    digest: u64,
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

    /// Reads the text without a context. `open` scans the namespace of subkeys. `None` if the pieces do not match.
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
        Ok(assembly.matches(self).then_some(assembly.text))
    }

    fn read(&self, context: &mut Context) -> Result<Assembly, CommandError> {
        // Early, so that a document that is too large for an event loop is not read twice.
        context.spend(cost::bytes(self.len))?;
        context.memory().add(self.len)?;
        let mut assembly = Assembly::new(self);
        let all = (Bound::Included(vec![TAG]), Bound::Excluded(vec![TAG + 1]));
        self.collection
            .walk(context, all, false, u64::MAX, |subkey, bytes| {
                assembly.add(subkey, bytes);
                Ok(true)
            })?;
        if !assembly.matches(self) {
            return Err(DAMAGED);
        }
        Ok(assembly)
    }

    /// Writes `text` as pieces with these numbers.
    fn put_pieces(&mut self, context: &mut Context, text: &[u8], numbers: &[u64]) -> CommandResult {
        for (number, bytes) in numbers.iter().zip(pieces::cut(text)) {
            self.digest ^= Piece::new(*number, 0, bytes).hash;
            self.collection
                .put_subkey(context, &subkey(*number), bytes)?;
        }
        self.collection.add_count(numbers.len() as i64);
        self.len += text.len();
        Ok(())
    }

    fn rewrite(&mut self, context: &mut Context, rewrite: &Rewrite<'_>) -> CommandResult {
        for piece in rewrite.old {
            self.digest ^= piece.hash;
            self.len -= piece.span.len();
            if rewrite.numbers.binary_search(&piece.number).is_err() {
                self.collection
                    .delete_subkey(context, &subkey(piece.number))?;
            }
        }
        self.collection.add_count(-(rewrite.old.len() as i64));
        self.put_pieces(context, &rewrite.text, &rewrite.numbers)
    }

    fn encode_meta(&mut self) {
        let meta = &mut self.collection.meta;
        meta.clear();
        push_varint(meta, self.len as u64);
        meta.extend_from_slice(&self.digest.to_le_bytes());
    }

    fn store(mut self, context: &mut Context) -> CommandResult {
        self.encode_meta();
        self.collection.store(context, false)
    }
}

enum Form {
    /// The stored value, and where it has the text.
    Whole(Bytes, Range<usize>),
    Pieces(Metadata, Assembly),
}

/// A document that a command has read.
pub(crate) struct Document {
    pub(crate) expiry: Option<Expiry>,
    pub(crate) version: u64,
    form: Form,
}

impl Document {
    /// Reads a document. In a transaction, adds its key to the read set.
    pub(crate) fn view(context: &mut Context, key: &[u8]) -> Result<Option<Self>, CommandError> {
        context.spend(cost::ACCESS)?;
        let Some(found) = context.view(key)? else {
            return Ok(None);
        };
        context.record_read(Some(&found));
        if !is_document(&found.value, found.is_typed) {
            return Err(WRONG_TYPE);
        }
        let KeyEntry {
            expiry, version, ..
        } = found;
        let form = if let Some(text) = whole_text(&found.value) {
            Form::Whole(found.value, text)
        } else if context.has_stable_view()? {
            let metadata = Metadata::of(Collection::of(key, &found)?).ok_or(DAMAGED)?;
            let assembly = metadata.read(context)?;
            Form::Pieces(metadata, assembly)
        } else {
            return Self::view(context, key);
        };
        Ok(Some(Self {
            expiry,
            version,
            form,
        }))
    }

    /// Reads a document to change it.
    pub(crate) fn fetch(context: &mut Context, key: &[u8]) -> Result<Option<Self>, CommandError> {
        context.need_transaction()?;
        Self::view(context, key)
    }

    pub(crate) fn text(&self) -> &[u8] {
        match &self.form {
            Form::Whole(value, text) => &value[text.clone()],
            Form::Pieces(_, assembly) => &assembly.text,
        }
    }

    pub(crate) fn into_text(self) -> Vec<u8> {
        match self.form {
            Form::Whole(value, text) => value[text].to_vec(),
            Form::Pieces(_, assembly) => assembly.text,
        }
    }

    pub(crate) fn root(&self) -> Value<'_> {
        Value::root(self.text())
    }

    /// Stores valid, compact text under `key`, without reading the key.
    pub(crate) fn create(
        context: &mut Context,
        key: &[u8],
        text: &[u8],
        expiry: Option<Expiry>,
    ) -> CommandResult {
        context.check_size(key, text.len())?;
        // Before any chunk is written.
        context.require_format_version(Type::Document.format_version())?;
        if text.len() <= MAX_WHOLE_BYTES {
            let mut value = std::mem::take(&mut context.metadata_buffer);
            value.clear();
            encode_whole(text, &mut value);
            let written = context.put_as(key, &value, expiry, ValueKind::Content);
            context.metadata_buffer = value;
            return written;
        }
        let external = External::new(key, context.store().random(), None, 0);
        context.put_subkey(external.prefix(), &[0])?;
        let mut collection = Collection::new(key, Type::Document);
        collection.rows = Elements::External(external);
        collection.expiry = expiry;
        collection.write_in_chunks();
        let mut metadata = Metadata {
            collection,
            len: 0,
            digest: 0,
        };
        metadata.put_pieces(context, text, &pieces::first_numbers(text.len()))?;
        metadata.store(context)
    }

    /// Deletes the subkeys of `found`, which the command is about to overwrite.
    pub(crate) fn clear_replaced(
        context: &mut Context,
        key: &[u8],
        found: &KeyEntry,
    ) -> CommandResult {
        if !found.is_typed || whole_text(&found.value).is_some() {
            return Ok(());
        }
        Collection::of(key, found)?.delete_subkeys(context)
    }

    /// Deletes the document, which was fetched from `key`.
    pub(crate) fn delete(self, context: &mut Context, key: &[u8]) -> CommandResult {
        match self.form {
            Form::Whole(..) => context.delete(key),
            Form::Pieces(metadata, _) => metadata.collection.delete(context),
        }
    }

    /// The length of the text after `splices`.
    pub(crate) fn len_after(&self, splices: &[Splice]) -> usize {
        pieces::len_after(self.text().len(), splices)
    }

    /// Changes the document, which was fetched from `key`.
    pub(crate) fn update(
        self,
        context: &mut Context,
        key: &[u8],
        splices: &[Splice],
    ) -> CommandResult {
        let len = self.len_after(splices);
        context.check_size(key, len)?;
        context.memory().add(len)?;
        let all = 0..self.text().len();
        let text = match self.form {
            Form::Whole(value, text) => firn_json::apply(&value[text], all, splices),
            Form::Pieces(mut metadata, Assembly { text, pieces }) => {
                if len > MIN_CUT_BYTES
                    && let Some(rewrites) =
                        pieces::plan(&pieces, &text, splices, MAX_REWRITTEN_BYTES)
                {
                    for rewrite in &rewrites {
                        metadata.rewrite(context, rewrite)?;
                    }
                    return metadata.store(context);
                }
                metadata.collection.delete_subkeys(context)?;
                firn_json::apply(&text, all, splices)
            }
        };
        Self::create(context, key, &text, self.expiry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let mut whole = Vec::new();
        encode_whole(b"[1]", &mut whole);
        assert_eq!(whole, b"\x07\0\x03[1]\0");
        assert_eq!(whole_text(&whole), Some(3..6));
        let collection = Collection::decode_value(b"k", &whole, None, 0).unwrap();
        assert_eq!(collection.encode(), whole);

        let mut collection = Collection::new(b"k", Type::Document);
        collection.rows = Elements::External(External::new(b"k", 0x0102, None, 3));
        let mut metadata = Metadata {
            collection,
            len: 40_000,
            digest: 0x0807_0605_0403_0201,
        };
        metadata.encode_meta();
        let golden =
            b"\x07\x01\x02\x01\0\0\0\0\0\0\0\x03\x0b\xc0\xb8\x02\x01\x02\x03\x04\x05\x06\x07\x08";
        assert_eq!(metadata.collection.encode(), golden);
        let decoded = Metadata::decode(b"k", golden).unwrap();
        assert_eq!(
            (decoded.len, decoded.digest),
            (metadata.len, metadata.digest)
        );
        for cut in 0..golden.len() {
            assert!(Metadata::decode(b"k", &golden[..cut]).is_none());
            assert!(whole_text(&whole[..cut.min(whole.len() - 1)]).is_none());
        }
        assert_eq!(subkey(0x01_0203), *b"j\0\0\0\0\0\x01\x02\x03");
        assert_eq!(Piece::new(1, 0, b"abc").hash, 0x6b44_67b4_43c7_6228);
    }
}
