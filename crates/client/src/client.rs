//! The asynchronous client and its requests.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_api::code::Code;
use firn_api::http::{
    CommandArg, CommandBody, EntryBody, KV_DURABILITY, KV_EXPIRES_AT, KV_VERSION, KeyRef, MgetBody,
    MgetReply, NamespaceBody, NamespacesReply, bytes_member,
};
use firn_api::{duration, text};
use http::Method;
use http::header::{ETAG, HeaderMap};
use serde::de::DeserializeOwned;

use crate::batch::{Batch, BatchResults};
use crate::error::{Error, ErrorKind, Result};
use crate::key::AsKey;
use crate::key_types::durability_of;
pub use crate::key_types::{
    Condition, Consistency, DeleteOptions, Durability, Entry, PutOptions, Written,
};
use crate::lock::Lines;
use crate::op::{Action, Op};
use crate::routes::{RouteKey, key_of_command};
use crate::scan::{Scan, ScanOptions};
use crate::tls::Pem;
use crate::trace::CallSpan;
use crate::transaction::queue::Queue;
use crate::transport::{
    ApiRequest, ApiResponse, CallSettings, Credentials, OpReply, Purpose, Transport,
};
use crate::watch::{Watch, WatchOptions};

/// The default limit on requests in flight. Each of the four other queues may always send one more, so a node gets at
/// most 64 connections from a client.
const DEFAULT_CONNECTIONS: usize = 60;
/// Leaves 1,000 bytes of a URL for the query parameters of the options.
const MAX_PATH_BYTES: usize = firn_api::limits::MAX_TARGET_BYTES - 1_000;
/// If a key and its namespace have at most this many bytes, they fit in a URL path even if every byte is
/// percent-encoded.
const MAX_UNCHECKED_KEY_BYTES: usize = MAX_PATH_BYTES / 4;

/// Configures and builds a [`Client`].
#[derive(Clone, Debug)]
pub struct Builder {
    address: String,
    settings: CallSettings,
    pem: Pem,
    credentials: Option<Credentials>,
    routes_directly: bool,
    connections: usize,
}

impl Builder {
    /// Sets the timeout of each call, including retries and the wait for a connection.
    ///
    /// Default: 30 s, and up to 5 minutes of waiting while other calls get answers.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.settings.deadline = deadline;
        self.settings.is_patient = false;
        self
    }

    /// Sets the maximum number of retries of a call that is safe to retry. Each of them may use all addresses.
    ///
    /// Default: a call goes on until the deadline.
    #[must_use]
    pub fn retries(mut self, retries: u32) -> Self {
        self.settings.retries = Some(retries);
        self
    }

    /// Sets how many requests are out at once, each on a connection of its own. Further calls wait, within their
    /// deadline, and those for single keys then share requests. Default: 60.
    ///
    /// Gets, single writes, follow-ups of ranges and transactions, renewals of locks and all other calls wait in five
    /// separate queues. Each may always have one request out at each node, also beyond this number. Watches, streams
    /// and waits for locks do not count.
    #[must_use]
    pub fn connections(mut self, connections: usize) -> Self {
        self.connections = connections;
        self
    }

    /// Sets whether each write has an idempotency key, so that it can be retried when its outcome is unknown. The
    /// server stores a small result for each key, which a bulk load may want to save. Default: `true`.
    #[must_use]
    pub fn idempotency_keys(mut self, idempotency_keys: bool) -> Self {
        self.settings.idempotency_keys = idempotency_keys;
        self
    }

    /// Sets whether unconditional writes without an idempotency key are also retried when their outcome is unknown. A
    /// write may then be applied twice and overwrite another client's write in between. Default: `false`.
    #[must_use]
    pub fn repeat_writes(mut self, repeat_writes: bool) -> Self {
        self.settings.repeat_writes = repeat_writes;
        self
    }

    /// Trusts only these CA certificates (PEM) for `https://` servers. Default: the system's trust store.
    #[must_use]
    pub fn ca(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.pem.ca = Some(pem.into());
        self
    }

    /// Sets the client certificate and its private key (both PEM) for mutual TLS. Requires `https://`.
    #[must_use]
    pub fn certificate(mut self, pem: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        self.pem.identity = Some((pem.into(), key.into()));
        self
    }

    /// Authenticates with a user name and password.
    #[must_use]
    pub fn user(mut self, name: &str, password: &str) -> Self {
        self.credentials = Some(Credentials::user(name, password));
        self
    }

    /// Authenticates with a bearer token.
    #[must_use]
    pub fn token(mut self, token: &str) -> Self {
        self.credentials = Some(Credentials::token(token));
        self
    }

    /// Sets whether requests to a sharded store go straight to the leader of the shard that owns their key, which saves
    /// the store from forwarding them. Default: `true`.
    ///
    /// The client then connects to the addresses that the nodes advertise, with the scheme, the TLS settings and the
    /// credentials of the given address. It uses the given address for the nodes that it cannot reach. Turn this off
    /// if all requests must pass through a proxy or a tunnel. It has no effect on a store without shards.
    #[must_use]
    pub fn direct_routing(self, routes_directly: bool) -> Self {
        Self {
            routes_directly,
            ..self
        }
    }

    /// For `firn health`: accepts any server certificate, and therefore forgets the credentials.
    #[doc(hidden)]
    #[must_use]
    pub fn for_local_health_check(mut self) -> Self {
        self.pem.is_unverified = true;
        self.credentials = None;
        self
    }

    /// Builds the client without connecting.
    ///
    /// # Errors
    /// The address, the token, or a TLS certificate or key is invalid.
    pub fn build(self) -> Result<Client> {
        let transport = Transport::new(
            &self.address,
            &self.pem,
            self.settings,
            self.credentials,
            self.routes_directly,
            self.connections,
        )?;
        Ok(Client {
            transport,
            namespace: "default".into(),
            administered_shard: None,
            at: None,
            queue: Arc::default(),
            lock_lines: Arc::default(),
        })
    }
}

/// A client of one namespace of one store. Cheap to clone; clones share connections.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) transport: Transport,
    namespace: String,
    /// Set by [`Client::administering`].
    pub(crate) administered_shard: Option<u16>,
    /// The snapshot from which a transaction reads.
    pub(crate) at: Option<String>,
    /// The queue that orders this client's transactions after they have lost a conflict.
    pub(crate) queue: Arc<Queue>,
    /// The callers that wait for locks.
    pub(crate) lock_lines: Arc<Lines>,
}

impl Client {
    /// Creates a client for the default namespace at `host:port`, `http://host:port` or `https://host:port`. The first
    /// request opens the connection. To fail over, list several nodes of one store, separated by commas.
    ///
    /// ```
    /// # use firn_client::Client;
    /// # let example = firn_testkit::example::server();
    /// # let address = example.address(0);
    /// # example.run(async |_| {
    /// let client = Client::connect(address)?; // such as "127.0.0.1:8080"
    /// client.ready().await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The address is invalid.
    pub fn connect(address: &str) -> Result<Self> {
        Self::builder(address).build()
    }

    /// Returns a builder for setting timeouts, retries, TLS and credentials.
    ///
    /// ```
    /// # use firn_client::Client;
    /// # let example = firn_testkit::example::server_with_login();
    /// # let address = example.address(0);
    /// # example.run(async |_| {
    /// let client = Client::builder(address).user("ada", "secret").retries(2).build()?;
    /// assert!(client.get("a").await?.is_none());
    /// # Ok(()) });
    /// ```
    pub fn builder(address: &str) -> Builder {
        Builder {
            address: address.into(),
            settings: CallSettings::default(),
            pem: Pem::default(),
            credentials: None,
            routes_directly: true,
            connections: DEFAULT_CONNECTIONS,
        }
    }

    /// Returns a client for another namespace that shares this client's connections.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// client.create_namespace("users").await?;
    /// client.namespace("users").put("1", "Ada").await?;
    /// assert!(client.get("1").await?.is_none());
    /// # Ok(()) });
    /// ```
    #[must_use]
    pub fn namespace(&self, name: &str) -> Self {
        Self {
            namespace: name.into(),
            ..self.clone()
        }
    }

    /// Returns a client that shares this client's connections but has a different per-call timeout.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # firn_testkit::example::server().run(async |client| {
    /// let report = client.deadline(Duration::from_secs(600)).verify().await?;
    /// assert!(report.clean);
    /// # Ok(()) });
    /// ```
    #[must_use]
    pub fn deadline(&self, deadline: Duration) -> Self {
        let mut client = self.clone();
        client.transport.settings.deadline = deadline;
        client.transport.settings.is_patient = false;
        client
    }

    /// Returns a client whose gets, multi-gets, ranges and counts have this level of consistency. Its transactions,
    /// locks, mirrors and batches stay linearizable.
    ///
    /// ```
    /// # use firn_client::Consistency;
    /// # firn_testkit::example::server().run(async |client| {
    /// let nearby = client.consistency(Consistency::Stale);
    /// assert!(nearby.get("a").await?.is_none());
    /// # Ok(()) });
    /// ```
    #[must_use]
    pub fn consistency(&self, consistency: Consistency) -> Self {
        let mut client = self.clone();
        client.transport.settings.consistency = consistency;
        client
    }

    /// Adds the query parameters that say which state a read sees.
    pub(crate) fn add_read_parameters(&self, query: &mut Query) {
        query.add("at", self.at.clone());
        query.add(
            "consistency",
            self.transport.settings.consistency.parameter(),
        );
    }

    /// Returns a client for one write with this idempotency key, of 1 to 255 printable ASCII characters. For ten
    /// minutes, the same write with the same key only gets the first result, also in another process of the same user.
    /// Transactions, locks and bulk writers refuse such a client.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// let first = client.idempotency_key("order-17").put("order/17", "apples").await?;
    /// assert_eq!(client.idempotency_key("order-17").put("order/17", "apples").await?, first);
    /// # Ok(()) });
    /// ```
    #[must_use]
    pub fn idempotency_key(&self, key: &str) -> Self {
        let mut client = self.clone();
        client.transport.own_key = Some(key.into());
        client
    }

    /// Fails if the caller has set an idempotency key. Such a key identifies a single write, so transactions, locks and
    /// bulk writers cannot use one.
    pub(crate) fn refuse_own_key(&self) -> Result<()> {
        if self.transport.own_key.is_none() {
            return Ok(());
        }
        let detail = "an idempotency key names one write, so a transaction, a lock or a bulk writer cannot have one";
        Err(Error::new(ErrorKind::Usage, detail))
    }

    /// Returns a client for the later requests of a range or a transaction. They do not queue behind new calls.
    pub(crate) fn following_up(&self) -> Self {
        let mut client = self.clone();
        let settings = &mut client.transport.settings;
        if settings.purpose == Purpose::New {
            settings.purpose = Purpose::FollowUp;
        }
        client
    }

    /// Returns a client that tries each address only once, for optional requests such as a cleanup.
    pub(crate) fn without_retries(&self) -> Self {
        let mut client = self.following_up();
        client.transport.settings.deadline /= 3;
        client.transport.settings.is_patient = false;
        client.transport.settings.retries = Some(0);
        client
    }

    /// Returns a client whose calls create no tracing spans. It is for background work, and for calls inside an
    /// operation that has its own span.
    pub(crate) fn untraced(&self) -> Self {
        let mut client = self.clone();
        client.transport.settings.is_traced = false;
        client
    }

    /// Begins the span of a call in this client's namespace.
    pub(crate) fn span(&self, operation: &'static str) -> CallSpan {
        CallSpan::new(&self.transport, operation, Some(&self.namespace))
    }

    /// Begins the span of a call that administers the store.
    pub(crate) fn store_span(&self, operation: &'static str) -> CallSpan {
        CallSpan::new(&self.transport, operation, None)
    }

    /// Reads a key. Returns `None` if the key does not exist.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// client.put("a", "1").await?;
    /// assert_eq!(client.get("a").await?.unwrap().value, "1");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The server returned an error or could not be reached.
    pub async fn get(&self, key: impl AsKey) -> Result<Option<Entry>> {
        let key = key.as_key();
        if self.is_too_long_for_url(key) {
            let mut entries = Box::pin(self.read_keys("get", &[key])).await?;
            return Ok(entries.pop().flatten());
        }
        self.span("get").run(|| self.read(key)).await
    }

    async fn read(&self, key: &[u8]) -> Result<Option<Entry>> {
        let op = self.op(key, Action::Get, None);
        let reply = if self.at.is_some() {
            Box::pin(self.transport.call(self.key_request(&op)))
                .await
                .map(OpReply::Alone)
        } else {
            self.transport.call_op(&op, &|| self.key_request(&op)).await
        };
        let found = match reply {
            Ok(OpReply::Alone(response)) => Some(entry(response)?),
            Ok(OpReply::Grouped(result)) => result.entry,
            Err(error) if error.code() == Some(Code::NotFound) => None,
            Err(error) => return Err(error),
        };
        let value_bytes = found.as_ref().map_or(0, |entry| entry.value.len());
        self.transport.record_value_size(value_bytes);
        Ok(found)
    }

    /// Reads several keys from one snapshot. Results are in the order of `keys`.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// client.put("a", "1").await?;
    /// let entries = client.multi_get(&["a", "b"]).await?;
    /// assert!(matches!(entries[..], [Some(_), None]));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn multi_get<K: AsKey>(&self, keys: &[K]) -> Result<Vec<Option<Entry>>> {
        self.read_keys("multi_get", keys).await
    }

    async fn read_keys(
        &self,
        operation: &'static str,
        keys: &[impl AsKey],
    ) -> Result<Vec<Option<Entry>>> {
        let span = self.span(operation).with_batch_size(keys.len());
        let route = keys.first().and_then(|key| self.route(key.as_key()));
        let keys = keys
            .iter()
            .map(|key| KeyRef::from_bytes(key.as_key()))
            .collect();
        let mut query = Query::default();
        self.add_read_parameters(&mut query);
        let mut call = ApiRequest::new(Method::POST, query.append_to(self.target("mget")));
        (call.idempotent, call.route) = (true, route);
        call.body = encode(&MgetBody { keys })?;
        let reply: MgetReply = self.json(span, call).await?;
        entries_of(reply.entries)
    }

    /// Runs a Redis data command, for example on a hash or a list. Returns the JSON reply of `POST /v1/command`:
    /// strings, numbers, arrays or objects, with non-UTF-8 bytes as `{"b64":..}`.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// assert_eq!(client.command(&["HINCRBY", "visits", "home", "2"]).await?, 2);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The command is unknown or the key has the wrong type. Otherwise fails like [`Client::put`].
    pub async fn command<W: AsRef<[u8]>>(&self, words: &[W]) -> Result<serde_json::Value> {
        let key = || Some(RouteKey::new(&self.namespace, key_of_command(words)?));
        let route = self.transport.route(key);
        let words = words
            .iter()
            .map(|word| CommandArg::from_bytes(word.as_ref()));
        let mut call = ApiRequest::write(Method::POST, self.target("command"));
        call.route = route;
        call.may_have_large_reply = true;
        call.body = encode(&CommandBody::One(words.collect()))?;
        let mut reply: serde_json::Value = self.json(self.span("command"), call).await?;
        Ok(reply["reply"].take())
    }

    /// Writes a key.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// let written = client.put("a", "1").await?;
    /// assert_eq!(client.get("a").await?.unwrap().version, written.version);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The server returned an error or could not be reached. [`ErrorKind`] tells whether the write may have been
    /// applied.
    pub async fn put(&self, key: impl AsKey, value: impl Into<Bytes>) -> Result<Written> {
        self.put_with(key, value, &PutOptions::default()).await
    }

    /// Writes a key with a TTL, a condition or a non-default durability.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use firn_client::{Condition, PutOptions};
    /// # firn_testkit::example::server().run(async |client| {
    /// let lease = PutOptions::default().with_condition(Condition::Absent).with_ttl(Duration::from_secs(600));
    /// client.put_with("lock", "Ada", &lease).await?;
    /// assert!(client.put_with("lock", "Grace", &lease).await.is_err());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::put`].
    pub async fn put_with(
        &self,
        key: impl AsKey,
        value: impl Into<Bytes>,
        options: &PutOptions,
    ) -> Result<Written> {
        let key = key.as_key();
        let value = value.into();
        if self.is_too_long_for_url(key) {
            let batch = Batch::new().put_with(key, &value, options);
            return Box::pin(self.write_batch("put", batch, options.durability)).await;
        }
        let op = self.op(key, Action::Put(&value, options), options.durability);
        self.span("put").run(|| self.write(&op)).await
    }

    /// Deletes a key. Succeeds if the key does not exist.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// client.put("a", "1").await?;
    /// client.delete("a").await?;
    /// assert!(client.get("a").await?.is_none());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::put`].
    pub async fn delete(&self, key: impl AsKey) -> Result<Written> {
        self.delete_with(key, &DeleteOptions::default()).await
    }

    /// Deletes a key with a condition or a non-default durability.
    ///
    /// ```
    /// # use firn_client::{Condition, DeleteOptions};
    /// # firn_testkit::example::server().run(async |client| {
    /// let written = client.put("lock", "Ada").await?;
    /// let if_mine = DeleteOptions::default().with_condition(Condition::Version(written.version));
    /// client.delete_with("lock", &if_mine).await?;
    /// assert!(client.get("lock").await?.is_none());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::put`].
    pub async fn delete_with(&self, key: impl AsKey, options: &DeleteOptions) -> Result<Written> {
        let key = key.as_key();
        if self.is_too_long_for_url(key) {
            let batch = Batch::new().delete_with(key, options.condition);
            return Box::pin(self.write_batch("delete", batch, options.durability)).await;
        }
        let op = self.op(key, Action::Delete(options.condition), options.durability);
        self.span("delete").run(|| self.write(&op)).await
    }

    /// Adds to a decimal 64-bit integer, and returns the sum. A missing key counts as 0, and a key keeps its TTL. Like
    /// each write, it is applied once however often it is sent.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// assert_eq!(client.increment("visits", 1).await?, 1);
    /// assert_eq!(client.increment("visits", -3).await?, -2);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// The value is no such integer, or the sum would overflow. Otherwise fails like [`Client::put`].
    pub async fn increment(&self, key: impl AsKey, by: i64) -> Result<i64> {
        let call = self.request_of(Batch::new().increment(key, by), None)?;
        let response = self.call(self.span("increment"), call).await?;
        let entry = BatchResults::decode(&response.body)?
            .results
            .pop()
            .flatten();
        let sum = entry.and_then(|entry| entry.integer());
        let detail = "the reply to an increment has no integer";
        sum.ok_or_else(|| Error::new(ErrorKind::Protocol, detail))
    }

    fn op<'a>(
        &'a self,
        key: &'a [u8],
        action: Action<'a>,
        durability: Option<Durability>,
    ) -> Op<'a> {
        Op {
            namespace: &self.namespace,
            key,
            action,
            durability,
        }
    }

    async fn write(&self, op: &Op<'_>) -> Result<Written> {
        let written = match self.transport.call_op(op, &|| self.key_request(op)).await? {
            OpReply::Alone(response) => written(&response.headers),
            OpReply::Grouped(result) => result.written,
        };
        let detail = "the write response has no version or durability";
        written.ok_or_else(|| Error::new(ErrorKind::Protocol, detail))
    }

    /// Builds the HTTP request for an operation that is not sent in a group.
    fn key_request(&self, op: &Op<'_>) -> ApiRequest {
        let (path, mut query) = self.key_target(op.key);
        let mut request = match op.action {
            Action::Get => {
                self.add_read_parameters(&mut query);
                ApiRequest::new(Method::GET, path)
            }
            Action::Put(value, options) => {
                query.add("ttl", options.ttl.map(duration::print));
                let in_seconds = |ms| format!("{}.{:03}", ms / 1_000, ms % 1_000);
                query.add("expires_at", options.expires_at_ms.map(in_seconds));
                let mut request = ApiRequest::write(Method::PUT, path);
                request.body = value.clone();
                request
            }
            Action::Delete(_) => ApiRequest::write(Method::DELETE, path),
        };
        query.add("durability", op.durability.map(|d| d.name().to_owned()));
        request.target = query.append_to(request.target);
        request.headers.extend(op.condition().map(condition_header));
        request.route = self.route(op.key);
        request
    }

    /// Atomically deletes every key from `start` (inclusive) to `end` (exclusive).
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// client.put("b", "1").await?;
    /// client.delete_range("a", "c").await?;
    /// assert!(client.get("b").await?.is_none());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::put`].
    pub async fn delete_range(&self, start: impl AsKey, end: impl AsKey) -> Result<Written> {
        let batch = Batch::new().delete_range(start, end);
        self.write_batch("delete_range", batch, None).await
    }

    /// Atomically deletes every key with a prefix. The server refuses an empty prefix: use [`Batch::delete_all`].
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// client.put("user/1", "Ada").await?;
    /// client.delete_prefix("user/").await?;
    /// assert!(client.get("user/1").await?.is_none());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::put`].
    pub async fn delete_prefix(&self, prefix: impl AsKey) -> Result<Written> {
        let batch = Batch::new().delete_prefix(prefix);
        self.write_batch("delete_range", batch, None).await
    }

    /// Writes a batch atomically.
    ///
    /// ```
    /// # use firn_client::Batch;
    /// # firn_testkit::example::server().run(async |client| {
    /// let reply = client.batch(Batch::new().put("a", "1").delete("b")).await?;
    /// assert_eq!(reply.versions.len(), 2);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::put`].
    pub async fn batch(&self, batch: Batch) -> Result<firn_api::http::BatchReply> {
        self.batch_with(batch, None).await
    }

    /// Writes a batch atomically with the given durability. `None` uses the server's default.
    ///
    /// ```
    /// # use firn_client::{Batch, Durability};
    /// # firn_testkit::example::server().run(async |client| {
    /// let reply = client.batch_with(Batch::new().put("a", "1"), Some(Durability::Buffered)).await?;
    /// assert_eq!(reply.durability, "buffered");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::put`].
    pub async fn batch_with(
        &self,
        batch: Batch,
        durability: Option<Durability>,
    ) -> Result<firn_api::http::BatchReply> {
        let span = self.span("batch").with_batch_size(batch.len());
        self.json(span, self.request_of(batch, durability)?).await
    }

    /// Runs a batch atomically, and returns the results of its reads, increments and appends.
    ///
    /// ```
    /// # use firn_client::Batch;
    /// # firn_testkit::example::server().run(async |client| {
    /// let done = client.batch_results(Batch::new().increment("visits", 2).get("none"), None).await?;
    /// assert_eq!(done.results[0].as_ref().unwrap().value, "2");
    /// assert!(done.results[1].is_none());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::put`].
    pub async fn batch_results(
        &self,
        batch: Batch,
        durability: Option<Durability>,
    ) -> Result<BatchResults> {
        let span = self.span("batch").with_batch_size(batch.len());
        let response = self.call(span, self.request_of(batch, durability)?).await?;
        BatchResults::decode(&response.body)
    }

    /// For `firn batch`: sends the body of `POST /v1/batch` unchanged, and returns that of the reply.
    #[doc(hidden)]
    pub async fn batch_json(&self, body: Vec<u8>, durability: Option<Durability>) -> Result<Bytes> {
        let call = self.batch_request(body.into(), durability);
        Ok(self.call(self.span("batch"), call).await?.body)
    }

    pub(crate) fn batch_request(&self, body: Bytes, durability: Option<Durability>) -> ApiRequest {
        let mut query = Query::default();
        query.add("durability", durability.map(|d| d.name().to_owned()));
        let mut call = ApiRequest::write(Method::POST, query.append_to(self.target("batch")));
        call.body = body;
        call
    }

    pub(crate) fn request_of(
        &self,
        batch: Batch,
        durability: Option<Durability>,
    ) -> Result<ApiRequest> {
        let mut call = self.batch_request(batch.encode()?, durability);
        call.idempotent = batch.is_read_only();
        call.takes_idempotency_key = !call.idempotent;
        call.unconditional_write = batch.only_overwrites();
        call.route = self.transport.route(|| batch.route(&self.namespace));
        Ok(call)
    }

    /// Writes a batch, and returns the result of its last operation.
    pub(crate) async fn write_batch(
        &self,
        operation: &'static str,
        batch: Batch,
        durability: Option<Durability>,
    ) -> Result<Written> {
        let span = self.span(operation).with_batch_size(batch.len());
        let call = self.request_of(batch, durability)?;
        let reply: firn_api::http::BatchReply = self.json(span, call).await?;
        let version = reply.versions.last().copied().flatten();
        let durability = durability_of(&reply.durability);
        match (version, durability) {
            (Some(version), Some(durability)) => Ok(Written {
                version,
                durability,
            }),
            _ => Err(Error::new(
                ErrorKind::Protocol,
                "the batch response has no version",
            )),
        }
    }

    /// Scans a range, each page from a new snapshot. Nothing is sent until the first [`Scan::next`]. For one snapshot,
    /// use [`Client::range`].
    ///
    /// ```
    /// # use firn_client::ScanOptions;
    /// # firn_testkit::example::server().run(async |client| {
    /// client.put("user/1", "Ada").await?;
    /// let mut scan = client.scan(ScanOptions::prefix("user/"));
    /// assert_eq!(scan.next().await?.unwrap().value, "Ada");
    /// # Ok(()) });
    /// ```
    pub fn scan(&self, options: ScanOptions) -> Scan {
        Scan::new(self.clone(), options)
    }

    /// Subscribes to every durable change from a given version on, in order. Nothing is sent until the first
    /// [`Watch::next`] or [`Watch::begin`].
    ///
    /// ```
    /// # use firn_client::WatchOptions;
    /// # firn_testkit::example::server().run(async |client| {
    /// let mut watch = client.watch(WatchOptions::default().prefix("user/"));
    /// watch.begin().await?;
    /// let written = client.put("user/1", "Ada").await?;
    /// assert_eq!(watch.next().await?.version, written.version);
    /// # Ok(()) });
    /// ```
    pub fn watch(&self, options: WatchOptions) -> Watch {
        Watch::new(self.clone(), options)
    }

    pub(crate) fn namespace_name(&self) -> &str {
        &self.namespace
    }

    /// The route of a request for a key of this client's namespace.
    pub(crate) fn route(&self, key: &[u8]) -> Option<RouteKey> {
        (self.transport).route(|| Some(RouteKey::new(&self.namespace, key)))
    }

    pub(crate) fn transport(&self) -> &Transport {
        &self.transport
    }

    /// Lists all namespaces, sorted by name.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// assert_eq!(client.namespaces().await?[0].name, "default");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn namespaces(&self) -> Result<Vec<NamespaceBody>> {
        let call = ApiRequest::new(Method::GET, "/v1/ns".into());
        let reply: NamespacesReply = self.json(self.store_span("namespaces"), call).await?;
        Ok(reply.namespaces)
    }

    /// Creates a namespace. Returns `false` if it already existed.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// assert!(client.create_namespace("users").await?);
    /// assert!(!client.create_namespace("users").await?);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::put`].
    pub async fn create_namespace(&self, name: &str) -> Result<bool> {
        let mut call = ApiRequest::new(Method::PUT, namespace_target(name));
        call.idempotent = true;
        let span = self.namespace(name).span("create_namespace");
        Ok(self.call(span, call).await?.status == http::StatusCode::CREATED)
    }

    /// Drops a namespace with everything in it.
    ///
    /// ```
    /// # firn_testkit::example::server().run(async |client| {
    /// client.create_namespace("users").await?;
    /// client.drop_namespace("users").await?;
    /// assert_eq!(client.namespaces().await?.len(), 1);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// Fails like [`Client::put`].
    pub async fn drop_namespace(&self, name: &str) -> Result<()> {
        let call = ApiRequest::new(Method::DELETE, namespace_target(name));
        let span = self.namespace(name).span("drop_namespace");
        self.call(span, call).await.map(drop)
    }

    pub(crate) fn target(&self, action: &str) -> String {
        if self.namespace == "default" {
            return format!("/v1/{action}");
        }
        format!("{}/{action}", namespace_target(&self.namespace))
    }

    fn is_too_long_for_url(&self, key: &[u8]) -> bool {
        if self.namespace.len() + key.len() <= MAX_UNCHECKED_KEY_BYTES {
            return false;
        }
        let (path, _) = self.key_target(key);
        path.len() > MAX_PATH_BYTES
    }

    /// Returns the URL path and initial query for a key.
    fn key_target(&self, key: &[u8]) -> (String, Query) {
        let mut query = Query::default();
        // Proxies may normalize empty, `.` and `..` segments, and nginx rejects a path with a NUL byte.
        let needs_base64 = key.contains(&0)
            || key
                .split(|b| *b == b'/')
                .any(|part| matches!(part, b"" | b"." | b".."));
        let name = if needs_base64 {
            query.add("key_enc", Some("base64url".into()));
            text::base64url_encode(key)
        } else {
            text::percent_encode(key, true)
        };
        (self.target(&format!("keys/{name}")), query)
    }

    /// Sends the only request of the call whose span is `span`.
    pub(crate) async fn call(&self, span: CallSpan, call: ApiRequest) -> Result<ApiResponse> {
        span.run(|| self.transport.call(call)).await
    }

    /// Like [`Client::call`], and decodes the response.
    pub(crate) async fn json<T: DeserializeOwned>(
        &self,
        span: CallSpan,
        call: ApiRequest,
    ) -> Result<T> {
        let answer = self.call(span.clone(), call).await?;
        serde_json::from_slice(&answer.body)
            .map_err(|e| Error::new(ErrorKind::Protocol, e))
            .inspect_err(|error| span.record_error(error))
    }
}

fn namespace_target(name: &str) -> String {
    format!("/v1/ns/{}", text::percent_encode(name.as_bytes(), false))
}

pub(crate) fn encode(body: &impl serde::Serialize) -> Result<Bytes> {
    serde_json::to_vec(body)
        .map(Bytes::from)
        .map_err(|e| Error::new(ErrorKind::Usage, e))
}

fn condition_header(condition: Condition) -> (&'static str, String) {
    match condition {
        Condition::Absent => ("if-none-match", "*".into()),
        Condition::Exists => ("if-match", "*".into()),
        Condition::Version(version) => ("if-match", format!("\"{version}\"")),
    }
}

fn entry(answer: ApiResponse) -> Result<Entry> {
    let missing = || {
        Error::new(
            ErrorKind::Protocol,
            "the value in the response has no version",
        )
    };
    let tag = answer
        .headers
        .get(ETAG)
        .and_then(|v| v.to_str().ok())
        .ok_or_else(missing)?;
    let version = tag.trim_matches('"').parse().map_err(|_| missing())?;
    let expires = answer
        .headers
        .get(KV_EXPIRES_AT)
        .and_then(|v| v.to_str().ok());
    let expires = expires.and_then(|text| duration::parse(text).ok());
    let expires_at_ms = expires.and_then(|time| u64::try_from(time.as_millis()).ok());
    Ok(Entry {
        value: answer.body,
        version,
        expires_at_ms,
    })
}

/// Decodes a member of a reply that is either text or base64. Text is not copied.
pub(crate) fn member(
    name: &str,
    text: Option<String>,
    b64: Option<String>,
) -> Result<Option<Bytes>> {
    if b64.is_none() {
        return Ok(text.map(Bytes::from));
    }
    let bytes = bytes_member(name, text.as_deref(), b64.as_deref());
    let bytes = bytes.map_err(|e| Error::new(ErrorKind::Protocol, e))?;
    Ok(bytes.map(Bytes::from))
}

/// Decodes the entries of a multi-get, or the results of a batch.
pub(crate) fn entries_of(bodies: Vec<Option<EntryBody>>) -> Result<Vec<Option<Entry>>> {
    let read = |body: EntryBody| -> Result<Entry> {
        Ok(Entry {
            value: member("value", body.value, body.value_b64)?.unwrap_or_default(),
            version: body.version.unwrap_or_default(),
            expires_at_ms: body.expires_at_ms,
        })
    };
    bodies
        .into_iter()
        .map(|body| body.map(read).transpose())
        .collect()
}

fn written(headers: &HeaderMap) -> Option<Written> {
    let text = |name: &str| headers.get(name).and_then(|v| v.to_str().ok());
    Some(Written {
        version: text(KV_VERSION)?.parse().ok()?,
        durability: durability_of(text(KV_DURABILITY)?)?,
    })
}

/// Builds a URL query string.
#[derive(Debug, Default)]
pub(crate) struct Query(String);

impl Query {
    pub(crate) fn add(&mut self, name: &str, value: Option<String>) {
        self.add_bytes(name, value.as_deref().map(str::as_bytes));
    }

    pub(crate) fn add_bytes(&mut self, name: &str, value: Option<&[u8]>) {
        if let Some(value) = value {
            self.0.push(if self.0.is_empty() { '?' } else { '&' });
            self.0
                .push_str(&format!("{name}={}", text::percent_encode(value, true)));
        }
    }

    pub(crate) fn append_to(self, path: String) -> String {
        path + &self.0
    }
}
