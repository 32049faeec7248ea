//! The metrics of a sharded store. A server that is not part of one has neither these nor the label `shard`.

use std::fmt::{self, Write as _};

use firn_service::Core;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Unit;

#[derive(Debug)]
pub(super) struct ShardCollector(pub(super) Core);

impl Collector for ShardCollector {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(metrics) = self.0.shards().shard_metrics() else {
            return Ok(());
        };
        for (name, help, value) in [
            (
                "shard_ranges",
                "Key ranges that this shard owns",
                metrics.ranges,
            ),
            (
                "shard_bytes",
                "Uncompressed size of the keys that this shard owns; 0 on followers",
                metrics.bytes,
            ),
            (
                "balancer_blocked",
                "1 on the leader of shard 0 while something keeps the balancer from working",
                u64::from(metrics.is_balancer_blocked),
            ),
            (
                "move_jobs_unfinished",
                "Move jobs of the store that are queued, running or paused",
                metrics.unfinished_jobs,
            ),
            (
                "catalog_lag_versions",
                "Versions by which this shard's copy of the catalog is behind",
                metrics.catalog_lag_versions,
            ),
        ] {
            to.encode_descriptor(name, help, None, MetricType::Gauge)?
                .encode_gauge(&value)?;
        }
        let help = "Age of the oldest unfinished part of a write over several shards, or 0";
        to.encode_descriptor("intent_oldest_seconds", help, None, MetricType::Gauge)?
            .encode_gauge(&metrics.intent_oldest_seconds)?;
        let help = "1 while another shard answers this node and has a leader";
        let mut metric = to.encode_descriptor("shard_reachable", help, None, MetricType::Gauge)?;
        for (peer, is_reachable) in &metrics.reachable {
            metric
                .encode_family(&[("peer", peer.to_string())])?
                .encode_gauge(&u64::from(*is_reachable))?;
        }
        for (name, help, counts) in [
            (
                "forwarded",
                "Calls to other nodes of the store",
                metrics.forwarded,
            ),
            (
                "cross_shard_writes",
                "Tries of writes over several shards that this node coordinated",
                metrics.cross_shard_writes,
            ),
        ] {
            let mut metric = to.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (result, count) in counts {
                metric
                    .encode_family(&[("result", result)])?
                    .encode_counter::<NoLabelSet, _, u64>(&count, None)?;
            }
        }
        let help = "Bytes that this node has moved to other shards";
        to.encode_descriptor("move_bytes", help, None, MetricType::Counter)?
            .encode_counter::<NoLabelSet, _, u64>(&metrics.move_bytes, None)?;
        // The service keeps only sums and counts, so these histograms have a single bucket.
        for (name, help, seconds, count) in [
            (
                "mark_hold",
                "Time for which scans over shards held writes",
                metrics.mark_hold_seconds,
                metrics.marks,
            ),
            (
                "move_frozen",
                "Time for which moved pieces took no writes",
                metrics.move_frozen_seconds,
                metrics.moved_pieces,
            ),
        ] {
            let buckets = [(f64::INFINITY, count)];
            to.encode_descriptor(name, help, Some(&Unit::Seconds), MetricType::Histogram)?
                .encode_histogram::<NoLabelSet>(seconds, count, &buckets, None)?;
        }
        Ok(())
    }
}

/// Adds the label `shard` to every sample of a page. A registry's own labels cannot do that, because they are fixed
/// before the cluster becomes a shard.
pub(super) fn with_shard_label(page: &str, shard: u16) -> Result<String, fmt::Error> {
    let mut out = String::with_capacity(page.len() * 5 / 4);
    for line in page.lines() {
        let Some(end) = line.find([' ', '{']).filter(|_| !line.starts_with('#')) else {
            writeln!(out, "{line}")?;
            continue;
        };
        let (name, rest) = line.split_at(end);
        write!(out, "{name}{{shard=\"{shard}\"")?;
        match rest.strip_prefix('{') {
            Some(rest) if rest.starts_with('}') => writeln!(out, "{rest}")?,
            Some(rest) => writeln!(out, ",{rest}")?,
            None => writeln!(out, "}}{rest}")?,
        }
    }
    Ok(out)
}
