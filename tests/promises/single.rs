//! A single server, and the ways to reach it.

use firn_client::blocking::Client;
use firn_testkit::http::{Connection, Reply};
use firn_testkit::process::{Node, TestDir};
use firn_testkit::resp::Resp;
use firn_testkit::timers::CLIENT_DEADLINE;

pub(crate) struct Single {
    pub(crate) node: Node,
    pub(crate) test_dir: TestDir,
}

impl Single {
    pub(crate) fn start(flags: &[&str]) -> Self {
        let test_dir = TestDir::new();
        let mut node = Node::standalone(&test_dir, "data");
        node.flags(flags);
        node.start_listening(&[]);
        Self { node, test_dir }
    }

    pub(crate) fn client(&self) -> Client {
        client_of(&self.node.http)
    }

    pub(crate) async fn redis(&self) -> Resp {
        Resp::connect(self.node.resp.parse().unwrap()).await
    }

    /// Sends one request, and never repeats it.
    pub(crate) fn http(&self, method: &str, target: &str, body: &str) -> Reply {
        let mut connection = Connection::open(&self.node.http).unwrap();
        connection.request(method, target, body.as_bytes()).unwrap()
    }

    /// A counter of the engine, such as `log_syncs`.
    pub(crate) fn counter(&self, name: &str) -> u64 {
        let stats = self.node.json("/v1/admin/stats");
        stats["counters"][name].as_u64().unwrap()
    }
}

/// A client of one address, or of several with commas between them.
pub(crate) fn client_of(addresses: &str) -> Client {
    Client::connect(addresses)
        .unwrap()
        .deadline(CLIENT_DEADLINE)
}
