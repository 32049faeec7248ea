//! Ends the watches of a node that is cut off from its cluster. Otherwise their clients would see no changes, and
//! conclude that nothing is being written.

use firn_api::code::Code;
use firn_common::BoxFuture;

use crate::backend::{Backend, Consistency};
use crate::error::{Error, RETRY_LATER_MS, Result};

fn cut_off_error() -> Error {
    let detail = "this node has no contact with a quorum, or cannot keep up with it, so it may lack changes; \
                  resume the watch on another node";
    Error {
        retry_after_ms: Some(RETRY_LATER_MS),
        ..Error::new(Code::NoLeader, detail)
    }
}

/// Resolves to the error for a watch once this node is found to be cut off. Never resolves on a standalone server.
pub fn cut_off(backend: &Backend) -> BoxFuture<'_, Error> {
    let Some(node) = backend.node() else {
        return Box::pin(std::future::pending());
    };
    let cut_off = node.cut_off();
    Box::pin(async move {
        cut_off.await;
        cut_off_error()
    })
}

/// Waits until this node has all acknowledged writes.
///
/// # Errors
/// `no_leader`, as soon as this node is found to be cut off.
pub fn catch_up(backend: &Backend) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        tokio::select! {
            biased;
            passed = backend.scan_barrier(Consistency::Linearizable) => passed,
            error = cut_off(backend) => Err(error),
        }
    })
}

/// Checks the contact without waiting, for a caller that repeatedly asks for changes.
///
/// # Errors
/// `no_leader` while this node is cut off.
pub fn require_contact(backend: &Backend) -> Result<()> {
    match backend.node() {
        Some(node) if node.is_cut_off() => Err(cut_off_error()),
        _ => Ok(()),
    }
}
