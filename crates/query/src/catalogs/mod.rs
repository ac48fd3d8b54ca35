//! The system tables of the schemas `pg_catalog`, `information_schema` and `atoll`.
//!
//! Invariant: rows are generated from the catalog and the cluster's statistics only when a query reads them, so tables
//! that a query does not read cost nothing. A restriction on one of a table's keys limits that work to a [`Scope`].

mod activity;
mod atoll;
mod attributes;
mod authid;
mod auxiliaries;
mod backups;
mod bounds;
mod builtins;
mod change_log;
mod changefeeds;
mod class;
mod conditions;
mod constraints;
mod damage;
mod declare;
mod dependencies;
mod extensions;
mod fragments;
mod global_indexes;
mod groups;
mod host_rules;
mod index_usage;
mod information_schema;
mod jobs;
mod keys;
mod large_objects;
mod layout_advice;
mod leaderless;
mod long_work;
mod lookup;
mod maps;
mod moves;
mod nodes;
mod operator_families;
mod operators;
mod progress;
mod publications;
mod regions;
mod relations;
mod replication;
mod resources;
mod role_dependencies;
mod role_usage;
mod roles;
mod routines;
mod rows;
mod rules;
mod scope;
mod segments;
mod sequences;
mod sessions;
mod show_create;
mod standby;
mod statement_history;
mod statistics;
mod subscriptions;
mod table;
mod table_regions;
mod text;
mod topics;
mod transactions;
mod types;
mod under_replicated;
mod unsupported;
mod vector_indexes;
mod views;

pub(crate) use conditions::expose_keys;
pub use lookup::SystemRows;
pub use scope::Scope;
pub(crate) use sequences::SEQUENCE;
pub(crate) use table::ATOLL;
pub use table::{Context, SystemTable};
use table::{INFORMATION_SCHEMA, PG_CATALOG};
pub use vector_indexes::graph_statuses;

use atoll_sql::algebra;
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The relations of `pg_catalog` with a fixed OID that is also that of their row type.
#[rustfmt::skip]
const SHARED_OIDS: [(&str, u32); 20] = [
    ("pg_am", 2601), ("pg_attrdef", 2604), ("pg_attribute", 1249), ("pg_cast", 2605), ("pg_class", 1259),
    ("pg_collation", 3456), ("pg_constraint", 2606), ("pg_database", 1262), ("pg_description", 2609),
    ("pg_extension", 3079), ("pg_index", 2610), ("pg_language", 2612), ("pg_namespace", 2615), ("pg_policy", 3256),
    ("pg_proc", 1255), ("pg_rewrite", 2618), ("pg_roles", 12_050), ("pg_tablespace", 1213), ("pg_trigger", 2620),
    ("pg_type", 1247),
];

/// PostgreSQL's OIDs of its other catalogs, which `pg_depend` and clients use. Their row types have assigned OIDs.
#[rustfmt::skip]
const RELATION_OIDS: [(&str, u32); 45] = [
    ("pg_aggregate", 2600), ("pg_amop", 2602), ("pg_amproc", 2603), ("pg_auth_members", 1261), ("pg_authid", 1260),
    ("pg_conversion", 2607), ("pg_db_role_setting", 2964), ("pg_default_acl", 826), ("pg_depend", 2608),
    ("pg_enum", 3501), ("pg_event_trigger", 3466), ("pg_foreign_data_wrapper", 2328), ("pg_foreign_server", 1417),
    ("pg_foreign_table", 3118), ("pg_inherits", 2611), ("pg_init_privs", 3394), ("pg_largeobject", 2613),
    ("pg_largeobject_metadata", 2995), ("pg_opclass", 2616), ("pg_operator", 2617), ("pg_opfamily", 2753),
    ("pg_parameter_acl", 6243), ("pg_partitioned_table", 3350), ("pg_publication", 6104),
    ("pg_publication_namespace", 6237), ("pg_publication_rel", 6106), ("pg_range", 3541),
    ("pg_replication_origin", 6000), ("pg_seclabel", 3596), ("pg_sequence", 2224), ("pg_shdepend", 1214),
    ("pg_shdescription", 2396), ("pg_shseclabel", 3592), ("pg_statistic", 2619), ("pg_statistic_ext", 3381),
    ("pg_statistic_ext_data", 3429), ("pg_subscription", 6100), ("pg_subscription_rel", 6102), ("pg_transform", 3576),
    ("pg_ts_config", 3602), ("pg_ts_config_map", 3603), ("pg_ts_dict", 3600), ("pg_ts_parser", 3601),
    ("pg_ts_template", 3764), ("pg_user_mapping", 1418),
];

/// The other system tables and row types are numbered from here. The IDs of user objects start at 16,384.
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
        (PG_CATALOG, extensions::tables()),
        (PG_CATALOG, text::tables()),
        (PG_CATALOG, roles::tables()),
        (PG_CATALOG, views::tables()),
        (PG_CATALOG, activity::tables()),
        (PG_CATALOG, sessions::tables()),
        (PG_CATALOG, publications::tables()),
        (PG_CATALOG, vec![subscriptions::definitions()]),
        (PG_CATALOG, vec![auxiliaries::statistics()]),
        (PG_CATALOG, unsupported::tables(unsupported::DEFINITIONS)),
        (PG_CATALOG, vec![role_dependencies::table()]),
        (PG_CATALOG, vec![extensions::initial_privileges()]),
        (PG_CATALOG, vec![large_objects::pages()]),
        (PG_CATALOG, vec![statistics::columns()]),
        (PG_CATALOG, unsupported::tables(unsupported::LABELS)),
        (PG_CATALOG, vec![auxiliaries::event_triggers()]),
        (PG_CATALOG, unsupported::tables(unsupported::RULES)),
        (PG_CATALOG, vec![transactions::prepared()]),
        (PG_CATALOG, replication::tables()),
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
        (PG_CATALOG, vec![extensions::versions()]),
        (PG_CATALOG, unsupported::tables(unsupported::SERVER_FILES)),
        (PG_CATALOG, host_rules::tables()),
        (PG_CATALOG, unsupported::tables(unsupported::SERVER_STATE)),
        (PG_CATALOG, vec![replication::slot_statistics()]),
        (PG_CATALOG, unsupported::tables(unsupported::LATER_SERVER_STATE)),
        (PG_CATALOG, vec![statistics::stored_columns()]),
        (PG_CATALOG, unsupported::tables(unsupported::EXTENDED_STATISTICS)),
        (INFORMATION_SCHEMA, information_schema::secondary_tables()),
        (INFORMATION_SCHEMA, unsupported::tables(unsupported::STANDARD_VIEWS)),
        (INFORMATION_SCHEMA, information_schema::conformance()),
        (INFORMATION_SCHEMA, unsupported::tables(unsupported::LATER_STANDARD_VIEWS)),
        (PG_CATALOG, subscriptions::states()),
        (ATOLL, subscriptions::atoll_views()),
        (PG_CATALOG, progress::tables()),
        (ATOLL, damage::tables()),
        (ATOLL, vec![index_usage::outdated_indexes()]),
        (ATOLL, vec![global_indexes::definition()]),
        (ATOLL, vec![layout_advice::definition()]),
        (ATOLL, vec![vector_indexes::definition()]),
        (ATOLL, vec![role_usage::definition()]),
        (ATOLL, vec![long_work::definition()]),
        (ATOLL, vec![host_rules::definition()]),
        (ATOLL, vec![regions::table(), table_regions::table()]),
        (ATOLL, standby::tables()),
    ];
    let declarations = groups.iter().flat_map(|(schema, group)| group.iter().map(move |table| (*schema, *table)));
    let tables = declarations.zip(FIRST_ASSIGNED_OID..).map(|((schema, declaration), assigned)| {
        let fixed = |oids: &[(&str, u32)]| oids.iter().find(|own| own.0 == declaration.name).map(|own| own.1);
        let row_type = fixed(&SHARED_OIDS).unwrap_or(assigned);
        let oid = fixed(&RELATION_OIDS).unwrap_or(row_type);
        (oid, SystemTable::new(oid, Some(row_type), schema, declaration))
    });
    tables.collect()
});

/// Looks up a system table by its OID or that of its row type.
pub(crate) fn by_oid(oid: u32) -> Option<&'static SystemTable> {
    static BY_ROW_TYPE: LazyLock<BTreeMap<u32, &SystemTable>> =
        LazyLock::new(|| TABLES.values().filter_map(|table| Some((table.definition().row_type_oid?, table))).collect());
    TABLES.get(&oid).or_else(|| BY_ROW_TYPE.get(&oid).copied())
}

/// Looks up a system table by name.
pub(crate) fn by_name(schema: &str, name: &str) -> Option<&'static SystemTable> {
    // Every unqualified name is looked up in `pg_catalog` first.
    if schema == PG_CATALOG && !name.starts_with("pg_") {
        return None;
    }
    TABLES.values().find(|table| table.definition().name == name && table.definition().schema == schema)
}

/// Returns true for a system table whose rows can be found by keys.
pub(crate) fn has_keys(table: &algebra::Table) -> bool {
    TABLES.contains_key(&table.oid) && !table.indexes.is_empty()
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
    fn every_table_with_keys_exists() {
        for (name, _) in keys::KEYS {
            assert!(by_name(PG_CATALOG, name).or_else(|| by_name(INFORMATION_SCHEMA, name)).is_some(), "{name}");
        }
    }

    #[test]
    fn row_types_have_the_oids_of_release_0_3() {
        for (oid, name) in [
            (1259, "pg_class"),
            (13_126, "pg_operator"),
            (13_155, "pg_stat_activity"),
            (13_168, "pg_largeobject"),
            (13_191, "pg_parameter_acl"),
            (13_219, "triggers"),
            (13_262, "cluster_history"),
        ] {
            let table = by_oid(oid).map(SystemTable::definition);
            assert_eq!(table.map(|table| (table.row_type().oid(), table.name.as_str())), Some((oid, name)));
        }
    }
}
