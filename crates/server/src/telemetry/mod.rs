//! What the server records about itself.

pub mod history;
