//! A short request cannot make the server allocate or compute without bound.

use firn_rdb::payload::append_footer;
use firn_testkit::checks::atomicity::{CommandLine, is_error, run, texts, words};
use firn_testkit::resp::{Reply, bulk};

use super::start;

/// The 32-bit form of a length in a `DUMP` payload.
fn length(len: usize) -> Vec<u8> {
    [
        0x80,
        (len >> 24) as u8,
        (len >> 16) as u8,
        (len >> 8) as u8,
        len as u8,
    ]
    .to_vec()
}

fn restore(body: Vec<u8>) -> CommandLine {
    [words("RESTORE k 0"), vec![append_footer(body)]].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_payload_is_not_expanded_beyond_what_a_transaction_can_write() {
    let (server, mut client) = start().await;
    // A set that repeats one compressed member: a literal byte, and 900 references of 264 bytes to it.
    let compressed = [vec![0, b'a'], [0xe0, 0xff, 0].repeat(900)].concat();
    let member = [
        vec![0xc3],
        length(compressed.len()),
        length(1 + 900 * 264),
        compressed,
    ]
    .concat();
    let set = |members: usize| [vec![2], length(members), member.repeat(members)].concat();
    let reply = run(&mut client, restore(set(80))).await;
    assert!(reply.error().contains("expands to more than"), "{reply:?}");
    assert!(!is_error(&run(&mut client, restore(set(2))).await));
    client.line("DEL k").await;

    // A stream whose 100 entries share a field name of 100,000 bytes. Small numbers take two bytes in a listpack.
    let name = [
        &[0xf0][..],
        &100_000_u32.to_le_bytes(),
        &[b'f'; 100_000],
        &[0; 3],
    ]
    .concat();
    let mut pack = [&[0; 6][..], &[100, 1, 0, 1, 1, 1], &name, &[0, 1]].concat();
    (1..=100).for_each(|n| pack.extend([2, 1, n, 1, 0, 1, 7, 1, 4, 1]));
    pack.push(0xff);
    let stream = [vec![15, 1, 16], vec![0; 16], length(pack.len()), pack].concat();
    let reply = run(&mut client, restore(stream)).await;
    assert!(reply.error().contains("expands to more than"), "{reply:?}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeating_a_name_does_not_multiply_a_reply_without_bound() {
    let (server, mut client) = start().await;
    let large = "v".repeat(200_000);
    for field in 0..10 {
        client.line(&format!("HSET h {field} {large}")).await;
    }
    let setup = [
        &format!("SET k {large}"),
        &format!("XADD x 1-1 f {large}"),
        &format!("RPUSH l{}", " k".repeat(20)),
        "XGROUP CREATE x g 0",
        "XREADGROUP GROUP g c STREAMS x >",
    ];
    client.pipeline(&setup).await;
    let times = |word: &str| format!(" {word}").repeat(20);
    for line in [
        format!("HMGET h{}", times("0")),
        format!("HGETEX h FIELDS 20{}", times("0")),
        format!("XREAD STREAMS{}{}", times("x"), times("0")),
        format!("XREADGROUP GROUP g c STREAMS{}{}", times("x"), times("0")),
        format!("XCLAIM x g c 0{}", times("1-1")),
        "SORT l BY nosort GET *".to_owned(),
        "SORT l BY * ALPHA".to_owned(),
    ] {
        assert!(
            client.line(&line).await.error().contains("exceed"),
            "{line}"
        );
    }
    assert_eq!(client.line("HMGET h 0 0").await.items().len(), 2);
    assert_eq!(
        client
            .line("HMGET h 0 1 2 3 4 5 6 7 8 9")
            .await
            .items()
            .len(),
        10
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_inputs_count_as_often_as_they_are_named() {
    let (server, mut client) = start().await;
    client
        .pipeline(&["MSET a ab b c", "SADD s 1 2", "ZADD z 1 m"])
        .await;
    for (operation, expected) in [("AND", "a\0"), ("OR", "cb"), ("XOR", "c\0")] {
        client
            .line(&format!("BITOP {operation} result a b a"))
            .await;
        assert_eq!(client.line("GET result").await, bulk(expected));
    }
    assert_eq!(client.line("SDIFF s s s").await.items(), []);
    assert_eq!(client.line("SINTERCARD 3 s s s").await, Reply::Int(2));
    assert_eq!(
        texts(&client.line("ZUNION 3 z z z WITHSCORES").await),
        ["m", "3"]
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: cargo xtask test"]
async fn a_pattern_that_takes_quadratic_time_is_refused() {
    let (server, mut client) = start().await;
    let name = "a".repeat(6_000);
    let setup = [format!("SADD s {name}"), format!("SET {name} v")];
    client.pipeline(&[&setup[0], &setup[1]]).await;
    // Only a part between two stars that is not literal takes quadratic time.
    let slow = format!("*{}b*", "a?".repeat(1_500));
    for line in [
        format!("SSCAN s 0 MATCH {slow}"),
        format!("KEYS {slow}"),
        format!("SCAN 0 MATCH {slow}"),
    ] {
        assert!(client.line(&line).await.error().contains("shorter pattern"));
    }
    assert_eq!(
        texts(&client.line(&format!("KEYS *{}", &name[..250])).await),
        [name]
    );
    server.stop().await;
}
