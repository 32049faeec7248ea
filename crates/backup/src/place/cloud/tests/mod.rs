//! Against little servers on this machine, and one real one.

use std::io::Read;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::thread::{Builder, JoinHandle};

mod answers;
mod server;
mod service;
mod settings;

/// A port of this machine.
fn listen() -> (TcpListener, u16) {
    let mut free = (22_200..22_900).filter_map(|port| {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
        Some((listener, port))
    });
    free.next().unwrap()
}

/// A port at which nobody listens, and which no other test can take while the socket lives.
fn refusing() -> (tokio::net::TcpSocket, u16) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let port = socket.local_addr().unwrap().port();
    (socket, port)
}

/// Takes one connection.
fn serve(
    listener: TcpListener,
    exchange: impl FnOnce(TcpStream) + Send + 'static,
) -> JoinHandle<()> {
    let serve = move || exchange(listener.accept().unwrap().0);
    Builder::new().spawn(serve).unwrap()
}

/// The head of a request.
fn receive(stream: &mut impl Read) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        head.extend(byte);
    }
    String::from_utf8(head).unwrap()
}

/// Names and values.
fn variables(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    let pairs = pairs.iter();
    pairs
        .map(|(name, value)| ((*name).into(), (*value).into()))
        .collect()
}
