//! The HTTP client.

use std::io::{Read as _, Write as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_connect::{ProxyRules as _, Timeouts};
use object_store::ClientOptions;
use object_store::client::{HttpConnector as _, HttpError, HttpErrorKind, HttpRequestBody};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::{closed_port, listen, receive, serve};
use crate::storage::cloud::http_client::Connector;
use crate::storage::cloud::proxy::Proxies;
use crate::storage::cloud::tls;

fn timeouts(stall: Duration) -> Timeouts {
    Timeouts {
        connect: Duration::from_secs(60),
        handshake: Some(stall),
        idle: Some(stall),
    }
}

fn answer(mut stream: impl std::io::Read + std::io::Write, text: &str) {
    receive(&mut stream);
    stream.write_all(text.as_bytes()).unwrap();
    stream.flush().unwrap();
}

/// Puts `len` bytes, and returns status and body.
fn put(
    url: &str,
    trusted: &[(String, Vec<u8>)],
    options: ClientOptions,
    len: usize,
) -> Result<(u16, Bytes), HttpError> {
    put_with(
        (timeouts(Duration::from_secs(60)), None),
        url,
        trusted,
        options,
        len,
    )
}

/// Sends an empty request to a server that stalls, and returns the timeout error.
fn timeout_error(url: &str) -> HttpError {
    put_with(
        (timeouts(Duration::from_millis(300)), None),
        url,
        &[],
        plain(),
        0,
    )
    .unwrap_err()
}

fn put_with(
    (timeouts, proxy): (Timeouts, Option<&str>),
    url: &str,
    trusted: &[(String, Vec<u8>)],
    options: ClientOptions,
    len: usize,
) -> Result<(u16, Bytes), HttpError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let proxies = Proxies::new(|name| proxy.filter(|_| name == "HTTPS_PROXY")).unwrap();
    let connector = Connector::new(
        tls::config(trusted, false).unwrap(),
        timeouts,
        Arc::new(proxies),
    );
    let client = connector.connect(&options).unwrap();
    let body = HttpRequestBody::from(vec![b'x'; len]);
    let request = http::Request::put(url).body(body).unwrap();
    runtime.block_on(async {
        let response = client.execute(request).await?;
        let status = response.status().as_u16();
        Ok((status, response.into_body().bytes().await?))
    })
}

fn plain() -> ClientOptions {
    ClientOptions::new().with_allow_http(true)
}

#[test]
fn a_response_is_returned() {
    let (listener, port) = listen();
    let server = serve(listener, |stream| {
        answer(stream, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
    });
    let answer = put(&format!("http://127.0.0.1:{port}/"), &[], plain(), 0);
    assert_eq!(answer.unwrap(), (200, Bytes::from_static(b"ok")));
    server.join().unwrap();
}

#[test]
fn an_early_rejection_of_an_upload_is_read() {
    let (listener, port) = listen();
    let server = serve(listener, |stream| {
        let text = "HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length: 2\r\n\r\nno";
        answer(&stream, text);
        // Closing with unread bytes makes the client's next write fail.
    });
    let answer = put(&format!("http://127.0.0.1:{port}/"), &[], plain(), 64 << 20);
    assert_eq!(answer.unwrap(), (403, Bytes::from_static(b"no")));
    server.join().unwrap();
}

#[test]
fn an_idle_connection_times_out() {
    // No response, then a truncated one.
    for half in ["", "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nha"] {
        let (listener, port) = listen();
        let server = serve(listener, move |mut stream| {
            answer(&stream, half);
            // Block until the client closes the connection.
            let _ = stream.read(&mut [0]);
        });
        let error = timeout_error(&format!("http://127.0.0.1:{port}/"));
        assert_eq!(error.kind(), HttpErrorKind::Request);
        assert!(
            error
                .to_string()
                .contains("no data sent or received for 0.3 s"),
            "{error}"
        );
        server.join().unwrap();
    }
}

#[test]
fn a_stalled_tls_handshake_times_out() {
    // The kernel accepts the connection, and nothing reads from it.
    let (_listener, port) = listen();
    let error = timeout_error(&format!("https://127.0.0.1:{port}/"));
    assert_eq!(error.kind(), HttpErrorKind::Request);
    assert!(
        error.to_string().contains("no TLS handshake within"),
        "{error}"
    );
}

#[test]
fn a_refused_connection_is_reported() {
    let (_held, port) = closed_port();
    let error = put(&format!("http://127.0.0.1:{port}/"), &[], plain(), 0);
    let error = error.unwrap_err().to_string();
    assert!(error.contains("Connection refused"), "{error}");
}

#[test]
fn http_needs_permission() {
    let (_held, port) = closed_port();
    let error = put(
        &format!("http://127.0.0.1:{port}/"),
        &[],
        ClientOptions::new(),
        0,
    );
    let error = error.unwrap_err();
    assert_eq!(error.kind(), HttpErrorKind::Unknown);
    assert!(error.to_string().contains("only https://"), "{error}");
}

/// The configuration of a server with a self-signed certificate, and a CA file that holds the certificate.
fn self_signed(params: CertificateParams) -> (Arc<ServerConfig>, [(String, Vec<u8>); 1]) {
    let key = KeyPair::generate().unwrap();
    let cert = params.self_signed(&key).unwrap();
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key)
        .unwrap();
    (
        Arc::new(config),
        [("its.pem".to_owned(), cert.pem().into_bytes())],
    )
}

#[test]
fn a_certificate_that_is_its_own_ca_needs_the_right_name_and_time() {
    for (name, until_year, is_named, error) in [
        ("127.0.0.1", 4000, true, None),
        ("127.0.0.1", 4000, false, Some("invalid peer certificate")),
        ("other.invalid", 4000, true, Some("not valid for name")),
        ("127.0.0.1", 2001, true, Some("expired")),
    ] {
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(until_year, 1, 1);
        let other = self_signed(params.clone()).1;
        let ((config, own), (listener, port)) = (self_signed(params), listen());
        let server = serve(listener, move |stream| {
            let mut stream = StreamOwned::new(ServerConnection::new(config).unwrap(), stream);
            match error {
                None => answer(stream, "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"),
                Some(_) => assert!(stream.read(&mut [0]).is_err()),
            }
        });
        let trusted = if is_named { own } else { other };
        match (
            put(
                &format!("https://127.0.0.1:{port}/"),
                &trusted,
                ClientOptions::new(),
                0,
            ),
            error,
        ) {
            (Ok((200, _)), None) => {}
            (Err(found), Some(error)) if found.to_string().contains(error) => {}
            other => panic!("{name}, {until_year}: {other:?}"),
        }
        server.join().unwrap();
    }
}

#[test]
fn https_is_tunnelled_through_a_proxy() {
    let (config, trusted) =
        self_signed(CertificateParams::new(vec!["bucket.invalid".to_owned()]).unwrap());
    let (listener, port) = listen();
    let proxy = serve(listener, move |mut stream| {
        let head = receive(&mut stream);
        assert!(
            head.starts_with("CONNECT bucket.invalid:443 ")
                && head.contains("Basic YW5uOnNlY3JldA=="),
            "{head}"
        );
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
        let mut stream = StreamOwned::new(ServerConnection::new(config).unwrap(), stream);
        assert!(
            !receive(&mut stream).contains("Basic"),
            "the server must not see the proxy's password"
        );
        stream
            .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            .unwrap();
    });
    let address = format!("http://ann:secret@127.0.0.1:{port}");
    let settings = (timeouts(Duration::from_secs(60)), Some(&*address));
    let answer = put_with(
        settings,
        "https://bucket.invalid/",
        &trusted,
        ClientOptions::new(),
        0,
    );
    assert_eq!(answer.unwrap().0, 200);
    proxy.join().unwrap();

    let exempt = |name: &str| {
        [("https_proxy", &*address), ("NO_PROXY", ".invalid")]
            .into_iter()
            .find(|pair| pair.0 == name)
    };
    let proxies = Proxies::new(|name| exempt(name).map(|pair| pair.1)).unwrap();
    let has_proxy = |url: &str| proxies.proxy_for(&url.parse().unwrap()).is_some();
    assert!(has_proxy("https://bucket.test/") && !has_proxy("https://bucket.invalid/"));
}

#[test]
fn tls_trusts_only_the_configured_cas() {
    let (config, trusted) =
        self_signed(CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap());
    for is_trusted in [true, false] {
        let (listener, port) = listen();
        let config = config.clone();
        let server = serve(listener, move |stream| {
            let tls = ServerConnection::new(config).unwrap();
            let mut stream = StreamOwned::new(tls, stream);
            if is_trusted {
                answer(stream, "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
            } else {
                assert!(stream.read(&mut [0]).is_err());
            }
        });
        let trusted = if is_trusted { &trusted[..] } else { &[] };
        let url = format!("https://127.0.0.1:{port}/");
        match put(&url, trusted, ClientOptions::new(), 0) {
            Ok((status, _)) => assert!(is_trusted && status == 200),
            Err(error) => {
                assert!(!is_trusted, "{error}");
                assert_eq!(error.kind(), HttpErrorKind::Unknown);
                assert!(error.to_string().contains("invalid peer certificate"));
            }
        }
        server.join().unwrap();
    }
}

#[test]
fn a_server_without_tls_is_a_permanent_error() {
    let (listener, port) = listen();
    let server = serve(listener, |mut stream| {
        let _ = stream.read(&mut [0; 999]);
        let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
    });
    let url = format!("https://127.0.0.1:{port}/");
    let error = put(&url, &[], ClientOptions::new(), 0).unwrap_err();
    assert_eq!(error.kind(), HttpErrorKind::Unknown, "{error}");
    server.join().unwrap();
}
