//! Too little memory, disk space, disk speed or file descriptors.

mod backpressure;
mod exhaustion;
mod frozen;
mod paging;
mod room;
mod space;
