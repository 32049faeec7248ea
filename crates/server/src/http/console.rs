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

/// Pairs each file name with the contents of that file.
macro_rules! embed {
    ($($name:literal)*) => {
        &[$(($name, include_str!(concat!("console/", $name)))),*]
    };
}

const FILES: &[(&str, &str)] = embed! {
    "index.html" "style.css"
    "api.js" "app.js" "browse.js" "bytes.js" "cluster.js" "create.js" "data.js" "drafts.js" "elements.js"
    "expiry.js" "forms.js" "glob.js" "grants.js" "groups.js" "health.js" "indexes.js" "inputs.js" "keyinput.js"
    "keylist.js" "keytext.js" "link.js" "live.js" "page.js" "pager.js" "permissions.js" "ranges.js" "redraw.js"
    "retry.js" "scan.js" "shards.js" "top.js" "tuplecodes.js" "tuples.js" "types.js" "users.js" "viewer.js"
    "views.js"
};

/// `GET /ui` and below.
pub(crate) fn answer(file: &str) -> Result<Reply> {
    let file = if file.is_empty() { "index.html" } else { file };
    let found = FILES.iter().find(|(name, _)| *name == file);
    let Some((_, text)) = found else {
        let detail = "the console is at /ui";
        return Err(Error::new(Code::RouteNotFound, detail));
    };
    let kind = match file.rsplit_once('.') {
        Some((_, "js")) => "text/javascript; charset=utf-8",
        Some((_, "css")) => "text/css; charset=utf-8",
        _ => "text/html; charset=utf-8",
    };
    let mut reply = text_page(StatusCode::OK, (*text).to_owned());
    let headers = reply.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    Ok(reply)
}
