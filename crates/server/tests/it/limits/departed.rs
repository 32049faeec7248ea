//! Work whose client has given up does not begin. A client that closes at once is served.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use firn_testkit::resp::{Resp, encode};
use firn_testkit::server::{Running, jam_queue};
use firn_testkit::wait::eventually;

fn send(address: SocketAddr, request: &[u8]) -> TcpStream {
    let mut client = TcpStream::connect(address).unwrap();
    client.write_all(request).unwrap();
    client
}

fn close(client: &TcpStream) {
    client.shutdown(Shutdown::Write).unwrap();
}

/// Closes the sending half, once the kernel has had the request for long enough that this means giving up.
#[allow(clippy::disallowed_methods, reason = "the kernel's clock is real")]
fn give_up(client: &TcpStream) {
    std::thread::sleep(Duration::from_millis(200));
    close(client);
}

async fn reply_of(mut client: TcpStream) -> String {
    let read = move || {
        let mut reply = String::new();
        client.read_to_string(&mut reply).unwrap();
        reply
    };
    tokio::task::spawn_blocking(read).await.unwrap()
}

/// The server's event loop is the test's thread, so it reads neither request until the test awaits something.
#[tokio::test]
async fn a_put_that_has_waited_in_its_socket() {
    let server = Running::start().await;
    let put = |key| {
        format!("PUT /v1/keys/{key} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n1")
    };
    let brief = send(server.address, put("brief").as_bytes());
    close(&brief);
    let late = send(server.address, put("late").as_bytes());
    give_up(&late);

    assert!(reply_of(brief).await.starts_with("HTTP/1.1 20"));
    assert!(reply_of(late).await.contains("overloaded"));
    let mut resp = Resp::connect(server.resp.unwrap()).await;
    assert_eq!(resp.line("EXISTS brief").await.int(), 1);
    assert_eq!(resp.line("EXISTS late").await.int(), 0);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_that_has_waited_for_a_cpu() {
    const SLOW_SCRIPT: &[u8] = b"for i = 1, 1e7 do end return redis.call('INCR', KEYS[1])";
    let script = |key: &[u8]| encode(&[b"EVAL", SLOW_SCRIPT, b"1", key]);
    let server = Running::start().await;
    let address = server.resp.unwrap();
    let pool = server.service.store().pool();
    let jam = jam_queue(pool, "default").await;
    let late = send(address, &script(b"late"));
    eventually("the first script waits", async || {
        pool.queue_stats().waiting == 1
    })
    .await;
    give_up(&late);
    let brief = send(address, &script(b"brief"));
    close(&brief);
    eventually("both scripts wait", async || {
        pool.queue_stats().waiting == 2
    })
    .await;
    drop(jam);

    assert_eq!(reply_of(brief).await, ":1\r\n");
    assert!(!reply_of(late).await.starts_with(':'));
    let mut resp = Resp::connect(address).await;
    assert_eq!(resp.line("EXISTS late").await.int(), 0);
    server.stop().await;
}
