//! The connection limit, and handling of `accept` errors.
//!
//! Connections and the store's files both use file descriptors. The store cannot write without one, so connections are
//! limited to a share of the process's descriptors.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use firn_peer::AcceptBackoff;
use firn_service::pool::Pool;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::net::backlog::{Accepted, Backlog, Starting};
use crate::net::reserve::{Place, Reserve};
use crate::telemetry::metrics::Metrics;

/// Client connections may use three quarters of the descriptors, minus this many. The engine has its own share, and the
/// rest is for the WAL, flushes, compactions and peer connections.
const RESERVED_DESCRIPTORS: u64 = 32;
/// Minimum interval between log lines about `accept` errors, or about the limit.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Idle time before TCP keepalive probes start, as in Redis.
const KEEPALIVE: Duration = Duration::from_secs(300);

/// A client that abandons a read connects again. Receiving thousands of those a second would leave no time to serve
/// them. So a listener pauses for a millisecond after this many abandoned reads, and they leave its backlog instead.
const ABANDONED_PER_PAUSE: u64 = 2;
/// A listener owes pauses for at most this many reads, so that it is fast again soon after an overload.
const MAX_ABANDONED_OWED: u64 = 256;

/// Returns the connection limit: `configured`, or less if the open file limit requires it.
pub(crate) fn max_connections(configured: u64, max_open_files: Option<u64>) -> u64 {
    let fd_limit = max_open_files.map_or(u64::MAX, |files| {
        (files / 4 * 3).saturating_sub(RESERVED_DESCRIPTORS)
    });
    if configured > fd_limit {
        tracing::info!(
            "serving at most {fd_limit} connections instead of {configured} (limits.connections), because the open \
             file limit is {}: raise LimitNOFILE or `ulimit -Hn` for more",
            max_open_files.unwrap_or_default()
        );
    }
    configured.min(fd_limit).max(1)
}

/// Tracks the `accept` errors of one listener.
#[derive(Debug, Default)]
pub(crate) struct AcceptErrors {
    /// Errors since the last log line.
    unlogged: u64,
    logged_at: Option<Instant>,
    backoff: AcceptBackoff,
}

impl AcceptErrors {
    /// Counts an error, logs it at a limited rate, and backs off unless an immediate retry can succeed.
    pub(crate) async fn record(&mut self, error: &io::Error, metrics: Option<&Metrics>) {
        if let Some(metrics) = metrics {
            metrics.failed_accepts.inc();
        }
        self.unlogged += 1;
        if self.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            self.logged_at = Some(Instant::now());
            let failures = std::mem::take(&mut self.unlogged);
            tracing::warn!(%error, failures, "cannot accept connections; trying again");
        }
        self.backoff.after(error).await;
    }
}

/// A slot in the connection limit, released on drop.
#[derive(Debug)]
pub(crate) struct ConnectionSlot(Arc<Metrics>);

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.0.connections.dec();
    }
}

/// What a new connection gets.
#[derive(Debug)]
pub(crate) enum Admission {
    WithinLimit(ConnectionSlot),
    BeyondLimit(Arc<Place>),
}

/// A connection that will be served.
#[derive(Debug)]
pub(crate) struct Admitted {
    pub(crate) accepted: Accepted,
    pub(crate) admission: Admission,
    pub(crate) starting: Starting,
}

/// Enforces the connection limit for a front end.
#[derive(Debug)]
pub(crate) struct ConnectionLimiter {
    metrics: Arc<Metrics>,
    max_connections: u64,
    backlog: Backlog,
    /// The part of [`Pool::abandoned_reads`] for which the listener has paused.
    abandoned_reads: u64,
    reserve: Reserve,
    limit_logged_at: Option<Instant>,
    failures: AcceptErrors,
}

impl ConnectionLimiter {
    pub(crate) fn new(
        metrics: &Arc<Metrics>,
        max_connections: u64,
        refusal: Option<String>,
    ) -> Self {
        Self {
            metrics: Arc::clone(metrics),
            max_connections,
            backlog: Backlog::new(refusal),
            abandoned_reads: 0,
            reserve: Reserve::default(),
            limit_logged_at: None,
            failures: AcceptErrors::default(),
        }
    }

    /// Waits for the next connection that is worth serving. Cancel-safe.
    pub(crate) async fn accept(
        &mut self,
        listeners: &[&TcpListener],
        pool: &Pool,
    ) -> io::Result<Accepted> {
        if pool.abandoned_reads() >= self.abandoned_reads + ABANDONED_PER_PAUSE {
            let forgiven = pool.abandoned_reads().saturating_sub(MAX_ABANDONED_OWED);
            self.abandoned_reads = self.abandoned_reads.max(forgiven) + ABANDONED_PER_PAUSE;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let open = self.metrics.connections.get() as usize;
        self.backlog
            .next(listeners, open, self.max_connections as usize)
            .await
    }

    /// Admits an accepted connection. Returns `None` if `accept` failed or the reserve is full too.
    pub(crate) async fn admit(&mut self, accepted: io::Result<Accepted>) -> Option<Admitted> {
        let metrics = &self.metrics;
        let accepted = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                self.failures.record(&error, Some(metrics)).await;
                return None;
            }
        };
        let starting = self.backlog.start();
        // Disable Nagle's algorithm, so that small replies do not wait for earlier ACKs.
        let _ = accepted.stream.set_nodelay(true);
        if metrics.connections.get() >= i64::try_from(self.max_connections).unwrap_or(i64::MAX) {
            if self
                .limit_logged_at
                .is_none_or(|at| at.elapsed() >= LOG_INTERVAL)
            {
                self.limit_logged_at = Some(Instant::now());
                tracing::warn!(
                    limit = self.max_connections,
                    "reached limits.connections; refusing new connections, except for health probes, metrics and \
                     other nodes. Close idle connections, or raise the limit"
                );
            }
            let Some(place) = self.reserve.take(metrics.refused_connections.clone()).await else {
                metrics.refused_connections.inc();
                return None;
            };
            let admission = Admission::BeyondLimit(Arc::new(place));
            return Some(Admitted {
                accepted,
                admission,
                starting,
            });
        }
        // Keepalive frees the slots of dead clients, and keeps idle connections alive through NATs and firewalls.
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE);
        let _ = SockRef::from(&accepted.stream).set_tcp_keepalive(&keepalive);
        metrics.connections.inc();
        let admission = Admission::WithinLimit(ConnectionSlot(Arc::clone(metrics)));
        Some(Admitted {
            accepted,
            admission,
            starting,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_connection_limit_reserves_descriptors_for_the_store() {
        assert_eq!(max_connections(20_000, None), 20_000);
        assert_eq!(max_connections(20_000, Some(1 << 20)), 20_000);
        assert_eq!(max_connections(20_000, Some(1024)), 736);
        assert_eq!(max_connections(10, Some(1024)), 10);
        assert_eq!(max_connections(10, Some(3)), 1);
    }
}
