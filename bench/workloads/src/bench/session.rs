//! Put, get, batch and range in each system's protocol. A value follows from its key's number, so reads are checked.

use std::time::Duration;

use super::library::Library;
use super::program::Program;
use crate::Result;
use crate::client::{Client, encode, encode_words, noise};
use crate::grpc::{Channel, field};
use crate::http::Connection;

pub(super) const VALUE_BYTES: usize = 100;
pub(super) const BATCH_KEYS: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Protocol {
    /// HTTP, as the client libraries use it.
    Library,
    /// The Rust client itself.
    Program,
    Http,
    Grpc,
    Etcd,
    Resp,
}

pub(super) enum Session {
    Library(Library),
    Program(Program),
    Http(Connection),
    Grpc(Channel),
    Etcd(Channel),
    Resp(Client),
}

/// A key of 16 bytes.
pub(super) fn key(number: u64) -> String {
    format!("k{number:015}")
}

pub(super) fn value(number: u64) -> String {
    noise(number, VALUE_BYTES)
}

/// Fails unless the reply holds these texts, in this order.
pub(super) fn check(mut reply: &[u8], texts: impl IntoIterator<Item = String>) -> Result {
    for text in texts {
        let bytes = text.as_bytes();
        let mut windows = reply.windows(bytes.len());
        let Some(at) = windows.position(|window| window[0] == bytes[0] && window == bytes) else {
            let reply = String::from_utf8_lossy(reply);
            return Err(format!("expected {text:.40} in the reply {reply:.80}").into());
        };
        reply = &reply[at + bytes.len()..];
    }
    Ok(())
}

/// Two protobuf fields with consecutive tags.
fn pair(tag: u8, first: &str, second: &str) -> Vec<u8> {
    [field(tag, first), field(tag + 1, second)].concat()
}

/// The JSON of a batch that puts these keys and values.
pub(super) fn batch_body(pairs: impl IntoIterator<Item = (String, String)>) -> String {
    let put = |(key, value)| format!(r#"{{"op":"put","key":"{key}","value":"{value}"}}"#);
    let ops = Vec::from_iter(pairs.into_iter().map(put));
    format!(r#"{{"ops":[{}]}}"#, ops.join(","))
}

impl Session {
    pub(super) fn open(protocol: Protocol, address: &str) -> Result<Self> {
        Self::open_with(protocol, address, TIMEOUT)
    }

    /// The `timeout` is that of each read, except in the Redis protocol.
    pub(super) fn open_with(protocol: Protocol, address: &str, timeout: Duration) -> Result<Self> {
        Ok(match protocol {
            Protocol::Library => {
                Self::Library(Library::new(Connection::open_with(address, timeout)?))
            }
            Protocol::Program => Self::Program(Program::connect(address)?),
            Protocol::Http => Self::Http(Connection::open_with(address, timeout)?),
            Protocol::Grpc => Self::Grpc(Channel::open(address, timeout)?),
            Protocol::Etcd => Self::Etcd(Channel::open(address, timeout)?),
            Protocol::Resp => Self::Resp(Client::connect(address)?),
        })
    }

    /// Sends Redis commands as one pipeline, and returns their replies.
    pub(super) fn commands(&mut self, commands: &[String]) -> Result<Vec<u8>> {
        let Self::Resp(client) = self else {
            return Err("commands need the Redis protocol".into());
        };
        client.exchange(&encode(commands)?, commands.len())
    }

    /// Sends one `MSET` of these keys. A program makes a call for each.
    pub(super) fn set_all(
        &mut self,
        numbers: impl IntoIterator<Item = u64>,
        value_bytes: usize,
    ) -> Result {
        let pair_of = |number| (key(number), noise(number, value_bytes));
        let pairs = numbers.into_iter().map(pair_of);
        let client = match self {
            Self::Resp(client) => client,
            Self::Program(program) => return program.put_each(pairs),
            _ => return Err("MSET needs the Redis protocol".into()),
        };
        let mut words = vec!["MSET".to_owned()];
        for (key, value) in pairs {
            words.extend([key, value]);
        }
        let mut request = Vec::new();
        encode_words(
            &mut request,
            &Vec::from_iter(words.iter().map(String::as_str)),
        )?;
        client.exchange(&request, 1).map(drop)
    }

    /// A request that needs no data.
    pub(super) fn ping(&mut self) -> Result {
        match self {
            Self::Resp(_) => self.commands(&["EXISTS none".into()]).map(drop),
            Self::Program(program) => program.get("none").map(drop),
            Self::Grpc(grpc) => grpc
                .call("/firn.v1.KV/MultiGet", &field(2, "none"))
                .map(drop),
            _ => self.read_range("a", "b").map(drop),
        }
    }

    pub(super) fn put(&mut self, number: u64) -> Result {
        self.put_sized(number, VALUE_BYTES)
    }

    pub(super) fn put_sized(&mut self, number: u64, value_bytes: usize) -> Result {
        let key = key(number);
        let value = noise(number, value_bytes);
        match self {
            Self::Program(program) => return program.put_each([(key, value)]),
            Self::Library(library) => library.batch(batch_body([(key, value)]))?,
            Self::Http(http) => http.send(&("PUT", format!("/v1/keys/{key}"), value))?,
            Self::Grpc(grpc) => grpc.call("/firn.v1.KV/Put", &pair(2, &key, &value))?,
            Self::Etcd(grpc) => grpc.call("/etcdserverpb.KV/Put", &pair(1, &key, &value))?,
            Self::Resp(_) => self.commands(&[format!("SET {key} {value}")])?,
        };
        Ok(())
    }

    pub(super) fn get(&mut self, number: u64) -> Result {
        self.get_sized(number, VALUE_BYTES)
    }

    pub(super) fn get_sized(&mut self, number: u64, value_bytes: usize) -> Result {
        let key = key(number);
        let reply = match self {
            Self::Program(program) => program.get(&key)?,
            Self::Library(library) => library.get(&key)?,
            Self::Http(http) => http.send(&("GET", format!("/v1/keys/{key}"), String::new()))?,
            Self::Grpc(grpc) => grpc.call("/firn.v1.KV/Get", &field(2, key))?,
            Self::Etcd(grpc) => grpc.call("/etcdserverpb.KV/Range", &field(1, key))?,
            Self::Resp(_) => self.commands(&[format!("GET {key}")])?,
        };
        check(&reply, [noise(number, value_bytes)])
    }

    /// Atomically puts the `nth` batch of a scattered order of all `keys`.
    pub(super) fn batch(&mut self, nth: u64, keys: u64) -> Result {
        let numbers = (0..BATCH_KEYS).map(|at| shuffled(nth * BATCH_KEYS + at, keys));
        let pairs = numbers.clone().map(|number| (key(number), value(number)));
        match self {
            Self::Library(library) => library.batch(batch_body(pairs))?,
            Self::Http(http) => http.send(&("POST", "/v1/batch".into(), batch_body(pairs)))?,
            Self::Grpc(grpc) => {
                let ops = pairs.map(|(key, value)| field(2, field(3, pair(1, &key, &value))));
                grpc.call("/firn.v1.KV/Batch", &Vec::from_iter(ops).concat())?
            }
            Self::Etcd(grpc) => {
                let ops = pairs.map(|(key, value)| field(2, field(2, pair(1, &key, &value))));
                grpc.call("/etcdserverpb.KV/Txn", &Vec::from_iter(ops).concat())?
            }
            Self::Resp(_) => return self.set_all(numbers, VALUE_BYTES),
            Self::Program(_) => return Err("a program makes only single calls".into()),
        };
        Ok(())
    }

    pub(super) fn range(&mut self, first: u64, count: u64) -> Result {
        let reply = self.read_range(&key(first), &key(first + count))?;
        check(&reply, (first..first + count).map(value))
    }

    pub(super) fn read_range(&mut self, start: &str, end: &str) -> Result<Vec<u8>> {
        match self {
            Self::Library(library) => library.range(start, end),
            Self::Http(http) => http.send(&(
                "GET",
                format!("/v1/range?start={start}&end={end}"),
                String::new(),
            )),
            Self::Grpc(grpc) => grpc.call("/firn.v1.KV/Range", &field(2, pair(1, start, end))),
            Self::Etcd(grpc) => grpc.call("/etcdserverpb.KV/Range", &pair(1, start, end)),
            Self::Resp(_) => Err("the Redis protocol has no ranges of keys".into()),
            Self::Program(_) => Err("a program has no raw replies".into()),
        }
    }
}

/// The number at this position of a scattered order of `0..count`.
pub(super) fn shuffled(position: u64, count: u64) -> u64 {
    const PRIME: u64 = 2_654_435_761;
    position % count * PRIME % count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_must_hold_all_values_in_order() {
        let reply = format!("[{},{}]", value(1), value(2)).into_bytes();
        assert!(check(&reply, [1, 2].map(value)).is_ok());
        assert!(check(&reply, [2, 1].map(value)).is_err());
        assert!(check(&reply, [1, 2, 3].map(value)).is_err());
    }
}
