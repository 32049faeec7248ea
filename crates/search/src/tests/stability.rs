//! Stored rows must stay true when the compiler or a library changes. If one of these tests fails after an update, the
//! indexes that users have stored no longer find some of their documents.

use xxhash_rust::xxh3::xxh3_64;

use super::{Index, hash};
use crate::Content;
use crate::text::{Language, fold};

fn folded(text: &str) -> String {
    String::from_utf8(fold(text.as_bytes().into()).into_owned()).unwrap()
}

#[test]
fn letters_fold_as_in_unicode_17() {
    assert_eq!(
        folded("\u{c4}\u{100}\u{101}\u{3a3}"),
        "\u{e4}\u{101}\u{101}\u{3c3}"
    );
    assert_eq!(folded("\u{130}\u{212a}"), "i\u{307}k");
    // Unicode 17 added the first capital, and Unicode 18 the second.
    assert_eq!(folded("\u{a7ce}"), "\u{a7cf}");
    assert_eq!(folded("\u{a7dd}Word"), "\u{a7dd}word");
}

#[test]
fn every_character_folds_as_in_the_stored_indexes() {
    /// Computed with `char::to_lowercase` of Rust 1.95.
    const HASH: u64 = 16_421_390_077_143_611_690;
    let all = String::from_iter(char::MIN..=char::MAX);
    assert_eq!(xxh3_64(folded(&all).as_bytes()), HASH);
}

#[test]
fn a_word_with_a_capital_of_unicode_18_is_stored_with_that_capital() {
    let mut index = Index::new("SCHEMA text TEXT tag TAG");
    let word = "\u{a7dd}word";
    index.put("k", hash(&[("text", word), ("tag", word)]));
    let tag_entry = [b"t\0\x01", word.as_bytes(), b"\0k"].concat();
    assert!(index.entries.contains_key(&tag_entry));
    assert_eq!(index.keys(word, ""), "k");
}

#[test]
fn each_language_keeps_its_stems() {
    // The stemmer fails on the second Greek word, so that is its own stem.
    for line in include_str!("stems.txt").lines() {
        let [language, word, stem] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("not a language, a word and its stem: {line}");
        };
        let found = Language::ALL.into_iter().find(|it| it.name() == language);
        let found = found.unwrap().stem(word.as_bytes());
        assert_eq!(str::from_utf8(&found).unwrap(), stem, "{language}");
    }
}

/// The path of an attribute may have a regular expression, which then decides what is indexed.
#[test]
fn the_classes_of_regular_expressions_are_those_of_unicode_16() {
    let mut index = Index::new(r"ON JSON SCHEMA $[?(@=~'\\w')] AS letter TAG CASESENSITIVE");
    // Unicode 16 added the first letter, and Unicode 17 the second.
    let letters = "[\"\u{a7cb}\",\"\u{a7ce}\"]";
    index.put("k", Content::Json(letters.into()));
    assert_eq!(index.keys("@letter:{\u{a7cb}}", ""), "k");
    assert_eq!(index.keys("@letter:{\u{a7ce}}", ""), "");
}
