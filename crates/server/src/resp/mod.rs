//! The listener for the Redis protocol: sockets, threads and background tasks around [`firn_resp`].
//!
//! **Threads.** Connections are assigned round-robin to dedicated threads, one per two CPUs, each with a
//! single-threaded runtime. A command takes about a microsecond, less than a multi-threaded runtime spends on waking
//! threads and moving tasks. With one request in flight on each of 50 connections, such a runtime used 50% more CPU
//! time. Slow work runs on the blocking pool.

mod host;
mod watchdog;

use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::sync::Arc;

use firn_common::tasks;
use firn_io::rng::Entropy;
use firn_peer::Tls;
use firn_resp::Frontend;
use firn_resp::connection::Accepted;
use firn_resp::stats::ThreadCounters;
use firn_service::Core;
use firn_service::line::too_late;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};

use crate::cluster::Cluster;
use crate::config::Config;
use crate::drain::{Phase, reached};
use crate::net::acceptor::{AcceptorThread, FirstRequest, Serve, Settings};
use crate::net::handshake::{self, Handshake};
use crate::net::listen::{Admission, ConnectionSlot};
use crate::net::pace::Start;
use crate::net::stream::Stream;
use crate::resp::host::settings_of;
use crate::resp::watchdog::Heartbeat;
use crate::telemetry::metrics::Metrics;

/// The reply to a connection beyond the connection limit.
const TOO_MANY: &str = "-ERR max number of clients reached\r\n";
/// The reply to a plaintext client on a TLS port.
const PLAIN: &str = "-ERR this port speaks TLS only: use redis-cli --tls or a rediss:// URL\r\n";

/// The RESP listener and the state that its connections share.
#[derive(Debug)]
pub struct RespFrontend {
    listener: TcpListener,
    frontend: Frontend,
    metrics: Arc<Metrics>,
    max_clients: u64,
    handshake: Arc<Handshake>,
    threads: u64,
    /// The directory to which the expiry times for `expired` notifications spill when they do not fit in memory.
    deadlines_dir: PathBuf,
}

impl RespFrontend {
    /// Creates the front end on a bound listener, with optional TLS. `config` must be [fitted](Config::fit).
    pub fn new(
        listener: TcpListener,
        tls: Option<Arc<Tls>>,
        (core, cluster): (Core, Option<Arc<Cluster>>),
        metrics: Arc<Metrics>,
        entropy: Arc<dyn Entropy>,
        config: &Config,
    ) -> Self {
        let port = listener.local_addr().map_or(0, |address| address.port());
        let settings = settings_of(config, port);
        let cluster = cluster.map(|cluster| cluster as Arc<dyn firn_resp::host::Cluster>);
        let handshake = Handshake::new(tls, handshake::RESP, PLAIN.into(), config);
        Self {
            listener,
            frontend: Frontend::new(core, cluster, metrics.clone(), entropy, &settings),
            metrics,
            max_clients: config.connections,
            handshake,
            threads: config.resp_threads,
            deadlines_dir: config.data_dir.join("deadlines"),
        }
    }

    /// Creates a front end that serves no data, and answers as a Redis Sentinel that monitors this one.
    pub(crate) fn sentinel(&self, listener: TcpListener, config: &Config) -> std::io::Result<Self> {
        let address = listener.local_addr()?;
        let advertised = config.advertise_sentinel.clone();
        let advertised = advertised.unwrap_or_else(|| address.to_string());
        let settings = settings_of(config, address.port());
        let is_open = config.sentinel_open;
        Ok(Self {
            listener,
            frontend: self
                .frontend
                .sentinel(self.address()?, advertised, is_open, &settings),
            metrics: Arc::clone(&self.metrics),
            max_clients: self.max_clients,
            handshake: Arc::clone(&self.handshake),
            threads: 1,
            deadlines_dir: self.deadlines_dir.clone(),
        })
    }

    /// The local address of the listener.
    ///
    /// # Errors
    /// The system call failed.
    pub fn address(&self) -> std::io::Result<std::net::SocketAddr> {
        self.listener.local_addr()
    }

    /// Accepts connections until shutdown begins, then closes them. Each connection holds a clone of `alive`.
    pub(crate) async fn serve(self, mut phase: watch::Receiver<Phase>, alive: mpsc::Sender<()>) {
        let Self {
            listener,
            frontend,
            metrics,
            max_clients,
            handshake,
            threads,
            deadlines_dir,
        } = self;
        let heartbeats: Vec<_> = (0..threads).map(|_| Heartbeat::default()).collect();
        let worker =
            |beat: &Heartbeat| start_worker(&frontend, &metrics, &handshake, &phase, beat.clone());
        let workers: Vec<_> = heartbeats.iter().map(worker).collect();
        if frontend.is_sentinel() {
            spawn_sentinel_tasks(&frontend, &metrics, &phase);
        } else {
            spawn_data_tasks(&frontend, &metrics, heartbeats, deadlines_dir, &phase);
        }
        let error = too_late();
        let refusal = format!("-{} {}\r\n", error.code.resp_prefix(), error.detail);
        let settings = Settings {
            proto: host::PROTO,
            inspect,
            refusal: handshake.if_plaintext(&refusal),
            max_connections: max_clients,
            metrics,
        };
        let serve = distribute(workers, handshake, alive.clone());
        let acceptor = AcceptorThread::spawn(vec![listener], settings, serve);
        if let Err(error) = &acceptor {
            tracing::error!(%error, "cannot start a thread to accept RESP connections");
        }
        reached(&mut phase, Phase::Draining).await;
        drop(acceptor);
        frontend.drain();
        drop(alive);
        reached(&mut phase, Phase::Aborting).await;
        frontend.abort();
    }
}

/// Classifies a new connection by its first bytes. Only a `PING`, as from a health probe, is recognized. Most other
/// clients begin with a handshake, which says nothing about their work.
fn inspect(input: &[u8]) -> FirstRequest {
    let name = input.trim_prefix(b"*1\r\n$4\r\n");
    FirstRequest {
        is_urgent: name.trim_ascii_end().eq_ignore_ascii_case(b"ping"),
        timeout: None,
    }
}

/// Passes new connections to the workers in rotation.
fn distribute(
    workers: Vec<mpsc::UnboundedSender<Incoming>>,
    handshake: Arc<Handshake>,
    alive: mpsc::Sender<()>,
) -> Serve {
    let mut next_worker = 0;
    Box::new(move |accepted, start| {
        let stream = accepted.stream;
        match accepted.admission {
            Admission::WithinLimit(slot) => {
                next_worker = (next_worker + 1) % workers.len();
                // Cannot fail: a worker runs as long as this sender exists.
                let _ = workers[next_worker].send((stream, start, slot, alive.clone()));
            }
            Admission::BeyondLimit(place) => {
                let handshake = Arc::clone(&handshake);
                let refusal = async move { handshake.refuse(stream, TOO_MANY).await };
                tasks::spawn(place.hold_for(refusal));
            }
        }
    })
}

/// Resolves when shutdown begins.
async fn draining(mut phase: watch::Receiver<Phase>) {
    reached(&mut phase, Phase::Draining).await;
}

async fn until_draining(phase: watch::Receiver<Phase>, work: impl Future<Output = ()>) {
    tokio::select! {
        () = draining(phase) => {}
        () = work => {}
    }
}

/// Starts the background tasks of the listener for data.
fn spawn_data_tasks(
    frontend: &Frontend,
    metrics: &Metrics,
    heartbeats: Vec<Heartbeat>,
    deadlines_dir: PathBuf,
    phase: &watch::Receiver<Phase>,
) {
    let task = |name| metrics.tasks.register(name);
    let run = |work| until_draining(phase.clone(), work);
    task("resp_user_changes").spawn(|_| run(frontend.watch_user_changes()));
    task("resp_statistics").spawn(|_| run(frontend.sample_stats()));
    task("sentinel_announcements").spawn(|_| run(frontend.announce_failovers()));
    task("expired_notifications")
        .spawn(|task| run(frontend.publish_expired(deadlines_dir, Box::new(task))));
    let stop = Box::pin(draining(phase.clone()));
    task("cache_invalidation").spawn(|task| frontend.invalidate_caches(Box::new(task), stop));
    task("resp_watchdog")
        .spawn(|_| watchdog::run(frontend.core().clone(), heartbeats, phase.clone()));
}

/// Starts the background task of the Sentinel listener.
fn spawn_sentinel_tasks(frontend: &Frontend, metrics: &Metrics, phase: &watch::Receiver<Phase>) {
    let user_changes = frontend.watch_user_changes();
    let announcements = frontend.announce_failovers();
    let work = async {
        tokio::join!(user_changes, announcements);
    };
    let task = metrics.tasks.register("sentinel_listener");
    task.spawn(|_| until_draining(phase.clone(), work));
}

async fn serve_stream(frontend: &Frontend, stream: Stream, counters: Arc<ThreadCounters>) {
    let name = |address: std::net::SocketAddr| address.to_string();
    let client = Accepted {
        address: stream.socket().peer_addr().map(name).unwrap_or_default(),
        local_address: stream.socket().local_addr().map(name).unwrap_or_default(),
        certificate_name: stream.certificate_name(),
        stream: Box::new(stream),
    };
    frontend.serve(client, counters).await;
}

/// An accepted socket for a worker, with its connection slot and its shutdown guard.
type Incoming = (std::net::TcpStream, Start, ConnectionSlot, mpsc::Sender<()>);

/// Starts a worker thread. It runs until the returned sender is dropped and its connections have closed.
fn start_worker(
    frontend: &Frontend,
    metrics: &Arc<Metrics>,
    handshake: &Arc<Handshake>,
    phase: &watch::Receiver<Phase>,
    heartbeat: Heartbeat,
) -> mpsc::UnboundedSender<Incoming> {
    let (sender, mut receiver) = mpsc::unbounded_channel::<Incoming>();
    let frontend = frontend.clone();
    let metrics = Arc::clone(metrics);
    let handshake = Arc::clone(handshake);
    let phase = phase.clone();
    let counters = frontend.add_thread();
    let serve = async move {
        tasks::spawn(heartbeat.beat());
        let mut connections = tokio::task::JoinSet::new();
        loop {
            tokio::select! {
                next = receiver.recv() => {
                    let Some((stream, start, slot, alive)) = next else { break };
                    let frontend = frontend.clone();
                    let metrics = Arc::clone(&metrics);
                    let handshake = Arc::clone(&handshake);
                    let counters = Arc::clone(&counters);
                    let mut phase = phase.clone();
                    let socket = stream.as_raw_fd();
                    let disconnects = Arc::clone(&metrics.disconnects);
                    let connection = Box::pin(async move {
                        let begin = async { handshake.begin(TcpStream::from_std(stream)?).await };
                        let handshake_result = tokio::select! {
                            biased;
                            handshake_result = begin => handshake_result,
                            () = reached(&mut phase, Phase::Draining) => return,
                        };
                        match handshake_result {
                            Ok(stream) => serve_stream(&frontend, stream, counters).await,
                            Err(error) => metrics.handshake_failed(&error),
                        }
                        drop(slot);
                        drop(alive);
                    });
                    connections.spawn(disconnects.serve(socket, start.run(connection)));
                }
                Some(_) = connections.join_next() => {}
            }
        }
        while connections.join_next().await.is_some() {}
    };
    let thread = std::thread::Builder::new().name("firn-resp".into());
    let started = thread.spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .thread_name("firn-blocking")
            .enable_all()
            .build();
        match runtime {
            Ok(runtime) => runtime.block_on(serve),
            Err(error) => tracing::error!(%error, "cannot start a RESP worker thread"),
        }
    });
    if let Err(error) = started {
        tracing::error!(%error, "cannot start a RESP worker thread; lower threads.resp");
    }
    sender
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lone_ping_is_a_probe() {
        assert!(inspect(b"*1\r\n$4\r\nPING\r\n").is_urgent);
        assert!(inspect(b"ping\n").is_urgent);
        assert!(!inspect(b"PING\r\nKEYS *\r\n").is_urgent);
        assert!(!inspect(b"").is_urgent);
    }
}
