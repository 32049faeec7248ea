//! Users and roles over HTTP. Hashes of secrets are never sent.

use std::collections::BTreeMap;

use firn_api::code::Code;
use firn_api::http::{NewToken, RoleBody, RolesReply, UserBody, UserReply, UsersReply};
use firn_service::access::{Grant, Role, User, UserSet, secret};
use firn_service::error::{Error, Result};
use http::request::Parts;
use http::{Method, StatusCode};

use crate::http::body::Upload;
use crate::http::query::Params;
use crate::http::route::Target;
use crate::http::{Reply, RequestHandler, empty, json};

fn missing(kind: &str, name: &str) -> Error {
    Error::new(Code::NotFound, format!("there is no {kind} {name:?}"))
}

fn grants(texts: Vec<String>) -> Result<Vec<Grant>> {
    let read = |text: String| Grant::parse(&text).map_err(Error::invalid);
    texts.into_iter().map(read).collect()
}

fn describe(name: &str, user: &User) -> UserReply {
    UserReply {
        name: name.to_owned(),
        enabled: user.enabled,
        nopass: user.nopass,
        passwords: user.passwords.len() as u64,
        tokens: user.tokens.keys().cloned().collect(),
        roles: user.roles.clone(),
        grants: user.grants.iter().map(ToString::to_string).collect(),
        keys: user.keys.clone(),
        commands: user.commands.clone(),
        channels: user.channel_patterns().cloned().collect(),
    }
}

fn roles(user_set: &UserSet) -> RolesReply {
    let texts = |role: &Role| role.grants.iter().map(ToString::to_string).collect();
    let roles = user_set
        .role
        .iter()
        .map(|(name, role)| (name.clone(), texts(role)));
    RolesReply {
        roles: roles.collect::<BTreeMap<_, _>>(),
    }
}

/// `/v1/users`, `/v1/users/{name}`, `/v1/roles`, `/v1/roles/{name}`.
pub(crate) async fn answer(
    frontend: &RequestHandler,
    target: Target<'_>,
    parts: &Parts,
    body: &mut Upload,
) -> Result<Reply> {
    Params::parse(parts.uri.query(), &[])?;
    let name = |raw: &str| {
        let bytes = firn_api::text::percent_decode(raw);
        let bytes = bytes.map_err(|error| Error::new(Code::InvalidEncoding, error))?;
        String::from_utf8(bytes)
            .map_err(|_| Error::new(Code::InvalidEncoding, "the name is not UTF-8"))
    };
    match target {
        Target::Users => {
            let user_set = frontend.service.users().await?;
            let users = user_set
                .user
                .iter()
                .map(|(name, user)| describe(name, user));
            let users = users.collect();
            Ok(json(StatusCode::OK, &UsersReply { users }))
        }
        Target::Roles => Ok(json(
            StatusCode::OK,
            &roles(&frontend.service.users().await?),
        )),
        Target::Role { name: raw } => {
            let name = name(raw)?;
            match parts.method {
                Method::PUT => {
                    let (request, _reservation): (RoleBody, _) =
                        frontend.json_body(body, |_, request| Ok(request)).await?;
                    let grants = grants(request.grants)?;
                    let change = move |_| {
                        Ok(Some(Role {
                            grants: grants.clone(),
                        }))
                    };
                    frontend.service.change_role(&name, change).await?;
                    Ok(empty(StatusCode::NO_CONTENT))
                }
                Method::DELETE => {
                    frontend.service.change_role(&name, |_| Ok(None)).await?;
                    Ok(empty(StatusCode::NO_CONTENT))
                }
                _ => {
                    let mut all = roles(&frontend.service.users().await?);
                    let grants = all.roles.remove(&name);
                    let grants = grants.ok_or_else(|| missing("role", &name))?;
                    Ok(json(StatusCode::OK, &RoleBody { grants }))
                }
            }
        }
        Target::User { name: raw } => match parts.method {
            Method::PUT => put(frontend, &name(raw)?, body).await,
            Method::DELETE => {
                frontend
                    .service
                    .change_user(&name(raw)?, |_| Ok(None))
                    .await?;
                Ok(empty(StatusCode::NO_CONTENT))
            }
            _ => {
                let name = name(raw)?;
                let user_set = frontend.service.users().await?;
                let user = user_set
                    .user
                    .get(&name)
                    .ok_or_else(|| missing("user", &name))?;
                Ok(json(StatusCode::OK, &describe(&name, user)))
            }
        },
        _ => Err(Error::new(Code::Internal, "not a user or role route")),
    }
}

/// Creates or updates a user. Omitted fields keep their values. A requested token is returned only in this reply.
async fn put(frontend: &RequestHandler, name: &str, body: &mut Upload) -> Result<Reply> {
    let parsed = frontend.json_body(body, |_, request| Ok(request)).await;
    let (request, _reservation): (UserBody, _) = parsed.map_err(|error| Error {
        detail: secret::without_value(&error.detail),
        ..error
    })?;
    let grants = request.grants.map(grants).transpose()?;
    let password = match request.password {
        Some(password) if password.is_empty() => {
            return Err(Error::invalid(
                "password: cannot be empty; use nopass for a user without a password",
            ));
        }
        // Hashing is slow, so it runs on the blocking pool.
        Some(password) => {
            let user = frontend.service.users().await?.user.remove(name);
            let existing = user.map(|user| user.passwords).unwrap_or_default();
            let hash = move || secret::reuse_or_hash(password.as_bytes(), &existing);
            Some(frontend.core.store().blocking(hash).await?)
        }
        None => None,
    };
    let token = match &request.new_token {
        Some(_) => Some(secret::new_token()?),
        None => None,
    };
    let digest = token
        .as_ref()
        .map(|token| secret::Digest::of(token.as_bytes()).to_string());
    let change = move |before: Option<User>| {
        let mut user = before.unwrap_or_default();
        user.enabled = request.enabled.unwrap_or(user.enabled);
        if request.nopass == Some(true) {
            user.nopass = true;
            user.passwords.clear();
        }
        user.nopass &= request.nopass != Some(false);
        if let Some(hash) = &password {
            user.nopass = false;
            user.passwords = vec![hash.clone()];
        }
        user.roles = request.roles.clone().unwrap_or(user.roles);
        if let Some(grants) = &grants {
            firn_resp::replace_grants(&mut user, grants.clone());
        }
        if let Some(channels) = &request.channels {
            // A form sends the channels with every change of permissions, also for a user who needs no patterns. A
            // change of the channels alone asks for exactly these.
            let is_alone = grants.is_none() && request.roles.is_none();
            if is_alone || user.has_reset_channels() {
                user.reset_channels();
            } else {
                user.channels.clear();
            }
            user.channels.extend_from_slice(channels);
        }
        if let Some(label) = &request.delete_token
            && user.tokens.remove(label).is_none()
        {
            return Err(missing("token", label));
        }
        if let (Some(label), Some(digest)) = (&request.new_token, &digest) {
            user.tokens.insert(label.clone(), digest.clone());
        }
        Ok(Some(user))
    };
    let Some(token) = token else {
        frontend.service.change_user(name, change).await?;
        return Ok(empty(StatusCode::NO_CONTENT));
    };
    // Once the token is stored, the reply must show it, even if a shard that is down still lacks it.
    let stored = frontend.service.store_user(name, change).await?;
    let mut reply = NewToken::default();
    reply.token = token;
    reply.warning = stored.published.err().map(|error| error.detail);
    Ok(json(StatusCode::OK, &reply))
}
