//! Scripts that scan key ranges, and their checker. They detect phantom reads and write skew over ranges.
//!
//! The data is a *hall* of numbered *seats*. A hall has two sides, each a key range, and each seat is a key. One script
//! counts the seats on both sides, finds N, and adds seat number N to one side. Another script moves a seat to the
//! other side.
//!
//! Two concurrent scripts can both count N seats and add different keys with the number N. Neither has read the key
//! that the other writes, so only the validation of their scanned ranges keeps the numbers unique and without gaps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use firn_io::rng::Rng;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::cluster::{Endpoint, Endpoints};
use crate::commands::{Command, Outcome, any_node, command, final_read, is_disk_fault, send};

/// How long each hall is used, which bounds the length of a scan.
const HALL_MS: u128 = 1_500;

/// The arguments are the hall, the command that scans, the operation, a token and a side. The key of a seat is
/// `seat.SIDE.HALL.NUMBER.TOKEN`.
const SCRIPT: &str = "\
    local seats = {}
    for _, side in ipairs({'a', 'b'}) do
        local prefix = 'seat.' .. side .. '.' .. ARGV[1] .. '.'
        local keys
        if ARGV[2] == 'keys' then
            keys = redis.call('keys', prefix .. '*')
        else
            keys = redis.call('firn.prefix', prefix, 'limit', 1000, 'keysonly')[2]
        end
        for _, key in ipairs(keys) do seats[#seats + 1] = key end
    end
    if ARGV[3] == 'add' then
        redis.call('set', table.concat({'seat', ARGV[5], ARGV[1], #seats, ARGV[4]}, '.'), 'x')
    elseif ARGV[3] == 'move' and #seats > 0 then
        local key = seats[1 + ARGV[4] % #seats]
        redis.call('rename', key, 'seat.' .. ARGV[5] .. key:sub(7))
    end
    return seats";

/// What a script does after its scans.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Op {
    Add,
    Move,
    List,
}

/// The token of each seat, by number.
type Seats = Vec<u64>;

/// Fails unless the numbers of these keys are unique and have no gaps.
fn seats_of(keys: &[String]) -> Result<Seats, String> {
    let parse = |key: &String| {
        let (rest, token) = key.rsplit_once('.')?;
        let (_, number) = rest.rsplit_once('.')?;
        Some((number.parse().ok()?, token.parse().ok()?))
    };
    let mut seats: Vec<(usize, u64)> = keys.iter().filter_map(parse).collect();
    seats.sort_unstable();
    if !seats.iter().map(|(number, _)| *number).eq(0..keys.len()) {
        return Err(format!("the seats are not numbered in order: {keys:?}"));
    }
    Ok(seats.into_iter().map(|(_, token)| token).collect())
}

/// A script and its outcome. Times are logical.
#[derive(Clone, Debug)]
struct Call {
    op: Op,
    token: u64,
    outcome: Outcome,
    begin: u64,
    end: u64,
}

impl Call {
    /// Checks the outcome against the final seats. Returns how many seats the script saw, if it has replied.
    fn check(&self, last: &[u64]) -> Result<Option<usize>, String> {
        let keys = match &self.outcome {
            Outcome::Reply(keys) => keys,
            Outcome::Refused(_) if last.contains(&self.token) => {
                return Err("a refused script took effect".into());
            }
            Outcome::Error(text) if !is_disk_fault(text) => return Err("a script failed".into()),
            _ => return Ok(None),
        };
        let seen = seats_of(keys)?;
        if !last.starts_with(&seen) {
            return Err("a script saw a seat that is lost".into());
        }
        if self.op == Op::Add && last.get(seen.len()) != Some(&self.token) {
            return Err("an acknowledged seat is lost".into());
        }
        Ok(Some(seen.len()))
    }
}

/// Checks the calls for one hall against its final keys.
fn check(calls: &[Call], final_keys: &[String]) -> Result<(), String> {
    let last = seats_of(final_keys)?;
    if BTreeSet::from_iter(&last).len() != last.len() {
        return Err(format!("a script ran twice: {final_keys:?}"));
    }
    let mut replied = Vec::new();
    for call in calls {
        let seen = call.check(&last);
        let seen = seen.map_err(|reason| format!("{reason}: {call:?}"))?;
        replied.extend(seen.map(|seen| (call, seen)));
    }
    for &(call, seen) in &replied {
        for &(earlier, seen_earlier) in &replied {
            let left = seen_earlier + usize::from(earlier.op == Op::Add);
            if earlier.end < call.begin && seen < left {
                return Err(format!("a scan missed a seat: {call:?} after {earlier:?}"));
            }
        }
    }
    Ok(())
}

fn script(hall: u128, op: Op, token: u64, rng: &mut Rng) -> Command {
    let scan = ["keys", "firn.prefix"][rng.index(2)];
    let side = ["a", "b"][rng.index(2)];
    let op = format!("{op:?}").to_lowercase();
    let hall = hall.to_string();
    let token = token.to_string();
    command(&["eval", SCRIPT, "0", &hall, scan, &op, &token, side])
}

/// State shared by all clients.
#[derive(Debug, Default)]
struct Shared {
    calls: Mutex<BTreeMap<u128, Vec<Call>>>,
    ticks: AtomicU64,
    is_over: AtomicBool,
}

impl Shared {
    fn tick(&self) -> u64 {
        self.ticks.fetch_add(1, Ordering::Relaxed)
    }

    async fn call(self: Arc<Self>, node: Endpoint, hall: u128, mut rng: Rng) {
        let op = [Op::Add, Op::Add, Op::Move, Op::List][rng.index(4)];
        let begin = self.tick();
        let mut outcomes = send(&node, &[script(hall, op, begin, &mut rng)]).await;
        let call = Call {
            op,
            token: begin,
            outcome: outcomes.remove(0),
            begin,
            end: self.tick(),
        };
        self.calls.lock().entry(hall).or_default().push(call);
    }

    /// Sends bursts until the run is over, without waiting for their replies.
    async fn run(self: Arc<Self>, nodes: Arc<Mutex<Endpoints>>, mut rng: Rng) {
        let begin = Instant::now();
        let mut requests = Vec::new();
        while !self.is_over.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(rng.between(50, 500))).await;
            let hall = begin.elapsed().as_millis() / HALL_MS;
            for _ in 0..rng.between(2, 4) {
                if let Some(node) = any_node(&nodes, &mut rng) {
                    let call = Arc::clone(&self).call(node, hall, Rng::new(rng.next_u64()));
                    requests.push(tokio::spawn(call));
                }
            }
        }
        for request in requests {
            // The panic hook records panics.
            let _ = request.await;
        }
    }
}

/// The running workload.
#[derive(Debug)]
pub struct Phantoms {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
    seed: u64,
}

impl Phantoms {
    /// Starts sending scripts to random running nodes.
    pub fn start(nodes: Arc<Mutex<Endpoints>>, seed: u64) -> Self {
        let shared = Arc::new(Shared::default());
        let task = tokio::spawn(Arc::clone(&shared).run(nodes, Rng::new(seed)));
        Self { shared, task, seed }
    }

    /// Sends no more scripts.
    pub fn wind_down(&self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
    }

    /// Stops the clients of a healed store, and returns the number of scripts that got a reply.
    ///
    /// # Errors
    /// The first violation.
    pub async fn stop(self, nodes: &Mutex<Endpoints>) -> Result<u64, String> {
        self.wind_down();
        // The panic hook records panics.
        let _ = self.task.await;
        let history = std::mem::take(&mut *self.shared.calls.lock());
        let mut rng = Rng::new(!self.seed);
        let mut replies = 0;
        for (hall, calls) in history {
            let list = script(hall, Op::List, 0, &mut rng);
            let keys = final_read(nodes, &mut rng, list).await?;
            check(&calls, &keys).map_err(|reason| format!("hall {hall}: {reason}"))?;
            let has_reply = |call: &&Call| matches!(call.outcome, Outcome::Reply(_));
            replies += calls.iter().filter(has_reply).count() as u64;
        }
        Ok(replies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_must_agree_with_the_final_seats() {
        let keys = |seats: &[&str]| Vec::from_iter(seats.iter().map(|it| format!("seat.a.0.{it}")));
        let reply = |seats: &[&str]| Outcome::Reply(keys(seats));
        let call = |op, outcome, begin| Call {
            op,
            token: begin,
            outcome,
            begin,
            end: begin + 2,
        };
        let refused = Outcome::Refused(String::new());
        // The first call adds seat 0 from time 1 to 3. The second begins at 2 (concurrent) or 4 (later).
        for (op, outcome, begin, last, is_valid) in [
            (Op::Add, reply(&["0.1"]), 2, &["0.1", "1.2"][..], true),
            (Op::Add, reply(&[]), 2, &["0.1", "0.2"], false),
            (Op::Add, reply(&["0.1"]), 2, &["0.1"], false),
            (Op::Add, Outcome::Unknown, 2, &["0.1", "1.2"], true),
            (Op::Add, Outcome::Unknown, 2, &["0.1", "1.2", "2.2"], false),
            (Op::Add, refused, 2, &["0.1", "1.2"], false),
            (Op::List, reply(&[]), 2, &["0.1"], true),
            (Op::List, reply(&[]), 4, &["0.1"], false),
            (Op::Move, reply(&["0.1", "0.1"]), 4, &["0.1"], false),
            (Op::Move, reply(&["0.9"]), 4, &["0.1"], false),
        ] {
            let calls = [call(Op::Add, reply(&[]), 1), call(op, outcome, begin)];
            let checked = check(&calls, &keys(last));
            assert_eq!(checked.is_ok(), is_valid, "{calls:?}, {last:?}");
        }
    }
}
