//! A proxy between `firn` and a source, which lets a test act at a certain request.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

/// How a request for a page of keys starts.
const SCAN_REQUEST: &str = "*4\r\n$4\r\nSCAN\r\n";
/// How the request for a full page ends, if the source is near and if it is distant.
const PAGE_REQUEST: &str = "COUNT\r\n$3\r\n500\r\n";
const LARGE_PAGE_REQUEST: &str = "COUNT\r\n$4\r\n5000\r\n";

/// Starts a proxy to `server`, and returns its address. `before` sees each piece of a request before the server does,
/// and closes the connection by returning `false`.
pub(super) fn proxy(server: &str, before: impl FnMut(&str) -> bool + Send + 'static) -> String {
    editing_proxy(server, before, |_| {})
}

/// Like [`proxy`]. `edit` may change each piece of a reply.
pub(super) fn editing_proxy(
    server: &str,
    before: impl FnMut(&str) -> bool + Send + 'static,
    edit: fn(&mut [u8]),
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = server.to_owned();
    let before = Arc::new(Mutex::new(before));
    std::thread::spawn(move || {
        for mut near in listener.incoming().flatten() {
            let Ok(mut far) = TcpStream::connect(&server) else {
                continue;
            };
            near.set_nodelay(true).unwrap();
            far.set_nodelay(true).unwrap();
            let mut replies = far.try_clone().unwrap();
            let mut back = near.try_clone().unwrap();
            std::thread::spawn(move || {
                let mut buffer = vec![0; 1 << 20];
                while let Ok(len @ 1..) = replies.read(&mut buffer) {
                    edit(&mut buffer[..len]);
                    if back.write_all(&buffer[..len]).is_err() {
                        break;
                    }
                }
                let _ = back.shutdown(Shutdown::Both);
            });
            let before = Arc::clone(&before);
            std::thread::spawn(move || {
                let mut buffer = vec![0; 1 << 20];
                while let Ok(len @ 1..) = near.read(&mut buffer) {
                    let request = with_usual_page(&buffer[..len]);
                    let stays_open = before.lock().unwrap()(&String::from_utf8_lossy(&request));
                    if !stays_open || far.write_all(&request).is_err() {
                        break;
                    }
                }
                let _ = far.shutdown(Shutdown::Both);
            });
        }
    });
    address
}

/// On a busy machine the source seems distant, so `firn` asks for larger pages. A test's keys would then fit in one,
/// and nothing could happen between two pages. The count of `SCAN` is only a hint, so the proxy may lower it.
fn with_usual_page(request: &[u8]) -> Vec<u8> {
    match request.strip_suffix(LARGE_PAGE_REQUEST.as_bytes()) {
        Some(start) if start.starts_with(SCAN_REQUEST.as_bytes()) => {
            [start, PAGE_REQUEST.as_bytes()].concat()
        }
        _ => request.to_vec(),
    }
}

/// Starts a proxy that calls `act` before the second page of keys is requested. If that returns `false`, the
/// connection is closed.
pub(super) fn proxy_with_interruption(
    server: &str,
    mut act: impl FnMut() -> bool + Send + 'static,
) -> String {
    let mut pages = 0;
    proxy(server, move |request| {
        let is_page = request.contains(PAGE_REQUEST);
        pages += usize::from(is_page);
        !is_page || pages != 2 || act()
    })
}
