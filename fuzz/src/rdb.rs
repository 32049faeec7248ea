//! RDB files and `DUMP` payloads.

use firn_rdb::decode::Sink;
use firn_rdb::file::{Reader, Record};
use firn_rdb::payload::Payload;
use firn_rdb::{Object, Version};

const MAX_STRING_BYTES: usize = 1 << 20;

/// Takes a part after every few elements, and stops an input that expands too far.
#[derive(Default)]
struct Parts {
    elements: usize,
    bytes: usize,
}

impl Sink for Parts {
    fn max_string_bytes(&self) -> usize {
        MAX_STRING_BYTES
    }

    fn add_element(&mut self, bytes: usize) -> bool {
        self.elements += 1;
        self.bytes += bytes + 16;
        self.bytes < MAX_STRING_BYTES
    }

    fn wants_part(&self) -> bool {
        self.elements > 4
    }

    fn part(&mut self, part: Object) -> bool {
        self.elements = 0;
        check(&part);
        true
    }
}

/// Whatever was decoded, even as a part, can be encoded in every version and decoded again.
fn check(object: &Object) {
    for version in [9, 10, 11, 12, 80].map(Version) {
        let mut body = Vec::new();
        object.encode(version, &mut body);
        let payload = Payload {
            body: &body,
            version,
        };
        let decoded = payload.value(&mut firn_rdb::decode::Whole(usize::MAX));
        let decoded = decoded
            .expect("a whole value")
            .object
            .expect("a valid value");
        let mut again = Vec::new();
        decoded.encode(version, &mut again);
        assert_eq!(again, body);
    }
}

/// Reads the input as a file, ignoring its checksum, and as the body of a payload.
pub fn rdb(mut data: &[u8]) {
    for version in [Version(14), Version::VALKEY_9] {
        let payload = Payload {
            body: data,
            version,
        };
        payload.functions(MAX_STRING_BYTES);
        if let Ok(decoded) = payload.value(&mut Parts::default()) {
            decoded.object.iter().for_each(check);
        }
    }
    let Ok(mut reader) = Reader::new(&mut data, false) else {
        return;
    };
    while let Ok(Some(record)) = reader.record() {
        if let Record::Key(key) = record {
            match reader.value(&key, &mut Parts::default()) {
                Ok(decoded) => decoded.object.iter().for_each(check),
                Err(_) => return,
            }
        }
    }
}

/// Files that real servers have saved.
pub(crate) fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    macro_rules! fixtures {
        ($($name:literal),*) => {
            vec![$(($name, include_bytes!(concat!("../../tests/it/migration/fixtures/", $name, ".rdb")).to_vec())),*]
        };
    }
    fixtures!("redis-7.0", "redis-8.8", "redis-8.8-only", "valkey-9.1")
}
