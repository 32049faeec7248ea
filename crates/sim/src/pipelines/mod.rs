//! Random Redis pipelines, sent as bytes to the front end of any node, and the judge of their replies.
//!
//! | Module | Job |
//! |---|---|
//! | `wire` | encodes commands and decodes replies |
//! | `model` | what commands do to a pair of keys, in the order of each connection |
//! | `generator` | makes pipelines |
//! | `judge` | matches replies with commands, and checks the history of each pair |
//! | `clients` | connections, which cut their bytes at random places and sometimes leave |
//! | `departures` | clients that leave during a write with messages, and their judge |
//! | [`swarm`] | one run: no faults, then brief outages, then all faults |

mod clients;
mod departures;
mod generator;
mod judge;
mod model;
pub mod swarm;
mod wire;
