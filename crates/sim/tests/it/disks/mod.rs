//! Disks that are full, slow or damaged.

mod full_or_lossy;
mod peer_repair;
mod slow;
mod snapshots;
mod space;
