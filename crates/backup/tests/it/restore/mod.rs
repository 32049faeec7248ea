//! Restores to a point in time.

mod model;
mod point_in_time;
mod resume;
mod times;
