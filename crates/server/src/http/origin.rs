//! Blocks cross-origin requests from web pages.
//!
//! A loopback server without a password is safe from other machines, but not from a local browser. Any page can send
//! requests to `127.0.0.1`, although it cannot read the replies. A page whose name resolves to `127.0.0.1` (DNS
//! rebinding) can read them too. Two headers that a page cannot forge reveal both attacks:
//!
//! 1. `Origin` names the page. It must equal the origin that the request is sent to.
//! 2. `Host` is the name under which the server was reached. On loopback without a password it must be `localhost`, an
//!    IP address or a name of a node, none of which an attacker's DNS controls.

use std::net::IpAddr;

use firn_api::code::Code;
use firn_service::error::{Error, Result};
use http::header::{HOST, HeaderName, ORIGIN};
use http::request::Parts;

use crate::http::cors::AllowedOrigins;

/// Rejects a request from a web page of an origin that is not allowed. With `local`, also rejects a `Host` that does
/// not name this machine.
pub(crate) fn check(parts: &Parts, local: bool, allowed_origins: &AllowedOrigins) -> Result<()> {
    let host = match parts.uri.authority() {
        Some(authority) => Some(authority.as_str()),
        None => text(parts, HOST)?,
    };
    if local && host.is_some_and(|host| !is_local(host) && !allowed_origins.is_node_name(host)) {
        let detail = "Host is not allowed: a server without authentication accepts only localhost, IP \
            addresses, and the names in advertise_http and join; a proxy in front of it must send such a Host";
        return Err(Error::new(Code::ForeignOrigin, detail));
    }
    let Some(origin) = text(parts, ORIGIN)? else {
        return Ok(());
    };
    // The origin `null` has no host and never matches the server's.
    let origin_authority = origin.split_once("://").map(|(_, authority)| authority);
    if allowed_origins.allow(origin) {
        return Ok(());
    }
    match (origin_authority, host) {
        (Some(origin_authority), Some(host)) if origin_authority.eq_ignore_ascii_case(host) => {
            Ok(())
        }
        _ => {
            let detail = "Origin is not allowed: cross-origin requests are accepted only from origins in \
                cors_origins";
            Err(Error::new(Code::ForeignOrigin, detail))
        }
    }
}

fn text(parts: &Parts, name: HeaderName) -> Result<Option<&str>> {
    let mut values = parts.headers.get_all(&name).iter();
    let first = values.next();
    let second = values.next();
    if second.is_some() {
        return Err(Error::invalid(format!("{name} is given twice")));
    }
    let text = first.map(http::HeaderValue::to_str).transpose();
    text.map_err(|_| Error::invalid(format!("{name} is not text")))
}

fn is_local(host: &str) -> bool {
    // The last colon separates the port, unless it is inside an IPv6 literal.
    let name = match host.rsplit_once(':') {
        Some((name, port)) if !port.contains(']') => name,
        _ => host,
    };
    let bare = name.trim_start_matches('[').trim_end_matches(']');
    let name = name.trim_end_matches('.');
    let last = name.rsplit('.').next();
    name.is_empty()
        || last.is_some_and(|label| label.eq_ignore_ascii_case("localhost"))
        || bare.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_host_names_are_recognized() {
        for host in [
            "localhost",
            "LocalHost:8080",
            "a.localhost",
            "localhost.:1",
            "127.0.0.1:8080",
            "[::1]:8080",
            "[::1]",
            "192.168.1.2",
            "",
        ] {
            assert!(is_local(host), "{host}");
        }
        for host in [
            "evil.example",
            "evil.example:8080",
            "127.0.0.1.evil.example",
            "localhost.evil.example:80",
            "notlocalhost",
        ] {
            assert!(!is_local(host), "{host}");
        }
    }
}
