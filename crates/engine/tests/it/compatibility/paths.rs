//! Checks that every public path of the engine still exists. Programs may use all of them, although most are hidden
//! from the documentation.

/// Imports the listed modules of the engine and their items.
macro_rules! reachable {
    ($($($module:ident)::+: $($item:ident)*;)*) => {$(
        const _: () = {
            #[allow(unused_imports, reason = "that it compiles is the test")]
            use firn_engine::{$($module)::+ as _, $($module)::+::{$($item),*}};
        };
    )*};
}

#[allow(unused_imports, reason = "that it compiles is the test")]
use firn_engine::{
    Applier, Change, Commit, Compression, Condition, Counters, DEFAULT_NAMESPACE, Damage, Db,
    Durability, Entry, Env, Error, Event, EventListener, ExternalLog, MAX_BATCH_BYTES,
    MAX_KEY_BYTES, MAX_NAMESPACE_BYTES, MAX_VALUE_BYTES, Namespace, Options, Outcome, Problem,
    RangeView, Refill, RepairReport, Result, Scan, ScanOptions, SeqNo, Severity, Snapshot, Stats,
    Ticket, Value, VerifyProgress, VerifyReport, ViewEntry, Watch, WatchBatch, WatchEvent,
    WatchOptions, WriteBatch, WriteOptions, repair_dir, verify_dir,
};

reachable! {
    batch: BatchReader Commit Condition Lifetime Operation Operations Requirement WriteBatch;
    blob: BlobFile BlobPointer BlobRecord BlobRecords BlobSummary BlobValue BlobWriter;
    cache: Block BlockCache BlockSlice CacheStats Hint;
    checkpoint: checkpoint;
    commit: Ticket WriteOptions;
    compaction:;
    compaction::drop: Decision DropFilter DropReason Snapshots surviving_range_tombstones;
    compaction::output: OutputOptions Outputs Place Written bad_value;
    compaction::pacing: Load Pacer;
    compaction::pick: Later PickOptions Plan PlanKind Reason debt_bytes later pick pick_range;
    compaction::run: Job compact_range debt load pick run;
    compaction::warm: warm;
    core: Attempts CommitState Core MAX_IMMUTABLES MOST_OPEN_AHEAD Now OpenTables RECORD_BATCH
        RECORD_DROP Removal Removals Settings Trees WorkState closing remove_quietly;
    db: DEFAULT_NAMESPACE Db Namespace Snapshot;
    directory: below check is_node;
    error: Error Result;
    event: Counter Counters Event EventListener LevelStats LiveCounters LogStats MemoryStats
        NamespaceStats Observer ReadCounters Severity Stats WatchStats;
    external:;
    external::apply: Applier Change Outcome;
    external::flush: flush_oldest;
    external::own_log: check;
    external::state: AppliedState Cut External ExternalLog LogClock;
    feed: Committed DropRecord Feed Newest Ring WakeFn;
    flush: flush_oldest;
    formats: NEWEST OLDEST unknown;
    inspect: Directory FileRole Flow FoundFile Inspection Item LogSegment Manifest NamespaceFiles
        Part Sstable inspect walk;
    iterator: InternalIterator;
    key: FileId Kind NamespaceId SeqNo Trailer prefix_end;
    memtable: ChunkPool Loader Memtable MemtableIter Run;
    merge:;
    merge::concat: ConcatIter RunSource;
    merge::merging: MergingIter;
    merge::visible: Moved View VisibleIter expiry;
    multi_get:;
    names: BALLAST BLOB_MAGIC CURRENT CURRENT_TMP FORMAT_VERSION FileKind LOCK LOST_DIR
        MANIFEST_MAGIC SSTABLE_MAGIC WAL_DIR blob_path manifest_name parse sstable_path;
    options: Compression Durability LEVELS MAX_BATCH_BYTES MAX_KEY_BYTES MAX_NAMESPACE_BYTES
        MAX_VALUE_BYTES Options;
    overview: Overview Shape;
    publish: AckFn Acks Published Queue;
    range_del: Fragment RangeTombstone RangeTombstoneRef RangeTombstones;
    read: Found Pairs Run RunFiles Scan ScanOptions Source;
    read_debt: ReadDebt;
    reclaim: know_ranges learn_expiry note_covered set_alarm wants_cut;
    recovery: open open_external;
    refill: Damage RangeView Refill ViewEntry damages refill view;
    repair: RepairReport repair_dir;
    snapshot: SnapshotList;
    sstable: Expiry Properties ReadOptions Table TableCheck TableEntry TableIter TableOptions
        TableSummary TableValue TableWriter key_hash;
    tree: BlobSlot Immutable Levels Slot TableFile TableSlot Tree TreeState;
    trees: Trees;
    types: Counters Events LevelStats LogStats MemoryStats NamespaceId NamespaceStats Pairs Place
        Step WatchStats;
    value: Entry Value;
    verify: Problem VerifyProgress VerifyReport verify_dir verify_open;
    version: BlobFile BlobMeta BlobRef BlobState Built FileClass FileMeta KeyRange Level LevelFile
        Purger Version VersionBuilder;
    version::edit: Applied DecodeError Op VersionEdit;
    version::manifest: HEADER_BYTES ManifestWriter ReadReport read read_current set_current;
    version::set: DEFAULT_NAMESPACE VersionSet;
    voids: Leap Learning Range Voids after;
    watch: Change Events Place Step Watch WatchBatch WatchEvent WatchOptions;
    work: CompactionPause disk_full schedule update_pacing wait_for_flushes
        wait_for_flushes_until wait_idle wait_stopped;
}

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
