//! `atoll.maps`: what a driver needs to find out by itself where a row lies.
//!
//! Invariant: a map is the table as the catalog stores it, so a driver places rows with the code that nodes place them with. Only those see it who may use the table.
//! A role from which some bounds are hidden gets a map that names no sites, so its driver sends statements to any node.

use super::bounds;
use super::table::{Definition, Source, t, table as define};
use atoll_model::{FragmentBounds, Fragmentation, Row, Securable, Splitting, Table};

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
    // Drivers do not need `splitting`, and it holds bounds too: those of past splits and of a split in progress.
    let splitting = Splitting::default();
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
