//! A value of any type as a whole, or in parts: for dumps, restores and estimates of its size.

pub mod by_type;
pub mod dump;
pub mod part;
