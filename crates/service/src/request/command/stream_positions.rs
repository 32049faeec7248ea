//! Fixes the positions from which `XREAD` waits, for streams of any shard.

use std::sync::Arc;

use firn_common::BoxFuture;
use firn_redis::error::CommandError;
use firn_redis::syntax::args::ArgBuffer;
use firn_redis::table::COMMANDS;
use firn_redis::{CommandList, CommandRequest};
use firn_store::access::Caller;
use firn_store::error::Result;

use crate::service::Core;

/// The first value after a field's name in the reply of `XINFO STREAM`. The entries come after the fields used here.
fn field<'a>(reply: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let mut lines = reply
        .split(|byte| *byte == b'\n')
        .map(<[u8]>::trim_ascii_end);
    lines.find(|line| *line == name.as_bytes())?;
    lines.find(|line| !line.starts_with(b"$"))
}

impl Core {
    /// Replaces `$` in an `XREAD` by the stream's last ID, and `+` too if the stream is empty. Otherwise each attempt
    /// would skip the entries that were added since the previous one. The command itself checks permissions and types.
    ///
    /// # Errors
    /// A stream's shard is unavailable.
    pub fn fix_stream_positions(
        &self,
        db: usize,
        command: ArgBuffer,
    ) -> BoxFuture<'_, Result<ArgBuffer>> {
        Box::pin(async move {
            let args = command.args();
            let service = self.serve(Caller::UNRESTRICTED);
            let Some(row) = COMMANDS.row_of(args) else {
                return Ok(command);
            };
            let keys: Vec<usize> = COMMANDS.rows[usize::from(row)]
                .key_positions(args)
                .collect();
            let mut words: Vec<Vec<u8>> = args.iter().map(<[u8]>::to_vec).collect();
            for &at in &keys {
                let id = words.get_mut(at + keys.len());
                let Some(id) = id.filter(|id| matches!(&id[..], b"$" | b"+")) else {
                    continue;
                };
                let ask: ArgBuffer = [&b"xinfo"[..], b"stream", args.get(at)]
                    .into_iter()
                    .collect();
                let Some(info) = COMMANDS.row_of(ask.args()) else {
                    continue;
                };
                let request = CommandRequest {
                    db,
                    ..CommandRequest::of(CommandList::of(info, ask.args()))
                };
                let reply = match service.call(Arc::new(request)).await {
                    Ok(response) => response.reply,
                    Err(CommandError::Failed(error)) => return Err(*error),
                    // There is no such stream.
                    Err(_) => Vec::new(),
                };
                if id[..] == *b"$" || field(&reply, "length").is_none_or(|length| length == b":0") {
                    *id = field(&reply, "last-generated-id")
                        .unwrap_or(b"0-0")
                        .to_vec();
                }
            }
            Ok(words.into_iter().collect())
        })
    }
}
