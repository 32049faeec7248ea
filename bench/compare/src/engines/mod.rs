//! The trait through which every engine is benchmarked, and its adapters.
//!
//! To add an engine: write `src/engines/NAME.rs` with a struct that implements
//! [`Engine`], gate it behind a cargo feature, and add it to [`open`].

use std::path::PathBuf;

#[cfg(feature = "firn")]
mod firn;
#[cfg(feature = "fjall")]
mod fjall;
#[cfg(feature = "lmdb")]
mod lmdb;
#[cfg(feature = "redb")]
mod redb;
#[cfg(feature = "rocksdb")]
mod rocks;
pub mod transactions;

#[derive(Clone, Debug)]
pub struct Cfg {
    pub dir: PathBuf,
    /// Block cache (LSM), page cache of the engine (redb). LMDB has none: it maps the file.
    pub cache: usize,
    /// Size of one write buffer (memtable).
    pub memtable: usize,
    pub bg_threads: usize,
    /// One budget in bytes for write buffers, cache, indexes and filters, in place of `cache` and `memtable`. Only for
    /// FirnDB and RocksDB.
    pub budget: Option<usize>,
    /// Whether this run's writes are synced. Only LMDB needs to know this at open time.
    pub sync: bool,
    /// Key/value separation on (the `-blob` variants).
    pub blob: bool,
    /// Read SSTables through memory mappings (the `-map` variant of FirnDB).
    pub map: bool,
    /// Use `O_DIRECT` reads if the engine supports them (the `-direct` variant).
    pub direct: bool,
}

/// Background jobs that an engine has completed since it was opened.
#[derive(Clone, Copy, Debug)]
pub struct Jobs {
    pub flushes: u64,
    /// Excludes compactions that only move files.
    pub compactions: u64,
}

pub trait Engine: Send + Sync {
    /// One put. With `sync` it is durable on return. Otherwise it is handed to the OS and survives a process crash, if
    /// the engine supports that.
    fn put(&self, k: &[u8], v: &[u8], sync: bool);
    fn delete(&self, k: &[u8]);
    /// One atomic batch of puts.
    fn batch(&self, kvs: &[(Vec<u8>, &[u8])], sync: bool);
    /// One point read of the latest value. The bytes are valid inside `f` only.
    fn get(&self, k: &[u8], f: &mut dyn FnMut(&[u8])) -> bool;
    /// Several point reads at one snapshot; returns how many were found.
    fn multi_get(&self, ks: &[Vec<u8>], f: &mut dyn FnMut(&[u8])) -> usize;
    /// Ordered scan from `start` (the first or last key if `None`) until `f` returns `false`.
    fn scan(&self, start: Option<&[u8]>, reverse: bool, f: &mut dyn FnMut(&[u8], &[u8]) -> bool);
    /// Makes all earlier writes durable.
    fn sync(&self);
    /// Flushes write buffers and waits until background work is done.
    fn settle(&self);
    /// `None` if the engine has no such jobs or its adapter does not count them.
    fn jobs(&self) -> Option<Jobs> {
        None
    }
    /// Free text, e.g. the number of files per level.
    fn info(&self) -> String {
        String::new()
    }
}

pub fn open(name: &str, cfg: &Cfg) -> Box<dyn Engine> {
    let mut cfg = cfg.clone();
    std::fs::create_dir_all(&cfg.dir).unwrap();
    let (base, variant) = name.split_once('-').unwrap_or((name, ""));
    match variant {
        "" => {}
        "blob" => cfg.blob = true,
        "map" => cfg.map = true,
        "direct" => cfg.direct = true,
        v => panic!("unknown variant {v}"),
    }
    match base {
        #[cfg(feature = "rocksdb")]
        "rocksdb" => Box::new(rocks::Rocks::open(&cfg)),
        #[cfg(feature = "fjall")]
        "fjall" => Box::new(fjall::Fjall::open(&cfg)),
        #[cfg(feature = "redb")]
        "redb" => Box::new(redb::Redb::open(&cfg)),
        #[cfg(feature = "lmdb")]
        "lmdb" => Box::new(lmdb::Lmdb::open(&cfg)),
        #[cfg(feature = "firn")]
        "firn" => Box::new(firn::Firn::open(&cfg)),
        _ => panic!("unknown engine {name} (or its feature is off)"),
    }
}
