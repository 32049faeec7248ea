//! The settings whose default, `auto`, follows the [`Machine`].
//!
//! Each takes a share of the memory limit, and most have an upper bound. The shares leave room for the allocator,
//! the page cache, and the copies that a request's body passes through on its way to the disk.

use firn_api::size;

use crate::config::Config;
use crate::config::machine::Machine;
use crate::config::settings::SETTINGS;
use crate::config::typed::AUTO;

const MIB: u64 = 1 << 20;
/// The smallest value of `memory`.
pub(super) const MIN_MEMORY_BYTES: u64 = 8 * MIB;
/// The default of `memory` is capped at this size, or at `1 / LARGE_LIMIT_PER_MEMORY` of the machine's memory limit if
/// that is more. The page cache uses the rest.
const USUAL_MEMORY_BYTES: u64 = 512 * MIB;
const LARGE_LIMIT_PER_MEMORY: u64 = 16;
/// The smallest value that `auto` gives to `limits.value_bytes` and `limits.body_bytes`.
pub(super) const MIN_BODY_BYTES: u64 = MIB;
/// One background thread flushes while another compacts.
pub(super) const MIN_BACKGROUND_THREADS: u64 = 2;
const MAX_BACKGROUND_THREADS: u64 = 16;
/// By default, `threads.cluster` is the number of CPUs divided by this. Few threads suffice, because a leader has few
/// busy connections to other nodes.
const CPUS_PER_CLUSTER_THREAD: u64 = 4;
const MAX_CLUSTER_THREADS: u64 = 5;
/// The upper bound of the settings for threads.
pub(super) const MAX_THREADS: u64 = 1_024;
/// By default there is at most one background thread for this many bytes of `memory`, so that the buffers of
/// compactions stay a small part of it.
const MEMORY_PER_BACKGROUND_THREAD: u64 = 32 * MIB;
/// Memory that no setting accounts for: the program and its fixed buffers, on a server and on a cluster node.
const SERVER_OVERHEAD_BYTES: u64 = 32 * MIB;
const NODE_OVERHEAD_BYTES: u64 = 96 * MIB;
/// By default, the largest request body is the machine's memory limit divided by this.
const LIMIT_PER_BODY: u64 = 32;
/// By default, one in this many connections may wait for a lock.
const CONNECTIONS_PER_WAITER: u64 = 4;
/// The default connection limit allows one connection for this many bytes of the memory limit. That is several times
/// what an idle connection takes.
const LIMIT_PER_CONNECTION: u64 = 64 << 10;
/// What a stalled watch holds outside of `limits.inflight_bytes`.
const WATCH_BYTES: u64 = MIB;
const MIN_WATCHES: u64 = 8;
const MIN_QUEUE_BYTES: u64 = 16 * MIB;

impl Machine {
    fn limit_bytes(&self) -> u64 {
        self.memory.as_ref().map_or(u64::MAX, |limit| limit.bytes)
    }

    /// Returns `count` eighths of (the memory limit minus `overhead_bytes`), rounded down to whole MiB.
    fn eighths(&self, count: u64, overhead_bytes: u64) -> u64 {
        self.limit_bytes().saturating_sub(overhead_bytes) / 8 * count / MIB * MIB
    }

    fn memory_bytes_after(&self, overhead_bytes: u64) -> u64 {
        let known_limit = self.memory.as_ref().map_or(0, |limit| limit.bytes);
        let large_bytes = known_limit / LARGE_LIMIT_PER_MEMORY / MIB * MIB;
        self.eighths(3, overhead_bytes)
            .clamp(MIN_MEMORY_BYTES, USUAL_MEMORY_BYTES.max(large_bytes))
    }

    /// The default of `memory` on a standalone server, in bytes.
    pub fn default_memory_bytes(&self) -> u64 {
        self.memory_bytes_after(SERVER_OVERHEAD_BYTES)
    }

    /// The largest `memory` that leaves room for requests and the page cache, in bytes.
    pub fn max_memory_bytes(&self) -> u64 {
        self.eighths(6, 0)
    }

    /// The engine's default options on this machine, for a command that opens a store without a server.
    pub fn engine_options(&self) -> firn_engine::Options {
        firn_engine::Options {
            memory_bytes: usize::try_from(self.default_memory_bytes()).unwrap_or(usize::MAX),
            ..firn_engine::Options::default()
        }
    }
}

fn set_if_auto(setting: &mut u64, value: u64) {
    if *setting == AUTO {
        *setting = value;
    }
}

impl Config {
    /// Replaces each `auto` by its value on `machine`, and adds a note if the result cannot fit. Returns the replaced
    /// settings as `key=value`.
    pub fn fit(&mut self, machine: &Machine) -> Vec<String> {
        let automatic: Vec<_> = SETTINGS
            .iter()
            .filter(|setting| setting.default == "auto" && (setting.get)(self) == "auto")
            .collect();
        let overhead = if self.peer_addr.is_some() {
            NODE_OVERHEAD_BYTES
        } else {
            SERVER_OVERHEAD_BYTES
        };
        set_if_auto(&mut self.memory_bytes, machine.memory_bytes_after(overhead));
        let limits = &mut self.limits;
        let body =
            (machine.limit_bytes() / LIMIT_PER_BODY / MIB * MIB).clamp(MIN_BODY_BYTES, 64 * MIB);
        set_if_auto(&mut limits.value_bytes, body);
        // Make a batch large enough for one value of the configured maximum size, up to 64 MiB.
        let batch = body.max(limits.value_bytes.min(64 * MIB));
        set_if_auto(&mut limits.body_bytes, batch);
        let largest = limits.value_bytes.max(limits.body_bytes);
        let inflight = machine
            .eighths(1, overhead)
            .clamp(2 * body, 256 * MIB)
            .max(largest);
        set_if_auto(&mut limits.inflight_bytes, inflight);
        let watches = (machine.eighths(3, overhead) / WATCH_BYTES).clamp(MIN_WATCHES, 1_000);
        set_if_auto(&mut limits.watches, watches);
        let connections = (machine.limit_bytes() / LIMIT_PER_CONNECTION).clamp(1, 20_000);
        set_if_auto(&mut self.connections, connections);
        set_if_auto(
            &mut limits.waiters,
            self.connections / CONNECTIONS_PER_WAITER,
        );
        let background = (machine.cpus / 2 + 1)
            .min(self.memory_bytes / MEMORY_PER_BACKGROUND_THREAD)
            .clamp(MIN_BACKGROUND_THREADS, MAX_BACKGROUND_THREADS);
        set_if_auto(&mut self.background_threads, background);
        let resp = machine.cpus.div_ceil(2).clamp(1, MAX_THREADS);
        set_if_auto(&mut self.resp_threads, resp);
        let cluster = (machine.cpus / CPUS_PER_CLUSTER_THREAD).clamp(1, MAX_CLUSTER_THREADS);
        set_if_auto(&mut self.cluster_threads, cluster);
        if let Some(note) = self.memory_warning(machine)
            && !self.notes.contains(&note)
        {
            self.notes.push(note);
        }
        let describe =
            |setting: &super::Setting| format!("{}={}", setting.key, (setting.get)(self));
        // Leave out settings that are still `auto`, such as `resp_mode`, where that is an ordinary value.
        let is_replaced = |setting: &&super::Setting| (setting.get)(self) != "auto";
        automatic
            .into_iter()
            .filter(is_replaced)
            .map(describe)
            .collect()
    }

    /// The size limit of the queue of Raft proposals, and of each queue to a peer. These queues need a limit, because a
    /// request stays in them after its client has given up and released its memory. They do not share the clients'
    /// memory budget, because clients could then stall the replication.
    pub(crate) fn max_queue_bytes(&self) -> u64 {
        // The entries on their way to a follower take up to an eighth of `memory`.
        let needed = MIN_QUEUE_BYTES.max(self.memory_bytes / 8);
        self.limits.inflight_bytes.max(needed)
    }

    /// A warning if `memory` and `limits.inflight_bytes` leave too little of the memory limit.
    fn memory_warning(&self, machine: &Machine) -> Option<String> {
        let limit = machine.memory.as_ref()?;
        let both = self.memory_bytes.saturating_add(self.limits.inflight_bytes);
        if self.memory_bytes <= machine.max_memory_bytes() && both <= machine.eighths(7, 0) {
            return None;
        }
        Some(format!(
            "memory ({}) and limits.inflight_bytes ({}) leave too little of the {}MiB that this process may use ({}), \
             so the kernel may kill the server: lower them, set them to auto, or raise the limit",
            size::print(self.memory_bytes),
            size::print(self.limits.inflight_bytes),
            limit.bytes / MIB,
            limit.source.display()
        ))
    }
}

#[cfg(test)]
mod tests {
    use firn_api::limits::Limits;

    use super::*;
    use crate::config::{MemoryLimit, load};

    fn machine(mib: u64, cpus: u64) -> Machine {
        let memory = Some(MemoryLimit {
            bytes: mib * MIB,
            source: "memory.max".into(),
        });
        Machine { memory, cpus }
    }

    fn fitted(flags: &[(&str, &str)], machine: &Machine) -> Config {
        let flags = flags.iter().map(|&(key, value)| (key.into(), value.into()));
        let mut config = load(None, [], &Vec::from_iter(flags)).unwrap();
        config.fit(machine);
        config.validate().unwrap();
        config
    }

    #[test]
    fn a_large_or_unknown_machine_gets_the_full_defaults() {
        let unknown = Machine {
            memory: None,
            cpus: 2,
        };
        for (machine, memory_mib) in [
            (machine(4_096, 2), 512),
            (machine(16_384, 2), 1_024),
            (machine(1 << 20, 2), 65_536),
            (unknown, 512),
        ] {
            let config = fitted(&[], &machine);
            assert_eq!(config.memory_bytes, memory_mib * MIB);
            assert_eq!(config.limits, Limits::default());
            assert_eq!(config.connections, 20_000);
            assert_eq!((config.background_threads, config.resp_threads), (2, 1));
            assert!(config.notes.is_empty());
        }
    }

    #[test]
    fn a_small_container_gets_shares_of_its_limit() {
        let derived = Config::default().fit(&machine(256, 16)).join(" ");
        assert_eq!(
            derived,
            "memory=84MiB threads.background=2 threads.resp=8 threads.cluster=4 limits.value_bytes=8MiB \
             limits.body_bytes=8MiB limits.inflight_bytes=28MiB limits.watches=84 limits.waiters=1024 \
             limits.connections=4096"
        );
        let node = fitted(&[("peer_addr", "127.0.0.1:1")], &machine(256, 2));
        assert_eq!(node.memory_bytes, 60 * MIB);
        assert_eq!(node.max_queue_bytes(), 20 * MIB);
        assert_eq!(node.limits.inflight_bytes, 20 * MIB);
        for mib in 0..3_000 {
            let config = fitted(&[], &machine(mib, 1));
            assert!(mib < 16 || config.notes.is_empty(), "{mib}");
        }
    }

    #[test]
    fn threads_follow_the_cpus() {
        for (cpus, threads) in [
            (1, [2, 1, 1]),
            (4, [3, 2, 1]),
            (16, [9, 8, 4]),
            (96, [16, 48, 5]),
        ] {
            let config = fitted(&[], &machine(8_192, cpus));
            let fitted = [
                config.background_threads,
                config.resp_threads,
                config.cluster_threads,
            ];
            assert_eq!(fitted, threads);
        }
    }

    #[test]
    fn explicit_values_stay_and_get_a_warning_if_they_cannot_fit() {
        let small = machine(256, 2);
        let config = fitted(&[("limits.value_bytes", "100MiB")], &small);
        assert_eq!(config.limits.inflight_bytes, 100 * MIB);
        assert_eq!(config.limits.body_bytes, 64 * MIB);
        assert!(fitted(&[("memory", "192MiB")], &small).notes.is_empty());
        for flag in [("memory", "193MiB"), ("limits.inflight_bytes", "256MiB")] {
            let mut config = fitted(&[flag], &small);
            assert!(config.fit(&small).is_empty());
            assert_eq!(config.notes.len(), 1);
            assert!(config.notes[0].contains(flag.1) && config.notes[0].contains("memory.max"));
        }
    }
}
