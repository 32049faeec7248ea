//! A login ends with its credential, and no secret is shown to anyone.
