//! Operations on all files of a database: recovery, checkpoints, verification, repair and inspection.

pub mod checkpoint;
pub mod inspect;
pub mod peer_repair;
pub mod recovery;
pub mod repair;
pub mod verify;
