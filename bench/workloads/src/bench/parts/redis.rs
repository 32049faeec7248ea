//! Redis commands on strings and collections, in memory and beyond it.

use super::limited::Store;
use crate::Result;
use crate::bench::clients::{LOAD_CLIENTS, Pace, Workload, load};
use crate::bench::options::Options;
use crate::bench::results::{CPU, RATE, Results};
use crate::bench::session::{Protocol, Session, VALUE_BYTES, check, shuffled, value};
use crate::bench::systems::{KVROCKS, REDIS, Settings, System, VALKEY};
use crate::client::scatter;

const CLIENTS: u64 = 50;
const PIPELINE: u64 = 16;
/// The elements of each collection.
const ELEMENTS: u64 = 20;
/// A group is a hash, a list, a sorted set, and as many strings as each has elements.
const GROUP_BYTES: u64 = 4 * ELEMENTS * VALUE_BYTES as u64;
const IN_MEMORY_BYTES: u64 = 40_000_000;
const BEYOND_MEMORY_BYTES: u64 = 640 << 20;
const GROUPS_PER_PIPELINE: u64 = 20;
const WARMING_READS: u64 = 30_000;

/// Reads expect the loaded values, so they are measured before the writes to their type.
#[derive(Clone, Copy, Debug)]
enum Command {
    Get,
    Hget,
    /// In one sorted set with a member for each string.
    Zrank,
    Set,
    Hset,
    Rpush,
    Zadd,
}

impl Command {
    /// A command on a random element, and a text that its reply must hold.
    fn make(self, random: u64, groups: u64) -> (String, String) {
        const INTEGER: &str = ":";
        let number = scatter(random, groups * ELEMENTS);
        let group = number / ELEMENTS;
        let at = number % ELEMENTS;
        match self {
            Self::Get => (format!("GET s:{group:09}:{at}"), value(number)),
            Self::Hget => (format!("HGET h:{group:09} f{at}"), value(number)),
            Self::Zrank => (format!("ZRANK ranking m{number}"), format!(":{number}\r")),
            Self::Set => (
                format!("SET s:{group:09}:{at} {}", value(random)),
                "+OK".into(),
            ),
            Self::Hset => (
                format!("HSET h:{group:09} f{at} {}", value(random)),
                ":0".into(),
            ),
            Self::Rpush => (
                format!("RPUSH l:{group:09} {}", value(random)),
                INTEGER.into(),
            ),
            Self::Zadd => (
                format!("ZADD z:{group:09} {random} {}", value(number)),
                ":0".into(),
            ),
        }
    }
}

fn create(group: u64) -> [String; 4] {
    let mut strings = "MSET".to_owned();
    let mut hash = format!("HSET h:{group:09}");
    let mut list = format!("RPUSH l:{group:09}");
    let mut sorted = format!("ZADD z:{group:09}");
    for at in 0..ELEMENTS {
        let element = value(group * ELEMENTS + at);
        strings += &format!(" s:{group:09}:{at} {element}");
        hash += &format!(" f{at} {element}");
        list += &format!(" {element}");
        sorted += &format!(" {at} {element}");
    }
    [strings, hash, list, sorted]
}

struct Data<'a> {
    options: &'a Options,
    groups: u64,
    warming_reads: u64,
}

impl<'a> Data<'a> {
    fn new(options: &'a Options, bytes: u64) -> Self {
        let groups = (options.sized(bytes) / GROUP_BYTES).next_multiple_of(GROUPS_PER_PIPELINE);
        Self {
            options,
            groups,
            warming_reads: options.sized(WARMING_READS),
        }
    }

    fn load(&self, system: &System) -> Result {
        load(
            system,
            LOAD_CLIENTS,
            self.groups / GROUPS_PER_PIPELINE,
            &|session, nth| {
                let positions = nth * GROUPS_PER_PIPELINE..(nth + 1) * GROUPS_PER_PIPELINE;
                let groups = positions.map(|position| shuffled(position, self.groups));
                session
                    .commands(&Vec::from_iter(groups.flat_map(create)))
                    .map(drop)
            },
        )
    }

    fn load_ranking(&self, system: &System) -> Result {
        load(system, LOAD_CLIENTS, self.groups, &|session, group| {
            let numbers = group * ELEMENTS..(group + 1) * ELEMENTS;
            let members = String::from_iter(numbers.map(|number| format!(" {number} m{number}")));
            session
                .commands(&[format!("ZADD ranking{members}")])
                .map(drop)
        })
    }

    /// Kvrocks is the last.
    fn start_all(&self, settings: Settings<'_>) -> Result<Vec<System>> {
        let mut systems = Vec::new();
        for kind in self
            .options
            .kinds(Protocol::Resp, &[REDIS, VALKEY, KVROCKS])
        {
            let system = System::start(kind, settings)?;
            self.load(&system)?;
            system.flush()?;
            systems.push(system);
        }
        Ok(systems)
    }

    fn compare(
        &self,
        systems: &[System],
        command: Command,
        depth: u64,
        remark: &str,
        results: &mut Results,
    ) -> Result {
        let mut name = format!("`{command:?}`").to_uppercase();
        if depth > 1 {
            name += " pipelined";
        }
        name += remark;
        let request = &|session: &mut Session, random| {
            let made = (0..depth).map(|at| command.make(random + at, self.groups));
            let (commands, expected): (Vec<_>, Vec<_>) = made.unzip();
            check(&session.commands(&commands)?, expected)
        };
        let workload = Workload {
            name: &name,
            clients: CLIENTS,
            operations: depth,
            metrics: &[RATE, CPU],
            request,
        };
        if matches!(command, Command::Get | Command::Hget) {
            for system in systems {
                workload.run(system, Pace::Count(self.warming_reads / depth))?;
            }
        }
        workload.compare(systems, self.options, results)
    }
}

pub(super) fn in_memory(options: &Options, results: &mut Results) -> Result {
    let data = Data::new(options, IN_MEMORY_BYTES);
    let mut systems = data.start_all(Settings::buffered())?;
    data.compare(&systems, Command::Get, 1, "", results)?;
    for command in [
        Command::Get,
        Command::Set,
        Command::Hset,
        Command::Rpush,
        Command::Zadd,
    ] {
        data.compare(&systems, command, PIPELINE, "", results)?;
    }
    // Kvrocks would need many turns' time for one pipeline of each client.
    systems.pop();
    for system in &systems {
        data.load_ranking(system)?;
        system.flush()?;
    }
    data.compare(&systems, Command::Zrank, PIPELINE, "", results)?;
    drop(systems);
    let systems = data.start_all(Settings::synced(CLIENTS))?;
    for depth in [1, PIPELINE] {
        data.compare(&systems, Command::Set, depth, ", fsync", results)?;
    }
    Ok(())
}

pub(super) fn beyond_memory(options: &Options, results: &mut Results) -> Result {
    let data = Data::new(options, BEYOND_MEMORY_BYTES);
    let stores = Store::all(options)?;
    let mut systems = Vec::new();
    for store in &stores {
        systems.push(store.load_and_start(CLIENTS, &|system| data.load(system))?);
    }
    for command in [Command::Hget, Command::Hset, Command::Rpush, Command::Zadd] {
        data.compare(&systems, command, 1, "", results)?;
    }
    Ok(())
}
