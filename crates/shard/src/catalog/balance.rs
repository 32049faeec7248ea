//! The catalog's row `balance`: what operators have told the balancer. Without the row, it is on.

use firn_api::code::Code;
use firn_common::wire_struct;
use firn_engine::Condition;
use firn_replica::shard::ShardId;
use firn_replica::shard::rows::{
    CATALOG_NAMESPACE, {self},
};
use firn_store::error::{Error, Result};

use crate::catalog::Catalog;
use crate::catalog::rows::{add_edit, unchanged};
use crate::routing::part::Part;

/// The key of the row.
pub(crate) const BALANCE: &str = "balance";

/// The operators' settings for the balancer. **Stored.**
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BalanceRow {
    pub(crate) is_off: bool,
    /// The shards that get no keys from the balancer: from their drain until an operator moves keys to them.
    pub(crate) drained: Vec<ShardId>,
}
wire_struct!(BalanceRow { is_off, drained });

impl Catalog {
    /// The row in this node's copy of the catalog, and the condition that it is unchanged.
    pub(crate) fn balance_row(&self) -> Result<(BalanceRow, Condition)> {
        let entry = self.catalog_row(BALANCE)?;
        let row = entry
            .as_ref()
            .map_or(Some(BalanceRow::default()), |e| rows::decode(&e.value));
        let detail = "the balancer's row in the catalog cannot be decoded; verify this node's data";
        let row = row.ok_or_else(|| Error::new(Code::Corruption, detail))?;
        Ok((row, unchanged(entry.as_ref())))
    }

    /// Changes the row in the catalog shard.
    pub(crate) async fn update_balance_row(&self, update: impl Fn(&mut BalanceRow)) -> Result<()> {
        loop {
            let (before, condition) = self.balance_row()?;
            let mut after = before.clone();
            let mut part = Part::default();
            let key = BALANCE.as_bytes();
            update(&mut after);
            part.require(CATALOG_NAMESPACE, key, condition);
            add_edit(
                &mut part,
                CATALOG_NAMESPACE,
                key,
                Some(&rows::encode(&after)),
            );
            if after == before || self.write_own_catalog(part).await? {
                return Ok(());
            }
        }
    }
}
