//! HTTP client with which a node calls the public HTTP API of other nodes.
//!
//! Nodes are assumed to be configured alike: a node that serves clients over TLS also uses TLS to call the others.
//! Each call opens its own socket, because the caller picks one of a host's addresses. TLS comes from [`Tls`], which
//! reloads certificates.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::http::{ClaimBody, ClaimReply, FORMAT_VERSION_HEADER};
use firn_common::tasks;
use firn_peer::Tls;
use firn_replica::formats;
use firn_service::access::secret::Digest;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio::time::timeout;

/// The protocols that this client offers in a TLS handshake.
const ALPN_PROTOCOLS: &[&[u8]] = &[b"http/1.1"];

/// Maximum size of a response body.
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// Timeout for asking a node whether it is a cluster member.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Reads a small body into memory.
///
/// # Errors
/// The body is longer than `max_bytes` bytes, or the connection fails.
pub(crate) async fn read(body: &mut Incoming, max_bytes: usize) -> std::io::Result<Vec<u8>> {
    match Limited::new(body, max_bytes).collect().await {
        Ok(collected) => Ok(collected.to_bytes().into()),
        Err(error) if error.is::<LengthLimitError>() => Err(std::io::Error::other(format!(
            "the body is longer than {max_bytes} bytes"
        ))),
        Err(error) => Err(std::io::Error::other(error)),
    }
}

/// Sends a request and reads the response.
async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
) -> std::io::Result<(StatusCode, Vec<u8>)> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(std::io::Error::other)?;
    tasks::spawn(connection);
    let reply = sender.send_request(request).await;
    let reply = reply.map_err(|error| {
        if error.is_parse() || error.is_incomplete_message() {
            let advice = "check that this is the node's --http address, not its --peer-addr";
            std::io::Error::other(format!("no HTTP response ({error}): {advice}"))
        } else {
            std::io::Error::other(error.to_string())
        }
    })?;
    let status = reply.status();
    let response_body = read(&mut reply.into_body(), MAX_RESPONSE_BYTES).await?;
    Ok((status, response_body))
}

/// Client for the HTTP API of other nodes.
#[derive(Clone, Debug, Default)]
pub struct NodeClient {
    tls: Option<Arc<Tls>>,
    /// `Authorization` header that carries the join token.
    token: Option<HeaderValue>,
    /// Further headers of every request.
    headers: HeaderMap,
}

impl NodeClient {
    /// Creates a client that uses TLS if `tls` is given, and sends the join token if `token` is given.
    pub fn new(tls: Option<Arc<Tls>>, token: Option<&str>) -> Self {
        let header = token.map(|token| HeaderValue::try_from(format!("Bearer {token}")));
        let token = header.and_then(|header| header.ok()).map(|mut header| {
            header.set_sensitive(true);
            header
        });
        Self {
            tls,
            token,
            headers: HeaderMap::new(),
        }
    }

    /// A client that also sends this header.
    pub(crate) fn with_header(&self, name: &'static str, value: &str) -> Self {
        let mut client = self.clone();
        if let Ok(value) = HeaderValue::try_from(value) {
            client.headers.insert(name, value);
        }
        client
    }

    /// Whether a request has this node's join token, or this node has none.
    pub(crate) fn accepts(&self, headers: &HeaderMap) -> bool {
        let digest = |value: &HeaderValue| Digest::of(value.as_bytes());
        let given = headers.get(AUTHORIZATION).map(digest);
        let own = self.token.as_ref().map(digest);
        own.is_none_or(|own| given.is_some_and(|given| given.is(&own)))
    }

    async fn send(
        &self,
        to: impl ToSocketAddrs,
        address: &str,
        (method, path, body): (Method, &str, Option<Vec<u8>>),
        time_limit: Duration,
    ) -> Result<(StatusCode, Vec<u8>), String> {
        let work = async {
            // The origin check accepts a host name in `Host` only if the server listens on a non-loopback address.
            // Otherwise its error explains the problem.
            let mut request = Request::builder()
                .method(method)
                .uri(path)
                .header(HOST, address)
                .header(CONTENT_TYPE, "application/json")
                .header(FORMAT_VERSION_HEADER, formats::NEWEST)
                .body(Full::from(body.unwrap_or_default()))
                .map_err(std::io::Error::other)?;
            if let Some(token) = &self.token {
                request.headers_mut().insert(AUTHORIZATION, token.clone());
            }
            request.headers_mut().extend(self.headers.clone());
            let stream = TcpStream::connect(to).await?;
            let Some(tls) = &self.tls else {
                return exchange(stream, request).await;
            };
            let stream = tls.connect(address, ALPN_PROTOCOLS, stream).await.map_err(|error| {
                std::io::Error::other(format!(
                    "TLS: {error} (this node has tls_cert, so the other nodes need it too; set tls_ca to the \
                     CA that signed their certificates)"
                ))
            })?;
            exchange(stream, request).await
        };
        match timeout(time_limit, Box::pin(work)).await {
            Ok(Ok(response_body)) => Ok(response_body),
            Ok(Err(error)) => Err(format!("{address}: {error}")),
            Err(_) => Err(format!(
                "{address}: no response within {}s",
                time_limit.as_secs()
            )),
        }
    }

    /// Posts `body` as JSON to `to`, with `address` as the host name. Returns the response status and body.
    ///
    /// # Errors
    /// A message that includes the address: the node is unreachable, or its response is not complete in time.
    pub(crate) async fn post(
        &self,
        to: impl ToSocketAddrs,
        address: &str,
        path: &str,
        body: &impl Serialize,
        time_limit: Duration,
    ) -> Result<(StatusCode, Vec<u8>), String> {
        // Serializing a plain struct cannot fail.
        let body = serde_json::to_vec(body).unwrap_or_default();
        let request = (Method::POST, path, Some(body));
        self.send(to, address, request, time_limit).await
    }

    /// Gets `path` from `to`, with `address` as the host name. Returns the response status and body.
    ///
    /// # Errors
    /// As [`NodeClient::post`].
    pub(crate) async fn fetch(
        &self,
        to: impl ToSocketAddrs,
        address: &str,
        path: &str,
        time_limit: Duration,
    ) -> Result<(StatusCode, Vec<u8>), String> {
        let request = (Method::GET, path, None);
        self.send(to, address, request, time_limit).await
    }

    /// Gets `path` from `address` and parses the JSON response.
    ///
    /// # Errors
    /// The errors of [`NodeClient::post`], an error status, or an unexpected response body.
    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        address: &str,
        path: &str,
        time_limit: Duration,
    ) -> Result<T, String> {
        let (status, response_body) = self.fetch(address, address, path, time_limit).await?;
        if !status.is_success() {
            return Err(format!("{address}: {status}"));
        }
        serde_json::from_slice(&response_body).map_err(|error| format!("{address}: {error}"))
    }

    /// Returns whether the node at `http` belongs to no cluster and has the peer address `peer`.
    pub(crate) async fn is_unjoined(&self, http: &str, peer: &str) -> bool {
        let path = "/v1/cluster/claim";
        let claim = ClaimBody::default();
        let response = self.post(http, http, path, &claim, PROBE_TIMEOUT).await;
        let reply = response.ok().filter(|(status, _)| status.is_success());
        let reply = reply.and_then(|(_, response_body)| {
            serde_json::from_slice::<ClaimReply>(&response_body).ok()
        });
        reply.is_some_and(|reply| !reply.member && reply.peer == peer)
    }
}
