//! Sends requests to the nodes of a [`Store`], with a login once it needs one.

use firn_api::text::base64_encode;
use serde_json::{Value, json};

use super::store::{Position, Store};
use crate::http::{Reply, raw};
use crate::resp::{Resp, ok};
use crate::wait::{TIMEOUT, eventually};

/// The name and the password of the administrator that [`Store::require_login`] creates.
pub const ADMIN: &str = "boss";

/// The `Authorization` header of a user whose password is the user's name.
pub fn basic(user: &str) -> String {
    format!(
        "Basic {}",
        base64_encode(format!("{user}:{user}").as_bytes())
    )
}

impl Store {
    /// Sends an HTTP request. After [`Store::require_login`], it is the administrator's, unless `headers` has
    /// `authorization`.
    pub async fn send(
        &self,
        at: impl Position,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Reply {
        let has_login = headers.iter().any(|header| header.0 == "authorization");
        let login = self.user.filter(|_| !has_login).map(basic);
        let mut headers = headers.to_vec();
        headers.extend(login.as_deref().map(|login| ("authorization", login)));
        let request = raw::request(self.protocols(at).http, method, target, &headers, body);
        let reply = tokio::time::timeout(TIMEOUT, request).await;
        reply.unwrap_or_else(|_| panic!("{method} {target}: no answer"))
    }

    pub async fn post(&self, at: impl Position, target: &str, body: Value) -> Reply {
        let body = body.to_string();
        self.send(at, "POST", target, &[], body.as_bytes()).await
    }

    /// Writes a key of the default namespace and returns its version.
    pub async fn put(&self, at: impl Position, key: &str, value: &str) -> u64 {
        let at = at.at();
        let target = format!("/v1/keys/{key}");
        let put = self.send(at, "PUT", &target, &[], value.as_bytes()).await;
        assert_eq!(put.status, 204, "PUT {key} on {at:?}: {}", put.text());
        put.header("kv-version").unwrap().parse().unwrap()
    }

    /// Reads a key of the default namespace.
    pub async fn get(&self, at: impl Position, key: &str) -> Option<String> {
        let target = format!("/v1/keys/{key}");
        let got = self.send(at, "GET", &target, &[], b"").await;
        if got.status == 200 {
            return Some(got.text().to_owned());
        }
        got.problem(404, "not_found");
        None
    }

    /// Opens a RESP connection. After [`Store::require_login`], it is the administrator's.
    pub async fn resp(&self, at: impl Position) -> Resp {
        match self.user {
            Some(user) => self.resp_as(at, user).await,
            None => Resp::connect(self.protocols(at).resp).await,
        }
    }

    pub async fn resp_as(&self, at: impl Position, user: &str) -> Resp {
        let mut resp = Resp::connect(self.protocols(at).resp).await;
        assert_eq!(resp.run(&["AUTH", user, user]).await, ok());
        resp
    }

    /// Creates the user [`ADMIN`], which turns on access control.
    pub async fn require_login(&mut self) {
        if self.running((0, 0)).cluster.is_some() {
            self.upgrade(0).await;
        }
        self.create_user(ADMIN, &["read", "write", "admin"]).await;
        self.user = Some(ADMIN);
    }

    /// Creates a user whose password is the name, and waits until every running node of the store knows the user. Call
    /// [`Store::require_login`] first.
    pub async fn create_user(&self, name: &str, grants: &[&str]) {
        let (first, target) = (self.running_nodes()[0], format!("/v1/users/{name}"));
        let body = json!({ "password": name, "grants": grants }).to_string();
        let created = self.send(first, "PUT", &target, &[], body.as_bytes()).await;
        assert_eq!(created.status, 204, "{}", created.text());
        for at in self.running_nodes() {
            let core = self.core(at);
            if at.0 == first.0 || core.shards().members.shard_identity().is_some() {
                eventually(&format!("node {at:?} knows {name}"), async || {
                    core.store().access().is_on()
                        && core.store().access().log_in_by_name(name).is_some()
                })
                .await;
            }
        }
    }
}
