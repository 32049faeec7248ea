//! Alerts and the health of members.

pub(crate) mod alerts;
mod member_health;
