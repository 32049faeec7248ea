//! Tables of version 2, paged indexes and filters, and dictionaries.

use firn_io::checksum::crc32c;
#[cfg(feature = "zstd")]
use firn_io::rng::Rng;

use super::*;
use crate::table::sstable::footer::{FOOTER_BYTES, Footer, Handle};
use crate::table::sstable::salvage::{SalvageIter, SalvagedTable};

fn footer_of(bytes: &[u8]) -> Footer {
    Footer::decode(&bytes[bytes.len() - FOOTER_BYTES..], bytes.len() as u64).unwrap()
}

/// A block without its envelope.
fn contents(bytes: &[u8], handle: Handle) -> &[u8] {
    &bytes[handle.offset as usize..][..handle.len as usize - 5]
}

fn small_blocks() -> TableOptions {
    TableOptions {
        block_bytes: 64,
        compression: Compression::None,
        ..TableOptions::default()
    }
}

/// Enough entries for several partitions and filter pages. The versions of one key span more than a partition.
fn many_items() -> Vec<Item> {
    let mut items: Vec<Item> = (0..6000)
        .map(|i| put(format!("key{:05}", 2 * i), 5000, "a value of some length"))
        .collect();
    items.extend((1..3000).map(|seqno| put("key06000", seqno, "an older value")));
    sorted(items)
}

/// The entries that salvage finds, and the number of problems that it reports.
fn salvage(bytes: Vec<u8>) -> (Vec<Item>, usize) {
    let parts = SalvagedTable::read(file_of(bytes), FileId(7)).unwrap();
    let mut problems = parts.errors.len();
    let mut iter = SalvageIter::new(parts);
    let mut items = Vec::new();
    while iter.next(&mut |_| problems += 1) {
        items.push((iter.key().to_vec(), iter.trailer(), iter.value().to_vec()));
    }
    (items, problems)
}

#[test]
fn golden_bytes_of_the_page_map() {
    let items = [put("key1", 2, [b'v'; 300]), put("key2", 1, "value")];
    let (bytes, _) = write_as(&items, &[], small_blocks(), TableFormat::Version2);
    let footer = footer_of(&bytes);
    let filter = &contents(&bytes, footer.filter.unwrap())[8..];
    let entries = &contents(&bytes, footer.index)[5..];
    let checksum = |page: &[u8], offset: u64| {
        let sum = crc32c(&[&offset.to_le_bytes(), page].concat());
        firn_io::checksum::mask(sum).to_le_bytes()
    };
    let expected = [
        // The mark; one filter line with six probes, and the checksum of its page.
        &[0, 1, 6][..],
        &checksum(filter, footer.filter.unwrap().offset + 8),
        // The common prefix.
        b"\x03key",
        // The partition index: one partition that ends at "key2", with 342 bytes of data blocks.
        b"\x09\x01\x04key2\xd6\x02\x00",
        // The partition has two blocks, and seven bytes of entries.
        &[2, 7],
        &checksum(entries, footer.index.offset + 5),
    ];
    assert_eq!(
        contents(&bytes, footer.page_map.unwrap()),
        expected.concat()
    );
    assert_eq!(bytes[bytes.len() - 16..][..4], [2, 0, 0, 0]);
}

/// Pins where partitions and pages are cut, and that version 2 only adds to version 1.
#[test]
fn golden_file_of_version_2() {
    let items = many_items();
    let (old, _) = write_as(&items, &[], small_blocks(), TableFormat::Version1);
    let (new, _) = write_as(&items, &[], small_blocks(), TableFormat::Version2);
    let page_map = footer_of(&new).page_map.unwrap();
    assert_eq!(
        old[..page_map.offset as usize],
        new[..page_map.offset as usize]
    );
    let page_map = contents(&new, page_map);
    assert_eq!((page_map.len(), crc32c(page_map)), (165, 2_623_201_875));
}

#[test]
fn paged_tables_of_many_partitions_answer_like_resident_ones() {
    let items = many_items();
    for format in [TableFormat::Version1, TableFormat::Version2] {
        let (bytes, _) = write_as(&items, &[], small_blocks(), format);
        let resident = open(&bytes, 1 << 20).unwrap();
        for cache_bytes in [0, 20_000] {
            let paged = open_as(&bytes, cache_bytes, Residency::PAGED).unwrap();
            assert!(paged.page_map().partitions().len() > 4);
            assert!(paged.pinned_bytes() < resident.pinned_bytes() / 10);
            let mut iter = paged.iter(ReadOptions::default());
            assert_eq!(dump(&mut iter).unwrap(), items);
            assert_eq!(dump_backward(&mut iter).unwrap(), items);
            for number in 0..12_002 {
                let key = format!("key{number:05}").into_bytes();
                let found = get(&paged, &key, 5000).unwrap();
                assert_eq!(found.is_some(), number % 2 == 0 && number < 12_000);
                let offset = paged.approximate_offset_of(&key);
                assert_eq!(offset, resident.approximate_offset_of(&key));
                for step in [Move::Seek(key.clone()), Move::SeekBefore(key)] {
                    apply(&mut iter, &step).unwrap();
                    let expected = model_move(&items, None, &step).map(|i| items[i].1);
                    assert_eq!(iter.valid().then(|| iter.trailer()), expected);
                }
            }
            for seqno in (1..3000).step_by(7) {
                let (trailer, _) = get(&paged, b"key06000", seqno).unwrap().unwrap();
                assert_eq!(trailer.seqno(), SeqNo(seqno));
            }
        }
    }
}

#[test]
fn a_damaged_page_fails_its_readers_and_gives_no_wrong_answer() {
    let items = many_items();
    let (good, _) = write_as(&items, &[], small_blocks(), TableFormat::Version2);
    let footer = footer_of(&good);
    for handle in [footer.filter.unwrap(), footer.index] {
        let mut bytes = good.clone();
        bytes[(handle.offset + handle.len / 2) as usize] ^= 1;
        let table = open_as(&bytes, 1 << 20, Residency::PAGED).unwrap();
        let mut failures = 0;
        for (key, trailer, value) in &items {
            match get(&table, key, trailer.seqno().0) {
                Ok(found) => assert_eq!(found, Some((*trailer, value.clone()))),
                Err(error) => {
                    assert!(error.is_corruption(), "{error}");
                    failures += 1;
                }
            }
        }
        assert!(failures > 0 && failures < items.len(), "{failures}");
        assert_eq!(salvage(bytes), (items.clone(), 1));
    }
}

#[test]
fn salvage_needs_neither_the_page_map_nor_the_footer() {
    let items = small_items();
    let (good, _) = write_as(&items, &[], small_blocks(), TableFormat::Version2);
    let page_map = footer_of(&good).page_map.unwrap();
    for at in [page_map.offset as usize + 3, good.len() - 20] {
        let mut bytes = good.clone();
        bytes[at] ^= 1;
        assert_eq!(salvage(bytes.clone()), (items.clone(), 1));
        let parts = SalvagedTable::read(file_of(bytes), FileId(7)).unwrap();
        assert_eq!(parts.properties.unwrap().entry_count(), items.len() as u64);
    }
}

/// Documents of about 200 bytes, with the same field names and different values.
#[cfg(feature = "zstd")]
fn json_items(count: u64) -> Vec<Item> {
    let mut rng = Rng::new(1);
    let mut document = |id: u64| {
        let city = ["Oslo", "Lima", "Pune", "Graz"][rng.index(4)];
        let balance = rng.below(100_000);
        let login = rng.below(1 << 24);
        format!(
            "{{\"customer_id\":{id},\"address\":{{\"city\":\"{city}\",\"verified\":true}},\"balance_cents\":{balance},\
             \"last_login\":{login},\"preferences\":{{\"newsletter\":false,\"language\":\"en\"}}}}"
        )
    };
    (0..count)
        .map(|id| put(format!("customer:{id:08}"), 1, document(id)))
        .collect()
}

#[cfg(feature = "zstd")]
#[test]
fn a_dictionary_saves_space_and_survives_damage_to_one_copy() {
    let items = json_items(12_000);
    let options = TableOptions {
        compression: Compression::Zstd,
        ..TableOptions::default()
    };
    let (plain, _) = write_as(&items, &[], options, TableFormat::Version2);
    let (good, _) = write_as(&items, &[], options, TableFormat::Version2WithDictionary);
    assert_eq!(footer_of(&plain).dictionary, None);
    let data_bytes = |bytes: &[u8]| footer_of(bytes).data_bytes();
    assert!(data_bytes(&good) < data_bytes(&plain) * 8 / 10);

    for residency in [Residency::WHOLE, Residency::PAGED] {
        let table = open_as(&good, 0, residency).unwrap();
        table.verify(&mut |_| {}).unwrap();
        assert_eq!(
            dump(&mut table.iter(ReadOptions::default())).unwrap(),
            items
        );
        for (key, trailer, value) in items.iter().step_by(97) {
            assert_eq!(
                get(&table, key, 1).unwrap(),
                Some((*trailer, value.clone()))
            );
        }
    }
    let [first, second] = footer_of(&good).dictionary.unwrap();
    for at in [
        first.offset + 50,
        second.offset + 50,
        good.len() as u64 - 20,
    ] {
        let mut bytes = good.clone();
        bytes[at as usize] ^= 1;
        assert_eq!(salvage(bytes), (items.clone(), 1), "offset {at}");
    }

    let mut bytes = good.clone();
    bytes[first.offset as usize + 50] ^= 1;
    let table = open(&bytes, 0).unwrap();
    assert_eq!(
        dump(&mut table.iter(ReadOptions::default())).unwrap(),
        items
    );
    // With the footer and the properties damaged too, salvage still finds the second copy.
    bytes[first.offset as usize - 20] ^= 1;
    bytes[good.len() - 20] ^= 1;
    assert_eq!(salvage(bytes).0, items);
}

#[cfg(feature = "zstd")]
#[test]
fn data_that_does_not_compress_stores_no_dictionary() {
    let mut rng = Rng::new(1);
    let mut noise = || (0..1000).map(|_| rng.below(256) as u8).collect::<Vec<u8>>();
    let items: Vec<Item> = (0..1000)
        .map(|i| put(format!("{i:04}"), 1, noise()))
        .collect();
    let options = TableOptions {
        compression: Compression::Zstd,
        ..TableOptions::default()
    };
    let (bytes, _) = write_as(&items, &[], options, TableFormat::Version2WithDictionary);
    assert_eq!(footer_of(&bytes).dictionary, None);
}
