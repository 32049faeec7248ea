//! Frame format of the peer protocol.
//!
//! ```text
//! frame   len u32 | crc u32 | kind u8 | flags u8 | group u32 | stream u32 | id u64 | body
//! ```
//!
//! Integers are little-endian. `len` counts the bytes after `crc`: 18 plus the body length. `crc` is the CRC-32C of
//! `len` and everything after `crc`. It is also used under TLS, where it catches bugs in our own code. Any flag, and
//! any kind not in [`Kind`], is an error; frames are never skipped. `group` identifies the Raft group (there is only
//! one so far) and `stream` the connection's request class. `id` matches a response to its request, or a pong to its
//! ping. **Different releases exchange these frames: never change or reuse a code.**
//!
//! [`decode`] is incremental: it returns a frame, asks for more bytes, or fails. After an error the rest of the input
//! cannot be trusted and the connection must be closed.

use bytes::{Buf, Bytes, BytesMut};
use firn_io::checksum::{crc32c, crc32c_append};
use firn_replica::command::MAX_WRITE_BYTES;
use firn_replica::types::GROUP;

/// Length of the frame header.
pub const HEADER_BYTES: usize = 26;
/// Header bytes that are included in `len`.
const LEN_HEADER_BYTES: usize = HEADER_BYTES - 8;
/// Maximum body length: the largest write plus room for its envelope.
pub const MAX_BODY_BYTES: usize = MAX_WRITE_BYTES + (64 << 20);

/// The frame type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The caller's handshake message, and the first frame of a connection.
    Hello,
    /// The receiver's reply to an accepted hello.
    Welcome,
    /// Rejects the handshake. The sender then closes the connection.
    Refusal,
    /// A request.
    Request,
    /// The response to a request.
    Response,
    /// Returns bytes to the caller's flow-control window.
    Credit,
    /// A liveness probe from the caller.
    Ping,
    /// The reply to a ping.
    Pong,
}

impl Kind {
    fn code(self) -> u8 {
        match self {
            Self::Hello => 1,
            Self::Welcome => 2,
            Self::Refusal => 3,
            Self::Request => 4,
            Self::Response => 5,
            Self::Credit => 6,
            Self::Ping => 7,
            Self::Pong => 8,
        }
    }

    fn from_code(code: u8) -> Option<Self> {
        Some(match code {
            1 => Self::Hello,
            2 => Self::Welcome,
            3 => Self::Refusal,
            4 => Self::Request,
            5 => Self::Response,
            6 => Self::Credit,
            7 => Self::Ping,
            8 => Self::Pong,
            _ => return None,
        })
    }
}

/// One frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The frame type.
    pub kind: Kind,
    /// The connection's request class, or 0 during the handshake.
    pub stream: u32,
    /// The request or ping ID.
    pub id: u64,
    /// The payload.
    pub body: Bytes,
}

/// A frame decoding error.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum FrameError {
    /// `len` exceeds the limit.
    #[display("a frame of {bytes} bytes exceeds the limit of {limit}")]
    TooLong {
        /// The value of `len`.
        bytes: u64,
        /// The limit.
        limit: u64,
    },
    /// `len` is too small to cover the header.
    #[display("a frame of {_0} bytes is too short for a header")]
    TooShort(u32),
    /// The checksum does not match.
    #[display("frame checksum mismatch")]
    Checksum,
    /// A kind that this build does not know.
    #[display("unknown frame kind {_0}")]
    Kind(u8),
    /// A flag that this build does not know.
    #[display("unknown frame flags {_0:#04x}")]
    Flags(u8),
    /// A group that this build does not know.
    #[display("frame for unknown group {_0}")]
    Group(u32),
    /// The bytes look like a TLS handshake.
    #[display("the peer uses TLS, but this node does not")]
    Tls,
}

impl std::error::Error for FrameError {}

/// Builds the header for a frame with this body.
pub fn header(kind: Kind, stream: u32, id: u64, body: &[u8]) -> [u8; HEADER_BYTES] {
    let mut out = [0; HEADER_BYTES];
    // Bodies are limited to `MAX_BODY_BYTES`, so the length fits in a `u32`.
    let len = (LEN_HEADER_BYTES + body.len()) as u32;
    out[0..4].copy_from_slice(&len.to_le_bytes());
    out[8] = kind.code();
    out[10..14].copy_from_slice(&GROUP.to_le_bytes());
    out[14..18].copy_from_slice(&stream.to_le_bytes());
    out[18..26].copy_from_slice(&id.to_le_bytes());
    let crc = crc32c_append(crc32c(&out[0..4]), &out[8..]);
    let crc = crc32c_append(crc, body);
    out[4..8].copy_from_slice(&crc.to_le_bytes());
    out
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    firn_io::codec::get_u32(bytes, at).unwrap_or_default()
}

/// The result of [`decode`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decoded {
    /// A complete frame, which was removed from the buffer.
    Frame(Frame),
    /// At least this many more bytes are needed.
    More(usize),
}

/// Removes the first frame from `buffer`. `max_bytes` is the maximum body length in bytes.
///
/// # Errors
/// The frame is invalid. The caller must discard the buffer.
pub fn decode(buffer: &mut BytesMut, max_bytes: usize) -> Result<Decoded, FrameError> {
    if buffer.len() < 4 {
        return Ok(Decoded::More(HEADER_BYTES - buffer.len()));
    }
    let len = u32_at(buffer, 0);
    let limit = LEN_HEADER_BYTES + max_bytes.min(MAX_BODY_BYTES);
    if (len as usize) < LEN_HEADER_BYTES {
        return Err(FrameError::TooShort(len));
    }
    if len as usize > limit {
        // A TLS 1.x handshake record, read as a length, far exceeds the hello size limit. Check for it only above the
        // limit: a valid frame with a `len` of 66,326 starts with the same bytes.
        if buffer[0] == 0x16 && buffer[1] == 3 && (1..=4).contains(&buffer[2]) {
            return Err(FrameError::Tls);
        }
        return Err(FrameError::TooLong {
            bytes: u64::from(len),
            limit: limit as u64,
        });
    }
    if buffer.len() < HEADER_BYTES {
        return Ok(Decoded::More(HEADER_BYTES - buffer.len()));
    }
    // Validate the header before waiting for the body.
    let kind = Kind::from_code(buffer[8]).ok_or(FrameError::Kind(buffer[8]))?;
    if buffer[9] != 0 {
        return Err(FrameError::Flags(buffer[9]));
    }
    let group = u32_at(buffer, 10);
    if group != GROUP {
        return Err(FrameError::Group(group));
    }
    let frame_len = 8 + len as usize;
    if buffer.len() < frame_len {
        return Ok(Decoded::More(frame_len - buffer.len()));
    }
    let crc = crc32c_append(crc32c(&buffer[0..4]), &buffer[8..frame_len]);
    if crc != u32_at(buffer, 4) {
        return Err(FrameError::Checksum);
    }
    let (stream, id) = (
        u32_at(buffer, 14),
        firn_io::codec::get_u64(buffer, 18).unwrap_or_default(),
    );
    let mut bytes = buffer.split_to(frame_len).freeze();
    bytes.advance(HEADER_BYTES);
    Ok(Decoded::Frame(Frame {
        kind,
        stream,
        id,
        body: bytes,
    }))
}

impl Frame {
    /// Encodes the header and the body.
    pub fn encode(&self) -> Vec<u8> {
        let header = header(self.kind, self.stream, self.id, &self.body);
        [&header[..], &self.body].concat()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn frame(body: &'static [u8]) -> Frame {
        Frame {
            kind: Kind::Request,
            stream: 2,
            id: 0x0102,
            body: Bytes::from_static(body),
        }
    }

    fn decoded(bytes: &[u8], max_bytes: usize) -> Result<Decoded, FrameError> {
        decode(&mut BytesMut::from(bytes), max_bytes)
    }

    #[test]
    fn golden_bytes() {
        let bytes = frame(b"abc").encode();
        let want = [
            21, 0, 0, 0, // len
            0xf6, 0x7d, 0x80, 0x2e, // crc
            4, 0, // kind, flags
            0, 0, 0, 0, // group
            2, 0, 0, 0, // stream
            2, 1, 0, 0, 0, 0, 0, 0, // id
            b'a', b'b', b'c',
        ];
        assert_eq!(bytes, want, "{bytes:x?}");
        assert_eq!(decoded(&want, 3), Ok(Decoded::Frame(frame(b"abc"))));
    }

    /// Decodes the fuzz seeds, which were written from `docs/peer-protocol.md` without using the encoders.
    #[test]
    fn bytes_written_from_the_specification_are_accepted() {
        macro_rules! seed {
            ($name:literal) => {
                include_bytes!(concat!("../../../fuzz/corpus/peer/", $name)).as_slice()
            };
        }
        use crate::handshake::{Hello, Refusal, Welcome};
        let frames = |bytes: &[u8]| {
            let (mut buffer, mut found) = (BytesMut::from(bytes), Vec::new());
            while let Ok(Decoded::Frame(frame)) = decode(&mut buffer, 1 << 20) {
                found.push(frame);
            }
            assert!(buffer.is_empty());
            found
        };
        let kinds = |bytes| frames(bytes).iter().map(|f| f.kind).collect::<Vec<_>>();
        assert_eq!(kinds(seed!("ask")), [Kind::Request, Kind::Ping]);
        assert_eq!(
            kinds(seed!("told")),
            [Kind::Response, Kind::Pong, Kind::Credit]
        );
        let hello = Hello::decode(seed!("hello")).unwrap();
        assert_eq!((hello.from, hello.incarnation, hello.to), (1, 77, 2));
        assert_eq!(frames(seed!("called"))[0].body, hello.encode());
        assert_eq!(Welcome::decode(seed!("welcome")).unwrap().requests, 64);
        let refusal = Refusal::decode(seed!("refusal")).unwrap();
        assert_eq!(frames(seed!("refused"))[0].body, refusal.encode());
    }

    #[test]
    fn an_unknown_frame_is_refused_before_its_body_arrives() {
        let head = |at: usize, value: u8| {
            let mut bytes = frame(b"abc").encode();
            bytes[at] = value;
            bytes.truncate(HEADER_BYTES);
            decoded(&bytes, 100)
        };
        assert_eq!(head(8, 99), Err(FrameError::Kind(99)));
        assert_eq!(head(9, 1), Err(FrameError::Flags(1)));
        assert_eq!(head(10, 7), Err(FrameError::Group(7)));
        assert_eq!(head(0, 3), Err(FrameError::TooShort(3)));
        let too_long = FrameError::TooLong {
            bytes: 200,
            limit: 118,
        };
        assert_eq!(head(0, 200), Err(too_long));
        assert_eq!(head(8, 4), Ok(Decoded::More(3)));
        // The shortest possible handshake record of each TLS version.
        for version in 1..=4 {
            let hello = [0x16, 3, version, 0, 41];
            let found = decoded(&hello, crate::handshake::MAX_HANDSHAKE_BYTES);
            assert_eq!(found, Err(FrameError::Tls));
        }
    }

    #[test]
    fn no_frame_length_is_mistaken_for_another_protocol() {
        // Lengths whose bytes look like a TLS record header, and adjacent lengths.
        for version in 0..=5_usize {
            for len in [0x0315, 0x0316, 0x0317].map(|low| version << 16 | low) {
                let frame = Frame {
                    body: vec![7; len - LEN_HEADER_BYTES].into(),
                    ..frame(b"")
                };
                let bytes = frame.encode();
                assert_eq!(bytes[..4], (len as u32).to_le_bytes());
                assert_eq!(
                    decoded(&bytes[..4], 1 << 20),
                    Ok(Decoded::More(HEADER_BYTES - 4))
                );
                assert_eq!(decoded(&bytes, 1 << 20), Ok(Decoded::Frame(frame)));
            }
        }
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let bytes = frame(b"some body").encode();
        for at in 0..bytes.len() * 8 {
            let mut bytes = bytes.clone();
            bytes[at / 8] ^= 1 << (at % 8);
            let found = decoded(&bytes, 1 << 20);
            assert!(!matches!(found, Ok(Decoded::Frame(_))), "bit {at}");
        }
    }

    proptest! {
        #[test]
        fn frames_round_trip_however_they_are_split(
            bodies in vec(vec(any::<u8>(), 0..60), 1..5),
            cuts in vec(1..40_usize, 1..20),
        ) {
            let frames: Vec<Frame> = bodies.into_iter().enumerate().map(|(id, body)| Frame {
                kind: Kind::Response,
                stream: 1,
                id: id as u64,
                body: body.into(),
            }).collect();
            let bytes: Vec<u8> = frames.iter().flat_map(Frame::encode).collect();
            let (mut buffer, mut rest, mut found) = (BytesMut::new(), &bytes[..], Vec::new());
            for cut in cuts.iter().cycle() {
                match decode(&mut buffer, 60) {
                    Ok(Decoded::Frame(frame)) => found.push(frame),
                    Ok(Decoded::More(more)) => {
                        prop_assert!(more > 0);
                        let (now, later) = rest.split_at((*cut).min(rest.len()));
                        buffer.extend_from_slice(now);
                        rest = later;
                        if now.is_empty() {
                            break;
                        }
                    }
                    Err(error) => prop_assert!(false, "{}", error),
                }
            }
            prop_assert_eq!(found, frames);
            prop_assert!(buffer.is_empty());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..80)) {
            let _ = decoded(&bytes, 1 << 20);
        }
    }
}
