//! Checks the credentials that a client presents.
//!
//! Checking a password takes about 20 ms of CPU time and 19 MiB, so wrong passwords must not queue up in front of other
//! users' logins:
//!
//! * Tokens, and passwords that were checked recently for the same address, need no hashing and enter no queue.
//! * Attempts for one name from one address run one at a time. They are delayed if the name had many failures.
//! * One address uses at most one of the hashing permits. A name without a password uses none.
//! * An address with many failures gets its refusals late. Its successful logins are not delayed.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::{BoxFuture, tasks};
use firn_store::access::credential::Credential;
use firn_store::access::queues::QueuePermit;
use firn_store::access::rate_limit::Client;
use firn_store::access::user::check_name;
use firn_store::access::{ADMIN, Caller, Credentials, DEFAULT_USER, secret};
use firn_store::error::{Error, RETRY_LATER_MS, Result};
use firn_store::store::recent_users::USERS_LEASE;

use crate::service::Core;

/// Longest wait behind failed attempts for the same name from the same address.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(3);
/// A hash that no password matches.
const UNMATCHABLE_HASH: &str = "$argon2id$v=19$m=19456,t=2,p=1$bm9ib2R5bm9ib2R5$\
                                AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

fn invalid_credentials() -> Error {
    Error::new(
        Code::Unauthenticated,
        "invalid user name, password or token",
    )
}

fn unconfirmed() -> Error {
    let detail = "this node does not know the user name, password or token, and cannot tell whether it is new: it is \
                  behind, or reaches no leader. Check the credentials, or try another node";
    Error {
        retry_after_ms: Some(RETRY_LATER_MS),
        ..Error::new(Code::NoLeader, detail)
    }
}

/// A name and a password, and the address that sent them.
#[derive(Clone)]
struct Attempt {
    from: Client,
    user: String,
    password: Vec<u8>,
}

impl Attempt {
    /// The key under which the failures of the name are counted.
    fn identity(&self) -> Client {
        Client::Identity(self.user.as_str().into())
    }

    /// Cache key of an outcome for this address. A cache hit is not delayed, so a key without the address would let
    /// other hosts test guesses at any rate.
    fn cache_key(&self, stored: &str) -> String {
        format!("{} {} {stored}", self.from, self.user)
    }
}

impl Core {
    /// Authenticates a client at the address `from`.
    ///
    /// # Errors
    /// Unauthenticated, with the same text for every cause. Rate limited, if too many failed attempts for the same name
    /// from the same address are waiting. No leader, if a node cannot tell whether unknown credentials are new.
    pub async fn login(&self, from: &Client, credentials: &Credentials) -> Result<Caller> {
        let attempt = match credentials {
            Credentials::Password { user, .. } if check_name(user).is_err() => {
                return Err(invalid_credentials());
            }
            Credentials::Password { user, password } => Some(Attempt {
                from: from.clone(),
                user: user.clone(),
                password: password.clone(),
            }),
            Credentials::Token(_) => None,
        };
        let without_hashing = || {
            let by_token = self.by_token(credentials);
            by_token.or_else(|| self.by_cached_password(attempt.as_ref()?))
        };
        if let Some(caller) = without_hashing() {
            if caller.name() == ADMIN {
                tracing::info!(target: "audit", %from, user = ADMIN, "login");
            }
            return Ok(caller);
        }
        let started_at = self.store().clock().monotonic();
        // Pick up a user that was just created on another node. After an error, the users that were loaded last stay.
        let _ = self.store().reload_users().await;
        let access = self.store().access();
        let check = async || match (without_hashing(), &attempt) {
            (None, Some(attempt)) => self.by_password(attempt).await,
            (caller, _) => Ok(caller),
        };
        let generation = access.generation();
        let mut caller = check().await?;
        let mut refusal = invalid_credentials();
        // Clients take a refusal as final, but this node may not have replicated the credential yet.
        if caller.is_none() && self.store().is_node() && !access.is_from_file() {
            let confirmed = tokio::time::timeout(USERS_LEASE, self.store().confirm_users()).await;
            if !matches!(confirmed, Ok(Ok(()))) {
                refusal = unconfirmed();
            }
            if access.generation() != generation {
                caller = check().await?;
            }
        }
        if let Some(caller) = caller {
            tracing::info!(target: "audit", %from, user = caller.name(), "login");
            return Ok(caller);
        }
        let now = self.store().clock().monotonic();
        let pause = access.failures.backoff(&[from], now);
        access.failures.record(&[from], now);
        // Do not log an unknown name: it may be a password or a token in the wrong field.
        let user = match &attempt {
            Some(Attempt { user, .. }) if access.has_user(user) => user,
            Some(_) => "(unknown user)",
            None => "(token)",
        };
        tracing::warn!(target: "audit", %from, user, "login refused");
        // Delay only refused passwords, because tokens cannot be guessed.
        if attempt.is_some() && !pause.is_zero() {
            tokio::time::sleep(pause.saturating_sub(now.saturating_sub(started_at))).await;
        }
        Err(refusal)
    }

    /// A token may also be given as the password of its user, or of `default`.
    fn by_token(&self, credentials: &Credentials) -> Option<Caller> {
        match credentials {
            Credentials::Token(token) => self.store().access().by_token(token),
            Credentials::Password { user, password } => {
                let owner = self.store().access().by_token(password);
                owner.filter(|owner| owner.name() == user || user == DEFAULT_USER)
            }
        }
    }

    fn by_cached_password(&self, attempt: &Attempt) -> Option<Caller> {
        let access = self.store().access();
        let user = &attempt.user;
        let directory = access.directory();
        let mut hashes = directory.user_set.user.get(user)?.passwords.iter();
        let is_cached = |hash: &&String| {
            let key = attempt.cache_key(hash);
            access.verified.has(&key, &attempt.password)
        };
        directory.log_in(user, Credential::Password(hashes.find(is_cached)?))
    }

    /// The stored password hashes of an enabled user.
    fn hashes_of(&self, user: &str) -> Vec<String> {
        let directory = self.store().access().directory();
        let user = directory
            .user_set
            .user
            .get(user)
            .filter(|user| user.enabled);
        user.map_or_else(Vec::new, |user| user.passwords.clone())
    }

    fn by_password<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Caller>>> {
        Box::pin(async move {
            let access = self.store().access();
            let user = &attempt.user;
            if let Some(caller) = access.directory().log_in(user, Credential::NoPassword) {
                return Ok(Some(caller));
            }
            let was_rejected = || {
                let key = attempt.cache_key(&self.hashes_of(user).join(" "));
                access.rejected.has(&key, &attempt.password)
            };
            if was_rejected() {
                return Ok(None);
            }
            let permit = self.enter_name_queue(attempt).await?;
            // Check the caches again after the wait: a pool's connections present the same password at the same time.
            let cached = self.by_cached_password(attempt);
            if cached.is_some() || was_rejected() {
                return Ok(cached);
            }
            let pause = self.backoff_for_user(attempt);
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            // A separate task holds the permits and counts the failure, even if the client cancels its request.
            let core = self.clone();
            let attempt = attempt.clone();
            let check = tasks::spawn(async move {
                let _permit = permit;
                core.check_password(&attempt).await
            });
            check.await.map_err(|_| Error::shutting_down())?
        })
    }

    fn backoff_for_user(&self, attempt: &Attempt) -> Duration {
        let now = self.store().clock().monotonic();
        self.store()
            .access()
            .failures
            .backoff(&[&attempt.identity()], now)
    }

    async fn enter_name_queue(&self, attempt: &Attempt) -> Result<QueuePermit<(Client, String)>> {
        let key = (attempt.from.clone(), attempt.user.clone());
        let mut permit = pin!(self.store().access().name_queues.enter(key));
        loop {
            tokio::select! {
                biased;
                permit = &mut permit => return Ok(permit),
                () = self.store().draining() => return Err(Error::shutting_down()),
                () = tokio::time::sleep(QUEUE_TIMEOUT) => {}
            }
            // Give up only if failed attempts cause the wait. Otherwise the server is just busy, so keep waiting.
            if !self.backoff_for_user(attempt).is_zero() {
                let detail = "too many failed logins with this user name from this address; the password was not \
                              checked: try again later, or use a token";
                return Err(Error {
                    retry_after_ms: Some(RETRY_LATER_MS),
                    ..Error::new(Code::RateLimited, detail)
                });
            }
        }
    }

    /// Compares the password with the stored hashes, and records the outcome.
    async fn check_password(&self, attempt: &Attempt) -> Result<Option<Caller>> {
        let access = self.store().access();
        let password = &attempt.password;
        let hashes = self.hashes_of(&attempt.user);
        let cached = hashes
            .iter()
            .find(|hash| access.verified.has(hash, password));
        let matching = match cached {
            Some(hash) => Some(hash.clone()),
            None => self.find_hash(attempt, hashes.clone()).await?,
        };
        let Some(hash) = matching else {
            let key = attempt.cache_key(&hashes.join(" "));
            access.rejected.insert(&key, password);
            let now = self.store().clock().monotonic();
            access.failures.record(&[&attempt.identity()], now);
            return Ok(None);
        };
        access.verified.insert(&hash, password);
        access.verified.insert(&attempt.cache_key(&hash), password);
        // `None` if the password was removed in the meantime.
        let credential = Credential::Password(&hash);
        Ok(access.directory().log_in(&attempt.user, credential))
    }

    /// Returns the hash among `hashes` that the password matches. If `hashes` is empty, this still takes as long as one
    /// comparison, so that timing does not reveal whether the user exists.
    async fn find_hash(&self, attempt: &Attempt, hashes: Vec<String>) -> Result<Option<String>> {
        let access = self.store().access();
        let simulated_micros = || {
            let micros = access.hashing_micros.load(Ordering::Relaxed);
            (hashes.is_empty() && micros > 0).then_some(micros)
        };
        if simulated_micros().is_none() {
            // Names with recent failed logins wait in a separate queue, so that other users can overtake them.
            let has_recent_failures = access.failures.has_any(&attempt.identity());
            let _permit = access
                .address_queues
                .enter((attempt.from.clone(), has_recent_failures))
                .await;
            if simulated_micros().is_none() {
                // The semaphore is never closed.
                let _permit = access.hashing.acquire().await;
                let core = self.clone();
                let password = attempt.password.clone();
                return self
                    .store()
                    .blocking(move || Ok(core.compare(&password, hashes)))
                    .await;
            }
        }
        let micros = simulated_micros().unwrap_or_default();
        tokio::time::sleep(Duration::from_micros(micros)).await;
        Ok(None)
    }

    /// Blocks for the hashing, and measures how long one Argon2 comparison takes.
    fn compare(&self, password: &[u8], mut hashes: Vec<String>) -> Option<String> {
        if hashes.is_empty() {
            hashes.push(UNMATCHABLE_HASH.to_owned());
        }
        hashes.into_iter().find(|hash| {
            let started_at = self.store().clock().monotonic();
            let matches = secret::matches(password, hash);
            if hash.starts_with("$argon2") {
                let elapsed = self.store().clock().monotonic().saturating_sub(started_at);
                let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
                let measured = &self.store().access().hashing_micros;
                measured.store(micros.max(1), Ordering::Relaxed);
            }
            matches
        })
    }
}
