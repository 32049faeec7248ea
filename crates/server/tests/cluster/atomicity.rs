//! A failed command changes nothing, also through a follower.
