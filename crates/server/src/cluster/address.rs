//! Turns listen addresses into addresses that other nodes can use.
//!
//! Instead of a wildcard such as `0.0.0.0`, a joining node advertises the IP address from which it reaches the cluster.
//! The first node uses the address of its default route, or warns if it has none, and corrects that when a node joins
//! it. A wildcard HTTP address gets the host of the peer address.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::{UdpSocket, lookup_host};
use tokio::time::timeout;

/// The time limit of a lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The host and the port of an address.
pub(crate) fn split(address: &str) -> (&str, &str) {
    address.rsplit_once(':').unwrap_or((address, ""))
}

/// The IP address in `address`, unless it has a host name that only a lookup resolves.
pub(crate) fn ip_of(address: &str) -> Option<IpAddr> {
    match split(address).0 {
        "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
        host => host.trim_matches(['[', ']']).parse().ok(),
    }
}

/// Whether `address` is a wildcard such as `0.0.0.0`, which stands for all interfaces. Other machines cannot connect to
/// it.
pub(crate) fn is_wildcard(address: &str) -> bool {
    ip_of(address).is_some_and(|ip| ip.is_unspecified())
}

/// Whether `address` leads only to the machine on which it is used.
pub(crate) fn is_loopback(address: &str) -> bool {
    ip_of(address).is_some_and(|ip| ip.is_loopback())
}

/// `address` with the host of `other`.
pub(crate) fn with_host_of(address: &str, other: &str) -> String {
    format!("{}:{}", split(other).0, split(address).1)
}

/// The address from which this machine reaches `target`. Sends nothing.
pub(crate) async fn source_towards(target: SocketAddr) -> Option<SocketAddr> {
    let any: IpAddr = match target {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await.ok()?;
    socket.connect(target).await.ok()?;
    socket.local_addr().ok()
}

/// The address from which this machine uses its default route. Sends nothing.
pub(crate) async fn default_source() -> Option<SocketAddr> {
    // Addresses that are reserved for documentation, and so belong to no local network.
    let ipv4 = SocketAddr::from((Ipv4Addr::new(198, 51, 100, 1), 9));
    let ipv6 = SocketAddr::from((Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), 9));
    match source_towards(ipv4).await {
        Some(source) => Some(source),
        None => source_towards(ipv6).await,
    }
}

/// Whether the IP address in `address` belongs to this machine.
pub(crate) async fn is_own(address: &str) -> bool {
    match ip_of(address) {
        Some(ip) => UdpSocket::bind((ip, 0)).await.is_ok(),
        None => false,
    }
}

/// The IP addresses of `address`. Empty if the lookup fails.
pub(crate) async fn resolve(address: &str) -> BTreeSet<SocketAddr> {
    match timeout(LOOKUP_TIMEOUT, lookup_host(address)).await {
        Ok(Ok(sockets)) => sockets.collect(),
        _ => BTreeSet::new(),
    }
}

/// Whether `target`, which this machine reaches from `source`, is on another machine.
pub(crate) fn is_remote(source: SocketAddr, target: SocketAddr) -> bool {
    !target.ip().is_loopback() && source.ip() != target.ip()
}

/// Whether one of `addresses` is on another machine. `None` if none is known to be, but one cannot be resolved or
/// routed.
pub(crate) async fn is_any_remote(addresses: &BTreeSet<String>) -> Option<bool> {
    let mut answer = Some(false);
    for address in addresses {
        let mut routes = Vec::new();
        for target in resolve(address).await {
            let source = source_towards(target).await;
            routes.extend(source.map(|source| is_remote(source, target)));
        }
        if routes.is_empty() {
            answer = None;
        } else if !routes.contains(&false) {
            return Some(true);
        }
    }
    answer
}

/// Replaces the wildcard host of the listen address `bound` with the IP address of `source`. For example,
/// `0.0.0.0:7000` and `10.0.0.5` give `10.0.0.5:7000`.
pub(crate) fn narrow(bound: &str, source: SocketAddr) -> String {
    // A listener on 0.0.0.0 takes no IPv6 connections.
    let is_ipv4_only = ip_of(bound).is_some_and(|ip| ip.is_ipv4());
    match source.ip() {
        IpAddr::V6(ip) if is_ipv4_only && ip.is_loopback() => with_host_of(bound, "127.0.0.1:0"),
        IpAddr::V6(_) if is_ipv4_only => bound.to_owned(),
        _ => with_host_of(bound, &source.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_gets_the_host_from_which_the_peer_is_reached() {
        for (bound, source, expected) in [
            ("0.0.0.0:7001", "10.0.0.2:5", "10.0.0.2:7001"),
            ("[::]:7001", "10.0.0.2:5", "10.0.0.2:7001"),
            ("[::]:7001", "[fd00::2]:5", "[fd00::2]:7001"),
            ("0.0.0.0:7001", "[::1]:5", "127.0.0.1:7001"),
            ("0.0.0.0:7001", "[fd00::2]:5", "0.0.0.0:7001"),
        ] {
            assert_eq!(narrow(bound, source.parse().unwrap()), expected);
        }
    }
}
