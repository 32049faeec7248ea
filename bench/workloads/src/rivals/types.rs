//! The parts `memory` and `disk`: strings, hashes, lists and sorted sets in FirnDB and in Kvrocks.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use super::kvrocks;
use crate::Result;
use crate::cgroup::Cgroup;
use crate::client::{Client, noise};
use crate::crowd::{self, Turns};
use crate::figures::median;
use crate::server::{Server, bytes_below, evict};

const CLIENTS: u32 = 50;
const ROUNDS: usize = 3;
const ROUND_TIME: Duration = Duration::from_millis(700);
/// A compaction that waits for the disk uses no CPU time for much of a second, but has not ended.
const QUIET_TIME: Duration = Duration::from_secs(1);
const QUIET_CPU_MICROS: u64 = 30_000;
const ELEMENT_BYTES: usize = 100;
/// The elements of each collection. One command of the load writes as many strings.
const ELEMENTS: u64 = 20;
const LOAD_PIPELINE: usize = 200;
/// A load in this order visits the keys scattered. It is a prime above any number of keys.
const LOAD_STEP: u64 = 2_654_435_761;

/// How much data the servers have, and how much memory.
#[derive(Clone, Copy)]
pub(super) struct Size {
    memory_mib: u64,
    /// The bytes of the elements of all four types.
    data_mib: u64,
    /// The commands that a client sends at once.
    depths: &'static [usize],
}

pub(super) const IN_MEMORY: Size = Size {
    memory_mib: 512,
    data_mib: 64,
    depths: &[1, 16],
};

/// Each server runs in a cgroup of twice its memory, which limits the page cache too.
pub(super) const ON_DISK: Size = Size {
    memory_mib: 96,
    data_mib: 960,
    depths: &[1],
};

impl Size {
    fn exceeds_memory(self) -> bool {
        self.data_mib > self.memory_mib
    }

    /// The number of collections of each type.
    fn collections(self) -> u64 {
        (self.data_mib << 20) / (4 * ELEMENTS * ELEMENT_BYTES as u64)
    }
}

fn element(key: u64, at: u64) -> String {
    noise(key * ELEMENTS + at, ELEMENT_BYTES)
}

/// The commands that create one collection of each type, and as many strings as each has elements.
fn create(key: u64) -> [String; 4] {
    let all = |part: &dyn Fn(u64) -> String| (0..ELEMENTS).map(part).collect::<String>();
    [
        format!(
            "MSET{}",
            all(&|at| format!(" s:{key:09}:{at} {}", element(key, at)))
        ),
        format!(
            "HSET h:{key:09}{}",
            all(&|at| format!(" f{at} {}", element(key, at)))
        ),
        format!(
            "RPUSH l:{key:09}{}",
            all(&|at| format!(" {}", element(key, at)))
        ),
        format!(
            "ZADD z:{key:09}{}",
            all(&|at| format!(" {at} {}", element(key, at)))
        ),
    ]
}

/// A command on element `at` of a key. The last argument is random.
type Row = fn(u64, u64, u64) -> String;

const READS: [Row; 4] = [
    |key, at, _| format!("GET s:{key:09}:{at}"),
    |key, at, _| format!("HGET h:{key:09} f{at}"),
    |key, at, _| format!("LINDEX l:{key:09} {at}"),
    |key, at, _| format!("ZSCORE z:{key:09} {}", element(key, at)),
];

const WRITES: [Row; 4] = [
    |key, at, new| format!("SET s:{key:09}:{at} {}", element(new, at)),
    |key, at, new| format!("HSET h:{key:09} f{at} {}", element(new, at)),
    |key, at, new| format!("RPUSH l:{key:09} {}", element(new, at)),
    |key, at, new| format!("ZADD z:{key:09} {new} {}", element(key, at)),
];

/// One of the two servers, which keeps its data when it is started again.
struct Contender<'a> {
    program: &'a Path,
    is_firn: bool,
    size: Size,
    dir: tempfile::TempDir,
    cgroup: Option<Cgroup>,
}

impl<'a> Contender<'a> {
    fn new(program: &'a Path, is_firn: bool, size: Size) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let limit = || Cgroup::create((2 * size.memory_mib) << 20, dir.path());
        let cgroup = size.exceeds_memory().then(limit).transpose()?;
        Ok(Self {
            program,
            is_firn,
            size,
            dir,
            cgroup,
        })
    }

    fn start(&self, command: Command, is_synced: bool) -> Result<Server> {
        let dir = self.dir.path();
        let memory_mib = self.size.memory_mib;
        if !self.is_firn {
            let waits_for_disk = self.size.exceeds_memory();
            return kvrocks::start(command, dir, memory_mib, is_synced, waits_for_disk);
        }
        let durability = if is_synced { "sync" } else { "buffered" };
        let memory = format!("{memory_mib}MiB");
        let flags = ["--durability", durability, "--memory", &memory];
        Server::start_command(command, Some(dir), &flags)
    }

    fn start_limited(&self, is_synced: bool) -> Result<Server> {
        let Some(cgroup) = &self.cgroup else {
            return self.start(Command::new(self.program), is_synced);
        };
        evict(self.dir.path())?;
        self.start(cgroup.command(self.program), is_synced)
    }

    /// Returns the size of the directory afterwards, in MiB.
    fn load(&self) -> Result<u64> {
        let server = self.start(Command::new(self.program), false)?;
        let mut client = Client::connect(&server.resp)?;
        let keys = self.size.collections();
        for first in (0..keys).step_by(LOAD_PIPELINE) {
            let numbers = (first..keys).take(LOAD_PIPELINE);
            let commands = numbers.flat_map(|number| create(number * LOAD_STEP % keys));
            client.pipeline(&Vec::from_iter(commands))?;
        }
        settle(&server, self.size)?;
        server.stop()?;
        Ok(bytes_below(self.dir.path()) >> 20)
    }
}

/// Waits for the end of the server's background work, which would otherwise run during the other server's round.
fn settle(server: &Server, size: Size) -> Result {
    server.wait_until_idle()?;
    if !size.exceeds_memory() {
        return Ok(());
    }
    loop {
        let before = server.cpu_micros()?;
        std::thread::sleep(QUIET_TIME);
        if server.cpu_micros()? - before < QUIET_CPU_MICROS {
            return Ok(());
        }
    }
}

/// Thousand commands per second, and the CPU time of each in microseconds, with the background work that they cause.
fn round(server: &Server, size: Size, row: Row, depth: usize) -> Result<[f64; 2]> {
    let keys = size.collections();
    let command = |turns: &mut Turns| {
        row(
            turns.random(keys),
            turns.random(ELEMENTS),
            turns.random(1 << 32),
        )
    };
    let cpu = server.cpu_micros()?;
    let began = Instant::now();
    let counts = crowd::run(server, CLIENTS, None, ROUND_TIME, |client, turns| {
        let mut count = 0;
        while turns.wait() {
            client.pipeline(&Vec::from_iter((0..depth).map(|_| command(turns))))?;
            count += depth;
        }
        Ok(count)
    })?;
    let count = counts.iter().sum::<usize>() as f64;
    let thousands = count / began.elapsed().as_secs_f64() / 1e3;
    settle(server, size)?;
    Ok([thousands, (server.cpu_micros()? - cpu) as f64 / count])
}

fn compare(servers: &[Server; 2], size: Size, row: Row, remark: &str) -> Result {
    let example = row(0, 0, 0);
    let name = example.split(' ').next().unwrap_or_default();
    for &depth in size.depths {
        let mut results = [Vec::new(), Vec::new()];
        for _ in 0..ROUNDS {
            for (server, results) in servers.iter().zip(&mut results) {
                results.push(round(server, size, row, depth)?);
            }
        }
        let [[own_rate, own_cpu], [rate, cpu]] =
            results.map(|runs| [0, 1].map(|at| median(runs.iter().map(|run| run[at]).collect())));
        println!(
            "| `{name}`{remark} | {depth} | {own_rate:.1}k, {own_cpu:.1} | {rate:.1}k, {cpu:.1} | {:.1}x |",
            own_rate / rate
        );
    }
    Ok(())
}

pub(super) fn run(firn: &Path, kvrocks: &Path, size: Size) -> Result {
    let firn = Contender::new(firn, true, size)?;
    let kvrocks = Contender::new(kvrocks, false, size)?;
    println!(
        "{} MiB of elements take {} MiB in FirnDB and {} MiB in Kvrocks.\n",
        size.data_mib,
        firn.load()?,
        kvrocks.load()?
    );
    println!("| Command | Pipeline | FirnDB | Kvrocks | Ratio |\n|---|---|---|---|---|");
    for is_synced in [false, true] {
        let servers = [
            firn.start_limited(is_synced)?,
            kvrocks.start_limited(is_synced)?,
        ];
        for server in &servers {
            for row in READS {
                round(server, size, row, size.depths[size.depths.len() - 1])?;
            }
        }
        if is_synced {
            WRITES
                .iter()
                .try_for_each(|row| compare(&servers, size, *row, " with fsync"))?;
        } else {
            READS
                .iter()
                .chain(&WRITES)
                .try_for_each(|row| compare(&servers, size, *row, ""))?;
        }
        servers.into_iter().try_for_each(Server::stop)?;
    }
    Ok(())
}
