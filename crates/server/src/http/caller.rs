//! Authenticates HTTP requests by `Authorization: Basic` (name and password) or `Bearer` (token).
//!
//! A connection caches its last valid credentials, so repeating them costs only a comparison.

use std::sync::Arc;

use firn_api::code::Code;
use firn_api::text::base64_decode;
use firn_common::cancellation::Cancellation;
use firn_service::access::rate_limit::Client;
use firn_service::access::{Credentials, DEFAULT_USER};
use firn_service::error::{Error, Result};
use firn_service::line::{record_user, user_id};
use firn_service::{Caller, Service};
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue};

use crate::http::{CachedLogin, RequestHandler};

fn unauthenticated(detail: impl Into<String>) -> Error {
    Error::new(Code::Unauthenticated, detail)
}

/// Parses an `Authorization` header.
fn credentials(header: &HeaderValue) -> Result<Credentials> {
    let wrong = || {
        let detail = "invalid Authorization header: expected Basic with the base64 of NAME:PASSWORD, or Bearer \
            with a token";
        unauthenticated(detail)
    };
    let text = header.to_str().map_err(|_| wrong())?;
    let (scheme, rest) = text.trim().split_once(' ').ok_or_else(wrong)?;
    let rest = rest.trim();
    if scheme.eq_ignore_ascii_case("bearer") {
        return Ok(Credentials::Token(rest.as_bytes().to_vec()));
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return Err(wrong());
    }
    let pair = base64_decode(rest).map_err(|_| wrong())?;
    let colon = pair
        .iter()
        .position(|&byte| byte == b':')
        .ok_or_else(wrong)?;
    let user = std::str::from_utf8(&pair[..colon]).map_err(|_| wrong())?;
    Ok(Credentials::Password {
        // Clients that have only a password or token leave the name empty.
        user: if user.is_empty() { DEFAULT_USER } else { user }.to_owned(),
        password: pair[colon + 1..].to_vec(),
    })
}

impl RequestHandler {
    /// The service for Redis commands, with the permissions that the caller has on the RESP port.
    pub(crate) fn for_commands(&self) -> Service {
        let caller = self.service.caller().clone();
        self.core
            .serve(self.core.store().access().for_commands(caller))
    }

    /// Returns the caller for a request without credentials: the user named in the client certificate, or else the
    /// listener's user.
    fn caller_without_credentials(&self) -> Option<Caller> {
        let access = self.core.store().access();
        let by_certificate = self
            .certificate_name
            .as_deref()
            .and_then(|name| access.log_in_by_name(name));
        by_certificate.or_else(|| access.without_credentials(self.user.as_deref()))
    }

    /// Authenticates a request and returns the handler for its caller. Returns `None` if access control is off and
    /// `self` can be used.
    ///
    /// # Errors
    /// `unauthenticated`: the credentials are missing or wrong.
    pub(crate) async fn identify(
        &self,
        headers: &HeaderMap,
        from: &Client,
    ) -> Result<Option<Arc<Self>>> {
        let access = self.core.store().access();
        if !access.is_loaded() {
            self.core.store().wait_for_users().await?;
        }
        if !access.is_on() {
            // A connection opened before access control was known to be off still has an unauthenticated caller.
            let has_restricted_caller = self.service.caller().user().is_some();
            let unrestricted = || Arc::new(Self::new(&self.frontend, Caller::UNRESTRICTED));
            return Ok(has_restricted_caller.then(unrestricted));
        }
        let header = headers.get(AUTHORIZATION);
        let generation = access.generation();
        if let Some(cached_login) = &*self.cached_login.lock()
            && cached_login.generation == generation
            && cached_login.header.as_ref() == header
        {
            return Ok(Some(Arc::clone(&cached_login.handler)));
        }
        let caller = match header {
            Some(header) => self.core.login(from, &credentials(header)?).await?,
            None => self.caller_without_credentials().ok_or_else(|| {
                let detail = "authentication required: send an Authorization header with a name and password \
                    (Basic) or a token (Bearer)";
                unauthenticated(detail)
            })?,
        };
        record_user(&Cancellation::current(), user_id(caller.name()));
        let handler = Arc::new(Self::new(&self.frontend, caller));
        *self.cached_login.lock() = Some(CachedLogin {
            header: header.cloned(),
            generation,
            handler: Arc::clone(&handler),
        });
        Ok(Some(handler))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_basic_or_bearer() {
        let read = |text: &'static str| credentials(&HeaderValue::from_static(text));
        let pair = |text| match read(text).unwrap() {
            Credentials::Password { user, password } => (user, password),
            Credentials::Token(_) => panic!("a token"),
        };
        assert_eq!(pair("Basic YWRhOmE6Yg=="), ("ada".into(), b"a:b".to_vec()));
        assert_eq!(pair("basic  OnQ="), (DEFAULT_USER.into(), b"t".to_vec()));
        assert!(matches!(read("BEARER firn_x"), Ok(Credentials::Token(t)) if t == b"firn_x"));
        for bad in [
            "",
            "x",
            "Basic",
            "Basic !",
            "Basic YWRh",
            "Digest x",
            "Basic //86",
        ] {
            assert_eq!(read(bad).unwrap_err().code, Code::Unauthenticated, "{bad}");
        }
    }
}
