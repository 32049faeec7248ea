//! Timely replies against the offered load, up to three times each system's capacity.
//!
//! The overload must reach the server. So a request costs the server far more than its client, and each request that is
//! due finds a connection of its own. A client that has no reply at its deadline closes the connection. One
//! that is refused keeps it, and does not retry.

use std::error::Error;
use std::io;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset, WouldBlock};
use std::time::Duration;

use super::api::KEYS;
use crate::bench::clients::{Pace, Timing, Workload, drive, load_keys};
use crate::bench::cpus::Cpus;
use crate::bench::library::PAGE_KEYS;
use crate::bench::options::Options;
use crate::bench::results::{RATE, Results, TIMELY_RATE};
use crate::bench::session::{Protocol, Session, VALUE_BYTES, check, key, value};
use crate::bench::systems::{ETCD, Settings, System};
use crate::client::scatter;
use crate::{ErrorReply, Result};

const PERCENTS: [u64; 5] = [50, 100, 150, 200, 300];
/// The clients that measure the capacity.
const CLIENTS: u64 = 8;
const DEADLINE: Duration = Duration::from_millis(500);
/// The queues build up in this time, whose requests do not count.
const WARM_UP: Duration = Duration::from_secs(2);
const COUNTED: Duration = Duration::from_secs(4);
/// Connections for each request that can wait at one time.
const CONNECTION_MARGIN: f64 = 1.5;
/// The last value is within so many bytes of the reply's end.
const TAIL_BYTES: usize = 1_000;

/// Checks only the first and the last value and the size, because the client must stay cheap.
fn read_range(session: &mut Session, first: u64) -> Result {
    let end = first + PAGE_KEYS;
    let reply = session.read_range(&key(first), &key(end))?;
    if reply.len() < PAGE_KEYS as usize * VALUE_BYTES {
        return Err(format!("a range has only {} bytes", reply.len()).into());
    }
    check(&reply, [value(first)])?;
    check(&reply[reply.len() - TAIL_BYTES..], [value(end - 1)])
}

fn connect(system: &System) -> Result<Session> {
    Session::open_with(system.protocol, &system.nodes[0].http, DEADLINE)
}

/// Connects if the last request was abandoned.
fn read_or_leave(system: &System, slot: &mut Option<Session>, first: u64) -> Result {
    let mut session = match slot.take() {
        Some(session) => session,
        None => connect(system)?,
    };
    let result = read_range(&mut session, first);
    match &result {
        Err(error) if !error.is::<ErrorReply>() => drop(session),
        _ => *slot = Some(session),
    }
    result
}

/// A timeout or a reset counts like a refusal. Other errors, such as a lack of sockets, fail the part.
fn missed_reply(error: Box<dyn Error>) -> Box<dyn Error> {
    match error.downcast_ref().map(io::Error::kind) {
        Some(WouldBlock | ConnectionReset | BrokenPipe) => ErrorReply(error.to_string()).into(),
        _ => error,
    }
}

fn timely_per_second(system: &System, offered: f64, options: &Options) -> Result<f64> {
    let starts = options.sized(KEYS) - PAGE_KEYS;
    let connections = (offered * DEADLINE.as_secs_f64() * CONNECTION_MARGIN).ceil() as usize;
    let mut slots = Vec::new();
    for _ in 0..connections {
        slots.push(Some(connect(system)?));
    }
    system.settle()?;
    let warm_up = options.timed(WARM_UP);
    let counted = options.timed(COUNTED);
    let pace = Pace::Schedule {
        per_second: offered.ceil() as u64,
        time: warm_up + counted,
    };
    let request = |slot: &mut Option<Session>, index| {
        let result = read_or_leave(system, slot, scatter(index, starts));
        result.map_err(missed_reply)
    };
    let sample = drive(&mut slots, pace, &request)?;
    drop(slots);
    system.settle()?;
    // A server that has died fails the part.
    system.connect()?;
    let is_timely = |timing: &&Timing| timing.due >= warm_up && timing.latency() <= DEADLINE;
    Ok(sample.timings.iter().filter(is_timely).count() as f64 / counted.as_secs_f64())
}

pub(super) fn run(options: &Options, results: &mut Results) -> Result {
    let keys = options.sized(KEYS);
    // On shared CPUs, thousands of clients would starve the servers.
    let cpus = Cpus::allowed()?;
    cpus.use_first()?;
    let mut systems = Vec::new();
    for kind in options.kinds(Protocol::Library, &[ETCD]) {
        let system = System::start(kind, Settings::synced(CLIENTS))?;
        load_keys(&system, keys)?;
        system.flush()?;
        systems.push(system);
    }
    cpus.use_others()?;
    let unscheduled = Workload {
        name: "capacity",
        clients: CLIENTS,
        operations: 1,
        metrics: &[RATE],
        request: &|session, random| read_range(session, random % (keys - PAGE_KEYS)),
    };
    for _ in 0..options.rounds {
        for system in &systems {
            let sample = unscheduled.measure(system, Pace::For(options.turn()), results)?;
            for percent in PERCENTS {
                let offered = sample.per_second() * percent as f64 / 100.0;
                let timely = timely_per_second(system, offered, options)?;
                results.add(&format!("{percent} %"), TIMELY_RATE, &system.name, timely);
            }
        }
    }
    Ok(())
}
