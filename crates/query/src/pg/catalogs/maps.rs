//! `atoll.maps`: the shard maps that a driver uses to locate rows.
//!
//! Invariant: a map is the table's catalog entry, so a driver locates rows with the same code as the nodes. It is
//! visible only to roles with a privilege on the table. If any bounds are hidden from the role, the map names no sites,
//! so the driver sends statements to any node.

use super::bounds;
use super::table::{Definition, Source, t, table as define};
use atoll_model::{FragmentBounds, Fragmentation, RepartitionState, Row, Securable, Table};

pub(super) fn table() -> Definition {
    define("maps", "table_name:t map:t", |s| {
        let Some(user) = current_user(s) else { return vec![] };
        let may_use = |table: &Table| !s.catalog.privileges_of(user, Securable::Relation(table.id)).is_empty();
        s.catalog.tables.values().filter(|table| may_use(table)).filter_map(|table| row(s, table)).collect()
    })
}

fn current_user<'a>(s: &'a Source<'_>) -> Option<&'a str> {
    let setting = |name| s.settings.iter().find(|(known, _)| *known == name).map(|(_, value)| value.as_str());
    setting("role").filter(|role| *role != "none").or_else(|| setting("session_authorization"))
}

fn row(source: &Source<'_>, table: &Table) -> Option<Row> {
    // Drivers do not need `splitting`, and it would expose the bounds of past and ongoing splits.
    let splitting = RepartitionState::default();
    let mut bare = Table { indexes: vec![], checks: vec![], foreign_keys: vec![], splitting, ..table.clone() };
    if table.fragments.iter().any(|fragment| bounds::are_hidden(source, table, &fragment.bounds)) {
        bare.fragmentation = Fragmentation::None;
        bare.fragments.truncate(1);
        for fragment in &mut bare.fragments {
            fragment.bounds = FragmentBounds::All;
            fragment.replicas.clear();
        }
    }
    Some(vec![t(&table.name), t(serde_json::to_string(&bare).ok()?)])
}
