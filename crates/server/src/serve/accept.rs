//! Accepts HTTP connections and serves each with HTTP/1 or HTTP/2.

use std::net::SocketAddr;
use std::num::NonZero;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;

use firn_common::BoxFuture;
use firn_service::request::watch::WatchClient;
use firn_service::restrictions::Restrictions;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};

use crate::cluster::Cluster;
use crate::config::{Config, Timeouts};
use crate::dialect::{DialectHandler, Session};
use crate::drain::{Phase, reached};
use crate::grpc::{self, GrpcFrontend};
use crate::http::route::is_legacy_path;
use crate::http::{HttpFrontend, RequestHandler, problem};
use crate::http2::{self, AnyBody, Replies};
use crate::net::acceptor::{Accepted, AcceptorThread, Settings};
use crate::net::handshake::Handshake;
use crate::net::listen::Admission;
use crate::net::pace::Start;
use crate::net::timeouts::{Activity, Protocol, TimeoutStream};
use crate::serve::beyond_limit::{BeyondLimit, IDLE_TIMEOUT};
use crate::serve::first_request;
use crate::serve::http1_memory::{detect_protocol, serve_http1};
use crate::serve::http2_memory::{Http2Memory, OpenConnections};
use crate::serve::inline_service::InlineService;
use crate::serve::raft_first::RaftFirst;

/// Which threads serve HTTP connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ConnectionThreads {
    /// Chosen by the machine's number of CPUs.
    #[default]
    Auto,
    /// The threads of the server's runtime.
    Runtime,
    /// The cluster node's thread, if its runtime can serve sockets.
    Node,
}

/// An HTTP listener. A `dialect_handler` of `None` means the native API.
#[derive(Debug)]
pub(super) struct HttpListener {
    pub(super) listener: TcpListener,
    pub(super) address: SocketAddr,
    pub(super) dialect_handler: Option<Arc<DialectHandler>>,
    pub(super) handshake: Arc<Handshake>,
}

/// With at most this many CPUs, the cluster node's thread also serves client connections.
const MAX_CPUS_FOR_SHARED_THREAD: usize = 2;

/// Returns the runtime that serves connections: the current one, or the node's.
///
/// Nearly every request on a cluster node involves the node's thread. With spare CPUs, other threads work in parallel
/// with it. Without them, a handoff gains nothing and costs two thread wakeups: a fifth of the cost of a read on two
/// CPUs.
pub(super) fn connection_runtime(
    cluster: Option<&Cluster>,
    connection_threads: ConnectionThreads,
) -> Handle {
    let processors = std::thread::available_parallelism().map_or(usize::MAX, NonZero::get);
    let use_node_thread = match connection_threads {
        ConnectionThreads::Auto => processors <= MAX_CPUS_FOR_SHARED_THREAD,
        ConnectionThreads::Runtime => false,
        ConnectionThreads::Node => true,
    };
    let sockets = cluster.map(|cluster| cluster.network().sockets());
    let node = sockets.flatten().filter(|_| use_node_thread);
    node.unwrap_or_else(Handle::current)
}

/// What a connection needs to serve each protocol.
#[derive(Clone)]
struct Builders {
    http1: http1::Builder,
    config: Arc<Config>,
    grpc: Arc<GrpcFrontend>,
    open_http2: Arc<OpenConnections>,
    /// Set with `legacy_apis`.
    legacy: Option<Arc<DialectHandler>>,
}

impl Builders {
    fn new(config: &Config) -> Self {
        let header_bytes = usize::try_from(config.header_bytes).unwrap_or(usize::MAX);
        let mut http1 = http1::Builder::new();
        http1
            .half_close(true)
            .header_read_timeout(None)
            .max_header_size(header_bytes)
            .max_buf_size(header_bytes);
        let legacy = || Arc::new(DialectHandler::beside_native(config.dialects.clone()));
        Self {
            http1,
            config: Arc::new(config.clone()),
            grpc: Arc::new(GrpcFrontend::new()),
            open_http2: Arc::default(),
            legacy: config.legacy_apis.then(legacy),
        }
    }
}

/// Starts to accept HTTP connections, and to serve them on `runtime`. Each holds a clone of `alive`.
pub(super) fn accept_http(
    listeners: Vec<HttpListener>,
    frontend: &Arc<HttpFrontend>,
    config: &Config,
    runtime: Handle,
    phase: &watch::Receiver<Phase>,
    alive: &mpsc::Sender<()>,
) -> std::io::Result<AcceptorThread> {
    let settings = Settings {
        proto: "http",
        inspect: first_request::inspect,
        refusal: listeners[0].handshake.if_plaintext(problem::unread()),
        max_connections: config.connections,
        metrics: Arc::clone(&frontend.metrics),
    };
    let mut sockets = Vec::new();
    let mut handlers = Vec::new();
    for listener in listeners {
        sockets.push(listener.listener);
        handlers.push((listener.dialect_handler, listener.handshake));
    }
    let builders = Builders::new(config);
    let timeouts = config.timeouts();
    let is_on_raft_thread = runtime.id() != Handle::current().id();
    let raft_first = Arc::new(RaftFirst::default());
    let frontend = Arc::clone(frontend);
    let phase = phase.clone();
    let alive = alive.clone();
    let serve = move |accepted: Accepted, start: Start| {
        let (dialect_handler, handshake) = handlers[accepted.listener].clone();
        let socket = accepted.stream.as_raw_fd();
        // If the node is expelled from its store, the connections that were open before are closed. Those opened
        // afterwards stay open, and each of their requests gets an error with the reason.
        let may_be_dismissed =
            frontend.cluster.is_some() && !frontend.core.shards().members.is_outcast();
        let reserve_slot = match &accepted.admission {
            Admission::WithinLimit(_) => None,
            Admission::BeyondLimit(reserve_slot) => Some(Arc::clone(reserve_slot)),
        };
        let connection = serve_connection(
            builders.clone(),
            accepted,
            (Arc::clone(&frontend), dialect_handler, handshake),
            timeouts,
            phase.clone(),
            alive.clone(),
        );
        let mut connection: BoxFuture<'static, ()> = Box::pin(start.run(Box::pin(connection)));
        if is_on_raft_thread {
            connection = Arc::clone(&raft_first).serve(connection);
        }
        let connection = Arc::clone(&frontend.metrics.disconnects).serve(socket, connection);
        if let Some(reserve_slot) = reserve_slot {
            runtime.spawn(reserve_slot.hold_for(connection));
        } else if may_be_dismissed {
            let restrictions = Arc::clone(frontend.core.store().restrictions());
            runtime.spawn(until_dismissed(restrictions, connection));
        } else {
            runtime.spawn(connection);
        }
    };
    AcceptorThread::spawn(sockets, settings, Box::new(serve))
}

async fn serve_connection(
    mut builders: Builders,
    accepted: Accepted,
    (frontend, dialect_handler, handshake): (
        Arc<HttpFrontend>,
        Option<Arc<DialectHandler>>,
        Arc<Handshake>,
    ),
    mut timeouts: Timeouts,
    mut phase: watch::Receiver<Phase>,
    alive: mpsc::Sender<()>,
) {
    let Accepted {
        stream,
        peer,
        admission,
        ..
    } = accepted;
    let stream = match TcpStream::from_std(stream) {
        Ok(stream) => stream,
        Err(error) => return tracing::warn!(%error, "cannot serve a connection"),
    };
    let (_slot, beyond_limit) = match admission {
        Admission::WithinLimit(slot) => (Some(slot), None),
        Admission::BeyondLimit(reserve_slot) => {
            builders.http1.keep_alive(false);
            timeouts.idle = IDLE_TIMEOUT;
            let limit = builders.config.connections;
            (
                None,
                Some(BeyondLimit {
                    reserve_slot,
                    limit,
                }),
            )
        }
    };
    let handshake_result = tokio::select! {
        biased;
        handshake_result = handshake.begin(stream) => handshake_result,
        () = reached(&mut phase, Phase::Draining) => return,
    };
    let stream = match handshake_result {
        Ok(stream) => stream,
        Err(error) => return frontend.metrics.handshake_failed(&error),
    };
    let user = dialect_handler
        .as_ref()
        .and_then(|dialect_handler| dialect_handler.user.clone());
    let handler = Arc::new(RequestHandler::unauthenticated(
        &frontend,
        stream.certificate_name(),
        user,
    ));
    let activity = Arc::new(Activity::of(peer, stream.certificate_name()));
    let mut io = TimeoutStream::new(
        stream,
        Arc::clone(&activity),
        timeouts,
        frontend.core.clone(),
    );
    let connections = frontend.core.store().budget().connections();
    let protocol = match &dialect_handler {
        // Dialects support only HTTP/1.
        Some(_) => Ok((Protocol::Http1, None)),
        None => tokio::select! {
            protocol = detect_protocol(&mut io, connections) => protocol,
            () = reached(&mut phase, Phase::Draining) => return,
        },
    };
    let result = match protocol {
        Err(error) => {
            tracing::debug!(%error, "connection ended");
            return;
        }
        Ok((Protocol::Http1, memory)) => {
            let handler = Arc::clone(&handler);
            let shared_activity = Arc::clone(&activity);
            let session = Arc::new(Session::default());
            let legacy = builders.legacy;
            let service = InlineService(
                #[inline(always)]
                move |request: http::Request<hyper::body::Incoming>| {
                    let handler = Arc::clone(&handler);
                    let activity = Arc::clone(&shared_activity);
                    let dialect_handler = dialect_handler
                        .clone()
                        .or_else(|| legacy_handler(legacy.as_ref(), request.uri()));
                    let session = Arc::clone(&session);
                    let beyond_limit = beyond_limit.clone();
                    let (parts, body) = request.into_parts();
                    async move {
                        if let Some(beyond_limit) = beyond_limit
                            && let Some(refusal) = beyond_limit.refusal_of(parts.uri.path())
                        {
                            return Ok(refusal);
                        }
                        let connection = Arc::clone(&activity);
                        let reply = match dialect_handler {
                            None => handler.handle(&parts, body, activity).await,
                            Some(dialect_handler) => {
                                let request = http::Request::from_parts(parts, body);
                                dialect_handler
                                    .handle(&handler, request, activity, &session)
                                    .await
                            }
                        };
                        if let Some(client) = reply.extensions().get::<WatchClient>() {
                            connection.watch_started();
                            client.attach(Arc::<Activity>::downgrade(&connection), timeouts.write);
                        }
                        Ok::<_, std::convert::Infallible>(reply)
                    }
                },
            );
            serve_http1(
                &builders.http1,
                io,
                service,
                &activity,
                connections,
                memory,
                &mut phase,
            )
            .await
        }
        Ok((Protocol::Http2, memory)) => {
            drop(memory);
            // Boxed, because otherwise this large future would also enlarge the task of every HTTP/1 connection.
            Box::pin(serve_http2(
                builders,
                io,
                handler,
                activity,
                timeouts,
                beyond_limit,
                &mut phase,
            ))
            .await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "connection ended");
    }
    drop(alive);
}

/// The handler of `legacy_apis`, if a request to a native listener is for it.
fn legacy_handler(
    legacy: Option<&Arc<DialectHandler>>,
    uri: &http::Uri,
) -> Option<Arc<DialectHandler>> {
    let legacy = legacy?;
    is_legacy_path(uri.path()).then(|| Arc::clone(legacy))
}

/// Runs a connection of a cluster node, and closes it if the node stops belonging to its store.
async fn until_dismissed(restrictions: Arc<Restrictions>, connection: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        () = connection => {}
        () = restrictions.dismissed() => {}
    }
}

/// Serves an HTTP/2 connection, which multiplexes HTTP and gRPC requests.
async fn serve_http2(
    builders: Builders,
    io: TimeoutStream,
    handler: Arc<RequestHandler>,
    activity: Arc<Activity>,
    timeouts: Timeouts,
    beyond_limit: Option<BeyondLimit>,
    phase: &mut watch::Receiver<Phase>,
) -> hyper::Result<()> {
    let budget = handler.core.store().budget().clone();
    let is_beyond_limit = beyond_limit.is_some();
    let mut memory = Http2Memory::new(budget.connections(), &builders.open_http2, is_beyond_limit);
    let replies = Arc::new(Replies::new(timeouts.write));
    let request_replies = Arc::clone(&replies);
    let grpc = builders.grpc;
    let legacy = builders.legacy;
    let shared_activity = Arc::clone(&activity);
    let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let handler = Arc::clone(&handler);
        let grpc = Arc::clone(&grpc);
        let legacy = legacy_handler(legacy.as_ref(), request.uri());
        let activity = Arc::clone(&shared_activity);
        let replies = Arc::clone(&request_replies);
        let beyond_limit = beyond_limit.clone();
        // Boxed, because hyper passes this large future on by value several times. The box is allocated first, so
        // that the future is built in it instead of being copied.
        let memory = Box::new_uninit();
        let answer = async move {
            let method = request.method().clone();
            if let Some(beyond_limit) = beyond_limit
                && let Some(refusal) = beyond_limit.refusal_of(request.uri().path())
            {
                return Ok(replies.adopt(&method, refusal.map(AnyBody::Http)));
            }
            let connection = Arc::clone(&activity);
            let reply = if grpc::is_grpc(&request) {
                grpc.handle(&handler, request, activity)
                    .await
                    .map(AnyBody::Grpc)
            } else if let Some(legacy) = legacy {
                let session = Session::default();
                let reply = Box::pin(legacy.handle(&handler, request, activity, &session));
                reply.await.map(AnyBody::Http)
            } else {
                let (parts, body) = request.into_parts();
                let reply = handler.handle(&parts, body, activity).await;
                reply.map(AnyBody::Http)
            };
            if reply.extensions().get::<WatchClient>().is_some() {
                connection.watch_started();
            }
            Ok::<_, std::convert::Infallible>(replies.adopt(&method, reply))
        };
        Box::into_pin(Box::write(memory, answer))
    });
    let mut streams = http2::Running::default();
    let builder = http2::builder(&builders.config, streams.executor());
    let connection = builder.serve_connection(TokioIo::new(io), service);
    tokio::pin!(connection);
    let mut stall_check = tokio::time::interval(timeouts.write.max(Duration::from_millis(1)));
    stall_check.reset();
    let idle_timer = tokio::time::sleep(timeouts.idle);
    tokio::pin!(idle_timer);
    let mut last_idle_counter = activity.idle_counter();
    let mut next_phase = Phase::Draining;
    let mut sent_goaway = false;
    loop {
        tokio::select! {
            result = memory.run(&activity, streams.drive(connection.as_mut())) => {
                if let Some(result) = result {
                    return result;
                }
                sent_goaway = true;
                connection.as_mut().graceful_shutdown();
            }
            () = reached(phase, next_phase) => {
                if next_phase == Phase::Aborting {
                    return Ok(());
                }
                next_phase = Phase::Aborting;
                sent_goaway = true;
                connection.as_mut().graceful_shutdown();
            }
            _ = stall_check.tick() => {
                let stalled = replies.drop_stalled();
                if stalled > 0 {
                    tracing::debug!(stalled, "dropped replies that the client did not read in time");
                }
            }
            () = idle_timer.as_mut() => {
                let now = activity.idle_counter();
                let idle = now.is_some() && now == last_idle_counter;
                last_idle_counter = now;
                let mut next = timeouts.idle;
                if idle && sent_goaway {
                    // The client got a GOAWAY and did not close in time.
                    return Ok(());
                } else if idle || is_beyond_limit {
                    sent_goaway = true;
                    connection.as_mut().graceful_shutdown();
                    next = timeouts.header;
                }
                idle_timer.as_mut().reset(tokio::time::Instant::now() + next);
            }
        }
    }
}
