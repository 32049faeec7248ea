//! The ledgers of `examples/`, all at once on one store, while its nodes fail and its keys move.

#[allow(dead_code, reason = "the test calls `run` in place of `main`")]
#[path = "../../../examples/ledger.rs"]
mod example;

use std::io::{self, BufRead as _, BufReader, PipeReader, Write as _};
use std::process::{Child, Command};
use std::sync::mpsc::{self, Receiver};

use firn_testkit::process::{Cluster, TestDir};
use firn_testkit::size::sized;
use firn_testkit::wait::TIMEOUT;

use super::packages::Projects;
use crate::cluster::failover::run_alone;

const ENDLESS_ROUNDS: i64 = 1_000_000;
const TRANSFERS_PER_ROUND: u64 = 4;
const TOTAL: u64 = 2000;

/// A running ledger, which prints one line for each round.
struct Ledger {
    language: &'static str,
    lines: Receiver<String>,
    transfers: u64,
    child: Option<Child>,
}

impl Ledger {
    fn reading(language: &'static str, output: PipeReader, child: Option<Child>) -> Self {
        let (sender, lines) = mpsc::channel();
        let mut output = BufReader::new(output).lines().map_while(Result::ok);
        std::thread::spawn(move || output.try_for_each(|line| sender.send(line)));
        Self {
            language,
            lines,
            transfers: 0,
            child,
        }
    }

    /// It ends when its output is closed.
    fn in_thread(addresses: String) -> Self {
        let (reader, mut writer) = io::pipe().unwrap();
        std::thread::spawn(move || {
            let outcome = example::run(&addresses, ENDLESS_ROUNDS, &writer);
            writeln!(writer, "{outcome:?}")
        });
        Self::reading("rust", reader, None)
    }

    fn in_process(
        language: &'static str,
        mut program: Command,
        file: &str,
        addresses: &str,
    ) -> Self {
        let (reader, writer) = io::pipe().unwrap();
        program.args([file, addresses, &ENDLESS_ROUNDS.to_string()]);
        Self::reading(
            language,
            reader,
            Some(program.stdout(writer).spawn().unwrap()),
        )
    }

    fn check(&mut self, line: &str, when: &str) {
        self.transfers += TRANSFERS_PER_ROUND;
        let transfers = self.transfers;
        let exact =
            format!("transfers={transfers} applied={transfers} paged={TOTAL} cached={TOTAL}");
        assert_eq!(line, exact, "{}, {when}", self.language);
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Checks all rounds so far, and waits until each ledger has finished its current round and a whole new one.
fn require_progress(ledgers: &mut [Ledger], when: &str) {
    for ledger in ledgers.iter_mut() {
        while let Ok(line) = ledger.lines.try_recv() {
            ledger.check(&line, when);
        }
    }
    for ledger in ledgers.iter_mut() {
        for _ in 0..2 {
            let line = ledger.lines.recv_timeout(TIMEOUT);
            ledger.check(&line.unwrap_or_else(|error| error.to_string()), when);
        }
    }
    let transfers = Vec::from_iter(ledgers.iter().map(|ledger| ledger.transfers));
    println!("{when}: {transfers:?} transfers");
}

fn kill(cluster: &mut Cluster, at: usize, ledgers: &mut [Ledger]) {
    cluster.kill(at);
    require_progress(ledgers, &format!("while node {at} is killed"));
    cluster.start(at, &[]);
    cluster.wait_until_all_ready();
}

/// Each node takes its turn, so every fault reaches the leader and the node of each client.
fn disturb(cluster: &mut Cluster, ledgers: &mut [Ledger]) {
    let nodes = cluster.running();
    for &at in &nodes {
        kill(cluster, at, ledgers);
    }
    for &at in &nodes {
        cluster.change_build(at, None);
    }
    require_progress(ledgers, "after a rolling restart");
    for at in sized(Vec::new(), nodes) {
        cluster.nodes[at].signal("STOP");
        require_progress(ledgers, &format!("while node {at} is frozen"));
        cluster.nodes[at].signal("CONT");
        cluster.wait_until_all_ready();
    }
}

fn shards(addresses: &str, args: &[&str]) {
    TestDir::new()
        .run(&[&["shards"], args, &["--server", addresses]].concat())
        .ok();
}

/// Moves half of each ledger's accounts.
fn move_accounts(addresses: &str, to: &str, ledgers: &mut [Ledger]) {
    for ledger in ledgers.iter() {
        let prefix = format!("ledger/{}/1", ledger.language);
        shards(
            addresses,
            &["move", "--prefix", &prefix, "--to", to, "--wait"],
        );
    }
    require_progress(ledgers, &format!("after a move to shard {to}"));
}

#[test]
#[ignore = "needs Python and npm: cargo xtask test"]
fn the_ledgers_stay_exact() {
    let projects = Projects::install();
    let _alone = run_alone();
    let mut first = Cluster::on_loopback();
    let mut second = Cluster::on_loopback();
    let is_full_size = sized(false, true);
    first.start_all();
    if is_full_size {
        second.start_all();
    } else {
        second.start(0, &["--init-cluster"]);
    }
    let addresses = first.http_addresses().join(",");
    let ledgers = &mut [
        Ledger::in_thread(addresses.clone()),
        Ledger::in_process("python", projects.python(), "ledger.py", &addresses),
        Ledger::in_process("typescript", projects.node(), "ledger.mts", &addresses),
    ];
    require_progress(ledgers, "at the start");
    disturb(&mut first, ledgers);

    shards(&addresses, &["enable", "--yes"]);
    shards(&addresses, &["add", &second.nodes[0].http]);
    move_accounts(&addresses, "1", ledgers);
    if is_full_size {
        disturb(&mut first, ledgers);
        disturb(&mut second, ledgers);
        move_accounts(&addresses, "0", ledgers);
    } else {
        let leader = first.leader();
        kill(&mut first, leader, ledgers);
    }
}
