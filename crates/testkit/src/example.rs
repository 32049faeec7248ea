//! Real servers for the examples in the documentation of `firn-client`. Each example gets its own.

use std::pin::Pin;

use firn_client::api::http::UserBody;
use firn_client::error::Result;
use firn_client::{Builder, Client, blocking};
use firn_server::config::Config;
use tokio::runtime::Runtime;

use crate::address::free_address;
use crate::server::Running;
use crate::wait::until;

const USER: &str = "ada";
const PASSWORD: &str = "secret";
const FOLLOWER: u64 = 2;

/// The servers of one example. Its client talks to the first.
#[derive(Debug)]
pub struct Example {
    /// Each with its HTTP address.
    servers: Vec<(Running, String)>,
    has_login: bool,
    runtime: Runtime,
}

/// A single server.
pub fn server() -> Example {
    let mut example = Example::new();
    example.start(|_| {});
    example
}

/// A single server with the administrator `ada`, whose password is `secret`.
pub fn server_with_login() -> Example {
    let mut example = server();
    let user = UserBody {
        password: Some(PASSWORD.into()),
        grants: Some(["read", "write", "admin"].map(String::from).into()),
        ..UserBody::default()
    };
    example.client().set_user(USER, &user).unwrap();
    example.has_login = true;
    example
}

/// A cluster of one node.
pub fn one_node() -> Example {
    let mut example = Example::new();
    example.start_cluster();
    example
}

/// A cluster of two voters. The follower is node 2.
pub fn two_nodes() -> Example {
    let mut example = one_node();
    let leader = example.address(0).to_owned();
    example.start(|config| {
        config.peer_addr = Some(free_address());
        config.join = vec![leader];
        config.node_id = FOLLOWER;
    });
    let client = example.client();
    until("the change of members ends", || {
        client.promote(FOLLOWER).ok()
    });
    example
}

/// A sharded store that has only shard 0.
pub fn one_shard() -> Example {
    let example = one_node();
    example.client().enable_shards().unwrap();
    example
}

/// Like [`one_shard`], with an empty cluster as the second server.
pub fn shard_and_spare_cluster() -> Example {
    let mut example = one_shard();
    example.start_cluster();
    example
}

/// A store of two shards. Shard 0 owns all keys.
pub fn two_shards() -> Example {
    let example = shard_and_spare_cluster();
    example.client().add_shard(example.address(1)).unwrap();
    example
}

impl Example {
    /// The HTTP address of a server, counted from 0.
    pub fn address(&self, server: usize) -> &str {
        &self.servers[server].1
    }

    /// Runs an example of the asynchronous client, which must succeed.
    pub fn run(&self, example: impl AsyncFnOnce(Client) -> Result<()>) {
        let client = self.builder().build().unwrap();
        self.block_on(Box::pin(example(client)));
    }

    /// Not generic, so that it is not compiled again for each example.
    fn block_on(&self, example: Pin<Box<dyn Future<Output = Result<()>> + '_>>) {
        self.runtime.block_on(example).unwrap();
    }

    /// Runs an example of the blocking client, which must succeed.
    pub fn run_blocking(&self, example: impl FnOnce(blocking::Client) -> Result<()>) {
        example(self.client()).unwrap();
    }

    fn new() -> Self {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        Self {
            servers: Vec::new(),
            has_login: false,
            runtime: runtime.worker_threads(2).enable_all().build().unwrap(),
        }
    }

    fn builder(&self) -> Builder {
        let builder = Client::builder(self.address(0));
        if self.has_login {
            builder.user(USER, PASSWORD)
        } else {
            builder
        }
    }

    fn client(&self) -> blocking::Client {
        blocking::Client::build(self.builder()).unwrap()
    }

    /// Starts a server, and returns a client once it is ready.
    fn start(&mut self, change: impl FnOnce(&mut Config)) -> blocking::Client {
        let address = free_address();
        let server = self.runtime.block_on(Running::start_with(|config| {
            config.http = address.clone();
            config.resp = None;
            change(config);
        }));
        let client = blocking::Client::connect(&address).unwrap();
        until("the server is ready", || client.ready().ok());
        self.servers.push((server, address));
        client
    }

    fn start_cluster(&mut self) {
        let client = self.start(|config| {
            config.peer_addr = Some(free_address());
            config.init_cluster = true;
        });
        until("the cluster is upgraded", || client.upgrade().ok());
    }
}

impl Drop for Example {
    fn drop(&mut self) {
        // Last first, while its leader still answers.
        while let Some((server, _)) = self.servers.pop() {
            self.runtime.block_on(server.stop());
        }
    }
}
