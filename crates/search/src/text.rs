//! Splits text into words, and finds their stems. **Stored entries depend on all of this.**

use std::borrow::Cow;
use std::panic::catch_unwind;

use rust_stemmers::{Algorithm, Stemmer};

use crate::case::{self, DOTTED_I};
use crate::punctuation;

/// A word of a document is not stemmed if it has fewer bytes than this.
const MIN_STEMMED_BYTES: usize = 4;
/// A word is not stemmed if it has more bytes than this.
const MAX_STEMMED_BYTES: usize = 64;

/// The words that an index leaves out unless it has its own list, in order.
pub(crate) const STOP_WORDS: [&str; 33] = [
    "a", "an", "and", "are", "as", "at", "be", "but", "by", "for", "if", "in", "into", "is", "it",
    "no", "not", "of", "on", "or", "such", "that", "the", "their", "then", "there", "these",
    "they", "this", "to", "was", "will", "with",
];

/// Whether a byte ends a word, unless a backslash precedes it.
pub(crate) fn is_separator(byte: u8) -> bool {
    byte.is_ascii() && !byte.is_ascii_alphanumeric() && !matches!(byte, b'_' | b'\\')
}

/// The text in lower case, as an index stores it. Bytes that are not UTF-8 stay as they are.
pub fn fold(text: Cow<'_, [u8]>) -> Cow<'_, [u8]> {
    let is_folded = |byte: &u8| byte.is_ascii() && !byte.is_ascii_uppercase();
    if text.iter().all(is_folded) {
        return text;
    }
    if text.is_ascii() {
        return text.to_ascii_lowercase().into();
    }
    let mut folded = Vec::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        // Letter by letter, so that a prefix of a word folds to a prefix of the folded word.
        for character in chunk.valid().chars() {
            case::push_lower(&mut folded, character);
        }
        folded.extend_from_slice(chunk.invalid());
    }
    folded.into()
}

/// Replaces each backslash and the byte after it by that byte.
pub(crate) fn unescape(text: &[u8]) -> Cow<'_, [u8]> {
    if !text.contains(&b'\\') {
        return text.into();
    }
    let mut plain = Vec::with_capacity(text.len());
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => plain.extend(bytes.next()),
            _ => plain.push(*byte),
        }
    }
    plain.into()
}

/// The length of `text` up to its first byte that `is_end` and is not escaped.
pub(crate) fn length_until(text: &[u8], is_end: impl Fn(u8) -> bool) -> usize {
    let mut len = 0;
    while let Some(byte) = text.get(len).filter(|byte| !is_end(**byte)) {
        len += if *byte == b'\\' { 2 } else { 1 };
    }
    len.min(text.len())
}

/// The length of the separator with which `text` begins.
#[inline]
pub(crate) fn separator_len(text: &[u8]) -> Option<usize> {
    let first = *text.first()?;
    if first.is_ascii() {
        return is_separator(first).then_some(1);
    }
    punctuation::separator_len(text)
}

/// The length of the word at the start of `text`, including its backslashes. Only ASCII can be escaped. Some
/// programs escape all punctuation in queries but not in documents, and their queries must still match.
pub(crate) fn word_len(text: &[u8]) -> usize {
    let mut len = 0;
    while len < text.len() && separator_len(&text[len..]).is_none() {
        let is_escape = matches!(text[len..], [b'\\', next, ..] if next.is_ascii());
        len += if is_escape { 2 } else { 1 };
    }
    len.min(text.len())
}

/// The length of the *term* at the start of `text`, which is part of a query. A term is a sequence of words that
/// are joined only by non-ASCII punctuation.
pub(crate) fn term_len(text: &[u8]) -> usize {
    let is_joining = |sign: &[u8]| {
        !sign.is_ascii() && str::from_utf8(sign).is_ok_and(|sign| !sign.trim().is_empty())
    };
    let mut len = word_len(text);
    while let Some(sign_len) = separator_len(&text[len..])
        && is_joining(&text[len..len + sign_len])
    {
        len += sign_len;
        len += word_len(&text[len..]);
    }
    len
}

/// Splits a term at its separators beyond ASCII. The parts keep their escapes, and may be empty.
pub(crate) fn parts(term: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(term);
    std::iter::from_fn(move || {
        let text = rest?;
        let mut len = word_len(text);
        while text.get(len).is_some_and(u8::is_ascii) {
            len += 1 + word_len(&text[len + 1..]);
        }
        rest = separator_len(&text[len..]).map(|sign_len| &text[len + sign_len..]);
        Some(&text[..len])
    })
}

/// The words of a text, in lower case.
pub(crate) fn words(mut text: &[u8]) -> impl Iterator<Item = Cow<'_, [u8]>> {
    let all = std::iter::from_fn(move || {
        while let Some(len) = separator_len(text) {
            text = &text[len..];
        }
        let word = text.split_off(..word_len(text))?;
        (!word.is_empty()).then(|| fold(unescape(word)))
    });
    all.filter(|word| !word.is_empty())
}

/// A language whose words have stems.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Language(&'static str, Algorithm);

impl Language {
    /// The default.
    pub const ENGLISH: Self = Self("english", Algorithm::English);
    pub(crate) const ALL: [Self; 18] = [
        Self("arabic", Algorithm::Arabic),
        Self("danish", Algorithm::Danish),
        Self("dutch", Algorithm::Dutch),
        Self::ENGLISH,
        Self("finnish", Algorithm::Finnish),
        Self("french", Algorithm::French),
        Self("german", Algorithm::German),
        Self("greek", Algorithm::Greek),
        Self("hungarian", Algorithm::Hungarian),
        Self("italian", Algorithm::Italian),
        Self("norwegian", Algorithm::Norwegian),
        Self("portuguese", Algorithm::Portuguese),
        Self("romanian", Algorithm::Romanian),
        Self("russian", Algorithm::Russian),
        Self("spanish", Algorithm::Spanish),
        Self("swedish", Algorithm::Swedish),
        Self("tamil", Algorithm::Tamil),
        Self("turkish", Algorithm::Turkish),
    ];

    /// Its name, in lower case.
    pub fn name(self) -> &'static str {
        self.0
    }

    fn run_stemmer(self, word: &str) -> Cow<'_, str> {
        let stemmer = Stemmer::create(self.1);
        if self.1 == Algorithm::Turkish && word.contains(DOTTED_I) {
            return stemmer
                .stem(&word.replace(DOTTED_I, "i"))
                .into_owned()
                .into();
        }
        stemmer.stem(word)
    }

    /// The stem of a word of a query. An English stem always begins with the same byte as its word.
    pub(crate) fn stem(self, word: &[u8]) -> Cow<'_, [u8]> {
        let text = str::from_utf8(word).ok();
        let text = text.filter(|text| text.len() <= MAX_STEMMED_BYTES && !text.starts_with('\''));
        // Catch panics, because the Greek stemmer panics on a few words. One such word would stop the background
        // indexer for good.
        match text.and_then(|text| catch_unwind(|| self.run_stemmer(text)).ok()) {
            Some(Cow::Owned(stem)) if !stem.is_empty() => stem.into_bytes().into(),
            _ => word.into(),
        }
    }

    /// The stem of a word of a document, if it has one that differs from it.
    pub(crate) fn other_stem(self, word: &[u8]) -> Option<Cow<'_, [u8]>> {
        let found = (word.len() >= MIN_STEMMED_BYTES).then(|| self.stem(word));
        found.filter(|found| **found != *word)
    }

    /// Whether `stem` is the stem of `word`, and differs from `word`.
    pub(crate) fn has_other_stem(self, word: &[u8], stem: &[u8]) -> bool {
        let is_possible = self.1 != Algorithm::English || may_have_english_stem(word, stem);
        is_possible && self.other_stem(word).as_deref() == Some(stem)
    }
}

/// A quick test whether `stem` can be the English stem of `word`. The word must begin with the stem, apart from the
/// stem's last letter, or its last two as in `dying` and `die`. This saves stemming almost all words of a document.
fn may_have_english_stem(word: &[u8], stem: &[u8]) -> bool {
    let changed = if stem.ends_with(b"e") { 2 } else { 1 };
    word.first() == stem.first() && word.starts_with(&stem[..stem.len().saturating_sub(changed)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortcut_for_english_misses_no_stem() {
        let roots =
            "d l t y sk cr hop hopp luxuri possi gener id gent ear ug on sing say caf\u{e9} o'n";
        let endings = " s 's sses ied ies eed eedly ed edly ing ingly y at bl iz tional enc anc abl entl izer ization \
                       ational ation ator alism alit all fulness ousl ousness iveness ivit bilit log full lessl l \
                       alize icate icit ical ful ness ative ement ion e";
        for root in roots.split(' ') {
            for first in endings.split(' ') {
                for last in ["", "s", "y", "ies", "ed", "ing", "ying", "ly", "ness"] {
                    let word = [root, first, last].concat();
                    let stem = Language::ENGLISH.stem(word.as_bytes());
                    assert!(may_have_english_stem(word.as_bytes(), &stem), "{word}");
                }
            }
        }
        assert!(!may_have_english_stem(b"seas", b"sky"));
    }
}
