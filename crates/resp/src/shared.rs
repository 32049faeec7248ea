//! State shared by all RESP connections: the service, clients, subscriptions, stats, and the parameters of
//! `CONFIG SET`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use firn_io::rng::Entropy;
use firn_service::Core;
use firn_service::message::{FAILOVER_CHANNEL, Message};
use firn_service::redis::args::ArgBuffer;
use firn_service::redis::context::{CallStats, max_bulk, max_request};
use firn_service::redis::event::{Event, RedisEvent};
use firn_service::traffic::slow_log::SlowLog;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

use crate::broker::Broker;
use crate::clients::Client;
use crate::host::{Cluster, Telemetry};
use crate::long_reads::LongReads;
use crate::monitor::{Monitors, redact};
use crate::notifications::Notifications;
use crate::pause::Pause;
use crate::relay::{Answers, Relay, wire};
use crate::role::{Role, SentinelRole};
use crate::settings::Settings;
use crate::stats::{External, Stats};
use crate::tracking::table::Trackers;

/// Parameters that `CONFIG SET` accepts but that have no effect here, with their initial values.
pub(crate) const IGNORED_PARAMETERS: [(&str, &str); 4] = [
    ("client-query-buffer-limit", "1073741824"),
    ("maxmemory-clients", "0"),
    ("repl-backlog-size", "1048576"),
    ("save", ""),
];

/// The shared state.
#[derive(Debug)]
pub struct Shared {
    /// The service.
    pub core: Core,
    /// The node, if the server is one of a cluster.
    pub cluster: Option<Arc<dyn Cluster>>,
    /// The counters of `INFO`.
    pub stats: Stats,
    /// The server's metrics.
    pub telemetry: Arc<dyn Telemetry>,
    /// Connected clients, by ID.
    pub clients: Mutex<BTreeMap<u64, Arc<Client>>>,
    /// The pub/sub broker.
    pub broker: Broker,
    /// The links to the other nodes, if the server is one of a cluster.
    pub relay: Option<Relay>,
    /// Which keyspace notifications are sent.
    pub notifications: Arc<Notifications>,
    /// The setting `sentinel_name`.
    pub sentinel_name: String,
    /// The setting `resp_replica_role`.
    pub has_replica_role: bool,
    /// The parameter `cluster-fallback-masters`.
    pub has_fallback_masters: AtomicBool,
    /// The setting `advertise_resp`.
    pub advertised: Option<String>,
    /// The clients in `MONITOR` mode.
    pub monitors: Monitors,
    /// The tracking table for client-side caching.
    pub trackers: Trackers,
    /// The state of `CLIENT PAUSE`.
    pub pause: Pause,
    /// The source of random numbers.
    pub entropy: Arc<dyn Entropy>,
    /// Maximum size of an argument, in bytes.
    pub max_bulk: usize,
    /// Maximum size of a request, in bytes.
    pub max_request: usize,
    /// Maximum number of connections.
    pub max_clients: u64,
    /// The setting `limits.resp_idle_timeout`.
    pub(crate) idle_timeout: Duration,
    /// The setting `limits.write_timeout`.
    pub(crate) write_timeout: Duration,
    /// The start time, on the monotonic clock and in Unix milliseconds.
    pub started: (Duration, u64),
    /// The listening port.
    pub port: u16,
    /// The data directory.
    pub dir: String,
    /// A random ID of this server process.
    pub run_id: String,
    /// When `SAVE` last ended, in Unix seconds.
    pub last_save: AtomicU64,
    /// The newest version at the last `SAVE`.
    pub last_saved_version: AtomicU64,
    /// The number of `BGSAVE` commands that have not finished.
    pub running_saves: AtomicU64,
    /// Whether the last `SAVE` or `BGSAVE` failed.
    pub has_save_failed: AtomicBool,
    /// The values of the parameters that have no effect here.
    pub ignored_parameters: Mutex<BTreeMap<&'static str, String>>,
    /// The names of the commands, indexed by their row in the command table.
    pub names: Vec<&'static str>,
    pub(crate) role: Role,
    pub(crate) long_reads: LongReads,
    /// The advertised address of this server's Sentinel listener, if it has one.
    pub(crate) sentinel_address: OnceLock<String>,
    next_client: AtomicU64,
    counters: Vec<[OnceLock<Counter>; 2]>,
    /// Latency histograms of pipelines: by row for those of a single command type, and one for mixed pipelines.
    durations: Vec<OnceLock<Histogram>>,
    pipelines: OnceLock<Histogram>,
}

impl Shared {
    /// Creates the state of a front end. `names` holds the command names by row.
    pub fn new(
        core: Core,
        cluster: Option<Arc<dyn Cluster>>,
        telemetry: Arc<dyn Telemetry>,
        entropy: Arc<dyn Entropy>,
        settings: &Settings,
        names: Vec<&'static str>,
    ) -> Self {
        let mut shared = Self::without_relay(core, telemetry, entropy, settings, names);
        shared.relay = cluster.clone().map(|cluster| {
            let backend = (shared.core.clone(), cluster);
            let dropped = shared.telemetry.dropped_messages();
            Relay::new(backend, Arc::clone(&shared.notifications), dropped)
        });
        shared.cluster = cluster;
        shared
    }

    /// Creates the state of the Sentinel listener. It reaches other nodes through the listener for data.
    pub(crate) fn of_sentinel(
        role: SentinelRole,
        names: Vec<&'static str>,
        settings: &Settings,
    ) -> Self {
        let core = role.data.core.clone();
        let telemetry = Arc::clone(&role.data.telemetry);
        let entropy = Arc::clone(&role.data.entropy);
        let mut shared = Self::without_relay(core, telemetry, entropy, settings, names);
        shared.role = Role::Sentinel(role);
        shared
    }

    fn without_relay(
        core: Core,
        telemetry: Arc<dyn Telemetry>,
        entropy: Arc<dyn Entropy>,
        settings: &Settings,
        names: Vec<&'static str>,
    ) -> Self {
        let limits = core.store().limits();
        let max_bulk = max_bulk(limits);
        let max_request = max_request(limits);
        let monotonic = core.store().clock().monotonic();
        let unix_ms = core.store().clock().unix_ms();
        let last_saved_version = core.engine_stats().last_seqno.0;
        let run_id: String = (0..5)
            .map(|_| format!("{:08x}", entropy.next_u64() as u32))
            .collect();
        let trackers = Trackers::new(core.store().budget());
        let notifications = Arc::new(Notifications::new(
            core.clone(),
            &settings.notify_keyspace_events,
        ));
        Self {
            role: Role::Data(settings.mode),
            sentinel_address: OnceLock::new(),
            relay: None,
            notifications,
            sentinel_name: settings.sentinel_name.clone(),
            has_replica_role: settings.has_replica_role,
            has_fallback_masters: AtomicBool::new(settings.has_fallback_masters),
            advertised: settings.advertised.clone(),
            dir: core.store().engine().dir().display().to_string(),
            core,
            cluster: None,
            telemetry,
            stats: Stats::default(),
            clients: Mutex::default(),
            broker: Broker::default(),
            monitors: Monitors::default(),
            trackers,
            pause: Pause::default(),
            entropy,
            max_bulk,
            max_request,
            max_clients: settings.max_clients,
            idle_timeout: settings.idle_timeout,
            write_timeout: settings.write_timeout,
            started: (monotonic, unix_ms),
            port: settings.port,
            run_id,
            last_save: AtomicU64::new(unix_ms / 1_000),
            last_saved_version: AtomicU64::new(last_saved_version),
            ignored_parameters: Mutex::new(
                IGNORED_PARAMETERS
                    .map(|(name, value)| (name, value.to_owned()))
                    .into(),
            ),
            running_saves: AtomicU64::new(0),
            has_save_failed: AtomicBool::new(false),
            long_reads: LongReads::default(),
            next_client: AtomicU64::new(1),
            counters: names.iter().map(|_| Default::default()).collect(),
            durations: names.iter().map(|_| OnceLock::new()).collect(),
            pipelines: OnceLock::new(),
            names,
        }
    }

    /// The state of the Sentinel, if this is its listener.
    pub(crate) fn sentinel(&self) -> Option<&SentinelRole> {
        match &self.role {
            Role::Data(_) => None,
            Role::Sentinel(sentinel) => Some(sentinel),
        }
    }

    /// Whether this is a Sentinel listener that answers clients without credentials.
    pub(crate) fn is_open_sentinel(&self) -> bool {
        self.sentinel().is_some_and(|sentinel| sentinel.is_open)
    }

    /// The listener for data, which is this one or the one that it monitors.
    pub(crate) fn data(&self) -> &Self {
        self.sentinel().map_or(self, |sentinel| &sentinel.data)
    }

    /// The slow log, which all protocols share.
    #[inline]
    pub(crate) fn slow_log(&self) -> &SlowLog {
        &self.core.store().traffic.slow_log
    }

    /// Allocates a client ID.
    pub fn next_client(&self) -> u64 {
        self.next_client.fetch_add(1, Ordering::Relaxed)
    }

    /// Drains a connection's pending call counts into the metrics.
    pub fn count(&self, counts: &mut Vec<CallStats>, elapsed: Duration) {
        self.count_calls(counts, Some(elapsed));
    }

    /// Counts failed calls under a code. `elapsed` is as for [`Shared::count_calls`].
    pub(crate) fn count_failures(
        &self,
        row: u16,
        code: &'static str,
        calls: u32,
        elapsed: Option<Duration>,
    ) {
        if calls == 0 {
            return;
        }
        let name = self.names[usize::from(row)];
        self.telemetry.requests(name, code).inc_by(calls.into());
        if let Some(elapsed) = elapsed {
            self.telemetry.record_history(0, calls.into(), elapsed);
        }
    }

    /// Like [`Shared::count`]. `elapsed` is `None` if the client has disconnected, and no latency is recorded then.
    #[inline]
    pub(crate) fn count_calls(&self, counts: &mut Vec<CallStats>, elapsed: Option<Duration>) {
        let (histogram, op) = match counts[..] {
            [] => return,
            [calls] => {
                let row = usize::from(calls.row);
                (&self.durations[row], self.names[row])
            }
            _ => (&self.pipelines, "pipeline"),
        };
        let mut ok = 0;
        let mut bad = 0;
        for calls in &*counts {
            let row = usize::from(calls.row);
            let [successes, failures] = &self.counters[row];
            let counter_of = |code| self.telemetry.requests(self.names[row], code);
            if calls.ok > 0 {
                ok += u64::from(calls.ok);
                successes
                    .get_or_init(|| counter_of("ok"))
                    .inc_by(calls.ok.into());
            }
            if calls.bad > 0 {
                bad += u64::from(calls.bad);
                failures
                    .get_or_init(|| counter_of("error"))
                    .inc_by(calls.bad.into());
            }
        }
        counts.clear();
        if let Some(elapsed) = elapsed {
            histogram
                .get_or_init(|| self.telemetry.durations(op))
                .observe(elapsed.as_secs_f64());
            self.telemetry.record_history(ok, bad, elapsed);
        }
    }

    /// The current values of the counters of `INFO` that other parts of the server keep.
    pub fn external_counters(&self) -> External {
        let (hits, misses) = self.core.redis().job_lookups();
        External {
            rejected_connections: self.telemetry.refused_connections(),
            expired: self.core.engine_stats().counters.expired_dropped,
            dropped_messages: self.telemetry.dropped_messages().get(),
            hits,
            misses,
        }
    }

    /// Records the end of a `SAVE` or `BGSAVE`.
    pub fn record_save(&self, is_ok: bool) {
        self.has_save_failed.store(!is_ok, Ordering::Relaxed);
        if !is_ok {
            return;
        }
        let now = self.core.store().clock().unix_ms() / 1_000;
        self.last_save.store(now, Ordering::Relaxed);
        let newest = self.core.engine_stats().last_seqno.0;
        self.last_saved_version.store(newest, Ordering::Relaxed);
    }

    // ---- events ---------------------------------------------------------------------------------

    /// Whether Sentinel clients would mistake the message for this server's announcement of a failover.
    pub fn is_reserved(&self, message: Message<'_>) -> bool {
        message.channel == FAILOVER_CHANNEL
            && !message.is_sharded
            && message.text.split(|byte| *byte == b' ').next()
                == Some(self.sentinel_name.as_bytes())
    }

    /// Calls `send` with each message that an event causes.
    pub fn messages_of(&self, event: &Event, mut send: impl FnMut(Message<'_>)) {
        event.for_each_message(self.notifications.enabled(), |message| {
            // Drop a fake failover announcement. A script may have published it on a leader that does not refuse them.
            if !self.is_reserved(message) {
                send(message);
            }
        });
    }

    /// Delivers events to the subscribers on all nodes, and to this server's monitors. Returns the answers of the other
    /// nodes, if anything was sent to them.
    pub fn publish_events(&self, events: &[Event]) -> Option<Answers> {
        let mut relayed = wire::Messages::default();
        self.deliver_events(events, &mut relayed);
        let relay = self.relay.as_ref().filter(|_| !relayed.is_empty())?;
        Some(relay.send(relayed.into()))
    }

    /// Publishes events on this node, and collects their messages for the others.
    pub(crate) fn deliver_events(&self, events: &[Event], relayed: &mut wire::Messages) {
        for event in events {
            if let Some(args) = event.command() {
                let now = self.core.store().clock().unix_ms();
                let args: ArgBuffer = args.collect();
                self.monitors
                    .broadcast(now, event.db, "lua", redact::script_args(args.args()));
                continue;
            }
            self.messages_of(event, |message| {
                self.broker.publish(message);
                if self.relay.is_some() {
                    relayed.push(message);
                }
            });
        }
    }
}
