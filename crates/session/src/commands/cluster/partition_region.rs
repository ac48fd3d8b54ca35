//! `ALTER TABLE partition SET (region = …, survive = …)`, which moves one partition and leaves the others alone.
//!
//! Invariant: it requires the owner of the table, like any other layout change.

use super::context::ClusterContext;
use crate::ddl::clauses::options::{self, invalid};
use crate::ddl::{Binder, DdlStep, user_relation_name};
use crate::privileges;
use atoll_model::table_options::Scope;
use atoll_model::{Catalog, CatalogCommand, Error, LayoutStep, Locality, RelationName, Result, partition_locality};
use atoll_ports::cluster::MoveRequest;
use atoll_ports::site::BranchOptions;
use atoll_sql::syntax::tree::{ChangeLayout, ObjectKind};

/// The move of a partition and of those under it.
pub(super) struct PartitionMove {
    table: RelationName,
    /// The fragments that have to move, each with its new locality.
    fragments: Vec<(String, Option<Locality>)>,
    wait: bool,
}

/// Returns `None` unless the statement sets the regional options of a partition.
pub(super) fn bind(binder: &Binder<'_>, change: &ChangeLayout) -> Result<Option<PartitionMove>> {
    let mut pairs = options::pairs(&change.options);
    let is_regional = |name: &str| matches!(name, "region" | "survive");
    if change.kind != ObjectKind::Table || !pairs.iter().any(|(name, _)| is_regional(name)) {
        return Ok(None);
    }
    let catalog = binder.catalog;
    let Some((table, position)) = catalog.fragment(user_relation_name(binder, &change.table)?) else { return Ok(None) };
    let layout_change = CatalogCommand::Layout { table: table.name.clone(), step: LayoutStep::Cancel };
    privileges::check_steps(&[DdlStep::Apply(layout_change)], catalog, binder.identity)?;
    let mut wait = true;
    for (name, value) in pairs.extract_if(.., |(name, _)| name == "wait") {
        wait = options::parse_boolean(&name, &value)?;
    }
    if change.partitioning.is_some() || !pairs.iter().all(|(name, _)| is_regional(name)) {
        return Err(invalid("only the options \"region\" and \"survive\" of a partition can be changed"));
    }
    let requested = options::parse_table_options(catalog, Scope::Partition, &pairs, None)?.regions();
    let mut fragments = vec![];
    // A partition shows its new region once the fragments under it have arrived.
    for position in table.positions_within(Some(position)).into_iter().rev() {
        let fragment = &table.fragments[position];
        let current = catalog.placement().locality_of(fragment);
        let wanted = partition_locality(catalog.allocations().get(&table.id), current.clone(), &requested)?;
        if wanted == current {
            continue;
        }
        if fragment.all_replicas().count() > 1 || table.leaderless().is_some() {
            return Err(Error::unsupported(format!("cannot change the region of partition \"{}\"", fragment.name))
                .detail("It has replicas on several sites, or is being moved.")
                .hint("Use ALTER TABLE … SET (replication = 'default') on its table first."));
        }
        fragments.push((fragment.name.clone(), wanted));
    }
    Ok(Some(PartitionMove { table: table.name.clone(), fragments, wait }))
}

pub(super) async fn run(
    cx: &ClusterContext<'_>,
    PartitionMove { table, fragments, wait }: PartitionMove,
) -> Result<()> {
    let cluster = &cx.shared.cluster;
    let count = fragments.len();
    for (nth, (fragment, locality)) in fragments.into_iter().enumerate() {
        if let Some(locality) = &locality {
            create_missing_groups(cx, locality).await?;
        }
        let to = target_group(&cluster.catalog(), &table, &fragment, locality.as_ref())?;
        // A table has one move at a time.
        let wait = wait || nth + 1 < count;
        cluster
            .maintenance()
            .move_fragment(MoveRequest { table: table.clone(), fragment, from: None, to, wait })
            .await?;
    }
    Ok(())
}

async fn create_missing_groups(cx: &ClusterContext<'_>, locality: &Locality) -> Result<()> {
    if atoll_model::missing_regional_groups(&cx.shared.cluster.catalog(), locality)?.is_empty() {
        return Ok(());
    }
    let txn = cx.shared.cluster.begin(BranchOptions::default());
    txn.lock_definitions(&[]).await?;
    let commands = atoll_model::missing_regional_groups(&txn.catalog(), locality)?;
    for command in commands {
        txn.apply(command).await?;
    }
    txn.commit().await.map(drop)
}

/// Chooses the home group for a partition, and the groups in turn for shards.
fn target_group(
    catalog: &Catalog,
    table: &RelationName,
    fragment: &str,
    locality: Option<&Locality>,
) -> Result<String> {
    let placement = catalog.placement();
    let (owner, position) = placement.fragment_named(Some(table), fragment)?;
    let group = if owner.fragments[position].bounds.is_shard() {
        let groups = placement.groups_in(locality)?;
        groups[position % groups.len()]
    } else {
        placement.home_group(catalog.schemas().database_of(table.schema()), locality)?
    };
    Ok(catalog.sites().name_of(group))
}
