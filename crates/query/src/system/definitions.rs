//! The fixed OIDs of PostgreSQL's catalogs, the numbers of roles and columns, and the fragmentation of tables as SQL.

use atoll_model::{
    BOOTSTRAP_ROLE, Catalog, ColumnId, Fragment, FragmentBounds, Fragmentation, RangeBound, RelationId, Replication,
    SqlType, Table, Value, predefined_role_oid, quote,
};
use atoll_sql::syntax::quote_identifier;

/// OID of the schema `pg_catalog`.
pub const PG_CATALOG: u32 = 11;
/// OID of the schema `information_schema`.
pub const INFORMATION_SCHEMA: u32 = 13_000;
/// OID of the schema `atoll`.
pub const ATOLL: u32 = 13_001;
/// OID of the extension `plpgsql`.
pub const PLPGSQL_EXTENSION: u32 = 13_002;
/// OID of the language `plpgsql`.
pub const PLPGSQL_LANGUAGE: u32 = 13_003;
/// OID of the bootstrap superuser, the default owner of objects.
pub const OWNER: u32 = 10;
/// OID of the text search parser `default`.
pub(crate) const DEFAULT_PARSER: u32 = 3722;
/// OID of the text search template `simple`.
pub(crate) const SIMPLE_TEMPLATE: u32 = 3727;
/// OID of the text search template `snowball`.
pub(crate) const SNOWBALL_TEMPLATE: u32 = 13_150;
/// The object ID of the template of the extension `unaccent`.
pub(crate) const UNACCENT_TEMPLATE: u32 = 14_402;
/// The names and OIDs of the system schemas.
pub const SCHEMAS: [(&str, u32); 3] =
    [("pg_catalog", PG_CATALOG), ("information_schema", INFORMATION_SCHEMA), ("atoll", ATOLL)];
/// The OIDs and names of the languages of routines.
pub(crate) const LANGUAGES: [(u32, &str); 4] =
    [(12, "internal"), (13, "c"), (14, "sql"), (PLPGSQL_LANGUAGE, "plpgsql")];
/// OID of the tablespace `pg_default`.
pub(crate) const DEFAULT_TABLESPACE: u32 = 1663;

/// Returns true if a system table is a table in PostgreSQL, and not a view. Only those have its fixed OIDs.
pub(crate) fn is_catalog_table(oid: u32) -> bool {
    (1..10_000).contains(&oid)
}

/// Returns the names and OIDs of the tablespaces. They include the sites, because `TABLESPACE` selects a site.
pub(crate) fn tablespaces(catalog: &Catalog) -> Vec<(&str, u32)> {
    let sites = catalog.sites().values().map(|site| (site.name.as_str(), site.id.0));
    [("pg_default", DEFAULT_TABLESPACE)].into_iter().chain(sites).collect()
}

/// Returns the name of the role with this OID.
pub fn role_by_oid(catalog: &Catalog, oid: u32) -> Option<&str> {
    catalog.roles().all().map(|role| role.name.as_str()).find(|name| role_oid(catalog, name) == oid)
}

/// Returns the OID of a role.
pub fn role_oid(catalog: &Catalog, name: &str) -> u32 {
    if name == BOOTSTRAP_ROLE {
        OWNER
    } else if let Some(oid) = predefined_role_oid(name) {
        oid
    } else {
        12_000 + catalog.roles().keys().position(|n| n == name).unwrap_or_default() as u32
    }
}

/// Returns the quoted names of columns, with commas between them.
pub(crate) fn column_list(table: &Table, ids: &[ColumnId]) -> String {
    let names: Vec<_> =
        ids.iter().filter_map(|id| table.position(*id)).map(|p| quote_identifier(&table.columns[p].name)).collect();
    names.join(", ")
}

/// Returns the `pg_attribute.attnum` of each column.
pub fn attnums(table: &Table, ids: &[ColumnId]) -> Vec<i16> {
    ids.iter().filter_map(|id| attnum(table, *id)).collect()
}

/// Returns the `attnum` of a visible column.
pub fn attnum(table: &Table, id: ColumnId) -> Option<i16> {
    table.columns.iter().filter(|c| !c.hidden).position(|c| c.id == id).and_then(|p| i16::try_from(p + 1).ok())
}

/// Returns the `attnum` of a column of any relation. Only the columns of tables have IDs that differ from it.
pub fn column_number(catalog: &Catalog, relation: RelationId, id: ColumnId) -> Option<i16> {
    catalog.tables().get(&relation).map_or_else(|| i16::try_from(id.0).ok(), |table| attnum(table, id))
}

/// Implements `pg_get_partkeydef` for a fragment, or else for the table.
pub fn partition_key(table: &Table, fragment: Option<usize>) -> Option<String> {
    let key = table.declared_key(fragment);
    let parts = table.key_positions_of(key).into_iter().map(|position| &table.columns[position]).map(|column| {
        match column.key_expression() {
            // The hidden column of a `bpchar` key only repeats that column.
            Some(text) if table.columns.iter().any(|own| quote_identifier(&own.name) == text) => text.to_owned(),
            Some(text) => format!("({text})"),
            None => quote_identifier(&column.name).into_owned(),
        }
    });
    let list = parts.collect::<Vec<_>>().join(", ");
    Some(match key {
        Fragmentation::List(_) => format!("LIST ({list})"),
        Fragmentation::Range(_) => format!("RANGE ({list})"),
        Fragmentation::Hash(_) => format!("HASH ({list})"),
        Fragmentation::None
        | Fragmentation::Derived { .. }
        | Fragmentation::Nested { .. }
        | Fragmentation::Regional(_) => return None,
    })
}

/// Returns a table's effective replication mode. The mode is `quorum` if all serving replicas are stored on replica
/// groups, unless the table is global.
pub fn replication(catalog: &Catalog, table: &Table) -> Replication {
    let mut sites = table.fragments.iter().flat_map(|fragment| &fragment.replicas).peekable();
    let is_stored_on_groups = sites.peek().is_some() && sites.all(|site| catalog.sites().is_group(*site));
    if is_stored_on_groups && !table.is_global() { Replication::Quorum } else { table.replication.clone() }
}

/// Formats a fragment's bounds as `FOR VALUES …`. With `hide_values`, each value is replaced by a placeholder.
pub fn bounds(catalog: &Catalog, table: &Table, fragment: &Fragment, hide_values: bool) -> String {
    let parent = table.fragment_position(fragment.id).and_then(|position| table.fragments.parent(position));
    let keys: Vec<_> = table.key_positions_of(table.partition_key(parent)).iter().map(|p| &table.columns[*p]).collect();
    let value = |v: &Value, position: usize| match v {
        _ if hide_values => "<insufficient privilege>".to_string(),
        Value::Null => "NULL".to_string(),
        v => {
            let Some(key) = keys.get(position) else { return String::new() };
            let ty = &key.ty;
            let text = crate::user_types::column_text(catalog, key, v);
            // NaN and the infinities need quotes.
            let is_decimal = matches!(ty.base(), SqlType::Numeric(_)) && text.ends_with(|c: char| c.is_ascii_digit());
            if v.as_i64().is_some() || is_decimal { text } else { quote::string(&text) }
        }
    };
    let range = |bounds: &[RangeBound]| {
        let parts: Vec<String> = bounds
            .iter()
            .enumerate()
            .map(|(position, b)| match b {
                RangeBound::Min => "MINVALUE".into(),
                RangeBound::Max => "MAXVALUE".into(),
                RangeBound::Value(v) => value(v, position),
            })
            .collect();
        parts.join(", ")
    };
    match fragment.bounds.own() {
        FragmentBounds::All | FragmentBounds::Nested(_) => "all rows".into(),
        FragmentBounds::List(values) => {
            let parts: Vec<String> = values.iter().map(|v| value(v, 0)).collect();
            format!("FOR VALUES IN ({})", parts.join(", "))
        }
        FragmentBounds::Range { from, to } => format!("FOR VALUES FROM ({}) TO ({})", range(from), range(to)),
        FragmentBounds::Hash { modulus, remainder } => {
            format!("FOR VALUES WITH (modulus {modulus}, remainder {remainder})")
        }
        FragmentBounds::Regional { region, modulus: 1, .. } => format!("FOR REGION {}", quote::string(region)),
        FragmentBounds::Regional { region, modulus, remainder } => {
            format!("FOR REGION {} WITH (modulus {modulus}, remainder {remainder})", quote::string(region))
        }
        FragmentBounds::Derived(id) => {
            let parent = catalog.placement().fragment_by_id(*id);
            format!("as {}", parent.map_or("its parent", |(table, position)| table.fragments[position].name.as_str()))
        }
        FragmentBounds::Default => "DEFAULT".into(),
        FragmentBounds::Bucket { key, buckets, bucket } => {
            let parts: Vec<String> = key.iter().enumerate().map(|(position, v)| value(v, position)).collect();
            format!("FOR KEY ({}) BUCKET {bucket} OF {buckets}", parts.join(", "))
        }
    }
}

/// Returns true if no external database stores rows of the table. Only embedded sites build inverted indexes.
pub fn is_embedded(catalog: &Catalog, table: &Table) -> bool {
    table.fragments.iter().flat_map(|fragment| &fragment.replicas).all(|site| catalog.sites().is_stored_embedded(*site))
}
