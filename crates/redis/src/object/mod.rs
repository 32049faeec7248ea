//! A value of any type as a whole: `DUMP`, `RESTORE`, `MEMORY USAGE` and `OBJECT ENCODING`.

pub(crate) mod dump;
pub(crate) mod encoding;
pub mod restore;
