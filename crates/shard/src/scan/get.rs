//! Takes a get to the shard that owns its key.

use std::sync::Arc;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_common::wire::{Reader, Wire};
use firn_engine::Entry;
use firn_io::codec::put_bytes;
use firn_kv::view::content::Content;
use firn_store::backend::Consistency;
use firn_store::error::Result;

use crate::routing::owners::Retry;
use crate::rpc::message::{Serve, call, kind};
use crate::scan::Scanner;

/// A string or a document with its metadata, as shards send it. It is the last item of its message.
#[derive(Clone, Debug)]
pub(crate) struct SentContent(Content);

/// `is_document` is sent only for a document, so that a string is encoded as in earlier releases.
impl Wire for SentContent {
    fn put(&self, out: &mut Vec<u8>) {
        let Content { entry, is_document } = &self.0;
        put_bytes(out, &entry.value);
        entry.version.put(out);
        entry.expires_at_ms.put(out);
        if *is_document {
            is_document.put(out);
        }
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        let entry = Entry {
            value: r.bytes()?.to_vec().into(),
            version: Wire::get(r)?,
            expires_at_ms: Wire::get(r)?,
        };
        let is_document = !r.is_empty() && bool::get(r)?;
        Some(Self(Content { entry, is_document }))
    }
}

call! {
    /// Reads a string or a document that the receiver's shard owns.
    pub(crate) struct GetCall {
        namespace: String,
        key: Bytes,
        consistency: Consistency,
    }
    kind: kind::GET,
    reply: Option<SentContent>,
    is_repeatable: true,
}

impl Serve for GetCall {
    type Server = Scanner;

    async fn serve(self, scanner: &Arc<Scanner>) -> Result<Self::Reply> {
        let found = scanner.get_owned(&self.namespace, &self.key, self.consistency);
        Ok(found.await?.map(SentContent))
    }
}

impl Scanner {
    /// Reads a string or a document from whichever shard owns it. The caller has checked permissions.
    pub fn get_from_owner<'a>(
        self: &'a Arc<Self>,
        name: &'a str,
        key: Bytes,
        consistency: Consistency,
    ) -> BoxFuture<'a, Result<Option<Content>>> {
        Box::pin(async move {
            let mut retry = None;
            loop {
                match self.try_get(name, &key, consistency).await {
                    Ok(entry) => return Ok(entry),
                    Err(error) => {
                        let retry = retry.get_or_insert_with(|| Retry::new(&self.router));
                        retry.reroute(&self.router, error).await?;
                    }
                }
            }
        })
    }

    async fn try_get(
        self: &Arc<Self>,
        name: &str,
        key: &Bytes,
        level: Consistency,
    ) -> Result<Option<Content>> {
        let namespace = match level {
            Consistency::Stale => self.store.backend.namespace(name)?,
            _ => self.store.backend.namespace_to_write(name).await?,
        };
        let state = self.members.shard_state()?;
        let owner = self.router.owner_of(&state, &namespace, key)?;
        if owner == state.identity.shard {
            return self.get_owned(name, key, level).await;
        }
        let call = GetCall {
            namespace: name.to_owned(),
            key: key.clone(),
            consistency: level,
        };
        let found = Box::pin(self.rpc.call_shard(owner, &call)).await?;
        Ok(found.map(|sent| sent.0))
    }

    /// Whether this shard owns a key, judging by this node's state.
    pub fn owns_key(&self, name: &str, key: &[u8]) -> bool {
        let namespace = self.store.backend.namespace(name);
        let state = self.members.shard_state();
        matches!((namespace, state), (Ok(namespace), Ok(state)) if state.owns(namespace.id(), key))
    }
}
