//! `CLIENT TRACKING`: invalidations for client-side caching.
//!
//! Before a client reads a key, the key and its version are registered for that client. Changes come from the
//! changefeed, so writes through every protocol and node are covered. A client gets one invalidation per key, and
//! another only after it has read the key again. A `BCAST` client gets one for every change under its prefixes.
//!
//! The changefeed lags behind the replies to writes. So that a client never reads its cache after its own write, the
//! keys of its write commands are invalidated together with their replies.
//!
//! When in doubt, too much is invalidated. A range delete or a failure of the changefeed invalidates every client's
//! whole cache. Expiry causes no change, so it is detected from the registered expiry time, or by `resp::expired`.
//!
//! | Module | Owns |
//! |---|---|
//! | [`options`] | a client's tracking options |
//! | [`table`] | the readers of each key |
//! | `follow` | the changefeed task |
//! | `commands` | `CLIENT TRACKING` and related commands |

pub(crate) mod commands;
pub(crate) mod follow;
pub mod options;
pub mod table;
