//! Tells a client whether its slow requests are still being worked on.
//!
//! A client names each request in `KV-Call`. If no reply comes, it asks `/livez` for its running requests. That a node
//! answers would prove too little: a load balancer may have sent the request to another, or the reply may be lost.
//!
//! A probe needs no credentials. It shows only numbers, and only to whoever knows the client's random ID.

use std::collections::BTreeSet;
use std::time::Duration;

use firn_api::http::{KV_CALL, KV_CALLS, KV_NODE, KV_PROBE};
use firn_service::Core;
use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;
use tokio::time::timeout;

const CALL: HeaderName = HeaderName::from_static(KV_CALL);
const HEXADECIMAL: u32 = 16;
/// A probe lists only the oldest requests, because proxies limit the size of headers.
const MAX_LISTED: usize = 256;
/// A node that takes longer to reach its cluster lists nothing, so that its clients move on.
const MAX_BARRIER_WAIT: Duration = Duration::from_millis(500);

/// A client's ID, and its number for a request.
type CallId = (u64, u64);

/// The named requests whose replies have not begun.
#[derive(Debug)]
pub(crate) struct Calls {
    node: HeaderValue,
    running: Mutex<BTreeSet<CallId>>,
}

/// Keeps a request listed.
pub(super) struct Listed<'a> {
    calls: &'a Calls,
    id: CallId,
}

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        self.calls.running.lock().remove(&self.id);
    }
}

fn client_of(text: &str) -> Option<u64> {
    u64::from_str_radix(text, HEXADECIMAL).ok()
}

impl Calls {
    pub(crate) fn new(core: &Core) -> Self {
        Self {
            node: core.store().random().into(),
            running: Mutex::default(),
        }
    }

    /// Lists a request, if it has a name. One that cannot be parsed is ignored, like any hint.
    pub(super) fn list(&self, request: &HeaderMap) -> Option<Listed<'_>> {
        let (client, number) = request.get(CALL)?.to_str().ok()?.split_once('-')?;
        let id = (client_of(client)?, number.parse().ok()?);
        self.running.lock().insert(id);
        Some(Listed { calls: self, id })
    }

    /// Adds the answer to a probe to its reply, if the request is one.
    pub(super) async fn answer(&self, core: &Core, request: &HeaderMap, reply: &mut HeaderMap) {
        let Some(client) = request
            .get(KV_PROBE)
            .and_then(|value| client_of(value.to_str().ok()?))
        else {
            return;
        };
        let mut numbers = self.numbers_of(client);
        if !numbers.is_empty() {
            let barrier = timeout(MAX_BARRIER_WAIT, core.store().metadata_barrier());
            if !matches!(Box::pin(barrier).await, Ok(Ok(()))) {
                numbers.clear();
            }
        }
        reply.insert(KV_NODE, self.node.clone());
        if let Ok(list) = HeaderValue::try_from(numbers.join(",")) {
            reply.insert(KV_CALLS, list);
        }
    }

    fn numbers_of(&self, client: u64) -> Vec<String> {
        let running = self.running.lock();
        let own = running.range((client, 0)..=(client, u64::MAX));
        own.take(MAX_LISTED)
            .map(|(_, number)| number.to_string())
            .collect()
    }
}
