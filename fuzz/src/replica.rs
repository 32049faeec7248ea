//! Fuzz targets for Raft entries and messages. Every accepted input must survive an encode and decode round trip.

use bytes::Bytes;
use firn_io::codec::Reader;
use firn_replica::command::{Command, Write};
use firn_replica::message::{Request, Response};
use firn_replica::types::Entry;

/// Decodes a log entry and its command.
pub fn replica_entry(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    let Ok(entry) = Entry::decode(&bytes) else {
        return;
    };
    let decoded = Entry::decode(&entry.to_bytes().into());
    assert_eq!(
        decoded.as_ref(),
        Ok(&entry),
        "an entry changed in a round trip"
    );
    if let firn_replica::types::Payload::Command(body) = &entry.payload {
        replica_command(body);
    }
}

/// Decodes a command, which holds several writes.
pub fn replica_command(data: &[u8]) {
    if let Ok(command) = Command::decode(data) {
        let count = command.len();
        if let Ok(changes) = command.with_changes(|changes| changes.len()) {
            assert_eq!(changes, count, "a write is missing");
        }
    }
    let bytes = Bytes::copy_from_slice(data);
    if let Ok(write) = Write::from_bytes(bytes, Vec::new()) {
        let mut encoded = Vec::new();
        write.put(&mut encoded, &[]);
        assert_eq!(Reader::new(&encoded).bytes(), Some(data));
    }
}

/// Decodes a request or a response.
pub fn replica_message(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    if let Ok(request) = Request::decode(&bytes) {
        let decoded = Request::decode(&request.encode().into());
        assert_eq!(decoded, Ok(request), "a request changed in a round trip");
    }
    if let Ok(response) = Response::decode(data) {
        let decoded = Response::decode(&response.encode());
        assert_eq!(decoded, Ok(response), "a response changed in a round trip");
    }
}
