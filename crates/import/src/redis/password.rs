//! The password for a source, which may be a token that is renewed while a migration runs.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Reads the newest password. `None` if there is none at the moment.
pub type ReadPassword = dyn Fn() -> Option<Vec<u8>> + Send + Sync;

struct State {
    current: Vec<u8>,
    was_accepted: bool,
}

/// A password. Clones share its state.
#[derive(Clone, derive_more::Debug)]
#[debug("Password")]
pub struct Password {
    state: Arc<Mutex<State>>,
    renew: Option<Arc<ReadPassword>>,
}

impl Password {
    /// A password that never changes.
    pub fn fixed(password: Vec<u8>) -> Self {
        let state = State {
            current: password,
            was_accepted: false,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            renew: None,
        }
    }

    /// A password that is read again for every connection.
    pub fn renewed_by(first: Vec<u8>, renew: Arc<ReadPassword>) -> Self {
        Self {
            renew: Some(renew),
            ..Self::fixed(first)
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The newest password. A file that is being rewritten may be missing or empty, so the last one is kept.
    pub(super) fn current(&self) -> Vec<u8> {
        let renewed = self.renew.as_ref().and_then(|renew| renew());
        let mut state = self.state();
        if let Some(renewed) = renewed.filter(|renewed| !renewed.is_empty()) {
            state.current = renewed;
        }
        state.current.clone()
    }

    pub(super) fn record_acceptance(&self) {
        self.state().was_accepted = true;
    }

    /// Whether a rejected password may just be an expired token that is about to be renewed: it is renewable, and was
    /// accepted before.
    pub(super) fn may_be_renewed(&self) -> bool {
        self.renew.is_some() && self.state().was_accepted
    }
}
