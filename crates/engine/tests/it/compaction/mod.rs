//! Flushes, compactions and the space that they reclaim.

mod background;
mod garbage;
mod manual;
mod parallel;
mod reclaim;
