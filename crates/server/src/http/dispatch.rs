//! Dispatches an HTTP request to its handler, and handles authentication, limits, common headers and metrics.

use std::borrow::Cow;
use std::pin::pin;
use std::sync::Arc;

use firn_api::code::Code;
use firn_api::text;
use firn_common::cancellation::{Cancellation, MIN_GIVE_UP_TIME};
use firn_service::DEFAULT_NAMESPACE;
use firn_service::access::Requirement;
use firn_service::access::rate_limit::Client;
use firn_service::error::{Error, Result};
use firn_service::line::{notice_departure, require_client};
use firn_service::restrictions::Action;
use firn_service::shard::{KeyLocation, of_busy_client};
use http::header::{
    ACCEPT, ALLOW, CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HOST, LOCATION, RETRY_AFTER, VARY,
};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, Version};
use hyper::body::Incoming;

use crate::http::body::Upload;
use crate::http::calls::Listed;
use crate::http::hints::Hints;
use crate::http::query::{Params, key_of};
use crate::http::request::Request;
use crate::http::route::{ShardRoute, Target, not_found};
use crate::http::subject::Keys;
use crate::http::{
    HttpFrontend, Reply, RequestHandler, admin, batch, cluster, coding, command, console,
    discard_body, empty, group, json, kv, openapi, permissions, problem, range, rate, routing,
    shards, text_page, transaction, users, watch,
};
use crate::net::timeouts::Activity;
use crate::telemetry::health;

/// Returns the kind of action that the node must be allowed to take to serve this route. `None` for diagnostic routes,
/// which are always served.
fn action_of(target: Target<'_>) -> Option<Action> {
    match target {
        Target::Livez
        | Target::Readyz
        | Target::Metrics
        | Target::OpenApi
        | Target::Console { .. }
        | Target::ConsolePermissions
        | Target::Status
        | Target::Cluster
        | Target::Claim => None,
        Target::Stats
        | Target::History
        | Target::Top
        | Target::Verify
        | Target::Promote
        | Target::Demote
        | Target::Remove
        | Target::Transfer
        | Target::Shards(ShardRoute::Candidate | ShardRoute::Join) => Some(Action::Administer),
        _ => Some(Action::Serve),
    }
}

impl RequestHandler {
    /// Handles a request. Errors are returned as replies.
    ///
    /// Each connection has its own memory for this future, and with many connections that memory is not in the CPU's
    /// cache. So the head of the request is borrowed rather than copied, and the steps that do not wait are functions
    /// of their own, whose values live on the thread's stack.
    pub(crate) async fn handle(
        &self,
        parts: &Parts,
        body: Incoming,
        activity: Arc<Activity>,
    ) -> Reply {
        let listed = self.calls.list(&parts.headers);
        let mut body = Upload::from(body);
        activity.set_has_content_length(body.is_sized());
        let core = self.core.clone();
        let metrics = Arc::clone(&self.metrics);
        let slow = self.slow_request;
        let client = activity.client();
        let running = Request::begin(core, metrics, activity, "http", slow, parts.uri.clone());
        let target = Target::parse(parts.uri.path());
        let (admitted, bucket) = rate::admit(&self.service, target, &client);
        let store = self.core.shards().router.store_name();
        let mut is_misrouted = false;
        let mut admitted = routing::check_store(&parts.headers, store.as_deref()).and(admitted);
        if matches!(
            target,
            Some(Target::Batch { .. } | Target::Group { .. } | Target::Command { .. })
        ) {
            admitted = admitted.and(self.core.store().budget().require_room_for_reply());
        }
        let answer = match admitted {
            Ok(()) => {
                let is_misrouted = store.is_some().then_some(&mut is_misrouted);
                let is_client_busy =
                    store.is_some() && listed.as_ref().is_some_and(Listed::is_client_busy);
                let work = pin!(self.authorize_and_dispatch(
                    parts,
                    target,
                    &mut body,
                    &running,
                    &client,
                    is_misrouted
                ));
                if is_client_busy {
                    of_busy_client(work).await
                } else {
                    work.await
                }
            }
            Err(refused) => Err(refused),
        };
        let (mut reply, code) = self.reply_of(parts, target, answer);
        if let Some(bucket) = bucket {
            rate::describe(bucket, self.service.store().limits(), reply.headers_mut());
        }
        if let Some(store) = store {
            routing::describe(store, is_misrouted, reply.headers_mut());
        }
        running.add_client_wait(body.client_wait());
        let took = running.reply_started();
        // The pacer must also learn of clients that are refused, or that leave while their requests run.
        if code == Code::Overloaded.name() {
            Cancellation::current().record_departure();
        } else if took >= MIN_GIVE_UP_TIME && !running.is_long_lived() {
            notice_departure();
        }
        if !discard_body(parts, body, code).await {
            let close = HeaderValue::from_static("close");
            reply.headers_mut().insert(CONNECTION, close);
        }
        running.set_code(code);
        if matches!(target, Some(Target::Group { .. })) {
            // Keep a group listed for probes while its reply streams, because some of its calls may still be running.
            running.keep_listed(listed);
        }
        reply.body_mut().request = Some(running);
        reply
    }

    /// Turns a handler's result into the reply, and returns the code under which the metrics count it.
    fn reply_of(
        &self,
        parts: &Parts,
        target: Option<Target<'_>>,
        answer: Result<Reply>,
    ) -> (Reply, &'static str) {
        let answer = answer.and_then(|mut reply| {
            // hyper omits the body of a HEAD reply.
            if parts.method != Method::HEAD {
                let is_read_only =
                    parts.method == Method::GET || matches!(target, Some(Target::Mget { .. }));
                reply.body_mut().reserve(&self.service, is_read_only)?;
            }
            Ok(reply)
        });
        let (mut reply, code) = match answer {
            Ok(reply) => (reply, "ok"),
            Err(error) => {
                error.log("request failed");
                let path = parts.uri.path();
                let mut reply = match &self.cluster {
                    Some(cluster) if error.code == Code::NotLeader => {
                        problem::reply_not_leader(&error, path, cluster.leader_http())
                    }
                    _ => problem::reply(&error, path),
                };
                if let (Code::MethodNotAllowed, Some(target)) = (error.code, target) {
                    reply = allow(reply, target.methods());
                }
                (reply, error.code.name())
            }
        };
        if matches!(parts.method, Method::GET | Method::HEAD) {
            // Caches must revalidate before serving a stored reply.
            let headers = reply.headers_mut().entry(CACHE_CONTROL);
            headers.or_insert(const { HeaderValue::from_static("no-cache") });
        }
        self.allowed_origins.add_headers(parts, reply.headers_mut());
        (reply, code)
    }

    /// Authenticates the request, checks its permission and dispatches it. In a sharded store, also sets
    /// `is_misrouted`.
    async fn authorize_and_dispatch(
        &self,
        parts: &Parts,
        target: Option<Target<'_>>,
        body: &mut Upload,
        running: &Request,
        client: &Client,
        is_misrouted: Option<&mut bool>,
    ) -> Result<Reply> {
        if parts.method == Method::OPTIONS {
            let methods = target.and_then(|target| names_of(target.methods()));
            if let Some(headers) = self.allowed_origins.preflight(parts, methods) {
                let mut reply = empty(StatusCode::NO_CONTENT);
                reply.headers_mut().extend(headers);
                return Ok(reply);
            }
        }
        let need = target.map(|target| target.requirement(&parts.method));
        let is_open = match need {
            Some(Requirement::Open) => true,
            // Operators need metrics while a node is catching up and has not loaded its users yet.
            Some(Requirement::Metrics) => {
                self.has_open_metrics || !self.core.store().access().is_loaded()
            }
            _ => false,
        };
        if is_open {
            return self.dispatch(parts, target, body, running).await;
        }
        let waited = require_client()?;
        let identified = self.identify(&parts.headers, client).await?;
        running.authenticated();
        let handler = identified.as_deref().unwrap_or(self);
        running.set_caller(handler.service.caller());
        if let Some(need) = need {
            need.check(handler.service.caller())?;
        }
        if let Some(is_misrouted) = is_misrouted {
            *is_misrouted = routing::is_misrouted(&handler.service, &parts.headers);
        }
        let hints = Hints::of(&parts.headers, waited)?;
        let work = pin!(handler.dispatch(parts, target, body, running));
        if hints.deadline.is_none() && !hints.concerns_transactions {
            return work.await;
        }
        let work = Cancellation::current()
            .with_deadline(hints.deadline)
            .scope(work);
        if hints.concerns_transactions {
            return Box::pin(transaction::run(&parts.headers, work)).await;
        }
        work.await
    }

    async fn dispatch(
        &self,
        parts: &Parts,
        target: Option<Target<'_>>,
        body: &mut Upload,
        running: &Request,
    ) -> Result<Reply> {
        coding::check(parts)?;
        self.check_origin(parts)?;
        coding::check_content(parts)?;
        let path = parts.uri.path();
        let Some(target) = target else {
            return Err(not_found(path));
        };
        let is_monitoring_route =
            matches!(target, Target::Livez | Target::Readyz | Target::Metrics);
        let has_host = parts.uri.authority().is_some() || parts.headers.contains_key(HOST);
        if !has_host && !is_monitoring_route && parts.version == Version::HTTP_11 {
            return Err(Error::invalid("Host is missing: HTTP/1.1 requires it"));
        }
        let methods = target.methods();
        if parts.method == Method::OPTIONS {
            return Ok(allow(empty(StatusCode::NO_CONTENT), methods));
        }
        if !methods.contains(&parts.method) {
            let names = methods
                .iter()
                .map(Method::as_str)
                .collect::<Vec<_>>()
                .join(", ");
            let detail = format!("method {} is not allowed; use one of {names}", parts.method);
            return Err(Error::new(Code::MethodNotAllowed, detail));
        }
        running.set_op(target.op(&parts.method));
        if let Some(action) = action_of(target) {
            self.core.shards().members.permit(action)?;
        }
        if let Some(reply) = redirect(self, parts, target)? {
            return Ok(reply);
        }
        let query = parts.uri.query();
        if let Target::Key { ns, .. } | Target::Range { ns } = target {
            running.set_subject(&namespace(ns)?, Keys::InUri);
        }
        match target {
            Target::Key { ns, key } => {
                let ns = namespace(ns)?;
                match parts.method {
                    Method::PUT => kv::put(self, &ns, key, parts, body, running).await,
                    Method::DELETE => kv::delete(self, &ns, key, parts).await,
                    _ => kv::get(self, &ns, key, parts).await,
                }
            }
            Target::Range { ns } if parts.method == Method::DELETE => {
                range::delete(self, &namespace(ns)?, parts).await
            }
            Target::Range { ns } => range::get(self, &namespace(ns)?, parts).await,
            Target::Batch { ns } => batch::batch(self, &namespace(ns)?, parts, body, running).await,
            Target::Group { ns } => {
                Box::pin(group::group(self, &namespace(ns)?, parts, body, running)).await
            }
            Target::Mget { ns } => batch::mget(self, &namespace(ns)?, query, body, running).await,
            Target::Command { ns } => {
                command::command(self, &namespace(ns)?, parts, body, running).await
            }
            Target::Watch { ns } => {
                running.set_long_lived();
                let ns = ns.map(|ns| namespace(Some(ns))).transpose()?;
                watch::get(self, ns, parts).await
            }
            Target::Snapshots { ns } => range::create_snapshot(self, &namespace(ns)?, query).await,
            Target::Snapshot { id } => range::release(self, id, query).await,
            Target::Namespaces => admin::namespaces(self, query).await,
            Target::Namespace { ns } => admin::namespace(self, &namespace(Some(ns))?, parts).await,
            Target::Flush => admin::flush(self, query).await,
            Target::Compact => match parts.method {
                Method::POST => admin::compact(self, query).await,
                Method::DELETE => admin::cancel_compactions(self, query).await,
                _ => admin::compactions(self, query),
            },
            Target::Checkpoint => admin::checkpoint(self, query, body).await,
            Target::TempCheckpoints => admin::create_temp_checkpoint(self, query).await,
            Target::TempCheckpoint { name, file } => {
                admin::temp_checkpoint_file(self, name, file, query).await
            }
            Target::Verify => admin::verify(self, query).await,
            Target::Stats => admin::stats(self, query).await,
            Target::History => admin::history(self, query).await,
            Target::Top => admin::top(self, query).await,
            Target::Status => admin::status(self, query).await,
            Target::Console { file } => console::answer(file),
            Target::ConsolePermissions => permissions::answer(self).await,
            Target::Cluster => cluster::describe(self, query).await,
            Target::Claim => cluster::claim(self, query, body).await,
            Target::Members => cluster::admit(self, parts, body).await,
            Target::Upgrade => cluster::upgrade(self, query).await,
            Target::Check => cluster::check(self, query).await,
            Target::Promote | Target::Demote | Target::Remove | Target::Transfer => {
                cluster::change(self, target, query, body).await
            }
            Target::Shards(route) => Box::pin(shards::answer(self, route, parts, body)).await,
            Target::Users | Target::User { .. } | Target::Roles | Target::Role { .. } => {
                users::answer(self, target, parts, body).await
            }
            Target::Livez => self.livez(parts).await,
            Target::Readyz => self.readyz(path, query).await,
            Target::Metrics => self.metrics_page(parts).await,
            Target::OpenApi => {
                Params::parse(query, &[])?;
                Ok(json(StatusCode::OK, &openapi::document()))
            }
        }
    }

    async fn livez(&self, parts: &Parts) -> Result<Reply> {
        let params = Params::parse(parts.uri.query(), &["verbose", "exclude"])?;
        check_excluded(&params)?;
        let page = health::page("livez", &[], params.flag("verbose")?);
        let mut reply = text_page(StatusCode::OK, page);
        self.calls
            .answer(&self.core, &parts.headers, reply.headers_mut())
            .await;
        Ok(reply)
    }

    async fn readyz(&self, path: &str, query: Option<&str>) -> Result<Reply> {
        let params = Params::parse(query, &["verbose", "exclude"])?;
        check_excluded(&params)?;
        let core = self.core.clone();
        let cluster = self.cluster.clone();
        let mut checks = self
            .service
            .store()
            .blocking(move || Ok(health::ready(&core, cluster.as_deref())))
            .await?;
        checks.retain(|check| {
            !params
                .all("exclude")
                .any(|name| name == check.name.as_bytes())
        });
        let failed = checks.iter().any(|check| check.failure.is_some());
        let status = if failed {
            StatusCode::SERVICE_UNAVAILABLE
        } else {
            StatusCode::OK
        };
        let name = path.trim_start_matches('/');
        let mut reply = text_page(status, health::page(name, &checks, params.flag("verbose")?));
        if failed {
            reply
                .headers_mut()
                .insert(RETRY_AFTER, HeaderValue::from(1));
        }
        Ok(reply)
    }

    async fn metrics_page(&self, parts: &Parts) -> Result<Reply> {
        Params::parse(parts.uri.query(), &[])?;
        let metrics = Arc::clone(&self.metrics);
        let is_openmetrics = kv::accepts(parts, "application/openmetrics-text");
        let page = self
            .service
            .store()
            .blocking(move || {
                let page = if is_openmetrics {
                    metrics.page()
                } else {
                    metrics.prometheus_page()
                };
                page.map_err(|e| Error::new(Code::Internal, e.to_string()))
            })
            .await?;
        let kind = if is_openmetrics {
            "application/openmetrics-text; version=1.0.0; charset=utf-8"
        } else {
            "text/plain; version=0.0.4; charset=utf-8"
        };
        let mut reply = text_page(StatusCode::OK, page);
        let headers = reply.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        headers.append(VARY, HeaderValue::from(ACCEPT));
        Ok(reply)
    }
}

/// Handles `?redirect=1`: redirects the client to the leader instead of forwarding the request. For a key of a sharded
/// store, that is the leader of the key's shard.
fn redirect(frontend: &HttpFrontend, parts: &Parts, target: Target<'_>) -> Result<Option<Reply>> {
    let Some(query) = parts.uri.query() else {
        return Ok(None);
    };
    let mut pairs = query.split('&');
    let value = pairs
        .clone()
        .filter_map(|pair| pair.strip_prefix("redirect"))
        .next_back();
    let is_requested = match value {
        None | Some("=0" | "=false") => false,
        Some("" | "=" | "=1" | "=true") => true,
        Some(_) => return Err(Error::invalid("redirect is neither true nor false")),
    };
    let is_about_this_node = matches!(
        target,
        Target::Livez
            | Target::Readyz
            | Target::Metrics
            | Target::OpenApi
            | Target::Stats
            | Target::History
            | Target::Top
            | Target::Status
            | Target::Console { .. }
            | Target::ConsolePermissions
    );
    if !is_requested || is_about_this_node {
        return Ok(None);
    }
    let Some(cluster) = &frontend.cluster else {
        return Ok(None);
    };
    let location = match target {
        Target::Key { ns, key } if frontend.core.shards().members.shard_identity().is_some() => {
            let is_base64 = pairs.any(|pair| pair == "key_enc=base64url");
            frontend
                .core
                .shards()
                .router
                .locate_key(&namespace(ns)?, &key_of(key, is_base64)?)
        }
        _ => KeyLocation::OwnCluster,
    };
    let leader = match location {
        KeyLocation::OwnCluster => cluster.leader_http(),
        KeyLocation::OtherShard(leader) => Some(leader),
        KeyLocation::Unknown => None,
    };
    let Some(leader) = leader else {
        return Ok(None);
    };
    let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
    let mut reply = empty(StatusCode::TEMPORARY_REDIRECT);
    let scheme = if frontend.is_encrypted {
        "https"
    } else {
        "http"
    };
    let location = HeaderValue::from_str(&format!("{scheme}://{leader}{path}")).map_err(|_| {
        Error::new(
            Code::Internal,
            "the leader's address is not a valid header value",
        )
    })?;
    reply.headers_mut().insert(LOCATION, location);
    Ok(Some(reply))
}

/// Rejects unknown check names in `exclude`.
fn check_excluded(params: &Params<'_>) -> Result<()> {
    for name in params.all("exclude") {
        if !health::CHECKS.iter().any(|check| check.as_bytes() == name) {
            let name = name.escape_ascii();
            let valid_names = health::CHECKS.join(", ");
            return Err(Error::invalid(format!(
                "exclude: there is no check {name}; expected one of: {valid_names}"
            )));
        }
    }
    Ok(())
}

/// Decodes a namespace name from a path.
fn namespace(raw: Option<&str>) -> Result<Cow<'_, str>> {
    let Some(raw) = raw else {
        return Ok(Cow::Borrowed(DEFAULT_NAMESPACE));
    };
    if !raw.contains('%') {
        return Ok(Cow::Borrowed(raw));
    }
    let broken = |e: String| Error::new(Code::InvalidEncoding, format!("namespace: {e}"));
    let bytes = text::percent_decode(raw).map_err(broken)?;
    String::from_utf8(bytes)
        .map(Cow::Owned)
        .map_err(|_| broken("not valid UTF-8".into()))
}

fn allow(mut reply: Reply, methods: &[Method]) -> Reply {
    if let Some(list) = names_of(methods) {
        reply.headers_mut().insert(ALLOW, list);
    }
    reply
}

/// Formats methods as a header value.
fn names_of(methods: &[Method]) -> Option<HeaderValue> {
    let names: Vec<_> = methods.iter().map(Method::as_str).collect();
    HeaderValue::from_str(&names.join(", ")).ok()
}
