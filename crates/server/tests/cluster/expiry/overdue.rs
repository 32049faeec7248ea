//! No read returns a key whose deadline has passed, although nothing was written since or expiry is held back.

use std::net::SocketAddr;
use std::time::Duration;

use firn_engine::ReadSet;
use firn_server::grpc::proto::RangeRequest;
use firn_service::Core;
use firn_testkit::grpc::Rpc;
use firn_testkit::http::raw::request;
use firn_testkit::resp::{Reply, Resp, bulk, encode};
use firn_testkit::server::{At, Running, Store};
use firn_testkit::wait::eventually;
use tokio::time::sleep;

/// How long a hold outlasts the start of a read. If the read is slower, the test only proves less.
const HOLD_TIME: Duration = Duration::from_millis(20);
const STRING: &str = "SET z1 v";
const HASH: &str = "HSET z1 f v";

/// How the key `z1` is created, and a read of it. The keys `a` and `z2` last, and `a` may be in another shard.
const READS: &[(&str, &str)] = &[
    (STRING, "GET z1"),
    (STRING, "GET z2; GET z1; GET z1; GET z2; GET z1"),
    (STRING, "EXISTS z1"),
    (STRING, "MGET a z1"),
    (STRING, "GETDEL z1"),
    (STRING, "GETDEL z0; GETDEL z1"),
    (STRING, "HLEN z1"),
    (STRING, "KEYS *"),
    (STRING, "SCAN 0 MATCH z*"),
    (STRING, "DBSIZE"),
    (STRING, "MULTI; GET a; GET z1; EXEC"),
    (STRING, "MULTI; KEYS z*; EXEC"),
    (STRING, "EVAL return(redis.call('GET','z1')) 0"),
    (HASH, "HGETALL z1"),
    (HASH, "FT.SEARCH index *"),
    ("XADD z1 1-1 f v", "XREAD STREAMS z1 0"),
    (STRING, "/v1/keys/z1"),
    (HASH, "/v1/keys/z1"),
    (STRING, "/v1/mget"),
    (STRING, "/v1/range?start=z&limit=1"),
    (HASH, "/v1/range"),
    (STRING, "gRPC range"),
];

struct Reader {
    resp: Resp,
    http: SocketAddr,
    /// The node that the reader is connected to.
    core: Core,
    /// The leader of the key `z1`.
    owner: Core,
}

impl Reader {
    async fn of(store: &Store, at: At, owner: At) -> Self {
        Self {
            resp: store.resp(at).await,
            http: store.protocols(at).http,
            core: store.core(at).clone(),
            owner: store.core(owner).clone(),
        }
    }

    async fn send(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> String {
        let reply = request(self.http, method, target, headers, body).await;
        format!("{} {}", reply.status, reply.text())
    }

    async fn read(&mut self, read: &str) -> String {
        match read {
            "gRPC range" => {
                let rpc = Rpc::at(&format!("http://{}", self.http)).await;
                format!("{:?}", rpc.range(RangeRequest::default()).await.unwrap())
            }
            "condition" => {
                self.send("DELETE", "/v1/keys/z1", &[("if-match", "*")], b"")
                    .await
            }
            "/v1/mget" => {
                self.send("POST", read, &[], br#"{"keys":["a","z1"]}"#)
                    .await
            }
            _ if read.starts_with('/') => self.send("GET", read, &[], b"").await,
            _ => format!(
                "{:?}",
                self.resp.pipeline(&Vec::from_iter(read.split("; "))).await
            ),
        }
    }

    /// Creates `z1`, and waits until its deadline has passed.
    async fn make_overdue(&mut self, create: &str) {
        let lines = ["MULTI", create, "PEXPIRE z1 5", "EXEC"];
        assert_eq!(self.resp.pipeline(&lines).await[3].items()[1].int(), 1);
        let deadline_ms = self.owner.store().time_ms() + 5;
        let is_due = |core: &Core| {
            core.store()
                .known_time_ms()
                .is_some_and(|now_ms| now_ms >= deadline_ms)
        };
        eventually("the key is due", async || {
            is_due(&self.owner) && is_due(&self.core)
        })
        .await;
    }

    /// Requires the same result as if the key had never existed.
    async fn check(&mut self, create: &str, read: &str) {
        let expected = self.read(read).await;
        self.make_overdue(create).await;
        assert_eq!(self.read(read).await, expected, "{read}");
        if read == "DBSIZE" && self.owner.store().is_sharded() {
            return;
        }

        let owner = self.owner.clone();
        let reservations = &owner.store().executor().reservations;
        reservations.extend_ticket(1, ReadSet::new());
        let hold = owner.store().backend.hold_expiry();
        self.make_overdue(create).await;
        assert_eq!(self.resp.line("GET z2").await, bulk("lasts"));
        let horizon_ms = owner.store().backend.expiry_horizon_ms();
        assert!(
            horizon_ms <= hold.time_ms(),
            "a read of another key has waited"
        );
        let release = async {
            sleep(HOLD_TIME).await;
            drop(hold);
            reservations.release(1);
        };
        let (found, ()) = tokio::join!(self.read(read), release);
        assert_eq!(found, expected, "{read}, during a hold");
    }

    async fn check_all_reads(&mut self) {
        let setup = [
            "SET a lasts",
            "SET z2 lasts EX 9000",
            "FT.CREATE index SCHEMA f TAG",
        ];
        self.resp.pipeline(&setup).await;
        assert_eq!(
            self.resp.line("FT.SEARCH index *").await.items(),
            [Reply::Int(0)]
        );
        for (create, read) in READS {
            self.check(create, read).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_returns_no_overdue_key() {
    let server = Running::start().await;
    let mut reader = Reader {
        resp: Resp::connect(server.resp.unwrap()).await,
        http: server.address,
        core: server.service.clone(),
        owner: server.service.clone(),
    };
    reader.check_all_reads().await;
    reader.check(STRING, "condition").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_node_returns_an_overdue_key() {
    let store = Store::three_nodes().await;
    store.upgrade(0).await;
    let leader = store.leader(0).await;
    for at in [leader, store.follower(0).await] {
        let mut reader = Reader::of(&store, at, leader).await;
        reader.check_all_reads().await;
        reader.check(STRING, "condition").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_shard_returns_an_overdue_key() {
    let store = Store::split_at_m([1, 1]).await;
    for at in store.all_nodes() {
        Reader::of(&store, at, (1, 0)).await.check_all_reads().await;
    }
}

/// The transaction that holds expiry back may renew the key, which has then never been absent.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_that_waits_does_not_miss_a_key_that_is_renewed() {
    let store = Store::split_at_m([1, 1]).await;
    let owner = (1, 0);
    for at in store.all_nodes() {
        let mut reader = Reader::of(&store, at, owner).await;
        for read in ["EXISTS z1", "EXISTS a z1", "KEYS *", "KEYS z*"] {
            let hold = store.core(owner).store().backend.hold_expiry();
            reader.make_overdue(STRING).await;
            let words = Vec::from_iter(read.split(' ').map(str::as_bytes));
            reader.resp.send(&encode(&words)).await;
            sleep(HOLD_TIME).await;
            store.put(owner, "z1", "renewed").await;
            drop(hold);
            assert_eq!(
                reader.resp.reply().await,
                reader.resp.line(read).await,
                "{read}"
            );
        }
    }
}
