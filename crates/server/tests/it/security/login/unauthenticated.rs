//! A client without credentials takes little memory, and cannot hold up the logins of others.

use bytes::Bytes;
use firn_testkit::grpc::Rpc;
use firn_testkit::http::raw::read_reply;
use firn_testkit::resp::{Reply, encode, ok};
use tokio::io::AsyncWriteExt as _;

use super::Secured;

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_small_until_the_client_has_logged_in() {
    let mut s = Secured::start().await;
    for (head, limit) in [
        ("*11\r\n", "multibulk"),
        ("*2\r\n$4\r\nAUTH\r\n$16385\r\n", "bulk"),
    ] {
        let mut resp = s.connect().await;
        resp.send(head.as_bytes()).await;
        let expected = format!("ERR Protocol error: unauthenticated {limit} length");
        assert_eq!(resp.reply().await, Reply::Error(expected));
        assert_eq!(resp.next().await, None);
    }
    // `AUTH` lifts the size limits of unauthenticated clients, even within one packet, and `RESET` restores them.
    s.ok("ACL SETUSER ada on nopass ~* +@all").await;
    let mut resp = s.connect().await;
    let set = encode(&[b"SET", b"a", &[b'v'; 20_000]]);
    resp.send(&[b"AUTH ada any\r\n", &set[..], b"RESET\r\n*11\r\n"].concat())
        .await;
    assert_eq!([resp.reply().await, resp.reply().await], [ok(), ok()]);
    resp.reply().await;
    assert!(resp.reply().await.error().contains("unauthenticated"));

    // HTTP refuses before it asks for the body.
    let mut stream = s.server.connect().await;
    let head = "PUT /v1/keys/a HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: 999999\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    read_reply(&mut stream)
        .await
        .problem(401, "unauthenticated");
    let large = tonic::Request::new(Bytes::from(vec![0; 8 << 10]));
    let refused = Rpc::to(&s.server)
        .await
        .raw("/grpc.health.v1.Health/Check", large)
        .await;
    assert!(refused.unwrap_err().message().contains("4096"));
    s.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_passwords_do_not_queue_in_front_of_other_users() {
    let mut s = Secured::start().await;
    s.ok("ACL SETUSER ada on >right").await;
    s.ok("ACL SETUSER bob on >right").await;
    let (mut guessers, mut others) = (Vec::new(), Vec::new());
    for n in 0..40 {
        let (mut guesser, mut other) = (s.connect().await, s.connect().await);
        guesser
            .send(format!("AUTH ada wrong{n}\r\n").as_bytes())
            .await;
        other
            .send(format!("AUTH unknown{n} wrong\r\n").as_bytes())
            .await;
        guessers.push(guesser);
        others.push(other);
    }
    assert!(others[0].reply().await.error().starts_with("WRONGPASS"));
    s.log_in("bob", "right").await;
    let is_answered =
        |guesser: &&firn_testkit::resp::Resp| guesser.stream.try_read(&mut [0]).is_ok();
    let answered = guessers.iter().filter(is_answered).count();
    assert!(answered < 20, "bob waited for {answered} guesses");
    s.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pool_logs_in_beside_one_with_an_outdated_password() {
    let mut s = Secured::start().await;
    s.ok("ACL SETUSER ada on >new").await;
    let mut pool = Vec::new();
    for n in 0..60 {
        let (mut resp, has_correct_password) = (s.connect().await, n >= 30);
        resp.send(if has_correct_password {
            b"AUTH ada new\r\n"
        } else {
            b"AUTH ada old\r\n"
        })
        .await;
        pool.push((resp, has_correct_password));
    }
    for (resp, has_correct_password) in &mut pool {
        let reply = resp.reply().await.text();
        assert!(
            reply.starts_with(if *has_correct_password {
                "OK"
            } else {
                "WRONGPASS"
            }),
            "{reply}"
        );
    }
    s.stop().await;
}
