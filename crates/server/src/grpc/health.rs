//! `grpc.health.v1`: the gRPC equivalent of `/readyz`.
//!
//! Any known service name, or an empty one, refers to the whole server, which is `SERVING` while it is ready. A watch
//! polls once a second. At shutdown it reports the change and ends.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use firn_api::code::Code;
use firn_common::tasks;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::codegen::Service as _;
use tonic::codegen::tokio_stream::Stream;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::grpc::table::METHODS;
use crate::grpc::unary::CallBody;
use crate::grpc::{BufferedCall, Reply};
use crate::http::{HttpFrontend, RequestHandler};
use crate::telemetry::health;

/// Polling interval of a health watch.
const INTERVAL: Duration = Duration::from_secs(1);

/// Serves `Health`.
pub(crate) async fn call(frontend: &RequestHandler, call: BufferedCall<'_>) -> Reply {
    let mut server = HealthServer::new(Probe(Arc::clone(frontend.frontend())));
    let running = call.running;
    running.set_code("ok");
    let reply = match server.call(call.into_request()).await {
        Ok(reply) => reply,
        Err(never) => match never {},
    };
    // The call failed before streaming began: unknown service or malformed message.
    match reply.extensions().get::<Status>().map(Status::code) {
        None | Some(tonic::Code::Ok) => {}
        Some(tonic::Code::NotFound) => running.set_code(Code::NotFound.name()),
        Some(_) => running.set_code(Code::InvalidArgument.name()),
    }
    reply.map(CallBody::Stream)
}

struct Probe(Arc<HttpFrontend>);

fn is_known(name: &str) -> bool {
    name.is_empty()
        || METHODS
            .iter()
            .filter_map(|row| row.path.strip_prefix('/')?.split_once('/'))
            .any(|(service, _)| service == name)
}

async fn status(frontend: &HttpFrontend) -> ServingStatus {
    let core = frontend.core.clone();
    let cluster = frontend.cluster.clone();
    let probe = move || Ok(health::ready(&core, cluster.as_deref()));
    let checks = frontend.core.store().blocking(probe).await;
    match checks {
        Ok(checks) if checks.iter().all(|check| check.failure.is_none()) => ServingStatus::Serving,
        _ => ServingStatus::NotServing,
    }
}

fn message(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse {
        status: status.into(),
    }
}

#[tonic::async_trait]
impl Health for Probe {
    async fn check(
        &self,
        call: tonic::Request<HealthCheckRequest>,
    ) -> Result<tonic::Response<HealthCheckResponse>, Status> {
        if !is_known(&call.get_ref().service) {
            return Err(Status::not_found("there is no such service"));
        }
        Ok(tonic::Response::new(message(status(&self.0).await)))
    }

    type WatchStream = Changes;

    async fn watch(
        &self,
        call: tonic::Request<HealthCheckRequest>,
    ) -> Result<tonic::Response<Changes>, Status> {
        let (sender, changes) = mpsc::channel(1);
        let frontend = Arc::clone(&self.0);
        let known = is_known(&call.get_ref().service);
        tasks::spawn(async move {
            let mut last_sent = None;
            loop {
                let draining = frontend.core.is_leaving();
                let now = if known {
                    status(&frontend).await
                } else {
                    ServingStatus::ServiceUnknown
                };
                if last_sent != Some(now) && sender.send(message(now)).await.is_err() {
                    return;
                }
                last_sent = Some(now);
                if draining {
                    return;
                }
                tokio::select! {
                    () = sender.closed() => return,
                    () = frontend.core.store().draining() => {}
                    () = tokio::time::sleep(INTERVAL) => {}
                }
            }
        });
        Ok(tonic::Response::new(Changes(changes)))
    }
}

/// The stream of status changes of a health watch.
struct Changes(mpsc::Receiver<HealthCheckResponse>);

impl Stream for Changes {
    type Item = Result<HealthCheckResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_recv(cx).map(|next| next.map(Ok))
    }
}
