//! Storage of JSON documents, as the compact text of [`firn_json`].
//!
//! A small document is *whole* in its metadata. A large one is cut into *pieces*, which are the subkeys of an external
//! collection. A change then writes only the metadata and the pieces that it touches.
//!
//! ```text
//! whole   := 7 u8 | 0 u8 | text bytes | 0 u8                  an inline collection without rows
//! meta    := length varint | digest u64                       of a document in pieces
//! subkey  := prefix | 'j' | number u64, big-endian -> at most 16 KiB of the text
//!          | prefix | 'o' -> (number u64 | hash u64 | length u16 | shape | has names u8)*        the outline
//!          | prefix | 'n' | number u64, big-endian -> a u16 for each name that the shape counts
//! ```
//!
//! The count in the metadata is the number of pieces. New pieces are numbered 2^40 apart, so that a change can split
//! one without touching the others. A document is whole up to 32 KiB, and one in pieces becomes whole again when it
//! shrinks to 16 KiB.
//!
//! A `shape` is `string u8 | depth u8 | floor u8 | commas u16`. A piece begins outside a string (0), inside one (1) or
//! after its backslash (2), with `depth` open containers. `floor` is the least depth in it, and `commas` counts those
//! at that depth. If a whole name follows each of them, the subkey `n` has a u16 for each: the XOR of the halves of its
//! 32-bit FNV-1a hash, with the quotes.
//!
//! A build without outlines can read and change the document, because an outline counts only if its hashes and lengths
//! add up to those of the metadata. So a single server writes outlines in format version 8. A cluster does so from
//! version 9.
//!
//! # Invariants
//!
//! 1. The text is the concatenation of the pieces in the order of their numbers. No piece is empty. A cut may be
//!    anywhere, also inside a character.
//! 2. The digest is the XOR of the XXH3-64 hashes of all pieces, each seeded with its number. Every read checks it, so
//!    a lost piece causes an error, and never another document.
//! 3. Every change writes the metadata, whose version is therefore that of the document.
//! 4. The *outline* lets a command read only the pieces that it needs. It is derived data, and
//!    counts only if its hashes add up to the digest. Without one, the next change writes the whole document.
//!
//! **After a crash** or a rollback the document is the old or the new one. A change is one batch. A new document of
//! more than 256 KiB is written in chunks, which nothing refers to before its metadata is committed.

mod metadata;
pub mod meter;
mod outline;
mod pieces;

use std::ops::Range;

use firn_io::codec::{MAX_VARINT_U32_LEN, Reader, put_bytes};
use firn_json::{Excerpt, Need, Path, Splice, Value};
use firn_store::cost;
use firn_store::expiry::Expiry;
use firn_store::txn::write_set::ValueKind;
pub(crate) use metadata::Metadata;
use metadata::{Assembly, DAMAGED};
use pieces::Piece;

use crate::error::{CommandError, CommandResult, WRONG_TYPE};
use crate::storage::{Collection, Elements, External, INLINE_FORM, Type};
use crate::txn::{Bytes, KeyEntry, Transaction};

/// A document with more bytes of text than this is stored in pieces.
const MAX_WHOLE_BYTES: usize = 32 << 10;
/// A document in pieces becomes whole again at this size.
const MIN_CUT_BYTES: usize = MAX_WHOLE_BYTES / 2;
/// A change that would rewrite more bytes than this stores the document anew. A new document is written in chunks, so
/// the size limit of a transaction does not apply.
const MAX_REWRITTEN_BYTES: usize = 1 << 20;
/// The number of rows of a whole document.
const NO_ROWS: u8 = 0;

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

#[derive(Debug)]
enum Form {
    /// The stored value, and the position of the text in it.
    Whole(Bytes, Range<usize>),
    Pieces(Metadata, Assembly),
    /// Only the parts that the command's paths need. The `Vec<Piece>` is the outline, which lists all pieces.
    Excerpt(Metadata, Vec<Piece>, Excerpt),
}

/// A document that a command has read.
#[derive(Debug)]
pub struct Document {
    /// When its key expires.
    pub expiry: Option<Expiry>,
    /// The version of its key.
    pub version: u64,
    form: Form,
}

impl Document {
    /// Reads a document. In a transaction, adds its key to the read set.
    pub fn view(txn: &mut Transaction, key: &[u8]) -> Result<Option<Self>, CommandError> {
        Self::view_for(txn, key, &[], Need::Whole)
    }

    /// Like [`Document::view`]. If `paths` is not empty, it may read only the parts of the document that they need.
    pub fn view_for(
        txn: &mut Transaction,
        key: &[u8],
        paths: &[Path],
        need: Need<'_>,
    ) -> Result<Option<Self>, CommandError> {
        txn.spend(cost::ACCESS)?;
        let Some(found) = txn.view(key)? else {
            return Ok(None);
        };
        txn.record_read(Some(&found));
        if !is_document(&found.value, found.is_typed) {
            return Err(WRONG_TYPE);
        }
        let KeyEntry {
            expiry, version, ..
        } = found;
        let form = if let Some(text) = whole_text(&found.value) {
            Form::Whole(found.value, text)
        } else if txn.has_stable_view()? {
            let metadata = Metadata::of(Collection::of(key, &found)?).ok_or(DAMAGED)?;
            // A cross-shard transaction reads the whole document, because fetching pieces one by one would cost a round
            // trip each.
            let is_partial =
                !paths.is_empty() && txn.shard_reads.is_none() && Excerpt::helps(paths, need);
            if is_partial && let Some(outline) = metadata.read_outline(txn)? {
                let excerpt = metadata.read_excerpt(txn, &outline, paths, need)?;
                Form::Excerpt(metadata, outline, excerpt)
            } else {
                let assembly = metadata.read(txn)?;
                Form::Pieces(metadata, assembly)
            }
        } else {
            return Self::view_for(txn, key, paths, need);
        };
        Ok(Some(Self {
            expiry,
            version,
            form,
        }))
    }

    /// The document's text. The document must have been read whole, not as an excerpt.
    pub fn text(&self) -> &[u8] {
        match &self.form {
            Form::Whole(value, text) => &value[text.clone()],
            Form::Pieces(_, assembly) => &assembly.text,
            Form::Excerpt(.., excerpt) => excerpt.root().text(),
        }
    }

    /// The text that was read.
    pub fn into_text(self) -> Vec<u8> {
        match self.form {
            Form::Pieces(_, assembly) => assembly.text,
            _ => self.text().to_vec(),
        }
    }

    /// Its top-level value.
    pub fn root(&self) -> Value<'_> {
        Value::root(self.text())
    }

    /// Stores valid, compact text under `key`, without reading the key.
    pub fn create(
        txn: &mut Transaction,
        key: &[u8],
        text: &[u8],
        expiry: Option<Expiry>,
    ) -> CommandResult {
        txn.check_size(key, text.len())?;
        // Check the format version before any chunk is written.
        txn.require_format_version(Type::Document.format_version())?;
        if text.len() <= MAX_WHOLE_BYTES {
            let mut value = std::mem::take(&mut txn.collections.metadata_buffer);
            value.clear();
            encode_whole(text, &mut value);
            let written = txn.put_as(key, &value, expiry, ValueKind::Content);
            txn.collections.metadata_buffer = value;
            return written;
        }
        let has_outline = txn.may_write_outline();
        let external = External::new(key, txn.store().random(), None, 0);
        txn.put_subkey(external.prefix(), &[0])?;
        let mut collection = Collection::new(key, Type::Document);
        collection.rows = Elements::External(external);
        collection.expiry = expiry;
        collection.write_in_chunks();
        let mut metadata = Metadata {
            collection,
            len: 0,
            digest: 0,
        };
        let numbers = pieces::first_numbers(text.len());
        let pieces =
            metadata.put_pieces(txn, text, &numbers, has_outline.then(Default::default))?;
        if has_outline {
            metadata.put_outline(txn, &pieces)?;
        }
        metadata.store(txn)
    }

    /// Deletes the subkeys of `found`, which the command is about to overwrite.
    pub fn clear_replaced(txn: &mut Transaction, key: &[u8], found: &KeyEntry) -> CommandResult {
        if !found.is_typed || whole_text(&found.value).is_some() {
            return Ok(());
        }
        Collection::of(key, found)?.delete_subkeys(txn)
    }

    /// Deletes the document, which was fetched from `key`.
    pub fn delete(self, txn: &mut Transaction, key: &[u8]) -> CommandResult {
        match self.form {
            Form::Whole(..) => txn.delete(key),
            Form::Pieces(metadata, _) | Form::Excerpt(metadata, ..) => {
                metadata.collection.delete(txn)
            }
        }
    }

    /// Whether `splices` leave an array or an object without children.
    pub fn is_empty_after(&self, splices: &[Splice]) -> bool {
        pieces::len_after(self.text().len(), splices) == b"[]".len()
    }

    /// Changes the document, which was fetched from `key`.
    pub fn update(
        self,
        txn: &mut Transaction,
        key: &[u8],
        mut splices: Vec<Splice>,
    ) -> CommandResult {
        let mut old_len = self.text().len();
        if let Form::Excerpt(metadata, _, excerpt) = &self.form {
            old_len = metadata.len;
            splices
                .iter_mut()
                .for_each(|splice| splice.old = excerpt.locate(&splice.old));
        }
        let len = pieces::len_after(old_len, &splices);
        txn.check_size(key, len)?;
        let (mut metadata, outline, assembly) = match self.form {
            Form::Whole(value, text) => {
                txn.memory().add(len)?;
                return Self::create(
                    txn,
                    key,
                    &firn_json::apply(&value[text], 0..old_len, &splices),
                    self.expiry,
                );
            }
            Form::Pieces(metadata, assembly) => {
                let outline = metadata.read_outline(txn)?;
                (metadata, outline, Some(assembly))
            }
            Form::Excerpt(metadata, outline, _) => (metadata, Some(outline), None),
        };
        let pieces = outline
            .as_ref()
            .or(assembly.as_ref().map(|it| &it.pieces))
            .ok_or(DAMAGED)?;
        let changed =
            |txn: &mut Transaction, metadata: &Metadata, span: Range<usize>, splices: &[Splice]| {
                txn.memory().add(pieces::len_after(span.len(), splices))?;
                match &assembly {
                    Some(assembly) => Ok(firn_json::apply(&assembly.text, span, splices)),
                    None => metadata.read_changed(txn, pieces, span, splices),
                }
            };
        let keeps_pieces = len > MIN_CUT_BYTES && (outline.is_some() || !txn.may_write_outline());
        if keeps_pieces && let Some(rewrites) = pieces::plan(pieces, &splices, MAX_REWRITTEN_BYTES)
        {
            let mut outline = outline.clone();
            for rewrite in &rewrites {
                let text = changed(txn, &metadata, rewrite.span.clone(), rewrite.splices)?;
                metadata.rewrite(txn, rewrite, &text, outline.as_mut())?;
            }
            outline.map_or(Ok(()), |outline| metadata.put_outline(txn, &outline))?;
            return metadata.store(txn);
        }
        let text = changed(txn, &metadata, 0..old_len, &splices)?;
        metadata.collection.delete_subkeys(txn)?;
        Self::create(txn, key, &text, self.expiry)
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
        assert_eq!(
            metadata::subkey(metadata::TAG, 0x01_0203),
            *b"j\0\0\0\0\0\x01\x02\x03"
        );
        assert_eq!(Piece::new(1, 0, b"abc").hash, 0x6b44_67b4_43c7_6228);
        assert_eq!(
            outline::encode(&[Piece::new(1, 0, b"abc")]),
            b"\x01\0\0\0\0\0\0\0\x28\x62\xc7\x43\xb4\x67\x44\x6b\x03\0\0\0\0\0\0\0"
        );
    }
}
