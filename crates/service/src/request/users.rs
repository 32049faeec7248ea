//! Storage of users and roles.
//!
//! A system namespace holds the entries `user/NAME` and `role/NAME`, and the entry `changed`, which every change
//! rewrites. Each server polls the version of `changed` twice a second ([`firn_store::Store::refresh_access`]). A
//! change therefore takes effect soon on every node, and immediately on the node that received it. A change is one
//! batch, conditional on no concurrent change of users or roles. The batch also updates the markers of the
//! user's credentials (`access::credential`).
//!
//! In a sharded store the namespace is part of the catalog. Its copies have versions of their own, and take only rows
//! whose values differ. So each change writes a new random value to `changed` and to the markers that it adds.

use std::collections::BTreeSet;

use firn_api::code::Code;
use firn_common::{BoxFuture, tasks};
use firn_engine::Condition;
use firn_store::access::DEFAULT_USER;
use firn_store::access::credential::{self};
use firn_store::access::user::{check_name, decode, encode};
use firn_store::access::{ADMIN, Right, Role, USERS, User, UserSet};
use firn_store::backend::Consistency;
use firn_store::backend::batch::Batch;
use firn_store::error::{Error, Result, unacknowledged};
use firn_store::store::users::{CHANGED, ROLE, USER, UserEdits};
use firn_store::txn::closure;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::service::{Core, Service};

/// The format version that introduced users. An older build would ignore them and admit every client.
const USERS_FORMAT_VERSION: u16 = 2;

/// Computes the new state of a user or a role from its old one. `None` means that it does not exist.
type Change<T> = Box<dyn FnMut(Option<T>) -> Result<Option<T>> + Send>;

/// A change of users or roles that is durable.
#[derive(Debug)]
pub struct StoredChange {
    /// How many of the users or roles existed.
    existed: usize,
    /// An error if some shards may not have the change yet.
    pub published: Result<()>,
}

impl StoredChange {
    /// Requires that all shards have the change. Returns how many of the users or roles existed.
    fn in_effect(self) -> Result<usize> {
        self.published.map(|()| self.existed)
    }
}

impl Service {
    /// All users and roles. They include the hashes of secrets, which front ends must omit.
    ///
    /// # Errors
    /// Permission denied, I/O; on a node of a cluster: no leader.
    pub fn users(&self) -> BoxFuture<'_, Result<UserSet>> {
        Box::pin(async move {
            self.store().confirm_login(self.caller()).await?;
            self.caller().require_global(Right::Admin)?;
            let access = self.store().access();
            if access.is_from_file() {
                return Ok(access.directory().user_set.clone());
            }
            self.store()
                .backend
                .scan_barrier(Consistency::Linearizable)
                .await?;
            if self.store().is_sharded() {
                self.shards().members.require_membership()?;
            }
            let core = Core::clone(self);
            let stored = self
                .store()
                .blocking(move || Ok(core.store().stored_users()?.1));
            let mut user_set = stored.await?;
            if let Some(user) = access.configured().default_user() {
                user_set.user.insert(DEFAULT_USER.into(), user);
            }
            Ok(user_set)
        })
    }

    /// Creates, updates or deletes a user. `change` receives the current record. On return the change is durable and in
    /// effect on this server. Returns whether the user existed.
    ///
    /// # Errors
    /// Permission denied; the login has ended; an error of `change`; users come from a file; a write failure.
    pub async fn change_user(
        &self,
        name: &str,
        change: impl FnMut(Option<User>) -> Result<Option<User>> + Send + 'static,
    ) -> Result<bool> {
        let stored = self.store_user(name, change).await?;
        Ok(stored.in_effect()? > 0)
    }

    /// Like [`Service::change_user`], but succeeds once the change is stored, even if some shards lack it.
    ///
    /// # Errors
    /// As [`Service::change_user`].
    pub async fn store_user(
        &self,
        name: &str,
        change: impl FnMut(Option<User>) -> Result<Option<User>> + Send + 'static,
    ) -> Result<StoredChange> {
        self.change_users(&[name], Box::new(change)).await
    }

    /// Deletes all of the users or none. Returns how many existed.
    ///
    /// # Errors
    /// As [`Service::change_user`] for each name, in the given order.
    pub async fn delete_users(&self, names: &[&str]) -> Result<usize> {
        let stored = self.change_users(names, Box::new(|_| Ok(None))).await?;
        stored.in_effect()
    }

    /// Applies `change` to each of the users.
    fn change_users<'a>(
        &'a self,
        names: &'a [&'a str],
        mut change: Change<User>,
    ) -> BoxFuture<'a, Result<StoredChange>> {
        Box::pin(async move {
            for name in names {
                self.require_changeable_user(name)?;
            }
            let change = move |name: &str, before: Option<User>, user_set: &mut UserSet| {
                let previous = before
                    .as_ref()
                    .map_or_else(Vec::new, |user| user.roles.clone());
                let after = change(before)?;
                match &after {
                    Some(user) => {
                        let is_missing = |role: &&String| {
                            !user_set.role.contains_key(*role) && !previous.contains(role)
                        };
                        if let Some(role) = user.roles.iter().find(is_missing) {
                            let detail = format!("there is no role {role:?}; create it first");
                            return Err(Error::invalid(detail));
                        }
                        user_set.user.insert(name.to_owned(), user.clone());
                    }
                    None => drop(user_set.user.remove(name)),
                }
                Ok(after)
            };
            self.change_records(USER, names, credential::keys_of, change)
                .await
        })
    }

    /// Rejects an invalid name, and the users that are not kept in the store.
    fn require_changeable_user(&self, name: &str) -> Result<()> {
        check_name(name).map_err(|reason| Error::invalid(format!("user {name:?}: {reason}")))?;
        if name == ADMIN {
            let detail = "the name admin is reserved for the file admin-secret in the data directory; choose \
                          another name";
            return Err(Error::invalid(detail));
        }
        let configured = self.store().access().configured();
        if name == DEFAULT_USER && configured.default_password.is_some() {
            self.caller().require_global(Right::Admin)?;
            let detail = "the user default is defined by password_file or FIRN_REQUIREPASS; change the password \
                          there and restart, or create a user with another name";
            return Err(Error::new(Code::Unsupported, detail));
        }
        Ok(())
    }

    /// Creates, updates or deletes a role.
    ///
    /// # Errors
    /// As [`Service::change_user`].
    pub async fn change_role(
        &self,
        name: &str,
        change: impl FnMut(Option<Role>) -> Result<Option<Role>> + Send + 'static,
    ) -> Result<bool> {
        self.change_role_boxed(name, Box::new(change)).await
    }

    fn change_role_boxed<'a>(
        &'a self,
        name: &'a str,
        mut change: Change<Role>,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            check_name(name)
                .map_err(|reason| Error::invalid(format!("role {name:?}: {reason}")))?;
            let change = move |name: &str, before, user_set: &mut UserSet| {
                let after = change(before)?;
                match &after {
                    Some(role) => drop(user_set.role.insert(name.to_owned(), role.clone())),
                    None => drop(user_set.role.remove(name)),
                }
                Ok(after)
            };
            let stored = self
                .change_records(ROLE, &[name], |_, _| BTreeSet::new(), change)
                .await?;
            Ok(stored.in_effect()? > 0)
        })
    }

    /// Rejects a set of users in which none could manage users.
    fn require_admin_in(&self, user_set: &UserSet) -> Result<()> {
        let access = self.store().access();
        let has_password = access.configured().default_password.is_some();
        if user_set.user.is_empty()
            || has_password
            || access.has_administrator()
            || user_set.has_admin()
        {
            return Ok(());
        }
        let cause = if access.is_on() {
            "this change would leave no user who can manage users"
        } else {
            "the first user turns on authentication, and no user could then manage users"
        };
        Err(Error::invalid(format!(
            "{cause}: first create a user with the admin permission and a password or token, or start the server with \
             --access-control, which creates an administrator"
        )))
    }

    /// Checks the caller against the stored users, which may have changed since the request began. Blocks.
    ///
    /// Other requests may finish after their caller's revocation. A change of users could undo that revocation: a
    /// deleted administrator could create itself again, or delete the last user and so turn authentication off.
    fn require_current_admin(&self) -> Result<()> {
        self.store().refresh_access()?;
        let renewed = self.store().access().renewed(self.caller())?;
        let caller = renewed.as_ref().unwrap_or(self.caller());
        caller.require_global(Right::Admin)
    }

    /// Applies `change` to each of the users or roles `names`, whose keys start with `prefix`, and writes the results
    /// atomically. `change` also updates the set of users. `markers` returns the keys of a record's credential markers.
    async fn change_records<T: Serialize + DeserializeOwned>(
        &self,
        prefix: &'static str,
        names: &[&str],
        markers: impl Fn(&str, &T) -> BTreeSet<String> + Send + 'static,
        mut change: impl FnMut(&str, Option<T>, &mut UserSet) -> Result<Option<T>> + Send + 'static,
    ) -> Result<StoredChange> {
        self.caller().require_global(Right::Admin)?;
        if self.store().access().is_from_file() {
            let detail = "users are loaded from users_file; edit that file, then send SIGHUP";
            return Err(Error::new(Code::Unsupported, detail));
        }
        let core = Core::clone(self);
        self.store()
            .blocking(move || {
                Ok(core
                    .store()
                    .engine()
                    .need_format_level(USERS_FORMAT_VERSION)?)
            })
            .await?;
        self.store().read_barrier(false, None).await?;
        let mut seen = BTreeSet::new();
        let distinct = names.iter().filter(|name| seen.insert(**name));
        let names: Vec<String> = distinct.map(ToString::to_string).collect();
        let audited_names = names.clone();
        let service = self.clone();
        let prepare = move || {
            let store = service.store();
            // The caller and the change are validated against all users and roles, and every change rewrites this
            // entry.
            let base = store.system_entry(USERS, CHANGED)?;
            service.require_current_admin()?;
            let (_, mut user_set, _) = store.stored_users()?;
            let stamp = store.random().to_le_bytes().to_vec();
            let mut rows = Vec::new();
            let mut existed = 0;
            for name in &names {
                let key = format!("{prefix}{name}");
                let before = service.stored_record(&key)?;
                existed += usize::from(before.is_some());
                let markers_of = |record: &T| markers(name, record);
                let old_markers = before.as_ref().map(markers_of).unwrap_or_default();
                let after = change(name, before, &mut user_set)?;
                // Check each step, not only the result. Otherwise a list that starts with the last administrator could
                // delete all users, and so turn authentication off.
                service.require_admin_in(&user_set)?;
                let new_markers = after.as_ref().map(markers_of).unwrap_or_default();
                rows.push((key.into(), after.as_ref().map(encode)));
                let added = new_markers.difference(&old_markers);
                rows.extend(added.map(|key| (key.clone().into(), Some(stamp.clone()))));
                let removed = old_markers.difference(&new_markers);
                rows.extend(removed.map(|key| (key.clone().into(), None)));
            }
            rows.push((CHANGED.to_vec(), Some(stamp)));
            Ok(UserEdits {
                base,
                rows,
                existed,
            })
        };
        // A separate task audits and applies the change, even if the client cancels its request.
        let service = self.clone();
        let apply = tasks::spawn(async move {
            let existed = if service.store().is_sharded() {
                let catalog = &service.shards().catalog;
                match catalog.change_users_in_catalog(prepare).await {
                    Err(error) if error.code == Code::NotFound => {
                        return Err(catalog.confirm_missing(error).await);
                    }
                    changed => changed?,
                }
            } else {
                service.change_users_here(prepare).await?
            };
            for name in audited_names {
                tracing::warn!(target: "audit", by = service.caller().name(), "changed {prefix}{name}");
            }
            let published = service.shards().catalog.publish().await;
            let core = Core::clone(&service);
            let refreshed = service
                .store()
                .blocking(move || core.store().refresh_access())
                .await;
            refreshed.map_err(Error::after_commit)?;
            Ok(StoredChange { existed, published })
        });
        apply.await.map_err(|_| unacknowledged(None))?
    }

    /// Reads the user or role that is stored under `key`. Blocks.
    fn stored_record<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>> {
        let Some(users) = self.store().system_namespace(USERS)? else {
            return Ok(None);
        };
        let entry = self.store().get_newest(&users, key.as_bytes())?;
        let record = entry.map(|entry| decode(&entry.value)).transpose();
        record.map_err(|error| Error::new(Code::Corruption, format!("{key}: {error}")))
    }

    /// Writes a change in this server's own store. `prepare` runs again after a concurrent change.
    async fn change_users_here(
        &self,
        mut prepare: impl FnMut() -> Result<UserEdits> + Send + 'static,
    ) -> Result<usize> {
        let users = self.store().ensure_system_namespace(USERS).await?;
        let core = Core::clone(self);
        let body = move |batch: &mut Batch| {
            // Add the condition before calling `prepare`. If users change concurrently, even an error of `prepare` is
            // then retried.
            let unchanged = match core.store().system_entry(USERS, CHANGED)? {
                None => Condition::Absent,
                Some(entry) => Condition::VersionEquals(entry.version),
            };
            batch.require(&users, CHANGED, unchanged)?;
            // Allow the write on a full disk, so that access can always be revoked.
            batch.0.allow_on_full_disk();
            let edits = prepare()?;
            for (key, value) in &edits.rows {
                match value {
                    Some(value) => batch.put(&users, key, value, None)?,
                    None => batch.delete(&users, key)?,
                }
            }
            Ok(edits.existed)
        };
        closure::run(self.store().executor(), USERS.as_bytes(), body).await
    }
}
