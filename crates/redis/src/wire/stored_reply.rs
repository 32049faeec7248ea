//! The form in which the answer to a forwarded request is [stored](firn_store::dedup).
//!
//! ```text
//! nothing                 the answer was too large
//! answer                  as between nodes (see `wire`)
//! 255 | answer            its last reply is missing: the version of the request's last write
//! ```
//!
//! That version is not known before the commit. But the answer is the next operation of the batch, so its own version
//! is one higher. Earlier releases take the third form for the first.

use firn_store::dedup::MAX_REPLY_BYTES;

use crate::error::CommandError;
use crate::pubsub::event::notify;
use crate::reply::ReplyBuffer;
use crate::request::{AttemptResult, CommandResponse};
use crate::wire;

const ENDS_WITH_VERSION: u8 = 255;

pub(crate) fn encode(
    answer: &AttemptResult,
    is_version_1: bool,
    ends_with_version: bool,
) -> Vec<u8> {
    let mut stored = wire::encode_answer(answer, is_version_1, notify::COMMAND);
    if stored.len() > MAX_REPLY_BYTES {
        stored.clear();
    } else if ends_with_version {
        stored.insert(0, ENDS_WITH_VERSION);
    }
    stored
}

/// The answer in an entry that has this version. `None` if it is lost.
pub(crate) fn decode(stored: &[u8], version: u64) -> Option<Result<CommandResponse, CommandError>> {
    let incomplete = stored.strip_prefix(&[ENDS_WITH_VERSION]);
    let (_, mut answer) = wire::decode_answer(incomplete.unwrap_or(stored))?;
    if incomplete.is_some()
        && let Ok(Some(response)) = &mut answer
    {
        let mut last = ReplyBuffer::new();
        last.number(version.checked_sub(1)?);
        response.reply.append(&mut last.bytes);
        if let Some(end) = response.ends.last_mut() {
            *end = response.reply.len();
        }
    }
    answer.transpose()
}
