//! Lets the harness compile until the service has these methods. Delete this file when it has them all.

use firn_api::shards::{Candidate, Invitation, MoveJob, ShardStatus};
use firn_service::Core;
use firn_service::error::{Error, Result};
use firn_service::range::Range;

macro_rules! pending {
    ($($name:ident($($type:ty),*) -> $reply:ty;)*) => {
        pub(super) trait Pending {
            $(async fn $name(&self, $(_: $type),*) -> Result<$reply> {
                Err(Error::invalid(concat!("the service has no method ", stringify!($name))))
            })*
        }
    };
}

pending! {
    enable_shards() -> ShardStatus;
    shard_candidate() -> Candidate;
    invite_shard(Candidate) -> Invitation;
    join_store(Invitation) -> ();
    activate_shard(u16) -> ShardStatus;
    start_move(&str, Range, u16) -> MoveJob;
    move_jobs() -> Vec<MoveJob>;
}

impl Pending for Core {}
