//! The servers that are compared, and their settings.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::options::Build;
use super::results::{OWN, PREVIOUS};
use super::session::{Protocol, Session};
use crate::Result;
use crate::cgroup::Cgroup;
use crate::http::Connection;
use crate::server::{Server, ThreadTimes};

const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Servers are idle when each uses less than [`IDLE_CPU_TIME`] in this interval.
const IDLE_INTERVAL: Duration = Duration::from_millis(60);
const IDLE_CPU_TIME: Duration = Duration::from_millis(4);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq)]
pub(super) struct Rival {
    pub(super) name: &'static str,
    pub(super) program: &'static str,
}

pub(super) const ETCD: Rival = Rival {
    name: "etcd",
    program: "etcd",
};
pub(super) const REDIS: Rival = Rival {
    name: "Redis",
    program: "redis-server",
};
pub(super) const VALKEY: Rival = Rival {
    name: "Valkey",
    program: "valkey-server",
};
pub(super) const KVROCKS: Rival = Rival {
    name: "Kvrocks",
    program: "kvrocks",
};
pub(super) const SQLITE: Rival = Rival {
    name: "SQLite",
    program: "sqlite3",
};

#[derive(Clone, Copy)]
pub(super) enum Kind<'a> {
    Firn(&'a Build, Protocol),
    Rival(Rival),
}

#[derive(Clone, Copy)]
pub(super) struct Settings<'a> {
    /// Whether a write waits for fsync. In etcd it always does.
    pub(super) is_synced: bool,
    pub(super) memory_mib: u64,
    /// The threads of Kvrocks. Each waits for its own fsync or disk read, and then every client needs one.
    pub(super) workers: u64,
    /// A data directory that outlives the server.
    pub(super) dir: Option<&'a Path>,
    pub(super) cgroup: Option<&'a Cgroup>,
}

impl Settings<'_> {
    pub(super) fn synced(clients: u64) -> Self {
        Self {
            is_synced: true,
            memory_mib: 512,
            workers: clients,
            dir: None,
            cgroup: None,
        }
    }

    pub(super) fn buffered() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            is_synced: false,
            ..Self::synced(cpus as u64)
        }
    }

    fn command(&self, program: &Path) -> Command {
        self.cgroup
            .map_or_else(|| Command::new(program), |cgroup| cgroup.command(program))
    }

    /// A rewrite of the log would run in a child process, during the turn of another system.
    fn redis_flags(&self) -> String {
        let fsync = if self.is_synced { "always" } else { "everysec" };
        format!("--appendonly yes --appendfsync {fsync} --auto-aof-rewrite-percentage 0")
    }

    /// Divides the memory as FirnDB does: half for the block cache, and an eighth for each write buffer. The blocks are
    /// smaller than the default of 16 KiB, which suits reads of single keys. Large values go to blob files.
    fn kvrocks_flags(&self) -> String {
        let workers = self.workers;
        let sync = if self.is_synced { "yes" } else { "no" };
        let cache_mib = self.memory_mib / 2;
        let buffer_mib = self.memory_mib / 8;
        format!(
            "--workers {workers} --rocksdb.write_options.sync {sync} --rocksdb.block_cache_size {cache_mib} \
             --rocksdb.write_buffer_size {buffer_mib} --rocksdb.max_write_buffer_number 2 \
             --rocksdb.block_size 4096 --rocksdb.compression lz4 --rocksdb.enable_blob_files yes \
             --rocksdb.wal_ttl_seconds 0 --rocksdb.wal_size_limit_mb 0 --rocksdb.rate_limiter_auto_tuned no"
        )
    }
}

/// A running server or cluster. Dropping it kills its processes with SIGKILL.
pub(super) struct System {
    pub(super) name: String,
    pub(super) protocol: Protocol,
    /// Clients use the first.
    pub(super) nodes: Vec<Server>,
}

pub(super) fn free_addresses(count: usize) -> Result<Vec<std::net::SocketAddr>> {
    let listeners = Vec::from_iter((0..count).map(|_| TcpListener::bind("127.0.0.1:0")));
    listeners
        .into_iter()
        .map(|listener| Ok(listener?.local_addr()?))
        .collect()
}

impl System {
    /// Starts one server, and waits until it answers a read.
    pub(super) fn start(kind: Kind<'_>, settings: Settings<'_>) -> Result<Self> {
        match kind {
            Kind::Firn(build, protocol) => {
                let durability = if settings.is_synced {
                    "sync"
                } else {
                    "buffered"
                };
                let memory = format!("{}MiB", settings.memory_mib);
                let flags = ["--durability", durability, "--memory", &memory];
                let server =
                    Server::start_command(settings.command(&build.path), settings.dir, &flags)?;
                Self::when_ready(build.name, protocol, vec![server])
            }
            Kind::Rival(ETCD) => Self::start_etcd(1, settings.dir, &[]),
            Kind::Rival(rival) => {
                let dir = tempfile::tempdir()?;
                let address = free_addresses(1)?[0];
                let mut command = settings.command(rival.program.as_ref());
                if rival == KVROCKS {
                    command.args(settings.kvrocks_flags().split(' '));
                } else {
                    command
                        .args(["--save", ""])
                        .args(settings.redis_flags().split(' '));
                }
                command.args(["--bind", "127.0.0.1", "--port", &address.port().to_string()]);
                command.arg("--dir").arg(settings.dir.unwrap_or(dir.path()));
                let server = Server::spawn(command, dir, &address.to_string())?;
                Self::when_ready(rival.name, Protocol::Resp, vec![server])
            }
        }
    }

    pub(super) fn start_etcd(
        count: usize,
        data_dir: Option<&Path>,
        flags: &[&str],
    ) -> Result<Self> {
        let addresses = free_addresses(2 * count)?;
        let (clients, peers) = addresses.split_at(count);
        let members =
            Vec::from_iter((0..count).map(|at| format!("n{at}=http://{}", peers[at]))).join(",");
        let mut nodes = Vec::new();
        for (at, (client, peer)) in clients.iter().zip(peers).enumerate() {
            let dir = tempfile::tempdir()?;
            let own = format!(
                "--name n{at} --initial-cluster {members} --log-level error \
                 --listen-client-urls http://{client} --advertise-client-urls http://{client} \
                 --listen-peer-urls http://{peer} --initial-advertise-peer-urls http://{peer}"
            );
            let mut command = Command::new(ETCD.program);
            command
                .args(own.split(' '))
                .args(flags)
                .stderr(Stdio::null());
            command
                .arg("--data-dir")
                .arg(data_dir.unwrap_or(dir.path()).join("data"));
            nodes.push(Server::spawn(command, dir, &client.to_string())?);
        }
        Self::when_ready(ETCD.name, Protocol::Etcd, nodes)
    }

    pub(super) fn when_ready(name: &str, protocol: Protocol, nodes: Vec<Server>) -> Result<Self> {
        let mut system = Self {
            name: name.to_owned(),
            protocol,
            nodes,
        };
        let began = Instant::now();
        while let Err(error) = system.connect() {
            let running = system.nodes.iter_mut().try_for_each(Server::check_running);
            if running.is_err() || began.elapsed() > START_TIMEOUT {
                return Err(
                    format!("{name} did not start: {}", running.err().unwrap_or(error)).into(),
                );
            }
            sleep(POLL_INTERVAL);
        }
        Ok(system)
    }

    /// Opens a connection, and waits until the server serves it.
    pub(super) fn connect(&self) -> Result<Session> {
        let node = &self.nodes[0];
        let address = if self.protocol == Protocol::Resp {
            &node.resp
        } else {
            &node.http
        };
        let mut session = Session::open(self.protocol, address)?;
        session.ping()?;
        Ok(session)
    }

    pub(super) fn is_firn(&self) -> bool {
        self.name.starts_with(OWN) || self.name.starts_with(PREVIOUS)
    }

    /// Writes the memtables to files, if the system has any, and waits for the end of background work.
    pub(super) fn flush(&self) -> Result {
        if self.is_firn() {
            for node in &self.nodes {
                Connection::open(&node.http)?.send(&(
                    "POST",
                    "/v1/admin/flush".into(),
                    String::new(),
                ))?;
            }
        } else if self.name == KVROCKS.name {
            self.connect()?.commands(&["FLUSHMEMTABLE".into()])?;
        }
        self.settle()
    }

    pub(super) fn cpu_times(&self) -> Result<Vec<ThreadTimes>> {
        self.nodes
            .iter()
            .map(|node| ThreadTimes::of(node.pid()))
            .collect()
    }

    pub(super) fn cpu_since(&self, earlier: &[ThreadTimes]) -> Result<Duration> {
        let now = self.cpu_times()?;
        Ok(now
            .iter()
            .zip(earlier)
            .map(|(now, earlier)| now.since(earlier))
            .sum())
    }

    /// Waits for the end of background work, which would otherwise run during the turn of another system.
    pub(super) fn settle(&self) -> Result {
        let began = Instant::now();
        while began.elapsed() < SETTLE_TIMEOUT {
            let before = self.cpu_times()?;
            sleep(IDLE_INTERVAL);
            let is_quiet = self.cpu_since(&before)? < IDLE_CPU_TIME * self.nodes.len() as u32;
            if is_quiet && !self.nodes.iter().any(Server::waits_for_disk) {
                return Ok(());
            }
        }
        eprintln!("{} is still busy after {SETTLE_TIMEOUT:?}", self.name);
        Ok(())
    }

    pub(super) fn stop(self) -> Result {
        self.nodes.into_iter().try_for_each(Server::stop)
    }
}
