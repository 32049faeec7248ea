//! The entry point. Its futures are boxed, so that the crates that await them do not compile them again.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use firn_common::BoxFuture;
use firn_io::rng::Entropy;
use firn_service::Core;

use crate::client::drain_all;
use crate::connection::{Accepted, serve_connection};
use crate::host::{Cluster, Task, Telemetry};
use crate::role::SentinelRole;
use crate::settings::Settings;
use crate::shared::Shared;
use crate::stats::{SAMPLE_INTERVAL, ThreadCounters};
use crate::{commands, expired, pubsub, relayed, sentinel, sentinel_table, table, tracking};

/// The state that the connections of one listener share.
#[derive(Clone, Debug)]
pub struct Frontend(Arc<Shared>);

impl Frontend {
    /// Creates a front end for data. With a `cluster`, it must be called on a runtime, which will run its relay.
    pub fn new(
        core: Core,
        cluster: Option<Arc<dyn Cluster>>,
        telemetry: Arc<dyn Telemetry>,
        entropy: Arc<dyn Entropy>,
        settings: &Settings,
    ) -> Self {
        let commands = table::COMMANDS.rows.iter();
        let names = commands.map(|command| command.name).collect();
        let shared = Arc::new(Shared::new(
            core, cluster, telemetry, entropy, settings, names,
        ));
        let receiver = relayed::Receiver(Arc::downgrade(&shared));
        shared.core.redis().set_subscribers(receiver);
        Self(shared)
    }

    /// Creates a Redis Sentinel that is reachable at `advertised`, and monitors this front end at `data_address`. With
    /// `is_open`, the Sentinel answers clients without credentials.
    pub fn sentinel(
        &self,
        data_address: SocketAddr,
        advertised: String,
        is_open: bool,
        settings: &Settings,
    ) -> Self {
        let role = SentinelRole {
            data: Arc::clone(&self.0),
            data_address,
            is_open,
            peers: Default::default(),
        };
        let _ = self.0.sentinel_address.set(advertised);
        let commands = sentinel_table::COMMANDS.rows.iter();
        let names = commands.map(|command| command.name).collect();
        Self(Arc::new(Shared::of_sentinel(role, names, settings)))
    }

    /// Whether this is a Sentinel, which serves no data.
    pub fn is_sentinel(&self) -> bool {
        self.0.sentinel().is_some()
    }

    /// The service.
    pub fn core(&self) -> &Core {
        &self.0.core
    }

    /// Creates the counters for the connections of one thread.
    pub fn add_thread(&self) -> Arc<ThreadCounters> {
        self.0.stats.add_thread()
    }

    /// Serves a client until its connection closes. Dropping the future cancels the client's request.
    pub fn serve(&self, client: Accepted, counters: Arc<ThreadCounters>) -> BoxFuture<'static, ()> {
        Box::pin(serve_connection(client, Arc::clone(&self.0), counters))
    }

    /// Closes each connection once its commands have their replies.
    pub fn drain(&self) {
        self.0.pause.set(None);
        // A connection that registers after this call checks for shutdown itself.
        drain_all(&self.0, false);
    }

    /// Closes all connections now.
    pub fn abort(&self) {
        drain_all(&self.0, true);
    }

    /// The task that wakes all connections when users change, because a subscriber runs no commands and would not
    /// notice otherwise. The task also closes all connections when the node is removed from its store.
    pub fn watch_user_changes(&self) -> BoxFuture<'static, ()> {
        let shared = Arc::clone(&self.0);
        Box::pin(async move {
            let store = shared.core.store();
            let mut generation = store.access().generation();
            loop {
                tokio::select! {
                    () = store.access().changed_since(generation) => {}
                    () = store.restrictions().dismissed() => drain_all(&shared, true),
                }
                let now = store.access().generation();
                if std::mem::replace(&mut generation, now) != now {
                    pubsub::recheck_logins(&shared);
                }
            }
        })
    }

    /// The task that takes the samples for the rates and the peak of memory in `INFO`.
    pub fn sample_stats(&self) -> BoxFuture<'static, ()> {
        let shared = Arc::clone(&self.0);
        Box::pin(async move {
            loop {
                tokio::time::sleep(SAMPLE_INTERVAL).await;
                shared.stats.sample();
                commands::memory::measure(&shared);
            }
        })
    }

    /// The task that announces failovers to Sentinel clients.
    pub fn announce_failovers(&self) -> BoxFuture<'static, ()> {
        Box::pin(sentinel::announce(Arc::clone(&self.0)))
    }

    /// The task that publishes `expired` notifications. Deadlines that do not fit in memory go to a database in
    /// `dir`, which has threads of its own.
    pub fn publish_expired(&self, dir: PathBuf, task: Box<dyn Task>) -> BoxFuture<'static, ()> {
        Box::pin(expired::run(Arc::clone(&self.0), dir, task))
    }

    /// The task that sends the invalidations of client-side caching. After `stop`, no connection waits for them.
    pub fn invalidate_caches(
        &self,
        task: Box<dyn Task>,
        stop: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(tracking::follow::run(Arc::clone(&self.0), stop, task))
    }
}
