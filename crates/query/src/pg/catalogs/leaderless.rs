//! Views of leaderless tables: options, replica progress, tombstones, and updates lost in conflicts.

use super::table::{AsyncSource, Definition, async_table, b, maybe, t, table, texts, time};
use crate::rows::number;
use atoll_model::leaderless::{Clock, ReplicaRole};
use atoll_model::{Catalog, FragmentId, Row, Table, Topology, Value, text};
use atoll_ports::leaderless::{LeaderlessReplicaInfo, LostUpdate};
use futures::FutureExt as _;

pub(super) fn tables() -> Vec<Definition> {
    vec![
        table(
            "leaderless_tables",
            "table_name:t write_quorum:l read_quorum:l sloppy_quorum:b conflict:t topology:t",
            |s| s.catalog.tables.values().filter_map(|x| options(s.catalog, x)).collect(),
        ),
        async_table(
            "leaderless_copies",
            "table_name:t fragment:t site:t role:t reachable:b in_sync:b clock:j received_rows:l received_bytes:l",
            |AsyncSource { cluster, .. }| {
                async move {
                    replica_rows(&cluster.catalog(), &cluster.views().leaderless_replicas().await, replica_columns)
                }
                .boxed()
            },
        ),
        async_table(
            "tombstones",
            "table_name:t fragment:t site:t tombstones:l waits_for:T",
            |AsyncSource { cluster, .. }| {
                async move { replica_rows(&cluster.catalog(), &cluster.views().leaderless_replicas().await, tombstones) }.boxed()
            },
        ),
        async_table(
            "lost_updates",
            "table_name:t key:j operation:t lost:j kept:j site:t written_at:z noticed_at:z",
            |asking| lost_updates(asking).boxed(),
        ),
    ]
}

fn options(catalog: &Catalog, table: &Table) -> Option<Row> {
    let options = table.leaderless()?;
    let topology = match &options.topology {
        Topology::Mesh => "mesh".to_owned(),
        Topology::Ring => "ring".to_owned(),
        Topology::Star => "star".to_owned(),
        Topology::Edges(edges) => {
            let edge = |(from, to): &(_, _)| format!("{} -> {}", catalog.site_name(*from), catalog.site_name(*to));
            edges.iter().map(edge).collect::<Vec<_>>().join(", ")
        }
    };
    let (write, read) = (number(options.write_quorum.into()), number(options.read_quorum.into()));
    Some(vec![t(&table.name), write, read, b(options.sloppy_quorum), t(options.conflict.name()), t(topology)])
}

/// Returns one row per replica: its table, fragment and site, followed by the columns that the callback returns. The
/// callback also receives all replicas of the fragment.
fn replica_rows(
    catalog: &Catalog,
    all: &[LeaderlessReplicaInfo],
    rest: fn(&Catalog, &LeaderlessReplicaInfo, &[LeaderlessReplicaInfo]) -> Row,
) -> Vec<Row> {
    let mut rows = vec![];
    for copies in all.chunk_by(|a, b| a.fragment == b.fragment) {
        let Some((table, at)) = catalog.fragment_by_id(copies[0].fragment) else { continue };
        rows.extend(copies.iter().map(|copy| {
            let names = vec![t(&table.name), t(&table.fragments[at].name), t(catalog.site_name(copy.site))];
            [names, rest(catalog, copy, copies)].concat()
        }));
    }
    rows
}

fn replica_columns(catalog: &Catalog, copy: &LeaderlessReplicaInfo, all: &[LeaderlessReplicaInfo]) -> Row {
    let serves = |fragment: FragmentId| {
        catalog.fragment_by_id(fragment).is_some_and(|(table, at)| table.fragments[at].replicas.contains(&copy.site))
    };
    let role = match copy.standing.role {
        ReplicaRole::StandIn => "stand-in",
        ReplicaRole::Untouched | ReplicaRole::Whole if serves(copy.fragment) => "natural",
        _ => "joining",
    };
    let mut reached = all.iter().filter(|other| other.counts.is_some());
    let has_all = reached.all(|other| copy.standing.clock.covers(&other.standing.clock));
    let of_sites = copy.standing.clock.iter().filter(|(site, _)| *site != Clock::BASE);
    let positions = of_sites.map(|(site, position)| (catalog.site_name(site), position.into()));
    let clock = serde_json::Value::Object(positions.collect()).to_string();
    vec![
        t(role),
        b(copy.counts.is_some()),
        b(has_all && copy.counts.is_some() && role != "joining"),
        maybe(text::normalise_jsonb(&clock).ok()),
        copy.counts.map_or(Value::Null, |counts| number(counts.received_rows)),
        copy.counts.map_or(Value::Null, |counts| number(counts.received_bytes)),
    ]
}

fn tombstones(catalog: &Catalog, copy: &LeaderlessReplicaInfo, all: &[LeaderlessReplicaInfo]) -> Row {
    let count = copy.counts.map(|counts| counts.tombstones);
    let lacks = |other: &&LeaderlessReplicaInfo| {
        let is_behind = other.counts.is_none() || !other.standing.clock.covers(&copy.standing.clock);
        count != Some(0) && other.site != copy.site && other.standing.role != ReplicaRole::StandIn && is_behind
    };
    vec![count.map_or(Value::Null, number), texts(all.iter().filter(lacks).map(|other| catalog.site_name(other.site)))]
}

/// Returns the lost updates. They contain row values, so only tables that the session may read are included.
async fn lost_updates(AsyncSource { cluster, session, .. }: AsyncSource) -> Vec<Row> {
    let (catalog, mut rows) = (cluster.catalog(), vec![]);
    let micros = |time: u64| i64::try_from(time).ok();
    for table in catalog.tables.values().filter(|table| table.leaderless().is_some()) {
        if !session.as_ref().is_some_and(|session| session.may_select(table.id)) {
            continue;
        }
        rows.extend(cluster.views().lost_updates(table.id).await.into_iter().map(|LostUpdate { loss, noticed }| {
            vec![
                t(&table.name),
                t(&loss.key),
                t(loss.operation.name()),
                maybe(loss.lost_values()),
                maybe(loss.kept),
                t(catalog.site_name(loss.dot.site)),
                time(micros(loss.dot.stamp)),
                time(micros(noticed)),
            ]
        }));
    }
    rows
}
