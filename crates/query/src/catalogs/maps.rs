//! `atoll.maps`: the shard maps that a client driver uses to locate rows.
//!
//! Invariant: a map is the table's catalog entry, so a driver locates rows with the same code as the nodes. A map is
//! visible only to roles with a privilege on the table. If any fragment bounds are hidden from the role, the map names
//! no sites, so the driver sends statements to any node.

use super::bounds;
use super::table::{Context, Declaration, t, table as define};
use atoll_model::{FragmentBounds, Fragmentation, RepartitionState, Row, Securable, Table};

pub(super) fn table() -> Declaration {
    define("maps", "table_name:text map:text", |s| {
        let may_use = |table: &Table| !s.catalog.privileges_of(s.user, Securable::Relation(table.id)).is_empty();
        s.catalog.tables.values().filter(|table| may_use(table)).filter_map(|table| row(s, table)).collect()
    })
}

fn row(source: &Context<'_>, table: &Table) -> Option<Row> {
    // Drivers do not need `repartitioning`, and it would expose the bounds of past and ongoing splits.
    let repartitioning = RepartitionState::default();
    let mut stripped = Table { indexes: vec![], checks: vec![], foreign_keys: vec![], repartitioning, ..table.clone() };
    if table.fragments.iter().any(|fragment| bounds::are_hidden(source, table, &fragment.bounds)) {
        stripped.fragmentation = Fragmentation::None;
        stripped.fragments.truncate(1);
        for fragment in &mut stripped.fragments {
            fragment.bounds = FragmentBounds::All;
            fragment.replicas.clear();
        }
    }
    Some(vec![t(&table.name), t(serde_json::to_string(&stripped).ok()?)])
}
