//! Point reads from the shard that owns the key.
//!
//! After its read barrier, a get waits for the intent that locks its key, because that transaction may have committed
//! before the get began. It ignores later intents: they were prepared after the get began, so the get can be ordered
//! before them.

use std::sync::Arc;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_common::wire::{Reader, Wire};
use firn_engine::Entry;
use firn_io::codec::put_bytes;
use firn_kv::view::collections::require_content;
use firn_kv::view::content::{Content, get_content};
use firn_replica::planted::{self, Bug};
use firn_replica::shard::{Blocker, ShardView};
use firn_store::backend::cold::try_read;
use firn_store::backend::{Consistency, read_error};
use firn_store::error::{Error, Result};
use firn_store::pool::WorkKind;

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
        &'a self,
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
        &self,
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

    /// Reads a string or a document of this shard. The caller has checked permissions.
    ///
    /// # Errors
    /// `wrong_shard` if another shard owns it.
    pub async fn get_owned(
        &self,
        name: &str,
        key: &Bytes,
        level: Consistency,
    ) -> Result<Option<Content>> {
        let store = &self.store.backend;
        let mut attempt = 0;
        let mut has_waited = false;
        loop {
            let early = planted::is(Bug::OwnerCheckedEarly).then(|| self.members.shard_state());
            let point = store.begin_read(name, level, attempt).await?;
            let id = point.namespace.id();
            let mut view = self.members.shard_view()?;
            if let Err(lock @ Blocker::Intent(_)) = view.state.check_read(id, key)
                && level != Consistency::Stale
                && !planted::is(Bug::ReaderIgnoresIntent)
            {
                let deadline = self.store.clock().monotonic() + self.members.request_timeout();
                self.committer.wait_for_unlock(&lock, deadline).await?;
                view = self.members.shard_view()?;
            }
            if !early
                .transpose()?
                .as_ref()
                .unwrap_or(&view.state)
                .owns(id, key)
            {
                return Err(Error::wrong_shard());
            }
            // Look up the namespace again: a Raft snapshot may have replaced the database since the read barrier.
            let namespace = view.db.namespace(name).map_err(read_error)?;
            if namespace.id() != id {
                return Err(Error::wrong_shard());
            }
            let read = move |view: &ShardView, key: &[u8]| {
                get_content(&view.db, &view.snapshot, &namespace, key)
            };
            let entry = if let Some(entry) = try_read(|| read(&view, key)) {
                entry
            } else {
                let key = key.clone();
                self.store
                    .queue(WorkKind::Small, move || read(&view, &key))
                    .await
            };
            let entry = entry.map_err(|error| self.store.explain_closed(error))?;
            let deadline_ms = entry.as_ref().and_then(|found| found.entry.expires_at_ms);
            if !has_waited && let Some(time) = self.store.overdue_at(deadline_ms, level) {
                self.store
                    .wait_for_expiry(time, self.members.request_timeout())
                    .await?;
                has_waited = true;
                continue;
            }
            require_content(entry.as_ref())?;
            if store.confirm_read(&point).await? {
                return Ok(entry.map(|found| found.shown_by(&self.store)));
            }
            attempt += 1;
        }
    }
}
