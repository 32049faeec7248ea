//! Transfers between accounts with conditional batches. Every scan and multi-get of all accounts must show their sum.

use firn_service::range::Range;
use firn_service::request::kv::Condition;

use crate::shards::requests::{Client, Found, op, put};

const COUNT: u64 = 10;
const BALANCE: u64 = 1_000;
const PREFIX: &str = "bank.";

fn key(number: u64) -> Vec<u8> {
    format!("{PREFIX}{number}").into_bytes()
}

/// The keys of all accounts.
pub(super) fn keys() -> Vec<Vec<u8>> {
    (0..COUNT).map(key).collect()
}

fn range() -> Range {
    Range::new(None, None, Some(PREFIX.into()))
}

/// Checks that these are the balances of all accounts at one instant.
pub(super) fn check_sum(balances: &[u64]) -> Result<(), String> {
    let sum = COUNT * BALANCE;
    if balances.len() as u64 == COUNT && balances.iter().sum::<u64>() == sum {
        Ok(())
    } else {
        Err(format!(
            "{COUNT} accounts should hold {sum}, but hold {balances:?}"
        ))
    }
}

fn check_found(read: &str, found: &[Found]) -> Result<(), String> {
    let balances: Vec<u64> = found.iter().map(|found| found.value).collect();
    check_sum(&balances).map_err(|text| format!("in {read}, {text}"))
}

/// Creates the accounts.
pub(super) async fn open(client: &mut Client) -> Result<(), String> {
    let ops = (0..COUNT).map(|number| op(&key(number), put(BALANCE), None));
    let opened = client.batch(ops.collect()).await.map(drop);
    opened.map_err(|error| format!("the accounts cannot be created: {error}"))
}

/// Sends requests until the run is over.
pub(super) async fn run(mut client: Client) {
    while client.think(2).await {
        let (read, found) = match client.rng.below(6) {
            0 | 1 => ("a scan", client.scan(range()).await),
            2 => ("a multi-get", client.multi_get(keys()).await),
            _ => {
                transfer(&mut client).await;
                continue;
            }
        };
        if let Ok(Err(text)) = found.map(|found| check_found(read, &found)) {
            client.shared.access.checker.violation(text);
        }
    }
}

async fn transfer(client: &mut Client) -> Option<()> {
    let from = client.rng.below(COUNT);
    let to = (from + client.rng.between(1, COUNT - 1)) % COUNT;
    let from = client.get(key(from)).await.ok()??;
    let to = client.get(key(to)).await.ok()??;
    let amount = client.rng.between(1, 9).min(from.value);
    let set = |account: &Found, balance| {
        let condition = Condition::Version(account.version);
        op(&account.key, put(balance), Some(condition))
    };
    let ops = vec![set(&from, from.value - amount), set(&to, to.value + amount)];
    client.batch(ops).await.ok().map(drop)
}

/// Checks the accounts of a healed store.
pub(super) async fn check(client: &mut Client) -> Result<(), String> {
    check_found("the last scan", &client.final_scan(range()).await?)
}
