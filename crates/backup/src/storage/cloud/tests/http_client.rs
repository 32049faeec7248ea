//! The HTTP client.

use std::io::{Read as _, Write as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use firn_connect::Timeouts;
use object_store::ClientOptions;
use object_store::client::{HttpConnector as _, HttpError, HttpErrorKind, HttpRequestBody};
use rcgen::{CertificateParams, KeyPair};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::{closed_port, listen, receive, serve};
use crate::storage::cloud::http_client::Connector;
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
        timeouts(Duration::from_secs(60)),
        url,
        trusted,
        options,
        len,
    )
}

/// Sends an empty request to a server that stalls, and returns the timeout error.
fn timeout_error(url: &str) -> HttpError {
    put_with(timeouts(Duration::from_millis(300)), url, &[], plain(), 0).unwrap_err()
}

fn put_with(
    timeouts: Timeouts,
    url: &str,
    trusted: &[(String, Vec<u8>)],
    options: ClientOptions,
    len: usize,
) -> Result<(u16, Bytes), HttpError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let connector = Connector::new(tls::config(trusted, false).unwrap(), timeouts);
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

#[test]
fn tls_trusts_only_the_configured_cas() {
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    let cert = params.self_signed(&key).unwrap();
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key)
        .unwrap();
    let config = Arc::new(config);
    let trusted = [("its.pem".to_owned(), cert.pem().into_bytes())];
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
