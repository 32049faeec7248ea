//! The users in effect on this server, and the lookup of their credentials.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};

use firn_api::code::Code;
use parking_lot::{Mutex, RwLock, RwLockUpgradableReadGuard};
use tokio::sync::{Notify, Semaphore};

use crate::access::absence::Absences;
use crate::access::caller::{Caller, Login, UsersStamp};
use crate::access::configured::Configured;
use crate::access::credential::{
    Credential, Markers, {self},
};
use crate::access::failures::Failures;
use crate::access::queues::Queues;
use crate::access::rate_limit::Client;
use crate::access::rights::{Grant, Right};
use crate::access::secret::{Digest, PasswordCache};
use crate::access::user::{User, UserSet};
use crate::error::{Error, Result};

/// Name of the built-in administrator, whose secret is in a file in the data directory.
pub const ADMIN: &str = "admin";
/// The user of clients that give no name, if it exists and has `nopass`. The name is the one Redis uses.
pub const DEFAULT_USER: &str = "default";
/// Maximum number of concurrent password hash computations. Each takes 19 MiB.
const MAX_CONCURRENT_HASHES: usize = 2;

/// Value of `Access::loaded` before the users are first loaded.
pub(crate) const UNKNOWN: u64 = u64::MAX;

/// Access control settings at startup.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Whether authentication is required even if no users exist.
    pub is_required: bool,
    /// Digest of the secret of [`ADMIN`].
    pub admin: Option<Digest>,
    /// Digest of the join token, with which a node authenticates before it has joined the cluster.
    pub join: Option<Digest>,
    /// Users from the users file. If set, the stored users are ignored.
    pub file: Option<UserSet>,
}

/// The credentials that a client presents.
#[derive(Clone, derive_more::Debug)]
pub enum Credentials {
    /// A user name and a password. The password may be a token.
    #[debug("Password")]
    Password {
        /// The name of the user.
        user: String,
        /// The password.
        password: Vec<u8>,
    },
    /// A token, or the administrator's secret.
    #[debug("Token")]
    Token(Vec<u8>),
}

/// An immutable snapshot of users and roles.
#[derive(Debug, Default)]
pub struct Directory {
    /// The users and roles, as they are stored, and the user that the configuration defines.
    pub user_set: UserSet,
    /// Whether there are users besides the one that the configuration defines.
    pub(crate) has_own_users: bool,
    callers: BTreeMap<String, Caller>,
    /// The callers used for Redis commands, for users whose ACL rules give them more grants in those commands.
    over_resp: BTreeMap<String, Caller>,
    tokens: HashMap<Digest, String>,
    /// Maps each valid credential to its number (see [`Login::credential`]) and to the version of its marker entry (see
    /// [`credential`]), which is 0 if it has none.
    credentials: HashMap<String, (u64, u64)>,
    /// The user of each valid credential, by number.
    owners: HashMap<u64, String>,
    /// The highest credential number assigned so far.
    last_credential: u64,
    generation: u64,
}

/// A user's grants and those of its roles, without those from ACL key patterns.
fn own_and_role_grants(user_set: &UserSet, user: &User) -> Vec<Grant> {
    let roles = user.roles.iter().filter_map(|role| user_set.role.get(role));
    let role_grants = roles.flat_map(|role| &role.grants);
    user.grants.iter().chain(role_grants).cloned().collect()
}

impl Directory {
    /// Builds the directory that replaces this one. Credentials that were valid without interruption keep their
    /// numbers.
    fn next(
        &self,
        mut user_set: UserSet,
        configured: &Configured,
        markers: &Markers,
        stamp: Option<UsersStamp>,
        generation: u64,
    ) -> Self {
        let has_own_users = !user_set.user.is_empty();
        if let Some(user) = configured.default_user() {
            user_set.user.insert(DEFAULT_USER.into(), user);
        }
        let mut credentials = HashMap::new();
        let mut owners = HashMap::new();
        let mut last_credential = self.last_credential;
        let mut callers = BTreeMap::new();
        let mut over_resp = BTreeMap::new();
        let mut tokens = HashMap::new();
        for (name, user) in user_set.user.iter().filter(|(_, user)| user.enabled) {
            let grants = own_and_role_grants(&user_set, user);
            let user = Arc::new(user.clone());
            let is_configured = name == DEFAULT_USER && configured.default_password.is_some();
            let stamp = if is_configured { None } else { stamp };
            let caller_with = |own: &[Grant], from_patterns: &[Grant]| {
                let all = [own, &configured.in_all_databases(from_patterns)].concat();
                Caller::stamped(name, Arc::clone(&user), all, stamp)
            };
            let mut unbanned = grants.clone();
            unbanned.retain(|grant| !user.is_banned_from(grant.right));
            callers.insert(name.clone(), caller_with(&unbanned, &user.elsewhere));
            if !user.over_resp.is_empty() || unbanned.len() < grants.len() {
                over_resp.insert(name.clone(), caller_with(&grants, &user.over_resp));
            }
            let digests = user
                .tokens
                .values()
                .filter_map(|stored| Digest::parse(stored));
            tokens.extend(digests.map(|digest| (digest, name.clone())));
            for key in credential::keys_of(name, &user) {
                let marker = markers.get(&key).copied().unwrap_or(0);
                let number = match self.credentials.get(&key) {
                    Some(&(number, before)) if before == marker => number,
                    _ => {
                        last_credential += 1;
                        last_credential
                    }
                };
                credentials.insert(key, (number, marker));
                owners.insert(number, name.clone());
            }
        }
        Self {
            user_set,
            has_own_users,
            callers,
            over_resp,
            tokens,
            credentials,
            owners,
            last_credential,
            generation,
        }
    }

    /// Returns a caller for `user` that is bound to `credential`, or `None` if the credential is not valid.
    #[inline]
    pub fn log_in(&self, user: &str, credential: Credential<'_>) -> Option<Caller> {
        let &(number, _) = self.credentials.get(&credential.key(user))?;
        self.caller_of(number, &self.callers)
    }

    fn caller_of(&self, credential: u64, callers: &BTreeMap<String, Caller>) -> Option<Caller> {
        let caller = callers.get(self.owners.get(&credential)?)?;
        Some(caller.with_login(Login {
            credential,
            generation: self.generation,
        }))
    }
}

/// Authentication state of the server, shared by all connections.
#[derive(Debug)]
pub struct Access {
    settings: Settings,
    configured: OnceLock<Configured>,
    administrator: Caller,
    admin_secret: RwLock<Option<Digest>>,
    is_on: AtomicBool,
    /// Incremented whenever the users change.
    generation: AtomicU64,
    /// Version of the stored users that are in effect.
    pub(crate) loaded: AtomicU64,
    /// Whether any users of the store are in effect.
    has_stored_users: AtomicBool,
    /// Until when a node [trusts those users](crate::store::recent_users), in milliseconds of the monotonic clock.
    pub(crate) lease_end_ms: AtomicU64,
    /// How long a node that has been away waits for newer users.
    pub(crate) absences: Absences,
    directory: RwLock<Arc<Directory>>,
    /// Notified when the generation changes.
    changed: Notify,
    /// Cache of recently verified passwords.
    pub verified: PasswordCache,
    /// Cache of recently rejected passwords.
    pub rejected: PasswordCache,
    /// Recent failed logins.
    pub failures: Failures,
    /// Password checks, queued by address and user name.
    pub name_queues: Queues<(Client, String)>,
    /// Password checks that need a hashing permit, queued by address and by whether the name has recent failures.
    pub address_queues: Queues<(Client, bool)>,
    /// Queue of logins that wait to reload the users from the store.
    pub refresh_queue: Queues<()>,
    /// Limits the password comparisons that run at once.
    pub hashing: Semaphore,
    /// Duration of the last Argon2 comparison, in microseconds; 0 before the first one.
    pub hashing_micros: AtomicU64,
    /// Held while the users are reloaded from the store.
    pub(crate) refreshing: Mutex<()>,
}

impl Access {
    pub(crate) fn new(settings: Settings) -> Self {
        let all = Right::ALL.map(Grant::everywhere).to_vec();
        let file = settings.file.clone();
        let access = Self {
            administrator: Caller::of(ADMIN, Arc::new(User::default()), all),
            admin_secret: RwLock::new(settings.admin),
            // Fail closed until the users are loaded.
            is_on: AtomicBool::new(true),
            settings,
            configured: OnceLock::new(),
            generation: AtomicU64::new(0),
            loaded: AtomicU64::new(UNKNOWN),
            has_stored_users: AtomicBool::new(false),
            lease_end_ms: AtomicU64::new(0),
            absences: Absences::default(),
            directory: RwLock::default(),
            changed: Notify::new(),
            verified: PasswordCache::default(),
            rejected: PasswordCache::default(),
            failures: Failures::default(),
            name_queues: Queues::default(),
            address_queues: Queues::default(),
            refresh_queue: Queues::default(),
            hashing_micros: AtomicU64::new(0),
            hashing: Semaphore::new(MAX_CONCURRENT_HASHES),
            refreshing: Mutex::default(),
        };
        if let Some(user_set) = file {
            access.set(user_set);
        }
        access
    }

    /// Sets what the configuration adds to the users. Call it once, before the stored users are loaded.
    pub fn configure(&self, configured: Configured) {
        let _ = self.configured.set(configured);
        if let Some(user_set) = self.settings.file.clone() {
            self.set(user_set);
        }
    }

    /// What the configuration adds to the users.
    pub fn configured(&self) -> &Configured {
        static NOTHING: LazyLock<Configured> = LazyLock::new(Configured::default);
        self.configured.get().unwrap_or(&NOTHING)
    }

    /// Whether users come from the users file. If so, they can be changed only there.
    #[inline]
    pub fn is_from_file(&self) -> bool {
        self.settings.file.is_some()
    }

    /// Whether an administrator secret is set.
    #[inline]
    pub fn has_administrator(&self) -> bool {
        self.admin_secret.read().is_some()
    }

    /// Sets the digest of the administrator secret.
    #[inline]
    pub fn set_administrator(&self, secret: Digest) {
        *self.admin_secret.write() = Some(secret);
    }

    /// Fails closed when the stored users cannot be read at startup, so that only the administrator can log in.
    #[inline]
    pub fn fail_closed(&self) {
        self.is_on.store(true, Ordering::Release);
        self.loaded.store(0, Ordering::Release);
        self.generation.fetch_add(1, Ordering::Release);
        self.changed.notify_waiters();
    }

    /// Replaces the users and roles.
    #[inline]
    pub fn set(&self, user_set: UserSet) {
        self.set_with_markers(user_set, &Markers::new(), None);
    }

    /// Replaces the users with those of the store, whose credentials have markers.
    pub(crate) fn set_with_markers(
        &self,
        user_set: UserSet,
        markers: &Markers,
        stamp: Option<UsersStamp>,
    ) {
        let has_users = !user_set.user.is_empty();
        self.replace(user_set, markers, stamp, has_users);
    }

    /// Removes all users. If `stays_on`, authentication remains required, so that no stored user can get in.
    pub(crate) fn set_locked(&self, stays_on: bool) {
        self.replace(UserSet::default(), &Markers::new(), None, stays_on);
    }

    fn replace(
        &self,
        user_set: UserSet,
        markers: &Markers,
        stamp: Option<UsersStamp>,
        needs_login: bool,
    ) {
        let configured = self.configured();
        let has_password = configured.default_password.is_some();
        let is_on = self.settings.is_required || self.is_from_file() || has_password || needs_login;
        let current = self.directory.upgradable_read();
        let next = current.next(user_set, configured, markers, stamp, self.generation() + 1);
        let mut current = RwLockUpgradableReadGuard::upgrade(current);
        let has_stored_users = next.has_own_users && !self.is_from_file();
        self.has_stored_users
            .store(has_stored_users, Ordering::Release);
        *current = Arc::new(next);
        self.is_on.store(is_on, Ordering::Release);
        self.generation.fetch_add(1, Ordering::Release);
        drop(current);
        self.changed.notify_waiters();
    }

    /// Resolves when the generation differs from `generation`.
    pub async fn changed_since(&self, generation: u64) {
        let changed = self.changed.notified();
        if self.generation() == generation {
            changed.await;
        }
    }

    /// Whether authentication is required.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Acquire)
    }

    /// Whether the users have been loaded. A new cluster node loads them once it has caught up.
    #[inline]
    pub fn is_loaded(&self) -> bool {
        self.is_from_file() || self.loaded.load(Ordering::Acquire) != UNKNOWN
    }

    /// Whether any users of the store are in effect, as opposed to those of a file or of the settings.
    #[inline]
    pub(crate) fn has_stored_users(&self) -> bool {
        self.has_stored_users.load(Ordering::Acquire)
    }

    /// A counter that changes whenever the users change. A connection must then look up its caller again.
    #[inline]
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// The users that are in effect now.
    #[inline]
    pub fn directory(&self) -> Arc<Directory> {
        Arc::clone(&self.directory.read())
    }

    /// The caller of a request without credentials: the listener's `user` if there is one, else [`DEFAULT_USER`] if it
    /// has `nopass`. Returns `None` if credentials are required.
    pub fn without_credentials(&self, user: Option<&str>) -> Option<Caller> {
        if !self.is_on() {
            return Some(Caller::UNRESTRICTED);
        }
        let directory = self.directory();
        user.and_then(|user| directory.log_in(user, Credential::Name))
            .or_else(|| directory.log_in(DEFAULT_USER, Credential::NoPassword))
    }

    /// Logs in a user that was authenticated by other means, such as a client certificate.
    #[inline]
    pub fn log_in_by_name(&self, name: &str) -> Option<Caller> {
        self.directory().log_in(name, Credential::Name)
    }

    /// The permissions that a user has in Redis commands, even if it is disabled. Only for `ACL DRYRUN`: the result is
    /// not a login, and must not run requests.
    pub fn for_dry_run(&self, name: &str) -> Option<Caller> {
        if !self.is_on() && name == DEFAULT_USER {
            return Some(Caller::UNRESTRICTED);
        }
        let directory = self.directory();
        let user = directory.user_set.user.get(name)?;
        let mut grants = own_and_role_grants(&directory.user_set, user);
        let pattern_grants = if user.over_resp.is_empty() {
            &user.elsewhere
        } else {
            &user.over_resp
        };
        grants.extend(self.configured().in_all_databases(pattern_grants));
        Some(Caller::of(name, Arc::new(user.clone()), grants))
    }

    /// Whether a user of this name exists, enabled or not.
    #[inline]
    pub fn has_user(&self, name: &str) -> bool {
        name == ADMIN || self.directory().user_set.user.contains_key(name)
    }

    /// Returns the caller to use for Redis commands, in any protocol. It also has the grants from the key patterns of
    /// `ACL SETUSER`. Those apply only to Redis commands, where the user's command rules restrict them.
    pub fn for_commands(&self, caller: Caller) -> Caller {
        let for_commands = caller.login().and_then(|login| {
            let directory = self.directory();
            directory.caller_of(login.credential, &directory.over_resp)
        });
        for_commands.unwrap_or(caller)
    }

    /// The caller with its current permissions. `None` if its credential was revoked, or if it never logged in and now
    /// has to.
    pub fn current_caller(&self, caller: &Caller) -> Option<Caller> {
        if !self.is_on() {
            return Some(Caller::UNRESTRICTED);
        }
        match caller.login() {
            Some(login) => {
                let directory = self.directory();
                directory.caller_of(login.credential, &directory.callers)
            }
            None if caller.user().is_none() || caller.is_unauthenticated() => {
                self.without_credentials(None)
            }
            // The administrator's secret and the join token do not change while the server runs.
            None => Some(caller.clone()),
        }
    }

    /// Like [`Access::current_caller`], for a request in progress. `None` if the caller is up to date.
    ///
    /// # Errors
    /// Unauthenticated: the credential was revoked, or the server now requires one.
    pub fn renewed(&self, caller: &Caller) -> Result<Option<Caller>> {
        let is_current = match caller.login() {
            Some(login) => login.generation == self.generation(),
            None => caller.user().is_some() || !self.is_on(),
        };
        if is_current {
            return Ok(None);
        }
        let detail = "the login of this request has ended: its user was deleted or disabled, its password or token \
                      was removed, or the server now requires credentials; log in again";
        let ended = || Error::new(Code::Unauthenticated, detail);
        self.current_caller(caller).map(Some).ok_or_else(ended)
    }

    /// Logs in the owner of a token, of the administrator secret or of the join token.
    pub fn by_token(&self, token: &[u8]) -> Option<Caller> {
        let digest = Digest::of(token);
        if self
            .admin_secret
            .read()
            .is_some_and(|secret| secret.is(&digest))
        {
            return Some(self.administrator.clone());
        }
        if self.settings.join.is_some_and(|join| join.is(&digest)) {
            return Some(Caller::node());
        }
        let directory = self.directory();
        directory.log_in(directory.tokens.get(&digest)?, Credential::Token(digest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user_set(users: &[(&str, User)]) -> UserSet {
        UserSet {
            user: users
                .iter()
                .map(|(name, user)| ((*name).to_owned(), user.clone()))
                .collect(),
            ..UserSet::default()
        }
    }

    #[test]
    fn no_login_is_required_until_there_are_users() {
        let access = Access::new(Settings::default());
        assert!(
            access.is_on() && !access.is_loaded(),
            "users are not loaded yet"
        );
        access.set(UserSet::default());
        assert!(!access.is_on() && access.without_credentials(None).is_some());
        let before = access.generation();
        access.set(user_set(&[("ada", User::default())]));
        assert!(access.is_on() && access.generation() != before);
        assert!(access.without_credentials(None).is_none());
        assert_eq!(
            access.without_credentials(Some("ada")).unwrap().name(),
            "ada"
        );
        assert!(access.without_credentials(Some("bob")).is_none());
        // A client that connected before any user existed must now authenticate.
        assert!(access.current_caller(&Caller::UNRESTRICTED).is_none());
    }

    #[test]
    fn the_default_user_needs_no_credentials_if_it_has_no_password() {
        let access = Access::new(Settings::default());
        access.set(user_set(&[(DEFAULT_USER, User::default())]));
        assert!(access.without_credentials(None).is_none());
        let open = User {
            nopass: true,
            ..User::default()
        };
        access.set(user_set(&[(DEFAULT_USER, open.clone())]));
        assert_eq!(
            access.without_credentials(None).unwrap().name(),
            DEFAULT_USER
        );
        let disabled = User {
            enabled: false,
            ..open
        };
        access.set(user_set(&[(DEFAULT_USER, disabled)]));
        assert!(access.without_credentials(None).is_none());
    }

    #[test]
    fn re_adding_a_credential_does_not_restore_revoked_logins() {
        let access = Access::new(Settings::default());
        let users = || user_set(&[("ada", User::default()), ("bob", User::default())]);
        access.set(users());
        let ada = access.log_in_by_name("ada").unwrap();
        let bob = access.log_in_by_name("bob").unwrap();
        // A reloaded users file has no markers.
        access.set(user_set(&[("bob", User::default())]));
        access.set(users());
        assert!(access.current_caller(&ada).is_none() && access.current_caller(&bob).is_some());
        // A node that missed the deletion sees only the new marker.
        let ada = access.log_in_by_name("ada").unwrap();
        access.set_with_markers(users(), &[(Credential::Name.key("ada"), 7)].into(), None);
        assert!(access.current_caller(&ada).is_none() && access.current_caller(&bob).is_some());
    }

    #[test]
    fn tokens_belong_to_their_users() {
        let settings = Settings {
            is_required: true,
            admin: Some(Digest::of(b"root")),
            ..Settings::default()
        };
        let access = Access::new(settings);
        assert!(access.is_on());
        let tokens = [("ci".to_owned(), Digest::of(b"t").to_string())].into();
        let ada = User {
            tokens,
            ..User::default()
        };
        access.set(user_set(&[("ada", ada)]));
        assert_eq!(access.by_token(b"t").unwrap().name(), "ada");
        assert!(access.by_token(b"x").is_none());
        let admin = access.by_token(b"root").unwrap();
        assert!(admin.require_global(Right::Admin).is_ok());
        assert!(access.current_caller(&admin).is_some());
        let ada = access.log_in_by_name("ada").unwrap();
        access.set(user_set(&[]));
        assert!(access.current_caller(&ada).is_none() && access.current_caller(&admin).is_some());
    }
}
