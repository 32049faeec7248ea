//! What the server records about itself.

pub mod history;
pub mod task_health;
