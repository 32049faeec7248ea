//! The subcommands: their input, output and messages.

mod append;
mod config_check;
mod demo;
pub(crate) mod foreign_files;
mod hints;
mod indexes;
mod local_commands;
mod node_dir;
mod top;
mod usability;
