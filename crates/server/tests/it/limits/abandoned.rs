//! Connections whose clients have left before the server first looks at them.

use std::future::poll_fn;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::task::Poll;
use std::time::Duration;

use firn_service::pool::Pool;
use firn_testkit::server::Running;
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;

const STALL: Duration = Duration::from_millis(250);
/// Enough for the event loop to notice the connections, and to accept them.
const STALLS: usize = 4;
/// The requests of each connection, and whether its client closes the sending half.
const CLIENTS: [(&[&str], bool); 6] = [
    (&["GET /v1/range"], true),
    (&["GET /v1/ns/default/range?prefix=a/b"], true),
    (&["GET /v1/range"], false),
    (&["GET /v1/range", "DELETE /v1/keys/a"], true),
    (&["DELETE /v1/range?prefix=a"], true),
    (&["GET /v1/keys/range"], true),
];

/// Blocks the event loop several times. This task stays runnable, so it goes ahead of each new one.
#[allow(clippy::disallowed_methods, reason = "must block the event loop")]
async fn stall(flooded: Option<Pool>) {
    let mut stalls = 0;
    poll_fn(|cx| {
        std::thread::sleep(STALL);
        while let Some(pool) = &flooded
            && !pool.is_flooded()
        {
            pool.shed_abandoned_read();
        }
        stalls += 1;
        if stalls == STALLS {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

fn count_replies(mut stream: TcpStream) -> usize {
    let mut replies = String::new();
    stream.read_to_string(&mut replies).unwrap();
    replies.matches("HTTP/1.1 ").count()
}

/// How many replies each client gets from a stalled server.
async fn replies(server: &Running, flooded: Option<Pool>) -> [usize; CLIENTS.len()] {
    let streams = CLIENTS.map(|(requests, closes)| {
        let mut stream = TcpStream::connect(server.address).unwrap();
        let connection = if closes { "keep-alive" } else { "close" };
        for request in requests {
            let head = format!(
                "{request} HTTP/1.1\r\nHost: localhost\r\nConnection: {connection}\r\n\r\n"
            );
            stream.write_all(head.as_bytes()).unwrap();
        }
        if closes {
            stream.shutdown(Shutdown::Write).unwrap();
        }
        stream
    });
    tokio::spawn(stall(flooded)).await.unwrap();
    spawn_blocking(move || streams.map(count_replies))
        .await
        .unwrap()
}

#[test]
fn only_a_flood_sheds_them_and_only_if_they_read_one_range() {
    // The accept loop must get its turn after each stall, whether a socket or another thread has woken it.
    let runtime = Builder::new_current_thread()
        .event_interval(1)
        .global_queue_interval(1)
        .enable_all()
        .build();
    runtime.unwrap().block_on(async {
        let server = Running::start().await;
        assert_eq!(server.get("/readyz").await.status, 200);
        assert_eq!(replies(&server, None).await, [1, 1, 1, 2, 1, 1]);
        let pool = server.service.store().pool().clone();
        assert_eq!(replies(&server, Some(pool)).await, [0, 0, 1, 2, 1, 1]);
        server.stop().await;
    });
}
