//! One run: builds a store, and then runs random operator commands on it.
//!
//! The operator avoids only the two mistakes that the manual lists as undetectable:
//!
//! * Starting a plain copy of a node on a host that cannot reach the original.
//! * Running a drill at a member's address, if the drill has neither `--clone` nor `--replace` and cannot reach its
//!   original.

use std::collections::{BTreeMap, BTreeSet};

use firn_cluster::replacement::{Answer, Answers};
use firn_cluster::{
    ClusterId, FIRST_NODE, Identity, Intent, NEVER, Reason, Replacement, Roster, Settings, State,
    Verdict,
};
use firn_io::fs::mem::MemFs;
use firn_io::rng::Rng;
use firn_replica::{Membership, NodeId};

use crate::drills::judge::{Judge, Succession};
use crate::drills::world::{Data, Dir, HOSTS, Host, Shard, World, host_of, member_at};

/// The `cluster_id` setting. All clusters that set one use the same value, as if their configuration file was copied.
const SHARED_SETTING: ClusterId = ClusterId(1);
const STEPS: usize = 40;
/// The ticks that run after each command: enough to query the members, elect a leader and deliver the resulting calls.
const SETTLING_TICKS: usize = 3;
const INTENTS: [Intent; 5] = [
    Intent::Unstated,
    Intent::Unstated,
    Intent::Unstated,
    Intent::Replace,
    Intent::Force,
];

/// How often each command and each state has occurred.
pub type Counts = BTreeMap<&'static str, u64>;

struct Operator<'a> {
    rng: Rng,
    world: World,
    judge: Judge,
    /// Disk snapshots of nodes. They also serve as the backups.
    snapshots: Vec<Dir>,
    /// Data directories that were displaced from their hosts. The operator may later start one again.
    shelf: Vec<Dir>,
    /// Drills that were started without `--clone` or `--replace`, and could not reach their original. The operator only
    /// stops and starts them.
    blind: BTreeSet<ClusterId>,
    /// One of the two shards, whose catalog the model takes as the truth. It is never recovered or rolled back.
    witness: Option<ClusterId>,
    counts: &'a mut Counts,
    history: Vec<String>,
    failure: Result<(), String>,
}

/// Runs one seed. Odd seeds have two shards.
///
/// # Errors
/// The rule that was broken, and the commands that led there.
pub fn run(seed: u64, counts: &mut Counts) -> Result<(), String> {
    let mut operator = Operator {
        rng: Rng::new(seed),
        world: World::default(),
        judge: Judge::default(),
        snapshots: Vec::new(),
        shelf: Vec::new(),
        blind: BTreeSet::new(),
        witness: None,
        counts,
        history: Vec::new(),
        failure: Ok(()),
    };
    operator.build_store(seed % 2 == 1);
    for _ in 0..STEPS {
        if operator.step().is_some() {
            operator.settle();
        }
    }
    operator.bring_all_back();
    operator.failure.map_err(|failure| {
        format!(
            "seed {seed}: {failure}, after: {}",
            operator.history.join(", ")
        )
    })
}

fn alone(node: NodeId, host: Host) -> Membership {
    Membership {
        voters: vec![[node].into()],
        nodes: [(node, member_at(host))].into(),
    }
}

impl Operator<'_> {
    fn record(&mut self, command: &'static str, host: Host) {
        *self.counts.entry(command).or_default() += 1;
        if self.failure.is_ok() {
            self.history.push(format!("{command} {host}"));
        }
    }

    fn require(&mut self, checked: Result<(), String>) {
        if self.failure.is_ok() {
            self.failure = checked;
        }
    }

    fn choose<T: Copy>(&mut self, items: &[T]) -> Option<T> {
        (!items.is_empty()).then(|| items[self.rng.index(items.len())])
    }

    fn settle(&mut self) {
        for _ in 0..SETTLING_TICKS {
            self.world.run_raft();
            let checked = self.judge.check_forks(&self.world);
            self.require(checked);
            self.world.deliver_calls();
            let hosts = Vec::from_iter(self.world.running.keys().copied());
            hosts.iter().for_each(|host| self.world.gather(*host));
            let checked = self.judge.check_fences(&self.world);
            self.require(checked);
            for host in hosts {
                let decision = &self.world.running[&host].decision;
                let name = match &decision.verdict {
                    Verdict::Fenced(fence) => fence.reason.name(),
                    other => other.name(),
                };
                *self.counts.entry(name).or_default() += 1;
                if decision.state.refusal().is_some() {
                    self.world.stop(host);
                }
            }
        }
        self.require(self.judge.check_writers(&self.world));
    }

    fn build_store(&mut self, has_shards: bool) {
        let first = self.found(0);
        self.settle();
        for host in 1..=self.rng.index(4) {
            self.join(host, 0, State::default());
            self.settle();
        }
        if !has_shards {
            return;
        }
        let second = self.found(HOSTS - 1);
        self.settle();
        for (number, own, partner) in [(0, first, second), (1, second, first)] {
            let leader = self.world.leader_of(0, own).unwrap();
            self.world.commit(leader, &|data| {
                data.shard = Some(Shard {
                    number,
                    is_suspended: false,
                    partner,
                })
            });
        }
        self.witness = self.choose(&[first, second, second]);
        self.settle();
    }

    /// Runs one random command. Returns `None` if it does not apply or changes no node.
    fn step(&mut self) -> Option<()> {
        let host = self.rng.index(HOSTS);
        let running = self.choose(&Vec::from_iter(self.world.running.keys().copied()));
        let stopped = self.choose(&Vec::from_iter(self.world.stopped.keys().copied()));
        let free = Vec::from_iter((0..HOSTS).filter(|it| !self.world.running.contains_key(it)));
        // Prefer low-numbered hosts. They are the first to be retired, so this makes address reuse likely.
        let free = self.choose(&free).min(self.choose(&free));
        let writer = self.choose(&self.writers());
        match self.rng.index(28) {
            0 => {
                self.record("stop", running?);
                self.world.stop(running?);
            }
            1 | 2 => self.start(stopped?),
            3 => self.cut_power(running?),
            4 => {
                self.record("cut off", host);
                self.world.sides[host] = true;
            }
            5 => {
                self.record("heal", host);
                self.world.sides = [false; HOSTS];
            }
            6 | 7 => self.join(free?, writer?, State::default())?,
            8 | 9 => self.remove(writer?)?,
            10..=12 => {
                let copy = self.copy_of(running?)?;
                self.record("snapshot", running?);
                self.snapshots.push(copy);
                return None;
            }
            13 => self.start_copy(running?, free?)?,
            14 => self.roll_back()?,
            15 | 16 => {
                let intent = self.choose(&INTENTS)?;
                self.restore(free?, intent)?;
            }
            17 => self.restore(free?, Intent::Clone)?,
            18 => {
                let survivor = self.choose(&[running, stopped])??;
                self.recover_in_place(survivor)?;
            }
            19 => {
                let snapshot = self.snapshot()?;
                self.recover(snapshot, free?)?;
            }
            20 => self.revive()?,
            21 => self.repair()?,
            22 => self.resume(stopped?)?,
            23 | 24 => self.reuse_seed_host(running?)?,
            25 => self.promote(writer?)?,
            26 => self.roll_back()?,
            _ => drop(self.found(free?)),
        }
        Some(())
    }

    /// The hosts of the leaders that accept membership changes.
    fn writers(&self) -> Vec<Host> {
        let mut leaders = self.world.leaders();
        leaders.retain(|host| {
            let process = &self.world.running[host];
            process.is_serving() && !self.blind.contains(&process.dir.cluster())
        });
        leaders
    }

    fn snapshot(&mut self) -> Option<Dir> {
        let at = self.rng.index(self.snapshots.len().max(1));
        self.snapshots.get(at).map(Dir::copy)
    }

    fn copy_of(&self, host: Host) -> Option<Dir> {
        let process = &self.world.running[&host];
        process.dir.store(process.decision.state.clone());
        (!self.blind.contains(&process.dir.cluster())).then(|| process.dir.copy())
    }

    /// Puts a directory on a host in place of the one there, and starts it.
    fn install(&mut self, host: Host, dir: Dir, is_new: bool) {
        self.world.stop(host);
        let old = self.world.stopped.insert(host, dir);
        self.shelf
            .extend(old.filter(|old| old.home == host && !self.blind.contains(&old.cluster())));
        self.world.start(host, is_new);
    }

    fn new_dir(&mut self, host: Host, identity: Identity, cluster_id: Option<ClusterId>) -> Dir {
        Dir {
            disk: MemFs::new(),
            settings: Settings {
                identity,
                cluster_id,
                has_join: false,
                is_standby: false,
            },
            join: None,
            home: host,
            is_rolled_back: false,
            data: Data {
                membership: alone(identity.node, host),
                ..Data::default()
            },
        }
    }

    fn found(&mut self, host: Host) -> ClusterId {
        self.record("found", host);
        let random = ClusterId(self.rng.next_u64());
        let setting = self.rng.one_in(3).then_some(SHARED_SETTING);
        let cluster = ClusterId::of_new_cluster(setting, random);
        let dir = self.new_dir(
            host,
            Identity {
                cluster,
                node: FIRST_NODE,
            },
            setting,
        );
        self.install(host, dir, true);
        cluster
    }

    fn start(&mut self, host: Host) {
        self.record("start", host);
        self.world.start(host, false);
    }

    /// Stops a whole cluster, whose machines then boot at different speeds.
    fn cut_power(&mut self, host: Host) {
        self.record("power cut", host);
        let mut hosts = self.world.peers(host);
        hosts.push(host);
        hosts.iter().for_each(|host| self.world.stop(*host));
        for host in hosts {
            self.world.start(host, false);
            self.settle();
        }
    }

    /// Joins through the node at `seed`. A member at the same address is replaced.
    fn join(&mut self, host: Host, seed: Host, mut state: State) -> Option<()> {
        let member = self.world.call(host, seed)?;
        let leader = member.leader?;
        let settings = member.dir.settings;
        let cluster = settings.identity.cluster;
        if let Some(old) = member.dir.data.node_at(host) {
            self.judge.removed.insert((cluster, old));
            self.world.commit(leader, &|data| data.remove(old));
        }
        self.record("join", host);
        let node = FIRST_NODE + self.world.next_number();
        self.world.commit(leader, &|data| {
            drop(data.membership.nodes.insert(node, member_at(host)))
        });
        let mut dir = self.new_dir(host, Identity { cluster, node }, settings.cluster_id);
        dir.data = self.world.running[&leader].dir.data.clone();
        dir.join = Some(seed);
        dir.settings.has_join = true;
        dir.settings.is_standby = self.rng.one_in(4);
        state.standby_ms = dir.settings.is_standby.then_some(NEVER + 1);
        state.fence = None;
        dir.store(state);
        self.install(host, dir, true);
        Some(())
    }

    fn remove(&mut self, leader: Host) -> Option<()> {
        let nodes = Vec::from_iter(
            self.world.running[&leader]
                .dir
                .data
                .membership
                .nodes
                .keys()
                .copied(),
        );
        let node = self.choose(&nodes).min(self.choose(&nodes))?;
        let dir = &self.world.running[&leader].dir;
        let host = host_of(&dir.data.membership.nodes[&node].address);
        let mut remaining = dir.data.membership.voters[0].clone();
        remaining.remove(&node);
        let following = self
            .world
            .running
            .values()
            .filter(|it| it.leader == Some(leader));
        if following
            .filter(|it| remaining.contains(&it.dir.id()))
            .count()
            <= remaining.len() / 2
        {
            return None;
        }
        self.judge.removed.insert((dir.cluster(), node));
        self.record("remove", host);
        self.world.commit(leader, &|data| data.remove(node));
        if !self.rng.one_in(3) {
            self.world.stop(host);
        }
        Some(())
    }

    /// Makes voters of the standbys that follow a leader, as in a move of regions. Takes a snapshot first.
    fn promote(&mut self, leader: Host) -> Option<()> {
        self.snapshots.push(self.copy_of(leader)?);
        self.record("promote", leader);
        let following = self
            .world
            .running
            .values()
            .filter(|it| it.leader == Some(leader));
        let nodes = Vec::from_iter(following.map(|it| it.dir.id()));
        self.world
            .commit(leader, &|data| data.membership.voters[0].extend(&nodes));
        Some(())
    }

    fn start_copy(&mut self, original: Host, host: Host) -> Option<()> {
        self.world.call(host, original)?;
        let copy = self.copy_of(original)?;
        self.record("start a copy", host);
        self.install(host, copy, false);
        Some(())
    }

    /// Whether one of the `blind` drills occupies an address at which `dir` expects a member.
    fn lists_blind_drill(&self, dir: &Dir) -> bool {
        let running = self.world.running.values().map(|it| &it.dir);
        let mut drills = running
            .chain(self.world.stopped.values())
            .filter(|it| self.blind.contains(&it.cluster()));
        drills.any(|drill| dir.data.node_at(drill.home).is_some())
    }

    fn roll_back(&mut self) -> Option<()> {
        let mut snapshot = self.snapshot()?;
        if self.witness == Some(snapshot.cluster()) || self.lists_blind_drill(&snapshot) {
            return None;
        }
        self.record("roll back", snapshot.home);
        snapshot.is_rolled_back = true;
        self.install(snapshot.home, snapshot, false);
        Some(())
    }

    fn revive(&mut self) -> Option<()> {
        self.rng.shuffle(&mut self.shelf);
        let dir = self
            .shelf
            .pop()
            .filter(|dir| !self.lists_blind_drill(dir))?;
        self.record("revive", dir.home);
        self.install(dir.home, dir, false);
        Some(())
    }

    /// Records for the checker whether the new cluster `new` at `host` is intended to replace its original. Returns
    /// `None` if creating it would be one of the undetectable mistakes.
    fn record_intent(&mut self, host: Host, plan: &Replacement, new: ClusterId) -> Option<()> {
        let original = plan.cluster;
        let of_original = self
            .world
            .running
            .iter()
            .filter(|(_, it)| it.dir.cluster() == original);
        let serving = Vec::from_iter(
            of_original
                .filter(|(_, it)| it.is_serving())
                .map(|(at, _)| *at),
        );
        let known = Vec::from_iter(plan.members.0.iter().map(|old| host_of(&old.peer)));
        let can_ask = serving
            .iter()
            .any(|at| known.contains(at) && self.world.call(host, *at).is_some());
        let is_meant = match plan.intent {
            Intent::Clone => return Some(()),
            Intent::Force => true,
            Intent::Replace => !can_ask,
            // Without a flag, a replacement is intended if the original serves nowhere. For a recovery, it is enough
            // that the surviving node cannot reach it.
            Intent::Unstated => serving.is_empty() || plan.position.is_some() && !can_ask,
        };
        if is_meant {
            self.judge.given_up.insert(original);
            let notified = if plan.is_stated() { known } else { Vec::new() };
            self.judge
                .successions
                .insert(new, Succession { original, notified });
        } else if !can_ask {
            let mut dirs = self
                .world
                .running
                .values()
                .map(|it| &it.dir)
                .chain(self.world.stopped.values());
            if dirs.any(|dir| dir.cluster() == original && dir.data.node_at(host).is_some()) {
                return None;
            }
            self.blind.insert(new);
        }
        Some(())
    }

    /// Restores a backup, and starts it with the settings of its original.
    fn restore(&mut self, host: Host, intent: Intent) -> Option<()> {
        let backup = self.snapshot()?;
        let setting = backup.settings.cluster_id;
        let cluster = ClusterId::of_new_cluster(setting, ClusterId(self.rng.next_u64()));
        let members = Roster::of(&backup.data.membership);
        let plan = Replacement {
            cluster: backup.cluster(),
            position: None,
            members,
            intent,
            is_confirmed: false,
        };
        self.record_intent(host, &plan, cluster)?;
        self.record(
            if intent == Intent::Clone {
                "clone"
            } else {
                "restore"
            },
            host,
        );
        let answers = self.ask_by_command(host, &plan);
        let mut state = State::default();
        let outcome = plan.outcome(&answers, None);
        state.note_restore(plan, &outcome);
        let mut dir = self.new_dir(
            host,
            Identity {
                cluster,
                node: FIRST_NODE,
            },
            setting,
        );
        dir.data.log = backup.data.log;
        dir.store(state);
        self.install(host, dir, true);
        let started = self.world.running.get(&host);
        if started.is_some_and(|it| it.decision.state.clone_of.is_some()) {
            // The restore became a clone, and its log tells the operator so. It no longer counts as a replacement.
            self.judge.successions.remove(&cluster);
        }
        Some(())
    }

    /// Asks the old members on behalf of a command-line tool. One time in three the tool lacks the certificates, and
    /// learns only that something is listening.
    fn ask_by_command(&mut self, host: Host, plan: &Replacement) -> Answers {
        if !self.rng.one_in(3) {
            return self.world.ask_original(host, plan);
        }
        let members = plan.members_to_ask().iter();
        let listening = members.filter(|old| self.world.call(host, host_of(&old.peer)).is_some());
        listening.map(|old| (old.node, Answer::Unknown)).collect()
    }

    /// Restores a backup on a retired host that `member` still names in its `join` setting. Half of the time, the host
    /// is unreachable during the restore.
    fn reuse_seed_host(&mut self, member: Host) -> Option<()> {
        let dir = &self.world.running[&member].dir;
        let host = dir.join.filter(|seed| dir.data.node_at(*seed).is_none())?;
        self.snapshots.push(self.copy_of(member)?);
        self.world.stop(host);
        self.settle();
        self.world.sides[host] = self.rng.one_in(2);
        self.restore(host, Intent::Unstated);
        self.world.sides[host] = false;
        Some(())
    }

    fn recover_in_place(&mut self, host: Host) -> Option<()> {
        self.record("stop", host);
        self.world.stop(host);
        self.settle();
        let survivor = self.world.stopped[&host].copy();
        if self.recover(survivor, host).is_none() {
            self.start(host);
        }
        Some(())
    }

    fn recover(&mut self, mut dir: Dir, host: Host) -> Option<()> {
        if self.witness == Some(dir.cluster()) || self.blind.contains(&dir.cluster()) {
            return None;
        }
        let intent = self.choose(&INTENTS)?;
        let mut state = dir.state();
        let plan = state.plan_recovery(
            dir.cluster(),
            Roster::of(&dir.data.membership),
            dir.data.index(),
            intent,
        );
        let cluster = ClusterId(self.rng.next_u64());
        self.record_intent(host, &plan, cluster)?;
        let answers = self.ask_by_command(host, &plan);
        if state.begin_recovery(plan, &answers).is_err() {
            self.record("refused recovery", host);
            return None;
        }
        self.record("recover", host);
        state.finish_recovery();
        dir.store(state);
        dir.settings.identity.cluster = cluster;
        dir.settings.cluster_id = None;
        dir.settings.is_standby = false;
        dir.home = host;
        dir.is_rolled_back = false;
        dir.data.membership = alone(dir.id(), host);
        if let Some(shard) = &mut dir.data.shard {
            shard.is_suspended = true;
        }
        self.install(host, dir, false);
        Some(())
    }

    /// Makes a recovered shard the one that the store uses.
    fn repair(&mut self) -> Option<()> {
        let host = self.world.leaders().into_iter().find(|host| {
            let process = &self.world.running[host];
            process.dir.data.is_suspended() && process.decision.may_call_shards
        })?;
        let other = self.world.partner(host)?;
        self.record("repair", host);
        let cluster = self.world.running[&host].dir.cluster();
        let listed = self.world.running[&other].dir.data.shard.as_ref()?.partner;
        self.judge.given_up.insert(listed);
        self.world.commit(other, &|data| {
            data.shard.as_mut().unwrap().partner = cluster
        });
        // A repair raises the shard's version above every version that the other shard has seen.
        let next = self.world.next_number();
        self.world.commit(host, &|data| {
            data.shard.as_mut().unwrap().is_suspended = false;
            data.repaired_at = next;
        });
        Some(())
    }

    /// Lifts a fence, whether or not its cause has gone.
    fn resume(&mut self, host: Host) -> Option<()> {
        let dir = self
            .world
            .stopped
            .get(&host)
            .filter(|dir| dir.home == host)?;
        let cluster = dir.cluster();
        let mut state = dir.state();
        state.resume(false).ok()??;
        if let Some(plan) = state.pending_replacement() {
            self.record_intent(host, plan, cluster)?;
        }
        self.record("resume", host);
        self.world.stopped[&host].store(state);
        self.world.start(host, false);
        Some(())
    }

    /// Checks rule 3: each fenced node must either resume once nothing else runs, or serve after a rejoin.
    fn bring_all_back(&mut self) {
        self.world.sides = [false; HOSTS];
        let mut fenced = Vec::new();
        for host in 0..HOSTS {
            let process = self.world.running.get(&host);
            let is_fenced =
                process.is_some_and(|it| matches!(it.decision.verdict, Verdict::Fenced(_)));
            self.world.stop(host);
            let mut dir = self.world.stopped.remove(&host);
            if let Some(copy) = dir.as_mut().filter(|dir| dir.home != host) {
                // This copy will be started on its original's host, which amounts to a rollback.
                copy.is_rolled_back = true;
            }
            fenced.extend(dir.filter(|dir| is_fenced || dir.state().fence.is_some()));
        }
        for dir in fenced {
            let host = dir.home;
            let mut state = dir.state();
            let is_back = if self.rng.one_in(2) && state.resume(false).is_ok() {
                self.record("resume", host);
                dir.store(state);
                self.install(host, dir, false);
                self.settle();
                self.world
                    .running
                    .get(&host)
                    .is_some_and(|it| !it.decision.verdict.is_outcast())
            } else {
                self.record("rejoin", host);
                state.begin_erasing(dir.settings.identity, state.is_fenced_as(Reason::Removed));
                state.forget_cluster(dir.settings.identity);
                let seed = (host + 1) % HOSTS;
                self.found(seed);
                self.settle();
                self.join(host, seed, state);
                self.settle();
                self.world
                    .running
                    .get(&host)
                    .is_some_and(|it| it.is_serving())
            };
            self.require(
                is_back
                    .then_some(())
                    .ok_or(format!("host {host} has no way back")),
            );
            self.world.running.clear();
        }
    }
}
