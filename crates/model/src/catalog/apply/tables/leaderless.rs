//! Validates the definitions of leaderless tables.
//!
//! Invariant: a leaderless table has no constraint that could hold on two replicas separately but be violated when
//! their writes are merged.

use crate::catalog::apply::errors::invalid;
use crate::{
    Catalog, Column, ColumnId, Conflict, Error, ErrorKind, Fragmentation, LeaderlessChange, LeaderlessOptions, Merge,
    OnReplicaDown, Result, SIBLINGS_COLUMN, SiteEngine, Sites, SqlType, Table,
};
use std::sync::Arc;

/// The first index number reserved for the storage engine, which uses these for a leaderless table's replication
/// metadata.
const FIRST_RESERVED_INDEX: u16 = 0xFF00;

/// Checks the invariant of this module for every table that has changed since `before`.
pub(crate) fn check_leaderless(catalog: &Catalog, before: &Catalog) -> Result<()> {
    for (id, old, new) in catalog.tables.changes_since(&before.tables) {
        let Some(table) = new else { continue };
        let leaderless = |id| catalog.tables.get(id).filter(|parent| parent.leaderless().is_some());
        if let Some(parent) = table.foreign_keys.iter().find_map(|key| leaderless(&key.parent)) {
            return Err(foreign_key_error(parent));
        }
        if let Fragmentation::Derived { parent, .. } = &table.fragmentation
            && let Some(table) = leaderless(parent).or(leaderless(id))
        {
            return Err(unsupported_feature_error(
                table,
                "colocate_with",
                "The location of a row must be determined by its own key.",
            )
            .hint("Tables that use PARTITION BY HASH with the same options store equal keys on the same sites."));
        }
        let Some(options) = table.leaderless() else { continue };
        check_leaderless_table_kind(catalog, table)?;
        check_constraints(table)?;
        check_columns(table, options)?;
        check_leaderless_replicas(&catalog.sites, table, options, old)?;
    }
    Ok(())
}

/// Checks that merging the writes of several replicas cannot violate a CHECK constraint that reads `columns`.
///
/// # Errors
/// `NotSupported`.
pub fn check_mergeable(table: &Table, constraint: &str, columns: &[ColumnId]) -> Result<()> {
    let Some(options) = table.leaderless() else { return Ok(()) };
    // Key columns never change, so they are equal in all versions that are merged.
    let mut read = table.columns.iter().filter(|c| columns.contains(&c.id) && !table.key.contains(&c.id));
    let is_merged = |column: &Column| options.merge_of(column.id).is_some() || is_siblings(options, column);
    if !read.next().is_some_and(is_merged) && read.next().is_none() {
        return Ok(());
    }
    let detail = "Merging values written on different replicas could violate the constraint.";
    Err(unsupported_feature_error(table, &format!("check constraint \"{constraint}\""), detail)
        .hint("A CHECK constraint can reference the primary key and one other column that is not a counter or a set."))
}

fn check_leaderless_table_kind(catalog: &Catalog, table: &Table) -> Result<()> {
    if catalog.topics.contains_key(&table.id) || catalog.materialized.contains_key(&table.id) {
        return Err(Error::unsupported("only regular tables can have replication = 'leaderless'")
            .hint("Use replication = 'quorum', which also tolerates unavailable replicas."));
    }
    if table.next_index > FIRST_RESERVED_INDEX {
        return Err(Error::new(ErrorKind::ProgramLimit, "all index numbers of this table have been used"));
    }
    if table.on_replica_down != OnReplicaDown::Refuse {
        return Err(invalid("on_replica_down is only valid with replication = 'all'").hint(
            "Replicas of a leaderless table always catch up. Use write_quorum to set how many a write requires.",
        ));
    }
    Ok(())
}

fn check_leaderless_replicas(
    sites: &Sites,
    table: &Table,
    options: &LeaderlessOptions,
    old: Option<&Arc<Table>>,
) -> Result<()> {
    let has_new_options = old.and_then(|old| old.leaderless()) != Some(options);
    for fragment in &table.fragments {
        let is_external = |site: &_| sites.get(site).is_some_and(|site| site.engine != SiteEngine::Embedded);
        if let Some(site) = fragment.all_replicas().find(is_external) {
            let feature = format!("a replica on site \"{}\"", sites.name_of(site));
            return Err(unsupported_feature_error(table, &feature, "Only embedded sites store row versions.")
                .hint("Specify embedded sites using WITH (sites = '…')."));
        }
        // Skip existing fragments unless the options changed. A fragment that has permanently lost a replica may
        // have too few for its quorums, which must not block the replacement of that replica.
        if !has_new_options && old.is_some_and(|old| old.fragment_position(fragment.id).is_some()) {
            continue;
        }
        let replica_count = fragment.replicas.len() + fragment.stale_replicas.len();
        for (name, quorum) in [("write_quorum", options.write_quorum), ("read_quorum", options.read_quorum)] {
            if quorum as usize > replica_count {
                let message =
                    format!("{name} = {quorum} cannot be met: fragment \"{}\" has {replica_count}", fragment.name);
                return Err(invalid(message + if replica_count == 1 { " replica" } else { " replicas" })
                    .hint("Lower the quorum, or increase \"replicas\"."));
            }
        }
        let is_new = old.and_then(|old| old.leaderless()).is_none_or(|old| old.topology != options.topology);
        if let Some((from, to)) = options.topology.unreachable_pair(&fragment.replicas).filter(|_| is_new) {
            let from = sites.name_of(from);
            let to = sites.name_of(to);
            return Err(invalid(format!("the topology has no path from site \"{from}\" to site \"{to}\""))
                .hint("Every replica must be able to reach every other, as in 'a -> b, b -> a'."));
        }
    }
    Ok(())
}

/// Records the merge function of a new CRDT column.
pub(super) fn set_merge_function(table: &mut Table, column: ColumnId, merge: Merge) -> Result<()> {
    let Some(options) = table.leaderless_mut().filter(|options| options.conflict == Conflict::Crdt) else {
        return Err(Error::unsupported(format!(
            "type {} is only supported in leaderless tables with conflict = 'crdt'",
            merge.name()
        ))
        .hint("Specify WITH (replication = 'leaderless', conflict = 'crdt'), or use bigint or text[]."));
    };
    options.merged.push((column, merge));
    Ok(())
}

/// `ALTER TABLE … SET (…)`
pub(super) fn set_options(table: &mut Table, change: &LeaderlessChange) -> Result<()> {
    let message = format!("cannot set a leaderless option because table \"{}\" is not leaderless", table.name);
    table.leaderless_mut().ok_or_else(|| invalid(message))?.apply_change(change.clone());
    Ok(())
}

fn check_constraints(table: &Table) -> Result<()> {
    if table.has_hidden_key() {
        return Err(Error::unsupported(format!("leaderless table \"{}\" must have a primary key", table.name))
            .detail("Replicas match their rows by primary key.")
            .hint(
                "A uuid column with DEFAULT gen_random_uuid() generates keys without coordination between replicas.",
            ));
    }
    if table.indexes.iter().any(|index| index.unique) {
        return Err(unsupported_feature_error(
            table,
            "a unique constraint or index",
            "Two replicas could accept the same value for different rows.",
        )
        .hint("Use a non-unique index, make the value the primary key, or use replication = 'quorum'."));
    }
    if !table.foreign_keys.is_empty() {
        return Err(foreign_key_error(table));
    }
    if table.has_subpartitions() {
        return Err(unsupported_feature_error(table, "subpartitioning", "Its partitions cannot be written by name."));
    }
    if table.fragmentation_positions().iter().any(|position| !table.key.contains(&table.columns[*position].id)) {
        return Err(unsupported_feature_error(
            table,
            "partitioning by a column outside the primary key",
            "Two fragments could accept the same primary key.",
        )
        .hint("Add the column to the primary key."));
    }

    Ok(())
}

fn check_columns(table: &Table, options: &LeaderlessOptions) -> Result<()> {
    let merged = table.columns.iter().filter_map(|column| Some((column, options.merge_of(column.id)?)));
    for (column, merge) in merged {
        if table.key.contains(&column.id) || !column.not_null || column.generated.is_some() {
            return Err(Error::unsupported(format!(
                "column \"{}\" of type {} cannot be part of the primary key, an identity column, or nullable",
                column.name,
                merge.name()
            )));
        }
    }
    let is_indexed = |column: &&Column| table.indexes.iter().any(|index| index.columns.contains(&column.id));
    let can_grow = |column: &&Column| options.merge_of(column.id) == Some(Merge::Set) || is_siblings(options, column);
    if let Some(column) = table.columns.iter().filter(is_indexed).find(can_grow) {
        let feature = format!("an index on column \"{}\"", column.name);
        return Err(unsupported_feature_error(
            table,
            &feature,
            "Merging could make a set or a list of siblings too large to index.",
        )
        .hint("Store each element in a separate row."));
    }
    let is_nullable_jsonb = |c: &Column| c.ty == SqlType::Jsonb && !c.not_null && !table.key.contains(&c.id);
    if options.conflict == Conflict::Vector
        && !table.columns.iter().any(|c| is_siblings(options, c) && is_nullable_jsonb(c))
    {
        return Err(Error::unsupported(format!(
            "a table with conflict = 'vector' must have a nullable jsonb column {SIBLINGS_COLUMN}"
        )));
    }
    Ok(())
}

fn is_siblings(options: &LeaderlessOptions, column: &Column) -> bool {
    options.conflict == Conflict::Vector && column.name == SIBLINGS_COLUMN
}

pub(crate) fn foreign_key_error(table: &Table) -> Error {
    unsupported_feature_error(
        table,
        "a foreign key",
        "One replica could delete a row while another inserts a row that references it.",
    )
    .hint("Remove the foreign key, or use replication = 'quorum'.")
}

fn unsupported_feature_error(table: &Table, feature: &str, detail: &str) -> Error {
    Error::unsupported(format!("{feature} is not supported with leaderless table \"{}\"", table.name))
        .detail(detail)
        .table(&table.name)
}
