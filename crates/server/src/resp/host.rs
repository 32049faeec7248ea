//! The server's settings, metrics and cluster, as [`firn_resp`] sees them.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use firn_api::http::ClusterReply;
use firn_api::migration::Migration;
use firn_common::BoxFuture;
use firn_replica::transport::Transport;
use firn_replica::{Node, NodeId};
use firn_resp::host::{self, ProcessUsage};
use firn_resp::settings::Settings;
use firn_service::Caller;
use firn_service::error::Result;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

use crate::cluster::Cluster;
use crate::config::Config;
use crate::task_health::Task;
use crate::telemetry::metrics::Metrics;

/// The label `proto` of the metrics.
pub(super) const PROTO: &str = "resp";

pub(super) fn settings_of(config: &Config, port: u16) -> Settings {
    Settings {
        port,
        mode: config.resp_mode,
        notify_keyspace_events: config.notify_keyspace_events.clone(),
        sentinel_name: config.sentinel_name.clone(),
        has_replica_role: config.resp_replica_role,
        has_fallback_masters: config.resp_fallback_masters,
        advertised: config.advertise_resp.clone(),
        max_clients: config.connections,
        idle_timeout: config.resp_idle_timeout,
        write_timeout: config.timeouts().write,
    }
}

impl host::Telemetry for Metrics {
    fn requests(&self, command: &'static str, code: &'static str) -> Counter {
        self.requests_of(PROTO, command, code)
    }

    fn durations(&self, command: &'static str) -> Histogram {
        self.durations_of(PROTO, command)
    }

    fn record_history(&self, ok: u64, failed: u64, elapsed: Duration) {
        self.history.record(ok, failed, elapsed);
    }

    fn dropped_messages(&self) -> Counter {
        self.dropped_messages.clone()
    }

    fn refused_connections(&self) -> u64 {
        self.refused_connections.get()
    }

    fn migrations(&self, caller: &Caller) -> Vec<Migration> {
        self.migrations.visible_to(caller)
    }

    fn process_usage(&self) -> Option<ProcessUsage> {
        firn_io::system::process_stats().map(|stats| ProcessUsage {
            user: stats.user,
            system: stats.system,
            resident_bytes: stats.resident_bytes,
        })
    }
}

impl host::Cluster for Cluster {
    fn node(&self) -> &Node {
        Cluster::node(self)
    }

    fn transport(&self) -> Arc<dyn Transport> {
        self.network().transport()
    }

    fn describe(&self) -> ClusterReply {
        Cluster::describe(self)
    }

    fn is_standby(&self, node: NodeId) -> bool {
        Cluster::is_standby(self, node)
    }

    fn transfer_leadership(&self) -> BoxFuture<'_, Result<NodeId>> {
        Box::pin(self.transfer(None))
    }
}

impl host::Task for Task {
    fn skip(&self) {
        Task::skip(self);
    }

    fn fail(&self, error: &dyn Display) {
        Task::fail(self, error);
    }
}
