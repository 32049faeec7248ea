//! Too little memory, disk space, disk speed or file descriptors.

mod backpressure;
mod exhaustion;
mod paging;
mod room;
mod space;
