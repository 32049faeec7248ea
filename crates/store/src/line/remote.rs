//! Sends the user and the deadline of a request to another node, so that its admission queues can apply them.
//!
//! A forwarded command or a call between shards is wrapped if its client has stated a deadline, or is not the default
//! user.
//!
//! ```text
//! wrapped := prefix | user varint | optional varint: milliseconds until the deadline | the request
//! prefix  := 0xf4 u8 within a cluster | 1 u8, 190 u8 between shards
//! ```
//!
//! `user` is the XXH3 hash of the user's name, or 0 for the default user. It decides only the order in admission
//! queues, and grants nothing.

use firn_common::cancellation::Cancellation;
use firn_common::wire::{Reader, Wire as _};
use firn_common::wire_struct;
use tokio::time::Instant;

use super::request::{deadline_after, record_user};

/// The user and the deadline of a request. The deadline travels as a duration, because the nodes' clocks differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemoteClient {
    /// Its [`user_id`](super::user_id).
    pub user: u64,
    /// The time until its deadline.
    pub timeout_ms: Option<u64>,
}
wire_struct!(RemoteClient { user, timeout_ms });

impl RemoteClient {
    /// The client of the running request. `None` if it is the default user, and has stated no deadline.
    pub fn current() -> Option<Self> {
        let client = Cancellation::current();
        let time_left = client.deadline().map(|deadline| deadline - Instant::now());
        let remote = Self {
            user: client
                .connection()
                .map_or(0, |connection| connection.lock().user),
            timeout_ms: time_left.map(|time| time.as_millis() as u64),
        };
        (remote != Self::default()).then_some(remote)
    }

    /// Puts `prefix` and this client in front of a message.
    pub fn wrap(self, prefix: &[u8], message: &[u8]) -> Vec<u8> {
        let mut head = prefix.to_vec();
        self.put(&mut head);
        [&head, message].concat()
    }

    /// Undoes [`RemoteClient::wrap`], and returns the context in which to serve the message. Any other message is
    /// returned as it is.
    pub fn unwrap<'a>(prefix: &[u8], message: &'a [u8]) -> (Cancellation, &'a [u8]) {
        let mut reader = Reader::new(message.strip_prefix(prefix).unwrap_or_default());
        let Some(remote) = Self::get(&mut reader) else {
            return (Cancellation::of_client(|| false), message);
        };
        let client =
            Cancellation::of_client(|| false).with_deadline(remote.timeout_ms.map(deadline_after));
        record_user(&client, remote.user);
        (client, reader.rest())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn golden_bytes_carry_the_user_and_the_time_that_is_left() {
        let sent = RemoteClient {
            user: 7,
            timeout_ms: Some(300),
        };
        let wrapped = sent.wrap(b"P", b"call");
        assert_eq!(wrapped, b"P\x07\x01\xac\x02call");
        let (client, message) = RemoteClient::unwrap(b"P", &wrapped);
        assert_eq!(message, b"call");
        tokio::time::advance(Duration::from_millis(100)).await;
        let passed_on = client.scope(async { RemoteClient::current() }).await;
        assert_eq!(
            passed_on,
            Some(RemoteClient {
                user: 7,
                timeout_ms: Some(200)
            })
        );
        assert_eq!(RemoteClient::unwrap(b"P", b"call").1, b"call");
        assert_eq!(RemoteClient::current(), None);
    }
}
