//! The format of calls between shards.
//!
//! ```text
//! request   version u8 (1) | kind u8 | the call | the sender's shard u16
//!         | version u8 (1) | 190 u8 | the client's user | optional milliseconds until its deadline | request
//! response  version u8 (1) | leader: optional node ID | its address, if it is another node | the shard's last version
//!           | result: the reply, or an error
//! ```
//!
//! Fields have the [encoding](firn_common::wire) of their types. Calls name a namespace by its name, because its ID
//! differs between shards. A receiver answers a version or kind that it does not know with an error, without effect.

use std::sync::Arc;

use firn_common::wire::{Reader, Wire};
use firn_engine::SeqNo;
use firn_replica::NodeId;
use firn_replica::shard::ShardId;
use firn_store::error::Result;

const VERSION: u8 = 1;
/// The start of a request that names its client.
pub(crate) const WITH_CLIENT: [u8; 2] = [VERSION, kind::WITH_CLIENT];
/// Most messages are no longer than this.
const USUAL_BYTES: usize = 120;

/// The call that asks the leader to raise the cluster's format version to that of shards.
pub const UPGRADE_FOR_SHARDS: u8 = 0xfc;

/// The kinds of calls. **Never change or reuse a number.**
pub mod kind {
    pub(crate) const RANGES: u8 = 1;
    pub(crate) const GET: u8 = 2;
    pub(crate) const WRITE: u8 = 3;
    pub(crate) const STEP: u8 = 4;
    pub(crate) const WRITE_WITH_ID: u8 = 5;
    pub(crate) const STEP_WITH_ID: u8 = 6;
    pub(crate) const SETTLE: u8 = 7;
    pub(crate) const PREFETCH: u8 = 8;

    // Scans and multi-gets: 10 to 19.
    pub(crate) const MARK: u8 = 10;
    pub(crate) const CONFIRM: u8 = 11;
    pub(crate) const RENEW: u8 = 12;
    pub(crate) const LEADER: u8 = 13;
    pub(crate) const READ: u8 = 14;
    pub(crate) const READ_ALONE: u8 = 15;
    pub(crate) const KEYS: u8 = 16;
    /// A search of a pin.
    pub const SEARCH: u8 = 17;
    /// One phase of a search.
    pub const SEARCH_PHASE: u8 = 18;
    pub(crate) const QUICK_READ: u8 = 19;

    // Commands: 20 to 29.
    /// Runs Redis commands.
    pub const COMMAND: u8 = 20;
    /// Kills or flushes scripts.
    pub const SCRIPTS: u8 = 21;
    /// Counts and samples keys.
    pub const COUNT: u8 = 22;
    /// Reads the statistics of `INFO keyspace`.
    pub const KEYSPACE: u8 = 23;
    /// Carries pub/sub.
    pub const PUBLISH: u8 = 24;
    pub(crate) const SCRIPT_RECEIPTS: u8 = 25;

    // Transactions: 100 to 119.
    pub(crate) const ENTRIES: u8 = 100;
    pub(crate) const SUBKEYS: u8 = 101;
    pub(crate) const VALIDATE: u8 = 102;
    pub(crate) const LEAVE: u8 = 103;
    pub(crate) const CHUNK: u8 = 104;
    pub(crate) const BEGIN_SCAN: u8 = 105;
    pub(crate) const CHECK_RANGES: u8 = 106;
    /// Reads the versions of keys for `WATCH`.
    pub const BEGIN_WATCH: u8 = 107;
    /// Asks whether watched keys have stayed absent.
    pub const CHECK_ABSENCES: u8 = 108;
    /// Asks whether watched keys have moved, and where to.
    pub const TRACE_KEYS: u8 = 109;

    // The catalog and administration: 30 to 39.
    pub(crate) const CATALOG_KINDS: std::ops::Range<u8> = 30..40;
    pub(crate) const FETCH_CATALOG: u8 = 30;
    pub(crate) const COPY_CATALOG: u8 = 31;
    pub(crate) const CATALOG_VERSION: u8 = 32;
    pub(crate) const CHANGE_CATALOG: u8 = 33;
    pub(crate) const CHANGE_SHARDS: u8 = 34;
    pub(crate) const RETIRE: u8 = 35;
    pub(crate) const STATUS: u8 = 36;
    pub(crate) const OWNS: u8 = 37;
    pub(crate) const CHECK: u8 = 38;
    pub(crate) const REPAIR: u8 = 39;
    /// The calls that a removed shard may still send. From the replies it learns that it was removed.
    pub(crate) const AFTER_REMOVAL: [u8; 4] = [RANGES, FETCH_CATALOG, CATALOG_VERSION, SEEN];

    // Identity and agreement: 150 to 159.
    pub(crate) const SEEN: u8 = 150;
    pub(crate) const NODES: u8 = 151;
    pub(crate) const SETTINGS: u8 = 152;
    pub(crate) const CLOCK: u8 = 153;
    pub(crate) const HEALTH: u8 = 154;
    pub(crate) const FORMAT: u8 = 155;
    pub(crate) const ORIGINAL: u8 = 156;
    pub(crate) const BUILD: u8 = 157;
    /// Shows or changes the members of the receiving shard.
    pub const MEMBERS: u8 = 158;
    pub(crate) const LEAP: u8 = 159;

    // Snapshots of paged ranges: 170 to 179.
    pub(crate) const EXPIRE: u8 = 170;
    pub(crate) const KEEP: u8 = 171;
    pub(crate) const READ_KEPT: u8 = 172;
    /// Uses a snapshot that the receiver holds for a client.
    pub const SNAPSHOT: u8 = 173;

    /// Reserves keys for a client's transaction.
    pub const RESERVE: u8 = 180;
    /// Says that the store is watched.
    pub const WATCHED: u8 = 181;
    /// Asks for the counts of conflicts and of load.
    pub const TRAFFIC: u8 = 182;

    /// Wraps another request.
    pub(super) const WITH_CLIENT: u8 = 190;

    // The balancer: 140 to 149.
    pub(crate) const SURVEY: u8 = 140;
    pub(crate) const BALANCER: u8 = 141;

    // Moves: 40 to 49.
    pub(crate) const MOVE_JOBS: u8 = 40;
    pub(crate) const MOVE_OWNED: u8 = 41;
    pub(crate) const MOVE_SEND: u8 = 42;
    pub(crate) const MOVE_PROBE: u8 = 43;
    pub(crate) const MOVE_COPY: u8 = 44;
    pub(crate) const MOVE_OUTGOING: u8 = 45;

    // Watches: 120 to 139.
    pub(crate) const CHANGES: u8 = 120;
    pub(crate) const CHANGES_HEAD: u8 = 121;
    pub(crate) const TIMED_CHANGES: u8 = 122;
}

/// A request that a node of a shard serves.
pub trait Call: Wire + Clone + Send + Sync + 'static {
    /// One of [`kind`].
    const KIND: u8;
    /// The result of a call that succeeds.
    type Reply: Wire + Send + 'static;

    /// Whether the call may be sent again after an unknown outcome.
    fn is_repeatable(&self) -> bool;

    /// Whether a repeatable call changes state. If such a call fails but may have been served, its error is
    /// `outcome_unknown`.
    fn is_change(&self) -> bool {
        false
    }

    /// Whether the sender of a non-repeatable call can find out its outcome later, if the reply is lost.
    fn can_be_settled(&self) -> bool {
        false
    }

    /// Whether only the leader may serve the call.
    fn needs_leader(&self) -> bool {
        false
    }

    /// Whether a node that is shutting down still serves the call, because no other node can: the call is about this
    /// node, or about state that only it has, such as a pin. The shutdown does not wait for such a call.
    fn is_served_while_stopping(&self) -> bool {
        false
    }
}

/// The receiver's side of a call.
pub trait Serve: Call {
    /// The component that serves the call, once it is [registered](super::Rpc::register).
    type Server: Send + Sync + 'static;

    /// Serves the call in the shard that it was sent to. The errors `no_leader` and `shutting_down` must mean that it
    /// had no effect, because the sender then tries another node.
    fn serve(self, server: &Arc<Self::Server>) -> impl Future<Output = Result<Self::Reply>> + Send;
}

/// Declares a [`Call`]: its fields, kind, reply and flags. The fields are sent in their order. A flag is a method of
/// [`Call`], and its value is a `bool` or a closure of the call.
///
/// For a type that has its own encoding, `impl Name,` takes the place of the struct.
#[macro_export]
macro_rules! call {
    (
        $(#[$meta:meta])*
        $vis:vis struct $name:ident {
            $($(#[$field_meta:meta])* $field_vis:vis $field:ident: $type:ty,)*
        }
        $($properties:tt)*
    ) => {
        $(#[$meta])*
        #[derive(Clone, Debug)]
        $vis struct $name {
            $($(#[$field_meta])* $field_vis $field: $type,)*
        }

        firn_common::wire_struct!($name { $($field),* });
        $crate::call!(impl $name, $($properties)*);
    };
    (impl $name:ident, kind: $kind:expr, reply: $reply:ty, $($flags:tt)*) => {
        impl $crate::rpc::message::Call for $name {
            const KIND: u8 = $kind;
            type Reply = $reply;

            $crate::call!(@flags $($flags)*);
        }
    };
    (@flags) => {};
    (@flags $flag:ident: |$call:ident| $value:expr, $($rest:tt)*) => {
        fn $flag(&self) -> bool {
            let $call = self;
            $value
        }

        $crate::call!(@flags $($rest)*);
    };
    (@flags $flag:ident: $value:literal, $($rest:tt)*) => {
        $crate::call!(@flags $flag: |_call| $value, $($rest)*);
    };
}

pub use call;

/// What every response says about its shard.
#[derive(Clone, Debug)]
pub(crate) struct Header {
    pub(crate) leader: Option<NodeId>,
    /// The leader's address, if that is another node. The sender's catalog may not list that node yet, and updating the
    /// catalog itself needs a leader.
    pub(crate) leader_address: Option<String>,
    /// The shard's version, which is at least that of everything that the call has read or written.
    pub(crate) version: SeqNo,
}

pub(crate) fn encode_request<C: Call>(sender: ShardId, call: &C) -> Vec<u8> {
    let mut out = Vec::with_capacity(USUAL_BYTES);
    out.extend([VERSION, C::KIND]);
    call.put(&mut out);
    out.extend(sender.to_le_bytes());
    out
}

/// The kind, the sender's shard and the encoded call.
pub(crate) fn split_request(request: &[u8]) -> Option<(u8, ShardId, &[u8])> {
    let (kind, call) = request.strip_prefix(&[VERSION])?.split_first()?;
    let (call, sender) = call.split_last_chunk()?;
    Some((*kind, ShardId::from_le_bytes(*sender), call))
}

pub(crate) fn encode_response<R: Wire>(header: Header, result: &Result<R>) -> Vec<u8> {
    let mut out = Vec::with_capacity(USUAL_BYTES);
    out.push(VERSION);
    ((header.leader, header.leader_address), header.version).put(&mut out);
    result.put(&mut out);
    out
}

pub(crate) fn decode_response<R: Wire>(response: &[u8]) -> Option<(Header, Result<R>)> {
    let (header, result) = split_response(response)?;
    Some((header, Wire::from_bytes(result)?))
}

/// The header and the encoded result.
pub(super) fn split_response(response: &[u8]) -> Option<(Header, &[u8])> {
    let mut r = Reader::new(response.strip_prefix(&[VERSION])?);
    let ((leader, leader_address), version) = Wire::get(&mut r)?;
    let header = Header {
        leader,
        leader_address,
        version,
    };
    Some((header, r.rest()))
}
