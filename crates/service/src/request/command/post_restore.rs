//! Fix-ups for a store that was restored from a backup, applied before clients use it.

use std::collections::BTreeMap;

use firn_api::code::Code;
use firn_common::BoxFuture;
use firn_engine::types::NamespaceId;
use firn_engine::{Error as EngineError, ScanOptions};
use firn_kv::storage::ttl_index;
use firn_redis::import;
use firn_store::access::{Caller, USERS};
use firn_store::dedup::REPLY_NAMESPACE;
use firn_store::error::{Error, Result};
use firn_store::store::system::owner_of_subkey_namespace;

use crate::request::command::value::Reply;
use crate::service::Core;

/// Number of fields whose expiry is shifted per batch.
const BATCH_SIZE: usize = 1_000;

impl Core {
    /// Shifts the expiry of hash fields by `by_ms`, and drops state that belongs to the original store: cached replies
    /// of forwarded requests, the position of `firn import --follow` and, unless `with_users` is set, the users. The
    /// core's clock decides which fields have expired. Returns whether the store had users.
    ///
    /// # Errors
    /// The store cannot read or write.
    pub fn post_restore(&self, by_ms: i64, with_users: bool) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            let db = self.store().engine().clone();
            let has_users = db.namespace(USERS).is_ok();
            for name in [
                Some(REPLY_NAMESPACE),
                Some(import::NAMESPACE),
                (!with_users).then_some(USERS),
            ] {
                match name.map_or(Ok(()), |name| db.drop_namespace(name)) {
                    Err(EngineError::NamespaceNotFound(_)) => {}
                    dropped => dropped?,
                }
            }
            let namespaces = db.namespaces();
            for subkeys in &namespaces {
                let id = owner_of_subkey_namespace(subkeys.name()).map(NamespaceId);
                let Some(owner) = namespaces.iter().find(|ns| Some(ns.id()) == id) else {
                    continue;
                };
                let (start, end) = ttl_index::before(u64::MAX);
                // The scan reads a snapshot, so it does not see the index entries that this loop writes.
                let mut scan = db.scan(
                    subkeys,
                    ScanOptions {
                        start,
                        end,
                        ..ScanOptions::all()
                    },
                )?;
                let mut fields = BTreeMap::<_, Vec<_>>::new();
                let mut count = 0;
                loop {
                    let has_more = scan.next()?;
                    if has_more
                        && let Some(at_ms) = ttl_index::expiry_ms(scan.key())
                        && let Some((key, field)) = ttl_index::read(scan.key(), scan.value())
                    {
                        let same = fields.entry((key.to_vec(), at_ms)).or_default();
                        same.push(field.to_vec());
                        count += 1;
                    }
                    if count == BATCH_SIZE || !has_more {
                        self.shift_expiry(owner.name(), std::mem::take(&mut fields), by_ms)
                            .await?;
                        count = 0;
                    }
                    if !has_more {
                        break;
                    }
                }
            }
            Ok(has_users)
        })
    }

    async fn shift_expiry(
        &self,
        namespace: &str,
        fields: BTreeMap<(Vec<u8>, u64), Vec<Vec<u8>>>,
        by_ms: i64,
    ) -> Result<()> {
        let service = self.serve(Caller::UNRESTRICTED);
        for ((key, at_ms), mut fields) in fields {
            // The index entry may be stale: the key may hold another type, or the field may have another expiry.
            let count = fields.len().to_string().into_bytes();
            let mut words = vec![
                b"hpexpiretime".to_vec(),
                key.clone(),
                b"FIELDS".to_vec(),
                count,
            ];
            words.extend(fields.iter().cloned());
            let found = match service
                .command_without_notifications(namespace, &[words])
                .await
            {
                Err(error) if error.code == Code::WrongType => continue,
                found => found?,
            };
            let [Reply::List(times)] = &found[..] else {
                return Err(Error::new(
                    Code::Internal,
                    format!("HPEXPIRETIME replied {found:?}"),
                ));
            };
            let mut found = times.iter();
            let wanted = i64::try_from(at_ms).unwrap_or(i64::MAX);
            let has_expiry = |time: Option<&Reply>| time == Some(&Reply::Integer(wanted));
            fields.retain(|_| has_expiry(found.next()));
            if fields.is_empty() {
                continue;
            }
            let at_ms = at_ms
                .saturating_add_signed(by_ms)
                .max(1)
                .to_string()
                .into_bytes();
            let count = fields.len().to_string().into_bytes();
            let mut words = vec![
                b"hpexpireat".to_vec(),
                key,
                at_ms,
                b"FIELDS".to_vec(),
                count,
            ];
            words.extend(fields);
            service
                .command_without_notifications(namespace, &[words])
                .await?;
        }
        Ok(())
    }
}
