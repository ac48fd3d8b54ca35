//! Views of leaderless tables: options, replica progress, tombstones, and updates lost in conflicts.

use super::table::{Context, Declaration, async_table, b, optional_text, t, table, texts, time};
use crate::rows::number;
use atoll_model::leaderless::{Clock, ReplicaRole};
use atoll_model::table_options::topology_text;
use atoll_model::{Catalog, FragmentId, Row, Table, Value};
use atoll_ports::leaderless::{LeaderlessReplicaInfo, LostUpdate};
use atoll_sql::syntax::quote_identifier;
use futures::FutureExt as _;

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        table(
            "leaderless_tables",
            "table_name:text write_quorum:int8 read_quorum:int8 sloppy_quorum:bool conflict:text topology:text",
            |s| s.catalog.tables().values().filter_map(|x| options(s.catalog, x)).collect(),
        ),
        async_table(
            "leaderless_copies",
            "table_name:text fragment:text site:text role:text reachable:bool in_sync:bool clock:jsonb \
             received_rows:int8 received_bytes:int8",
            |cx| {
                async move { replica_rows(&cx, &cx.cluster.views().leaderless_replicas().await, replica_columns) }
                    .boxed()
            },
        ),
        async_table("tombstones", "table_name:text fragment:text site:text tombstones:int8 waits_for:text[]", |cx| {
            async move { replica_rows(&cx, &cx.cluster.views().leaderless_replicas().await, tombstones) }.boxed()
        }),
        async_table(
            "lost_updates",
            "table_name:text key:jsonb operation:text lost:jsonb kept:jsonb site:text written_at:timestamptz \
             noticed_at:timestamptz",
            |context| lost_updates(context).boxed(),
        ),
    ]
}

fn options(catalog: &Catalog, table: &Table) -> Option<Row> {
    let options = table.leaderless()?;
    let topology = topology_text(&options.topology, catalog, quote_identifier);
    let write = number(options.write_quorum.into());
    let read = number(options.read_quorum.into());
    Some(vec![
        t(catalog.display_name(&table.name)),
        write,
        read,
        b(options.sloppy_quorum),
        t(options.conflict.name()),
        t(topology),
    ])
}

/// Returns one row per replica: its table, fragment and site, followed by the columns that the callback returns. The
/// callback also receives all replicas of the fragment.
fn replica_rows(
    cx: &Context<'_>,
    replicas: &[LeaderlessReplicaInfo],
    extra_columns: fn(&Catalog, &LeaderlessReplicaInfo, &[LeaderlessReplicaInfo]) -> Row,
) -> Vec<Row> {
    let catalog = &cx.cluster.catalog();
    let mut rows = vec![];
    for fragment_replicas in replicas.chunk_by(|a, b| a.fragment == b.fragment) {
        let Some((table, fragment_index)) = catalog.placement().fragment_by_id(fragment_replicas[0].fragment) else {
            continue;
        };
        if !cx.catalog.tables().contains_key(&table.id) {
            continue;
        }
        rows.extend(fragment_replicas.iter().map(|replica| {
            let names = vec![
                t(catalog.display_name(&table.name)),
                t(&table.fragments[fragment_index].name),
                t(catalog.sites().name_of(replica.site)),
            ];
            [names, extra_columns(catalog, replica, fragment_replicas)].concat()
        }));
    }
    rows
}

fn replica_columns(catalog: &Catalog, replica: &LeaderlessReplicaInfo, replicas: &[LeaderlessReplicaInfo]) -> Row {
    let is_serving = |fragment: FragmentId| {
        catalog
            .placement()
            .fragment_by_id(fragment)
            .is_some_and(|(table, fragment_index)| table.fragments[fragment_index].replicas.contains(&replica.site))
    };
    let role = match replica.progress.role {
        ReplicaRole::StandIn => "stand-in",
        ReplicaRole::Initial | ReplicaRole::Complete if is_serving(replica.fragment) => "natural",
        _ => "joining",
    };
    let mut reachable = replicas.iter().filter(|other| other.counts.is_some());
    let is_up_to_date = reachable.all(|other| replica.progress.clock.covers(&other.progress.clock));
    let site_entries = replica.progress.clock.iter().filter(|(site, _)| *site != Clock::BASE);
    let positions = site_entries.map(|(site, position)| (catalog.sites().name_of(site), position.into()));
    let clock = serde_json::Value::Object(positions.collect()).to_string();
    vec![
        t(role),
        b(replica.counts.is_some()),
        b(is_up_to_date && replica.counts.is_some() && role != "joining"),
        t(clock),
        replica.counts.map_or(Value::Null, |counts| number(counts.received_rows)),
        replica.counts.map_or(Value::Null, |counts| number(counts.received_bytes)),
    ]
}

fn tombstones(catalog: &Catalog, replica: &LeaderlessReplicaInfo, replicas: &[LeaderlessReplicaInfo]) -> Row {
    let count = replica.counts.map(|counts| counts.tombstones);
    let lacks_tombstones = |other: &&LeaderlessReplicaInfo| {
        let is_behind = other.counts.is_none() || !other.progress.clock.covers(&replica.progress.clock);
        count != Some(0) && other.site != replica.site && other.progress.role != ReplicaRole::StandIn && is_behind
    };
    vec![
        count.map_or(Value::Null, number),
        texts(replicas.iter().filter(lacks_tombstones).map(|other| catalog.sites().name_of(other.site))),
    ]
}

/// Returns the lost updates. They contain row values, so only tables that the session may read are included.
async fn lost_updates(Context { cluster, session, .. }: Context<'_>) -> Vec<Row> {
    let catalog = cluster.catalog();
    let mut rows = vec![];
    let micros = |time: u64| i64::try_from(time).ok();
    for table in catalog.tables().values().filter(|table| table.leaderless().is_some()) {
        if !session.may_select(table.id) {
            continue;
        }
        rows.extend(cluster.views().lost_updates(table.id).await.into_iter().map(
            |LostUpdate { loss, detected_at }| {
                vec![
                    t(catalog.display_name(&table.name)),
                    t(&loss.key),
                    t(loss.operation.name()),
                    optional_text(loss.lost_values()),
                    optional_text(loss.kept),
                    t(catalog.sites().name_of(loss.dot.site)),
                    time(micros(loss.dot.stamp)),
                    time(micros(detected_at)),
                ]
            },
        ));
    }
    rows
}
