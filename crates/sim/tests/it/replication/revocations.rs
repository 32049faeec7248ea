//! A request that waits for data gets nothing that was written after its user was revoked.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_engine::Change;
use firn_io::rng::SeededEntropy;
use firn_replica::NodeId;
use firn_resp::Frontend;
use firn_resp::connection::Accepted;
use firn_resp::host::NoTelemetry;
use firn_resp::settings::Settings;
use firn_service::access::User;
use firn_service::error::{Error, Result};
use firn_service::message::Message;
use firn_service::request::watch::{
    ChangeRef, Heartbeat, Progress, Sink, StreamEncoder, WatchQuery,
};
use firn_service::shard::watch::stream_watch;
use firn_service::{Caller, Core, Service};
use firn_sim::cluster::Cluster;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, duplex};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::replication::users::{core_of, create_user, log_in, put};
use crate::scenarios::{booted, simulate};

/// Longer than any timeout of a node, in simulated time.
const QUIET: Duration = Duration::from_secs(15);

/// A node with the front end and the background tasks that a server adds.
pub(crate) struct Server {
    pub(crate) core: Core,
    frontend: Frontend,
}

impl Server {
    pub(crate) fn start(core: Core) -> Self {
        const POLL_INTERVAL: Duration = Duration::from_millis(500);
        let polling = core.clone();
        tokio::spawn(async move {
            let store = polling.store();
            loop {
                let _ = store.reload_users().await;
                tokio::join!(biased; store.renew_users_lease(), sleep(POLL_INTERVAL));
            }
        });
        let entropy = Arc::new(SeededEntropy::new(1));
        let telemetry = Arc::new(NoTelemetry);
        let frontend = Frontend::new(core.clone(), None, telemetry, entropy, &Settings::default());
        tokio::spawn(frontend.watch_user_changes());
        Self { core, frontend }
    }

    /// Connects as `leaver`.
    pub(crate) async fn connect(&self) -> Client {
        let (near, far) = duplex(1 << 16);
        let accepted = Accepted {
            stream: Box::new(BufReader::new(far)),
            address: "127.0.0.1:1".to_owned(),
            local_address: String::new(),
            certificate_name: None,
        };
        tokio::spawn(self.frontend.serve(accepted, self.frontend.add_thread()));
        let mut client = Client(near);
        client.send("AUTH leaver leaver").await;
        assert_eq!(client.receive().await, "+OK\r\n");
        client
    }

    /// Passes a message to the subscribers, as the call of another node does.
    fn relay(&self, text: &str) {
        let subscribers = self.core.redis().subscribers.get().unwrap();
        subscribers.deliver(Message {
            channel: b"news",
            text: text.as_bytes(),
            is_sharded: false,
        });
    }
}

pub(crate) struct Client(DuplexStream);

impl Client {
    pub(crate) async fn send(&mut self, line: &str) {
        let line = format!("{line}\r\n");
        self.0.write_all(line.as_bytes()).await.unwrap();
    }

    /// The next output. Empty if the connection is closed, or stays quiet.
    pub(crate) async fn receive(&mut self) -> String {
        let mut output = Vec::with_capacity(1 << 10);
        let _ = timeout(QUIET, self.0.read_buf(&mut output)).await;
        String::from_utf8(output).unwrap()
    }
}

/// Runs a Redis command, and returns its reply as text.
pub(crate) async fn run(service: &Service, line: &str) -> String {
    let command = line.split(' ').map(Vec::from).collect();
    let replies = service.command("default", &[command]).await;
    format!("{:?}", replies.unwrap())
}

/// Three nodes with the users `admin-user` and `leaver`. The first server is the leader.
struct World {
    cluster: Cluster,
    ids: Vec<NodeId>,
    servers: Vec<Server>,
}

const LEADER: usize = 0;
const FOLLOWER: usize = 1;
const THIRD: usize = 2;

impl World {
    async fn start() -> Self {
        let (cluster, leader) = booted(1, 3).await;
        cluster.node(leader).upgrade().await.unwrap();
        let core = core_of(&cluster, leader);
        for name in ["\u{1}rows/0", "\u{1}answers"] {
            core.store().ensure_system_namespace(name).await.unwrap();
        }
        create_user(&core.serve(Caller::UNRESTRICTED), "admin-user").await;
        create_user(&log_in(&core, "admin-user").await.unwrap(), "leaver").await;
        let mut ids = cluster.alive();
        ids.sort_by_key(|id| *id != leader);
        let start = |id: &NodeId| Server::start(core_of(&cluster, *id));
        let servers = ids.iter().map(start).collect();
        sleep(Duration::from_secs(1)).await;
        Self {
            cluster,
            ids,
            servers,
        }
    }

    async fn admin(&self, at: usize) -> Service {
        log_in(&self.servers[at].core, "admin-user").await.unwrap()
    }

    async fn cut_off(&self, at: usize, time: Duration) {
        self.cluster.partition(&[self.ids[at]].into());
        sleep(time).await;
    }
}

#[derive(Clone, Copy, Debug)]
enum Revocation {
    User,
    Grants,
    Token,
}

impl Revocation {
    const ALL: [Self; 3] = [Self::User, Self::Grants, Self::Token];

    async fn apply(self, admin: &Service) {
        let change = move |user: Option<User>| {
            let mut user = user.unwrap();
            match self {
                Self::User => return Ok(None),
                Self::Grants => user.grants.clear(),
                Self::Token => user.tokens.clear(),
            }
            Ok(Some(user))
        };
        admin.change_user("leaver", change).await.unwrap();
    }
}

/// Blocks in `wait` at a follower, cuts that off, revokes the user, runs `write`, and heals. Returns whether the client
/// got the element, or the list has lost it.
async fn is_served(wait: &str, write: &str, revocation: Revocation, cut_ms: u64) -> bool {
    let world = World::start().await;
    let admin = world.admin(THIRD).await;
    let mut client = world.servers[FOLLOWER].connect().await;
    client.send(wait).await;
    sleep(Duration::from_millis(100)).await;
    world.cut_off(FOLLOWER, Duration::from_millis(cut_ms)).await;
    revocation.apply(&admin).await;
    run(&admin, write).await;
    world.cluster.heal();
    let output = client.receive().await;
    output.contains("element") || !run(&admin, "EXISTS key").await.contains('1')
}

#[test]
fn a_blocked_command_of_a_revoked_user_gets_no_later_element() {
    let mut served = Vec::new();
    for (wait, write) in [
        ("BLPOP key 0", "RPUSH key element"),
        ("XREAD BLOCK 0 STREAMS key 0", "XADD key 1 field element"),
    ] {
        for revocation in Revocation::ALL {
            for cut_ms in [0, 700, 3_000] {
                if simulate(is_served(wait, write, revocation, cut_ms)) {
                    served.push((wait, revocation, cut_ms));
                }
            }
        }
    }
    assert!(served.is_empty(), "{served:?}");
}

#[test]
fn a_blocked_command_outlasts_a_change_of_another_user() {
    for at in [LEADER, FOLLOWER] {
        simulate(async {
            let world = World::start().await;
            let admin = world.admin(THIRD).await;
            let mut client = world.servers[at].connect().await;
            client.send("BLPOP key 0").await;
            sleep(Duration::from_millis(100)).await;
            create_user(&admin, "newcomer").await;
            run(&admin, "RPUSH key element").await;
            let output = client.receive().await;
            assert!(output.contains("element"), "{output}");
        });
    }
}

/// What the client of a watch receives.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Seen {
    Put,
    Failure(Code),
}

#[derive(Default)]
struct Events(Vec<Seen>);

impl Sink for Events {
    fn change(&mut self, change: ChangeRef<'_>) -> Result<()> {
        if matches!(change.change, Change::Put { .. }) {
            self.0.push(Seen::Put);
        }
        Ok(())
    }

    fn waiting_bytes(&self) -> usize {
        self.0.len()
    }

    fn wants_values(&self) -> bool {
        true
    }
}

impl StreamEncoder for Events {
    type Chunk = Seen;

    fn progress(&mut self, _: Progress<'_>) {}

    fn end(&mut self, _: Progress<'_>) {}

    fn failed(&mut self, error: Error) {
        self.0.push(Seen::Failure(error.code));
    }

    fn take(&mut self) -> Option<Seen> {
        (!self.0.is_empty()).then(|| self.0.remove(0))
    }
}

/// Watches all keys as `leaver`.
pub(crate) async fn watch(core: &Core) -> mpsc::Receiver<Seen> {
    let leaver = log_in(core, "leaver").await.unwrap();
    let query = WatchQuery {
        namespace: Some("default".into()),
        ..WatchQuery::default()
    };
    let watch = leaver.open_watch(query, None, Events::default()).await;
    let (sender, receiver) = mpsc::channel(1);
    let heartbeat = Heartbeat::every(None).unwrap();
    tokio::spawn(stream_watch(
        core.clone(),
        watch.unwrap(),
        heartbeat,
        sender,
    ));
    receiver
}

#[test]
fn a_watch_of_a_revoked_user_gets_no_later_value() {
    for (revocation, code) in [
        (Revocation::User, Code::Unauthenticated),
        (Revocation::Grants, Code::PermissionDenied),
    ] {
        simulate(async {
            let world = World::start().await;
            let admin = world.admin(LEADER).await;
            let mut events = watch(&world.servers[FOLLOWER].core).await;
            put(&admin).await.unwrap();
            assert_eq!(events.recv().await, Some(Seen::Put));
            world.cut_off(FOLLOWER, Duration::from_millis(100)).await;
            revocation.apply(&admin).await;
            put(&admin).await.unwrap();
            world.cluster.heal();
            assert_eq!(events.recv().await, Some(Seen::Failure(code)));
        });
    }
}

/// A subscriber at a follower that is cut off, and has missed the deletion of its user.
async fn with_outdated_subscriber() -> (World, Client) {
    let world = World::start().await;
    let mut client = world.servers[FOLLOWER].connect().await;
    client.send("SUBSCRIBE news").await;
    assert!(client.receive().await.contains("subscribe"));
    world.cut_off(FOLLOWER, Duration::from_secs(5)).await;
    Revocation::User.apply(&world.admin(LEADER).await).await;
    (world, client)
}

#[test]
fn a_subscriber_of_a_deleted_user_gets_no_message_when_its_node_returns() {
    simulate(async {
        let (world, mut client) = with_outdated_subscriber().await;
        world.cluster.heal();
        world.servers[FOLLOWER].relay("secret");
        assert_eq!(client.receive().await, "");
    });
}

#[test]
fn a_subscriber_gets_messages_without_a_quorum() {
    simulate(async {
        let (world, mut client) = with_outdated_subscriber().await;
        world.servers[FOLLOWER].relay("text");
        assert!(client.receive().await.contains("text"));
    });
}

#[test]
fn a_node_that_returns_changes_no_setting_for_a_deleted_user() {
    simulate(async {
        let world = World::start().await;
        let mut client = world.servers[FOLLOWER].connect().await;
        world.cut_off(FOLLOWER, Duration::from_secs(5)).await;
        Revocation::User.apply(&world.admin(LEADER).await).await;
        let change = "CONFIG SET slowlog-max-len 5";
        client.send(change).await;
        assert_eq!(client.receive().await, "+OK\r\n", "without a quorum");
        world.cluster.heal();
        client.send(change).await;
        assert_ne!(client.receive().await, "+OK\r\n");
    });
}
