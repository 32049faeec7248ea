//! The form in which the answer to a forwarded request is [stored](firn_store::dedup).
//!
//! ```text
//! nothing                 the answer was too large
//! answer                  as between nodes (see `wire`)
//! 255 | answer            its last reply is missing: the version of the request's last write
//! 254 | versions | answer that of a batch, whose versions are counted back from the entry's own
//! ```
//!
//! The missing version is not known before the commit. But the answer is the next operation of the batch, so its own
//! version is one higher.

use firn_common::wire::{Reader, Wire};
use firn_store::dedup::MAX_REPLY_BYTES;
use firn_store::idempotency::WrittenVersions;

use crate::error::CommandError;
use crate::pubsub::event::notify;
use crate::request::{AttemptResult, CommandRequest, CommandResponse};
use crate::wire;

const HAS_VERSIONS: u8 = 254;
const ENDS_WITH_VERSION: u8 = 255;

/// The versions that an answer still lacks, because they are assigned only when its writes commit.
pub(crate) enum Missing {
    Nothing,
    LastReply,
    Versions(WrittenVersions),
}

pub(crate) fn encode(answer: &AttemptResult, missing: &Missing) -> Vec<u8> {
    let encoded = wire::encode_answer(answer, notify::COMMAND);
    if encoded.len() > MAX_REPLY_BYTES {
        return Vec::new();
    }
    match missing {
        Missing::Nothing => encoded,
        Missing::LastReply => [vec![ENDS_WITH_VERSION], encoded].concat(),
        Missing::Versions(versions) => [vec![HAS_VERSIONS], versions.to_bytes(), encoded].concat(),
    }
}

/// Decodes a stored answer, and fills in its missing versions from `version`, the version of the stored entry. `None`
/// if the answer is not available, for example because it was too large to store.
pub(crate) fn decode(
    request: &CommandRequest,
    stored: &[u8],
    version: u64,
) -> Option<Result<CommandResponse, CommandError>> {
    let mut reader = Reader::new(stored);
    let (missing, encoded) = match reader.u8()? {
        ENDS_WITH_VERSION => (Missing::LastReply, reader.rest()),
        HAS_VERSIONS => (Missing::Versions(Wire::get(&mut reader)?), reader.rest()),
        _ => (Missing::Nothing, stored),
    };
    let mut answer = wire::decode_answer_to(request, encoded)?;
    if let Ok(Some(response)) = &mut answer {
        match missing {
            Missing::Nothing => {}
            Missing::LastReply => response.append_version(version.checked_sub(1)?),
            Missing::Versions(versions) => response.versions = versions.resolve(version),
        }
    }
    answer.transpose()
}
