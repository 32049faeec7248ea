//! Records which login settings protect the store, and finds out which of them this node lacks.
//!
//! The record is a replicated entry (a *fact*) that lists some of [`LOGIN_SETTINGS`]. A setting is added once all
//! members that report their settings have it, and is dropped once no node of the store has it. So an operator can turn
//! logins on or off node by node.
//!
//! Each node also keeps a local list (the *note*) of the settings that it has had itself, and requires those too. The
//! note protects the node before it has applied its log.

use std::collections::BTreeSet;

use firn_api::status::MemberState;
use firn_common::tasks;
use firn_replica::Replicator;
use firn_service::Core;
use firn_service::agreement::{ACCESS_CONTROL, LOGIN_SETTINGS, NodeSettings};

use crate::cluster::{Cluster, facts};

type Names = BTreeSet<&'static str>;

/// Parses a space-separated list of login settings, from the replicated record or from the node's local one.
fn parse(text: &str) -> Names {
    let is_listed = |name: &&str| text.split(' ').any(|word| word == *name);
    LOGIN_SETTINGS.into_iter().filter(is_listed).collect()
}

/// Parses the local record of the login settings that this node has had. `own` are its current settings. Release 0.1.1
/// stored only a sentence, meaning that the node had some login setting. If such a node has none now, all are required.
fn parse_note(text: &str, own: &NodeSettings) -> Names {
    let is_sentence = text.contains('.');
    if is_sentence && !own.has(ACCESS_CONTROL) {
        return Names::from(LOGIN_SETTINGS);
    }
    parse(text)
}

fn print(names: &Names) -> String {
    Vec::from_iter(names.iter().copied()).join(" ")
}

/// The login settings that a node must have.
#[derive(Debug)]
pub(crate) struct LoginFact {
    /// The key of the replicated entry that lists the required settings.
    key: String,
}

impl LoginFact {
    /// Checks whether this node has the required login settings. Call it before the node serves clients. Blocks.
    pub(crate) fn load(cluster: &Cluster, core: &Core) -> Result<Self, String> {
        let this = Self {
            key: format!("logins/{}", cluster.identity.cluster),
        };
        let required = &read_fact(core, &this.key)? | &noted(cluster, core);
        let lacking = lacking(core, &required);
        cluster.node.set_may_lead(lacking.is_empty());
        report(cluster, &lacking);
        Ok(this)
    }

    /// Checks again whether this node has the required login settings. Updates the replicated and the local list of
    /// those settings if the nodes agree on a change.
    pub(crate) async fn update(&self, cluster: &Cluster, core: &Core) -> Result<(), String> {
        let reader = core.clone();
        let key = self.key.clone();
        let reading = tasks::spawn_blocking(move || read_fact(&reader, &key));
        let fact = reading.await.map_err(|error| error.to_string())??;
        let own = core.store().node_settings();
        let members = member_settings(cluster, &own);
        let is_unset_in = |all: &[Option<NodeSettings>], name: &str| {
            let is_unset = |it: &Option<NodeSettings>| it.as_ref().is_some_and(|it| it.lacks(name));
            !all.is_empty() && all.iter().all(is_unset)
        };
        let mut required = &fact | &noted(cluster, core);
        let mut dropped = required.clone();
        dropped.retain(|name| is_unset_in(&members, name));
        // A node that lacks a setting may still lead if all members lack it. Without a leader, the shard could not ask
        // the other shards whether the setting may be dropped.
        let may_lead = lacking(core, &required).is_subset(&dropped);
        cluster.node.set_may_lead(may_lead);
        if !dropped.is_empty() && !is_whole_store(cluster, core) {
            let all = core.shards().agreement.settings_of_all_nodes().await;
            dropped.retain(|name| is_unset_in(&all, name));
        }
        required = &required - &dropped;
        report(cluster, &lacking(core, &required));

        let held: Names = LOGIN_SETTINGS
            .into_iter()
            .filter(|it| own.has(it))
            .collect();
        let noted = &(&noted(cluster, core) - &dropped) | &held;
        let text = (!noted.is_empty()).then(|| print(&noted));
        if cluster.guard.read(|it| it.decision.state.logins != text) {
            cluster
                .guard
                .observe(&mut |state, _| state.logins.clone_from(&text));
            cluster.guard.save().await?;
        }

        let mut agreed = &fact - &dropped;
        agreed.extend(held.iter().filter(|name| is_agreed(cluster, name)));
        if agreed != fact && !cluster.is_unready() {
            facts::start_write(core, self.key.clone(), print(&agreed));
        }
        Ok(())
    }
}

/// Reads the replicated list of required settings, as of the log that this node has applied. Blocks.
fn read_fact(core: &Core, key: &str) -> Result<Names, String> {
    Ok(parse(&facts::read(core, key)?.unwrap_or_default()))
}

/// Returns the `required` settings that this node lacks, and without which it would admit clients that they keep out.
fn lacking(core: &Core, required: &Names) -> Names {
    let is_lacking = |name: &&str| core.store().admits_more_without(name);
    required.iter().copied().filter(is_lacking).collect()
}

fn noted(cluster: &Cluster, core: &Core) -> Names {
    let text = cluster.guard.read(|it| it.decision.state.logins.clone());
    parse_note(&text.unwrap_or_default(), &core.store().node_settings())
}

fn report(cluster: &Cluster, lacking: &Names) {
    cluster
        .guard
        .observe(&mut |_, evidence| evidence.lacking_logins = lacking.iter().copied().collect());
}

/// Whether this cluster is known to be the whole store, and not one shard. A node that has just started may not know
/// yet that it belongs to a shard.
fn is_whole_store(cluster: &Cluster, core: &Core) -> bool {
    !core.store().is_sharded() && !cluster.guard.read(|it| it.evidence.is_shard_unchecked)
}

/// The settings of each member of the cluster. `None` for one that does not respond.
fn member_settings(cluster: &Cluster, own: &NodeSettings) -> Vec<Option<NodeSettings>> {
    let mut reported = cluster.member_monitor.reported_settings();
    reported.insert(cluster.identity.node, own.clone());
    let members = cluster.node.status().membership.nodes;
    members.keys().map(|id| reported.remove(id)).collect()
}

/// Whether every other member has a setting, apart from those that are dead.
fn is_agreed(cluster: &Cluster, name: &str) -> bool {
    let reported = cluster.member_monitor.reported_settings();
    let members = cluster.health().members;
    let mut others = members.iter().filter(|it| it.node != cluster.identity.node);
    !members.is_empty()
        && others.all(|member| {
            let Some(settings) = reported.get(&member.node) else {
                return member.state == MemberState::Dead;
            };
            settings.has(name)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_note_of_an_earlier_release_stands_for_every_setting_that_may_be_lost() {
        let sentence =
            "This node has required a login. Delete this file only if anyone may use the store.";
        let mut own = NodeSettings::default();
        assert_eq!(parse_note(sentence, &own), Names::from(LOGIN_SETTINGS));
        own.set(ACCESS_CONTROL, Some("on".into()));
        assert_eq!(parse_note(sentence, &own), Names::new());
        let names = Names::from(["users_file", "access_control"]);
        assert_eq!(parse(&print(&names)), names);
        assert_eq!(parse(""), Names::new());
    }
}
