//! A ledger that stays exact while nodes fail: `cargo run --example ledger HOST:PORT[,HOST:PORT...] ROUNDS`.
//! Each round makes concurrent transfers, reads all accounts in pages meanwhile, and then updates a cache from a watch.

use std::collections::BTreeMap;

use firn_client::{Batch, Change, Client, ScanOptions, Snapshot, Transaction};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
/// The balance, and the number of bookings.
type Account = (i64, i64);

const PREFIX: &str = "ledger/rust/";
const ACCOUNTS: i64 = 20;
const TRANSFERS: i64 = 4;

async fn transfer(db: Client, payer: i64, payee: i64, amount: i64) -> Result<()> {
    let book = |tx: Transaction| async move {
        for (number, change) in [(payer, -amount), (payee, amount)] {
            let key = format!("{PREFIX}{:02}", number % ACCOUNTS);
            let entry = tx.get(&key).await?.ok_or("no such account")?;
            let (balance, bookings): Account = serde_json::from_slice(&entry.value)?;
            tx.put(key, serde_json::to_vec(&(balance + change, bookings + 1))?);
        }
        Ok(())
    };
    db.transact(book).await
}

fn accounts_of(snapshot: Snapshot) -> Result<BTreeMap<Vec<u8>, Account>> {
    let mut accounts = BTreeMap::new();
    for entry in snapshot.entries {
        accounts.insert(entry.key.into(), serde_json::from_slice(&entry.value)?);
    }
    Ok(accounts)
}

#[tokio::main]
pub(crate) async fn run(addresses: &str, rounds: i64, mut out: impl std::io::Write) -> Result<()> {
    let db = Client::connect(addresses)?;
    let open = |batch: Batch, number| batch.put(format!("{PREFIX}{number:02}"), "[100,0]");
    db.batch((0..ACCOUNTS).fold(Batch::new(), open)).await?;

    let mut range = ScanOptions::prefix(PREFIX);
    range.page = Some(3);
    let snapshot = db.read_range(range.clone()).await?;
    let mut changes = db.watch_after(&snapshot);
    let mut cache = accounts_of(snapshot)?;
    for done in (1..=rounds).map(|round| round * TRANSFERS) {
        let start = |n| tokio::spawn(transfer(db.clone(), 7 * n, 3 * n + 1, n % 9 + 1));
        let transfers: Vec<_> = (done - TRANSFERS..done).map(start).collect();
        let audit = accounts_of(db.read_range(range.clone()).await?)?;
        for transfer in transfers {
            transfer.await??;
        }
        for _ in 0..2 * TRANSFERS {
            if let Change::Put { key, value, .. } = changes.next().await?.change {
                cache.insert(key.into(), serde_json::from_slice(&value)?);
            }
        }
        assert_eq!(cache, accounts_of(db.read_range(range.clone()).await?)?);
        let paged: i64 = audit.values().map(|(balance, _)| balance).sum();
        let cached: i64 = cache.values().map(|(balance, _)| balance).sum();
        let bookings: i64 = cache.values().map(|(_, bookings)| bookings).sum();
        write!(out, "transfers={done} applied={} ", bookings / 2)?;
        writeln!(out, "paged={paged} cached={cached}")?;
    }
    Ok(())
}

fn main() -> Result<()> {
    match &Vec::from_iter(std::env::args())[..] {
        [_, addresses, rounds] => run(addresses, rounds.parse()?, std::io::stdout()),
        _ => Err("usage: ledger HOST:PORT[,HOST:PORT...] ROUNDS".into()),
    }
}
