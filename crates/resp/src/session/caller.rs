//! Authentication and permission checks of a connection.

use firn_api::code::Code;
use firn_service::Caller;
use firn_service::access::{Credentials, rate_limit};
use firn_service::error::Error;
use firn_service::line::{record_user, user_id};
use firn_service::redis::spec::DIAGNOSTICS;

use crate::auth::{log_in_by_certificate, may_use, may_use_all};
use crate::command::{Command, CommandHandler, allowed_for, allowed_on_sentinel};
use crate::parse::Args;
use crate::session::nodes::is_publish;
use crate::session::{CommandError, Session, command_error, command_error_with};
use crate::tracking::options::TrackingOptions;
use crate::wait::{SessionResult, Stop, WaitResult};

const LOGIN_ENDED: &str = "NOAUTH The login of this connection has ended: its user was deleted or disabled, or its \
                           credential was removed. Connect and authenticate again.";
const SUBSCRIPTION_DENIED: &str = "NOPERM The user of this connection may not see what the connection subscribes to, \
                              monitors or tracks. Connect again.";

/// Whether a command changes this node, or shows the data of other clients. `ACL` passes a read barrier of its own, and
/// `CLIENT NO-EVICT` concerns only its connection.
fn administers_node(command: &Command) -> bool {
    let is_exempt = command.is_in(DIAGNOSTICS)
        || command.container() == Some("acl")
        || command.name == "client|no-evict";
    command.is("admin") && !is_exempt
}

impl Session {
    /// Authenticates the connection. The first call starts the check, and the second applies its result.
    ///
    /// # Errors
    /// A wait while the check is pending, or wrong credentials.
    pub fn log_in(&mut self, credentials: Credentials) -> SessionResult {
        let Some(WaitResult::Login(outcome)) = self.current.wait_result.take() else {
            return Err(self.check_credentials(credentials));
        };
        match outcome {
            Ok(caller) => {
                self.login.is_anonymous = false;
                let service = self.shared.core.serve(caller);
                self.serve(service);
                // Check again: users may have changed during the password check, and the new user may not be allowed to
                // keep the existing subscriptions.
                self.refresh_caller();
                if let Some(reason) = self.login.revoked {
                    self.closing = true;
                    return Err(command_error(reason).into());
                }
            }
            Err(error) if error.code == Code::Unauthenticated => {
                return Err(command_error(
                    "WRONGPASS invalid username-password pair or user is disabled.",
                )
                .into());
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Returns the wait during which the credentials are checked.
    fn check_credentials(&self, credentials: Credentials) -> Stop {
        let from = match &self.login.rate_limit_key {
            Some(client) => client.clone(),
            None => rate_limit::Client::Identity(self.client.address.as_str().into()),
        };
        let core = self.shared.core.clone();
        Stop::look_up(async move { WaitResult::Login(core.login(&from, &credentials).await) })
    }

    /// Resets the caller to its state before `AUTH`: the certificate's user, `default`, or unauthenticated.
    pub fn reset_caller(&mut self) {
        let access = self.shared.core.store().access();
        self.login.generation = access.generation();
        let by_certificate = log_in_by_certificate(&self.shared, &self.client);
        self.login.is_anonymous = by_certificate.is_none();
        let caller = by_certificate.or_else(|| access.without_credentials(None));
        self.set_caller(caller.unwrap_or_else(Caller::unauthenticated));
    }

    /// Sets the connection's caller.
    fn set_caller(&mut self, caller: Caller) {
        let caller = self.shared.core.store().access().for_commands(caller);
        self.login.allowed = match self.shared.sentinel() {
            None => allowed_for(self.table, &caller),
            Some(sentinel) => Some(allowed_on_sentinel(self.table, &caller, sentinel.is_open)),
        };
        self.client.names.lock().user = caller.name().to_owned();
        record_user(&self.cancellation, user_id(caller.name()));
        let service = self.shared.core.serve(caller);
        self.serve(service);
    }

    /// Whether the login must be checked again because users have changed. `false` during a command, which finishes as
    /// the caller that began it.
    #[inline]
    pub fn is_login_outdated(&self) -> bool {
        self.have_users_changed() && self.current.waiting.is_none() && self.multi.executed.is_none()
    }

    /// Whether users have changed since the login was checked.
    #[inline]
    pub fn have_users_changed(&self) -> bool {
        self.login.generation != self.shared.core.store().access().generation()
    }

    /// Applies any changes of users to this connection. Returns `false` if the connection must close. Call it only when
    /// no plain writes are pending.
    pub fn check_login(&mut self) -> bool {
        if self.is_login_outdated() {
            self.refresh_caller();
        }
        self.login.revoked.is_none()
    }

    /// Makes a command that needs the leader wait until this node has confirmed its users. When the command runs again,
    /// the connection has its current permissions, or has been revoked.
    #[cold]
    pub(super) fn confirm_users(
        &mut self,
        command: &Command,
        args: Args<'_>,
        is_first_run: bool,
    ) -> SessionResult {
        let is_own = |result: &mut WaitResult| matches!(result, WaitResult::Users(_));
        if let Some(WaitResult::Users(Err(error))) = self.current.wait_result.take_if(is_own) {
            self.consistency.users_error = Some(error.clone());
            return Err(self.refuse_unconfirmed(command, error));
        }
        let (is_stale, _) = self.read_point();
        let needs_leader = |command: &Command, _: Args<'_>| {
            let is_data = matches!(command.run, CommandHandler::Data(_));
            is_data && (command.flags.writes || !is_stale)
        };
        let is_needed = is_first_run
            && self.service().caller().login().is_some()
            && !self.store().has_recent_users();
        if !is_needed {
            return Ok(());
        }
        if !self.runs_any(command, args, needs_leader) {
            return self.try_confirm_users(command, args);
        }
        if let Some(error) = self.consistency.users_error.clone() {
            return Err(self.refuse_unconfirmed(command, error));
        }
        let core = self.shared.core.clone();
        let confirmed = async move { WaitResult::Users(core.store().confirm_users().await) };
        Err(Stop::look_up(confirmed))
    }

    /// Like `confirm_users`, for the commands that also work without a quorum. They run even if no leader answers.
    fn try_confirm_users(&self, command: &Command, args: Args<'_>) -> SessionResult {
        let administers = self.runs_any(command, args, |command, _| administers_node(command));
        let publishes = self.runs_any(command, args, |command, _| is_publish(command));
        let is_stored = self.service().caller().users_stamp().is_some();
        let is_needed = administers || publishes && self.store().has_just_returned();
        if !is_stored || !is_needed {
            return Ok(());
        }
        let core = self.shared.core.clone();
        Err(Stop::look_up(async move {
            if administers {
                core.store().try_confirm_users().await;
            } else {
                core.store().try_confirm_users_after_return().await;
            }
            WaitResult::Users(Ok(()))
        }))
    }

    fn refuse_unconfirmed(&mut self, command: &Command, error: Error) -> Stop {
        if command.name == "exec" {
            self.discard_transaction();
        }
        error.into()
    }

    /// Whether the client still has to authenticate.
    #[inline]
    pub fn is_unauthenticated(&mut self) -> bool {
        // `check_login` is safe to call here, because an unauthenticated client has no pending writes.
        self.service().caller().is_unauthenticated() && {
            self.check_login();
            self.service().caller().is_unauthenticated()
        }
    }

    /// Reloads the user's permissions, or revokes the connection.
    #[cold]
    pub(super) fn refresh_caller(&mut self) {
        let access = self.shared.core.store().access();
        let before = self.context.service().caller();
        self.login.generation = access.generation();
        let current = access.current_caller(before);
        let is_revoked = current.is_none() && !before.is_unauthenticated();
        // An anonymous client can continue like a new connection, unless it has work in progress.
        let has_state =
            self.multi.queue.is_some() || self.current.blocked.is_some() || self.is_listening();
        match current {
            None if is_revoked && (has_state || !self.login.is_anonymous) => {
                self.login.revoked = Some(LOGIN_ENDED);
                return self.set_caller(Caller::unauthenticated());
            }
            Some(caller) if !self.login.is_anonymous && caller.user().is_some() => {
                self.set_caller(caller)
            }
            _ => self.reset_caller(),
        }
        if !self.may_keep_listening() {
            self.login.revoked = Some(SUBSCRIPTION_DENIED);
        }
    }

    fn is_listening(&self) -> bool {
        self.subscriptions.any() || self.client.is_monitor() || self.caching.tracking.is_some()
    }

    /// Whether the user may see everything that the connection subscribes to, monitors or tracks.
    fn may_keep_listening(&self) -> bool {
        let caller = self.service().caller();
        if let Some(sentinel) = self.shared.sentinel() {
            return sentinel.is_open || !caller.is_unauthenticated() || !self.is_listening();
        }
        let subscriptions = &self.subscriptions;
        let may_monitor = || {
            self.table
                .find(b"monitor")
                .is_some_and(|row| self.may_run(row))
        };
        let may_track = |opts: &TrackingOptions| {
            let all = 0..self.kv().database_count();
            let mut shown = all.filter(|db| !opts.hidden_databases.contains(db));
            shown.all(|db| opts.check_prefixes(caller, db).is_ok())
        };
        subscriptions
            .channels
            .iter()
            .chain(&subscriptions.shards)
            .all(|name| may_use(caller, name, false))
            && subscriptions
                .patterns
                .iter()
                .all(|pattern| may_use(caller, pattern, true))
            && (!self.client.is_monitor() || may_monitor())
            && self.caching.tracking.as_ref().is_none_or(may_track)
    }

    /// Whether the client may run a command, apart from its keys and channels.
    #[inline]
    pub(super) fn may_run(&self, row: u16) -> bool {
        self.login.allowed.as_ref().is_none_or(|allowed| {
            allowed.has(row) || self.table.rows[usize::from(row)].flags.is_open
        })
    }

    /// Refuses a command that the client may not run.
    #[inline]
    pub fn check_command(&self, row: u16) -> Result<(), CommandError> {
        if self.may_run(row) {
            Ok(())
        } else {
            Err(self.refuse_command(row))
        }
    }

    /// Whether this is `CONFIG GET databases`, which needs no permission. StackExchange.Redis takes a server that
    /// answers `CLUSTER NODES` for a Redis Cluster, unless it has learned that there are several databases.
    pub(super) fn asks_for_database_count(&self, command: &Command, args: Args<'_>) -> bool {
        args.len() == 3
            && command.name == "config|get"
            && args.get(2).eq_ignore_ascii_case(b"databases")
            && self.multi.queue.is_none()
            && !self.service().caller().is_unauthenticated()
    }

    #[cold]
    pub(super) fn refuse_command(&self, row: u16) -> CommandError {
        let command = &self.table.rows[usize::from(row)];
        let caller = self.service().caller();
        if caller.is_unauthenticated() {
            return command_error("NOAUTH Authentication required.");
        }
        let lacks_admin = command.is("admin") && !caller.is_admin();
        let hint = if lacks_admin && command.is_in(DIAGNOSTICS) {
            ", which needs the permission admin or the rule +@diagnostics"
        } else if lacks_admin {
            ", which needs the permission admin"
        } else {
            ""
        };
        let name = caller.name();
        tracing::warn!(target: "audit", user = name, command = command.name, "refused");
        command_error_with(format!(
            "NOPERM User {name} has no permissions to run the '{}' command{hint}",
            command.name
        ))
    }

    /// Refuses channels that the client may not use.
    pub(super) fn check_channels(
        &self,
        command: &Command,
        args: Args<'_>,
    ) -> Result<(), CommandError> {
        let caller = self.service().caller();
        if may_use_all(caller, command, args) {
            return Ok(());
        }
        tracing::warn!(target: "audit", user = caller.name(), command = command.name, "refused");
        Err(command_error("NOPERM No permissions to access a channel"))
    }
}
