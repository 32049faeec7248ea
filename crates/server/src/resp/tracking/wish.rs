//! The options of `CLIENT TRACKING`.

/// Which keys are tracked for a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Keys {
    /// Default mode: all keys that the client reads.
    #[default]
    Read,
    /// `OPTIN`: keys read directly after `CLIENT CACHING YES`.
    Chosen,
    /// `OPTOUT`: all keys read, except directly after `CLIENT CACHING NO`.
    NotRefused,
    /// `BCAST`: all keys with these prefixes, whether read or not.
    Prefixes(Vec<Vec<u8>>),
}

/// The tracking options of a client.
#[derive(Clone, Debug, Default)]
pub struct Wish {
    /// The tracking mode.
    pub keys: Keys,
    /// `REDIRECT`: the client ID that receives the invalidations instead.
    pub redirect: Option<u64>,
    /// `NOLOOP`: no invalidations for the client's own writes.
    pub no_loop: bool,
    /// Whether `CLIENT CACHING` applies to the next command.
    pub is_exception: bool,
}

impl Wish {
    /// Whether the keys that the next command reads are tracked.
    pub fn notes_reads(&self) -> bool {
        match self.keys {
            Keys::Read => true,
            Keys::Chosen => self.is_exception,
            Keys::NotRefused => !self.is_exception,
            Keys::Prefixes(_) => false,
        }
    }
}
