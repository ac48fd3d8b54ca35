//! `atoll.nodes`: the nodes of the cluster.

use super::table::{SystemTableDefinition, b, t, table as define};
use crate::rows::number;
use atoll_model::Value;
use atoll_ports::cluster::NodeInfo;
use std::time::Duration;

pub(super) fn table() -> SystemTableDefinition {
    define(
        "nodes",
        "node:l address:t state:t is_coordinator:b epoch:l is_leader:b lag:l round_trip_us:l uptime_s:l crashes:l is_this:b",
        |s| {
            let micros = |time: Duration| number(time.as_micros().try_into().unwrap_or(u64::MAX));
            let row = |x: NodeInfo| {
                vec![
                    Value::Int8(x.node.0.into()),
                    t(x.address),
                    t(x.state),
                    b(x.coordinator_epoch.is_some()),
                    x.coordinator_epoch.map_or(Value::Null, number),
                    b(x.is_raft_leader),
                    x.lag.map_or(Value::Null, number),
                    x.round_trip.map_or(Value::Null, micros),
                    number(x.uptime.as_secs()),
                    Value::Int8(x.crashes.into()),
                    b(x.is_local),
                ]
            };
            s.cluster.nodes().into_iter().map(row).collect()
        },
    )
}
