//! Operations on all files of a database: recovery, checkpoints, verification, repair and inspection.

pub(crate) mod checkpoint;
pub mod inspect;
pub(crate) mod peer_repair;
pub(crate) mod recovery;
pub(crate) mod repair;
pub mod verify;
