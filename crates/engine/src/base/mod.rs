//! Types that every part of the engine may use: errors, options, keys, batches and file names.

pub mod batch;
pub(crate) mod callback;
pub(crate) mod dir_lock;
pub mod directory;
pub(crate) mod error;
pub(crate) mod event;
pub mod filenames;
pub mod formats;
pub mod key;
pub(crate) mod log_space;
pub mod options;
pub mod planted;
pub(crate) mod prefetch;
pub(crate) mod read_set;
pub(crate) mod sync;
pub(crate) mod target;
#[cfg(test)]
pub(crate) mod test_stepper;
