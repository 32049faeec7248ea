//! What is uploaded, and by which node.

pub(crate) mod chunks;
mod handover;
