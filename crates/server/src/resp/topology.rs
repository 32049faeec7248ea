//! The cluster topology as reported to Redis clients: `CLUSTER`, `ROLE`, `INFO replication`.
//!
//! Every node accepts writes and forwards them to the leader. Each node therefore reports itself as the master of all
//! slots, and the others as replicas. A client that writes only to masters can use any node, and a cluster-aware client
//! fails over to another node. The `raft_*` fields of `INFO replication` show the actual leader.

use std::fmt::Write as _;
use std::net::IpAddr;

use crate::resp::parse::Args;
use crate::resp::session::{CommandResult, Session};
use crate::resp::shared::Shared;

const SLOTS: i64 = 16_384;

/// Splits an address into host and port. A missing or invalid port is 0.
fn split(address: &str) -> (&str, i64) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    (host, port.parse().unwrap_or(0))
}

/// Another node.
struct Replica {
    id: String,
    host: String,
    port: i64,
    /// The node's last replicated log index. Known only on the leader.
    offset: u64,
    /// Milliseconds since this node last heard from the other node, if known.
    heard_ms: Option<u64>,
}

/// This node and the others.
struct View {
    id: String,
    offset: u64,
    is_healthy: bool,
    term: u64,
    replicas: Vec<Replica>,
}

/// Formats a node ID as 40 hexadecimal digits, as in Redis.
fn node_id(node: u64) -> String {
    format!("{node:040x}")
}

fn view(shared: &Shared) -> View {
    let Some(cluster) = &shared.cluster else {
        return View {
            id: shared.run_id.clone(),
            offset: 0,
            is_healthy: true,
            term: 0,
            replicas: Vec::new(),
        };
    };
    let status = cluster.describe();
    let last = status.last_index.unwrap_or(0);
    let others = status.members.iter();
    let others = others.filter(|m| m.node != status.node && !m.resp.is_empty());
    let replicas = others.map(|member| {
        let (host, port) = split(&member.resp);
        Replica {
            id: node_id(member.node),
            host: host.to_owned(),
            port,
            offset: member.lag.map_or(0, |lag| last.saturating_sub(lag)),
            heard_ms: member.heard_ms,
        }
    });
    View {
        id: node_id(status.node),
        offset: status.applied_index.unwrap_or(0),
        is_healthy: status.trouble.is_none(),
        term: status.term,
        replicas: replicas.collect(),
    }
}

/// Host and port at which the asking client reached this server.
fn local_endpoint(s: &Session) -> (String, i64) {
    match s.client.local.rsplit_once(':') {
        Some((host, port)) => (host.to_owned(), port.parse().unwrap_or(0)),
        None => (String::new(), i64::from(s.shared.port)),
    }
}

fn number(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Writes the `replication` section of `INFO`.
pub(crate) fn info_replication(shared: &Shared, page: &mut String) {
    let view = view(shared);
    // Only the leader knows how far the other nodes are.
    let heard = |r: &Replica| Some(r.heard_ms? / 1_000).filter(|seconds| *seconds < 5);
    let online = view.replicas.iter().filter_map(|r| Some((r, heard(r)?)));
    let count = online.clone().count();
    let _ = write!(page, "role:master\r\nconnected_slaves:{count}\r\n");
    for (at, (replica, seconds)) in online.enumerate() {
        let _ = write!(
            page,
            "slave{at}:ip={},port={},state=online,offset={},lag={seconds}\r\n",
            replica.host, replica.port, replica.offset
        );
    }
    let _ = write!(
        page,
        "master_failover_state:no-failover\r\nmaster_replid:{}\r\nmaster_repl_offset:{}\r\n\
         repl_backlog_active:0\r\n",
        shared.run_id, view.offset
    );
    if let Some(cluster) = &shared.cluster {
        let status = cluster.describe();
        let _ = write!(
            page,
            "raft_cluster:{}\r\nraft_node:{}\r\nraft_role:{}\r\nraft_leader:{}\r\nraft_term:{}\r\n",
            status.cluster,
            status.node,
            status.role,
            status.leader.unwrap_or(0),
            status.term
        );
    }
}

pub(crate) fn role(s: &mut Session, _: Args<'_>) -> CommandResult {
    let view = view(&s.shared);
    s.out.array(3);
    s.out.bulk(b"master");
    s.out.int(number(view.offset));
    s.out.array(view.replicas.len());
    for replica in &view.replicas {
        s.out.array(3);
        s.out.bulk(replica.host.as_bytes());
        s.out.bulk(replica.port.to_string().as_bytes());
        s.out.bulk(replica.offset.to_string().as_bytes());
    }
    Ok(())
}

pub(crate) fn info(s: &mut Session, _: Args<'_>) -> CommandResult {
    let view = view(&s.shared);
    let state = if view.is_healthy { "ok" } else { "fail" };
    let page = format!(
        "cluster_enabled:0\r\ncluster_state:{state}\r\ncluster_slots_assigned:16384\r\n\
         cluster_slots_ok:16384\r\ncluster_slots_pfail:0\r\ncluster_slots_fail:0\r\n\
         cluster_known_nodes:{}\r\ncluster_size:1\r\ncluster_current_epoch:{}\r\n\
         cluster_my_epoch:{}\r\n",
        view.replicas.len() + 1,
        view.term,
        view.term,
    );
    s.out.verbatim(&page);
    Ok(())
}

pub(crate) fn myid(s: &mut Session, _: Args<'_>) -> CommandResult {
    let id = view(&s.shared).id;
    s.out.bulk(id.as_bytes());
    Ok(())
}

/// The hash slot of a key: CRC-16 (XMODEM) of its hash tag in braces, or else of the whole key.
fn slot_of(key: &[u8]) -> i64 {
    let tag = key.iter().position(|&b| b == b'{').and_then(|open| {
        let rest = &key[open + 1..];
        let close = rest
            .iter()
            .position(|&b| b == b'}')
            .filter(|&close| close > 0)?;
        Some(&rest[..close])
    });
    let crc = tag.unwrap_or(key).iter().fold(0_u16, |crc, byte| {
        (0..8).fold(crc ^ u16::from(*byte) << 8, |crc, _| {
            if crc & 0x8000 != 0 {
                crc << 1 ^ 0x1021
            } else {
                crc << 1
            }
        })
    });
    i64::from(crc) % SLOTS
}

pub(crate) fn keyslot(s: &mut Session, args: Args<'_>) -> CommandResult {
    s.out.int(slot_of(args.get(2)));
    Ok(())
}

/// Whether a client that reached this server at `local_host` reaches a node at `host`.
fn is_reachable(host: &str, local_host: &str) -> bool {
    let address = |text: &str| {
        let text = text.trim_start_matches('[').trim_end_matches(']');
        text.parse::<IpAddr>().ok()
    };
    let is_local = address(local_host).is_some_and(|ip| ip.is_loopback());
    match address(host) {
        Some(ip) => !ip.is_unspecified() && (is_local || !ip.is_loopback()),
        // A host name.
        None => !host.is_empty(),
    }
}

pub(crate) fn slots(s: &mut Session, _: Args<'_>) -> CommandResult {
    let ((host, port), mut view) = (local_endpoint(s), view(&s.shared));
    view.replicas.retain(|r| is_reachable(&r.host, &host));
    let replicas = view.replicas.iter().map(|r| (&r.host, r.port, &r.id));
    let nodes: Vec<_> = std::iter::once((&host, port, &view.id))
        .chain(replicas)
        .collect();
    s.out.array(1);
    s.out.array(2 + nodes.len());
    s.out.int(0);
    s.out.int(SLOTS - 1);
    for (host, port, id) in nodes {
        s.out.array(4);
        s.out.bulk(host.as_bytes());
        s.out.int(port);
        s.out.bulk(id.as_bytes());
        s.out.array(0);
    }
    Ok(())
}

pub(crate) fn shards(s: &mut Session, _: Args<'_>) -> CommandResult {
    let ((host, port), view) = (local_endpoint(s), view(&s.shared));
    s.out.array(1);
    s.out.map(2);
    s.out.bulk(b"slots");
    s.out.array(2);
    s.out.int(0);
    s.out.int(SLOTS - 1);
    s.out.bulk(b"nodes");
    s.out.array(1 + view.replicas.len());
    let mut node =
        |id: &str, (host, port): (&str, i64), role: &str, is_healthy: bool, offset: u64| {
            s.out.map(7);
            let health = if is_healthy { "online" } else { "fail" };
            for (name, value) in [
                ("id", id),
                ("ip", host),
                ("endpoint", host),
                ("role", role),
                ("health", health),
            ] {
                s.out.bulk(name.as_bytes());
                s.out.bulk(value.as_bytes());
            }
            for (name, value) in [("port", port), ("replication-offset", number(offset))] {
                s.out.bulk(name.as_bytes());
                s.out.int(value);
            }
        };
    node(
        &view.id,
        (&host, port),
        "master",
        view.is_healthy,
        view.offset,
    );
    for r in &view.replicas {
        // A follower has no information about other followers, so assume that they are healthy.
        let is_healthy = r.heard_ms.is_none_or(|ms| ms < 5_000);
        node(&r.id, (&r.host, r.port), "replica", is_healthy, r.offset);
    }
    Ok(())
}

pub(crate) fn nodes(s: &mut Session, _: Args<'_>) -> CommandResult {
    let ((host, port), view) = (local_endpoint(s), view(&s.shared));
    let (id, term) = (&view.id, view.term);
    let mut page =
        format!("{id} {host}:{port}@{port} myself,master - 0 0 {term} connected 0-16383\n");
    for r in &view.replicas {
        let (replica_id, host, port) = (&r.id, &r.host, r.port);
        let link = match r.heard_ms {
            Some(5_000..) => "disconnected",
            _ => "connected",
        };
        let _ = writeln!(
            page,
            "{replica_id} {host}:{port}@{port} slave {id} 0 0 {term} {link}"
        );
    }
    s.out.verbatim(&page);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertised_addresses_are_reachable_by_the_client() {
        for (host, local_host, expected) in [
            ("10.0.0.2", "10.0.0.1", true),
            ("db2.example", "10.0.0.1", true),
            ("127.0.0.1", "127.0.0.1", true),
            ("127.0.0.1", "10.0.0.1", false),
            ("0.0.0.0", "10.0.0.1", false),
            ("[::]", "::1", false),
            ("[::1]", "[::1]", true),
            ("", "10.0.0.1", false),
        ] {
            assert_eq!(
                is_reachable(host, local_host),
                expected,
                "{host} {local_host}"
            );
        }
    }

    #[test]
    fn hash_slots_match_redis() {
        for (key, slot) in [
            ("foo", 12_182),
            ("{user1000}.following", 3_443),
            ("user1000", 3_443),
            ("", 0),
            ("123456789", 12_739),
        ] {
            assert_eq!(slot_of(key.as_bytes()), slot, "{key}");
        }
    }
}
