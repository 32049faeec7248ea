//! Metrics of the reclaimer.

use std::fmt;

use firn_service::Core;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

#[derive(Debug)]
pub(super) struct ReclaimCollector(pub(super) Core);

impl Collector for ReclaimCollector {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> fmt::Result {
        let backlog = &self.0.kv().backlog;
        let age = backlog.age(self.0.store().time_ms());
        let help = "Time for which the oldest expired data or outdated index entry has waited to be reclaimed";
        to.encode_descriptor("reclaim_backlog_seconds", help, None, MetricType::Gauge)?
            .encode_gauge(&age.as_secs_f64())?;
        let help = "Collections, indexed documents, fields and stale rows that were reclaimed";
        to.encode_descriptor("reclaimed", help, None, MetricType::Counter)?
            .encode_counter::<NoLabelSet, _, u64>(&backlog.reclaimed(), None)?;
        let help = "Requests that have waited for the reclaimer to catch up";
        to.encode_descriptor("reclaim_delayed_requests", help, None, MetricType::Counter)?
            .encode_counter::<NoLabelSet, _, u64>(&backlog.delayed_requests(), None)
    }
}
