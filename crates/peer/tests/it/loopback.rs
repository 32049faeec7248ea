//! Ordering, request classes, limits, timeouts and connection loss.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use firn_common::BoxFuture;
use firn_peer::{ClassLimits, Direction};
use firn_replica::transport::{Class, Transport, TransportError};
use firn_testkit::address::free_address;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use crate::common::{FnHandler, LONG_TIMEOUT, TestPeer, echo, options, peer, unreachable_reason};

#[tokio::test]
async fn requests_of_a_class_begin_in_the_order_of_the_calls() {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let order = Arc::clone(&seen);
    // The handler answers later requests first.
    let server = TestPeer::new(options(2));
    let handler = FnHandler(move |request: Bytes| -> BoxFuture<'static, Bytes> {
        let number = request[0];
        order.lock().push(number);
        Box::pin(async move {
            for _ in 0..(255 - number) {
                tokio::task::yield_now().await;
            }
            request
        })
    });
    let (address, _) = server.serve("127.0.0.1:0", Arc::new(handler)).await;
    let client = TestPeer::new(options(1));
    let to = peer(2, &address);
    // Mix small bodies, which are copied, with large ones, which are not.
    let calls: Vec<_> = (0..=255_u8)
        .map(|n| {
            let body = vec![n; 1 + usize::from(n % 5) * 5000];
            (
                n,
                client
                    .peers
                    .call(&to, Class::Log, body.into(), LONG_TIMEOUT),
            )
        })
        .collect();
    for (n, call) in calls.into_iter().rev() {
        let answer = call.await.unwrap();
        assert!(answer.iter().all(|&b| b == n));
    }
    assert_eq!(*seen.lock(), (0..=255).collect::<Vec<u8>>());
    let stats = client.peers.stats();
    let [(2, Class::Log, Direction::Outgoing, link)] = &stats[..] else {
        panic!("{stats:?}");
    };
    assert_eq!((link.connected, link.connects, link.requests), (1, 1, 256));
    assert!(
        link.bytes_received > 256 * 5000 && link.frames_sent > 256,
        "{link:?}"
    );
}

/// Unanswered requests of one class do not block other classes.
#[tokio::test]
async fn classes_do_not_wait_for_each_other() {
    let gate = Arc::new(Semaphore::new(0));
    let handler_gate = Arc::clone(&gate);
    let server = TestPeer::new(options(2));
    let handler = FnHandler(move |request: Bytes| -> BoxFuture<'static, Bytes> {
        let gate = Arc::clone(&handler_gate);
        Box::pin(async move {
            if request[0] == b'b' {
                gate.acquire().await.unwrap().forget();
            }
            request
        })
    });
    let (address, _) = server.serve("127.0.0.1:0", Arc::new(handler)).await;
    let client = TestPeer::new(options(1));
    let to = peer(2, &address);
    let bulk: Vec<_> = (0..200)
        .map(|_| {
            client
                .peers
                .call(&to, Class::Bulk, vec![b'b'; 1 << 18].into(), LONG_TIMEOUT)
        })
        .collect();
    for _ in 0..10 {
        assert_eq!(
            client.call_peer(&to, Class::Urgent, b"u").await.unwrap(),
            "u"
        );
    }
    gate.add_permits(200);
    for call in bulk {
        assert_eq!(call.await.unwrap().len(), 1 << 18);
    }
}

#[tokio::test]
async fn queued_and_in_flight_requests_are_limited() {
    let limits = ClassLimits {
        window_bytes: 10_000,
        requests: 4,
        queue_bytes: 20_000,
    };
    let mut client_options = options(1);
    client_options.log = limits;
    let mut server_options = options(2);
    server_options.log = limits;
    let gate = Arc::new(Semaphore::new(0));
    let started = Arc::new(AtomicU64::new(0));
    let (handler_gate, counted) = (Arc::clone(&gate), Arc::clone(&started));
    let server = TestPeer::new(server_options);
    let handler = FnHandler(move |request: Bytes| -> BoxFuture<'static, Bytes> {
        let gate = Arc::clone(&handler_gate);
        counted.fetch_add(1, Ordering::SeqCst);
        Box::pin(async move {
            gate.acquire().await.unwrap().forget();
            request
        })
    });
    let (address, _) = server.serve("127.0.0.1:0", Arc::new(handler)).await;
    let client = TestPeer::new(client_options);
    let to = peer(2, &address);
    let call = |bytes: usize| {
        client
            .peers
            .call(&to, Class::Log, vec![7; bytes].into(), LONG_TIMEOUT)
    };
    // A request larger than the window is sent alone. Smaller ones queue behind it.
    let mut calls = vec![call(15_000)];
    while started.load(Ordering::SeqCst) < 1 {
        tokio::task::yield_now().await;
    }
    calls.extend((0..2).map(|_| call(9_000)));
    let error = unreachable_reason(call(9_000).await);
    assert!(error.contains("the limit is 20000 bytes"), "{error}");
    assert_eq!(started.load(Ordering::SeqCst), 1);
    // A request that times out in the queue is not delivered, and the error says so.
    let timeout = Duration::from_millis(20);
    let late = client
        .peers
        .call(&to, Class::Log, vec![8; 10].into(), timeout);
    let error = unreachable_reason(late.await);
    assert!(error.contains("could not be sent in time"), "{error}");
    gate.add_permits(100);
    for call in calls {
        assert!(call.await.unwrap().iter().all(|&b| b == 7));
    }
    for _ in 0..50 {
        assert_eq!(call(3_000).await.unwrap().len(), 3_000);
    }
    assert_eq!(started.load(Ordering::SeqCst), 53);
}

#[tokio::test]
async fn a_request_larger_than_a_mebibyte_is_delivered() {
    let server = TestPeer::new(options(2));
    let (address, _) = server.serve("127.0.0.1:0", echo()).await;
    let client = TestPeer::new(options(1));
    let body: Bytes = (0..20 << 20)
        .map(|i: u32| (i % 251) as u8)
        .collect::<Vec<u8>>()
        .into();
    let call = client
        .peers
        .call(&peer(2, &address), Class::Log, body.clone(), LONG_TIMEOUT);
    assert!(call.await.unwrap() == body);
}

#[tokio::test]
async fn a_call_times_out() {
    let server = TestPeer::new(options(2));
    let handler = FnHandler(|request: Bytes| -> BoxFuture<'static, Bytes> {
        Box::pin(async move {
            if request == "never" {
                std::future::pending::<()>().await;
            }
            request
        })
    });
    let (address, _) = server.serve("127.0.0.1:0", Arc::new(handler)).await;
    let client = TestPeer::new(options(1));
    let to = peer(2, &address);
    // Establish the connection first.
    client.call_peer(&to, Class::Urgent, b"now").await.unwrap();
    let (request, time) = (Bytes::from_static(b"never"), Duration::from_secs(1));
    let call = client.peers.call(&to, Class::Urgent, request, time);
    assert_eq!(call.await, Err(TransportError::Timeout));
}

#[tokio::test]
async fn an_unreachable_node_is_reconnected() {
    let client = TestPeer::new(options(1));
    let first = TestPeer::new(options(2));
    let (address, serving) = first.serve(&free_address(), echo()).await;
    let to = peer(2, &address);
    assert_eq!(
        client.call_peer(&to, Class::Urgent, b"1").await.unwrap(),
        "1"
    );
    // A request in flight when the connection closes fails with `Lost`: it may have been executed.
    let (sender, receiver) = oneshot::channel();
    let sender = Mutex::new(Some(sender));
    let second = TestPeer::new(options(3));
    let handler = FnHandler(move |_: Bytes| -> BoxFuture<'static, Bytes> {
        let _ = sender.lock().take().unwrap().send(());
        Box::pin(std::future::pending())
    });
    let (other, _) = second.serve("127.0.0.1:0", Arc::new(handler)).await;
    let to_other = peer(3, &other);
    let request = Bytes::from_static(b"x");
    let call = client
        .peers
        .call(&to_other, Class::Log, request, LONG_TIMEOUT);
    receiver.await.unwrap();
    second.peers.close();
    assert!(matches!(call.await, Err(TransportError::Lost(_))));

    first.peers.close();
    serving.await.unwrap();
    // The connection may take a moment to close.
    while client.call_peer(&to, Class::Urgent, b"2").await.is_ok() {}
    let restarted = TestPeer::new(options(2));
    let (_, _) = restarted.serve(&address, echo()).await;
    assert_eq!(client.call_until_answered(&to).await, "again");
    let stats = client.peers.stats();
    let link = &stats.iter().find(|row| row.0 == 2).unwrap().3;
    assert!(link.connects == 2 && link.losses == 1, "{link:?}");
}

#[tokio::test]
async fn a_refused_connection_fails_at_once_and_is_retried_with_backoff() {
    let address = free_address();
    let mut slow = options(1);
    slow.reconnect_backoff = (Duration::from_secs(600), Duration::from_secs(600));
    let client = TestPeer::new(slow);
    let to = peer(2, &address);
    for _ in 0..100 {
        let error = unreachable_reason(client.call_peer(&to, Class::Urgent, b"x").await);
        assert!(error.contains("refused"), "{error}");
    }
    let stats = client.peers.stats();
    assert_eq!(stats[0].3.connect_failures, 1);
    assert_eq!(stats[0].3.failures, 100);
}

#[tokio::test]
async fn an_idle_connection_is_closed_and_reopened() {
    let server = TestPeer::new(options(2));
    let (address, _) = server.serve("127.0.0.1:0", echo()).await;
    let mut short_idle = options(1);
    short_idle.idle_timeout = Duration::from_millis(1);
    let client = TestPeer::new(short_idle);
    let to = peer(2, &address);
    for round in 1..=3 {
        assert_eq!(client.call_peer(&to, Class::Bulk, b"x").await.unwrap(), "x");
        let started = tokio::time::Instant::now();
        loop {
            assert!(
                started.elapsed() < LONG_TIMEOUT,
                "the idle connection stays open"
            );
            let link = client.peers.stats()[0].3.clone();
            assert_eq!((link.connects, link.losses), (round, 0));
            if link.connected == 0 {
                break;
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }
}

#[tokio::test]
async fn round_trips_are_measured() {
    let server = TestPeer::new(options(2));
    let (address, _) = server.serve("127.0.0.1:0", echo()).await;
    let mut short_timeouts = options(1);
    short_timeouts.ping_interval = Duration::from_millis(4);
    let client = TestPeer::new(short_timeouts);
    let to = peer(2, &address);
    client.call_peer(&to, Class::Urgent, b"x").await.unwrap();
    let started = tokio::time::Instant::now();
    while client.peers.stats()[0].3.round_trip.is_none() {
        assert!(
            started.elapsed() < LONG_TIMEOUT,
            "no round trip was measured"
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

#[tokio::test]
async fn a_node_that_moved_is_called_at_its_new_address() {
    let first = TestPeer::new(options(2));
    let second = TestPeer::new(options(2));
    let handler = |name: &'static str| {
        Arc::new(FnHandler(move |_: Bytes| -> BoxFuture<'static, Bytes> {
            Box::pin(async move { Bytes::from_static(name.as_bytes()) })
        }))
    };
    let (old, _) = first.serve("127.0.0.1:0", handler("old")).await;
    let (new, _) = second.serve("127.0.0.1:0", handler("new")).await;
    let client = TestPeer::new(options(1));
    assert_eq!(
        client
            .call_peer(&peer(2, &old), Class::Log, b"x")
            .await
            .unwrap(),
        "old"
    );
    assert_eq!(
        client
            .call_peer(&peer(2, &new), Class::Log, b"x")
            .await
            .unwrap(),
        "new"
    );
}

#[tokio::test]
async fn a_node_is_gone_once_its_connections_and_its_listener_have_closed() {
    let follower = TestPeer::new(options(1));
    let leader = TestPeer::new(options(2));
    let (own_address, _) = follower.serve("127.0.0.1:0", echo()).await;
    let (address, _) = leader.serve(&free_address(), echo()).await;
    leader.call_until_answered(&peer(1, &own_address)).await;
    let gone = tokio::spawn(follower.peers.gone(&peer(2, &address)));
    follower.call_until_answered(&peer(2, &address)).await;
    assert!(!gone.is_finished());
    leader.peers.close();
    let found = tokio::time::timeout(LONG_TIMEOUT, gone).await;
    found.unwrap().unwrap();
}
