//! A script cannot crash, hang or starve the server.
