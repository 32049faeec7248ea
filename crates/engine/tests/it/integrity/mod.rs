//! Damaged files: finding, inspecting and repairing them.

mod damage;
mod inspect;
mod repair;
mod verify;
