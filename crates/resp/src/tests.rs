//! Whole connections without sockets, on a store in memory.

use std::sync::Arc;
use std::time::Duration;

use firn_io::rng::SeededEntropy;
use firn_service::Core;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, duplex};

use crate::Frontend;
use crate::connection::Accepted;
use crate::host::NoTelemetry;
use crate::settings::Settings;

const RATE: u64 = 20;

/// A `rate` of 0 is no limit. The clock stands still.
fn frontend(rate: u64) -> Frontend {
    let (db, mut parts) = firn_store::testing::database().unwrap();
    parts.limits.rate = rate;
    let core = Core::new(db, parts);
    core.store().refresh_access().unwrap();
    let entropy = Arc::new(SeededEntropy::new(1));
    Frontend::new(
        core,
        None,
        Arc::new(NoTelemetry),
        entropy,
        &Settings::default(),
    )
}

struct Client(BufReader<DuplexStream>);

impl Client {
    fn connect(frontend: &Frontend) -> Self {
        let (near, far) = duplex(1 << 20);
        let accepted = Accepted {
            stream: Box::new(BufReader::new(far)),
            address: "192.0.2.1:1".to_owned(),
            local_address: String::new(),
            certificate_name: None,
        };
        tokio::spawn(frontend.serve(accepted, frontend.add_thread()));
        Self(BufReader::new(near))
    }

    /// Sends commands at once, and compares the first word of each line that comes back. `EOF` is the end.
    async fn expect(&mut self, commands: &str, expected: &str) {
        let input = commands.replace("; ", "\r\n") + "\r\n";
        self.0.write_all(input.as_bytes()).await.unwrap();
        for (at, word) in expected.split(' ').enumerate() {
            let mut line = String::new();
            self.0.read_line(&mut line).await.unwrap();
            let first = line.split_whitespace().next().unwrap_or("EOF");
            assert_eq!(first, word, "line {at} after {commands}: {line}");
        }
    }

    async fn use_up_rate(&mut self, frontend: &Frontend) {
        refill_rate(frontend);
        for _ in 0..RATE {
            self.expect("PING", "+PONG").await;
        }
        self.expect("PING", "-TRYAGAIN").await;
    }
}

fn refill_rate(frontend: &Frontend) {
    frontend
        .core()
        .store()
        .clock()
        .sleep(Duration::from_secs(2));
}

#[tokio::test]
async fn replies_without_data_keep_their_place_among_writes() {
    let mut client = Client::connect(&frontend(0));
    client
        .expect(
            "SET a 1; SET a 2 BAD; SET b 1; SET a 3 NX",
            "+OK -ERR +OK $-1",
        )
        .await;
    client
        .expect(
            "INCR a; PING; NOSUCH; MULTI; INCR a; EXEC; MULTI; INCR a",
            ":2 +PONG -ERR +OK +QUEUED *1 :3 +OK +QUEUED",
        )
        .await;
    client
        .expect("EXEC; INCR a; QUIT; INCR a", "*1 :4 :5 +OK EOF")
        .await;
}

#[tokio::test]
async fn suppressed_replies_leave_no_gap_and_no_extra_reply() {
    let mut client = Client::connect(&frontend(0));
    client
        .expect(
            "CLIENT REPLY SKIP; SET a 1; SET b 1; CLIENT REPLY SKIP; INCR a; INCR a",
            "+OK :3",
        )
        .await;
    client
        .expect(
            "CLIENT REPLY OFF; INCR a; PING; NOSUCH; INCR a; WAIT 1 1; CLIENT REPLY ON; INCR a",
            "+OK :6",
        )
        .await;
}

#[tokio::test]
async fn the_rate_limit_leaves_no_command_in_the_wrong_database_or_outside_its_transaction() {
    let frontend = frontend(RATE);
    let mut client = Client::connect(&frontend);
    client
        .expect("SELECT 1; SET n 10; SELECT 0", "+OK +OK +OK")
        .await;
    client.use_up_rate(&frontend).await;
    client
        .expect("SELECT 1; MULTI; INCR n", "+OK +OK -TRYAGAIN")
        .await;
    refill_rate(&frontend);
    client
        .expect("INCR n; EXEC; INCR n", "+QUEUED -EXECABORT :11")
        .await;
}

#[tokio::test]
async fn a_refused_watch_aborts_the_next_transaction() {
    let frontend = frontend(RATE);
    let mut client = Client::connect(&frontend);
    client.use_up_rate(&frontend).await;
    client.expect("WATCH n", "-TRYAGAIN").await;
    refill_rate(&frontend);
    client
        .expect("MULTI; INCR n; EXEC", "+OK +QUEUED -EXECABORT")
        .await;
    client
        .expect("MULTI; INCR n; EXEC", "+OK +QUEUED *1 :1")
        .await;
}

#[tokio::test]
async fn a_connection_that_cannot_be_set_up_is_closed() {
    let frontend = frontend(RATE);
    for command in [
        "SELECT 2",
        "HELLO 3",
        "AUTH user secret",
        "CLIENT TRACKING ON",
    ] {
        let mut client = Client::connect(&frontend);
        client.use_up_rate(&frontend).await;
        client
            .expect(&format!("{command}; SET k v"), "-TRYAGAIN EOF")
            .await;
    }
}

#[tokio::test]
async fn the_commands_behind_a_forbidden_multi_or_select_are_refused() {
    let mut client = Client::connect(&frontend(0));
    client
        .expect(
            "ACL SETUSER root on >secret ~* &* +@all; AUTH root secret",
            "+OK +OK",
        )
        .await;
    client
        .expect(
            "ACL SETUSER app on >secret ~* +@all -multi -select; AUTH app secret",
            "+OK +OK",
        )
        .await;
    client
        .expect("MULTI; INCR n; EXEC; INCR n", "-NOPERM -NOPERM -ERR :1")
        .await;
    client
        .expect(
            "SELECT 1; INCR n; SELECT 0; INCR n",
            "-NOPERM -NOPERM -NOPERM :2",
        )
        .await;
}

#[tokio::test]
async fn a_revoked_subscriber_is_gone_when_the_change_is_acknowledged() {
    let frontend = frontend(0);
    let mut admin = Client::connect(&frontend);
    admin
        .expect(
            "ACL SETUSER root on >secret ~* &* +@all; AUTH root secret",
            "+OK +OK",
        )
        .await;
    for (revocation, reply) in [
        ("ACL SETUSER app resetchannels", "+OK"),
        ("ACL DELUSER app", ":1"),
    ] {
        admin
            .expect("ACL SETUSER app on >secret &* +@all", "+OK")
            .await;
        let mut subscriber = Client::connect(&frontend);
        subscriber
            .expect(
                "AUTH app secret; SUBSCRIBE c",
                "+OK *3 $9 subscribe $1 c :1",
            )
            .await;
        admin.expect(revocation, reply).await;
        admin.expect("CLIENT KILL TYPE pubsub", ":0").await;
    }
}
