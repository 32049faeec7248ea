//! Counts what searches read, and what changes write.

use super::random::Random;
use super::{Index, bytes_of, hash};

#[test]
fn a_search_reads_the_documents_of_its_page_and_few_rows() {
    let mut random = Random(1);
    let mut index = Index::new(
        "SCHEMA g TAG n NUMERIC stars NUMERIC name TAG SORTABLE t TEXT v VECTOR FLAT 6 TYPE FLOAT32 DIM 32 DISTANCE_METRIC COSINE",
    );
    let mut vector = || bytes_of(&Vec::from_iter((0..32).map(|_| random.within(1.0))));
    for number in 0..5_000 {
        let fields = [
            (
                "g",
                format!("all,half{},t{}", number % 2, number % 500).into_bytes(),
            ),
            ("n", number.to_string().into_bytes()),
            ("stars", (number % 5).to_string().into_bytes()),
            ("name", format!("name{number}").into_bytes()),
            (
                "t",
                format!("common w{} {}", number % 500, "x ".repeat(number % 70)).into_bytes(),
            ),
            ("v", vector()),
        ];
        index.write(&format!("{number:04}"), hash(&fields), Some(1));
    }
    index.index_marked();
    for (query, options, total, max_rows) in [
        ("*", "", 5_000, 10),
        ("*", "SORTBY n DESC", 5_000, 11),
        ("*", "SORTBY stars DESC", 5_000, 15),
        ("*", "SORTBY name", 5_000, 11),
        ("*", "LIMIT 1000 10", 5_000, 1_010),
        ("@g:{half0}", "", 2_500, 12),
        ("-@g:{half0}", "", 2_500, 50),
        ("@g:{half0}", "SORTBY n DESC", 2_500, 50),
        ("@g:{t7}", "SORTBY n DESC", 10, 150),
        ("@g:{all} @g:{t7}", "", 10, 50),
        ("@n:[0 inf] @g:{t7}", "", 10, 300),
        ("@g:{all} @n:[10 19]", "", 10, 50),
        ("@n:[2000 inf] (@n:[-inf 2009] @n>0)", "", 10, 15),
        ("@n:[2000 inf]", "", 3_000, 3_010),
        ("@n:[2000 inf]", "SORTBY n WITHOUTCOUNT", 10, 15),
        ("w7", "", 10, 60),
        ("common", "", 5_000, 2_000),
        ("common", "SORTBY n", 5_000, 250),
    ] {
        let found = index
            .search(query, &format!("DIALECT 2 {options}"), b"")
            .unwrap();
        assert_eq!(
            (found.total, index.reads.get()),
            (total, 10),
            "{query} {options}"
        );
        assert!(
            index.rows_read.get() <= max_rows,
            "{query} {options}: {:?}",
            index.rows_read
        );
    }
    for (filter, max_reads, max_rows) in [("@g:{t7}", 10, 40), ("*", 100, 5_200)] {
        let found = index
            .search(
                &format!("{filter}=>[KNN 10 @v $v]"),
                "DIALECT 2 NOCONTENT",
                &vector(),
            )
            .unwrap();
        let cost = (index.reads.get(), index.rows_read.get());
        assert!(
            found.total == 10 && cost.0 <= max_reads && cost.1 <= max_rows,
            "{filter}: {cost:?}"
        );
    }
}

#[test]
fn a_search_reads_no_expired_document() {
    for expiring in [3, 990] {
        let mut index = Index::new("SCHEMA t TEXT g TAG n NUMERIC");
        for number in 0..1_000 {
            let n = if number == 0 { "invalid" } else { "1" };
            let content = hash(&[("t", "word"), ("g", "all"), ("n", n)]);
            index.write(
                &number.to_string(),
                content,
                (number < expiring).then_some(1),
            );
        }
        index.index_marked();
        index.now_ms = 1;
        for query in ["*", "word", "@g:{all}", "-@g:{none}"] {
            let found = index.search(query, "NOCONTENT", b"").unwrap();
            assert_eq!(
                (found.total, index.reads.get()),
                (1_000 - expiring, 0),
                "{query}"
            );
        }
    }
}

#[test]
fn a_marked_document_is_matched_by_its_record_if_that_is_unchanged() {
    let mut index = Index::new("SCHEMA t TEXT g TAG");
    let with = |text, tag| hash(&[("t", text), ("g", tag)]);
    index.write("k", with("word", "a"), Some(1));
    index.index_marked();
    // The deadline in the record has passed, but the key has lost it.
    index.now_ms = 1;
    // Each of the two passes reads it to compare it, and again if it differs.
    for (text, tag, expected, reads) in [
        ("word", "a", "k", 2),
        ("word", "b", "", 4),
        ("new", "a", "", 4),
    ] {
        index.write("k", with(text, tag), None);
        assert_eq!(index.keys("word @g:{a}", "NOCONTENT"), expected);
        assert_eq!(index.reads.get(), reads);
    }
}

#[test]
fn a_write_changes_only_the_rows_of_its_values() {
    let mut index = Index::new("SCHEMA t TEXT g TAG n NUMERIC");
    let with = |number, views| {
        hash(&[
            ("t", "some running words"),
            ("g", "a,b"),
            ("n", number),
            ("views", views),
        ])
    };
    index.put("k", with("1", "1"));
    assert_eq!(index.put("k", with("1", "2")), 0);
    // The record, and the old and the new entry.
    assert_eq!(index.put("k", with("2", "2")), 3);
    index.write("k", with("2", "2"), Some(9));
    assert_eq!(index.index_marked(), 2);
}

#[test]
fn segments_stay_few_and_deleted_documents_leave_no_row() {
    let mut index = Index::new("SCHEMA t TEXT g TAG");
    let mut has_paused_merge = false;
    for number in 0..2_000 {
        index.put(
            &(number % 700).to_string(),
            hash(&[
                ("t", format!("all w{number} m{}", number % 9)),
                ("g", "x".into()),
            ]),
        );
        assert!(index.state().segments.len() < 20);
        has_paused_merge |= !index.state().merges.is_empty();
    }
    assert!(has_paused_merge && index.is_sound());
    for number in 0..700 {
        index.delete(&number.to_string());
        index.index_marked();
    }
    while index.index_marked() > 0 || index.state().is_merging() {}
    assert_eq!((index.entries.len(), index.state().segments.len()), (0, 0));
}

#[test]
fn a_document_with_too_many_terms_has_one_entry_and_is_still_found() {
    let mut index = Index::new("SCHEMA a TAG");
    let key = "k".repeat(1_000);
    let tags: Vec<_> = (0..2_000).map(|number| format!("w{number}")).collect();
    index.put(&key, hash(&[("a", tags.join(","))]));
    assert_eq!(index.entries.len(), 2);
    assert_eq!(index.keys("@a:{w1999}", ""), key);
    assert_eq!(index.keys("@a:{w2000}", ""), "");
}

#[test]
fn a_marked_text_that_does_not_match_is_read_once() {
    let mut index = Index::new("SCHEMA t TEXT");
    for number in 0..20 {
        index.write(
            &format!("{number}"),
            hash(&[("t", b"deep blue sea".to_vec())]),
            Some(1),
        );
    }
    assert_eq!(index.search("sky", "DIALECT 2", b"").unwrap().total, 0);
    assert_eq!(index.reads.get(), 20);
}
