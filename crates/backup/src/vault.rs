//! Objects with checksums, encrypted if there is a key.
//!
//! ```text
//! firn-backups := "FIRNBACK" | version u32, 1 | 0 u8                               | crc u32
//!                                             | 1 u8 | salt, 16 | check of the key, 16 | crc u32
//! object := "FIRNOBJ\0" | version u16, 1 | form u16 | 0 u32 | nonce, 24 | body | seal
//!           form: bit 0: body is its length u32 and an LZ4 block; bit 1: body is encrypted
//!           seal: a crc u32 over name, head, body; or the tag, 16
//! ```
//!
//! The key is Argon2id of the user's secret with the salt. A second one for names is derived from it, so that the names
//! of pieces tell nothing about their content to who does not have it. The cipher is XChaCha20-Poly1305 with a random
//! nonce; name and head of an object are authenticated, too.

use std::fmt;
use std::sync::Arc;

use argon2::Argon2;
use aws_lc_rs::{digest, hmac, rand};
use chacha20poly1305::{AeadInOut as _, KeyInit as _, XChaCha20Poly1305};
use firn_io::checksum::{crc32c, crc32c_append, mask};
use firn_io::codec::{Reader, get_u16, get_u32, put_u8, put_u32};

use crate::error::{Error, Result};
use crate::place::Place;

/// The object that makes a place one of backups.
pub const HEADER: &str = "firn-backups";
const HEADER_MAGIC: &[u8; 8] = b"FIRNBACK";
const HEADER_VERSION: u32 = 1;
const MAGIC: &[u8; 8] = b"FIRNOBJ\0";
const VERSION: u16 = 1;
/// Bytes before the body of an object.
pub const HEAD_BYTES: usize = 40;
const NONCE_AT: usize = 16;
const TAG_BYTES: usize = 16;
const CRC_BYTES: usize = 4;
const PACKED: u16 = 1;
const ENCRYPTED: u16 = 2;
/// The shortest secret.
pub const LEAST_SECRET: usize = 16;
/// The largest body that a reader unpacks: a batch is at most 256 MiB.
const MOST_UNPACKED: usize = 1 << 30;

/// The name of a piece: SHA-256 of its content, or an HMAC of it if there is a key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PieceId(pub [u8; 32]);

impl fmt::Display for PieceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for PieceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PieceId({self})")
    }
}

struct Key {
    cipher: XChaCha20Poly1305,
    names: [u8; 32],
}

fn hmac(key: &[u8], text: &[u8]) -> [u8; 32] {
    bytes_of(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text).as_ref())
}

fn bytes_of(output: &[u8]) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(output);
    bytes
}

fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = rand::fill(&mut bytes);
    filled.map_err(|_| Error::Place("the system gives no random numbers".into()))?;
    Ok(bytes)
}

impl Key {
    /// The key, and what shows that it is this one.
    fn derive(secret: &[u8], salt: &[u8]) -> Result<(Self, [u8; 16])> {
        if secret.len() < LEAST_SECRET {
            return Err(Error::Usage(format!(
                "the key of the backups has {} characters and needs {LEAST_SECRET}; `openssl rand -hex 32` makes one",
                secret.len()
            )));
        }
        let mut key = [0; 32];
        let hashed = Argon2::default().hash_password_into(secret, salt, &mut key);
        hashed.map_err(|error| Error::Usage(format!("the key of the backups: {error}")))?;
        let mut check = [0; 16];
        check.copy_from_slice(&hmac(&key, b"check")[..16]);
        let own = Self {
            cipher: XChaCha20Poly1305::new(&hmac(&key, b"objects").into()),
            names: hmac(&key, b"names"),
        };
        Ok((own, check))
    }
}

/// A place that holds backups, with the key to them.
pub struct Vault {
    place: Arc<dyn Place>,
    key: Option<Key>,
    /// The object that made the place one of backups.
    header: Vec<u8>,
}

impl fmt::Debug for Vault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Vault")
            .field("place", &self.place)
            .field("is_encrypted", &self.key.is_some())
            .finish()
    }
}

fn damaged(name: &str, what: &str) -> Error {
    Error::Damaged(format!("{name}: {what}"))
}

/// What the object [`HEADER`] has to say of the key.
fn read_header(bytes: &[u8]) -> Result<Option<([u8; 16], [u8; 16])>> {
    let wrong = || damaged(HEADER, "the checksum does not fit");
    let (content, crc) = bytes.split_last_chunk::<4>().ok_or_else(wrong)?;
    if mask(crc32c(content)) != u32::from_le_bytes(*crc) {
        return Err(wrong());
    }
    let mut r = Reader::new(content);
    if r.array::<8>().as_ref() != Some(HEADER_MAGIC) {
        return Err(damaged(HEADER, "it is not from FirnDB"));
    }
    let version = r.u32().ok_or_else(wrong)?;
    if version != HEADER_VERSION {
        let detail = format!("unsupported format: version {version}, use a newer build");
        return Err(damaged(HEADER, &detail));
    }
    match r.u8() {
        Some(0) => Ok(None),
        Some(1) => r.array().zip(r.array()).map(Some).ok_or_else(wrong),
        _ => Err(damaged(HEADER, "unsupported format: use a newer build")),
    }
}

fn header(salt_and_check: Option<([u8; 16], [u8; 16])>) -> Vec<u8> {
    let mut out = HEADER_MAGIC.to_vec();
    put_u32(&mut out, HEADER_VERSION);
    put_u8(&mut out, u8::from(salt_and_check.is_some()));
    if let Some((salt, check)) = salt_and_check {
        out.extend_from_slice(&salt);
        out.extend_from_slice(&check);
    }
    let crc = mask(crc32c(&out));
    put_u32(&mut out, crc);
    out
}

impl Vault {
    /// Opens the backups in a place; `create`: a place without any becomes one for them.
    ///
    /// # Errors
    /// There are none, they are of a newer build, the secret is not theirs; the place.
    pub fn open(place: Arc<dyn Place>, secret: Option<&[u8]>, create: bool) -> Result<Self> {
        let bytes = match place.get(HEADER)? {
            Some(bytes) => bytes,
            None if create => {
                let made = match secret {
                    None => None,
                    Some(secret) => {
                        let salt = random()?;
                        Some((salt, Key::derive(secret, &salt)?.1))
                    }
                };
                let bytes = header(made);
                match place.create(HEADER, bytes.clone())? {
                    true => bytes,
                    false => place.get(HEADER)?.unwrap_or_default(),
                }
            }
            None => {
                let detail = format!("there are no backups in {place:?}: is it mounted?");
                return Err(Error::Usage(detail));
            }
        };
        let key = match (read_header(&bytes)?, secret) {
            (None, None) => None,
            (None, Some(_)) => {
                let detail = format!(
                    "the backups in {place:?} are not encrypted: leave the key out, or choose another place"
                );
                return Err(Error::Usage(detail));
            }
            (Some(_), None) => {
                let detail =
                    format!("the backups in {place:?} are encrypted: name the file of their key");
                return Err(Error::Usage(detail));
            }
            (Some((salt, check)), Some(secret)) => {
                let (key, own) = Key::derive(secret, &salt)?;
                if own != check {
                    let detail = format!("the key is not that of the backups in {place:?}");
                    return Err(Error::Usage(detail));
                }
                Some(key)
            }
        };
        Ok(Self {
            place,
            key,
            header: bytes,
        })
    }

    /// Where it is.
    pub fn place(&self) -> &dyn Place {
        &*self.place
    }

    /// Whether it is still the place that was opened: a directory on another disk may have been unmounted, or mounted
    /// since.
    ///
    /// # Errors
    /// It is not; the place.
    pub fn check(&self) -> Result<()> {
        let header = self.place.get(HEADER)?;
        if header.as_ref() == Some(&self.header) {
            return Ok(());
        }
        let detail = format!(
            "the backups in {:?} are gone, or others are there: is it mounted?",
            self.place
        );
        Err(Error::Place(detail))
    }

    /// The name of a piece with this content.
    pub fn piece(&self, content: &[u8]) -> PieceId {
        PieceId(match &self.key {
            Some(key) => hmac(&key.names, content),
            None => bytes_of(digest::digest(&digest::SHA256, content).as_ref()),
        })
    }

    /// The bytes of an object whose body stands behind [`HEAD_BYTES`] bytes.
    fn seal(&self, name: &str, mut object: Vec<u8>, form: u16) -> Result<Vec<u8>> {
        let form = form | if self.key.is_some() { ENCRYPTED } else { 0 };
        object[..HEAD_BYTES].fill(0);
        object[..8].copy_from_slice(MAGIC);
        object[8..10].copy_from_slice(&VERSION.to_le_bytes());
        object[10..12].copy_from_slice(&form.to_le_bytes());
        match &self.key {
            None => {
                let crc = mask(crc32c_append(crc32c(name.as_bytes()), &object));
                object.extend_from_slice(&crc.to_le_bytes());
            }
            Some(key) => {
                let nonce = random::<24>()?;
                object[NONCE_AT..HEAD_BYTES].copy_from_slice(&nonce);
                let (head, body) = object.split_at_mut(HEAD_BYTES);
                let aad = [name.as_bytes(), head].concat();
                let tag = key
                    .cipher
                    .encrypt_inout_detached(&nonce.into(), &aad, body.into());
                let tag = tag.map_err(|_| damaged(name, "it is too long to encrypt"))?;
                object.extend_from_slice(&tag);
            }
        }
        Ok(object)
    }

    /// The body of an object.
    fn unseal(&self, name: &str, mut object: Vec<u8>) -> Result<Vec<u8>> {
        let wrong = |what: &str| damaged(name, what);
        if object.len() < HEAD_BYTES + CRC_BYTES || !object.starts_with(MAGIC) {
            return Err(wrong("it is no object of a backup"));
        }
        let form = get_u16(&object, 10).unwrap_or_default();
        let is_known = get_u16(&object, 8) == Some(VERSION) && form & !(PACKED | ENCRYPTED) == 0;
        if !is_known {
            return Err(wrong("unsupported format: use a newer build"));
        }
        match (&self.key, form & ENCRYPTED != 0) {
            (None, false) => {
                let end = object.len() - CRC_BYTES;
                let crc = mask(crc32c_append(crc32c(name.as_bytes()), &object[..end]));
                if get_u32(&object, end) != Some(crc) {
                    return Err(wrong("the checksum does not fit"));
                }
                object.truncate(end);
            }
            (Some(key), true) if object.len() >= HEAD_BYTES + TAG_BYTES => {
                let end = object.len() - TAG_BYTES;
                let mut tag = [0; TAG_BYTES];
                tag.copy_from_slice(&object[end..]);
                object.truncate(end);
                let (head, body) = object.split_at_mut(HEAD_BYTES);
                let mut nonce = [0; 24];
                nonce.copy_from_slice(&head[NONCE_AT..]);
                let aad = [name.as_bytes(), head].concat();
                let opened = key.cipher.decrypt_inout_detached(
                    &nonce.into(),
                    &aad,
                    body.into(),
                    &tag.into(),
                );
                opened.map_err(|_| wrong("it was changed, or is not encrypted with this key"))?;
            }
            (_, true) => return Err(wrong("it is encrypted otherwise than the other backups")),
            (_, false) => return Err(wrong("it is not encrypted, unlike the other backups")),
        }
        if form & PACKED == 0 {
            object.drain(..HEAD_BYTES);
            return Ok(object);
        }
        let len = get_u32(&object, HEAD_BYTES).unwrap_or_default() as usize;
        let packed = object.get(HEAD_BYTES + 4..).unwrap_or_default();
        if len > MOST_UNPACKED {
            return Err(wrong("it would be too long unpacked"));
        }
        lz4_flex::block::decompress(packed, len).map_err(|error| wrong(&error.to_string()))
    }

    fn packed(&self, name: &str, body: &[u8]) -> Result<Vec<u8>> {
        let mut object = vec![0; HEAD_BYTES];
        put_u32(&mut object, u32::try_from(body.len()).unwrap_or(u32::MAX));
        let begin = object.len();
        let most = lz4_flex::block::get_maximum_output_size(body.len());
        object.resize(begin + most, 0);
        let packed = lz4_flex::block::compress_into(body, &mut object[begin..]);
        let packed = packed.map_err(|error| damaged(name, &error.to_string()))?;
        object.truncate(begin + packed);
        self.seal(name, object, PACKED)
    }

    /// Writes an object in place of the one that has the name. Returns its bytes.
    ///
    /// # Errors
    /// The place.
    pub fn put(&self, name: &str, body: &[u8]) -> Result<u64> {
        let object = self.packed(name, body)?;
        let len = object.len() as u64;
        self.place.put(name, object)?;
        Ok(len)
    }

    /// Writes an object unless one has the name. Returns its bytes if it wrote.
    ///
    /// # Errors
    /// The place.
    pub fn create(&self, name: &str, body: &[u8]) -> Result<Option<u64>> {
        let object = self.packed(name, body)?;
        let len = object.len() as u64;
        Ok(self.place.create(name, object)?.then_some(len))
    }

    /// Writes an object whose body, which does not get smaller, stands behind [`HEAD_BYTES`] bytes.
    ///
    /// # Errors
    /// The place.
    pub fn put_raw(&self, name: &str, object: Vec<u8>) -> Result<u64> {
        let object = self.seal(name, object, 0)?;
        let len = object.len() as u64;
        self.place.put(name, object)?;
        Ok(len)
    }

    /// The body of an object; `None`: there is none.
    ///
    /// # Errors
    /// It is damaged; the place.
    pub fn get(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let object = self.place.get(name)?;
        object.map(|object| self.unseal(name, object)).transpose()
    }

    /// The body of an object that must be there.
    ///
    /// # Errors
    /// As [`get`](Self::get), or it is missing.
    pub fn need(&self, name: &str) -> Result<Vec<u8>> {
        self.get(name)?
            .ok_or_else(|| damaged(name, "it is missing"))
    }
}
