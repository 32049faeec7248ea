//! The process of `firn serve`, and the files that deploy it.

mod deploy;
mod lifecycle;
mod open_file_limit;
mod output;
mod startup;
