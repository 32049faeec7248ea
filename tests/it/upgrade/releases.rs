//! The earlier releases that this build must stay compatible with.

use std::path::PathBuf;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Release {
    /// Format version 1: only strings, no users.
    First,
    /// Format version 3: Redis data types, scripts and users.
    Second,
    /// Format version 5: rank indexes and shards.
    Third,
    /// Version 0.1.1, with format version 7.
    Fourth,
    /// Version 0.1.2, with format version 8: JSON documents and secondary indexes.
    Fifth,
    /// Version 0.1.3, with format version 9: receipts of writes, and generations of indexes.
    Sixth,
    /// Version 0.1.4, also with format version 9.
    Seventh,
    /// Version 0.1.5, also with format version 9.
    Previous,
}

impl Release {
    pub(crate) fn commit(self) -> &'static str {
        match self {
            Self::First => "f80d08f",
            Self::Second => "85ffdcf",
            Self::Third => "ca96fc6",
            Self::Fourth => "9cb12102",
            Self::Fifth => "4d1be250",
            Self::Sixth => "6a604d8a",
            Self::Seventh => "d9f3b6d7",
            Self::Previous => "6e2f328a",
        }
    }

    /// The release's `firn` binary. Fails the test unless `cargo xtask compat` has provided it.
    pub(crate) fn binary(self) -> PathBuf {
        let variable = match self {
            Self::First => "FIRN_FIRST_RELEASE",
            Self::Second => "FIRN_SECOND_RELEASE",
            Self::Third => "FIRN_THIRD_RELEASE",
            Self::Fourth => "FIRN_FOURTH_RELEASE",
            Self::Fifth => "FIRN_FIFTH_RELEASE",
            Self::Sixth => "FIRN_SIXTH_RELEASE",
            Self::Seventh => "FIRN_SEVENTH_RELEASE",
            Self::Previous => "FIRN_PREVIOUS_RELEASE",
        };
        let commit = self.commit();
        let path = std::env::var_os(variable).unwrap_or_else(|| {
            panic!("{variable} must name the binary of commit {commit}; run `cargo xtask compat`")
        });
        path.into()
    }
}
