//! The parts of the benchmark. `docs/benchmarks.md` states their sizes and settings, so change it with them.

mod api;
pub(super) mod client;
mod cluster;
mod demos;
pub(super) mod embedded;
mod limited;
mod load;
mod outgrow;
pub(super) mod overload;
mod redis;
mod restart;
mod search;
mod sustained;
mod ycsb;
mod zipf;

use super::options::Options;
use super::results::Results;
use super::systems::{ETCD, KVROCKS, REDIS, Rival, SQLITE, VALKEY};
use crate::Result;
use Need::{Cgroup, Engines, OpenFiles, OverloadTools, Program};

pub(super) enum Need {
    Program(Rival),
    Cgroup,
    OpenFiles,
    OverloadTools,
    Engines,
}

pub(super) struct Part {
    pub(super) name: &'static str,
    /// Of its section in the page.
    pub(super) heading: &'static str,
    pub(super) needs: &'static [Need],
    pub(super) run: fn(&Options, &mut Results) -> Result,
}

pub(super) static PARTS: [Part; 14] = [
    Part {
        name: "api",
        heading: "One server",
        needs: &[Program(ETCD)],
        run: api::run,
    },
    Part {
        name: "sustained",
        heading: "Ten minutes of writes",
        needs: &[Program(KVROCKS), Cgroup],
        run: sustained::run,
    },
    Part {
        name: "load",
        heading: "Under load",
        needs: &[Program(REDIS), Program(KVROCKS), Program(ETCD)],
        run: load::run,
    },
    Part {
        name: "overload",
        heading: "Overload",
        needs: &[OpenFiles, OverloadTools],
        run: overload::run,
    },
    Part {
        name: "ycsb",
        heading: "YCSB",
        needs: &[Program(KVROCKS), Cgroup],
        run: ycsb::run,
    },
    Part {
        name: "client",
        heading: "Through our client",
        needs: &[Cgroup],
        run: client::run,
    },
    Part {
        name: "outgrow",
        heading: "Data larger than memory",
        needs: &[Program(KVROCKS), Cgroup],
        run: outgrow::run,
    },
    Part {
        name: "restart",
        heading: "Restart and space",
        needs: &[Program(REDIS), Program(KVROCKS), Program(ETCD)],
        run: restart::run,
    },
    Part {
        name: "cluster",
        heading: "Three nodes",
        needs: &[Program(ETCD)],
        run: cluster::run,
    },
    Part {
        name: "redis",
        heading: "Redis protocol",
        needs: &[Program(REDIS), Program(VALKEY), Program(KVROCKS)],
        run: redis::in_memory,
    },
    Part {
        name: "collections",
        heading: "Collections beyond memory",
        needs: &[Program(KVROCKS), Cgroup],
        run: redis::beyond_memory,
    },
    Part {
        name: "search",
        heading: "Search",
        needs: &[Program(SQLITE)],
        run: search::run,
    },
    Part {
        name: "embedded",
        heading: "Embedded",
        needs: &[Engines],
        run: embedded::run,
    },
    Part {
        name: "demos",
        heading: "Demos",
        needs: &[],
        run: demos::run,
    },
];
