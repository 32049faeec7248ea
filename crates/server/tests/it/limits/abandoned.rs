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
/// Each request, and whether its client closes the sending half.
const REQUESTS: [(&str, bool); 4] = [
    ("GET /v1/range", true),
    ("GET /v1/range", false),
    ("DELETE /v1/keys/a", true),
    ("GET /livez", true),
];

/// Blocks the event loop several times. This task stays runnable, so it goes ahead of each new one.
async fn stall(flooded: Option<Pool>) {
    let mut stalls = 0;
    poll_fn(|cx| {
        std::thread::sleep(STALL);
        while let Some(pool) = &flooded
            && !pool.is_flooded()
        {
            pool.record_departure();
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

/// Which of the requests get a reply from a stalled server.
async fn answered(server: &Running, flooded: Option<Pool>) -> [bool; REQUESTS.len()] {
    let streams = REQUESTS.map(|(request, closes)| {
        let mut stream = TcpStream::connect(server.address).unwrap();
        write!(stream, "{request} HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        if closes {
            stream.shutdown(Shutdown::Write).unwrap();
        }
        stream
    });
    tokio::spawn(stall(flooded)).await.unwrap();
    let read = move || streams.map(|mut stream| stream.read_exact(&mut [0]).is_ok());
    spawn_blocking(read).await.unwrap()
}

#[test]
fn only_a_flood_sheds_them_and_only_if_they_read() {
    let runtime = Builder::new_current_thread()
        .event_interval(1)
        .enable_all()
        .build();
    runtime.unwrap().block_on(async {
        let server = Running::start().await;
        assert_eq!(server.get("/readyz").await.status, 200);
        assert_eq!(answered(&server, None).await, [true; REQUESTS.len()]);
        let pool = server.service.store().pool().clone();
        assert_eq!(
            answered(&server, Some(pool)).await,
            [false, true, true, true]
        );
        server.stop().await;
    });
}
