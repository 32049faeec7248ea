//! FirnDB, with the settings that the README gives for all engines.

use super::transactions::{incremented, Transactional};
use super::{Cfg, Engine, Jobs};
use firn_engine::{
    Db, Durability, Namespace, Options, ScanOptions, Transaction, WriteBatch, WriteOptions,
};
use std::cell::RefCell;
use std::ops::Bound;

pub struct Firn {
    db: Db,
    ns: Namespace,
}

/// Prints background events to standard error when `FIRN_EVENTS` is set.
struct Events(std::time::Instant);

impl firn_engine::EventListener for Events {
    fn on_event(&self, event: &firn_engine::Event) {
        eprintln!("{:9.4} {event}", self.0.elapsed().as_secs_f64());
    }
}

thread_local! {
    static BATCH: RefCell<WriteBatch> = RefCell::new(WriteBatch::new());
}

impl Firn {
    pub fn open(c: &Cfg) -> Self {
        let mut o = Options::default();
        o.memory_bytes = c.cache + 4 * c.memtable;
        o.memtable_bytes = Some(c.memtable);
        o.cache_bytes = Some(c.cache);
        if let Some(budget) = c.budget {
            o.memory_bytes = budget;
            o.memtable_bytes = None;
            o.cache_bytes = None;
        }
        o.background_threads = c.bg_threads;
        // The other engines separate large values only in their `-blob` variants.
        o.min_blob_bytes = if c.blob { 4 << 10 } else { usize::MAX };
        o.background_sync = None;
        // The other engines retain no log for a changefeed.
        o.changefeed_bytes = 0;
        let db = Db::open(&c.dir, o).unwrap();
        if c.map {
            db.map_tables();
        }
        if std::env::var_os("FIRN_EVENTS").is_some() {
            db.set_listener(std::sync::Arc::new(Events(std::time::Instant::now())));
        }
        let ns = db.default_namespace();
        Firn { db, ns }
    }

    fn write(&self, sync: bool, fill: impl FnOnce(&mut WriteBatch)) {
        let durability = if sync {
            Durability::Sync
        } else {
            Durability::Buffered
        };
        BATCH.with(|batch| {
            let mut batch = batch.borrow_mut();
            batch.clear();
            fill(&mut batch);
            let options = WriteOptions {
                durability,
                max_delay: None,
            };
            self.db.write_reusing(&mut batch, &options).unwrap();
        });
    }
}

impl Firn {
    /// Commits `body`, and returns the number of conflicts.
    fn transact(
        &self,
        sync: bool,
        body: impl Fn(&mut Transaction) -> firn_engine::Result<()>,
    ) -> u64 {
        let write = if sync {
            WriteOptions::sync()
        } else {
            WriteOptions::buffered()
        };
        let mut attempts = 0;
        let counted = |transaction: &mut Transaction| {
            attempts += 1;
            body(transaction)
        };
        self.db.transact_with(&write.into(), counted).unwrap();
        attempts - 1
    }
}

impl Transactional for Firn {
    fn increment(&self, keys: &[&[u8]], sync: bool) -> u64 {
        self.transact(sync, |transaction| {
            for key in keys {
                let value = transaction.get(&self.ns, key)?.unwrap();
                transaction.put(&self.ns, key, &incremented(&value))?;
            }
            Ok(())
        })
    }
    fn increment_last(&self, start: &[u8], end: &[u8], sync: bool) -> u64 {
        self.transact(sync, |transaction| {
            let mut scan = transaction.scan(&self.ns, ScanOptions::range(start, end))?;
            let mut key = Vec::new();
            let mut value = Vec::new();
            while scan.next()? {
                scan.key().clone_into(&mut key);
                scan.value().clone_into(&mut value);
            }
            transaction.put(&self.ns, &key, &incremented(&value))
        })
    }
}

impl Engine for Firn {
    fn put(&self, k: &[u8], v: &[u8], sync: bool) {
        self.write(sync, |b| {
            b.put(&self.ns, k, v).unwrap();
        });
    }
    fn delete(&self, k: &[u8]) {
        self.write(false, |b| {
            b.delete(&self.ns, k).unwrap();
        });
    }
    fn batch(&self, kvs: &[(Vec<u8>, &[u8])], sync: bool) {
        self.write(sync, |b| {
            for (k, v) in kvs {
                b.put(&self.ns, k, v).unwrap();
            }
        });
    }
    fn get(&self, k: &[u8], f: &mut dyn FnMut(&[u8])) -> bool {
        match self.db.get(k).unwrap() {
            Some(v) => {
                f(&v);
                true
            }
            None => false,
        }
    }
    fn multi_get(&self, ks: &[Vec<u8>], f: &mut dyn FnMut(&[u8])) -> usize {
        let keys: Vec<&[u8]> = ks.iter().map(|k| &k[..]).collect();
        let mut n = 0;
        for entry in self
            .db
            .multi_get(&self.ns, &keys)
            .unwrap()
            .into_iter()
            .flatten()
        {
            f(&entry.value);
            n += 1;
        }
        n
    }
    fn scan(&self, start: Option<&[u8]>, reverse: bool, f: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        let bound = start.map_or(Bound::Unbounded, |s| Bound::Included(s.to_vec()));
        let mut options = ScanOptions::all();
        options.reverse = reverse;
        if reverse {
            options.end = bound;
        } else {
            options.start = bound;
        }
        let mut scan = self.db.scan(&self.ns, options).unwrap();
        while scan.next().unwrap() {
            if !f(scan.key(), scan.value()) {
                return;
            }
        }
    }
    fn sync(&self) {
        self.db.sync().unwrap();
    }
    fn settle(&self) {
        self.db.flush().unwrap();
        self.db.wait_idle().unwrap();
    }
    fn jobs(&self) -> Option<Jobs> {
        let counters = self.db.stats().counters;
        Some(Jobs {
            flushes: counters.flushes,
            compactions: counters.compactions,
        })
    }
    fn info(&self) -> String {
        let stats = self.db.stats();
        let levels: Vec<String> = stats
            .levels
            .iter()
            .filter(|l| l.files > 0)
            .map(|l| format!("L{}:{}", l.level, l.files))
            .collect();
        format!("{} {:?}", levels.join(" "), stats.counters)
    }
}
