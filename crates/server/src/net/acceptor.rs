//! Keeps new connections from crowding out the open ones.
//!
//! A request on a new connection costs about three times as much as one on an open connection. After a pause, every
//! client has timed out and connects again. A server at half of its capacity then never catches up: it answers clients
//! that have left, while the next ones time out (a *metastable failure*). Two things prevent that:
//!
//! 1. Only so many new connections wait for the event loops at a time, and very few once clients are leaving. The
//!    others stay in the kernel's backlog, where they cost nothing, so the open connections are still served in time.
//! 2. While that backlog stands, it follows the rule of a [line](firn_service::line). A client that has given up gets a
//!    fixed refusal, unparsed. From then on, a connection is late when it has used half of its time, because it may
//!    have to wait again. It is refused if it has stated that time, and deferred if the time is an estimate.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd as _;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use firn_api::http::KV_TIMEOUT;
use firn_io::hangup::last_heard;
use firn_service::budget::MAX_STALL;
use firn_service::line::{Estimate, deferral, has_given_up};
use socket2::SockRef;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

/// The backlog stands if it was not empty for so many connections. At least as many may wait for the event loops.
const BATCH: usize = 32;
/// The event loops are behind if a new connection has waited for them for so long.
const MAX_LOOP_DELAY: Duration = Duration::from_millis(80);
/// While clients are leaving, only so many may wait there.
const SMALL_BATCH: usize = 4;
/// Enough for the head of a usual request.
const HEAD_BYTES: usize = 2 << 10;

/// A connection that was taken from the backlog.
#[derive(Debug)]
pub(crate) struct Accepted {
    pub(crate) stream: TcpStream,
    pub(crate) peer: SocketAddr,
    /// The index of its listener.
    pub(crate) listener: usize,
    /// How long its request is known to have waited.
    pub(crate) waited: Duration,
}

/// Counts a connection that its event loop has not run yet.
#[derive(Debug)]
pub(crate) struct Starting {
    since: Instant,
    started: mpsc::UnboundedSender<Duration>,
}

impl Starting {
    /// Waits until the event loop has served the connections that are ready now.
    pub(crate) async fn wait(self) {
        tokio::task::yield_now().await;
    }
}

impl Drop for Starting {
    fn drop(&mut self) {
        // This fails if the backlog has stopped waiting.
        let _ = self.started.send(self.since.elapsed());
    }
}

/// The backlog of a front end's listeners.
#[derive(Debug)]
pub(crate) struct Backlog {
    /// `None` with TLS.
    refusal: Option<String>,
    starting: usize,
    started: (
        mpsc::UnboundedSender<Duration>,
        mpsc::UnboundedReceiver<Duration>,
    ),
    /// How long the last of those has waited.
    loop_delay: Duration,
    /// The connections since the backlog was last empty.
    accepted_in_a_row: usize,
    estimate: Estimate,
    /// With the end of each deferral.
    deferred: VecDeque<(Instant, Accepted)>,
}

impl Backlog {
    pub(crate) fn new(refusal: Option<String>) -> Self {
        Self {
            refusal,
            starting: 0,
            loop_delay: Duration::ZERO,
            started: mpsc::unbounded_channel(),
            accepted_in_a_row: 0,
            estimate: Estimate::default(),
            deferred: VecDeque::new(),
        }
    }

    /// Counts a connection that is passed to an event loop.
    pub(crate) fn start(&mut self) -> Starting {
        self.starting += 1;
        Starting {
            since: Instant::now(),
            started: self.started.0.clone(),
        }
    }

    /// How many new connections may wait for the event loops, beside `open` ones.
    fn max_starting(&self, open: usize) -> usize {
        if self.estimate.get(Instant::now()).is_some() {
            // Clients are leaving. If the open connections got too little time, their clients would leave too.
            SMALL_BATCH
        } else if self.loop_delay > MAX_LOOP_DELAY {
            BATCH
        } else {
            BATCH + open / 2
        }
    }

    /// Waits for the next connection to serve, if `open` of `limit` connections are open. Cancel-safe.
    pub(crate) async fn next(
        &mut self,
        listeners: &[&TcpListener],
        open: usize,
        limit: usize,
    ) -> io::Result<Accepted> {
        while !self.started.1.is_empty() || self.starting >= self.max_starting(open) {
            if let Ok(Some(delay)) = tokio::time::timeout(MAX_STALL, self.started.1.recv()).await {
                self.loop_delay = delay;
                self.starting -= 1;
            } else {
                // An event loop that is stuck must not keep connections from the others.
                self.started = mpsc::unbounded_channel();
                self.starting = 0;
            }
        }
        loop {
            consume_budget().await;
            let is_full = open + self.deferred.len() >= limit;
            let (accepted, was_deferred) =
                poll_fn(|cx| self.poll_next(listeners, is_full, cx)).await?;
            if !was_deferred && self.accepted_in_a_row <= BATCH {
                return Ok(accepted);
            }
            if let Some(accepted) = self.judge(accepted, was_deferred) {
                return Ok(accepted);
            }
        }
    }

    /// Takes a connection, and says whether it was deferred.
    fn poll_next(
        &mut self,
        listeners: &[&TcpListener],
        is_full: bool,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<(Accepted, bool)>> {
        if let Some((_, accepted)) = self
            .deferred
            .pop_front_if(|(end, _)| is_full || Instant::now() >= *end)
        {
            return Poll::Ready(Ok((accepted, true)));
        }
        self.accepted_in_a_row += 1;
        // The first listener changes each time, so that a busy one does not starve the others.
        for offset in 0..listeners.len() {
            let listener = (self.accepted_in_a_row + offset) % listeners.len();
            if let Poll::Ready((stream, peer)) = poll_accept(listeners[listener], cx)? {
                let accepted = Accepted {
                    stream,
                    peer,
                    listener,
                    waited: Duration::ZERO,
                };
                return Poll::Ready(Ok((accepted, false)));
            }
        }
        self.accepted_in_a_row = 0;
        match self.deferred.pop_back() {
            Some((_, accepted)) => Poll::Ready(Ok((accepted, true))),
            None => Poll::Pending,
        }
    }

    /// Returns the connection, unless it is refused or deferred.
    fn judge(&mut self, mut accepted: Accepted, was_deferred: bool) -> Option<Accepted> {
        let now = Instant::now();
        let Some(heard) = last_heard(accepted.stream.as_raw_fd()) else {
            return Some(accepted);
        };
        let age = heard.since_data;
        if has_given_up(heard) {
            if !was_deferred {
                self.estimate
                    .record(age - heard.since_close.unwrap_or_default(), now);
            }
            self.refuse(&accepted.stream);
            return None;
        }
        let mut head = [0; HEAD_BYTES];
        let count = accepted.stream.peek(&mut head).unwrap_or(0);
        if is_urgent(&head[..count]) {
            return Some(accepted);
        }
        if let Some(timeout) = timeout_in(&head[..count]) {
            if age > timeout {
                self.estimate.record(timeout, now);
            }
            if age > timeout / 2 && self.estimate.get(now).is_some() {
                self.refuse(&accepted.stream);
                return None;
            }
            accepted.waited = age;
        } else if !was_deferred
            && let Some(timeout) = self.estimate.get(now)
            && let Some(time) = deferral(age, timeout, timeout / 2)
        {
            self.deferred.push_back((now + time, accepted));
            return None;
        }
        Some(accepted)
    }

    /// Answers a client, which may have closed only its sending half. Errors mean that it is gone.
    fn refuse(&self, mut stream: &TcpStream) {
        if let Some(refusal) = &self.refusal {
            // Closing with unread input would reset the connection.
            let _ = stream.read(&mut [0; HEAD_BYTES]);
            // The refusal and the close then share one packet.
            #[cfg(target_os = "linux")]
            let _ = SockRef::from(stream).set_tcp_cork(true);
            let _ = stream.write(refusal.as_bytes());
        }
    }
}

/// Accepts a connection. If one is waiting, this saves registering it with the runtime, which may never serve it.
fn poll_accept(
    listener: &TcpListener,
    cx: &mut Context<'_>,
) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
    if let Ok((socket, peer)) = SockRef::from(listener).accept()
        && let Some(peer) = peer.as_socket()
    {
        let stream = TcpStream::from(socket);
        stream.set_nonblocking(true)?;
        return Poll::Ready(Ok((stream, peer)));
    }
    let (stream, peer) = ready!(listener.poll_accept(cx))?;
    Poll::Ready(Ok((stream.into_std()?, peer)))
}

/// Whether these are the first bytes of a probe, or of a request that operators and other nodes need under overload.
pub(crate) fn is_urgent(input: &[u8]) -> bool {
    const PATHS: [&str; 5] = ["/livez", "/readyz", "/health", "/metrics", "/v1/cluster"];
    let path = input.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
    PATHS
        .iter()
        .any(|urgent| path.starts_with(urgent.as_bytes()))
}

/// The `KV-Timeout` in the first bytes of a request.
fn timeout_in(input: &[u8]) -> Option<Duration> {
    let mut lines = input.split_inclusive(|byte| *byte == b'\n');
    if !lines.next()?.ends_with(b" HTTP/1.1\r\n") {
        return None;
    }
    for line in lines {
        // The head ends with a line that has no colon.
        let (name, value) = str::from_utf8(line)
            .ok()?
            .strip_suffix("\r\n")?
            .split_once(':')?;
        if name.eq_ignore_ascii_case(KV_TIMEOUT) {
            return value.trim().parse().ok().map(Duration::from_millis);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_header_states_a_timeout() {
        let head = "PUT / HTTP/1.1\r\nHost: a\r\n";
        let timeout = |rest| timeout_in(format!("{head}{rest}").as_bytes());
        assert_eq!(
            timeout("KV-Timeout: 250\r\n"),
            Some(Duration::from_millis(250))
        );
        assert_eq!(timeout("KV-Timeout: 25"), None);
        assert_eq!(timeout("\r\nKV-Timeout: 250\r\n"), None);
        assert_eq!(timeout_in(b"PING\r\nKV-Timeout: 250\r\n"), None);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_standing_backlog_refuses_clients_that_gave_up_or_are_too_late() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        use tokio::net::TcpStream;

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let send = async |header: &str| {
            let mut client = TcpStream::connect(listener.local_addr().unwrap())
                .await
                .unwrap();
            let request = format!("GET / HTTP/1.1\r\n{header}\r\n\r\n");
            client.write_all(request.as_bytes()).await.unwrap();
            client
        };
        let mut served = Vec::new();
        for _ in 0..BATCH {
            served.push(send("Host: a").await);
        }
        let mut refused = [send("Host: a").await, send("KV-Timeout: 1").await];
        served.push(send("KV-Timeout: 9999999").await);
        served.push(send("Host: a").await);
        tokio::time::sleep(Duration::from_millis(300)).await;
        // The first is taken before the backlog stands.
        served[0].shutdown().await.unwrap();
        refused[0].shutdown().await.unwrap();
        let mut backlog = Backlog::new(Some("busy".into()));
        for client in &served {
            let accepted = backlog.next(&[&listener], 0, usize::MAX).await.unwrap();
            assert_eq!(accepted.peer, client.local_addr().unwrap());
        }
        for mut client in refused {
            let mut reply = String::new();
            client.read_to_string(&mut reply).await.unwrap();
            assert_eq!(reply, "busy");
        }
    }
}
