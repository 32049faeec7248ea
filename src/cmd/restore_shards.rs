//! The parts of `firn restore` for a sharded store.

use std::collections::BTreeSet;
use std::io::Write;

use firn_backup::Error as BackupError;
use firn_backup::restore::RestoreTime;
use firn_backup::shard_restore::{Finisher, RestoredShards};
use firn_engine::Db;
use firn_replica::shard::{ShardId, rows};

use crate::embedded;
use crate::exit::Result;

/// Prepares restored shards for a server.
pub(crate) struct ShardFinisher {
    pub(crate) with_users: bool,
    /// The shards are only exported, so they become ordinary databases.
    pub(crate) is_temporary: bool,
    /// Whether a shard's backup had users.
    pub(crate) had_users: bool,
}

impl Finisher for ShardFinisher {
    fn options(&self) -> String {
        format!("with_users={}", self.with_users)
    }

    fn listed_shards(&self, db: &Db) -> firn_backup::Result<BTreeSet<ShardId>> {
        let listed = embedded::core_of(db).shards().members.listed_shards();
        let listed = listed.map_err(|error| BackupError::Damaged(error.detail))?;
        Ok(&listed.joining | &listed.serving)
    }

    fn finish(
        &mut self,
        db: &Db,
        time: &RestoreTime,
        restored: &BTreeSet<ShardId>,
    ) -> firn_backup::Result<()> {
        let detached = embedded::core_of(db)
            .shards()
            .members
            .detach_restored_shard(restored);
        detached.map_err(|error| BackupError::Usage(error.detail))?;
        let had_users = embedded::post_restore(db, time, self.with_users);
        self.had_users |= had_users.map_err(BackupError::Usage)?;
        if self.is_temporary && !restored.is_empty() {
            db.drop_namespace(rows::NAMESPACE)?;
        }
        Ok(())
    }
}

/// Quotes a word for a shell, if it needs that.
fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:@".contains(c);
    if word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// Prints the commands that start the restored store.
pub(crate) fn print_next_steps(out: &mut dyn Write, restored: &RestoredShards) -> Result<()> {
    writeln!(
        out,
        "\nThese are the shards of the new store {:016x}. Start each as the first node of a new cluster, with the \
         other settings of a node. HOST-N is the machine of shard N:",
        restored.store
    )?;
    for (shard, (dir, _)) in &restored.shards {
        let dir = quote(&dir.display().to_string());
        writeln!(
            out,
            "  firn serve --data-dir {dir} --http HOST-{shard}:8080 --peer-addr HOST-{shard}:7001 --init-cluster"
        )?;
    }
    writeln!(out, "Then connect the shards, and check the store:")?;
    for shard in restored.shards.keys().skip(1) {
        writeln!(
            out,
            "  firn shards add HOST-{shard}:8080 --server HOST-0:8080"
        )?;
    }
    Ok(writeln!(out, "  firn shards check --server HOST-0:8080")?)
}
