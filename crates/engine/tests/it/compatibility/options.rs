//! Checks that the options of the engine can still be written out in full.

use firn_engine::{Options, ScanOptions, WriteOptions};

/// Programs may construct or destructure the option structs exhaustively, so no field may be added.
const _: fn(Options, ScanOptions, WriteOptions) = |options, scan, write| {
    let Options {
        create_if_missing: _,
        memory_bytes: _,
        memtable_bytes: _,
        cache_bytes: _,
        background_threads: _,
        block_bytes: _,
        restart_interval: _,
        filter_bits_per_key: _,
        compression: _,
        bottom_compression: _,
        min_blob_bytes: _,
        blob_garbage_ratio: _,
        sstable_bytes: _,
        l0_compaction_trigger: _,
        level_ratio: _,
        log_segment_bytes: _,
        log_bytes: _,
        changefeed_bytes: _,
        changefeed_age: _,
        log_mapped: _,
        background_sync: _,
        ballast_bytes: _,
        max_write_delay: _,
        read_only: _,
    } = options;
    let ScanOptions {
        start: _,
        end: _,
        reverse: _,
        keys_only: _,
    } = scan;
    let WriteOptions {
        durability: _,
        max_delay: _,
    } = write;
};
