//! The clients of a sharded store. All send each request to the service layer of a random node of any shard.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use firn_io::rng::Rng;
use firn_service::Service;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::collections::CollectionClients;
use crate::counters::CounterClients;
use crate::history::Counts;
use crate::hot_keys::HotKeys;
use crate::leases::Leases;
use crate::locks::LockClients;
use crate::phantoms::Phantoms;
use crate::queues::Queues;
use crate::shards::accounts;
use crate::shards::maps::KeyFamily;
use crate::shards::renames::{Kind, Renamed};
use crate::shards::repeats;
use crate::shards::requests::{Client, Shared};
use crate::shards::store::{Access, ask};
use crate::shards::transactions::{self, Goods};

/// A workload of Redis commands or locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extra {
    /// A large sorted set that is renamed.
    RenamedSortedSet,
    /// A large list that is renamed.
    RenamedList,
    /// A counter that is renamed.
    RenamedCounter,
    /// See [`crate::counters`].
    Counters,
    /// See [`crate::collections`].
    Collections,
    /// The same with large elements, so that the collections are external.
    ExternalCollections,
    /// See [`crate::locks`].
    Locks,
    /// See [`crate::hot_keys`].
    HotKeys,
    /// See [`crate::queues`].
    Queues,
    /// See [`crate::phantoms`].
    Phantoms,
    /// See [`crate::leases`].
    Leases,
    /// Writes that are sent several times with one idempotency key.
    Repeats,
    /// Two more clients of each map, which send groups of independent calls.
    GroupedCalls,
}

/// Workload parameters.
#[derive(Clone, Debug)]
pub struct WorkloadPlan {
    /// The namespace of the maps and the accounts. The other workloads use the default one.
    pub namespace: &'static str,
    /// The number of keys of each map.
    pub maps: Vec<u8>,
    /// The number of clients of each map.
    pub map_clients: u64,
    /// The number of clients that transfer money.
    pub account_clients: u64,
    /// What the transactions move.
    pub goods: Goods,
    /// The longest pause between two requests of a client, in milliseconds.
    pub think_ms: u64,
    /// Whether some reads rely on a leader's lease.
    pub has_leases: bool,
    /// Additional workloads. The list may have at most one `Renamed...` variant, and at most one of the two collection
    /// variants.
    pub extras: Vec<Extra>,
}

/// The keys at which range moves split one workload's data.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// The namespace.
    pub namespace: &'static str,
    /// The keys in ascending order.
    pub keys: Vec<Vec<u8>>,
}

impl WorkloadPlan {
    /// The split points of each workload, for the keys that it uses `elapsed_ms` after its start.
    pub fn bounds(&self, elapsed_ms: u128) -> Vec<Bounds> {
        let of = |namespace, keys| Bounds { namespace, keys };
        let groups = self.maps.iter().enumerate();
        let groups = groups.map(|(number, size)| KeyFamily::new(number, *size).bounds());
        let mut all: Vec<Bounds> = groups.map(|keys| of(self.namespace, keys)).collect();
        all.push(of(self.namespace, accounts::keys()));
        all.push(of("default", transactions::bounds()));
        for extra in &self.extras {
            let (epoch, second) = (elapsed_ms / 1_500, elapsed_ms / 1_000);
            let keys = match extra {
                Extra::RenamedSortedSet | Extra::RenamedList | Extra::RenamedCounter => {
                    all.push(of("default", Renamed::bounds()));
                    continue;
                }
                Extra::GroupedCalls => continue,
                Extra::Repeats => repeats::BOUNDS.into(),
                Extra::Counters => "count pair.a pair.b pair/".into(),
                Extra::Collections | Extra::ExternalCollections => {
                    format!("list. list.{epoch}.1 list/ scores. scores/")
                }
                Extra::Locks => "lock.0 lock.1 lock.2 lock/".into(),
                Extra::HotKeys => format!("account. cut. hot.{second} hot/"),
                Extra::Queues => format!("queue. queue.{epoch}.1 queue/"),
                Extra::Leases => "lease. lease.key swept. swept.3 swept/".into(),
                Extra::Phantoms => format!("seat.a seat.a.{epoch}.2 seat.b seat.c"),
            };
            all.push(of("default", keys.split(' ').map(Into::into).collect()));
        }
        all
    }
}

/// What the clients have done.
#[derive(Debug, Default)]
pub struct WorkloadReport {
    /// Request counts.
    pub counts: Counts,
    /// Number of histories whose linearizability check was undecided.
    pub undecided: u64,
    /// The errors of the requests for maps, accounts and goods that failed, except for failed conditions.
    pub failures: Vec<String>,
}

/// The running clients.
#[derive(Debug)]
pub struct Workload {
    /// When the clients started.
    pub started: Instant,
    client: Client,
    tasks: Vec<JoinHandle<()>>,
    groups: Vec<Arc<KeyFamily>>,
    goods: Goods,
    renamed: Option<Arc<Renamed>>,
    counters: Option<CounterClients>,
    collections: Option<CollectionClients>,
    locks: Option<LockClients>,
    hot_keys: Option<HotKeys>,
    queues: Option<Queues>,
    phantoms: Option<Phantoms>,
    leases: Option<Leases>,
}

impl Workload {
    /// Writes the initial data to a healthy store, and starts the clients.
    pub async fn start(
        access: &Arc<Access>,
        plan: &WorkloadPlan,
        seed: u64,
    ) -> Result<Self, String> {
        let shared = Arc::new(Shared {
            access: Arc::clone(access),
            namespace: plan.namespace,
            has_leases: plan.has_leases,
            think_ms: plan.think_ms,
            ticks: 0.into(),
            is_over: false.into(),
            counts: Default::default(),
            failures: Default::default(),
        });
        let mut seeds = Rng::new(seed ^ 0x10ad);
        let mut new_client = || Client {
            shared: Arc::clone(&shared),
            rng: Rng::new(seeds.next_u64()),
        };
        let (mut client, namespace) = (new_client(), plan.namespace);
        let create = |service: Service| async move { service.create_namespace(namespace).await };
        let created = ask(access.any_node(&mut client.rng), create).await;
        created.map_err(|error| format!("{namespace} cannot be created: {error}"))?;
        accounts::open(&mut client).await?;
        plan.goods.create(&mut client).await?;
        let mut all = Self {
            started: Instant::now(),
            client,
            tasks: Vec::new(),
            groups: Vec::new(),
            goods: plan.goods,
            renamed: None,
            counters: None,
            collections: None,
            locks: None,
            hot_keys: None,
            queues: None,
            phantoms: None,
            leases: None,
        };
        for extra in &plan.extras {
            all.start_extra(*extra).await?;
        }
        for (number, size) in plan.maps.iter().enumerate() {
            let group = KeyFamily::new(number, *size);
            for _ in 0..plan.map_clients {
                all.tasks
                    .push(tokio::spawn(Arc::clone(&group).run(new_client())));
            }
            if plan.extras.contains(&Extra::GroupedCalls) {
                for client in [new_client(), new_client()] {
                    all.tasks
                        .push(tokio::spawn(Arc::clone(&group).run_grouped(client)));
                }
            }
            all.groups.push(group);
        }
        for _ in 0..plan.account_clients {
            all.tasks.push(tokio::spawn(accounts::run(new_client())));
        }
        for number in 0..3 {
            all.tasks
                .push(tokio::spawn(plan.goods.run(new_client(), number)));
        }
        for renamed in all.renamed.iter().flat_map(|renamed| [renamed; 2]) {
            all.tasks
                .push(tokio::spawn(Arc::clone(renamed).run(new_client())));
        }
        Ok(all)
    }

    async fn start_extra(&mut self, extra: Extra) -> Result<(), String> {
        let client = &mut self.client;
        let (nodes, seed) = (
            Arc::clone(&client.shared.access.nodes),
            client.rng.next_u64(),
        );
        let collections = |width| Some(CollectionClients::start(&nodes, seed, 2, width));
        match extra {
            Extra::RenamedSortedSet => {
                self.renamed = Some(Renamed::create(Kind::SortedSet, client).await?);
            }
            Extra::RenamedList => self.renamed = Some(Renamed::create(Kind::List, client).await?),
            Extra::RenamedCounter => {
                self.renamed = Some(Renamed::create(Kind::Counter, client).await?);
            }
            Extra::Repeats => {
                for number in 0..repeats::CLIENTS {
                    self.tasks
                        .push(tokio::spawn(repeats::run(client.fork(), number)));
                }
            }
            // These clients were already started together with the maps.
            Extra::GroupedCalls => {}
            Extra::Counters => self.counters = Some(CounterClients::start(&nodes, seed, 3)),
            Extra::Collections => self.collections = collections(0),
            Extra::ExternalCollections => self.collections = collections(1_400),
            Extra::Locks => self.locks = Some(LockClients::start(nodes, seed, 3, true)),
            Extra::HotKeys => self.hot_keys = Some(HotKeys::start(nodes, seed)),
            Extra::Queues => self.queues = Some(Queues::start(&nodes, seed)),
            Extra::Leases => self.leases = Some(Leases::start(nodes, seed)),
            Extra::Phantoms => self.phantoms = Some(Phantoms::start(nodes, seed)),
        }
        Ok(())
    }

    /// Stops the clients of a healed store. Reports the violations found by the workloads that are shared with the
    /// single-cluster simulation.
    pub async fn stop(&mut self) {
        let shared = &self.client.shared;
        shared.is_over.store(true, Ordering::Relaxed);
        let mut violations = Vec::new();
        if let Some(mut clients) = self.collections.take() {
            violations.extend(clients.stop().await);
        }
        if let Some(mut clients) = self.counters.take() {
            violations.extend(clients.stop().await);
        }
        if let Some(mut clients) = self.locks.take() {
            violations.extend(clients.stop().await);
        }
        if let Some(clients) = self.hot_keys.take() {
            match clients.stop(&shared.access.nodes).await {
                Ok(replies) => shared.counts.lock().hot_commands += replies,
                Err(violation) => violations.push(violation),
            }
        }
        if let Some(clients) = self.queues.take() {
            match clients.stop(&shared.access.nodes).await {
                Ok(popped) => shared.counts.lock().blocking_pops += popped,
                Err(violation) => violations.push(violation),
            }
        }
        if let Some(clients) = self.phantoms.take() {
            match clients.stop(&shared.access.nodes).await {
                Ok(replies) => shared.counts.lock().scanning_scripts += replies,
                Err(violation) => violations.push(violation),
            }
        }
        if let Some(clients) = self.leases.take() {
            match clients.stop(&shared.access.nodes).await {
                Ok(replies) => shared.counts.lock().lease_scripts += replies,
                Err(violation) => violations.push(violation),
            }
        }
        for task in self.tasks.drain(..) {
            // The panic hook records panics.
            let _ = task.await;
        }
        for violation in violations {
            shared.access.checker.violation(violation);
        }
    }

    /// Makes the clients of maps, accounts, goods, renamed values and seats stop after their current requests.
    pub fn wind_down(&self) {
        self.client.shared.is_over.store(true, Ordering::Relaxed);
        self.phantoms.iter().for_each(Phantoms::wind_down);
    }

    /// See [`LockClients::allow_for_pause`].
    pub fn allow_for_pause(&self, length: Duration) {
        if let Some(locks) = &self.locks {
            locks.allow_for_pause(length);
        }
    }

    /// Reads all keys of a store that has come to rest, and checks the remaining histories.
    pub async fn check(mut self) -> Result<WorkloadReport, String> {
        let (client, mut undecided) = (&mut self.client, 0);
        for group in &self.groups {
            undecided += u64::from(!group.check(client).await?);
        }
        if let Some(renamed) = &self.renamed {
            undecided += u64::from(!renamed.check(client).await?);
        }
        accounts::check(client).await?;
        self.goods.check(client).await?;
        Ok(WorkloadReport {
            counts: *client.shared.counts.lock(),
            undecided,
            failures: client.shared.failures.lock().clone(),
        })
    }
}
