//! Hosts, directories and processes, and the model of Raft.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use firn_cluster::progress::Voting;
use firn_cluster::{ClusterId, Decision, Evidence, Settings, State, StateFile, Verdict, decide};
use firn_io::fs::mem::{CrashMode, MemFs};
use firn_replica::history::outnumber;
use firn_replica::shard::ShardId;
use firn_replica::{Member, Membership, NodeId};

/// A machine, with one peer address and one HTTP address.
pub(super) type Host = usize;
pub(super) const HOSTS: usize = 9;

pub(super) fn member_at(host: Host) -> Member {
    Member {
        address: format!("peer:{host}"),
        http: format!("http:{host}"),
        resp: String::new(),
    }
}

pub(super) fn host_of(address: &str) -> Host {
    address["peer:".len()..].parse().unwrap()
}

/// One of the two shards of a store.
#[derive(Clone, Debug)]
pub(super) struct Shard {
    pub(super) number: ShardId,
    pub(super) is_suspended: bool,
    /// The cluster that this shard's catalog lists as the other shard.
    pub(super) partner: ClusterId,
}

/// What Raft replicates.
#[derive(Clone, Debug, Default)]
pub(super) struct Data {
    /// The Raft log. Each entry is just a number, unique and increasing across the whole run.
    pub(super) log: Vec<u64>,
    pub(super) membership: Membership,
    pub(super) shard: Option<Shard>,
    /// The version assigned by the shard's last repair. It is above every version that existed before.
    pub(super) repaired_at: u64,
}

impl Data {
    pub(super) fn version(&self) -> u64 {
        self.log.last().copied().unwrap_or(0)
    }

    pub(super) fn index(&self) -> u64 {
        self.log.len() as u64
    }

    fn voter_count(&self) -> u64 {
        self.membership.voters[0].len() as u64
    }

    /// The member at `host`.
    pub(super) fn node_at(&self, host: Host) -> Option<NodeId> {
        let mut members = self.membership.nodes.iter();
        members
            .find(|(_, it)| host_of(&it.address) == host)
            .map(|(id, _)| *id)
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        self.membership.nodes.remove(&node);
        self.membership.voters[0].remove(&node);
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.shard.as_ref().is_some_and(|shard| shard.is_suspended)
    }
}

/// A data directory with the settings of its node.
#[derive(Debug)]
pub(super) struct Dir {
    pub(super) disk: MemFs,
    pub(super) settings: Settings,
    pub(super) join: Option<Host>,
    /// The host at which the node's cluster expects it. A copy of the directory may run elsewhere.
    pub(super) home: Host,
    pub(super) data: Data,
    /// Whether the directory is an old disk snapshot that replaced the node's volume. Only the checker sees this.
    pub(super) is_rolled_back: bool,
}

impl Dir {
    fn file(&self) -> StateFile {
        let fs = Arc::new(self.disk.clone()) as _;
        StateFile::open(&fs, Path::new("/data"), Some(self.settings.identity)).unwrap()
    }

    pub(super) fn state(&self) -> State {
        self.file().state().clone()
    }

    pub(super) fn store(&self, state: State) {
        self.file().save(state).unwrap();
    }

    /// A snapshot of its volume.
    pub(super) fn copy(&self) -> Self {
        Self {
            disk: self.disk.crash(0, CrashMode::DropUnsynced),
            data: self.data.clone(),
            ..*self
        }
    }

    pub(super) fn cluster(&self) -> ClusterId {
        self.settings.identity.cluster
    }

    pub(super) fn id(&self) -> NodeId {
        self.settings.identity.node
    }
}

/// A running node.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) dir: Dir,
    pub(super) run: u64,
    pub(super) evidence: Evidence,
    pub(super) decision: Decision,
    pub(super) was_warned: bool,
    /// The leader whose log this node received in the current tick, if any.
    pub(super) leader: Option<Host>,
}

impl Process {
    pub(super) fn decide(&mut self) {
        self.decision = decide(&self.decision.state, &self.dir.settings, &self.evidence);
        self.was_warned |= self.decision.state.behind.is_some();
    }

    pub(super) fn is_serving(&self) -> bool {
        self.leader.is_some() && self.decision.verdict == Verdict::Serving
    }

    fn votes_with(&self, other: &Self) -> bool {
        match &self.decision.voting {
            Voting::Except(nodes) => !nodes.contains(&other.dir.id()),
            Voting::Only(nodes) => nodes.contains(&other.dir.id()),
            Voting::Suspended => false,
        }
    }
}

/// All machines. Each has at most one directory.
#[derive(Debug, Default)]
pub(super) struct World {
    pub(super) running: BTreeMap<Host, Process>,
    pub(super) stopped: BTreeMap<Host, Dir>,
    /// The side of the partition on which each host is.
    pub(super) sides: [bool; HOSTS],
    /// The true history of each cluster: the commits of a fork are left out. Only the checker sees this.
    pub(super) histories: BTreeMap<ClusterId, Data>,
    counter: u64,
}

impl World {
    pub(super) fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    pub(super) fn process(&mut self, host: Host) -> &mut Process {
        self.running.get_mut(&host).unwrap()
    }

    pub(super) fn stop(&mut self, host: Host) {
        if let Some(process) = self.running.remove(&host) {
            process.dir.store(process.decision.state);
            self.stopped.insert(host, process.dir);
        }
    }

    /// The process at `to`, if one runs there and the network lets `from` reach it.
    pub(super) fn call(&self, from: Host, to: Host) -> Option<&Process> {
        self.running
            .get(&to)
            .filter(|_| self.sides[from] == self.sides[to])
    }

    /// The other members that accept a call of the node at `from`.
    pub(super) fn peers(&self, from: Host) -> Vec<Host> {
        let own = &self.running[&from].dir;
        let members = own.data.membership.nodes.iter();
        let accepting = members.filter_map(|(id, member)| {
            let host = host_of(&member.address);
            let other = &self.call(from, host)?.dir;
            (other.cluster() == own.cluster() && other.id() == *id && *id != own.id())
                .then_some(host)
        });
        accepting.collect()
    }

    pub(super) fn leaders(&self) -> Vec<Host> {
        let leading = self
            .running
            .iter()
            .filter(|(host, it)| it.leader == Some(**host));
        leading.map(|(host, _)| *host).collect()
    }

    /// The leader of `cluster`, if `from` reaches it.
    pub(super) fn leader_of(&self, from: Host, cluster: ClusterId) -> Option<Host> {
        let is_wanted = |host: &Host| {
            self.call(from, *host)
                .is_some_and(|it| it.dir.cluster() == cluster)
        };
        self.leaders().into_iter().find(is_wanted)
    }

    /// The leader of the other shard, if the node at `from` reaches it.
    pub(super) fn partner(&self, from: Host) -> Option<Host> {
        self.leader_of(from, self.running[&from].dir.data.shard.as_ref()?.partner)
    }

    /// Commits an entry with this change, on the leader and on the nodes that follow it.
    pub(super) fn commit(&mut self, leader: Host, change: &dyn Fn(&mut Data)) {
        let mut data = self.running[&leader].dir.data.clone();
        data.log.push(self.next_number());
        change(&mut data);
        let history = self
            .histories
            .entry(self.running[&leader].dir.cluster())
            .or_default();
        if data.log.starts_with(&history.log) {
            history.clone_from(&data);
        }
        let predecessors = self.running[&leader].decision.state.predecessors.clone();
        for process in self
            .running
            .values_mut()
            .filter(|it| it.leader == Some(leader))
        {
            process.dir.data = data.clone();
            process.decision.state.predecessors.extend(&predecessors);
        }
    }

    /// Elects the leaders, each of which commits an entry.
    pub(super) fn run_raft(&mut self) {
        self.running.values_mut().for_each(|it| it.leader = None);
        let mut hosts = Vec::from_iter(self.running.keys().copied());
        hosts.sort_by_key(|host| {
            let data = &self.running[host].dir.data;
            // A sole voter with learners goes first. It needs no election timeout, and its heartbeats keep the learners
            // from electing another node.
            let leads_at_once =
                data.membership.voters[0].len() == 1 && data.membership.nodes.len() > 1;
            (leads_at_once, data.version())
        });
        for host in hosts.into_iter().rev() {
            if !self.wins_election(host) {
                continue;
            }
            let log = self.running[&host].dir.data.log.clone();
            let voters = self.running[&host].dir.data.voter_count();
            for peer in self.peers(host).into_iter().chain([host]) {
                let process = self.process(peer);
                let own_voters = process.dir.data.voter_count();
                let keeps_leader = process.leader.is_some() && !outnumber(voters, own_voters);
                if process.decision.voting == Voting::Suspended || keeps_leader {
                    continue;
                }
                if log.starts_with(&process.dir.data.log) {
                    process.leader = Some(host);
                } else if !outnumber(own_voters, voters) {
                    process.evidence.divergence = Some("the leader has another history".into());
                }
            }
            self.commit(host, &|_| ());
        }
    }

    fn wins_election(&self, host: Host) -> bool {
        let candidate = &self.running[&host];
        let Data {
            log, membership, ..
        } = &candidate.dir.data;
        let is_free_voter = |it: &Process| it.leader.is_none() && membership.is_voter(it.dir.id());
        if !is_free_voter(candidate) || candidate.decision.voting == Voting::Suspended {
            return false;
        }
        let grants = |peer: &Host| {
            let voter = &self.running[peer];
            let may_vote = voter.votes_with(candidate) && candidate.votes_with(voter);
            is_free_voter(voter) && may_vote && log.starts_with(&voter.dir.data.log)
        };
        let votes = 1 + self.peers(host).into_iter().filter(grants).count();
        votes > membership.voters[0].len() / 2
    }
}
