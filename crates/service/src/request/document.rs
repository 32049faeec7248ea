//! Writes of whole JSON documents.

use firn_api::code::Code;
use firn_replica::transport::BoxFuture;
use firn_store::error::{Error, Result};
use firn_store::expiry::Expiry;
use firn_store::limits;

use crate::request::command::value::Reply;
use crate::request::kv::{Condition, Write, Written};
use crate::service::Service;

/// The options of `FIRN.SETJSON` for a write.
fn options_of(write: &Write) -> Vec<String> {
    let mut options = match write.condition {
        None => Vec::new(),
        Some(Condition::Absent) => vec!["NX".into()],
        Some(Condition::Exists) => vec!["XX".into()],
        Some(Condition::Version(version)) => {
            // No key has a greater version.
            vec!["IFVERSION".into(), version.min(i64::MAX as u64).to_string()]
        }
    };
    match write.expiry {
        Some(Expiry {
            ttl_ms: Some(ttl_ms),
            ..
        }) => options.extend(["PX".into(), ttl_ms.to_string()]),
        Some(Expiry { at_ms, .. }) => options.extend(["PXAT".into(), at_ms.to_string()]),
        None => {}
    }
    options
}

impl Service {
    /// Like [`Service::write`], but validates the value as JSON, and stores it as a document.
    ///
    /// # Errors
    /// As [`Service::write`]; the value is not valid JSON; a cluster has not been upgraded.
    pub fn write_document<'a>(
        &'a self,
        namespace: &'a str,
        write: Write,
    ) -> BoxFuture<'a, Result<Written>> {
        Box::pin(async move {
            let value = write.value.clone().unwrap_or_default();
            limits::key(self.store().limits(), &write.key)?;
            limits::value(self.store().limits(), value.len() as u64)?;
            self.store()
                .namespace_to_write(self.caller(), namespace)
                .await?;
            self.redis().require_room()?;
            let mut words = vec![b"FIRN.SETJSON".to_vec(), write.key.to_vec(), value.to_vec()];
            words.extend(options_of(&write).into_iter().map(String::into_bytes));
            let durability = self.store().effective_durability(write.durability);
            let mut replies = self
                .command_with(namespace, &[words], Some(durability))
                .await?;
            let current = match replies.pop() {
                Some(Reply::Integer(version)) => {
                    return Ok(Written {
                        version: version as u64,
                        durability,
                    });
                }
                Some(Reply::List(current)) => current,
                _ => return Err(Error::new(Code::Internal, "unexpected reply to a write")),
            };
            Err(match current[..] {
                [Reply::Integer(version @ 1..)] => Error {
                    version: Some(version as u64),
                    ..Error::new(
                        Code::ConditionFailed,
                        format!("the key has version {version}"),
                    )
                },
                _ => Error::new(Code::ConditionFailed, "the key does not exist"),
            })
        })
    }
}
