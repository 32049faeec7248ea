//! What queries mean, by example.

use super::{Index, bytes_of, hash, split, text_of};
use crate::{Content, Schema};

fn shop() -> Index {
    let mut index = Index::new(
        "SCHEMA title TEXT WEIGHT 3 body TEXT NOSTEM INDEXEMPTY tags TAG INDEXMISSING weight NUMERIC place GEO",
    );
    let rows = [
        (
            "a",
            "Running shoes",
            "for the wet road",
            "Sport, New York",
            "7",
            "13.40,52.52",
        ),
        (
            "b",
            "Road map",
            "runs of the \u{c4}rmel river",
            "a-b",
            "-1.5",
            "179.99,0",
        ),
        ("c", "Wet shoe\\-box", "", "sport", "20", "13.41,52.53"),
        ("invalid", "Road", "", "sport", "heavy", "0,0"),
    ];
    for (key, title, body, tags, weight, place) in rows {
        index.put(
            key,
            hash(&[
                ("title", title),
                ("body", body),
                ("tags", tags),
                ("weight", weight),
                ("place", place),
            ]),
        );
    }
    index.put("d", hash(&[("title", "map")]));
    index
}

#[test]
fn each_kind_of_clause_finds_its_documents() {
    let index = shop();
    for (query, expected) in [
        ("*", "a b c d"),
        ("run", "a"),
        ("RUNS", "a b"),
        ("the", ""),
        ("the map", "b d"),
        ("@body:road", "a"),
        ("@title|body:(wet -road)", "c"),
        ("\"runs of the \u{e4}rmel\"", "b"),
        ("\"shoes wet\"", ""),
        ("shoe\\-box", "c"),
        ("sho* | *iver", "a b c"),
        ("w'?rm*'", "b"),
        ("%mop%", "b d"),
        ("@body:\"\"", "c"),
        ("wet map | road", "a b"),
        ("-wet map", "b d"),
        ("@tags:{ new york | a\\-b }", "a b"),
        ("@tags:{\"A-B\"}", "b"),
        ("@tags:{spo*} -@weight:[(7 +inf]", "a"),
        ("ismissing(@tags)", "d"),
        ("@weight:[-inf $v]", "a b"),
        ("@weight>=7 @weight!=20", "a"),
        ("@place:[13.4 52.52 1 km]", "a"),
        ("@place:[-179.99 0 3 km]", "b"),
    ] {
        assert_eq!(
            index.keys(query, "DIALECT 2 SORTBY tags"),
            expected,
            "{query}"
        );
    }
}

#[test]
fn a_phrase_may_have_stop_words_in_every_dialect() {
    let index = shop();
    for query in ["(@body:\"the wet road\")", "\"wet The road\""] {
        assert_eq!(index.keys(query, ""), "a");
        assert_eq!(index.keys(query, "DIALECT 2"), "a");
    }
}

#[test]
fn dialect_1_has_its_own_precedence() {
    let index = shop();
    for (query, first, second) in [
        ("-wet road", "b c d", "b"),
        ("@title:road river", "", "b"),
        ("@tags:{sport} shoes | map", "a", "a b d"),
    ] {
        assert_eq!(index.keys(query, "SORTBY tags"), first, "{query}");
        assert_eq!(
            index.keys(query, "SORTBY tags DIALECT 2"),
            second,
            "{query}"
        );
    }
}

#[test]
fn hits_are_ordered_by_score_or_by_a_field_and_missing_values_come_last() {
    let index = shop();
    assert_eq!(index.keys("road", ""), "b a");
    assert_eq!(index.keys("map ~river", "DIALECT 2"), "b d");
    assert_eq!(
        index.keys("map | (shoes)=>{$weight: 0.01}", "DIALECT 2"),
        "d b a"
    );
    assert_eq!(index.keys("*", "SORTBY weight DESC"), "c a b d");
    assert_eq!(index.keys("*", "SORTBY weight LIMIT 1 2"), "a c");
    assert_eq!(index.search("*", "LIMIT 0 0", b"").unwrap().total, 4);
}

#[test]
fn a_json_document_has_several_values_and_returns_paths() {
    let mut index = Index::new(
        "ON JSON SCHEMA $.tags AS tags TAG $..n AS n NUMERIC $.v AS v VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2",
    );
    let near = r#"{"tags":["a,b",true,null],"n":1,"o":{"n":5},"v":[[9,9],[1,0.5]]}"#;
    index.put("near", Content::Json(near.into()));
    index.put("far", Content::Json(r#"{"v":[3,0]}"#.into()));
    index.put("short", Content::Json(r#"{"v":[1]}"#.into()));
    assert_eq!(
        index.keys("@tags:{a\\,b} @tags:{true} @n:[5 5]", ""),
        "near"
    );
    let fields = |options| {
        let found = index
            .search("*=>[KNN 5 @v $v]", options, &bytes_of(&[1.0, 0.0]))
            .unwrap();
        let all = found.hits.into_iter().flat_map(|hit| hit.fields);
        all.map(|(name, value)| String::from_utf8([name, value].join(&b'=')).unwrap())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        fields("RETURN 5 __v_score n $.o AS o"),
        ["__v_score=0.25", "n=1", r#"o={"n":5}"#, "__v_score=4"]
    );
    assert_eq!(fields("RETURN 1 n DIALECT 3"), ["n=[1,5]"]);
    assert_eq!(fields("LIMIT 1 1"), ["__v_score=4", r#"$={"v":[3,0]}"#]);
}

#[test]
fn what_is_wrong_or_left_out_is_refused_by_name() {
    let index = shop();
    let deep = "(".repeat(100);
    for (query, options, part) in [
        ("(road", "", "offset 5"),
        ("@size:[1 2]", "", "Unknown field at offset 1 near size"),
        ("@weight:{7}", "", "@weight:[min max] for a NUMERIC field"),
        ("ismissing(@title)", "", "INDEXMISSING"),
        ("@tags:{\"\"}", "", "INDEXEMPTY"),
        ("$word", "", "No such parameter `word`"),
        ("(a b)=>{$slop: 1}", "", "$SLOP"),
        ("*=>[KNN 1 @title $v]", "", "Expected a VECTOR field"),
        (&deep, "", "64 levels"),
        ("*", "HIGHLIGHT", "HIGHLIGHT"),
        ("*", "SCORER TFIDF", "TFIDF"),
        ("*", "SORTBY size", "`size`"),
        ("*", "LIMIT 0 -1", "'-1'"),
    ] {
        let error = index.keys(query, options);
        assert!(error.contains(part), "{query} {options}: {error}");
    }
    for (definition, part) in [
        ("FILTER x SCHEMA a TAG", "FILTER"),
        ("LANGUAGE klingon SCHEMA a TEXT", "KLINGON"),
        ("SCHEMA a TEXT PHONETIC dm:en", "PHONETIC"),
        ("SCHEMA a GEOSHAPE", "GEOSHAPE"),
        ("SCHEMA a TAG b AS a TEXT", "Duplicate"),
        (
            "SCHEMA a VECTOR FLAT 4 TYPE FLOAT32 DIM 2",
            "DISTANCE_METRIC",
        ),
        ("ON JSON SCHEMA $.[ TAG", "position"),
    ] {
        let error = text_of(Schema::parse(&split(definition)).unwrap_err());
        assert!(error.contains(part), "{definition}: {error}");
    }
}

#[test]
fn a_path_that_is_much_work_hides_no_document() {
    let mut index = Index::new(r#"ON JSON SCHEMA $.a[?(@=~"^\\w+@\\w+$")] AS t TAG $.k AS k TAG"#);
    let json = format!(
        r#"{{"k":"x","a":[{}"a@b"]}}"#,
        r#""no_address_at_all","#.repeat(1_000)
    );
    index.put("d", Content::Json(json.into_bytes()));
    assert!(index.entries.contains_key(&b"xd"[..]), "it is oversized");
    assert_eq!(index.keys("@k:{x}", "DIALECT 2"), "d");
    assert_eq!(index.keys("@t:{no*}", "DIALECT 2"), "");
    let found = index.search(r"@t:{a\@b}", "RETURN 1 t", b"").unwrap();
    assert_eq!(found.hits[0].fields, [(b"t".to_vec(), b"a@b".to_vec())]);
}

#[test]
fn a_comparison_ends_before_the_next_clause() {
    assert_eq!(shop().keys("@weight>7@tags:{sport}", "DIALECT 2"), "c");
    assert_eq!(shop().keys("@weight>7=>{$weight:2}", "DIALECT 2"), "c");
}

#[test]
fn infields_takes_only_text_fields() {
    for options in ["INFIELDS 0", "INFIELDS 1 tags"] {
        assert_eq!(
            shop().keys("road", options),
            "INFIELDS needs one or more TEXT fields"
        );
    }
}

#[test]
fn a_field_with_noindex_has_no_matches() {
    let mut index =
        Index::new("SCHEMA t TEXT NOINDEX g TAG NOINDEX n NUMERIC SORTABLE NOINDEX body TEXT");
    index.put(
        "a",
        hash(&[("t", "x"), ("g", "x"), ("n", "1"), ("body", "y")]),
    );
    for query in ["@t:x", "@g:{x}", "@n:[0 5]", "@t|body:x"] {
        assert_eq!(index.keys(query, "DIALECT 2"), "", "{query}");
        assert_eq!(
            index.keys(&format!("-{query}"), "DIALECT 2"),
            "a",
            "{query}"
        );
    }
}

#[test]
fn golden_rows() {
    let mut index = Index::new("SCHEMA g TAG SORTABLE t TEXT n NUMERIC p GEO");
    index.write("bad", hash(&[("n", "x")]), Some(258));
    index.put(
        "k",
        hash(&[("t", "Cats cats"), ("g", "A"), ("n", "-2"), ("p", "0,2")]),
    );
    let record = index.entries[&b"rk"[..]].clone();
    assert!(record.starts_with(b"\x01\0\x02") && record.ends_with(b"\x05t\0\0a\0\0"));
    assert_eq!(
        u64::from_le_bytes(*record[3..].first_chunk().unwrap()),
        7_198_599_239_414_250_572
    );
    let golden: [(&[u8], &[u8]); 12] = [
        (
            b"b\0\0\0\0\0\0\0\0wcats\0\0\0\0\0\0\0\0\x01",
            b"\0\x05scat\0\x03\x07\x01\x02\0\x06wcats\0\x03\x07\x01\x02",
        ),
        (b"ct\0\0a\0", b"\x01"),
        (b"d\0\0\0\0\0\0\x01\x02bad", b"\0\0"),
        (
            b"g\0\x03\x03\x98\x6b\x49\xd2\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x40k",
            b"\x01\0",
        ),
        (b"i\0\0\0\0\0\0\0\0", b"bad"),
        (b"k\0\0\0\0\0\0\0\x01", b"k"),
        (b"l\0\0\0\0\0\0\0\0", b"\x02\0\0\0\0\0\0\0\x02"),
        (b"n\0\x02\x3f\xff\xff\xff\xff\xff\xff\xffk", b"\x01\0"),
        (b"o\0\0a\0k", b"\x01\0"),
        (
            b"rbad",
            b"\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x09d\0\0\0\0\0\0\x01\x02\0",
        ),
        (b"rk", &record),
        (b"t\0\0a\0k", b"\x01\0"),
    ];
    assert_eq!(
        Vec::from_iter(
            index
                .entries
                .iter()
                .map(|(key, value)| (&key[..], &value[..]))
        ),
        golden
    );
    let state = b"\0\x02\x01\x01\x01\0\x02\x82\x02\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x01\0\0\x02\x01\0\x17\0";
    assert_eq!(index.state, state);
}

#[test]
fn text_is_split_as_people_write_it() {
    let mut index = Index::new("SCHEMA t TEXT");
    index.put(
        "a",
        hash(&[(
            "t",
            "\u{201c}GPT-4\u{201d} is Maria\u{2019}s state-of-the-art\u{2026}",
        )]),
    );
    index.put(
        "b",
        hash(&[("t", "gpt-3\u{a0}has 4\u{3000}\u{6771}\u{4eac}\u{3002}")]),
    );
    for (query, expected) in [
        ("gpt-4", "a"),
        ("@t:gpt-3", "b"),
        ("gpt -3", "a"),
        ("-gpt-4", "b"),
        ("state-of-the-ar*", "a"),
        ("\u{ab}maria\u{2019}s\u{bb}", "a"),
        ("\u{6771}\u{4eac}\u{3000}has", "b"),
    ] {
        assert_eq!(index.keys(query, ""), expected, "{query}");
        assert_eq!(index.keys(query, "DIALECT 2"), expected, "{query}");
    }
}

#[test]
fn words_are_stemmed_in_the_language_of_the_index() {
    for (language, text, query) in [
        ("German", "\u{c4}pfel", "apfel"),
        ("french", "chevaux", "cheval"),
        ("turkish", "\u{130}stanbul", "istanbul"),
        ("spanish", "corriendo", "correr"),
    ] {
        for (language, expected) in [(language, "k"), ("english", "")] {
            let mut index = Index::new(&format!("LANGUAGE {language} SCHEMA t TEXT"));
            index.write("k", hash(&[("t", text)]), None);
            assert_eq!(index.keys(query, ""), expected, "{language}");
            index.index_marked();
            assert_eq!(index.keys(query, ""), expected, "{language}");
        }
    }
}

#[test]
fn a_word_on_which_the_stemmer_panics_is_indexed_as_it_is() {
    let word = "\u{3af}\u{3c3}\u{3b1}\u{3af}\u{3c3}\u{3b1}";
    let mut index = Index::new("LANGUAGE greek SCHEMA t TEXT");
    index.put("k", hash(&[("t", word)]));
    assert_eq!(index.keys(word, ""), "k");
}

#[test]
fn a_term_with_typographic_punctuation_is_one_clause() {
    let mut index = Index::new("SCHEMA t TEXT other TEXT");
    index.put(
        "a",
        hash(&[("t", "O\u{2019}Brien it\u{2019}s gpt\u{2011}4 x\\\u{2019}y")]),
    );
    index.put("b", hash(&[("t", "4 gpt o"), ("other", "brien")]));
    for (query, expected) in [
        ("@t:O\u{2019}Brien", "a"),
        ("-O\u{2019}Brien", "b"),
        ("O\\\u{2019}Brien", "a"),
        ("\"O\\\u{2019}Brien\"", "a"),
        ("@t:O\\\u{2019}Br*", "a"),
        ("gpt \\\u{2026}", ""),
        ("gpt\u{2011}4", "a"),
        ("x\\\u{2019}y", "a"),
        ("$name", "a"),
        ("$name $dots", ""),
        ("@t:%O\u{2019}Brian%", "a"),
        ("@t:w'it\u{2019}s*'", "a"),
        ("@t:O\u{2019}Br*", "a"),
        ("@t:*\u{2019}Brien", "a"),
    ] {
        let options = "PARAMS 4 name O\u{2019}Brien dots \u{2026} DIALECT 2";
        assert_eq!(index.keys(query, options), expected, "{query}");
    }
}
