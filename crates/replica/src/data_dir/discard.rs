//! The steps by which a node's directory loses its state and its log. `node::discard` explains why, and what a crash
//! between them leaves.

use firn_io::codec::Reader;

use super::DataDir;
use crate::codec::{get_option, put_option};
use crate::error::Result;
use crate::types::{LogId, Vote};

/// What a node remembers of the data that it has discarded, until it has caught up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Discarded {
    /// A committed entry beyond the end of the discarded log.
    floor: LogId,
    /// The last vote of the discarded log, until an empty log with that vote has replaced it.
    vote: Option<Vote>,
}

impl Discarded {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        self.floor.put(out);
        put_option(out, self.vote.as_ref(), |out, vote| vote.put(out));
    }

    pub(super) fn get(r: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            floor: LogId::get(r)?,
            vote: get_option(r, Vote::get)?,
        })
    }
}

impl DataDir {
    /// The entry that a log must reach to get this node's vote, if the node has discarded its data.
    pub(crate) fn floor(&self) -> Option<LogId> {
        Some(self.discarded?.floor)
    }

    /// The vote that a new log must get, if the log in the directory is a discarded one.
    pub(crate) fn vote_of_discarded_log(&self) -> Option<Vote> {
        self.discarded?.vote
    }

    /// Switches to an empty state, and marks the log as discarded. Both must be closed.
    pub(crate) fn discard(mut self, floor: LogId, vote: Vote) -> Result<()> {
        self.begin_state()?;
        self.discarded = Some(Discarded {
            floor: self.floor().map_or(floor, |earlier| earlier.max(floor)),
            vote: Some(vote),
        });
        self.switch(None)
    }

    /// Records that the log is not a discarded one, and durably ends at `last`.
    pub(crate) fn accept_log(&mut self, last: Option<LogId>) -> Result<()> {
        let before = self.discarded;
        let floor = self.floor().filter(|floor| last < Some(*floor));
        self.discarded = floor.map(|floor| Discarded { floor, vote: None });
        if self.discarded == before {
            return Ok(());
        }
        self.write()
    }
}
