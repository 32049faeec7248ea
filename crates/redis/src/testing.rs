//! Runs commands in unit tests.

use std::sync::Arc;

use firn_kv::Kv;
use firn_store::access::Caller;

use crate::context::wait::Unblock;
use crate::error::CommandError;
use crate::execute::local::Origin;
use crate::reply::ReplyBuffer;
use crate::request::multi::CommandList;
use crate::request::{CommandRequest, CommandResponse};
use crate::state::Redis;

pub(crate) const ADMIN: &Caller = &Caller::UNRESTRICTED;

pub(crate) fn redis() -> Arc<Redis> {
    Redis::new(Kv::new(firn_store::testing::store().unwrap()))
}

pub(crate) fn request_of(commands: &[&[&str]]) -> CommandRequest {
    let mut list = CommandList::default();
    for words in commands {
        list.add(words).unwrap();
    }
    CommandRequest::of(list)
}

/// Runs a request, and waits until its writes are acknowledged.
pub(crate) async fn call(
    redis: &Arc<Redis>,
    caller: &Caller,
    request: Arc<CommandRequest>,
) -> Result<CommandResponse, CommandError> {
    let unblock = Unblock::default();
    let answer = redis.execute_here(caller, &request, Origin::default(), &unblock);
    let mut response = answer.await?.unwrap();
    if let Some(ticket) = response.ack.take() {
        ticket.acked().await?;
    }
    Ok(response)
}

/// The words of the reply to a command, without lengths.
pub(crate) async fn run_as(redis: &Arc<Redis>, caller: &Caller, words: &[&str]) -> String {
    let mut out = ReplyBuffer::new();
    match call(redis, caller, Arc::new(request_of(&[words]))).await {
        Ok(response) => out.bytes.extend(response.reply),
        Err(error) => out.write_error(&error),
    }
    let text = String::from_utf8_lossy(&out.bytes);
    let lines = text.lines().filter(|line| !line.starts_with(['*', '$']));
    lines.collect::<Vec<_>>().join(" ")
}

pub(crate) async fn run(redis: &Arc<Redis>, command: &str) -> String {
    run_as(redis, ADMIN, &command.split(' ').collect::<Vec<_>>()).await
}
