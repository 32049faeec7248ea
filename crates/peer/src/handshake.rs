//! Handshake messages, which identify both nodes and negotiate the protocol version.
//!
//! ```text
//! hello     "FIRNPEER" | min u16 | max u16 | class u8 | cluster 16 bytes
//!           | from u64 | from's incarnation u64 | to u64
//! welcome   version u16 | cluster 16 bytes | node u64 | its incarnation u64
//!           | window u64 | requests u32
//! refusal   code u8 | text (UTF-8, at most 1024 bytes)
//! ```
//!
//! Each message is the body of a frame of the same kind (see [`crate::frame`]). The layouts are identical in all
//! protocol versions. The caller offers a range of versions and the receiver picks the newest common one. `window` and
//! `requests` limit the bytes and the number of unanswered requests; the `incoming` module describes flow control.

use std::fmt;
use std::str::FromStr;

use firn_io::codec::{Reader, put_u8, put_u16, put_u32, put_u64};
use firn_replica::transport::Class;
use firn_replica::{NodeId, formats};

const MAGIC: &[u8; 8] = b"FIRNPEER";
/// The oldest protocol version that this build accepts. A hello may offer older ones, so that an older node answers
/// with its own version, and can be refused by its release.
pub const MIN_VERSION: u16 = formats::RECEIPTS;
/// The newest protocol version that this build supports, which equals its newest format version.
pub const MAX_VERSION: u16 = formats::NEWEST;
/// Maximum body length of a handshake frame.
pub const MAX_HANDSHAKE_BYTES: usize = 2048;
const MAX_TEXT_BYTES: usize = 1024;
/// Wire code of the class `shard`, which carries calls between the shards of a store.
pub(crate) const SHARD_CLASS_CODE: u8 = 5;
/// The first protocol version that has the class `shard`.
pub(crate) const MIN_SHARD_VERSION: u16 = formats::SHARDED;

/// The text that refuses `node` because it runs `release`, which is older than 0.1.5.
pub fn outdated_text(node: &str, release: &str) -> String {
    format!(
        "{node} runs release {release}, but the new release works only beside 0.1.5 or later: upgrade every node to \
         0.1.5 first, or stop the whole cluster and start all nodes with the new release"
    )
}

/// Checks the newest protocol version that `node` supports against [`MIN_VERSION`].
///
/// # Errors
/// The version is older. The text names the node's release and the step to take.
pub fn check_release(node: &str, version: u16) -> Result<(), String> {
    let release = match version {
        MIN_VERSION.. => return Ok(()),
        formats::DOCUMENTS => "0.1.2",
        formats::INCREMENTAL => "0.1.1",
        _ => "0.1.0",
    };
    Err(outdated_text(node, release))
}

/// Identifies a cluster. Chosen at bootstrap and shared by all its nodes. Nodes with different cluster IDs refuse each
/// other's connections.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug)]
#[debug("ClusterId({})", self)]
pub struct ClusterId(pub [u8; 16]);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Most IDs are 64-bit numbers. Print those with 16 digits, as the rest of the system does.
        let short = self.0.strip_prefix(&[0; 8]);
        let mut bytes = short.unwrap_or(&self.0).iter();
        bytes.try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for ClusterId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("{text:?} is not a cluster ID: expected 32 hexadecimal digits");
        let is_hex = text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit());
        if !is_hex {
            return Err(wrong());
        }
        let number = u128::from_str_radix(text, 16).map_err(|_| wrong())?;
        let mut bytes = [0; 16];
        for (i, byte) in bytes.iter_mut().enumerate() {
            *byte = (number >> (120 - 8 * i)) as u8;
        }
        Ok(Self(bytes))
    }
}

/// Wire code of a request class, used in the hello and as the `stream` field of frames.
pub(crate) fn class_code(class: Class) -> u8 {
    match class {
        Class::Urgent => 1,
        Class::Log => 2,
        Class::Bulk => 3,
        Class::Call => 4,
    }
}

fn class_from_code(code: u8) -> Option<Class> {
    Some(match code {
        1 => Class::Urgent,
        2 => Class::Log,
        3 => Class::Bulk,
        4 => Class::Call,
        _ => return None,
    })
}

/// The caller's handshake message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The oldest protocol version that the caller supports.
    pub min: u16,
    /// The newest protocol version that the caller supports.
    pub max: u16,
    /// The request class of the connection.
    pub class: Class,
    /// The caller's cluster ID.
    pub cluster: ClusterId,
    /// The caller's node ID.
    pub from: NodeId,
    /// The caller's incarnation.
    pub incarnation: u64,
    /// The node ID that the caller expects the receiver to have.
    pub to: NodeId,
}

/// The receiver's reply to an accepted [`Hello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// The negotiated protocol version.
    pub version: u16,
    /// The receiver's cluster ID.
    pub cluster: ClusterId,
    /// The receiver's node ID.
    pub node: NodeId,
    /// The receiver's incarnation.
    pub incarnation: u64,
    /// Maximum bytes of unanswered requests.
    pub window: u64,
    /// Maximum number of unanswered requests.
    pub requests: u32,
}

/// Rejects a handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The reason code.
    pub reason: Reason,
    /// Explanation for the operator of the other node.
    pub text: String,
}

/// Reason code of a [`Refusal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The nodes have no protocol version in common.
    Version,
    /// The nodes belong to different clusters.
    Cluster,
    /// The caller expected another node ID.
    Node,
    /// The caller's node ID is known with another incarnation, or its incarnation cannot be recorded.
    Incarnation,
    /// The receiver has reached its connection limit.
    Busy,
    /// The first frame is not a valid hello.
    Malformed,
    /// Sent by the caller: the welcome is malformed or does not match the expected node.
    BadWelcome,
    /// The receiver's cluster was recovered or restored from the caller's, which must stop.
    Replaced,
    /// A reason that this build does not know.
    Other(u8),
}

impl Reason {
    fn code(self) -> u8 {
        match self {
            Self::Version => 1,
            Self::Cluster => 2,
            Self::Node => 3,
            Self::Incarnation => 4,
            Self::Busy => 5,
            Self::Malformed => 6,
            Self::BadWelcome => 7,
            Self::Replaced => 8,
            Self::Other(code) => code,
        }
    }

    fn from_code(code: u8) -> Self {
        match code {
            1 => Self::Version,
            2 => Self::Cluster,
            3 => Self::Node,
            4 => Self::Incarnation,
            5 => Self::Busy,
            6 => Self::Malformed,
            7 => Self::BadWelcome,
            8 => Self::Replaced,
            code => Self::Other(code),
        }
    }
}

impl Refusal {
    pub(crate) fn new(reason: Reason, text: impl Into<String>) -> Self {
        Self {
            reason,
            text: text.into(),
        }
    }

    /// Encodes the frame body. Truncates the text to 1024 bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(64);
        put_u8(&mut out, self.reason.code());
        let mut end = self.text.len().min(MAX_TEXT_BYTES);
        while !self.text.is_char_boundary(end) {
            end -= 1;
        }
        out.extend_from_slice(&self.text.as_bytes()[..end]);
        out
    }

    /// Decodes a frame body. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (&code, text) = bytes.split_first()?;
        let text = Some(text).filter(|text| text.len() <= MAX_TEXT_BYTES)?;
        Some(Self {
            reason: Reason::from_code(code),
            text: str::from_utf8(text).ok()?.to_owned(),
        })
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The text is logged. Strip control characters so that a peer cannot forge log lines.
        let printable = self.text.chars().filter(|c| !c.is_control());
        f.write_str(&printable.collect::<String>())
    }
}

impl Hello {
    /// Encodes the frame body.
    pub fn encode(&self) -> Vec<u8> {
        self.encode_as(class_code(self.class))
    }

    /// Encodes the frame body for a connection between shards.
    pub fn encode_for_shard(&self) -> Vec<u8> {
        self.encode_as(SHARD_CLASS_CODE)
    }

    fn encode_as(&self, class_code: u8) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        put_u16(&mut out, self.min);
        put_u16(&mut out, self.max);
        put_u8(&mut out, class_code);
        out.extend_from_slice(&self.cluster.0);
        put_u64(&mut out, self.from);
        put_u64(&mut out, self.incarnation);
        put_u64(&mut out, self.to);
        out
    }

    /// Decodes a frame body. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        Self::decode_with(bytes, class_from_code)
    }

    /// Decodes the frame body of a connection between shards, whose `class` is [`Class::Call`]. Returns `None` if it is
    /// malformed or belongs to a connection within a cluster.
    pub fn decode_for_shard(bytes: &[u8]) -> Option<Self> {
        Self::decode_with(bytes, |code| {
            (code == SHARD_CLASS_CODE).then_some(Class::Call)
        })
    }

    fn decode_with(bytes: &[u8], class_from_code: fn(u8) -> Option<Class>) -> Option<Self> {
        let mut r = Reader::new(bytes);
        if r.array::<8>()? != *MAGIC {
            return None;
        }
        let hello = Self {
            min: r.u16()?,
            max: r.u16()?,
            class: class_from_code(r.u8()?)?,
            cluster: ClusterId(r.array()?),
            from: r.u64()?,
            incarnation: r.u64()?,
            to: r.u64()?,
        };
        (r.is_empty() && hello.min <= hello.max).then_some(hello)
    }

    /// Picks the newest version that both this build and the caller support. `min_version` is the cluster's minimum
    /// version.
    ///
    /// # Errors
    /// There is no common version.
    pub fn negotiate_version(&self, min_version: u16) -> Result<u16, Refusal> {
        check_release(&format!("node {}", self.from), self.max)
            .map_err(|text| Refusal::new(Reason::Version, text))?;
        let version = self.max.min(MAX_VERSION);
        if version >= self.min.max(min_version) {
            return Ok(version);
        }
        let mut text = format!(
            "no common version: node {} supports protocol versions {} to {}, this node {min_version} to \
             {MAX_VERSION}",
            self.from, self.min, self.max
        );
        if self.max < min_version {
            text += &format!(
                "; the cluster was upgraded to format version {min_version}: start node {} with a build \
                 that supports it",
                self.from
            );
        }
        Err(Refusal::new(Reason::Version, text))
    }
}

impl Welcome {
    /// Encodes the frame body.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(64);
        put_u16(&mut out, self.version);
        out.extend_from_slice(&self.cluster.0);
        put_u64(&mut out, self.node);
        put_u64(&mut out, self.incarnation);
        put_u64(&mut out, self.window);
        put_u32(&mut out, self.requests);
        out
    }

    /// Decodes a frame body. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut r = Reader::new(bytes);
        let welcome = Self {
            version: r.u16()?,
            cluster: ClusterId(r.array()?),
            node: r.u64()?,
            incarnation: r.u64()?,
            window: r.u64()?,
            requests: r.u32()?,
        };
        r.is_empty().then_some(welcome)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn hello() -> Hello {
        Hello {
            min: 1,
            max: 2,
            class: Class::Log,
            cluster: ClusterId([7; 16]),
            from: 1,
            incarnation: 0x0102_0304,
            to: 2,
        }
    }

    #[test]
    fn golden_bytes() {
        let want = [
            b"FIRNPEER\x01\0\x02\0\x02".as_slice(),
            &[7; 16],
            &[1, 0, 0, 0, 0, 0, 0, 0],
            &[4, 3, 2, 1, 0, 0, 0, 0],
            &[2, 0, 0, 0, 0, 0, 0, 0],
        ]
        .concat();
        assert_eq!(hello().encode(), want);
        assert_eq!(Hello::decode(&want), Some(hello()));
        let welcome = Welcome {
            version: 1,
            cluster: ClusterId([7; 16]),
            node: 2,
            incarnation: 9,
            window: 1 << 20,
            requests: 256,
        };
        let want = [
            [1, 0].as_slice(),
            &[7; 16],
            &[2, 0, 0, 0, 0, 0, 0, 0],
            &[9, 0, 0, 0, 0, 0, 0, 0],
            &[0, 0, 16, 0, 0, 0, 0, 0],
            &[0, 1, 0, 0],
        ]
        .concat();
        assert_eq!(welcome.encode(), want);
        assert_eq!(Welcome::decode(&want), Some(welcome));
        let refusal = Refusal::new(Reason::Cluster, "no");
        assert_eq!(refusal.encode(), b"\x02no");
        assert_eq!(Refusal::decode(b"\x02no"), Some(refusal));
        assert_eq!(
            Refusal::decode(b"\x63no").map(|r| r.reason),
            Some(Reason::Other(99))
        );
    }

    #[test]
    fn versions_are_negotiated_or_refused_with_a_reason() {
        let negotiate = |min_version, min, max| {
            Hello {
                min,
                max,
                ..hello()
            }
            .negotiate_version(min_version)
        };
        assert_eq!(negotiate(1, 1, 9), Ok(9));
        assert_eq!(negotiate(1, 0, 99), Ok(10));
        assert_eq!(negotiate(9, 1, 9), Ok(9));
        let error = negotiate(1, 98, 99).unwrap_err();
        assert_eq!(error.reason, Reason::Version);
        assert!(error.text.contains("98 to 99"), "{error}");
        assert!(negotiate(1, 0, 0).is_err());
        let error = negotiate(10, 1, 9).unwrap_err();
        assert!(
            error.text.contains("format version 10: start node 1"),
            "{error}"
        );
    }

    #[test]
    fn an_older_release_is_refused_by_name_with_the_step_to_take() {
        for (max, release) in [(1, "0.1.0"), (5, "0.1.0"), (7, "0.1.1"), (8, "0.1.2")] {
            let refusal = Hello { max, ..hello() }.negotiate_version(1).unwrap_err();
            assert_eq!(refusal.reason, Reason::Version);
            let text = refusal.text;
            assert!(
                text.starts_with(&format!("node 1 runs release {release},")),
                "{text}"
            );
            assert!(text.contains("upgrade every node to 0.1.5 first"), "{text}");
        }
    }

    #[test]
    fn cluster_ids_are_hexadecimal() {
        let id = ClusterId([0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 255]);
        assert_eq!(id.to_string(), "000102030405060708090a0b0c0d0eff");
        assert_eq!(id.to_string().parse(), Ok(id));
        for wrong in [
            "",
            "00",
            "+00102030405060708090a0b0c0d0eff",
            "g00102030405060708090a0b0c0d0eff",
        ] {
            assert!(wrong.parse::<ClusterId>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn texts_are_truncated_at_char_boundaries_and_have_no_newlines() {
        let long = Refusal::new(Reason::Busy, "\u{e4}".repeat(600));
        let decoded = Refusal::decode(&long.encode()).unwrap();
        assert_eq!(decoded.text.len(), 1024);
        let line = Refusal::new(Reason::Busy, "a\nb").to_string();
        assert_eq!(line, "ab");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..80)) {
            let _ = (Hello::decode(&bytes), Welcome::decode(&bytes), Refusal::decode(&bytes));
            let marked = [MAGIC.as_slice(), &bytes].concat();
            if let Some(hello) = Hello::decode(&marked) {
                prop_assert_eq!(hello.encode(), marked);
            }
        }
    }
}
