//! The options of `CLIENT TRACKING`.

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
