//! A proxy that fails as its script says. A script has one step for each request, and commas between them.
//!
//! | Step | Effect |
//! |---|---|
//! | `pass` | Forwards the request and its response, as for all requests after the script. |
//! | `delay MS` | The same, after so many milliseconds. |
//! | `close` | Closes the connection, and forwards nothing. |
//! | `refuse CODE` | Responds with that error, and forwards nothing. |
//! | `lose` | Forwards the request, and closes the connection in place of the response. |
//! | `cut TEXT`, `stall TEXT` | Forwards the response up to `TEXT`. Then closes the connection, or falls silent. |
//!
//! A probe of `/livez` always passes, and is not recorded.
//! Programs in other languages call [`Proxy::script`] with `POST /script`.

use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use firn_api::code::Code;
use firn_api::http::Problem;

pub(super) struct Proxy {
    pub(super) address: String,
    server: String,
    steps: Mutex<VecDeque<String>>,
    request_lines: Mutex<Vec<String>>,
}

impl Proxy {
    pub(super) fn start(server: &str) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Arc::new(Self {
            address: listener.local_addr().unwrap().to_string(),
            server: server.into(),
            steps: Mutex::default(),
            request_lines: Mutex::default(),
        });
        let shared = Arc::clone(&proxy);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let proxy = Arc::clone(&shared);
                std::thread::spawn(move || proxy.serve(&client));
            }
        });
        proxy
    }

    /// Replaces the script, and returns the first line of each request since the last call.
    pub(super) fn script(&self, steps: &str) -> Vec<String> {
        let mut lines = self.request_lines.lock().unwrap();
        *self.steps.lock().unwrap() = steps.split_terminator(',').map(Into::into).collect();
        std::mem::take(&mut lines)
    }

    /// The number of requests since the last call of [`Proxy::script`].
    pub(super) fn requests(&self) -> usize {
        self.request_lines.lock().unwrap().len()
    }

    fn step_for(&self, request_line: &str) -> Option<String> {
        if request_line.starts_with("GET /livez ") {
            return None;
        }
        // Keep the lock, so that a request is recorded under the script whose step it takes.
        let mut lines = self.request_lines.lock().unwrap();
        lines.push(request_line.into());
        self.steps.lock().unwrap().pop_front()
    }

    fn serve(&self, mut client: &TcpStream) -> io::Result<()> {
        let (head, body) = read_request(client)?;
        if head[0].starts_with("POST /script ") {
            let requests = self.script(&String::from_utf8_lossy(&body));
            return respond(client, 200, &requests.join("\n"));
        }
        let step = self.step_for(&head[0]).unwrap_or("pass".into());
        let (verb, argument) = step.split_once(' ').unwrap_or((&step, ""));
        let stop_at = match verb {
            "pass" => None,
            "delay" => {
                std::thread::sleep(Duration::from_millis(argument.parse().unwrap()));
                None
            }
            "close" => return Ok(()),
            "refuse" => return refuse(client, Code::from_name(argument).unwrap()),
            "lose" => Some("HTTP"),
            "cut" | "stall" => Some(argument),
            _ => panic!("unknown step {step}"),
        };
        let mut server = TcpStream::connect(&self.server)?;
        let head = head.join("\r\n") + "\r\nconnection: close\r\n\r\n";
        server.write_all(&[head.as_bytes(), &body].concat())?;
        let Some(stop_at) = stop_at else {
            return io::copy(&mut server, &mut client).map(drop);
        };
        let mut response = Vec::new();
        for byte in BufReader::new(server).bytes() {
            response.push(byte?);
            if let Some(before) = response.strip_suffix(stop_at.as_bytes()) {
                client.write_all(before)?;
                break;
            }
        }
        if verb == "stall" {
            io::copy(&mut client, &mut io::sink())?;
        }
        Ok(())
    }
}

/// Returns the lines of the head, except for the header `Connection`, and the body.
fn read_request(client: &TcpStream) -> io::Result<(Vec<String>, Vec<u8>)> {
    let mut reader = BufReader::new(client);
    let mut head = Vec::new();
    let mut body = Vec::new();
    loop {
        let line = reader
            .by_ref()
            .lines()
            .next()
            .ok_or(io::ErrorKind::UnexpectedEof)??;
        if line.is_empty() {
            reader.read_exact(&mut body)?;
            return Ok((head, body));
        }
        match line.to_lowercase().split_once(": ") {
            Some(("connection", _)) => continue,
            Some(("content-length", length)) => body.resize(length.parse().unwrap(), 0),
            _ => {}
        }
        head.push(line);
    }
}

fn refuse(client: &TcpStream, code: Code) -> io::Result<()> {
    let mut problem = Problem::new(code, "scripted");
    problem.retry_after_ms = code.is_transient().then_some(1);
    respond(client, problem.status, &serde_json::to_string(&problem)?)
}

fn respond(mut client: &TcpStream, status: u16, body: &str) -> io::Result<()> {
    let headers = format!("connection: close\r\ncontent-length: {}", body.len());
    client.write_all(format!("HTTP/1.1 {status} Scripted\r\n{headers}\r\n\r\n{body}").as_bytes())
}
