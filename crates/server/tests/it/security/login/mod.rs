//! Revoking a credential ends the logins that used it, and no secret is shown to anyone.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the administrator's secret"
)]

mod blocked;
mod decisions;
mod narrowing;
mod revocation;
mod secrets;
mod unauthenticated;
mod user_changes;

use firn_server::config::Config;
use firn_server::credentials::ADMIN_SECRET;
use firn_testkit::http;
use firn_testkit::resp::{Resp, ok};
use firn_testkit::server::Running;
use firn_testkit::wait::eventually;
use serde_json::{Value, json};

use crate::security::access::start_with_access_control;

/// A server with access control, and its administrator.
struct Secured {
    server: Running,
    /// The administrator's `Authorization` header.
    header: String,
    admin: Resp,
}

impl Secured {
    async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    async fn start_with(change: impl FnOnce(&mut Config)) -> Self {
        let (server, header) = start_with_access_control(change).await;
        let mut admin = Resp::connect(server.resp.unwrap()).await;
        assert_eq!(
            admin.run(&["AUTH", "admin", &admin_secret(&server)]).await,
            ok()
        );
        Self {
            server,
            header,
            admin,
        }
    }

    /// Runs a command that answers `OK` as the administrator.
    async fn ok(&mut self, line: &str) {
        assert_eq!(self.admin.line(line).await, ok(), "{line}");
    }

    async fn connect(&self) -> Resp {
        Resp::connect(self.server.resp.unwrap()).await
    }

    async fn log_in(&self, user: &str, password: &str) -> Resp {
        let mut resp = self.connect().await;
        assert_eq!(resp.run(&["AUTH", user, password]).await, ok());
        resp
    }

    async fn send(&self, header: &str, request: &str, body: &str) -> http::Reply {
        let (method, target) = request.split_once(' ').unwrap();
        let headers = [("authorization", header)];
        self.server
            .send(method, target, &headers, body.as_bytes())
            .await
    }

    /// Sends a `PUT` as the administrator.
    async fn put(&self, target: &str, body: Value) -> http::Reply {
        let reply = self
            .send(&self.header, &format!("PUT {target}"), &body.to_string())
            .await;
        assert!(reply.status < 300, "{}", reply.text());
        reply
    }

    /// Creates a token, and the user if necessary.
    async fn token(&self, user: &str, label: &str) -> String {
        let reply = self
            .put(&format!("/v1/users/{user}"), json!({ "new_token": label }))
            .await;
        reply.json()["token"].as_str().unwrap().to_owned()
    }

    async fn stop(self) {
        self.server.stop().await;
    }
}

fn admin_secret(server: &Running) -> String {
    let path = server.dir.path().join("data").join(ADMIN_SECRET);
    std::fs::read_to_string(path).unwrap().trim().to_owned()
}

/// Asserts that the server closes the connection, after at most an error that gives the reason.
async fn assert_closed(resp: &mut Resp, what: &str) {
    if let Some(reply) = resp.next().await {
        let text = format!("{reply:?}");
        assert!(
            text.contains("NOAUTH The login") || text.contains("NOPERM The user"),
            "{what}: {text}"
        );
        assert_eq!(resp.next().await, None, "{what}");
    }
}
