//! The metrics of writes that wait for a client's transaction.

use std::fmt;

use firn_service::precedence::Precedence;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

pub(super) fn encode(to: &mut DescriptorEncoder<'_>, precedence: &Precedence) -> fmt::Result {
    let writers = [
        ("plain", &precedence.plain_waits),
        ("transaction", &precedence.commit_waits),
    ];
    let help = "Writes that have waited for keys that an older transaction had reserved";
    let mut counts = to.encode_descriptor("precedence_waits", help, None, MetricType::Counter)?;
    for (writer, waits) in writers {
        counts
            .encode_family(&[("writer", writer)])?
            .encode_counter::<NoLabelSet, _, u64>(&waits.count(), None)?;
    }
    let help = "The time that writes have waited for keys that an older transaction had reserved";
    let name = "precedence_wait_seconds";
    let mut times = to.encode_descriptor(name, help, None, MetricType::Counter)?;
    for (writer, waits) in writers {
        times
            .encode_family(&[("writer", writer)])?
            .encode_counter::<NoLabelSet, _, f64>(&waits.time().as_secs_f64(), None)?;
    }
    Ok(())
}
