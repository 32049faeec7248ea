//! The process of `firn serve`, and the files that deploy it.

#[cfg(target_os = "linux")]
mod crowd;
#[cfg(target_os = "linux")]
mod denied;
mod deploy;
mod image;
mod lifecycle;
mod open_file_limit;
mod output;
mod startup;
