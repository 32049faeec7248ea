//! The metrics of the work queue.

use std::fmt;

use firn_service::pool::QueueStats;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

pub(super) fn encode(to: &mut DescriptorEncoder<'_>, queue: QueueStats) -> fmt::Result {
    let help = "How long the oldest job in the work queue has waited for a CPU";
    to.encode_descriptor("work_queue_delay_seconds", help, None, MetricType::Gauge)?
        .encode_gauge(&queue.delay.as_secs_f64())?;
    let help = "Large requests that wait for a CPU";
    to.encode_descriptor("work_queue_jobs", help, None, MetricType::Gauge)?
        .encode_gauge(&(queue.waiting as u64))?;
    let help = "Large reads that were stopped because nobody waited for them any more";
    to.encode_descriptor("work_queue_abandoned", help, None, MetricType::Counter)?
        .encode_counter::<NoLabelSet, _, u64>(&queue.abandoned, None)
}
