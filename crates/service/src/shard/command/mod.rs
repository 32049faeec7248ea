//! Redis commands in a sharded store.
//!
//! A command, transaction or script runs in the executor of one shard: the one that owns its first key. There, each
//! access is checked against the shard's state, and the first that fails decides what happens:
//!
//! | The access fails because | The router |
//! |---|---|
//! | the shard owns no key that the command has used | sends the command to the owner of that key |
//! | an intent or a move holds the key | waits for the lock, and sends the command again |
//! | the shard owns an earlier key, but not this one | runs it as a transaction over shards, or with `spread` |
//!
//! So undeclared keys need no special case, and stale routes can delay a command but never fail it.
//!
//! | Module | Contents |
//! |---|---|
//! | `remote` | runs a request in another shard, exactly once |
//! | `scripts` | scripts and functions: their sources, the catalog, `SCRIPT KILL` |
//! | `counts` | counts and samples the keys of all shards |
//! | `ranges` | `KEYS`, `SCAN` and the range reads |
//! | `spread` | the commands that work on keys of several shards without a transaction |
//! | `publish` | carries the calls of pub/sub to other shards |
//! | `router` | chooses the shard, and retries |
//!
//! # Invariants
//!
//! 1. **No reply comes from partial data.** A shard answers only for keys that it owned, without an intent, in the
//!    state that the reply was validated against.
//! 2. **A request that may have taken effect in a shard goes to no other** until that shard has returned its stored
//!    reply, or has recorded durably that it will never take effect there.
//! 3. **A pipeline keeps its order.** A response covers one run of commands with the same owner, and the front end
//!    sends the rest afterwards.
//! 4. **Log indexes do not leave their shard.** A response from another shard has none.
//!
//! Nothing here is stored, apart from the replies of [`crate::dedup`].

pub(super) mod counts;
pub(super) mod publish;
mod ranges;
pub(super) mod remote;
mod router;
pub(super) mod scripts;
mod spread;
