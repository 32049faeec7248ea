//! HTTP proxies, from the environment variables that curl and the providers' tools read.

use std::net::IpAddr;

use firn_connect::{Proxy, ProxyRules};
use http::Uri;
use hyper_util::client::proxy::matcher::Matcher;

use crate::error::{Error, Result};

/// Chooses the proxy for each request.
#[derive(Debug)]
pub(super) struct Proxies(Matcher);

impl Proxies {
    /// Reads `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY`. The lowercase names take precedence.
    pub(super) fn new<'a>(variable: impl Fn(&str) -> Option<&'a str>) -> Result<Self> {
        let get = |name: &str| variable(&name.to_ascii_lowercase()).or_else(|| variable(name));
        let proxy = |name: &'static str| {
            let (name, value) = match get(name) {
                Some(value) => (name, value),
                None => ("ALL_PROXY", get("ALL_PROXY").unwrap_or_default()),
            };
            let is_http = value.starts_with("http://") || !value.contains("://");
            let is_valid = value.is_empty() || is_http && value.parse::<Uri>().is_ok();
            // The value may contain a password, so the error does not repeat it.
            is_valid.then_some(value).ok_or_else(|| {
                Error::Usage(format!("{name} is not supported: it must have the form http://[USER:PASSWORD@]HOST:PORT"))
            })
        };
        let builder = Matcher::builder()
            .https(proxy("HTTPS_PROXY")?)
            .http(proxy("HTTP_PROXY")?);
        let builder = builder.no(get("NO_PROXY").unwrap_or_default());
        Ok(Self(builder.build_lossy()))
    }
}

/// Whether a host is this machine or a link-local service, which no proxy can reach on its behalf.
fn is_local(host: &str) -> bool {
    match host.trim_matches(['[', ']']).parse() {
        Ok(IpAddr::V4(address)) => address.is_loopback() || address.is_link_local(),
        Ok(IpAddr::V6(address)) => address.is_loopback() || address.is_unicast_link_local(),
        Err(_) => matches!(host, "localhost" | "metadata.google.internal"),
    }
}

impl ProxyRules for Proxies {
    fn proxy_for(&self, target: &Uri) -> Option<Proxy> {
        let proxy = self
            .0
            .intercept(target)
            .filter(|_| !target.host().is_some_and(is_local))?;
        Some(Proxy {
            address: proxy.uri().clone(),
            authorization: proxy.basic_auth().cloned(),
        })
    }
}
