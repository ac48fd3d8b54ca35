//! `atoll.maps`: the shard maps that a client driver uses to locate rows.
//!
//! Invariant: a map is the table's catalog entry, so a driver locates rows with the same code as the nodes. A map is
//! visible only to roles with a privilege on the table. If any fragment bounds are hidden from the role, the map names
//! no sites, so the driver sends statements to any node. A default group appears as the site of its preferred leader.

use super::table::{Context, Declaration, t, table as define};
use crate::datums;
use crate::system::bounds;
use atoll_model::{FragmentBounds, Fragmentation, RangeBound, RepartitionState, Row, Securable, SqlType, Table, Value};

pub(super) fn table() -> Declaration {
    define("maps", "table_name:text map:text", |s| {
        let may_use =
            |table: &Table| !s.rights.security().privileges_of(s.user, Securable::Relation(table.id)).is_empty();
        s.catalog.tables().values().filter(|table| may_use(table)).filter_map(|table| row(s, table)).collect()
    })
}

fn row(source: &Context<'_>, table: &Table) -> Option<Row> {
    // Drivers do not need `repartitioning`, and it would expose the bounds of past and ongoing splits.
    let repartitioning = RepartitionState::default();
    let mut stripped = Table { indexes: vec![], checks: vec![], foreign_keys: vec![], repartitioning, ..table.clone() };
    // Older drivers do not know global tables.
    if table.is_global() {
        stripped.replication = atoll_model::Replication::All;
    }
    // Older drivers cannot read a map with subpartitions or regions.
    if table.has_subpartitions()
        || table.region_column().is_some()
        || table
            .fragments
            .iter()
            .any(|fragment| bounds::are_hidden(source.catalog, source.session, table, &fragment.bounds))
    {
        stripped.fragmentation = Fragmentation::None;
        stripped.fragments.truncate(1);
        for fragment in &mut stripped.fragments {
            fragment.bounds = FragmentBounds::All;
            fragment.replicas.clear();
        }
    }
    for site in stripped.fragments.iter_mut().flat_map(|fragment| &mut fragment.replicas) {
        *site = source.catalog.sites().preferred_site(*site);
    }
    let map = with_base_types(&stripped).unwrap_or(stripped);
    Some(vec![t(source.catalog.display_name(&table.name)), t(map.to_json().ok()?)])
}

/// Replaces exact types by their base types, because older drivers cannot read a map that has them. Returns `None` if
/// the map would then locate rows differently.
fn with_base_types(table: &Table) -> Option<Table> {
    let key_types: Vec<&SqlType> = table.fragmentation_positions().iter().map(|at| &table.columns[*at].ty).collect();
    if key_types.iter().any(|ty| ty.is_exact() && *datums::element_type(&ty.base()) == SqlType::Interval) {
        return None;
    }
    let convert = |index: usize, value: &mut Value| -> Option<()> {
        let ty = key_types.get(index)?;
        *value = value.convert_exact(ty, &ty.base())?;
        Some(())
    };
    let mut converted = table.clone();
    for column in converted.columns.iter_mut().filter(|column| column.ty.is_exact()) {
        (column.ty, column.missing) = (column.ty.base(), Value::Null);
    }
    for fragment in &mut converted.fragments {
        match &mut fragment.bounds {
            FragmentBounds::List(values) => values.iter_mut().try_for_each(|value| convert(0, value))?,
            FragmentBounds::Bucket { key, .. } => {
                key.iter_mut().enumerate().try_for_each(|(index, value)| convert(index, value))?
            }
            FragmentBounds::Range { from, to } => {
                for (index, bound) in from.iter_mut().enumerate().chain(to.iter_mut().enumerate()) {
                    if let RangeBound::Value(value) = bound {
                        convert(index, value)?;
                    }
                }
            }
            FragmentBounds::All
            | FragmentBounds::Hash { .. }
            | FragmentBounds::Derived(_)
            | FragmentBounds::Nested(_)
            | FragmentBounds::Regional { .. }
            | FragmentBounds::Default => {}
        }
    }
    Some(converted)
}
