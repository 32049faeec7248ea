//! Fuzz targets for backup objects and the store's time index file.

use std::path::Path;

use firn_backup::base::Base;
use firn_backup::chain_info::ChainInfo;
use firn_backup::log::Segment;
use firn_backup::names::{self, BaseName};
use firn_backup::time_index::TimeIndex;
use firn_engine::SeqNo;
use firn_io::fs::mem::MemFs;

/// Decodes a base backup's file list and a chain's description, and parses object names.
pub fn backup_base(data: &[u8]) {
    if let Ok(base) = Base::decode(data) {
        assert!(base.files.len() <= data.len());
    }
    if let Some((info, intervals)) = ChainInfo::decode(data) {
        assert_eq!(info.encode(&intervals), data);
    }
    if let Ok(name) = std::str::from_utf8(data) {
        let _ = (names::parse_chunk(name), names::Interval::parse(name));
        if let Some(base) = BaseName::parse(name) {
            assert_eq!(BaseName::parse(&base.object()), Some(base));
        }
    }
}

/// Decodes a backed-up log segment.
pub fn backup_log(data: &[u8]) {
    if let Ok(segment) = Segment::decode(data) {
        assert!(segment.records.len() <= data.len());
    }
}

/// Opens the time index, which maps versions to write times.
pub fn backup_times(data: &[u8]) {
    let disk = MemFs::new();
    disk.write_file("/TIMES", data).expect("a disk in memory");
    let times = TimeIndex::open(&disk, Path::new("/TIMES"), SeqNo(1_000));
    times.record(SeqNo(1_001), 1 << 40);
    assert!(times.written_between(SeqNo(1_001)).is_some());
}
