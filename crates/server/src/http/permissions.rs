//! `GET /ui/permissions`: what the signed-in user may do, so that the console offers nothing else.
//!
//! The reply is private to the console and may change with it. It enforces nothing: every request is checked by itself.

use firn_service::Caller;
use firn_service::access::{Grant, Right};
use firn_service::error::Result;
use firn_service::redis::table::COMMANDS;
use http::StatusCode;
use serde_json::json;

use crate::http::{Reply, RequestHandler};

pub(crate) async fn answer(frontend: &RequestHandler) -> Result<Reply> {
    let caller = frontend.service.caller();
    let grants = grants(frontend).await?;
    let grants = grants.iter().map(|grant| {
        json!({ "right": grant.right.name(), "namespace": grant.namespace, "prefix": grant.prefix })
    });
    let commands = COMMANDS.rows.iter();
    let denied = commands.filter(|command| !command.is_allowed_to(caller));
    let body = json!({
        "admin": caller.is_admin(),
        "grants": grants.collect::<Vec<_>>(),
        "denied_commands": denied.map(|command| command.name).collect::<Vec<_>>(),
        "users_in_file": caller.is_admin() && frontend.core.store().access().is_from_file(),
    });
    Ok(crate::http::json(StatusCode::OK, &body))
}

/// The caller's own grants, those from its ACL rules and those of its roles.
async fn grants(frontend: &RequestHandler) -> Result<Vec<Grant>> {
    let caller = frontend.service.caller();
    let Some(user) = caller.user().filter(|_| !caller.is_unrestricted()) else {
        return Ok(Right::ALL.map(Grant::everywhere).into());
    };
    let mut grants = [&user.grants[..], &user.elsewhere].concat();
    if !user.roles.is_empty() {
        // Reading roles needs `admin`. Only the caller's own roles leave this function.
        let all = frontend.core.serve(Caller::UNRESTRICTED).users().await?;
        let roles = user.roles.iter().filter_map(|name| all.role.get(name));
        grants.extend(roles.flat_map(|role| role.grants.iter().cloned()));
    }
    grants.retain(|grant| !user.is_banned_from(grant.right));
    Ok(grants)
}
