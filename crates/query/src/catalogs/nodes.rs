//! `atoll.nodes`: the nodes of the cluster.

use super::table::{Declaration, b, t, table as define};
use crate::rows::number;
use atoll_model::Value;
use atoll_ports::cluster::NodeInfo;
use std::time::Duration;

pub(super) fn table() -> Declaration {
    define(
        "nodes",
        "node:int8 address:text state:text is_coordinator:bool epoch:int8 is_leader:bool lag:int8 round_trip_us:int8 \
         uptime_s:int8 crashes:int8 is_this:bool zone:text is_voter:bool holds_timestamp_lease:bool region:text \
         is_witness:bool",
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
                    x.zone.map_or(Value::Null, t),
                    b(x.is_voter),
                    b(x.holds_timestamp_lease),
                    x.region.map_or(Value::Null, t),
                    b(x.is_witness),
                ]
            };
            s.cluster.nodes().into_iter().map(row).collect()
        },
    )
}
