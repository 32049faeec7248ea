//! Tests against scripted loopback servers and one real server.

use std::io::Read;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::thread::{Builder, JoinHandle};

mod http_client;
mod responses;
mod server;
mod settings;

/// Listens on a free loopback port.
fn listen() -> (TcpListener, u16) {
    let mut free = (22_200..22_900).filter_map(|port| {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
        Some((listener, port))
    });
    free.next().unwrap()
}

/// A port that refuses connections. No other test can take it while the socket lives.
fn closed_port() -> (tokio::net::TcpSocket, u16) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let port = socket.local_addr().unwrap().port();
    (socket, port)
}

/// Accepts one connection.
fn serve(
    listener: TcpListener,
    exchange: impl FnOnce(TcpStream) + Send + 'static,
) -> JoinHandle<()> {
    let serve = move || exchange(listener.accept().unwrap().0);
    Builder::new().spawn(serve).unwrap()
}

/// Reads the request line and headers.
fn receive(stream: &mut impl Read) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        head.extend(byte);
    }
    String::from_utf8(head).unwrap()
}

/// Builds environment variables from name and value pairs.
fn variables(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    let pairs = pairs.iter();
    pairs
        .map(|(name, value)| ((*name).into(), (*value).into()))
        .collect()
}
