//! An HTTP front end on an in-memory pipe, for fuzzing. Public but hidden for that reason.

use std::sync::Arc;
use std::time::Duration;

use firn_api::limits::Limits;
use firn_engine::{Db, Durability};
use firn_io::Env;
use firn_service::access::Settings;
use firn_service::{Caller, Core, DEFAULT_NAMESPACE, Parts};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::blocking::Blocking;
use crate::config::listen::{Dialect, DialectLimits};
use crate::dialect::{DialectHandler, Session};
use crate::http::calls::Calls;
use crate::http::cors::AllowedOrigins;
use crate::http::{HttpFrontend, RequestHandler};
use crate::net::timeouts::Activity;
use crate::task_health::TaskHealth;
use crate::telemetry::data_disk::DataDisk;
use crate::telemetry::metrics::Metrics;

/// Memory budget for the database behind a [`Loopback`].
pub const MEMORY_BYTES: usize = 8 << 20;
const TIMEOUT: Duration = Duration::from_secs(5);
const BUFFER_BYTES: usize = 64 << 10;

/// An HTTP front end that serves one in-memory connection at a time.
#[derive(Debug)]
pub struct Loopback {
    frontend: Arc<RequestHandler>,
    dialect_handler: Option<Arc<DialectHandler>>,
}

impl Loopback {
    /// Creates a front end for `db`, with small limits.
    pub fn new(db: Db, env: &Env) -> Self {
        let limits = Limits {
            value_bytes: 64 << 10,
            body_bytes: 64 << 10,
            // A watch never ends, so `exchange` would hang.
            watches: 0,
            waiters: 0,
            ..Limits::default()
        };
        let parts = Parts {
            clock: Arc::clone(&env.clock),
            fs: Arc::clone(&env.fs),
            exec: Arc::new(Blocking),
            limits,
            durability: Durability::Buffered,
            write_delay: TIMEOUT,
            checkpoint_dir: "/checkpoints".into(),
            access: Settings::default(),
            entropy: Arc::clone(&env.entropy),
        };
        let core = Core::new(db, parts);
        // A new database has no users.
        let _ = core.store().refresh_access();
        let frontend = Arc::new(HttpFrontend {
            calls: Calls::new(&core),
            metrics: Metrics::new(
                core.clone(),
                None,
                None,
                TaskHealth::new(core.store().shared_clock()),
                DataDisk::new(Arc::clone(&env.fs), "/".into()),
                None,
            ),
            core,
            cluster: None,
            body_timeout: TIMEOUT,
            slow_request: TIMEOUT,
            // Fuzz inputs may contain any host name.
            local: false,
            allowed_origins: AllowedOrigins::default(),
            has_open_metrics: true,
            is_encrypted: false,
            is_clone: false.into(),
            started: env.clock.monotonic(),
        });
        let frontend = Arc::new(RequestHandler::new(&frontend, Caller::UNRESTRICTED));
        let dialect_handler = None;
        Self {
            frontend,
            dialect_handler,
        }
    }

    #[cfg(all(test, target_os = "linux"))]
    pub(crate) fn metrics(&self) -> Arc<Metrics> {
        Arc::clone(&self.frontend.metrics)
    }

    /// Switches the front end to `dialect`.
    #[must_use]
    pub fn with_dialect(self, dialect: Dialect) -> Self {
        let dialect_limits = DialectLimits::default();
        let dialect_handler =
            DialectHandler::new(dialect, DEFAULT_NAMESPACE.into(), dialect_limits, None);
        Self {
            dialect_handler: Some(Arc::new(dialect_handler)),
            ..self
        }
    }

    /// Returns the front end's request handler.
    pub(crate) fn handler(&self) -> Arc<RequestHandler> {
        Arc::clone(&self.frontend)
    }

    /// Sends `bytes` as a client, closes the write side and returns everything the server sends.
    pub async fn exchange(&self, bytes: &[u8]) -> Vec<u8> {
        let (client, server) = tokio::io::duplex(BUFFER_BYTES);
        let (mut from, mut to) = tokio::io::split(client);
        let frontend = Arc::clone(&self.frontend);
        let dialect_handler = self.dialect_handler.clone();
        let session = Arc::new(Session::default());
        let activity = Arc::new(Activity::default());
        let service = service_fn(move |request| {
            let frontend = Arc::clone(&frontend);
            let activity = Arc::clone(&activity);
            let dialect_handler = dialect_handler.clone();
            let session = Arc::clone(&session);
            async move {
                let reply = match dialect_handler {
                    None => {
                        let (parts, body) = request.into_parts();
                        frontend.handle(&parts, body, activity).await
                    }
                    Some(dialect_handler) => {
                        dialect_handler
                            .handle(&frontend, request, activity, &session)
                            .await
                    }
                };
                Ok::<_, std::convert::Infallible>(reply)
            }
        });
        let mut builder = http1::Builder::new();
        builder.half_close(true).header_read_timeout(None);
        let serve = builder.serve_connection(TokioIo::new(server), service);
        let send = async {
            // The server may close early.
            let _ = to.write_all(bytes).await;
            let _ = to.shutdown().await;
        };
        let mut reply = Vec::new();
        let receive = from.read_to_end(&mut reply);
        let _ = tokio::join!(serve, send, receive);
        reply
    }
}
