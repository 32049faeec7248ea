//! Compares the [settings](firn_store::agreement) of the nodes of all shards.

use std::sync::Arc;
use std::time::Duration;

use firn_common::BoxFuture;
use firn_common::tasks::join_all;
use firn_replica::shard::ShardId;
use firn_store::agreement::{BACKUP_TO, NodeSettings};
use firn_store::error::Result;
use tokio::time::timeout;

use crate::agreement::Agreement;
use crate::rpc::message::{Serve, call, kind};
use crate::rpc::transport::ShardPeer;

/// How long a comparison waits for a node.
const ASK_TIMEOUT: Duration = Duration::from_secs(3);

call! {
    /// Asks a node for its settings.
    pub(crate) struct SettingsCall {}
    kind: kind::SETTINGS,
    reply: NodeSettings,
    is_repeatable: true,
    is_served_while_stopping: true,
}

impl Serve for SettingsCall {
    type Server = Agreement;

    async fn serve(self, agreement: &Arc<Agreement>) -> Result<Self::Reply> {
        Ok(agreement.store.node_settings())
    }
}

fn name_of(shard: ShardId, node: u64) -> String {
    format!("node {node} of shard {shard}")
}

impl Agreement {
    /// Describes each setting that differs between this node and another node of the store. Leaves out the nodes that
    /// are down.
    ///
    /// # Errors
    /// The store is not sharded, or its catalog cannot be read.
    pub fn shard_setting_differences(&self) -> BoxFuture<'_, Result<Vec<String>>> {
        Box::pin(async move {
            let own = self.store.node_settings();
            let own_shard = self.members.shard_state()?.identity.shard;
            let own_name = name_of(own_shard, self.members.shard_node()?.id());
            let nodes = self.all_nodes()?;
            let answers = join_all(nodes.iter().map(|node| self.settings_of(node))).await;
            let mut differences = Vec::new();
            for (node, answer) in nodes.iter().zip(answers) {
                let name = name_of(node.shard, node.node);
                differences.extend(own.differences(&own_name, &answer.unwrap_or_default(), &name));
            }
            Ok(differences)
        })
    }

    /// The settings of every node of every shard. `None` for one that does not answer. Empty if the nodes are unknown.
    pub fn settings_of_all_nodes(&self) -> BoxFuture<'_, Vec<Option<NodeSettings>>> {
        Box::pin(async move {
            let nodes = self.all_nodes().unwrap_or_default();
            join_all(nodes.iter().map(|node| self.settings_of(node))).await
        })
    }

    fn all_nodes(&self) -> Result<Vec<ShardPeer>> {
        let mut nodes = self
            .rpc
            .members_of(self.members.shard_state()?.identity.shard)?;
        for shard in self.members.other_shards()? {
            nodes.extend(self.rpc.members_of(shard)?);
        }
        Ok(nodes)
    }

    async fn settings_of(&self, node: &ShardPeer) -> Option<NodeSettings> {
        let answer = timeout(ASK_TIMEOUT, self.rpc.call_node(node, &SettingsCall {})).await;
        answer.ok()?.ok()
    }

    /// Whether keys that move from this shard to `target` would no longer be backed up.
    pub(crate) async fn would_lose_backups(&self, target: ShardId) -> Result<bool> {
        let own = self.store.node_settings();
        if !own.has(BACKUP_TO) {
            return Ok(false);
        }
        let (_, other) = self.rpc.try_shard(target, &SettingsCall {}).await?;
        Ok(own.losses(&other).contains(&BACKUP_TO))
    }
}
