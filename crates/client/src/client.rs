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
use crate::routes::{RouteKey, key_of_command};
use crate::scan::{Scan, ScanOptions};
use crate::tls::Pem;
use crate::transaction::queue::Queue;
use crate::transport::{ApiRequest, ApiResponse, Credentials, Priority, RetrySettings, Transport};
use crate::watch::{Watch, WatchOptions};

/// With the renewals of locks and the probes, a node then has at most 64.
const DEFAULT_CONNECTIONS: usize = 60;

/// A value with its version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub value: Bytes,
    /// The sequence number of the write.
    pub version: u64,
    /// Expiry time in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
}

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Once the write survives power loss.
    Sync,
    /// Once the write survives a crash of the server process.
    Buffered,
}

impl Durability {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Sync => "sync",
            Self::Buffered => "buffered",
        }
    }
}

/// A precondition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The key does not exist.
    Absent,
    /// The key exists.
    Exists,
    /// The key has this version.
    Version(u64),
}

/// Options of [`Client::put_with`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutOptions {
    /// Time to live, counted from the write.
    pub ttl: Option<Duration>,
    /// Expiry time in Unix milliseconds. Mutually exclusive with `ttl`.
    pub expires_at_ms: Option<u64>,
    /// Precondition of the write.
    pub condition: Option<Condition>,
    /// Durability of the write. `None` uses the server's default.
    pub durability: Option<Durability>,
}

impl PutOptions {
    /// Sets the time to live.
    #[must_use]
    pub fn with_ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets the expiry time, in Unix milliseconds.
    #[must_use]
    pub fn with_expires_at_ms(mut self, expires_at_ms: u64) -> Self {
        self.expires_at_ms = Some(expires_at_ms);
        self
    }

    /// Sets the precondition.
    #[must_use]
    pub fn with_condition(mut self, condition: Condition) -> Self {
        self.condition = Some(condition);
        self
    }

    /// Sets the durability.
    #[must_use]
    pub fn with_durability(mut self, durability: Durability) -> Self {
        self.durability = Some(durability);
        self
    }
}

/// Options of [`Client::delete_with`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// Precondition of the delete. `Absent` is not meaningful here.
    pub condition: Option<Condition>,
    /// Durability of the delete. `None` uses the server's default.
    pub durability: Option<Durability>,
}

impl DeleteOptions {
    /// Sets the precondition.
    #[must_use]
    pub fn with_condition(mut self, condition: Condition) -> Self {
        self.condition = Some(condition);
        self
    }

    /// Sets the durability.
    #[must_use]
    pub fn with_durability(mut self, durability: Durability) -> Self {
        self.durability = Some(durability);
        self
    }
}

/// An acknowledged write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Written {
    /// The new version of the key.
    pub version: u64,
    /// The durability that the server guaranteed.
    pub durability: Durability,
}

/// Configures and builds a [`Client`].
#[derive(Clone, Debug)]
pub struct Builder {
    address: String,
    settings: RetrySettings,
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

    /// Sets how many calls run at once, each on a connection of its own. Further calls wait in order, within their
    /// deadline. Watches and streams do not count. Default: 60.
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
            queue: Some(Arc::default()),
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
    /// The transactions that have lost a conflict. `None` for those of a lock, which wait for no other.
    pub(crate) queue: Option<Arc<Queue>>,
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
            settings: RetrySettings {
                deadline: Duration::from_secs(30),
                is_patient: true,
                gives_way: true,
                retries: None,
                repeat_writes: false,
                idempotency_keys: true,
                priority: Priority::New,
            },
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

    /// Returns a client for one write with this idempotency key, of 1 to 255 printable ASCII characters. For ten
    /// minutes, the same write with the same key only gets the first result, also in another process of the same user.
    /// Transactions and locks refuse such a client.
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

    /// Guards what makes several different writes.
    pub(crate) fn refuse_own_key(&self) -> Result<()> {
        if self.transport.own_key.is_none() {
            return Ok(());
        }
        let detail =
            "an idempotency key names one write, so a transaction or a lock cannot have one";
        Err(Error::new(ErrorKind::Usage, detail))
    }

    /// Returns a client for the further requests of a range or a transaction.
    pub(crate) fn following_up(&self) -> Self {
        let mut client = self.clone();
        let settings = &mut client.transport.settings;
        settings.priority = settings.priority.max(Priority::FollowUp);
        client
    }

    /// Returns a client that tries each address once, for a follow-up that its caller can do without.
    pub(crate) fn without_retries(&self) -> Self {
        let mut client = self.following_up();
        client.transport.settings.deadline /= 3;
        client.transport.settings.is_patient = false;
        client.transport.settings.retries = Some(0);
        client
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
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>> {
        let key = key.as_ref();
        let Some((target, mut query)) = self.key_target(key) else {
            return Ok(self.multi_get(&[key]).await?.pop().flatten());
        };
        query.add("at", self.at.clone());
        let mut call = ApiRequest::new(Method::GET, query.append_to(target));
        call.route = self.route(key);
        match self.transport.call(call).await {
            Ok(answer) => entry(answer).map(Some),
            Err(error) if error.code() == Some(Code::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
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
    pub async fn multi_get<K: AsRef<[u8]>>(&self, keys: &[K]) -> Result<Vec<Option<Entry>>> {
        let route = keys.first().and_then(|key| self.route(key.as_ref()));
        let keys = keys
            .iter()
            .map(|key| KeyRef::from_bytes(key.as_ref()))
            .collect();
        let mut query = Query::default();
        query.add("at", self.at.clone());
        let mut call = ApiRequest::new(Method::POST, query.append_to(self.target("mget")));
        (call.idempotent, call.route) = (true, route);
        call.body = encode(&MgetBody { keys })?;
        let reply: MgetReply = self.json(call).await?;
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
        let mut reply: serde_json::Value = self.json(call).await?;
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
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Result<Written> {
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
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        options: &PutOptions,
    ) -> Result<Written> {
        let (key, value) = (key.as_ref(), value.into());
        let Some((target, mut query)) = self.key_target(key) else {
            let batch = Batch::new().put_with(key, &value, options);
            return self.batch_of_one(batch, options.durability).await;
        };
        query.add("ttl", options.ttl.map(duration::print));
        let expires = options
            .expires_at_ms
            .map(|ms| format!("{}.{:03}", ms / 1_000, ms % 1_000));
        query.add("expires_at", expires);
        query.add(
            "durability",
            options.durability.map(|d| d.name().to_owned()),
        );
        let mut call = ApiRequest::write(Method::PUT, query.append_to(target));
        call.unconditional_write = options.condition.is_none();
        call.headers.extend(options.condition.map(condition_header));
        (call.body, call.route) = (value, self.route(key));
        written(&self.transport.call(call).await?.headers)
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
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Written> {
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
    pub async fn delete_with(
        &self,
        key: impl AsRef<[u8]>,
        options: &DeleteOptions,
    ) -> Result<Written> {
        let key = key.as_ref();
        let Some((target, mut query)) = self.key_target(key) else {
            let batch = Batch::new().delete_with(key, options.condition);
            return self.batch_of_one(batch, options.durability).await;
        };
        query.add(
            "durability",
            options.durability.map(|d| d.name().to_owned()),
        );
        let mut call = ApiRequest::write(Method::DELETE, query.append_to(target));
        call.route = self.route(key);
        call.unconditional_write = options.condition.is_none();
        call.headers.extend(options.condition.map(condition_header));
        written(&self.transport.call(call).await?.headers)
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
    pub async fn delete_range(
        &self,
        start: impl AsRef<[u8]>,
        end: impl AsRef<[u8]>,
    ) -> Result<Written> {
        self.batch_of_one(Batch::new().delete_range(start, end), None)
            .await
    }

    /// Atomically deletes every key with a prefix. An empty prefix matches every key.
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
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Written> {
        self.batch_of_one(Batch::new().delete_prefix(prefix), None)
            .await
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
        self.json(self.request_of(batch, durability)?).await
    }

    /// Runs a batch atomically, and returns the results of its reads and increments.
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
        let response = self
            .transport
            .call(self.request_of(batch, durability)?)
            .await?;
        BatchResults::decode(&response.body)
    }

    /// For `firn batch`: sends the body of `POST /v1/batch` unchanged, and returns that of the reply.
    #[doc(hidden)]
    pub async fn batch_json(&self, body: Vec<u8>, durability: Option<Durability>) -> Result<Bytes> {
        let call = self.batch_request(body.into(), durability);
        Ok(self.transport.call(call).await?.body)
    }

    fn batch_request(&self, body: Bytes, durability: Option<Durability>) -> ApiRequest {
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

    async fn batch_of_one(&self, batch: Batch, durability: Option<Durability>) -> Result<Written> {
        let reply = self.batch_with(batch, durability).await?;
        let version = reply.versions.first().copied().flatten();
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
        let reply: NamespacesReply = self
            .json(ApiRequest::new(Method::GET, "/v1/ns".into()))
            .await?;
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
        Ok(self.transport.call(call).await?.status == http::StatusCode::CREATED)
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
        self.transport
            .call(ApiRequest::new(Method::DELETE, namespace_target(name)))
            .await
            .map(drop)
    }

    pub(crate) fn target(&self, action: &str) -> String {
        if self.namespace == "default" {
            return format!("/v1/{action}");
        }
        format!("{}/{action}", namespace_target(&self.namespace))
    }

    /// Returns the URL path and initial query for a key, or `None` if the key is too long for a URL.
    fn key_target(&self, key: &[u8]) -> Option<(String, Query)> {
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
        let target = self.target(&format!("keys/{name}"));
        // Leave 1,000 bytes for the query parameters of the options.
        let longest = firn_api::limits::MAX_TARGET_BYTES - 1_000;
        (target.len() <= longest).then_some((target, query))
    }

    pub(crate) async fn json<T: DeserializeOwned>(&self, call: ApiRequest) -> Result<T> {
        let answer = self.transport.call(call).await?;
        serde_json::from_slice(&answer.body).map_err(|e| Error::new(ErrorKind::Protocol, e))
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

/// Decodes the entries of a multi-get, or the results of a batch.
pub(crate) fn entries_of(bodies: Vec<Option<EntryBody>>) -> Result<Vec<Option<Entry>>> {
    let read = |body: EntryBody| -> Result<Entry> {
        let value = bytes_member("value", body.value.as_deref(), body.value_b64.as_deref());
        let value = value.map_err(|e| Error::new(ErrorKind::Protocol, e))?;
        Ok(Entry {
            value: value.unwrap_or_default().into(),
            version: body.version.unwrap_or_default(),
            expires_at_ms: body.expires_at_ms,
        })
    };
    bodies
        .into_iter()
        .map(|body| body.map(read).transpose())
        .collect()
}

fn durability_of(name: &str) -> Option<Durability> {
    [Durability::Sync, Durability::Buffered]
        .into_iter()
        .find(|d| d.name() == name)
}

fn written(headers: &HeaderMap) -> Result<Written> {
    let text = |name: &str| headers.get(name).and_then(|v| v.to_str().ok());
    let version = text(KV_VERSION).and_then(|v| v.parse().ok());
    match (version, text(KV_DURABILITY).and_then(durability_of)) {
        (Some(version), Some(durability)) => Ok(Written {
            version,
            durability,
        }),
        _ => Err(Error::new(
            ErrorKind::Protocol,
            "the write response has no version or durability",
        )),
    }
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
