//! What one run of a transaction has read, and what it will write.

use std::collections::BTreeMap;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::Problem;

use crate::batch::Batch;
use crate::client::{Condition, Entry};
use crate::error::{Error, Result};
use crate::scan::ScanOptions;
use crate::transaction::queue::Footprint;

/// The version that a read reports for the transaction's own uncommitted writes.
const UNCOMMITTED: u64 = 0;

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) namespaces: BTreeMap<String, View>,
    /// The buffered writes of all namespaces, in order.
    pub(super) writes: Batch,
    /// The error of a failed read from this run's snapshot. It is kept here because the caller's function may swallow
    /// it.
    pub(super) snapshot_failure: Option<Error>,
}

/// A namespace as the transaction sees it.
#[derive(Debug, Default)]
pub(super) struct View {
    /// The keys that were read, with their entries. `None` for a key that did not exist.
    pub(super) reads: BTreeMap<Bytes, Option<Entry>>,
    /// Each range that was read, with its fingerprints.
    pub(super) ranges: Vec<(ScanOptions, Vec<String>)>,
    /// The locks that were checked, with the IDs of their holders.
    pub(super) locks: BTreeMap<Bytes, String>,
    /// The keys that were written after the last range delete that covers them.
    pub(super) written: BTreeMap<Bytes, OwnWrites>,
    pub(super) deleted_ranges: Vec<ScanOptions>,
}

/// The effect of the transaction's writes on one key.
#[derive(Debug, Default)]
pub(super) struct OwnWrites {
    pub(super) base: Base,
    /// The sum of the increments since `base`, if there were any.
    pub(super) added: Option<i128>,
    /// The position of the last one in [`State::writes`].
    pub(super) index: usize,
    /// Whether the last one is a put or a delete, which the next put or delete replaces.
    pub(super) is_replaceable: bool,
}

/// What a key holds, apart from increments.
#[derive(Clone, Debug, Default)]
pub(super) enum Base {
    #[default]
    Stored,
    Deleted,
    Put(Bytes),
}

impl View {
    pub(super) fn base_of(&self, key: &[u8]) -> Base {
        match self.written.get(key) {
            Some(own) if !matches!(own.base, Base::Stored) => own.base.clone(),
            _ if self.deleted_ranges.iter().any(|range| range.contains(key)) => Base::Deleted,
            _ => Base::Stored,
        }
    }

    /// Whether the transaction sees the stored entry of a key, and has not read that yet.
    pub(super) fn must_read(&self, key: &[u8]) -> bool {
        matches!(self.base_of(key), Base::Stored) && !self.reads.contains_key(key)
    }

    /// Applies the transaction's own writes to the stored entry of a key.
    pub(super) fn see(
        &self,
        key: &[u8],
        stored: Option<Entry>,
        keys_only: bool,
    ) -> Result<Option<Entry>> {
        let uncommitted = |value| Entry {
            value: if keys_only { Bytes::new() } else { value },
            version: UNCOMMITTED,
            expires_at_ms: None,
        };
        let entry = match self.base_of(key) {
            Base::Stored => stored,
            Base::Deleted => None,
            Base::Put(value) => Some(uncommitted(value)),
        };
        let Some(added) = self.written.get(key).and_then(|own| own.added) else {
            return Ok(entry);
        };
        let number = match entry {
            Some(entry) if !keys_only => entry.integer(),
            _ => Some(0),
        };
        let Some(number) = number else {
            let key = key.escape_ascii();
            let detail = format!("the key {key} is incremented, but is no decimal 64-bit integer");
            return Err(Error::api(Problem::new(Code::InvalidArgument, detail)));
        };
        let sum = i128::from(number) + added;
        Ok(Some(uncommitted(sum.to_string().into())))
    }

    fn read_count(&self) -> usize {
        self.reads.len() + self.ranges.len() + self.locks.len()
    }
}

/// A condition of the commit.
pub(super) enum Check<'a> {
    Key(&'a [u8], Condition),
    Page(&'a ScanOptions, &'a str),
    Lock(&'a [u8], &'a str),
}

impl Check<'_> {
    /// Names the key or the range, for an error message.
    pub(super) fn describe(&self) -> String {
        let range = match self {
            Self::Key(key, _) | Self::Lock(key, _) => {
                return format!("the key {}", key.escape_ascii());
            }
            Self::Page(range, _) => range,
        };
        let mut text = "a key".to_owned();
        for (words, bound) in [
            ("with the prefix", &range.prefix),
            ("from", &range.start),
            ("before", &range.end),
        ] {
            if let Some(bound) = bound {
                text += &format!(" {words} {}", bound.escape_ascii());
            }
        }
        text
    }
}

impl State {
    pub(super) fn view(&mut self, namespace: &str) -> &mut View {
        self.namespaces.entry(namespace.to_owned()).or_default()
    }

    pub(super) fn read_count(&self) -> usize {
        self.namespaces.values().map(View::read_count).sum()
    }

    pub(super) fn has_read_outside(&self, home: &str) -> bool {
        let mut others = self.namespaces.iter().filter(|(name, _)| *name != home);
        others.any(|(_, view)| view.read_count() > 0)
    }

    pub(super) fn footprint(&mut self, home: &str) -> Footprint {
        let view = self.view(home);
        Footprint {
            namespace: home.to_owned(),
            keys: view.reads.keys().cloned().collect(),
            ranges: view.ranges.iter().map(|(range, _)| range.clone()).collect(),
            writes: view.written.keys().cloned().collect(),
        }
    }

    /// The conditions of the commit in their order, each with its namespace.
    pub(super) fn checks(&self) -> Vec<(&str, Check<'_>)> {
        let mut checks = Vec::new();
        for (name, view) in &self.namespaces {
            for (key, entry) in &view.reads {
                let version = entry.as_ref().map(|entry| entry.version);
                let unchanged = version.map_or(Condition::Absent, Condition::Version);
                checks.push((name.as_str(), Check::Key(key, unchanged)));
            }
            for (range, fingerprints) in &view.ranges {
                for fingerprint in fingerprints {
                    checks.push((name, Check::Page(range, fingerprint)));
                }
            }
            for (key, holder) in &view.locks {
                checks.push((name, Check::Lock(key, holder)));
            }
        }
        checks
    }

    /// Builds the commit for a client of the namespace `home`: the checks, and then the writes, which it takes out.
    pub(super) fn take_batch(&mut self, home: &str) -> Batch {
        let mut batch = Batch::new();
        for (namespace, check) in self.checks() {
            batch = match check {
                Check::Key(key, condition) => batch.check(key, condition),
                Check::Page(_, fingerprint) => batch.check_range(fingerprint),
                Check::Lock(key, holder) => batch.check_value(key, holder),
            };
            if namespace != home {
                batch = batch.in_namespace(namespace);
            }
        }
        batch.followed_by(std::mem::take(&mut self.writes))
    }
}
