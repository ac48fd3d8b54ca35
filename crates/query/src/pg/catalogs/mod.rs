//! The system catalogs as tables: `pg_catalog`, `information_schema` and `atoll`.
//!
//! Invariant: rows are generated from the catalog and the cluster's statistics only when a query reads them, so tables
//! that a query does not read cost nothing.

mod activity;
mod atoll;
mod bounds;
mod builtins;
mod fragments;
mod groups;
mod information_schema;
mod leaderless;
mod maps;
mod moves;
mod nodes;
mod relations;
mod roles;
mod show_create;
mod table;
mod topics;
mod transactions;
mod views;

use self::table::{SystemSchema, SystemTable, SystemTableDefinition};
use atoll_model::{Catalog, SYSTEM_SCHEMA, Table};
use atoll_ports::cluster::Cluster;
use datafusion::catalog::SchemaProvider;
use datafusion::datasource::DefaultTableSource;
use datafusion::logical_expr::TableScan;
use std::sync::Arc;

/// Returns the system schemas for a catalog.
pub fn schemas(catalog: &Arc<Catalog>, cluster: &Arc<dyn Cluster>) -> Vec<(&'static str, Arc<dyn SchemaProvider>)> {
    // Hide internal tables from the listings of user tables.
    let is_internal = |table: &Table| table.name.starts_with(SYSTEM_SCHEMA);
    let user_catalog = match catalog.tables.values().any(|table| is_internal(table)) {
        false => catalog.clone(),
        true => {
            let mut user_catalog = (**catalog).clone();
            user_catalog.tables.retain(|_, table| !is_internal(table));
            Arc::new(user_catalog)
        }
    };
    let make_schema = |definitions: Vec<SystemTableDefinition>| -> Arc<dyn SchemaProvider> {
        Arc::new(SystemSchema::new(definitions, user_catalog.clone(), cluster.clone()))
    };
    let mut pg_catalog_tables = relations::tables();
    pg_catalog_tables.extend(builtins::tables());
    pg_catalog_tables.extend(roles::tables());
    pg_catalog_tables.extend(views::tables());
    pg_catalog_tables.extend(activity::tables());
    let mut information_schema_tables = information_schema::tables();
    information_schema_tables.extend(roles::information_schema_tables());
    let atoll_schema =
        Arc::new(SystemSchema::new(atoll_views(), catalog.clone(), cluster.clone()).with_internal_tables(catalog));
    vec![
        ("pg_catalog", make_schema(pg_catalog_tables)),
        ("information_schema", make_schema(information_schema_tables)),
        ("atoll", atoll_schema),
    ]
}

/// Returns the views of the schema `atoll`.
fn atoll_views() -> Vec<SystemTableDefinition> {
    [atoll::tables(), topics::tables(), activity::atoll_views()].concat()
}

/// Returns true if a scan reads a system table.
pub(crate) fn scans_system_table(scan: &TableScan) -> bool {
    scan.source.downcast_ref::<DefaultTableSource>().is_some_and(|source| source.table_provider.is::<SystemTable>())
}

/// System tables with well-known OIDs.
const SYSTEM_TABLE_OIDS: [(&str, i64); 20] = [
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

/// Returns PostgreSQL's OID for a system table.
pub fn system_oid(name: &str) -> Option<i64> {
    SYSTEM_TABLE_OIDS.iter().find(|(n, _)| *n == name).map(|(_, oid)| *oid)
}

/// Returns the name of the system table with this OID.
pub fn system_name(oid: i64) -> Option<&'static str> {
    SYSTEM_TABLE_OIDS.iter().find(|(_, o)| *o == oid).map(|(name, _)| *name)
}
