//! Checks the `Transfer-Encoding`, `Content-Encoding` and `Content-Range` of a request.
//!
//! hyper accepts any list of transfer codings that ends in `chunked` and removes only the chunking, so a `gzip,
//! chunked` body would be stored compressed. Such a request is rejected and its connection closed, because a proxy may
//! have framed it differently (RFC 9112, 6.1 and 6.3).
//!
//! A value is stored whole, as sent and without headers. A partial body would therefore replace the whole value (RFC
//! 9110, 14.5), and a content-encoded body would reach readers without its encoding.

use firn_api::code::Code;
use firn_service::error::{Error, Result};
use http::Method;
use http::header::{CONTENT_ENCODING, CONTENT_RANGE, TRANSFER_ENCODING};
use http::request::Parts;

/// Rejects any transfer coding other than a single `chunked`.
pub(crate) fn check(parts: &Parts) -> Result<()> {
    let mut codings = parts.headers.get_all(TRANSFER_ENCODING).iter();
    let Some(first) = codings.next() else {
        return Ok(());
    };
    let chunked = first
        .as_bytes()
        .trim_ascii()
        .eq_ignore_ascii_case(b"chunked");
    if chunked && codings.next().is_none() {
        return Ok(());
    }
    let shown = first.as_bytes().escape_ascii();
    let detail = format!("Transfer-Encoding: {shown}: only a single chunked coding is supported");
    Err(Error::new(Code::InvalidEncoding, detail))
}

/// Rejects partial and content-encoded bodies. Methods without a body are exempt, because some clients send these
/// headers on every request. `utf-8` is allowed because some clients put their charset in `Content-Encoding`.
pub(crate) fn check_content(parts: &Parts) -> Result<()> {
    let sends_nothing = [Method::GET, Method::HEAD, Method::DELETE, Method::OPTIONS];
    if sends_nothing.contains(&parts.method) {
        return Ok(());
    }
    if let Some(range) = parts.headers.get(CONTENT_RANGE) {
        let shown = range.as_bytes().escape_ascii();
        let detail = format!(
            "Content-Range: {shown}: partial writes are not supported; send the whole value without Content-Range"
        );
        return Err(Error::invalid(detail));
    }
    let codings = parts.headers.get_all(CONTENT_ENCODING).iter();
    let mut codings = codings.flat_map(|value| value.as_bytes().split(|&byte| byte == b','));
    let coding = codings.find(|coding| {
        let coding = coding.trim_ascii();
        let harmless = [&b""[..], b"identity", b"utf-8"];
        !harmless.iter().any(|it| coding.eq_ignore_ascii_case(it))
    });
    let Some(coding) = coding else {
        return Ok(());
    };
    let shown = coding.trim_ascii().escape_ascii();
    let detail = format!(
        "Content-Encoding: {shown}: the server neither decodes bodies nor stores this header; send the body \
         unencoded"
    );
    Err(Error::new(Code::UnsupportedEncoding, detail))
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn partial_and_encoded_bodies_are_refused() {
        let check_with = |method: Method, name, value| {
            let mut request = http::Request::new(());
            *request.method_mut() = method;
            let value = HeaderValue::from_static(value);
            request.headers_mut().append(name, value);
            check_content(&request.into_parts().0).map_err(|error| error.code)
        };
        let check_put = |name, value| check_with(Method::PUT, name, value);
        assert_eq!(
            check_put(CONTENT_RANGE, "bytes 5-9/10"),
            Err(Code::InvalidArgument)
        );
        assert_eq!(check_with(Method::GET, CONTENT_ENCODING, "gzip"), Ok(()));
        assert_eq!(
            check_with(Method::DELETE, CONTENT_RANGE, "bytes 5-9/10"),
            Ok(())
        );
        for good in ["", "identity", "Identity, ", "UTF-8"] {
            assert_eq!(check_put(CONTENT_ENCODING, good), Ok(()));
        }
        for bad in ["gzip", "identity, br", "nonsense"] {
            assert_eq!(
                check_put(CONTENT_ENCODING, bad),
                Err(Code::UnsupportedEncoding)
            );
        }
    }

    #[test]
    fn only_chunked_transfer_encoding_is_accepted() {
        let is_accepted = |values: &[&'static str]| {
            let mut request = http::Request::new(());
            for value in values {
                let value = HeaderValue::from_static(value);
                request.headers_mut().append(TRANSFER_ENCODING, value);
            }
            check(&request.into_parts().0).is_ok()
        };
        assert!(is_accepted(&[]) && is_accepted(&["chunked"]) && is_accepted(&[" Chunked "]));
        for bad in [
            &["gzip, chunked"][..],
            &["gzip", "chunked"],
            &["chunked, chunked"],
            &["identity"],
            &[""],
        ] {
            assert!(!is_accepted(bad), "{bad:?}");
        }
    }
}
