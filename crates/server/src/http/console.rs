//! Serves the web console. Its page, scripts and style sheet are embedded in the binary.
//!
//! The page contains no data. Its scripts call the public API with the name and password that the user entered. There
//! is no cookie that another site could exploit.

use firn_api::code::Code;
use firn_service::error::{Error, Result};
use http::header::{
    CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderValue, StatusCode};

use crate::http::{Reply, text_page};

/// Content security policy: no external resources, and no inline scripts or styles.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      img-src 'self' blob: data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

const FILES: [(&str, &str, &str); 8] = [
    (
        "",
        "text/html; charset=utf-8",
        include_str!("console/index.html"),
    ),
    (
        "style.css",
        "text/css; charset=utf-8",
        include_str!("console/style.css"),
    ),
    ("app.js", SCRIPT, include_str!("console/app.js")),
    ("api.js", SCRIPT, include_str!("console/api.js")),
    ("page.js", SCRIPT, include_str!("console/page.js")),
    ("data.js", SCRIPT, include_str!("console/data.js")),
    ("health.js", SCRIPT, include_str!("console/health.js")),
    ("cluster.js", SCRIPT, include_str!("console/cluster.js")),
];
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// `GET /ui` and below.
pub(crate) fn answer(file: &str) -> Result<Reply> {
    let found = FILES.iter().find(|(name, ..)| *name == file);
    let Some((_, kind, text)) = found else {
        let detail = "the console is at /ui";
        return Err(Error::new(Code::RouteNotFound, detail));
    };
    let mut reply = text_page(StatusCode::OK, (*text).to_owned());
    let headers = reply.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    Ok(reply)
}
