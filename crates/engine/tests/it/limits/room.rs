//! A model check of the account of disk space: on any volume, a store whose live data fits keeps taking puts.
//!
//! Each seed chooses the sizes of the volume, the memory and the values, and a number of namespaces. It fills the
//! store, and then mixes overwrites with deletes, expiry, snapshots, another program and crashes. `FIRN_ROOM_SEEDS`
//! sets the number of seeds, and `FIRN_ROOM_SEED` the first.

use std::time::Duration;

use firn_engine::{Db, Error, Namespace, Options, WriteBatch, WriteOptions};
use firn_io::clock::Clock;
use firn_io::fs::mem::CrashMode;
use firn_io::fs::{Fs, OpenMode};
use firn_io::rng::{Rng, mix};

use crate::fixture::Fixture;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const BATCH_BYTES: u64 = 32 * KIB;
/// What a key takes on disk besides its value.
const KEY_BYTES: u64 = 24;
/// The sizing guide asks for this much disk for each byte of data, and so many MiB besides.
const DISK_PER_DATA: f64 = 1.4;
const FIXED_MIB: u64 = 16;
const OTHER_FILE: &str = "/other";
const TTL_SECONDS: u64 = 30;
/// After this long, a store must have given back what it can.
const SETTLE_SECONDS: u64 = 10;

#[derive(Clone, Copy, Debug)]
struct Sizes {
    volume_bytes: u64,
    memory_bytes: u64,
    value_bytes: u64,
    namespaces: u64,
    /// How much of the data that the sizing guide allows is stored.
    live_percent: u64,
}

impl Sizes {
    fn of(rng: &mut Rng) -> Self {
        let mut choose = |all: &[u64]| all[rng.index(all.len())];
        Self {
            volume_bytes: choose(&[32 * MIB, 48 * MIB, 64 * MIB]),
            memory_bytes: choose(&[8 * MIB, 64 * MIB, 512 * MIB]),
            value_bytes: choose(&[300, 3_000, 10 * KIB, 200 * KIB]),
            namespaces: choose(&[1, 1, 3, 32]),
            live_percent: choose(&[70, 100]),
        }
    }

    fn live_keys(&self) -> u64 {
        let max_bytes = (self.volume_bytes - FIXED_MIB * MIB) as f64 / DISK_PER_DATA;
        max_bytes as u64 * self.live_percent / 100 / (self.value_bytes + KEY_BYTES)
    }
}

/// A store, and what it should hold.
struct World {
    sizes: Sizes,
    rng: Rng,
    fixture: Fixture,
    db: Db,
    namespaces: Vec<Namespace>,
    /// For each key, the seed of its value, if it has one.
    values: Vec<Option<u64>>,
}

fn key_of(number: u64) -> [u8; 8] {
    mix(number).to_le_bytes()
}

impl World {
    fn new(sizes: Sizes, rng: Rng, fixture: Fixture) -> Self {
        fixture.disk.set_capacity(sizes.volume_bytes);
        let options = Options {
            memory_bytes: sizes.memory_bytes as usize,
            changefeed_bytes: 64 * MIB,
            ..Options::default()
        };
        let db = fixture.open(options).unwrap();
        let open = |number: u64| db.namespace_or_create(&number.to_string()).unwrap();
        Self {
            namespaces: (0..sizes.namespaces).map(open).collect(),
            sizes,
            rng,
            fixture,
            db,
            values: Vec::new(),
        }
    }

    fn namespace_of(&self, key: u64) -> &Namespace {
        &self.namespaces[(key % self.sizes.namespaces) as usize]
    }

    fn value_of(&self, seed: u64) -> Vec<u8> {
        let mut value = vec![0; self.sizes.value_bytes as usize];
        Rng::new(seed).fill_bytes(&mut value);
        value
    }

    fn write(&mut self, batch: WriteBatch) -> firn_engine::Result<()> {
        // Background work gets too few turns to keep up.
        self.fixture.step(self.rng.below(2));
        self.db.write(batch, &WriteOptions::buffered()).map(drop)
    }

    /// Puts new values in batches, until one is refused.
    fn put(&mut self, keys: &[u64], expires: bool) -> firn_engine::Result<()> {
        let keys_per_batch = BATCH_BYTES.div_ceil(self.sizes.value_bytes);
        for keys in keys.chunks(keys_per_batch as usize) {
            let seed = self.rng.next_u64();
            let expires_at_ms = self.fixture.clock.unix_ms() + TTL_SECONDS * 1_000;
            let mut batch = WriteBatch::new();
            for &key in keys {
                let namespace = self.namespace_of(key);
                let value = self.value_of(seed ^ key);
                if expires {
                    batch.put_expiring(namespace, &key_of(key), &value, expires_at_ms)?;
                } else {
                    batch.put(namespace, &key_of(key), &value)?;
                }
            }
            self.write(batch)?;
            for &key in keys {
                let len = self.values.len().max(key as usize + 1);
                self.values.resize(len, None);
                self.values[key as usize] = (!expires).then_some(seed ^ key);
            }
        }
        Ok(())
    }

    fn must_put(&mut self, keys: &[u64]) {
        if let Err(error) = self.put(keys, false) {
            panic!("{error}: {:?}", self.db.stats());
        }
    }

    fn delete(&mut self, keys: &[u64]) {
        for keys in keys.chunks(100) {
            let mut batch = WriteBatch::new();
            for &key in keys {
                batch.delete(self.namespace_of(key), &key_of(key)).unwrap();
                self.values[key as usize] = None;
            }
            self.write(batch).unwrap();
        }
    }

    /// A random share of the keys that have been used.
    fn some_keys(&mut self, percent: usize) -> Vec<u64> {
        let mut keys = Vec::from_iter(0..self.values.len() as u64);
        self.rng.shuffle(&mut keys);
        keys.truncate(keys.len() * percent / 100);
        keys
    }

    /// Adds keys until the disk is full, and returns them.
    fn fill(&mut self, expires: bool) -> Vec<u64> {
        let first = self.values.len() as u64;
        let too_many = self.sizes.volume_bytes / self.sizes.value_bytes;
        let refusal = self.put(&Vec::from_iter(first..first + too_many), expires);
        // A slowed writer may take so long that its first keys expire.
        let is_refused = matches!(refusal, Err(Error::DiskFull(_)));
        assert!(is_refused || expires && refusal.is_ok(), "{refusal:?}");
        Vec::from_iter(first..self.values.len() as u64)
    }

    fn pass_time(&self, seconds: u64) {
        for _ in 0..seconds {
            self.fixture.step(u64::MAX);
            self.fixture.clock.advance(Duration::from_secs(1));
        }
        self.fixture.step(u64::MAX);
    }

    fn overwrite(&mut self) {
        let keys = self.some_keys(100);
        self.must_put(&keys);
    }

    fn failures(&self) -> u64 {
        self.db.stats().counters.background_failures
    }

    fn written_bytes(&self) -> u64 {
        let counters = self.db.stats().counters;
        counters.flush_bytes + counters.compaction_write_bytes
    }

    /// Fills the disk, deletes a quarter of all keys, and then the rest of the new ones.
    fn fill_and_delete(&mut self) {
        let added = self.fill(false);
        self.pass_time(SETTLE_SECONDS);
        let written_bytes = self.written_bytes();
        self.pass_time(SETTLE_SECONDS);
        assert_eq!(self.written_bytes(), written_bytes, "an idle store writes");
        let quarter = self.some_keys(25);
        self.delete(&quarter);
        self.pass_time(SETTLE_SECONDS);
        self.must_put(&quarter[..quarter.len() / 4]);
        self.delete(&added);
        self.values.truncate(self.values.len() - added.len());
        self.pass_time(SETTLE_SECONDS);
    }

    fn fill_and_expire(&mut self) {
        let added = self.fill(true);
        self.values.truncate(self.values.len() - added.len());
        self.pass_time(TTL_SECONDS + SETTLE_SECONDS);
    }

    /// The snapshot keeps every old value, so the puts may be refused until it ends.
    fn overwrite_under_a_snapshot(&mut self) {
        let snapshot = self.db.snapshot();
        let keys = self.some_keys(100);
        let outcome = self.put(&keys, false);
        assert!(matches!(outcome, Ok(()) | Err(Error::DiskFull(_))));
        drop(snapshot);
        self.pass_time(SETTLE_SECONDS);
    }

    fn share_the_disk(&mut self) {
        self.db.sync().unwrap();
        let disk = self.fixture.disk.clone();
        let free_bytes = self.sizes.volume_bytes - disk.used_bytes();
        let other = disk.open(OTHER_FILE.as_ref(), OpenMode::Create).unwrap();
        other
            .allocate(free_bytes / 4 * self.rng.between(2, 4))
            .unwrap();
        let keys = self.some_keys(50);
        let outcome = self.put(&keys, false);
        assert!(matches!(outcome, Ok(()) | Err(Error::DiskFull(_))));
        self.pass_time(SETTLE_SECONDS);
        let failures = self.failures();
        self.pass_time(SETTLE_SECONDS);
        assert_eq!(self.failures(), failures, "a job has failed again");
        drop(other);
        disk.remove_file(OTHER_FILE.as_ref()).unwrap();
        self.pass_time(SETTLE_SECONDS);
    }

    fn crash(mut self) -> Self {
        self.db.sync().unwrap();
        let seed = self.rng.next_u64();
        let fixture = Fixture::on(self.fixture.disk.crash(seed, CrashMode::DropUnsynced), seed);
        fixture.clock.set_unix_ms(self.fixture.clock.unix_ms());
        let world = Self {
            values: self.values,
            ..Self::new(self.sizes, self.rng, fixture)
        };
        world.pass_time(1);
        world
    }

    fn check_contents(&self) {
        for (key, seed) in (0..).zip(&self.values) {
            let found = self.db.get_in(self.namespace_of(key), &key_of(key));
            let expected = seed.map(|seed| self.value_of(seed));
            assert!(
                found.unwrap().as_deref() == expected.as_deref(),
                "key {key}"
            );
        }
        assert!(self.db.verify().unwrap().is_clean());
    }
}

#[allow(clippy::print_stdout, reason = "a failed run shows how far it came")]
fn run(seed: u64) {
    const ROUNDS: usize = 3;
    let mut rng = Rng::new(seed);
    let sizes = Sizes::of(&mut rng);
    println!("seed {seed}: {sizes:?}");
    let mut world = World::new(sizes, rng, Fixture::new(seed));
    let keys = Vec::from_iter(0..sizes.live_keys());
    world.must_put(&keys);
    for _ in 0..ROUNDS {
        let mut failures = world.failures();
        let event = world.rng.below(6);
        println!("event {event}");
        match event {
            0 => world.fill_and_delete(),
            1 => world.fill_and_expire(),
            2 => world.overwrite_under_a_snapshot(),
            3 => {
                world.share_the_disk();
                failures = world.failures();
            }
            4 => {
                world = world.crash();
                failures = 0;
            }
            _ => {
                let namespace = world.namespace_of(0);
                world.db.compact_range(namespace, None, None).unwrap();
            }
        }
        world.overwrite();
        assert_eq!(world.failures(), failures, "a job did not fit");
    }
    world.check_contents();
}

#[test]
fn a_large_put_waits_for_the_space_of_deleted_ones() {
    let fixture = Fixture::new(1);
    fixture.disk.set_capacity(64 * MIB);
    let db = fixture.open(Options::default()).unwrap();
    for mib in [4, 8, 12, 16] {
        let mut value = vec![0; (mib * MIB) as usize];
        Rng::new(mib).fill_bytes(&mut value);
        db.put(b"large", &value).unwrap();
        db.delete(b"large").unwrap();
    }
}

#[test]
fn a_put_that_can_never_fit_leaves_the_log_to_watches() {
    let fixture = Fixture::new(1);
    fixture.disk.set_capacity(64 * MIB);
    let options = Options {
        changefeed_bytes: 64 * MIB,
        ..Options::default()
    };
    let db = fixture.open(options).unwrap();
    let mut value = vec![0; (40 * MIB) as usize];
    Rng::new(1).fill_bytes(&mut value);
    for (key, part) in (0..50).zip(value.chunks((100 * KIB) as usize)) {
        db.put(&key_of(key), part).unwrap();
    }
    let oldest = db.oldest_watchable().unwrap();
    assert!(matches!(db.put(b"large", &value), Err(Error::DiskFull(_))));
    assert_eq!(db.oldest_watchable().unwrap(), oldest);
}

/// Fills half of a disk, makes a checkpoint, and may delete a tenth of the keys. Returns how many new keys fit then,
/// and how many more once the checkpoint is gone.
fn keys_that_fit_beside_a_checkpoint(value_bytes: u64, deletes: bool) -> (usize, usize) {
    let fixture = Fixture::new(1);
    fixture.disk.set_capacity(64 * MIB);
    let db = fixture.open(Options::default()).unwrap();
    let put = |key: &u64| {
        let mut value = vec![0; value_bytes as usize];
        Rng::new(*key).fill_bytes(&mut value);
        fixture.step(1);
        db.put(format!("{key:08}").as_bytes(), &value).is_ok()
    };
    let old_keys = 32 * MIB / value_bytes;
    assert!((0..old_keys).all(|key| put(&key)));
    db.flush().unwrap();
    db.checkpoint_to("/checkpoint").unwrap();
    for key in (0..old_keys).step_by(10).filter(|_| deletes) {
        db.delete(format!("{key:08}").as_bytes()).unwrap();
    }
    let mut new_keys = old_keys..;
    let beside = new_keys.by_ref().take_while(put).count();

    fixture.disk.remove_dir_all("/checkpoint".as_ref()).unwrap();
    for _ in 0..SETTLE_SECONDS {
        fixture.clock.advance(Duration::from_secs(1));
        fixture.step(u64::MAX);
    }
    (beside, new_keys.take_while(put).count())
}

#[test]
fn garbage_that_a_checkpoint_has_too_is_collected_only_after_it() {
    for value_bytes in [3_000, 20 * KIB] {
        let (without_garbage, _) = keys_that_fit_beside_a_checkpoint(value_bytes, false);
        let (beside, later) = keys_that_fit_beside_a_checkpoint(value_bytes, true);
        let counts = format!("{value_bytes}: {without_garbage}, {beside} and {later}");
        // The compactions of L0 still rewrite a few files that the deletes overlap.
        assert!(beside * 4 > without_garbage * 3, "{counts}");
        assert!(beside + later > without_garbage, "{counts}");
    }
}

/// A store with scattered keys on two fifths of a small disk, and the number of its keys. Its L0 is empty.
fn scattered_store() -> (World, u64) {
    let sizes = Sizes {
        volume_bytes: 64 * MIB,
        memory_bytes: 512 * MIB,
        value_bytes: 3_000,
        namespaces: 1,
        live_percent: 70,
    };
    let mut world = World::new(sizes, Rng::new(1), Fixture::new(1));
    let keys = sizes.live_keys();
    world.must_put(&Vec::from_iter(0..keys));
    world
        .db
        .compact_range(&world.namespaces[0], None, None)
        .unwrap();
    (world, keys)
}

#[test]
fn a_checkpoint_takes_no_space_from_new_keys_on_a_small_disk() {
    let keys_that_fit = |has_checkpoint: bool| {
        let (mut world, old_keys) = scattered_store();
        if has_checkpoint {
            world.db.checkpoint_to("/checkpoint").unwrap();
        }
        let fits = |key: &u64| world.put(&[*key], false).is_ok();
        (old_keys..).take_while(fits).count()
    };
    let alone = keys_that_fit(false);
    let beside = keys_that_fit(true);
    assert!(beside * 10 > alone * 9, "{beside} of {alone}");
}

#[test]
fn overwrites_go_on_beside_a_checkpoint_on_a_small_disk() {
    let (mut world, keys) = scattered_store();
    world.db.checkpoint_to("/checkpoint").unwrap();
    let half = Vec::from_iter(0..keys / 2);
    for pass in 0..6 {
        assert!(world.put(&half, false).is_ok(), "pass {pass}");
    }
}

#[test]
fn the_sizing_guide_has_the_formula_that_is_checked() {
    let guide = include_str!("../../../../../docs/guides/size.md");
    let formula = format!("disk = {DISK_PER_DATA} \u{d7} data + {FIXED_MIB} MiB");
    assert!(guide.contains(&formula));
}

#[test]
fn a_store_whose_live_data_fits_keeps_taking_puts() {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
    let first = number("FIRN_ROOM_SEED").unwrap_or(0);
    for seed in first..first + number("FIRN_ROOM_SEEDS").unwrap_or(6) {
        run(seed);
    }
}
