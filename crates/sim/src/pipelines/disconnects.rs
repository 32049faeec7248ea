//! Clients that disconnect at a random moment during a write that also publishes Pub/Sub messages.
//!
//! While no node fails, the write and its messages must happen together or not at all, the messages must keep their
//! order, and other clients of the same keys must still be served.

use std::time::Duration;

use firn_common::tasks::join_all;
use firn_io::rng::Rng;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::sleep;

use crate::pipelines::clients::{Clients, Connection};
use crate::pipelines::wire::{Reply, encode};

const ROUNDS: usize = 3;
const CLIENTS: usize = 6;
/// A client picks one of these limits, and disconnects after a random time below it.
const STAYS_MS: [u64; 3] = [1, 10, 100];

/// Requests, each with the messages that it must publish. `#` stands for the client's own key and channel, and `;`
/// separates commands. All clients share `a:all` and `z:all`, which are in different shards. Those keys make requests
/// wait for each other and commit together.
const REQUESTS: [(&str, &[&str]); 5] = [
    ("SET # 1", &["set"]),
    ("MSET a:all 1 # 1 z:all 1", &["set"]),
    (
        "MULTI;PUBLISH # 1;INCR #;INCR z:all;PUBLISH # 2;EXEC",
        &["1", "incrby", "2"],
    ),
    (
        "MULTI;INCR a:all;PUBLISH # 1;EVAL redis.call('publish',KEYS[1],2) 1 #;SET # 1;INCR z:all;EXEC",
        &["1", "2", "set"],
    ),
    (
        "EVAL redis.call('incr',KEYS[1])redis.call('publish',KEYS[1],1) 1 #",
        &["incrby", "1"],
    ),
];

pub(super) async fn run(clients: &Clients, mut rng: Rng) -> Result<(), String> {
    for round in 0..ROUNDS {
        let mut running = Vec::new();
        for client in 0..CLIENTS {
            let side = ["a", "z"][rng.index(2)];
            let key = format!("{side}:departure:{round}:{client}");
            running.push(write_and_leave(clients, key, Rng::new(rng.next_u64())));
        }
        join_all(running)
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
    }
    Ok(())
}

async fn write_and_leave(clients: &Clients, key: String, mut rng: Rng) -> Result<(), String> {
    let Some(mut writer) = clients.connect(&mut rng) else {
        clients.count("departures without a node");
        return Ok(());
    };
    let mut observer = clients
        .connect_to(writer.node.clone(), &mut rng)
        .ok_or("a node takes only one connection")?;
    send(
        &mut observer,
        &format!("CONFIG SET notify-keyspace-events K$;PSUBSCRIBE *{key}"),
    )
    .await?;
    clients
        .receive(&mut observer.reader, 2, &mut Vec::new())
        .await?;

    let (request, expected) = REQUESTS[rng.index(REQUESTS.len())];
    let request = request.replace('#', &key);
    send(&mut writer, &request).await?;
    let is_cancelled = !rng.one_in(4);
    if is_cancelled {
        let max_ms = STAYS_MS[rng.index(STAYS_MS.len())];
        sleep(Duration::from_millis(rng.below(max_ms))).await;
        writer.cancellation.cancel();
    }
    let replies = finish(&mut writer).await?;

    send(&mut observer, &format!("PUNSUBSCRIBE;EXISTS {key}")).await?;
    let seen = finish(&mut observer).await?;
    clients.count(judge(&request, expected, is_cancelled, &replies, &seen)?);
    Ok(())
}

/// Checks one disconnect, and returns the name of the event to count. `replies` are what the writer received. `seen` is
/// what the subscriber received, ending with the reply to its `EXISTS`.
fn judge(
    request: &str,
    expected: &[&str],
    is_cancelled: bool,
    replies: &[Reply],
    seen: &[Reply],
) -> Result<&'static str, String> {
    let messages: Vec<_> = seen.iter().filter_map(text_of_message).collect();
    let has_error = replies.iter().any(Reply::is_error);
    let is_acknowledged = replies.len() == request.split(';').count() && !has_error;
    match seen.last() {
        Some(Reply::Integer(1)) if messages == expected && !has_error => {
            Ok("departures after the start")
        }
        Some(Reply::Integer(0)) if messages.is_empty() && is_cancelled && !is_acknowledged => {
            Ok("departures before the start")
        }
        exists => Err(format!(
            "{request} (cancelled: {is_cancelled}) got {replies:?} and published {messages:?}, and EXISTS got \
             {exists:?}"
        )),
    }
}

async fn send(connection: &mut Connection, commands: &str) -> Result<(), String> {
    let mut bytes = Vec::new();
    for command in commands.split(';') {
        encode(command, &mut bytes);
    }
    connection
        .writer
        .write_all(&bytes)
        .await
        .map_err(|error| error.to_string())
}

/// Closes the sending half, and reads until the server has ended the connection.
async fn finish(connection: &mut Connection) -> Result<Vec<Reply>, String> {
    let mut text = String::new();
    let exchange = async {
        connection.writer.shutdown().await?;
        connection.reader.read_to_string(&mut text).await
    };
    exchange.await.map_err(|error| error.to_string())?;
    let mut rest = text.as_str();
    Ok(std::iter::from_fn(|| Reply::decode(&mut rest).ok()).collect())
}

fn text_of_message(reply: &Reply) -> Option<&str> {
    let Reply::Array(items) = reply else {
        return None;
    };
    match &items[..] {
        [_kind, _pattern, _channel, Reply::Bulk(text)] => text.as_deref(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: &str = "MULTI;PUBLISH k 1;SET k 1;EXEC";
    const MESSAGES: [&str; 2] = ["1", "set"];

    /// `exec` is the reply to the last command, if one arrived.
    fn passes(is_cancelled: bool, exec: Option<Reply>, messages: &[&str], exists: i64) -> bool {
        let mut replies = Vec::from(["OK", "QUEUED", "QUEUED"].map(Reply::status));
        replies.extend(exec);
        let mut seen = Vec::new();
        for message in messages {
            let words = ["pmessage", "*k", "k", message];
            seen.push(Reply::Array(
                words.map(|word| Reply::Bulk(Some(word.into()))).into(),
            ));
        }
        seen.push(Reply::Integer(exists));
        judge(REQUEST, &MESSAGES, is_cancelled, &replies, &seen).is_ok()
    }

    #[test]
    fn a_write_needs_each_of_its_messages_once_and_in_order() {
        assert!(passes(true, None, &MESSAGES, 1));
        for messages in [&[][..], &["1"], &["set", "1"], &["1", "1", "set"]] {
            assert!(!passes(true, None, messages, 1), "{messages:?}");
        }
    }

    #[test]
    fn a_write_may_be_missing_only_without_messages_and_if_its_client_left() {
        assert!(passes(true, None, &[], 0));
        assert!(!passes(true, None, &["1"], 0));
        assert!(!passes(true, None, &MESSAGES, 0));
        assert!(!passes(false, None, &[], 0));
    }

    #[test]
    fn a_reply_must_agree_with_the_effect() {
        let success = Reply::Array(vec![Reply::Integer(1), Reply::status("OK")]);
        assert!(passes(true, Some(success.clone()), &MESSAGES, 1));
        assert!(!passes(true, Some(success), &[], 0));
        let error = Reply::Error("ERR cancelled".into());
        assert!(passes(true, Some(error.clone()), &[], 0));
        assert!(!passes(true, Some(error), &MESSAGES, 1));
    }
}
