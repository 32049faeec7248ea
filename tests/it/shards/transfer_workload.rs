//! A workload for sharded stores: transfers between accounts, and audits of their total.
//!
//! A transfer is one batch. It writes both balances, on the condition that they are unchanged, and a receipt under a
//! key of its own. So in any state of the store, live or restored, the receipts explain every balance.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use firn_io::rng::Rng;
use firn_testkit::http::Connection;
use firn_testkit::wait::{TIMEOUT, until};
use serde_json::{Value, json};

pub(crate) const ACCOUNTS: usize = 200;
const OPENING_BALANCE: i64 = 1_000;
const TELLERS: u64 = 4;
/// The pause between two requests of a client, so that the servers have time for heartbeats on a small machine.
const PAUSE: Duration = Duration::from_millis(20);

pub(crate) fn account(number: usize) -> String {
    format!("account/{number:03}")
}

/// A client that uses one node until that fails, and then another.
struct Client<'a> {
    nodes: &'a [String],
    rng: Rng,
    connection: Option<Connection>,
}

impl<'a> Client<'a> {
    fn new(nodes: &'a [String], seed: u64) -> Self {
        let (rng, connection) = (Rng::new(seed), None);
        Self {
            nodes,
            rng,
            connection,
        }
    }

    /// The status and the JSON body of the reply. `None` if there was none.
    fn request(&mut self, method: &str, target: &str, body: &Value) -> Option<(u16, Value)> {
        let kept = self.connection.take().filter(|_| self.rng.index(20) > 0);
        let mut connection = kept.or_else(|| {
            let stream = TcpStream::connect(&self.nodes[self.rng.index(self.nodes.len())]);
            Connection::on(stream.ok()?, Duration::from_secs(30)).ok()
        })?;
        let body = body.as_object().map(|_| body.to_string());
        let reply = connection.request(method, target, body.unwrap_or_default().as_bytes());
        let reply = reply.ok()?;
        self.connection = (reply.status < 500).then_some(connection);
        Some((reply.status, serde_json::from_slice(&reply.body).ok()?))
    }

    /// All entries with a prefix, page by page.
    fn entries(&mut self, prefix: &str) -> Vec<Value> {
        let (mut entries, mut cursor) = (Vec::new(), String::new());
        loop {
            let target = format!("/v1/range?prefix={prefix}&limit=1000{cursor}");
            let (_, page) = until("a page cannot be read", || {
                let reply = self.request("GET", &target, &Value::Null);
                reply.filter(|(status, _)| *status == 200)
            });
            entries.extend_from_slice(page["entries"].as_array().unwrap());
            match page["next_cursor"].as_str() {
                Some(next) => cursor = format!("&cursor={next}"),
                None => return entries,
            }
        }
    }
}

fn balance(entry: &Value) -> i64 {
    entry["value"].as_str().unwrap().parse().unwrap()
}

/// The clients of a store, and what they were told.
#[derive(Default)]
pub(crate) struct Bank {
    /// The HTTP addresses that clients use.
    pub(crate) nodes: Mutex<Vec<String>>,
    is_closed: AtomicBool,
    /// The receipts of transfers that were acknowledged, and of those that were refused.
    acknowledged: Mutex<BTreeSet<String>>,
    refused: Mutex<BTreeSet<String>>,
    pub(crate) audits: AtomicU64,
    /// The requests that failed for another reason than a conflict.
    pub(crate) failures: Mutex<Vec<String>>,
    violations: Mutex<Vec<String>>,
}

impl Bank {
    /// Creates the accounts.
    pub(crate) fn open(nodes: &[String]) -> Self {
        let value = OPENING_BALANCE.to_string();
        let put = |number| json!({"op": "put", "key": account(number), "value": value});
        let batch = json!({"ops": (0..ACCOUNTS).map(put).collect::<Vec<_>>()});
        let mut client = Client::new(nodes, 0);
        until("the accounts cannot be created", || {
            let (status, _) = client.request("POST", "/v1/batch", &batch)?;
            (status == 200).then_some(())
        });
        Self {
            nodes: Mutex::new(nodes.to_vec()),
            ..Self::default()
        }
    }

    /// Runs the clients while `scenario` runs.
    pub(crate) fn serve_during(&self, scenario: impl FnOnce()) {
        /// Ends the clients also if the scenario panics.
        struct Closer<'a>(&'a AtomicBool);
        impl Drop for Closer<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let nodes = &self.nodes.lock().unwrap().clone();
        let first_teller = self.acknowledged.lock().unwrap().len() as u64 * TELLERS;
        self.is_closed.store(false, Ordering::Relaxed);
        std::thread::scope(|scope| {
            for teller in first_teller..first_teller + TELLERS {
                scope.spawn(move || self.transfer(Client::new(nodes, teller), teller));
            }
            scope.spawn(|| self.audit(Client::new(nodes, u64::MAX)));
            let _closer = Closer(&self.is_closed);
            scenario();
        });
        self.assert_no_violations();
    }

    /// Whether the clients run.
    pub(crate) fn is_serving(&self) -> bool {
        !self.is_closed.load(Ordering::Relaxed)
    }

    pub(crate) fn transfers(&self) -> usize {
        self.acknowledged.lock().unwrap().len()
    }

    fn assert_no_violations(&self) {
        assert_eq!(*self.violations.lock().unwrap(), Vec::<String>::new());
    }

    /// Waits for more transfers and audits.
    #[track_caller]
    pub(crate) fn must_progress(&self, when: &str) {
        let progress = || (self.transfers(), self.audits.load(Ordering::Relaxed));
        let (before, started_at) = (progress(), Instant::now());
        loop {
            self.assert_no_violations();
            let now = progress();
            if now.0 > before.0 + 20 && now.1 > before.1 + 2 {
                return;
            }
            let failures = self.failures.lock().unwrap();
            let latest = failures[failures.len().saturating_sub(10)..].to_vec();
            drop(failures);
            assert!(
                started_at.elapsed() < TIMEOUT,
                "no progress {when}: transfers and scans went from {before:?} to {now:?}; {latest:#?}"
            );
            std::thread::sleep(PAUSE);
        }
    }

    /// Returns the body of a successful reply, and records any other.
    fn success(&self, reply: Option<(u16, Value)>) -> Option<Value> {
        match reply {
            Some((200, body)) => return Some(body),
            Some((412, _)) => {}
            Some((503, _)) | None => self.failures.lock().unwrap().push(format!("{reply:?}")),
            Some((_, body)) if body["code"] == "outcome_unknown" => {
                self.failures.lock().unwrap().push(body.to_string());
            }
            Some(other) => self.violations.lock().unwrap().push(format!("{other:?}")),
        }
        None
    }

    fn transfer(&self, mut client: Client<'_>, teller: u64) {
        for number in (0..).take_while(|_| self.is_serving()) {
            std::thread::sleep(PAUSE);
            let from = client.rng.index(ACCOUNTS);
            let to = (from + 1 + client.rng.index(ACCOUNTS - 1)) % ACCOUNTS;
            let keys = json!({"keys": [account(from), account(to)]});
            let Some(read) = self.success(client.request("POST", "/v1/mget", &keys)) else {
                continue;
            };
            let entries = &read["entries"];
            if entries[0].is_null() || entries[1].is_null() {
                let violation = format!("an account is missing: {keys} {read}");
                return self.violations.lock().unwrap().push(violation);
            }
            let amount = 1 + client.rng.index(50) as i64;
            let change = |entry: &Value, by: i64| {
                let value = (balance(entry) + by).to_string();
                json!({"op": "put", "key": entry["key"], "value": value, "if_version": entry["version"]})
            };
            // The prefix spreads a teller's receipts over the ranges.
            let receipt = format!("receipt/{:03}/{teller}/{number}", client.rng.index(1_000));
            let record =
                json!({"op": "put", "key": receipt, "value": format!("{from} {to} {amount}")});
            let batch =
                json!({"ops": [change(&entries[0], -amount), change(&entries[1], amount), record]});
            let reply = client.request("POST", "/v1/batch", &batch);
            match reply.as_ref().map(|(status, _)| status) {
                Some(200) => self.acknowledged.lock().unwrap().insert(receipt),
                Some(412 | 503) => self.refused.lock().unwrap().insert(receipt),
                _ => false,
            };
            self.success(reply);
        }
    }

    fn audit(&self, mut client: Client<'_>) {
        while self.is_serving() {
            std::thread::sleep(5 * PAUSE);
            let reverse = client.rng.index(2) == 0;
            let target = format!("/v1/range?prefix=account/&limit=1000&reverse={reverse}");
            let Some(page) = self.success(client.request("GET", &target, &Value::Null)) else {
                continue;
            };
            let entries = page["entries"].as_array().unwrap();
            let total: i64 = entries.iter().map(balance).sum();
            if entries.len() != ACCOUNTS || total != ACCOUNTS as i64 * OPENING_BALANCE {
                let violation = format!("a scan has {} accounts with {total}", entries.len());
                self.violations.lock().unwrap().push(violation);
            }
            self.audits.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Checks that the receipts of an idle store explain its balances, and that none is of a refused transfer. Returns
    /// the receipts.
    pub(crate) fn check_books(&self, nodes: &[String]) -> BTreeSet<String> {
        let mut client = Client::new(nodes, 0);
        let (mut expected, mut receipts) = ([OPENING_BALANCE; ACCOUNTS], BTreeSet::new());
        for receipt in client.entries("receipt/") {
            let words = receipt["value"].as_str().unwrap().split(' ');
            let numbers: Vec<usize> = words.map(|word| word.parse().unwrap()).collect();
            expected[numbers[0]] -= numbers[2] as i64;
            expected[numbers[1]] += numbers[2] as i64;
            receipts.insert(receipt["key"].as_str().unwrap().to_owned());
        }
        let named = |entry: &Value| (entry["key"].as_str().unwrap().to_owned(), balance(entry));
        let found: BTreeMap<_, _> = client.entries("account/").iter().map(named).collect();
        assert_eq!(found, (0..).map(account).zip(expected).collect());
        let refused = self.refused.lock().unwrap();
        let written = receipts.intersection(&refused).next();
        assert_eq!(written, None, "a refused transfer was written");
        receipts
    }

    /// Like [`Bank::check_books`], and also checks that no acknowledged transfer is missing.
    pub(crate) fn check_complete(&self, nodes: &[String]) {
        let (receipts, acknowledged) = (self.check_books(nodes), self.acknowledged.lock().unwrap());
        let lost = acknowledged.difference(&receipts).next();
        assert_eq!(lost, None, "an acknowledged transfer is lost");
    }
}
