//! Which node of a cluster sends the log while the leader changes.
//!
//! A node knows only the newest changes, and after a restart only those since its last flush. So a new leader may lack
//! what comes next in the place while a follower has it. Two rules keep a chain whole where that is possible:
//!
//! * After a change of leader every node sends what it has. It stops no sooner than it has reached the place.
//! * A new leader that lacks what comes next waits for the others, then begins a new chain. Only time in which the
//!   node reaches the place counts as waited, and further elections do not begin the wait anew.

use std::time::Duration;

/// For how long a leader counts as new, and how long it waits for others to send what it lacks.
pub const HANDOVER: Duration = Duration::from_secs(15);
/// Of the time between two looks at the place no more than this counts as waited: the rest was an outage.
const MOST_COUNTED: Duration = Duration::from_secs(5);

/// What a server has to do with the backups of its store now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// It sends them.
    Sends {
        /// It leads for a short time, and others may have changes that it lacks.
        is_new: bool,
    },
    /// Another one leads for a short time. This one sends what it knows from before.
    Helps,
    /// Another one sends them.
    Rests,
}

/// What a node remembers of a change of leader, until it has gone on with the log.
#[derive(Debug, Default)]
pub(crate) struct Handover {
    is_open: bool,
    /// Its last attempt reached the place, and it lacked what comes next there.
    has_lacked: bool,
    /// When it last found that, by the monotonic clock.
    lacked_at: Option<Duration>,
    waited: Duration,
}

impl Handover {
    /// Begins an attempt. Returns the duty of a node whose role in the cluster alone would give it this one.
    pub(crate) fn duty(&mut self, by_role: Duty) -> Duty {
        self.is_open |= matches!(by_role, Duty::Helps | Duty::Sends { is_new: true });
        let has_lacked = std::mem::take(&mut self.has_lacked);
        match by_role {
            Duty::Sends { .. } => Duty::Sends {
                is_new: self.is_open && self.waited < HANDOVER,
            },
            Duty::Rests if !self.is_open || has_lacked => {
                self.end();
                Duty::Rests
            }
            Duty::Rests | Duty::Helps => Duty::Helps,
        }
    }

    /// The node has reached the place, and lacks what comes next there.
    pub(crate) fn lacks(&mut self, now: Duration) {
        let before = self.lacked_at.replace(now).unwrap_or(now);
        self.waited += now.saturating_sub(before).min(MOST_COUNTED);
        self.has_lacked = true;
    }

    /// The node has gone on with the log.
    pub(crate) fn end(&mut self) {
        *self = Self::default();
    }
}
