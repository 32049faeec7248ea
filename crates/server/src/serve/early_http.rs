//! The HTTP listener while the server starts: during recovery, and while a new node waits to join.
//!
//! `/livez` succeeds and `/metrics` has the metrics of the process, so that no supervisor restarts a long recovery and
//! no monitor takes it for a dead server. `/readyz` and all other requests fail with 503. A node that waits to join
//! also takes part in the [bootstrap](crate::serve::bootstrap).
//!
//! A quick start refuses connections until it is complete, so that a script which waits for the port is served at once.

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, io};

use firn_api::code::Code;
use firn_common::tasks;
use firn_peer::{PendingConnections, Tls};
use firn_service::error::{Error, Result};
use futures_util::future::BoxFuture;
use http::StatusCode;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::request::Parts;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use crate::cluster::address;
use crate::config::Config;
use crate::http::body::Upload;
use crate::http::cors::AllowedOrigins;
use crate::http::route::Target;
use crate::http::{Reply, discard_body, origin, problem, text_page};
use crate::net::bind_policy;
use crate::net::handshake::{HTTP1, Handshake};
use crate::net::listen::AcceptErrors;
use crate::net::socket::Socket;
use crate::telemetry::health::{self, Check};
use crate::telemetry::metrics;

/// If the start takes longer than this, the server begins to answer health probes before the start is complete.
const QUICK_START: Duration = Duration::from_secs(1);
/// Maximum number of concurrent connections. At the limit, the oldest is closed to admit a new one.
const MAX_CONNECTIONS: usize = 64;
/// Maximum lifetime of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_AFTER_MS: u64 = 1_000;
const STARTING: &str = "the server is starting, and is recovering its data";

/// Answers the requests to a node that waits to join.
pub(super) trait Joining: fmt::Debug + Send + Sync {
    fn handle<'a>(
        &'a self,
        parts: &'a Parts,
        body: &'a mut Incoming,
    ) -> BoxFuture<'a, Result<Reply>>;
}

/// The state of the listener.
#[derive(Debug)]
pub(super) struct EarlyHttp {
    /// The server is meant to be reachable from this machine only, and its settings require no login.
    is_local: bool,
    allowed_origins: AllowedOrigins,
    is_node: bool,
    /// Whether the listener has the native API. A dialect has no routes for monitoring.
    is_native: bool,
    handshake: Arc<Handshake>,
    /// Set while the node waits to join.
    joining: Mutex<Option<Weak<dyn Joining>>>,
    must_listen: Notify,
}

impl EarlyHttp {
    pub(super) fn new(config: &Config, tls: Option<Arc<Tls>>) -> Arc<Self> {
        let is_exposed = !address::is_loopback(&config.http);
        let needs_login =
            bind_policy::needs_credentials(config, is_exposed) || config.users_file.is_some();
        Arc::new(Self {
            is_local: bind_policy::is_local(config) && !needs_login,
            allowed_origins: AllowedOrigins::default().with_hosts_of(config),
            is_node: config.peer_addr.is_some(),
            is_native: config.http_dialect.dialect.is_none(),
            handshake: Handshake::new(tls, HTTP1, problem::plain_to_tls(), config),
            joining: Mutex::default(),
            must_listen: Notify::new(),
        })
    }

    /// Runs `work`. Meanwhile, listens at once, and lets `joining` answer the other nodes.
    pub(super) async fn while_joining<T>(
        &self,
        joining: &Arc<impl Joining + 'static>,
        work: impl Future<Output = T>,
    ) -> T {
        *self.joining.lock() = Some(Arc::downgrade(joining) as _);
        self.must_listen.notify_one();
        let done = work.await;
        *self.joining.lock() = None;
        done
    }

    /// Runs `work`, and meanwhile serves `socket`. Returns the socket too, which may be listening by then.
    ///
    /// # Errors
    /// The socket cannot listen. `work` is abandoned then.
    pub(super) async fn serve_during<T>(
        self: &Arc<Self>,
        socket: Socket,
        work: impl Future<Output = T>,
    ) -> io::Result<(T, Socket)> {
        let (stop, stopped) = oneshot::channel::<()>();
        // In its own task, because `work` blocks at times.
        let mut serving = tasks::spawn(Arc::clone(self).serve_until(socket, stopped));
        tokio::pin!(work);
        let done = tokio::select! {
            done = &mut work => done,
            ended = &mut serving => {
                let socket = ended.map_err(io::Error::other)??;
                return Ok((work.await, socket));
            }
        };
        drop(stop);
        let socket = serving.await.map_err(io::Error::other)??;
        Ok((done, socket))
    }

    async fn serve_until(
        self: Arc<Self>,
        socket: Socket,
        mut stopped: oneshot::Receiver<()>,
    ) -> io::Result<Socket> {
        tokio::select! {
            _ = &mut stopped => return Ok(socket),
            () = self.must_listen.notified() => {}
            () = sleep(QUICK_START), if self.is_native => {}
        }
        let listener = socket.listen()?;
        tokio::select! {
            _ = stopped => {}
            never = self.serve(&listener) => match never {},
        }
        Ok(Socket::Listening(listener))
    }

    /// Serves connections for as long as the future is polled.
    pub(super) async fn serve(self: &Arc<Self>, listener: &TcpListener) -> Infallible {
        let mut connections = PendingConnections::new(MAX_CONNECTIONS);
        let mut failures = AcceptErrors::default();
        loop {
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    failures.record(&error, None).await;
                    continue;
                }
            };
            let this = Arc::clone(self);
            let handshake = Arc::clone(&self.handshake);
            tasks::spawn(connections.admit(async move {
                let answer = move |request| {
                    let this = Arc::clone(&this);
                    async move { Ok::<_, Infallible>(this.reply(request).await) }
                };
                let serve = async {
                    let stream = handshake.begin(stream).await.ok()?;
                    let connection = http1::Builder::new()
                        .keep_alive(false)
                        .half_close(true)
                        .header_read_timeout(None)
                        .serve_connection(TokioIo::new(stream), service_fn(answer));
                    connection.await.ok()
                };
                // A client that disconnected or timed out will retry.
                let _ = timeout(CONNECTION_TIMEOUT, serve).await;
            }));
        }
    }

    async fn reply(&self, request: http::Request<Incoming>) -> Reply {
        let (parts, mut body) = request.into_parts();
        let path = parts.uri.path();
        let (reply, code) = match self.dispatch(&parts, &mut body).await {
            Ok(reply) => (reply, "ok"),
            Err(error) => (problem::reply(&error, path), error.code.name()),
        };
        // Drain the request body so that the client gets to read the reply. The connection closes either way.
        discard_body(&parts, Upload::from(body), code).await;
        reply
    }

    async fn dispatch(&self, parts: &Parts, body: &mut Incoming) -> Result<Reply> {
        let target = Target::parse(parts.uri.path());
        // Health probes skip the check of the `Host` header. The store may turn out to have users, and the running
        // server would then accept any host name.
        let is_probe = matches!(target, Some(Target::Livez | Target::Readyz));
        origin::check(parts, self.is_local && !is_probe, &self.allowed_origins)?;
        let joining = self.joining.lock().as_ref().and_then(Weak::upgrade);
        match target {
            Some(Target::Livez) => Ok(text_page(StatusCode::OK, health::page("livez", &[], false))),
            Some(Target::Metrics) => metrics_page(),
            Some(Target::Readyz) if joining.is_none() => {
                let check = Check {
                    name: "startup",
                    failure: Some(STARTING.into()),
                };
                let page = health::page("readyz", &[check], false);
                Ok(text_page(StatusCode::SERVICE_UNAVAILABLE, page))
            }
            _ => match joining {
                Some(joining) => joining.handle(parts, body).await,
                None => Err(self.starting()),
            },
        }
    }

    /// The error for a request during the start. Clients of all releases retry on both of these codes.
    fn starting(&self) -> Error {
        let code = if self.is_node {
            Code::NoLeader
        } else {
            Code::ShuttingDown
        };
        Error {
            retry_after_ms: Some(RETRY_AFTER_MS),
            ..Error::new(code, STARTING)
        }
    }
}

fn metrics_page() -> Result<Reply> {
    let page = metrics::starting_page();
    let page = page.map_err(|error| Error::new(Code::Internal, error.to_string()))?;
    let mut reply = text_page(StatusCode::OK, page);
    let kind = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    reply.headers_mut().insert(CONTENT_TYPE, kind);
    Ok(reply)
}
