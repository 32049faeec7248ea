//! `firn cluster resize`: changes a store on numbered hosts to the requested number of nodes and shards.
//!
//! Hosts whose numbers are below the requested counts *remain*, and the others are *surplus*. The command is a
//! reconciliation loop. Each round reads the state of the store and makes at most one change, in this order:
//!
//! 1. Drain a surplus shard, and remove it.
//! 2. Remove a surplus member or standby of a remaining cluster.
//! 3. Wait until each cluster has all its voters. Nodes join by themselves.
//! 4. Enable sharding, and add a missing cluster as a shard.
//!
//! All requests go through one remaining host that accepts the credentials. The command contacts a leader directly only
//! if that host cannot forward them.
//!
//! # Invariants
//!
//! * **The command keeps no state.** If it is killed after any step, the next run continues from there.
//! * **A member is removed only while every remaining host is a live voter,** so the smaller cluster has its quorum.
//! * **Nothing is forced.** The store itself refuses to remove a shard that owns keys.
//! * **Members and shards whose addresses match no pattern are never removed.** If such a shard also has a node on a
//!   surplus host, the command fails, because the operator is about to stop that host.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Args, value_parser};
use firn_api::code::Code;
use firn_api::http::{ClusterReply, MemberReply};
use firn_api::shards::{ShardStatus, ShardSummary};
use firn_api::status::MemberState;
use firn_client::blocking::Client;
use firn_io::Env;

use super::node_name::describe;
use super::pattern::{MAX_GROUPS, MAX_NODES, Pattern, Position};
use crate::exit::{Exit, Failure, Result};
use crate::flags::TlsArgs;
use crate::flags::parse::parse_duration;
use crate::output::note;
use crate::text::{count, size};

/// The pause between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of a request for a node's view of its cluster.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of other requests, which may wait for several shards in turn.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Args)]
pub(crate) struct ResizeArgs {
    /// Advertised HTTP address of the nodes, with {node} and {shard} for numbers from 0; use https://ADDR for TLS
    #[arg(long, value_name = "PATTERN", value_parser = Pattern::parse)]
    hosts: Pattern,
    /// Number of nodes in each shard
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u16).range(1..=i64::from(MAX_NODES)))]
    nodes: u16,
    /// Number of shards; required if --hosts has {shard}
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u16).range(1..=i64::from(MAX_GROUPS)))]
    shards: Option<u16>,
    /// Advertised HTTP address of the standbys, in the form of --hosts
    #[arg(long, value_name = "PATTERN", value_parser = Pattern::parse, requires = "standbys")]
    standby_hosts: Option<Pattern>,
    /// Number of standbys to keep in each shard; the command does not wait for new ones
    #[arg(long, value_name = "COUNT", requires = "standby_hosts")]
    standbys: Option<u16>,
    /// Only remove nodes and shards; do not wait for new nodes or add shards
    #[arg(long)]
    shrink_only: bool,
    /// Give up after this long without progress
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "4m")]
    timeout: Duration,
    /// Skip the confirmation prompt
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    tls: TlsArgs,
}

/// Why a round ended before the store reached the requested size.
enum Unfinished {
    /// A change is under way, which the text describes. A different text than in the last round counts as progress.
    Working(String),
    /// A problem that may be transient. The next round tries again.
    Waiting(String),
    /// A permanent problem, which ends the command.
    Failed(Failure),
}

impl From<firn_client::Error> for Unfinished {
    /// Treats every client error as transient, because nodes may be restarting with other names, certificates or
    /// passwords.
    fn from(error: firn_client::Error) -> Self {
        Self::Waiting(error.to_string())
    }
}

impl From<Failure> for Unfinished {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

fn no_leader(first_reason: Option<String>) -> Unfinished {
    Unfinished::Waiting(format!(
        "no node knows a leader; {}",
        first_reason.unwrap_or_default()
    ))
}

fn electing(view: &ClusterReply) -> Unfinished {
    let trouble = view.trouble.as_deref();
    Unfinished::Waiting(trouble.unwrap_or("an election is in progress").into())
}

type Step<T = ()> = std::result::Result<T, Unfinished>;

/// A client whose requests reach the leader of a cluster, and that leader's view.
struct Leader {
    client: Client,
    view: ClusterReply,
}

struct Resize<'a> {
    args: &'a ResizeArgs,
    /// The number of clusters to keep.
    groups: u16,
    /// The drain jobs that this run has started. If one fails, a new one would fail too.
    drain_jobs: BTreeSet<u64>,
    /// The host through which the last round sent its requests. The next round tries it first.
    entry: Option<Position>,
}

pub(super) fn run(args: &ResizeArgs) -> Result<()> {
    if args.hosts.has_groups() && args.shards.is_none() {
        return Err(Failure::usage("--hosts has {shard}: pass --shards"));
    }
    let groups = args.shards.unwrap_or(1);
    if groups > 1 && !args.hosts.has_groups() {
        return Err(Failure::usage(
            "several shards need {shard} in --hosts, in place of the number of a shard's hosts",
        ));
    }
    let warning = "this permanently removes the nodes and shards with higher numbers, and makes the store sharded if \
        --shards is more than 1";
    crate::cmd::confirm(args.yes, warning)?;
    let mut resize = Resize {
        args,
        groups,
        drain_jobs: BTreeSet::new(),
        entry: None,
    };
    resize.run_rounds()?;
    let bound = if args.shrink_only { "at most " } else { "" };
    note(format_args!(
        "done; shards: {bound}{groups}, nodes in each: {bound}{}",
        args.nodes
    ));
    Ok(())
}

impl Resize<'_> {
    fn run_rounds(&mut self) -> Result<()> {
        let clock = Env::os(1).clock;
        let mut progressed_at = clock.monotonic();
        let mut last_work = String::new();
        let mut last_report = String::new();
        loop {
            let report = match self.round() {
                Ok(()) => return Ok(()),
                Err(Unfinished::Failed(failure)) => return Err(failure),
                Err(Unfinished::Waiting(reason)) => format!("waiting: {reason}"),
                Err(Unfinished::Working(work)) => {
                    if work != last_work {
                        progressed_at = clock.monotonic();
                        last_work.clone_from(&work);
                    }
                    work
                }
            };
            if clock.monotonic() - progressed_at > self.args.timeout {
                let message = format!("no progress for {:?}; {report}", self.args.timeout);
                let advice =
                    "stop no node that is still a member; run the command again to continue";
                return Err(Failure::new(Exit::Unreachable, message).advise(advice));
            }
            if report != last_report {
                note(format_args!("{report}"));
                last_report = report;
            }
            clock.sleep(ROUND_INTERVAL);
        }
    }

    fn round(&mut self) -> Step {
        let (entry, store) = self.enter()?;
        for shard in &store.shards {
            self.refuse_mixed(shard)?;
        }
        let is_surplus = |shard: &&ShardSummary| {
            let group = self.group_of(shard);
            group.is_some_and(|group| group >= self.groups)
        };
        if let Some(shard) = store.shards.iter().rfind(is_surplus) {
            let work = self.retire(&entry, &store, shard)?;
            return Err(Unfinished::Working(work));
        }
        for group in 0..self.groups {
            let shard = store
                .shards
                .iter()
                .find(|shard| self.group_of(shard) == Some(group));
            if self.args.shrink_only && group > 0 && shard.is_none() {
                continue;
            }
            let is_new = group > 0 && shard.is_none_or(|shard| shard.state == "joining");
            let leader = match self.leader_of(&entry, &store, group) {
                // A new cluster may refuse our login, because it gets the store's users only once it is a shard. So use
                // readiness instead: a joining node is ready once it is a voter.
                Err(Unfinished::Waiting(_))
                    if is_new && !self.args.shrink_only && self.are_ready(group) =>
                {
                    return Err(Unfinished::Working(self.add_shard(&entry, &store, group)?));
                }
                found => found?,
            };
            self.promote_remaining(group, &leader)?;
            self.remove_surplus_member(group, &leader)?;
            self.remove_surplus_standby(&leader)?;
            if self.args.shrink_only {
                continue;
            }
            self.require_voters(group, &leader.view)?;
            if is_new {
                let work = self.add_shard(&entry, &store, group)?;
                return Err(Unfinished::Working(work));
            }
        }
        Ok(())
    }

    fn connect(&self, url: &str) -> Result<Client> {
        let builder = self.args.tls.builder(url)?.retries(0);
        Ok(Client::build(builder)?.deadline(REQUEST_TIMEOUT))
    }

    /// Finds a remaining host of the store that accepts the credentials, and reads the shards there.
    fn enter(&mut self) -> Step<(Client, ShardStatus)> {
        let nodes = self.args.nodes;
        let hosts =
            (0..self.groups).flat_map(|group| (0..nodes).map(move |node| Position { group, node }));
        let mut first_reason = None;
        for at in self.entry.take().into_iter().chain(hosts) {
            match self.enter_at(at) {
                Err(Unfinished::Waiting(reason)) => {
                    first_reason.get_or_insert(format!("{}: {reason}", self.args.hosts.url(at)));
                }
                found => {
                    self.entry = Some(at);
                    return found;
                }
            }
        }
        Err(no_leader(first_reason))
    }

    fn enter_at(&self, at: Position) -> Step<(Client, ShardStatus)> {
        let client = self.connect(&self.args.hosts.url(at))?;
        let view = client.deadline(PROBE_TIMEOUT).cluster()?;
        if view.leader.is_none() {
            return Err(electing(&view));
        }
        let store = match client.shards() {
            Ok(store) => store,
            Err(error) if error.code() == Some(Code::Unsupported) => ShardStatus::default(),
            Err(error) => return Err(error.into()),
        };
        if at.group > 0 && self.shard_at(&store, 0).is_none() {
            return Err(Unfinished::Waiting("it is no shard of the store".into()));
        }
        Ok((client, store))
    }

    /// The number of the shard that has a node in a group of hosts.
    fn shard_at(&self, store: &ShardStatus, group: u16) -> Option<u16> {
        let is_in_group = |address: &str| {
            self.args
                .hosts
                .position_of(address)
                .is_some_and(|at| at.group == group)
        };
        let mut shards = store.shards.iter().filter(|shard| shard.state != "joining");
        let found = shards.find(|shard| shard.members.iter().any(|it| is_in_group(&it.http)));
        found.map(|shard| shard.shard)
    }

    /// Whether all remaining hosts of a group report that they are ready. The readiness check needs no login.
    fn are_ready(&self, group: u16) -> bool {
        (0..self.args.nodes).all(|node| {
            let client = self.connect(&self.args.hosts.url(Position { group, node }));
            client.is_ok_and(|client| client.deadline(PROBE_TIMEOUT).ready().is_ok())
        })
    }

    /// Reaches a cluster's leader through `entry`, or else through its hosts that remain.
    fn leader_of(&self, entry: &Client, store: &ShardStatus, group: u16) -> Step<Leader> {
        let mut first_reason = None;
        let unsharded = (group == 0 && store.shards.is_empty()).then_some(0);
        if let Some(shard) = self.shard_at(store, group).or(unsharded) {
            let client = entry.administering(shard);
            match client.deadline(PROBE_TIMEOUT).cluster() {
                Ok(view) => return Ok(Leader { client, view }),
                Err(error) => first_reason = Some(format!("shard {shard}: {error}")),
            }
        }
        for node in 0..self.args.nodes {
            let url = self.args.hosts.url(Position { group, node });
            match self.leader_through(&url) {
                Err(Unfinished::Waiting(reason)) => {
                    first_reason.get_or_insert(format!("{url}: {reason}"));
                }
                found => return found,
            }
        }
        Err(no_leader(first_reason))
    }

    fn leader_through(&self, url: &str) -> Step<Leader> {
        let view = self.connect(url)?.deadline(PROBE_TIMEOUT).cluster()?;
        let mut members = view.members.iter();
        let leader = members.find(|member| Some(member.node) == view.leader);
        let leader = leader.ok_or_else(|| electing(&view))?;
        let client = self.connect(&super::with_scheme_of(url, &leader.http))?;
        let view = client.deadline(PROBE_TIMEOUT).cluster()?;
        if view.role != "leader" {
            return Err(electing(&view));
        }
        Ok(Leader { client, view })
    }

    fn standby_position(&self, address: &str) -> Option<Position> {
        self.args.standby_hosts.as_ref()?.position_of(address)
    }

    /// The `{shard}` number shared by the addresses of all the shard's nodes, apart from standbys. `None` if they
    /// differ, or if one does not match the pattern.
    fn group_of(&self, shard: &ShardSummary) -> Option<u16> {
        let members = shard.members.iter();
        let members = members.filter(|member| self.standby_position(&member.http).is_none());
        let mut groups = members.map(|member| {
            let position = self.args.hosts.position_of(&member.http);
            position.map(|position| position.group)
        });
        let first = groups.next()??;
        groups.all(|group| group == Some(first)).then_some(first)
    }

    /// Fails if a shard has some nodes on surplus hosts and some elsewhere. Such a shard can neither be kept nor be
    /// removed.
    fn refuse_mixed(&self, shard: &ShardSummary) -> Result<()> {
        let is_surplus = |address: &str| {
            let position = self.args.hosts.position_of(address);
            position.is_some_and(|position| position.group >= self.groups)
        };
        let mut addresses = shard.members.iter().map(|member| member.http.as_str());
        match addresses.find(|address| is_surplus(address)) {
            Some(address) if self.group_of(shard).is_none() => {
                let message = format!(
                    "shard {} has a node at {address}, which is to go, but also nodes outside of that group of hosts",
                    shard.shard
                );
                let advice = "keep its nodes running; remove the others from it with `firn cluster remove`, or drain \
                    and remove the shard yourself";
                Err(Failure::new(Exit::Refused, message).advise(advice))
            }
            _ => Ok(()),
        }
    }

    /// Takes the next step towards the removal of a shard, and describes it.
    fn retire(
        &mut self,
        client: &Client,
        store: &ShardStatus,
        shard: &ShardSummary,
    ) -> Step<String> {
        let number = shard.shard;
        if shard.state == "active" {
            if let Some(error) = &shard.error {
                return Err(Unfinished::Waiting(format!(
                    "shard {number} must be running to be drained: {error}"
                )));
            }
            if let Some(work) = self.drain_progress(store, shard)? {
                return Ok(work);
            }
            if !shard.drained || !shard.ranges.is_empty() {
                let jobs = client.drain_shard(number)?;
                self.drain_jobs.extend(jobs.iter().map(|job| job.id));
                return Ok(format!("draining shard {number}"));
            }
        }
        client.remove_shard(number)?;
        Ok(format!("removed shard {number}"))
    }

    /// Describes the drain of a shard, if one is running.
    fn drain_progress(&self, store: &ShardStatus, shard: &ShardSummary) -> Result<Option<String>> {
        let number = shard.shard;
        for job in store.jobs.iter().filter(|job| job.from == Some(number)) {
            let has_stopped = job.is_finished() && job.state != "done";
            if has_stopped && self.drain_jobs.contains(&job.id) && !shard.ranges.is_empty() {
                let detail = job.detail.as_ref().unwrap_or(&job.state);
                let message = format!("cannot drain shard {number}: job {}: {detail}", job.id);
                let advice =
                    "the shard still owns keys, so keep it running; see `firn shards status`";
                return Err(Failure::new(Exit::Refused, message).advise(advice));
            }
        }
        let mut open = store.jobs.iter().filter(|job| !job.is_finished());
        let running = open
            .clone()
            .find(|job| job.from == Some(number) && job.state != "queued");
        let job = running.or_else(|| open.find(|job| job.from == Some(number)));
        Ok(job.map(|job| {
            format!(
                "draining shard {number}: job {} is {}, and has moved {} keys ({})",
                job.id,
                job.state,
                count(job.moved_keys),
                size(job.moved_bytes)
            )
        }))
    }

    /// Promotes a learner on a remaining host. A node that was removed earlier and has rejoined does not request its
    /// promotion itself.
    fn promote_remaining(&self, group: u16, leader: &Leader) -> Step {
        let is_wanted = |member: &&MemberReply| {
            let position = self.args.hosts.position_of(&member.http);
            let remains = position.is_some_and(|at| at.group == group && at.node < self.args.nodes);
            remains && member.role == "learner"
        };
        let Some(learner) = leader.view.members.iter().find(is_wanted) else {
            return Ok(());
        };
        let health = leader.client.status()?.cluster;
        let health = super::health_of(health.as_ref(), learner.node);
        if health.is_none_or(|health| health.state != MemberState::Live || health.standby) {
            return Ok(());
        }
        leader.client.promote(learner.node)?;
        Err(Unfinished::Working(format!(
            "promoted {}",
            describe(learner)
        )))
    }

    /// The members at the hosts that remain. Fails unless each of those hosts is a voter.
    fn require_voters<'a>(&self, group: u16, view: &'a ClusterReply) -> Step<Vec<&'a MemberReply>> {
        let voter_at = |node| {
            let address = self.args.hosts.address(Position { group, node });
            let mut voters = view
                .members
                .iter()
                .filter(|member| member.role != "learner");
            let voter = voters.find(|member| member.http.eq_ignore_ascii_case(&address));
            voter.ok_or_else(|| {
                Unfinished::Waiting(format!(
                    "{address} is not a voter; see its log, and restart it if it was removed"
                ))
            })
        };
        (0..self.args.nodes).map(voter_at).collect()
    }

    /// Succeeds if the cluster has no surplus member. Otherwise takes the next step towards the removal of one.
    fn remove_surplus_member(&self, group: u16, leader: &Leader) -> Step {
        let is_surplus = |member: &&MemberReply| {
            let position = self.args.hosts.position_of(&member.http);
            position.is_some_and(|at| at.group == group && at.node >= self.args.nodes)
        };
        let surplus: Vec<&MemberReply> = leader.view.members.iter().filter(is_surplus).collect();
        let Some(&last) = surplus.last() else {
            return Ok(());
        };
        let health = leader.client.status()?.cluster;
        let is_live = |member: &MemberReply| {
            let health = super::health_of(health.as_ref(), member.node);
            health.is_some_and(|health| health.state == MemberState::Live)
        };
        let remaining = self.require_voters(group, &leader.view)?;
        if let Some(down) = remaining.iter().find(|member| !is_live(member)) {
            return Err(Unfinished::Waiting(format!(
                "{} is down or not ready, and the smaller cluster needs it",
                describe(down)
            )));
        }
        let leader_leaves = surplus.iter().any(|member| member.node == leader.view.node);
        if leader_leaves && let Some(successor) = remaining.first() {
            leader.client.transfer(Some(successor.node))?;
            let work = format!("made {} the leader", describe(successor));
            return Err(Unfinished::Working(work));
        }
        // Members that are down go first, so that no intermediate quorum depends on them.
        let down = surplus.iter().copied().find(|member| !is_live(member));
        let member = down.unwrap_or(last);
        leader.client.remove(member.node, false)?;
        Err(Unfinished::Working(format!("removed {}", describe(member))))
    }

    /// Succeeds if the cluster has no surplus standby. Otherwise removes one.
    fn remove_surplus_standby(&self, leader: &Leader) -> Step {
        let is_surplus = |member: &&MemberReply| {
            let position = self.standby_position(&member.http);
            position.is_some_and(|at| Some(at.node) >= self.args.standbys)
        };
        let Some(standby) = leader.view.members.iter().find(is_surplus) else {
            return Ok(());
        };
        let name = describe(standby);
        if standby.role != "learner" {
            return Err(Unfinished::Waiting(format!(
                "{name} is a voter: run `firn cluster demote` for it once the cluster has its other voters"
            )));
        }
        leader.client.remove(standby.node, false)?;
        Err(Unfinished::Working(format!("removed {name}")))
    }

    /// Takes the next step towards making a cluster a shard, and describes it.
    fn add_shard(&self, client: &Client, store: &ShardStatus, group: u16) -> Step<String> {
        if store.shards.is_empty() {
            client.enable_shards()?;
            return Ok("enabled sharding".into());
        }
        let address = self.args.hosts.address(Position { group, node: 0 });
        let shard = client.add_shard(&address)?.shard;
        Ok(format!("added the cluster at {address} as shard {shard}"))
    }
}
