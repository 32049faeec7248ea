//! Reads independent keys behind one read barrier, as far as each of them is quick to read.
//!
//! A key that is not in memory, is locked, has moved or is due to expire is left to the caller, which can
//! [prefetch](Scanner::prefetch) it or use an ordinary get. Of a large value, only the length is read. So no key delays
//! another. A read also stops once it has found [`MAX_FOUND_BYTES`], because nothing else limits the memory of its
//! result.

use std::sync::Arc;

use bytes::Bytes;
use firn_api::code::Code;
use firn_common::wire::{Reader, Wire};
use firn_engine::{Db, Entry, Namespace, SeqNo};
use firn_io::codec::put_bytes;
use firn_kv::view::collections::require_content;
use firn_kv::view::content::Content;
use firn_replica::shard::ShardId;
use firn_store::backend::cold::prefetch;
use firn_store::backend::{Consistency, DbRef};
use firn_store::cost;
use firn_store::error::Result;
use firn_store::pool::{SMALL_WORK_NANOS, WorkKind, try_inline};

use crate::rpc::message::{Serve, call, kind};
use crate::scan::Scanner;
use crate::scan::point::Source;

/// A quick read stops after it has found this many bytes of values. The remaining keys need another call.
pub const MAX_FOUND_BYTES: usize = 64 << 10;

/// What a quick read has learned about a key.
#[derive(Clone, Debug)]
pub enum QuickRead {
    /// The key could not be read quickly, and needs an ordinary get.
    Unknown,
    /// The key does not exist.
    Missing,
    /// Its value.
    Found(Content),
    /// The value has this many bytes, which exceeds `max_value_bytes`.
    TooLarge(u64),
}

const UNKNOWN: u8 = 0;
const MISSING: u8 = 1;
const FOUND: u8 = 2;
const TOO_LARGE: u8 = 3;

impl Wire for QuickRead {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Unknown => out.push(UNKNOWN),
            Self::Missing => out.push(MISSING),
            Self::Found(Content { entry, is_document }) => {
                out.push(FOUND);
                put_bytes(out, &entry.value);
                entry.version.put(out);
                entry.expires_at_ms.put(out);
                is_document.put(out);
            }
            Self::TooLarge(bytes) => {
                out.push(TOO_LARGE);
                bytes.put(out);
            }
        }
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        Some(match r.u8()? {
            UNKNOWN => Self::Unknown,
            MISSING => Self::Missing,
            FOUND => Self::Found(Content {
                entry: Entry {
                    value: r.bytes()?.to_vec().into(),
                    version: SeqNo::get(r)?,
                    expires_at_ms: Wire::get(r)?,
                },
                is_document: Wire::get(r)?,
            }),
            TOO_LARGE => Self::TooLarge(Wire::get(r)?),
            _ => return None,
        })
    }
}

call! {
    /// Reads keys of the receiver's shard.
    pub struct QuickReadCall {
        /// Their namespace.
        pub namespace: String,
        /// The keys. The sender has checked the permissions.
        pub keys: Vec<Bytes>,
        /// How recent the values must be.
        pub consistency: Consistency,
        /// The size of the largest value that is wanted.
        pub max_value_bytes: u64,
    }
    kind: kind::QUICK_READ,
    reply: Vec<QuickRead>,
    is_repeatable: true,
}

impl QuickReadCall {
    fn all_unknown(&self) -> Vec<QuickRead> {
        vec![QuickRead::Unknown; self.keys.len()]
    }
}

impl Serve for QuickReadCall {
    type Server = Scanner;

    async fn serve(self, scanner: &Arc<Scanner>) -> Result<Self::Reply> {
        // Fail if this cluster is not a shard: it would otherwise answer for keys that it does not own.
        scanner.members.shard_state()?;
        scanner.read_quickly_here(&self).await
    }
}

call! {
    /// Brings the keys of a quick read into the receiver's memory.
    pub(crate) struct PrefetchCall {
        read: QuickReadCall,
    }
    kind: kind::PREFETCH,
    reply: (),
    is_repeatable: true,
}

impl Serve for PrefetchCall {
    type Server = Scanner;

    async fn serve(self, scanner: &Arc<Scanner>) -> Result<Self::Reply> {
        let backend = &scanner.store.backend;
        let read = self.read;
        let (db, namespace) = backend.resolve_namespace(&backend.namespace(&read.namespace)?)?;
        let db = Db::clone(&db);
        let load = move || prefetch(&db, &namespace, &read.keys, read.max_value_bytes as usize);
        scanner.store.pool().queue(WorkKind::Small, load).await
    }
}

impl Source {
    /// Reads one key if that is quick. An error yields `Unknown`, so that the ordinary get reports it.
    fn read_quickly(&self, key: &[u8], max_value_bytes: u64) -> QuickRead {
        let Self {
            snapshot,
            namespace,
            shard,
            ..
        } = self;
        if shard
            .as_ref()
            .is_some_and(|shard| shard.check_read(namespace.id(), key).is_err())
        {
            return QuickRead::Unknown;
        }
        let bytes = match try_inline(|| self.get(key)) {
            Ok(Ok(None)) => return QuickRead::Missing,
            Ok(Ok(Some(found))) if require_content(Some(&found)).is_ok() => {
                let bytes = found.entry.value.len() as u64;
                if bytes <= max_value_bytes {
                    return QuickRead::Found(found);
                }
                bytes
            }
            Ok(_) => return QuickRead::Unknown,
            Err(_) => match try_inline(|| snapshot.get_part(namespace, key, &|_| 0..0)) {
                Ok(Ok(Some(part))) if !part.entry.value.is_typed() => part.len as u64,
                _ => return QuickRead::Unknown,
            },
        };
        if bytes <= max_value_bytes {
            return QuickRead::Unknown;
        }
        QuickRead::TooLarge(bytes)
    }
}

impl Scanner {
    /// Reads keys from this store, which need not be sharded, or else from `other_shard`. Returns the results of the
    /// first keys, and at least one.
    ///
    /// # Errors
    /// One that each key would have, such as `no_leader`.
    pub async fn read_quickly(
        &self,
        other_shard: Option<ShardId>,
        call: &QuickReadCall,
    ) -> Result<Vec<QuickRead>> {
        let read = match other_shard {
            Some(shard) => self.rpc.call_shard(shard, call).await,
            None => self.read_quickly_here(call).await,
        };
        match read {
            // A shard may not know the namespace yet.
            Err(error) if matches!(error.code, Code::NamespaceNotFound | Code::WrongShard) => {
                Ok(call.all_unknown())
            }
            read => read,
        }
    }

    /// Brings keys into memory for a quick read, with all their disk reads under way at once.
    pub async fn prefetch(self: &Arc<Self>, other_shard: Option<ShardId>, read: QuickReadCall) {
        let call = PrefetchCall { read };
        // This is only advice. The read that follows reports what fails.
        let _ = match other_shard {
            Some(shard) => self.rpc.call_shard(shard, &call).await,
            None => call.serve(self).await,
        };
    }

    async fn read_quickly_here(&self, call: &QuickReadCall) -> Result<Vec<QuickRead>> {
        let backend = &self.store.backend;
        let read = |db, namespace| self.read_each(db, namespace, call);
        backend
            .read_consistently(&call.namespace, call.consistency, read)
            .await
    }

    async fn read_each(
        &self,
        db: DbRef<'_>,
        namespace: Namespace,
        call: &QuickReadCall,
    ) -> Result<Vec<QuickRead>> {
        let source = self.source(&db, &namespace, self.store.is_sharded())?;
        let mut reads = Vec::with_capacity(call.keys.len());
        let mut nanos = 0;
        let mut found_bytes = 0;
        for key in &call.keys {
            if found_bytes >= MAX_FOUND_BYTES {
                break;
            }
            let mut read = source.read_quickly(key, call.max_value_bytes);
            nanos += cost::LOOKUP;
            match &mut read {
                QuickRead::Found(Content { entry, .. }) => {
                    found_bytes += entry.value.len();
                    nanos += cost::bytes(entry.value.len());
                    let deadline_ms = entry.expires_at_ms;
                    entry.expires_at_ms = self.store.show_expiry(deadline_ms);
                    if self
                        .store
                        .overdue_at(deadline_ms, call.consistency)
                        .is_some()
                    {
                        read = QuickRead::Unknown;
                    }
                }
                // Finding that a value is too large may have used the whole time budget, so yield afterwards.
                QuickRead::TooLarge(_) => nanos += SMALL_WORK_NANOS,
                QuickRead::Unknown | QuickRead::Missing => {}
            }
            reads.push(read);
            if nanos >= SMALL_WORK_NANOS {
                nanos = 0;
                tokio::task::yield_now().await;
            }
        }
        let has_sharding_changed = source.shard.is_some() != self.store.is_sharded();
        if has_sharding_changed {
            return Ok(call.all_unknown());
        }
        Ok(reads)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let found = Content {
            entry: Entry {
                value: b"v".to_vec().into(),
                version: SeqNo(7),
                expires_at_ms: Some(9),
            },
            is_document: true,
        };
        let reads = vec![
            QuickRead::Unknown,
            QuickRead::Missing,
            QuickRead::Found(found),
            QuickRead::TooLarge(5),
        ];
        let golden = b"\x04\x00\x01\x02\x01v\x07\x01\x09\x01\x03\x05";
        assert_eq!(reads.to_bytes(), golden);
        assert_eq!(
            Vec::<QuickRead>::from_bytes(golden).unwrap().to_bytes(),
            golden
        );
    }
}
