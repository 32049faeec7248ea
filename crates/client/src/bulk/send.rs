//! Sends one batch of a bulk writer, and finds out which of its writes fail.
//!
//! A batch is atomic, so one bad write fails them all. If the server has refused the batch, its writes are therefore
//! made as separate calls. The calls of different keys run at once, so a store that is down costs two timeouts, and
//! not one for each write.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;

use crate::bulk::failure::{BulkFailure, WriteKind};
use crate::client::{Client, PutOptions};
use crate::error::{Error, ErrorKind, Result};
use crate::op::{Action, Op, encode_ops};
use crate::trace::CallSpan;

/// A value of at least this size is sent in a put of its own, as plain bytes, which is faster than JSON.
pub(super) const MIN_LONE_VALUE_BYTES: usize = 64 << 10;

#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) key: Bytes,
    /// `None` for a delete.
    value: Option<Bytes>,
    options: PutOptions,
}

impl Write {
    pub(super) fn put(key: &[u8], value: Bytes, ttl: Option<Duration>) -> Self {
        Self {
            key: Bytes::copy_from_slice(key),
            value: Some(value),
            options: PutOptions {
                ttl,
                ..PutOptions::default()
            },
        }
    }

    pub(super) fn delete(key: &[u8]) -> Self {
        Self {
            key: Bytes::copy_from_slice(key),
            value: None,
            options: PutOptions::default(),
        }
    }

    pub(super) fn value_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }

    /// Returns the write as an operation of a batch. The namespace is left at its default, because the URL of the batch
    /// names the real one.
    fn op(&self) -> Op<'_> {
        let action = match &self.value {
            Some(value) => Action::Put(value, &self.options),
            None => Action::Delete(None),
        };
        Op {
            namespace: "default",
            key: &self.key,
            action,
            durability: None,
        }
    }

    async fn call(&self, client: &Client) -> Result<()> {
        match &self.value {
            Some(value) => {
                client
                    .put_with(&self.key, value.clone(), &self.options)
                    .await?
            }
            None => client.delete(&self.key).await?,
        };
        Ok(())
    }

    fn failure(&self, error: Error) -> BulkFailure {
        let kind = match self.value {
            Some(_) => WriteKind::Put,
            None => WriteKind::Delete,
        };
        BulkFailure {
            key: self.key.clone(),
            kind,
            value: self.value.clone(),
            ttl: self.options.ttl,
            error,
        }
    }
}

/// Reports each of `writes` with the same error.
pub(super) fn failures_of(writes: &[Write], error: &Error) -> Vec<BulkFailure> {
    writes
        .iter()
        .map(|write| write.failure(error.clone()))
        .collect()
}

/// Applies `writes` within `span`, and returns those that have failed.
pub(super) async fn send(client: Client, writes: &[Write], span: CallSpan) -> Vec<BulkFailure> {
    let failures = span.instrument(write_all(client, writes)).await;
    if let Some(first) = failures.first() {
        span.record_error(&first.error);
    }
    failures
}

async fn write_all(client: Client, writes: &[Write]) -> Vec<BulkFailure> {
    if let Err(error) = client.refuse_own_key() {
        return failures_of(writes, &error);
    }
    if writes.len() == 1 {
        return write_in_order(&client, writes).await;
    }
    let Err(error) = write_batch(&client, writes).await else {
        return Vec::new();
    };
    let was_refused = error.problem().is_some() && !error.is_outcome_unknown();
    if !was_refused {
        return failures_of(writes, &error);
    }
    write_separately(&client, writes).await
}

async fn write_batch(client: &Client, writes: &[Write]) -> Result<()> {
    let bytes = writes
        .iter()
        .map(|write| write.op().estimated_bytes())
        .sum();
    let body = encode_ops(writes, bytes, |write, out| write.op().encode(out));
    let mut request = client.batch_request(body, None);
    request.unconditional_write = true;
    request.route = writes.first().and_then(|write| client.route(&write.key));
    client.transport.call(request).await.map(drop)
}

async fn write_separately(client: &Client, writes: &[Write]) -> Vec<BulkFailure> {
    let mut writes_by_key: BTreeMap<Bytes, Vec<Write>> = BTreeMap::new();
    for write in writes {
        writes_by_key
            .entry(write.key.clone())
            .or_default()
            .push(write.clone());
    }
    let mut tasks = Vec::new();
    for writes in writes_by_key.into_values() {
        let client = client.clone();
        let writes = Arc::new(writes);
        let for_task = Arc::clone(&writes);
        let task = tokio::spawn(async move { write_in_order(&client, &for_task).await });
        tasks.push((task, writes));
    }
    let mut failures = Vec::new();
    for (task, writes) in tasks {
        match task.await {
            Ok(failed) => failures.extend(failed),
            Err(error) => {
                failures.extend(failures_of(&writes, &Error::new(ErrorKind::Unknown, error)));
            }
        }
    }
    failures
}

/// Sends the writes of one key in order. If one fails because of an outage, the rest get its error without being sent.
async fn write_in_order(client: &Client, writes: &[Write]) -> Vec<BulkFailure> {
    let mut failures = Vec::new();
    for (index, write) in writes.iter().enumerate() {
        let Err(error) = write.call(client).await else {
            continue;
        };
        if is_outage(&error) {
            failures.extend(failures_of(&writes[index..], &error));
            break;
        }
        failures.push(write.failure(error));
    }
    failures
}

/// Whether an error is due to the store or the network, and not to the write.
fn is_outage(error: &Error) -> bool {
    let is_transient = error.code().is_some_and(Code::is_transient);
    is_transient || error.problem().is_none() || error.is_outcome_unknown()
}
