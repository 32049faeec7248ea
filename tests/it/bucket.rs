//! An S3 bucket in memory, served on loopback. Every object appears to be years old.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

/// Objects by key, and the number of requests that could have changed one.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) objects: BTreeMap<String, Vec<u8>>,
    pub(crate) writes: u64,
}

/// The bucket `b`.
pub(crate) struct Bucket {
    pub(crate) state: Arc<Mutex<State>>,
    endpoint: String,
}

impl Bucket {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let state: Arc<Mutex<State>> = Arc::default();
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = Arc::clone(&shared);
                std::thread::spawn(move || serve(&stream, &state));
            }
        });
        Self { state, endpoint }
    }

    /// Environment variables that direct a client to this bucket.
    pub(crate) fn variables(&self) -> [(&str, &str); 5] {
        [
            ("AWS_ACCESS_KEY_ID", "test"),
            ("AWS_SECRET_ACCESS_KEY", "test"),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ENDPOINT_URL", &self.endpoint),
            ("AWS_ENDPOINT_URL_S3", &self.endpoint),
        ]
    }
}

/// Answers one request. `None`: the client went away.
fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let header = |name: &str| {
        let mut pairs = head.iter().filter_map(|line| line.split_once(": "));
        let found = pairs.find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value)
    };
    let mut body = vec![0; header("content-length").map_or(0, |len| len.parse().unwrap())];
    reader.read_exact(&mut body).ok()?;
    let mut words = head.first()?.split(' ');
    let (method, target) = (words.next()?, words.next()?.replace("%2F", "/"));
    let (path, query) = target.split_once('?').unwrap_or((&target, ""));
    let key = path.strip_prefix("/b").unwrap().trim_start_matches('/');

    let mut state = state.lock().unwrap();
    state.writes += u64::from(!["GET", "HEAD"].contains(&method));
    let objects = &mut state.objects;
    let mut range = String::new();
    let (status, reply) = match (method, objects.get(key)) {
        ("GET", _) if key.is_empty() => (200, list(objects, query).into_bytes()),
        ("GET" | "HEAD", None) => (404, b"<Error><Code>NoSuchKey</Code></Error>".to_vec()),
        ("GET" | "HEAD", Some(object)) => match header("range") {
            None => (200, object.clone()),
            Some(_) if object.is_empty() => (416, Vec::new()),
            Some(wanted) => {
                let last: usize = wanted.strip_prefix("bytes=0-").unwrap().parse().unwrap();
                let last = last.min(object.len() - 1);
                range = format!("Content-Range: bytes 0-{last}/{}\r\n", object.len());
                (206, object[..=last].to_vec())
            }
        },
        ("PUT", Some(_)) if header("if-none-match").is_some() => (412, Vec::new()),
        ("PUT", _) => {
            objects.insert(key.into(), body);
            (200, Vec::new())
        }
        ("POST", _) if query.starts_with("delete") => {
            let mut reply = String::from("<DeleteResult>");
            for part in String::from_utf8(body).unwrap().split("<Key>").skip(1) {
                let key = part.split_once("</Key>").unwrap().0;
                objects.remove(key);
                reply += &format!("<Deleted><Key>{key}</Key></Deleted>");
            }
            (200, (reply + "</DeleteResult>").into_bytes())
        }
        _ => (400, format!("unexpected: {method} {target}").into_bytes()),
    };
    drop(state);
    let head = format!(
        "HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {}\r\nETag: \"e\"\r\n{range}\
         Last-Modified: Wed, 01 Jan 2020 00:00:00 GMT\r\n\r\n",
        reply.len()
    );
    let reply = if method == "HEAD" { &[][..] } else { &reply };
    stream.write_all(&[head.as_bytes(), reply].concat()).ok()
}

/// The reply to ListObjectsV2, in one page.
fn list(objects: &BTreeMap<String, Vec<u8>>, query: &str) -> String {
    let parameter = |name: &str| {
        let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        pairs.find(|pair| pair.0 == name).map_or("", |pair| pair.1)
    };
    let (mut reply, mut folders) = (String::from("<ListBucketResult>"), BTreeSet::new());
    let (prefix, after) = (parameter("prefix"), parameter("start-after"));
    for (key, object) in objects.iter().filter(|(key, _)| key.as_str() > after) {
        let Some(rest) = key.strip_prefix(prefix) else {
            continue;
        };
        match rest.split_once('/') {
            Some((folder, _)) if !parameter("delimiter").is_empty() => {
                folders.insert(folder);
            }
            _ => {
                reply += &format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size>\
                     <LastModified>2020-01-01T00:00:00Z</LastModified></Contents>",
                    object.len()
                );
            }
        }
    }
    for folder in folders {
        reply += &format!("<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>");
    }
    reply + "</ListBucketResult>"
}
