//! A program that uses the Rust client with its defaults, on one thread.

use firn_client::{Client, ScanEntry, ScanOptions};
use futures_util::future::try_join_all;
use tokio::runtime::{Builder, Runtime};

use crate::Result;

/// The client retries by itself, so an error that it returns ends the part.
pub(super) struct Program {
    client: Client,
    runtime: Runtime,
}

impl Program {
    pub(super) fn connect(address: &str) -> Result<Self> {
        Ok(Self {
            client: Client::connect(address)?,
            runtime: Builder::new_current_thread().enable_all().build()?,
        })
    }

    /// Returns the value, or nothing if the key is missing.
    pub(super) fn get(&self, key: &str) -> Result<Vec<u8>> {
        let entry = self.runtime.block_on(self.client.get(key))?;
        Ok(entry.map(|entry| entry.value.into()).unwrap_or_default())
    }

    /// Makes one call of `put` for each pair, all at once, and waits for them.
    pub(super) fn put_each(&self, pairs: impl IntoIterator<Item = (String, String)>) -> Result {
        let put = |(key, value)| self.client.put(key, value);
        let calls = try_join_all(pairs.into_iter().map(put));
        self.runtime.block_on(calls)?;
        Ok(())
    }

    /// Reads up to `limit` entries from `start` on.
    pub(super) fn scan(&self, start: &str, limit: u64) -> Result<Vec<ScanEntry>> {
        let options = ScanOptions::default().starting_at(start).limit(limit);
        self.runtime.block_on(async {
            let mut scan = self.client.scan(options);
            let mut entries = Vec::new();
            while let Some(entry) = scan.next().await? {
                entries.push(entry);
            }
            Ok(entries)
        })
    }
}
