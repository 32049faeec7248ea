//! Object names.
//!
//! Numbers are zero-padded, so names sort in numeric order. The parsers accept exactly the names that this module
//! generates, so that other objects in a destination are not mistaken for backups.

use std::fmt;

use firn_engine::SeqNo;
use firn_replica::shard::ShardId;

/// The folder of chains.
pub const CHAINS: &str = "chains";
/// The folder of chunks.
pub const DATA: &str = "data";
/// The folder of the leases of running prunes.
pub const LEASES: &str = "prune";

/// Identifies a chunk: the SHA-256 of its content, or an HMAC if backups are encrypted.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, derive_more::Debug)]
#[debug("ChunkId({})", self)]
pub struct ChunkId(pub [u8; 32]);

impl fmt::Display for ChunkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// The object name of a chunk.
pub fn chunk(id: ChunkId) -> String {
    let id = id.to_string();
    format!("{DATA}/{}/{id}", &id[..2])
}

/// Parses the object name of a chunk.
pub fn parse_chunk(name: &str) -> Option<ChunkId> {
    let digits = name.rsplit('/').next()?;
    if digits.len() != 64 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    let mut id = [0; 32];
    for (at, byte) in id.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&digits[2 * at..2 * at + 2], 16).ok()?;
    }
    Some(ChunkId(id)).filter(|&id| chunk(id) == name)
}

/// The object name of a further copy of a chunk. Copies count from 1, and sort by number right after their chunk.
pub(crate) fn chunk_copy(id: ChunkId, number: u32) -> String {
    format!("{}-{number:010}", chunk(id))
}

/// Parses the object name of a copy of a chunk.
pub(crate) fn parse_chunk_copy(name: &str) -> Option<(ChunkId, u32)> {
    let (original, digits) = name.rsplit_once('-')?;
    let id = parse_chunk(original)?;
    let number = digits.parse().ok()?;
    (chunk_copy(id, number) == name).then_some((id, number))
}

/// The chunk that an object holds, be it the original or a copy.
pub(crate) fn chunk_in(name: &str) -> Option<ChunkId> {
    parse_chunk(name).or_else(|| Some(parse_chunk_copy(name)?.0))
}

/// The folder name of a chain that starts at `start_ms`.
pub fn chain(start_ms: u64, random: u64) -> String {
    format!("{CHAINS}/{start_ms:013}-{:08x}", random as u32)
}

/// Whether `name` is the folder of a chain.
pub fn is_chain(name: &str) -> bool {
    let random = name
        .rsplit('-')
        .next()
        .and_then(|digits| u64::from_str_radix(digits, 16).ok());
    let parts = started_ms(name).zip(random);
    parts.is_some_and(|(start_ms, random)| chain(start_ms, random) == name)
}

/// The start time of a chain, in Unix milliseconds.
pub fn started_ms(chain: &str) -> Option<u64> {
    let name = chain.rsplit('/').next()?;
    name.split('-').next()?.parse().ok()
}

/// The folder of a chain's log.
pub fn logs(chain: &str) -> String {
    format!("{chain}/log")
}

/// The name of the log segment that starts at version `first`.
pub fn log(chain: &str, first: SeqNo) -> String {
    format!("{chain}/log/{:016x}", first.0)
}

/// Parses the name of a log segment and returns its first version.
pub fn parse_log(name: &str) -> Option<SeqNo> {
    let (chain, digits) = name.rsplit_once("/log/")?;
    let first = SeqNo(u64::from_str_radix(digits, 16).ok()?);
    (is_chain(chain) && log(chain, first) == name).then_some(first)
}

/// The folder of a chain's bases.
pub fn bases(chain: &str) -> String {
    format!("{chain}/base")
}

/// The name of the partial file list of an upload in progress.
pub fn part(chain: &str) -> String {
    format!("{chain}/part")
}

/// The name of a chain's first description.
pub fn info(chain: &str) -> String {
    format!("{chain}/info")
}

/// The name of a chain's newest description.
pub fn head(chain: &str) -> String {
    format!("{chain}/head")
}

/// The name of the object that says which shard a chain belongs to.
pub fn shard(chain: &str) -> String {
    format!("{chain}/shard")
}

/// The folder of a chain's records of removed shards.
pub fn removed_shards(chain: &str) -> String {
    format!("{chain}/removed")
}

/// The name of the record that `shard` has left its store.
pub fn removed_shard(chain: &str, shard: ShardId) -> String {
    format!("{chain}/removed/{shard:05}")
}

/// Parses the name of the record of a removed shard.
pub fn parse_removed_shard(name: &str) -> Option<ShardId> {
    let (chain, digits) = name.rsplit_once("/removed/")?;
    let shard = digits.parse().ok()?;
    (is_chain(chain) && removed_shard(chain, shard) == name).then_some(shard)
}

/// The folder of a chain's records of shards that have joined its store.
pub(crate) fn joined_shards(chain: &str) -> String {
    format!("{chain}/joined")
}

/// The name of the record that `shard` has joined its store.
pub(crate) fn joined_shard(chain: &str, shard: ShardId) -> String {
    format!("{chain}/joined/{shard:05}")
}

/// Parses the name of the record of a shard that has joined.
pub(crate) fn parse_joined_shard(name: &str) -> Option<ShardId> {
    let (chain, digits) = name.rsplit_once("/joined/")?;
    let shard = digits.parse().ok()?;
    (is_chain(chain) && joined_shard(chain, shard) == name).then_some(shard)
}

/// The name of a prune's lease.
pub fn lease(random: u64) -> String {
    format!("{LEASES}/{random:016x}")
}

/// Whether `name` is that of a lease.
pub fn is_lease(name: &str) -> bool {
    let random = name
        .rsplit('/')
        .next()
        .and_then(|digits| u64::from_str_radix(digits, 16).ok());
    random.is_some_and(|random| lease(random) == name)
}

/// The name of the object that ends a lease which cannot be removed.
pub fn lease_end(lease: &str) -> String {
    format!("{lease}-ended")
}

/// The folder of a chain's intervals.
pub fn intervals(chain: &str) -> String {
    format!("{chain}/time")
}

/// Why the timestamps in an [`Interval`] are missing or unreliable. The later kinds restrict a restore more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IntervalKind {
    /// No server observed the interval: it was stopped, or its clock was wrong at one of the ends.
    Stopped,
    /// Writes happened at unknown times in the interval. The log gives them the time of its end.
    Untimed,
    /// The clock of the running server was set forward over the interval.
    Step,
}

impl IntervalKind {
    /// All kinds. A kind's index is its stored number.
    pub(crate) const ALL: [Self; 3] = [Self::Stopped, Self::Untimed, Self::Step];
}

/// A time interval in which a chain's timestamps are missing or unreliable. The object's name holds all the
/// information.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Interval {
    /// The start in Unix milliseconds, exclusive.
    pub from_ms: u64,
    /// The end in Unix milliseconds, exclusive.
    pub to_ms: u64,
    /// Why the timestamps in the interval are missing or unreliable.
    pub kind: IntervalKind,
}

impl Interval {
    /// Whether `ms` is inside the interval.
    pub fn contains(&self, ms: u64) -> bool {
        self.from_ms < ms && ms < self.to_ms
    }

    /// The object name of the interval in `chain`.
    pub fn object(&self, chain: &str) -> String {
        let kind = match self.kind {
            IntervalKind::Stopped => "stopped",
            IntervalKind::Untimed => "untimed",
            IntervalKind::Step => "step",
        };
        format!(
            "{}/{:013}-{:013}-{kind}",
            intervals(chain),
            self.from_ms,
            self.to_ms
        )
    }

    /// Parses an object name.
    pub fn parse(name: &str) -> Option<Self> {
        let (chain, last) = name.rsplit_once("/time/")?;
        let mut times = last.split('-').map(|digits| digits.parse().ok());
        let (from_ms, to_ms) = (times.next()??, times.next()??);
        let mut candidates = IntervalKind::ALL.into_iter().map(|kind| Self {
            from_ms,
            to_ms,
            kind,
        });
        candidates.find(|interval| is_chain(chain) && interval.object(chain) == name)
    }
}

/// The fields in the object name of a base.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BaseName {
    /// The chain's folder.
    pub chain: String,
    /// Version of the newest write in the base.
    pub version: SeqNo,
    /// Time of that version, in Unix milliseconds.
    pub time_ms: u64,
    /// Start of the first log segment that may hold writes newer than the base.
    pub log_from: SeqNo,
}

impl BaseName {
    /// The object name of the base's file list.
    pub fn object(&self) -> String {
        let folder = bases(&self.chain);
        let (version, from) = (self.version.0, self.log_from.0);
        format!("{folder}/{version:016x}-{:013}-{from:016x}", self.time_ms)
    }

    /// Parses an object name.
    pub fn parse(name: &str) -> Option<Self> {
        let (folder, last) = name.rsplit_once('/')?;
        let (version, rest) = last.split_once('-')?;
        let (time, from) = rest.split_once('-')?;
        let number = |digits| u64::from_str_radix(digits, 16).ok().map(SeqNo);
        let base = Self {
            chain: folder.strip_suffix("/base")?.to_owned(),
            version: number(version)?,
            time_ms: time.parse().ok()?,
            log_from: number(from)?,
        };
        (is_chain(&base.chain) && base.object() == name).then_some(base)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_names() {
        let chain = chain(1_800_000_000_000, 0x1234_5678_9abc_def0);
        assert_eq!(chain, "chains/1800000000000-9abcdef0");
        assert_eq!(started_ms(&chain), Some(1_800_000_000_000));
        let base = BaseName {
            chain: chain.clone(),
            version: SeqNo(300),
            time_ms: 1_800_000_000_001,
            log_from: SeqNo(7),
        };
        let object = format!("{chain}/base/000000000000012c-1800000000001-0000000000000007");
        assert_eq!(base.object(), object);
        assert_eq!(BaseName::parse(&object), Some(base));
        assert_eq!(BaseName::parse(&object[..object.len() - 17]), None);
        let interval = Interval {
            from_ms: 5,
            to_ms: 7,
            kind: IntervalKind::Untimed,
        };
        let object = format!("{chain}/time/0000000000005-0000000000007-untimed");
        assert_eq!(interval.object(&chain), object);
        assert_eq!(Interval::parse(&object), Some(interval));
        assert_eq!(shard(&chain), format!("{chain}/shard"));
        let removed = |digits| parse_removed_shard(&format!("{chain}/removed/{digits}"));
        assert_eq!((removed("00012"), removed("12")), (Some(12), None));
        let joined = |digits| parse_joined_shard(&format!("{chain}/joined/{digits}"));
        assert_eq!((joined("00012"), joined("12")), (Some(12), None));
        assert!(is_lease("prune/00000000000000ab") && !is_lease("prune/ab"));
        let id = ChunkId([0xab; 32]);
        assert_eq!(chunk(id), format!("data/ab/{}", "ab".repeat(32)));
        assert_eq!(parse_chunk(&chunk(id)), Some(id));
    }

    #[test]
    fn similar_names_are_not_parsed() {
        let (chain, id) = (chain(5, 6), "ab".repeat(32));
        assert!(is_chain(&chain));
        for name in [
            "chains/5-6",
            "chains/data",
            "chains/x/0000000000005-00000006",
        ] {
            assert!(!is_chain(name), "{name}");
        }
        for name in [
            format!("data/data/ab/{id}"),
            format!("data/cd/{id}"),
            format!("data/AB/{}", id.to_uppercase()),
        ] {
            assert_eq!(parse_chunk(&name), None, "{name}");
        }
        assert_eq!(parse_log(&log(&chain, SeqNo(7))), Some(SeqNo(7)));
        for last in ["7", "old/0000000000000007", "0000000000000007.bak"] {
            assert_eq!(parse_log(&format!("{chain}/log/{last}")), None, "{last}");
        }
        assert_eq!(BaseName::parse(&format!("{chain}/base/2026-12-25")), None);
    }
}
