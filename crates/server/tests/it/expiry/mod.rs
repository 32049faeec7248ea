//! Expiry and the clock.

mod transactions;
mod wall_clock;
