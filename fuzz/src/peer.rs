//! Fuzz target for peer frames and the handshake. Every accepted frame or handshake message must re-encode to the bytes
//! that it was decoded from.

use bytes::BytesMut;
use firn_io::checksum::{crc32c, crc32c_append};
use firn_peer::frame::{Decoded, Frame, HEADER_BYTES, decode};
use firn_peer::handshake::{Hello, Refusal, Welcome};

/// Maximum body size. It is small so that inputs reach the limit.
const MAX_BODY_BYTES: usize = 4096;

/// Decodes a connection's bytes, both unchanged and with corrected frame checksums.
pub fn peer(data: &[u8]) {
    frames(data);
    frames(&with_checksums(data));
    handshake_messages(data);
}

fn frames(data: &[u8]) {
    // Decoding all at once and a few bytes at a time must give the same frames.
    let (mut input, mut found) = (BytesMut::from(data), Vec::new());
    let end = loop {
        match decode(&mut input, MAX_BODY_BYTES) {
            Ok(Decoded::Frame(frame)) => found.push(frame),
            Ok(Decoded::More(more)) => {
                assert!(more > 0, "the decoder asks for zero more bytes");
                break Ok(());
            }
            Err(error) => break Err(error),
        }
    };
    let encoded: Vec<u8> = found.iter().flat_map(Frame::encode).collect();
    assert!(
        data.starts_with(&encoded),
        "a frame changed in a round trip"
    );
    for frame in &found {
        handshake_messages(&frame.body);
    }
    let mut incremental = BytesMut::new();
    let mut frames = found.iter();
    for chunk in data.chunks(7) {
        incremental.extend_from_slice(chunk);
        loop {
            match decode(&mut incremental, MAX_BODY_BYTES) {
                Ok(Decoded::Frame(frame)) => assert_eq!(Some(&frame), frames.next()),
                Ok(Decoded::More(_)) => break,
                Err(error) => {
                    assert_eq!((frames.next(), Err(error)), (None, end));
                    return;
                }
            }
        }
    }
    assert_eq!((frames.next(), end), (None, Ok(())));
}

/// Patches the frame headers in `data` to have valid lengths, kinds and checksums.
fn with_checksums(data: &[u8]) -> Vec<u8> {
    let (mut bytes, mut at) = (data.to_vec(), 0);
    while let Some(frame) = bytes
        .get_mut(at..)
        .filter(|rest| rest.len() >= HEADER_BYTES)
    {
        let len = usize::from(frame[0]) + 256 * usize::from(frame[1] % 16);
        let len = len.clamp(HEADER_BYTES - 8, frame.len() - 8);
        frame[0..4].copy_from_slice(&(len as u32).to_le_bytes());
        frame[8] = 1 + frame[8] % 8;
        frame[9..14].fill(0);
        let crc = crc32c_append(crc32c(&frame[0..4]), &frame[8..8 + len]);
        frame[4..8].copy_from_slice(&crc.to_le_bytes());
        at += 8 + len;
    }
    bytes
}

fn handshake_messages(data: &[u8]) {
    if let Some(hello) = Hello::decode(data) {
        assert_eq!(hello.encode(), data);
        let _ = hello.negotiate_version(0);
    }
    if let Some(welcome) = Welcome::decode(data) {
        assert_eq!(welcome.encode(), data);
    }
    if let Some(refusal) = Refusal::decode(data) {
        assert_eq!(refusal.encode(), data);
        let _ = refusal.to_string();
    }
}
