//! The system tables of the schemas `pg_catalog`, `information_schema` and `atoll`.
//!
//! Invariant: rows are generated from the catalog and the cluster's statistics only when a query reads them, so tables
//! that a query does not read cost nothing.

mod activity;
mod atoll;
mod attributes;
mod authid;
mod backups;
mod bounds;
mod builtins;
mod change_log;
mod changefeeds;
mod class;
mod constraints;
mod declare;
mod dependencies;
mod fragments;
mod groups;
mod index_usage;
mod information_schema;
mod jobs;
mod large_objects;
mod leaderless;
mod lookup;
mod maps;
mod moves;
mod nodes;
mod operator_families;
mod operators;
mod progress;
mod relations;
mod resources;
mod role_dependencies;
mod roles;
mod routines;
mod rows;
mod rules;
mod segments;
mod sequences;
mod sessions;
mod show_create;
mod statement_history;
mod statistics;
mod subscriptions;
mod table;
mod text;
mod topics;
mod transactions;
mod types;
mod under_replicated;
mod unsupported;
mod views;

pub use lookup::SystemRows;
pub(crate) use sequences::SEQUENCE;
pub(crate) use table::ATOLL;
pub use table::{Context, SystemTable};
use table::{INFORMATION_SCHEMA, PG_CATALOG};

use atoll_sql::algebra;
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The tables of `pg_catalog` that have the same OID as in PostgreSQL.
const WELL_KNOWN_OIDS: [(&str, u32); 22] = [
    ("pg_largeobject", large_objects::CLASS),
    ("pg_policy", 3256),
    ("pg_class", 1259),
    ("pg_type", 1247),
    ("pg_attribute", 1249),
    ("pg_proc", 1255),
    ("pg_namespace", 2615),
    ("pg_constraint", 2606),
    ("pg_index", 2610),
    ("pg_database", 1262),
    ("pg_attrdef", 2604),
    ("pg_description", 2609),
    ("pg_am", 2601),
    ("pg_authid", 1260),
    ("pg_roles", 12_050),
    ("pg_tablespace", 1213),
    ("pg_collation", 3456),
    ("pg_trigger", 2620),
    ("pg_rewrite", 2618),
    ("pg_extension", 3079),
    ("pg_language", 2612),
    ("pg_cast", 2605),
];

/// The OID of `pg_largeobject` in the routines that release 0.3 has stored.
const FORMER_LARGE_OBJECT_OID: u32 = 13_168;

/// The other system tables are numbered from here. The IDs of user objects start at 16,384.
const FIRST_ASSIGNED_OID: u32 = 13_100;

/// All system tables by OID. Add a table only at the end, because a routine stores the OIDs of its row types.
pub(crate) static TABLES: LazyLock<BTreeMap<u32, SystemTable>> = LazyLock::new(|| {
    let groups = [
        (PG_CATALOG, relations::tables()),
        (PG_CATALOG, attributes::tables()),
        (PG_CATALOG, constraints::tables()),
        (PG_CATALOG, types::tables()),
        (PG_CATALOG, builtins::tables()),
        (PG_CATALOG, dependencies::tables()),
        (PG_CATALOG, routines::tables()),
        (PG_CATALOG, rules::tables()),
        (PG_CATALOG, sequences::tables()),
        (PG_CATALOG, text::tables()),
        (PG_CATALOG, roles::tables()),
        (PG_CATALOG, views::tables()),
        (PG_CATALOG, activity::tables()),
        (PG_CATALOG, sessions::tables()),
        (PG_CATALOG, unsupported::tables(unsupported::PUBLICATIONS)),
        (PG_CATALOG, vec![subscriptions::definitions()]),
        (PG_CATALOG, unsupported::tables(unsupported::DEFINITIONS)),
        (PG_CATALOG, vec![role_dependencies::table()]),
        (PG_CATALOG, unsupported::tables(unsupported::INITIAL_PRIVILEGES)),
        (PG_CATALOG, vec![large_objects::pages()]),
        (PG_CATALOG, vec![statistics::columns()]),
        (PG_CATALOG, unsupported::tables(unsupported::LABELS_AND_RULES)),
        (PG_CATALOG, vec![transactions::prepared()]),
        (PG_CATALOG, unsupported::tables(unsupported::LATER_DEFINITIONS)),
        (PG_CATALOG, vec![sessions::ssl()]),
        (PG_CATALOG, unsupported::tables(unsupported::AFTER_SSL)),
        (PG_CATALOG, text::search_components()),
        (PG_CATALOG, operator_families::tables()),
        (PG_CATALOG, unsupported::tables(unsupported::CONVERSIONS)),
        (PG_CATALOG, vec![large_objects::metadata()]),
        (PG_CATALOG, unsupported::tables(unsupported::OTHER_DEFINITIONS)),
        (INFORMATION_SCHEMA, information_schema::tables()),
        (ATOLL, atoll::tables()),
        (ATOLL, topics::tables()),
        (ATOLL, change_log::tables()),
        (ATOLL, show_create::tables()),
        (ATOLL, activity::atoll_views()),
        (ATOLL, backups::tables()),
        (ATOLL, changefeeds::tables()),
        (ATOLL, sessions::atoll_views()),
        (ATOLL, resources::tables()),
        (ATOLL, jobs::tables()),
        (ATOLL, statement_history::tables()),
        (ATOLL, index_usage::atoll_views()),
        (PG_CATALOG, authid::tables()),
        (PG_CATALOG, statistics::tables()),
        (PG_CATALOG, vec![text::extension_versions()]),
        (PG_CATALOG, unsupported::tables(unsupported::SERVER_STATE)),
        (PG_CATALOG, vec![statistics::stored_columns()]),
        (PG_CATALOG, unsupported::tables(unsupported::EXTENDED_STATISTICS)),
        (INFORMATION_SCHEMA, information_schema::secondary_tables()),
        (INFORMATION_SCHEMA, unsupported::tables(unsupported::STANDARD_VIEWS)),
        (INFORMATION_SCHEMA, information_schema::conformance()),
        (INFORMATION_SCHEMA, unsupported::tables(unsupported::LATER_STANDARD_VIEWS)),
        (PG_CATALOG, subscriptions::states()),
        (ATOLL, subscriptions::atoll_views()),
        (PG_CATALOG, progress::tables()),
    ];
    let declarations = groups.iter().flat_map(|(schema, group)| group.iter().map(move |table| (*schema, *table)));
    let tables = declarations.zip(FIRST_ASSIGNED_OID..).map(|((schema, declaration), assigned)| {
        let oid = well_known_oid(schema, declaration.name).unwrap_or(assigned);
        (oid, SystemTable::new(oid, schema, declaration))
    });
    tables.collect()
});

fn well_known_oid(schema: &str, name: &str) -> Option<u32> {
    WELL_KNOWN_OIDS.iter().find(|(known, _)| schema == PG_CATALOG && *known == name).map(|(_, oid)| *oid)
}

/// Looks up a system table by OID.
pub(crate) fn by_oid(oid: u32) -> Option<&'static SystemTable> {
    let oid = if oid == FORMER_LARGE_OBJECT_OID { large_objects::CLASS } else { oid };
    TABLES.get(&oid)
}

/// Looks up a system table by name.
pub(crate) fn by_name(schema: &str, name: &str) -> Option<&'static SystemTable> {
    // Every unqualified name is looked up in `pg_catalog` first.
    if schema == PG_CATALOG && !name.starts_with("pg_") {
        return None;
    }
    TABLES.values().find(|table| table.definition().name == name && table.definition().schema == schema)
}

/// Returns the OID of a system table.
pub(crate) fn oid_of(schema: &str, name: &str) -> Option<u32> {
    Some(by_name(schema, name)?.definition().oid)
}

/// Returns the schema and the name that [`oid_of`] maps to this OID.
pub(crate) fn name_of(oid: u32) -> Option<(&'static str, &'static str)> {
    by_oid(oid).map(SystemTable::definition).map(|table| (table.schema.as_str(), table.name.as_str()))
}

/// Returns true if a result column is an object's ID from a view of the schema `atoll`. Such a column is a `bigint` in
/// expressions, but is reported to clients as an `oid`.
pub(crate) fn is_object_id(column: &algebra::OutputColumn) -> bool {
    const NAMES: [&str; 7] =
        ["consumer_id", "endpoint_id", "fragment_id", "site_id", "table_id", "topic_id", "view_id"];
    column.origin.as_ref().is_some_and(|(table, index)| {
        table.schema == ATOLL && by_oid(table.oid).is_some() && NAMES.contains(&table.columns[*index].name.as_str())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_table_is_found_by_name_and_has_supported_types() {
        for table in TABLES.values().map(SystemTable::definition) {
            let found = by_name(&table.schema, &table.name).map(|found| found.definition().oid);
            assert_eq!(found, Some(table.oid), "{}", table.name);
            for column in &table.columns {
                assert!(column.ty.is_supported(), "{}.{}", table.name, column.name);
            }
        }
    }

    #[test]
    fn tables_keep_their_oids() {
        for (name, oid) in WELL_KNOWN_OIDS {
            assert_eq!(oid_of(PG_CATALOG, name), Some(oid), "{name}");
        }
        // The OIDs in release 0.3.
        assert_eq!(name_of(13_168), Some((PG_CATALOG, "pg_largeobject")));
        assert_eq!(name_of(13_178), Some((PG_CATALOG, "pg_stat_ssl")));
        assert_eq!(name_of(13_219), Some((INFORMATION_SCHEMA, "triggers")));
        assert_eq!(name_of(13_262), Some((ATOLL, "cluster_history")));
    }
}
