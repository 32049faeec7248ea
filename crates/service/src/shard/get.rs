//! Point reads from the shard that owns the key.
//!
//! After its read barrier, a get waits for the intent that locks its key, because that transaction may have committed
//! before the get began. It ignores later intents: they were prepared after the get began, so the get can be ordered
//! before them.

use bytes::Bytes;
use firn_engine::{Entry, SeqNo};
use firn_replica::planted::{self, Bug};
use firn_replica::shard::{Blocker, ShardView};
use firn_replica::transport::BoxFuture;
use firn_replica::wire::{Reader, Wire};
use firn_replica::wire_struct;

use crate::error::{Error, Result};
use crate::redis::string_value::get_assembled;
use crate::request::kv::need_string;
use crate::service::{Consistency, Core};
use crate::shard::message::{Call, kind};
use crate::shard::route::Retry;
use crate::store::cold::try_read;
use crate::store::read_error;

impl Wire for Consistency {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(match self {
            Self::Linearizable => 0,
            Self::Lease => 1,
            Self::Stale => 2,
        });
    }

    fn get(r: &mut Reader<'_>) -> Option<Self> {
        let levels = [Self::Linearizable, Self::Lease, Self::Stale];
        levels.get(usize::from(r.u8()?)).copied()
    }
}

/// A string with its metadata, as shards send it.
#[derive(Clone, Debug)]
pub(crate) struct StringEntry {
    value: Vec<u8>,
    version: SeqNo,
    expires_at_ms: Option<u64>,
}
wire_struct!(StringEntry {
    value,
    version,
    expires_at_ms
});

impl From<Entry> for StringEntry {
    fn from(entry: Entry) -> Self {
        Self {
            value: entry.value.into_vec(),
            version: entry.version,
            expires_at_ms: entry.expires_at_ms,
        }
    }
}

impl From<StringEntry> for Entry {
    fn from(entry: StringEntry) -> Self {
        Self {
            value: entry.value.into(),
            version: entry.version,
            expires_at_ms: entry.expires_at_ms,
        }
    }
}

/// Reads a string that the receiver's shard owns.
#[derive(Clone, Debug)]
pub(crate) struct GetCall {
    namespace: String,
    key: Bytes,
    consistency: Consistency,
}
wire_struct!(GetCall {
    namespace,
    key,
    consistency
});

impl Call for GetCall {
    const KIND: u8 = kind::GET;
    type Reply = Option<StringEntry>;

    fn is_repeatable(&self) -> bool {
        true
    }

    fn serve(self, core: &Core) -> BoxFuture<'_, Result<Self::Reply>> {
        Box::pin(async move {
            let found = core.get_owned(&self.namespace, &self.key, self.consistency);
            Ok(found.await?.map(StringEntry::from))
        })
    }
}

impl Core {
    /// Reads a string from whichever shard owns it. The caller has checked permissions.
    pub(crate) async fn get_from_owner(
        &self,
        name: &str,
        key: Bytes,
        consistency: Consistency,
    ) -> Result<Option<Entry>> {
        let mut retry = None;
        loop {
            match self.try_get(name, &key, consistency).await {
                Ok(entry) => return Ok(entry),
                Err(error) => {
                    let retry = retry.get_or_insert_with(|| Retry::new(self));
                    retry.reroute(self, error).await?;
                }
            }
        }
    }

    async fn try_get(&self, name: &str, key: &Bytes, level: Consistency) -> Result<Option<Entry>> {
        let namespace = match level {
            Consistency::Stale => self.inner.store.namespace(name)?,
            _ => self.inner.store.namespace_to_write(name).await?,
        };
        let state = self.shard_state()?;
        let owner = self.owner_of(&state, &namespace, key)?;
        if owner == state.identity.shard {
            return self.get_owned(name, key, level).await;
        }
        let call = GetCall {
            namespace: name.to_owned(),
            key: key.clone(),
            consistency: level,
        };
        let found = Box::pin(self.call_shard(owner, &call)).await?;
        Ok(found.map(Entry::from))
    }

    /// Whether this shard owns a key, judging by this node's state.
    pub(crate) fn owns_key(&self, name: &str, key: &[u8]) -> bool {
        let (namespace, state) = (self.inner.store.namespace(name), self.shard_state());
        matches!((namespace, state), (Ok(namespace), Ok(state)) if state.owns(namespace.id(), key))
    }

    /// Reads a string of this shard. The caller has checked permissions.
    ///
    /// # Errors
    /// `wrong_shard` if another shard owns it.
    pub(crate) async fn get_owned(
        &self,
        name: &str,
        key: &Bytes,
        level: Consistency,
    ) -> Result<Option<Entry>> {
        let (store, mut attempt) = (&self.inner.store, 0);
        loop {
            let early = planted::is(Bug::OwnerCheckedEarly).then(|| self.shard_state());
            let point = store.begin_read(name, level, attempt).await?;
            let (id, mut view) = (point.namespace.id(), self.shard_view()?);
            if let Err(lock @ Blocker::Intent(_)) = view.state.check_read(id, key)
                && level != Consistency::Stale
                && !planted::is(Bug::ReaderIgnoresIntent)
            {
                let deadline = self.clock().monotonic() + self.shard_timeout();
                Box::pin(self.wait_for_unlock(&lock, deadline)).await?;
                view = self.shard_view()?;
            }
            if !early
                .transpose()?
                .as_ref()
                .unwrap_or(&view.state)
                .owns(id, key)
            {
                return Err(Error::wrong_shard());
            }
            // The view may belong to a newer database than the barrier.
            let namespace = view.db.namespace(name).map_err(read_error)?;
            if namespace.id() != id {
                return Err(Error::wrong_shard());
            }
            let read = move |view: &ShardView, key: &[u8]| {
                let entry = get_assembled((&view.db, &view.snapshot), &namespace, key)?;
                need_string(entry.as_ref()).map(|()| entry)
            };
            let entry = if let Some(entry) = try_read(|| read(&view, key)) {
                entry
            } else {
                let key = key.clone();
                self.blocking(move || read(&view, &key)).await
            };
            let entry = entry.map_err(|error| self.explain_closed(error))?;
            if store.confirm_read(&point).await? {
                return Ok(entry);
            }
            attempt += 1;
        }
    }
}
