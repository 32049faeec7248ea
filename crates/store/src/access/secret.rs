//! Hashing and verification of passwords and tokens.
//!
//! People choose passwords, so only an Argon2id hash is stored. Verifying one takes about 20 ms of CPU time. A
//! successful check is cached as a digest under a per-process key (`PasswordCache`), so the next request costs only a
//! lookup. A token is 256 random bits and cannot be guessed, so its SHA-256 is stored.

use std::collections::HashSet;
use std::fmt;

use argon2::Argon2;
use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use crate::error::{Error, Result};

/// Prefix of all tokens, so that people and secret scanners recognize them.
const TOKEN_PREFIX: &str = "firn_";
/// Maximum number of entries in a `PasswordCache`.
const MAX_VERIFIED: usize = 10_000;
/// Prefix that marks a stored password hash as plain SHA-256.
const SHA256: &str = "sha256:";

/// The length of the random part of a token: 32 bytes in base64url.
const TOKEN_RANDOM_CHARS: usize = 43;

/// The SHA-256 of a secret.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, derive_more::Debug)]
#[debug("Digest")]
pub struct Digest([u8; 32]);

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl Digest {
    /// Computes the digest of a secret.
    pub fn of(secret: &[u8]) -> Self {
        Self(Sha256::digest(secret).into())
    }

    /// Parses 64 hexadecimal digits.
    pub fn parse(text: &str) -> Option<Self> {
        let is_hex = text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit());
        let mut bytes = [0; 32];
        for (at, byte) in bytes.iter_mut().enumerate().filter(|_| is_hex) {
            *byte = u8::from_str_radix(&text[2 * at..2 * at + 2], 16).ok()?;
        }
        is_hex.then_some(Self(bytes))
    }

    /// Compares two digests in constant time.
    pub fn is(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

fn random() -> Result<[u8; 32]> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|error| {
        let detail = format!("cannot get random numbers from the system: {error}");
        Error::new(firn_api::code::Code::IoError, detail)
    })?;
    Ok(bytes)
}

/// Generates a random token.
///
/// # Errors
/// The system's random number generator failed.
pub fn new_token() -> Result<String> {
    let secret = firn_api::text::base64url_encode(&random()?);
    Ok(format!("{TOKEN_PREFIX}{secret}"))
}

/// Hashes a password with Argon2id. CPU-intensive.
///
/// # Errors
/// The system's random number generator failed.
pub fn hash(password: &[u8]) -> Result<String> {
    let hashed: std::result::Result<PasswordHash, _> = Argon2::default().hash_password(password);
    let hashed =
        hashed.map_err(|error| Error::invalid(format!("cannot hash the password: {error}")))?;
    Ok(hashed.to_string())
}

/// Like [`hash`], but equal passwords give equal hashes for one `purpose`, which has at least 8 bytes. For a password
/// from the configuration, whose hash is never stored and must be the same on every node. CPU-intensive.
///
/// # Errors
/// `purpose` is too short, or the password is too long.
pub fn derive(password: &[u8], purpose: &str) -> Result<String> {
    let hashed: std::result::Result<PasswordHash, _> =
        Argon2::default().hash_password_with_salt(password, purpose.as_bytes());
    let hashed =
        hashed.map_err(|error| Error::invalid(format!("cannot hash the password: {error}")))?;
    Ok(hashed.to_string())
}

/// Whether `text` is a valid stored hash: the output of [`hash`], or `sha256:` and 64 hexadecimal digits.
pub fn is_hash(text: &str) -> bool {
    match text.strip_prefix(SHA256) {
        Some(digits) => Digest::parse(digits).is_some(),
        None => PasswordHash::new(text).is_ok_and(|hash| hash.hash.is_some()),
    }
}

/// Whether `password` matches `stored_hash`. CPU-intensive.
pub fn matches(password: &[u8], stored_hash: &str) -> bool {
    if let Some(digits) = stored_hash.strip_prefix(SHA256) {
        return Digest::parse(digits).is_some_and(|digest| digest.is(&Digest::of(password)));
    }
    let stored_hash = PasswordHash::new(stored_hash);
    stored_hash.is_ok_and(|stored_hash| {
        Argon2::default()
            .verify_password(password, &stored_hash)
            .is_ok()
    })
}

/// Whether `text` has the form of a token.
pub fn is_token(text: &[u8]) -> bool {
    let is_base64url = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let random = text.strip_prefix(TOKEN_PREFIX.as_bytes());
    random
        .is_some_and(|random| random.len() == TOKEN_RANDOM_CHARS && random.iter().all(is_base64url))
}

/// The hash to store for `password`: the one among `existing` that it matches, or a new one. Logins are bound to the
/// stored hash, so setting the same password again must not replace it. CPU-intensive.
///
/// # Errors
/// The system's random number generator failed.
pub fn reuse_or_hash(password: &[u8], existing: &[String]) -> Result<String> {
    let found = existing
        .iter()
        .find(|stored_hash| matches(password, stored_hash));
    found.map_or_else(|| hash(password), |stored_hash| Ok(stored_hash.clone()))
}

/// Removes the value from a serde message such as `invalid type: string "x", expected a sequence`. In a user's record
/// the value may be a password.
pub fn without_value(message: &str) -> String {
    let parts = message.split_once("invalid type: ");
    let parts = parts.and_then(|(head, rest)| Some((head, rest.rsplit_once(", expected ")?.1)));
    match parts {
        Some((head, expected)) => format!("{head}invalid type, expected {expected}"),
        None => message.to_owned(),
    }
}

/// A bounded set of pairs of a stored hash and a password, kept as keyed digests.
#[derive(derive_more::Debug)]
#[debug("PasswordCache")]
pub struct PasswordCache {
    key: [u8; 32],
    digests: Mutex<HashSet<Digest>>,
}

impl Default for PasswordCache {
    fn default() -> Self {
        // Without a random key the cache is disabled; see `insert`.
        let key = random().unwrap_or_default();
        let digests = Mutex::default();
        Self { key, digests }
    }
}

impl PasswordCache {
    fn digest(&self, stored_hash: &str, password: &[u8]) -> Digest {
        let mut hasher = Sha256::new();
        hasher.update(self.key);
        hasher.update((stored_hash.len() as u64).to_le_bytes());
        hasher.update(stored_hash);
        hasher.update(password);
        Digest(hasher.finalize().into())
    }

    /// Whether the password is known to match the hash.
    pub fn has(&self, stored_hash: &str, password: &[u8]) -> bool {
        let digest = self.digest(stored_hash, password);
        self.digests.lock().contains(&digest)
    }

    /// Records that the password matches the hash.
    pub fn insert(&self, stored_hash: &str, password: &[u8]) {
        if self.key == [0; 32] {
            return;
        }
        let digest = self.digest(stored_hash, password);
        let mut digests = self.digests.lock();
        if digests.len() >= MAX_VERIFIED {
            digests.clear();
        }
        digests.insert(digest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_verified_by_their_hashes() {
        let stored_hash = hash(b"correct horse").unwrap();
        assert!(stored_hash.starts_with("$argon2id$") && is_hash(&stored_hash));
        assert_ne!(
            stored_hash,
            hash(b"correct horse").unwrap(),
            "the salt differs"
        );
        assert!(matches(b"correct horse", &stored_hash) && !matches(b"correct hors", &stored_hash));
        let sha = format!("sha256:{}", Digest::of(b"x"));
        assert!(is_hash(&sha) && matches(b"x", &sha) && !matches(b"y", &sha));
        for bad in [
            "",
            "x",
            "sha256:",
            "sha256:zz",
            "$argon2id$",
            "plain password",
        ] {
            assert!(!is_hash(bad) && !matches(bad.as_bytes(), bad), "{bad}");
        }
    }

    #[test]
    fn tokens_are_unique_and_identified_by_digest() {
        let one = new_token().unwrap();
        let two = new_token().unwrap();
        assert!(one.starts_with("firn_") && one.len() == 48 && one != two);
        let digest = Digest::of(one.as_bytes());
        assert_eq!(Digest::parse(&digest.to_string()), Some(digest));
        assert!(!digest.is(&Digest::of(two.as_bytes())));
        assert_eq!(format!("{digest:?}"), "Digest");
    }

    #[test]
    fn verified_passwords_are_cached() {
        let verified = PasswordCache::default();
        verified.insert("hash", b"x");
        assert!(verified.has("hash", b"x"));
        assert!(
            !verified.has("hash", b"y")
                && !verified.has("hashx", b"")
                && !verified.has("other", b"x")
        );
    }
}
