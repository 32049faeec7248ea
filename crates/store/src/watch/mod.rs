//! What the watches of one server and those over shards have in common.
//!
//! | Module | Contents |
//! |---|---|
//! | `client` | when a stalled watch loses its memory |
//! | `contact` | ends the watches of a node that is cut off |
//! | `memory` | the watches' part of the budget |
//! | `index` | finds the watches that a change concerns |
//! | `sink` | the changes, and the interface of their receiver |

pub mod client;
pub mod contact;
pub mod index;
pub mod memory;
pub mod sink;
