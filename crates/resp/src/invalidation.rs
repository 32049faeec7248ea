//! Invalidation messages for client-side caching.

use std::collections::HashSet;
use std::sync::Arc;

use firn_service::redis::recent_writes::RecentWrites;
use firn_service::redis::reply::{Proto, ReplyBuffer};

/// The channel on which the redirect target of a RESP2 client receives invalidations.
const CHANNEL: &[u8] = b"__redis__:invalidate";

/// The content of an invalidation.
#[derive(Debug)]
pub enum InvalidationKind {
    /// These keys have changed. Each comes with its new version.
    Keys(Vec<(Vec<u8>, u64)>),
    /// The client's whole cache may be stale.
    All,
    /// The redirect target with this client ID has disconnected.
    RedirectBroken(u64),
}

/// An invalidation that is queued for a client.
#[derive(Debug)]
pub struct Invalidation {
    /// The content of the invalidation.
    pub kind: InvalidationKind,
    /// With `NOLOOP`, the client's own writes, which are filtered out.
    pub recent_writes: Option<Arc<RecentWrites>>,
    /// Whether the invalidation was redirected from another connection.
    pub is_redirected: bool,
}

impl Invalidation {
    /// The approximate size in a mailbox, in bytes.
    pub fn size(&self) -> usize {
        let keys = match &self.kind {
            InvalidationKind::Keys(keys) => keys.iter().map(|(key, _)| key.len() + 16).sum(),
            InvalidationKind::All | InvalidationKind::RedirectBroken(_) => 0,
        };
        64 + keys
    }

    /// Encodes the message for a client. Returns `None` if there is nothing that its protocol and subscription state
    /// allow it to receive.
    pub fn message(self, proto: Proto, is_subscribed: bool) -> Option<Vec<u8>> {
        let mut out = ReplyBuffer::new();
        out.proto = proto;
        if let InvalidationKind::RedirectBroken(id) = self.kind {
            out.push(2);
            out.bulk(b"tracking-redir-broken");
            out.int(i64::try_from(id).unwrap_or(i64::MAX));
            return (proto == Proto::V3).then_some(out.bytes);
        }
        match proto {
            Proto::V3 => {
                out.push(2);
                out.bulk(b"invalidate");
            }
            Proto::V2 if self.is_redirected && is_subscribed => {
                out.push(3);
                out.bulk(b"message");
                out.bulk(CHANNEL);
            }
            Proto::V2 => return None,
        }
        let InvalidationKind::Keys(mut keys) = self.kind else {
            out.null();
            return Some(out.bytes);
        };
        if let Some(recent_writes) = &self.recent_writes {
            keys.retain(|(key, version)| !recent_writes.has(key, *version));
        }
        let mut listed = HashSet::new();
        let keys: Vec<_> = keys.iter().filter(|(key, _)| listed.insert(key)).collect();
        out.array(keys.len());
        keys.iter().for_each(|(key, _)| out.bulk(key));
        (!keys.is_empty()).then_some(out.bytes)
    }
}

#[cfg(test)]
mod tests {
    use firn_engine::{Commit, SeqNo};

    use super::*;

    #[test]
    fn invalidations_match_the_protocol_and_skip_own_writes() {
        let recent_writes = Arc::new(RecentWrites::default());
        recent_writes.record(Commit {
            first: SeqNo(5),
            last: SeqNo(6),
        });
        let of = |kind, is_redirected| Invalidation {
            kind,
            recent_writes: Some(Arc::clone(&recent_writes)),
            is_redirected,
        };
        let keys = |versions: &[u64]| {
            InvalidationKind::Keys(versions.iter().map(|v| (b"k".to_vec(), *v)).collect())
        };
        let text = |changed: Invalidation, proto, is_subscribed| {
            let message = changed.message(proto, is_subscribed)?;
            Some(String::from_utf8(message).unwrap())
        };
        let pushed = text(of(keys(&[5, 7]), false), Proto::V3, false);
        assert_eq!(
            pushed.unwrap(),
            ">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n"
        );
        assert_eq!(text(of(keys(&[5, 6]), false), Proto::V3, false), None);
        assert_eq!(text(of(keys(&[7]), false), Proto::V2, true), None);
        assert_eq!(
            text(of(InvalidationKind::All, true), Proto::V2, false),
            None
        );
        let invalidated = text(of(InvalidationKind::All, true), Proto::V2, true).unwrap();
        assert!(
            invalidated.ends_with("__redis__:invalidate\r\n$-1\r\n"),
            "{invalidated}"
        );
        let lost = text(
            of(InvalidationKind::RedirectBroken(9), true),
            Proto::V3,
            false,
        )
        .unwrap();
        assert!(lost.ends_with("tracking-redir-broken\r\n:9\r\n"), "{lost}");
    }
}
