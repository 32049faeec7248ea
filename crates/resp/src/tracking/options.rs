//! The options of `CLIENT TRACKING`.

use std::collections::BTreeSet;

use firn_engine::key::prefix_end;
use firn_service::Caller;
use firn_service::access::Right;
use firn_service::error::Result;
use firn_service::redis::database_name;

/// Which keys are tracked for a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum TrackingMode {
    /// Default mode: all keys that the client reads.
    #[default]
    Read,
    /// `OPTIN`: keys read directly after `CLIENT CACHING YES`.
    OptIn,
    /// `OPTOUT`: all keys read, except directly after `CLIENT CACHING NO`.
    OptOut,
    /// `BCAST`: all keys with these prefixes, whether read or not.
    Broadcast(Vec<Vec<u8>>),
}

/// The tracking options of a client.
#[derive(Clone, Debug, Default)]
pub struct TrackingOptions {
    /// The tracking mode.
    pub keys: TrackingMode,
    /// With `BCAST`: the databases in which the user may not read all of the prefixes, and gets no invalidations.
    pub hidden_databases: BTreeSet<usize>,
    /// `REDIRECT`: the client ID that receives the invalidations instead.
    pub redirect: Option<u64>,
    /// `NOLOOP`: no invalidations for the client's own writes.
    pub no_loop: bool,
    /// Whether `CLIENT CACHING` applies to the next command.
    pub has_caching_override: bool,
}

impl TrackingOptions {
    /// The prefixes of a `BCAST` client. Other clients have none.
    pub(super) fn prefixes(&self) -> &[Vec<u8>] {
        match &self.keys {
            TrackingMode::Broadcast(prefixes) => prefixes,
            _ => &[],
        }
    }

    /// Requires `read` on all prefixes in a database, because `BCAST` reveals the names of their keys.
    pub(crate) fn check_prefixes(&self, caller: &Caller, db: usize) -> Result<()> {
        let scope = caller.scope(&database_name(db));
        self.prefixes().iter().try_for_each(|prefix| {
            scope.need_range(Right::Read, prefix, prefix_end(prefix).as_deref())
        })
    }

    /// Whether the keys that the next command reads are tracked.
    pub fn tracks_reads(&self) -> bool {
        match self.keys {
            TrackingMode::Read => true,
            TrackingMode::OptIn => self.has_caching_override,
            TrackingMode::OptOut => !self.has_caching_override,
            TrackingMode::Broadcast(_) => false,
        }
    }
}
