//! Liveness and readiness checks.
//!
//! *Live* means that the process responds, so a restart would not help. *Ready* means that the server should receive
//! requests: it is not shutting down and can write, and a cluster node has a leader with a quorum and is up to date.
//! Checks are named, so that an operator can skip one (`?exclude=disk`) or list all (`?verbose`).

use firn_replica::DiskHealth;
use firn_service::Core;

use crate::cluster::Cluster;

/// The outcome of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    /// The check's name.
    pub name: &'static str,
    /// Why the check failed, or `None` if it passed.
    pub failure: Option<String>,
}

/// The names of all checks of [`ready`].
pub const CHECKS: [&str; 6] = ["shutdown", "log", "disk", "background", "resp", "cluster"];

/// How the server's disk is doing.
pub(crate) fn disk(core: &Core, cluster: Option<&Cluster>) -> DiskHealth {
    match cluster {
        Some(cluster) => cluster.node().disk_health(),
        None => DiskHealth::waiting_for(core.store().backend.stalled_for()),
    }
}

/// Runs all readiness checks.
pub fn ready(core: &Core, cluster: Option<&Cluster>) -> Vec<Check> {
    let stats = core.engine_stats();
    let slow_disk = disk(core, cluster).problem();
    // A damaged file affects only its own keys, so the server stays in service for the others.
    let is_failing = core.store().engine().is_background_work_failing();
    let failures = [
        core.is_leaving()
            .then(|| "the server is about to stop".to_owned()),
        stats.poisoned,
        stats
            .disk_full
            .then(|| "the disk is full: writes are refused, but deletes still work".to_owned())
            .or(slow_disk.map(|problem| format!("the disk {problem}"))),
        stats.background_error.filter(|_| is_failing),
        core.is_stuck().then(|| {
            "a thread that serves RESP connections is stuck; restart the server if this lasts"
                .to_owned()
        }),
        core.shards()
            .members
            .shard_removal()
            .or_else(|| cluster.and_then(Cluster::unready_reason)),
    ];
    CHECKS
        .into_iter()
        .zip(failures)
        .filter(|(name, _)| *name != "cluster" || cluster.is_some())
        .map(|(name, failure)| Check { name, failure })
        .collect()
}

/// Formats checks as etcd and Kubernetes do: one line per check, then the result.
pub fn page(name: &str, checks: &[Check], verbose: bool) -> String {
    let failed = checks.iter().any(|c| c.failure.is_some());
    if !failed && !verbose {
        return "ok\n".into();
    }
    let mut page = String::new();
    for check in checks {
        match &check.failure {
            None => page.push_str(&format!("[+]{} ok\n", check.name)),
            Some(reason) => page.push_str(&format!("[-]{} failed: {reason}\n", check.name)),
        }
    }
    page.push_str(&format!(
        "{name} check {}\n",
        if failed { "failed" } else { "passed" }
    ));
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_lists_failed_checks() {
        let good = Check {
            name: "log",
            failure: None,
        };
        let bad = Check {
            name: "disk",
            failure: Some("full".into()),
        };
        assert_eq!(page("readyz", std::slice::from_ref(&good), false), "ok\n");
        let all = page("readyz", &[good, bad], false);
        assert_eq!(
            all,
            "[+]log ok\n[-]disk failed: full\nreadyz check failed\n"
        );
    }
}
