//! `atoll.regions`: the regions of the cluster, with a row for each pair of them.

use super::table::{Declaration, b, t, table as define};
use crate::rows::number;
use atoll_model::{Row, Value};
use atoll_ports::cluster::NodeInfo;
use std::collections::BTreeMap;
use std::time::Duration;

pub(super) fn table() -> Declaration {
    define(
        "regions",
        "region:text is_primary:bool nodes:int8 alive_nodes:int8 voters:int8 to_region:text round_trip_us:int8",
        |s| rows(&s.cluster.nodes(), s.cluster.catalog().cluster_settings().primary_region.as_deref()),
    )
}

fn rows(nodes: &[NodeInfo], primary: Option<&str>) -> Vec<Row> {
    let mut regions = BTreeMap::<&str, Vec<&NodeInfo>>::new();
    for node in nodes {
        if let Some(region) = &node.region {
            regions.entry(region.as_str()).or_default().push(node);
        }
    }
    let mut rows = vec![];
    for (region, members) in &regions {
        let alive = members.iter().filter(|node| node.state == NodeInfo::ALIVE).count();
        let voters = members.iter().filter(|node| node.is_voter).count();
        for (other_region, others) in &regions {
            let micros = round_trip(members, others).map(|time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
            rows.push(vec![
                t(*region),
                b(primary == Some(*region)),
                number(members.len() as u64),
                number(alive as u64),
                number(voters as u64),
                t(*other_region),
                micros.map_or(Value::Null, number),
            ]);
        }
    }
    rows
}

/// Returns the median of the round trips that the live nodes of either region have measured to those of the other.
fn round_trip(first: &[&NodeInfo], second: &[&NodeInfo]) -> Option<Duration> {
    let mut times = vec![];
    for one in first.iter().filter(|node| node.state == NodeInfo::ALIVE) {
        for other in second.iter().filter(|node| node.state == NodeInfo::ALIVE) {
            times.extend(one.round_trips.get(&other.node).copied());
            times.extend(other.round_trips.get(&one.node).copied());
        }
    }
    times.sort_unstable();
    times.get(times.len() / 2).copied()
}
