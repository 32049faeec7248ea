//! The gets of a group. Those of one shard share a [quick read](firn_shard::scan::quick). The keys that it cannot
//! answer must delay no other. Most are just not in memory, so they are prefetched together, and share a second quick
//! read. What is then left is read separately.

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_kv::view::content::Content;
use firn_shard::scan::quick::{QuickRead, QuickReadCall};
use firn_store::access::Right;
use firn_store::backend::Consistency;
use firn_store::error::{Error, Result};
use firn_store::limits;

use crate::request::group::step::{
    Answer, MAX_VALUE_BYTES, Outcome, Part, Progress, check_value, too_large,
};

const NAME: &str = "get";

/// What has been tried for some keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Unread,
    Prefetched,
}

/// Reads keys, which come with the indexes of their calls.
pub(super) async fn together(
    part: Part,
    mut gets: Vec<(usize, Bytes)>,
    consistency: Consistency,
) -> Progress {
    let mut progress = Progress::default();
    let store = part.service.store();
    let caller = part.service.caller();
    let confirmed = store.confirm_reader(caller, consistency).await;
    let scope = confirmed.and_then(|()| store.scope_of(caller, &part.namespace));
    let check = |key: &[u8]| {
        limits::key(store.limits(), key)?;
        scope.as_ref().map_err(Error::clone)?.need(Right::Read, key)
    };
    gets.retain(|(index, key)| match check(key) {
        Ok(()) => true,
        Err(error) => {
            progress.finish(*index, NAME, Err(error));
            false
        }
    });
    if !gets.is_empty() {
        progress.then(read_first(part, gets, consistency, Stage::Unread));
    }
    progress
}

/// Reads as many of the keys as one quick read takes, and leaves the others to a further step.
fn read_first(
    part: Part,
    mut gets: Vec<(usize, Bytes)>,
    consistency: Consistency,
    stage: Stage,
) -> BoxFuture<'static, Progress> {
    Box::pin(async move {
        let mut progress = Progress::default();
        let call = call_of(&part, &gets, consistency);
        let reads = match read_quickly(&part, &call).await {
            Ok(reads) => reads,
            Err(error) => {
                for (index, _) in gets {
                    progress.finish(index, NAME, Err(error.clone()));
                }
                return progress;
            }
        };
        let rest = gets.split_off(reads.len().min(gets.len()));
        let mut unknown = Vec::new();
        for ((index, key), read) in gets.into_iter().zip(reads) {
            match read {
                QuickRead::Missing => progress.finish(index, NAME, Ok(Answer::default())),
                QuickRead::Found(found) => {
                    progress.finish(index, NAME, answer_of(key, Ok(Some(found))))
                }
                QuickRead::TooLarge(bytes) => progress.finish(index, NAME, Err(too_large(bytes))),
                QuickRead::Unknown => unknown.push((index, key)),
            }
        }
        if stage == Stage::Unread && unknown.len() > 1 {
            progress.then(read_from_disk(part.clone(), unknown, consistency));
        } else {
            for (index, key) in unknown {
                let part = part.clone();
                progress.then_alone(move || alone(part, index, key, consistency));
            }
        }
        if !rest.is_empty() {
            progress.then(async move {
                part.demand.notified().await;
                read_first(part, rest, consistency, stage).await
            });
        }
        progress
    })
}

async fn read_from_disk(
    part: Part,
    gets: Vec<(usize, Bytes)>,
    consistency: Consistency,
) -> Progress {
    let scanner = &part.service.shards().scanner;
    tokio::select! {
        biased;
        () = scanner.prefetch(part.other_shard, call_of(&part, &gets, consistency)) => {}
        _ = part.shard_failure() => {}
    }
    read_first(part, gets, consistency, Stage::Prefetched).await
}

fn call_of(part: &Part, gets: &[(usize, Bytes)], consistency: Consistency) -> QuickReadCall {
    QuickReadCall {
        namespace: part.namespace.to_string(),
        keys: gets.iter().map(|(_, key)| key.clone()).collect(),
        consistency,
        max_value_bytes: MAX_VALUE_BYTES as u64,
    }
}

async fn read_quickly(part: &Part, call: &QuickReadCall) -> Result<Vec<QuickRead>> {
    // Skip the check for a stale read, which a shard can serve even without a leader.
    if call.consistency != Consistency::Stale {
        part.require_shard()?;
    }
    let scanner = &part.service.shards().scanner;
    tokio::select! {
        biased;
        reads = scanner.read_quickly(part.other_shard, call) => reads,
        error = part.shard_failure() => Err(error),
    }
}

fn answer_of(key: Bytes, found: Result<Option<Content>>) -> Result<Answer> {
    let Some(content) = found? else {
        return Ok(Answer::default());
    };
    check_value(&content)?;
    Ok(Answer {
        version: None,
        found: Some((key, content)),
    })
}

async fn alone(part: Part, index: usize, key: Bytes, consistency: Consistency) -> Outcome {
    let get = part
        .service
        .get_content(&part.namespace, key.clone(), consistency);
    let found = tokio::select! {
        biased;
        found = get => found,
        error = part.shard_failure() => Err(error),
    };
    Outcome {
        index,
        name: NAME,
        result: answer_of(key, found),
    }
}
