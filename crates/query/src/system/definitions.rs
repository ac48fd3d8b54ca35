//! PostgreSQL's view of catalog objects: their OIDs and SQL definitions.
//!
//! Invariant: an OID is unique and is stable for the lifetime of its object. Relations use their own ID. Indexes and
//! constraints derive theirs from the table's ID and their number within the table.

pub use super::expressions::default_expression;

use atoll_model::{
    BOOTSTRAP_ROLE, Catalog, ColumnId, Deferral, ForeignKey, FragmentBounds, FragmentId, Fragmentation, Index,
    NamedObject, RangeBound, ReferentialAction, RelationId, RelationName, Replication, SqlType, Table, Value,
};
use atoll_sql::syntax::quote_identifier;

/// OID of the schema `pg_catalog`.
pub const PG_CATALOG: u32 = 11;
/// OID of the only database.
pub const DATABASE: u32 = 1;
/// OID of the schema `public`.
pub const PUBLIC: u32 = 2200;
/// OID of the schema `information_schema`.
pub const INFORMATION_SCHEMA: u32 = 13_000;
/// OID of the schema `atoll`.
pub const ATOLL: u32 = 13_001;

/// OID of the bootstrap superuser, the default owner of objects.
pub const OWNER: u32 = 10;

/// The names and OIDs of all schemas.
pub const SCHEMAS: [(&str, u32); 4] =
    [("pg_catalog", PG_CATALOG), ("public", PUBLIC), ("information_schema", INFORMATION_SCHEMA), ("atoll", ATOLL)];

const FIRST_INDEX: u32 = 0x4000_0000;
const FIRST_CONSTRAINT: u32 = 0x8000_0000;
const FIRST_DEFAULT: u32 = 0xC000_0000;
/// The number of OIDs that each table has for its indexes, and for its constraints.
const OIDS_PER_TABLE: u32 = 1024;

fn derived_oid(first: u32, table: &Table, per_table: u32, number: u32) -> u32 {
    table.id.0.wrapping_mul(per_table).wrapping_add(first).wrapping_add(number)
}

/// Returns the table of an index or a constraint, and the object's number within that table.
fn split_oid(catalog: &Catalog, first: u32, oid: u32) -> Option<(&Table, u32)> {
    let offset = oid.checked_sub(first)?;
    let table: &Table = catalog.tables.get(&RelationId(offset / OIDS_PER_TABLE))?;
    Some((table, offset % OIDS_PER_TABLE))
}

/// Returns the OID of an index, or of the primary key if `index` is `None`.
pub fn index_oid(table: &Table, index: Option<&Index>) -> u32 {
    derived_oid(FIRST_INDEX, table, OIDS_PER_TABLE, index.map_or(0, |index| index.id.0.into()))
}

/// Returns the OID of the constraint at the given position in [`constraints`].
pub fn constraint_oid(table: &Table, position: usize) -> u32 {
    derived_oid(FIRST_CONSTRAINT, table, OIDS_PER_TABLE, position as u32)
}

/// Returns the OID of a column default.
pub fn default_oid(table: &Table, attnum: i16) -> u32 {
    derived_oid(FIRST_DEFAULT, table, 2 * OIDS_PER_TABLE, attnum.unsigned_abs().into())
}

/// Returns the name of the role with this OID.
pub fn role_by_oid(catalog: &Catalog, oid: u32) -> Option<&str> {
    catalog.roles.keys().map(String::as_str).find(|name| role_oid(catalog, name) == oid)
}

/// Returns the OID of a role.
pub fn role_oid(catalog: &Catalog, name: &str) -> u32 {
    if name == BOOTSTRAP_ROLE {
        OWNER
    } else {
        12_000 + catalog.roles.keys().position(|n| n == name).unwrap_or_default() as u32
    }
}

/// A constraint of a table.
pub enum Constraint<'t> {
    /// CHECK: name and expression.
    Check(&'t str, &'t str),
    /// PRIMARY KEY
    Primary(&'t str),
    /// UNIQUE
    Unique(&'t Index),
    /// FOREIGN KEY
    Foreign(&'t ForeignKey),
}

/// Returns a table's constraints in a fixed order.
pub fn constraints(table: &Table) -> Vec<Constraint<'_>> {
    let mut all: Vec<Constraint<'_>> = vec![];
    all.extend(table.primary_key.as_deref().map(Constraint::Primary));
    all.extend(table.indexes.iter().filter(|i| i.constraint).map(Constraint::Unique));
    all.extend(table.checks.iter().map(|c| Constraint::Check(&c.name, &c.expression)));
    all.extend(table.foreign_keys.iter().map(Constraint::Foreign));
    all
}

/// Looks up a constraint by OID.
pub fn constraint_by_oid(catalog: &Catalog, oid: u32) -> Option<(&Table, Constraint<'_>)> {
    let (table, position) = split_oid(catalog, FIRST_CONSTRAINT, oid)?;
    Some((table, constraints(table).into_iter().nth(position as usize)?))
}

fn column_list(table: &Table, ids: &[ColumnId]) -> String {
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

/// Implements `pg_get_constraintdef`. `pretty` omits redundant parentheses.
pub fn constraint_definition(catalog: &Catalog, table: &Table, constraint: &Constraint<'_>, pretty: bool) -> String {
    match constraint {
        Constraint::Check(_, expression) if pretty => format!("CHECK ({expression})"),
        Constraint::Check(_, expression) => format!("CHECK (({expression}))"),
        Constraint::Primary(_) => format!("PRIMARY KEY ({})", column_list(table, &table.key)),
        Constraint::Unique(index) => format!("UNIQUE ({})", column_list(table, &index.columns)),
        Constraint::Foreign(key) => {
            let mut text = format!("FOREIGN KEY ({})", column_list(table, &key.columns));
            if let Some(parent) = catalog.tables.get(&key.parent) {
                text += &format!(
                    " REFERENCES {}({})",
                    quote_identifier(&parent.name),
                    column_list(parent, &key.parent_columns)
                );
            }
            for (event, action) in [("UPDATE", key.on_update), ("DELETE", key.on_delete)] {
                match action {
                    ReferentialAction::NoAction => {}
                    ReferentialAction::Cascade => text += &format!(" ON {event} CASCADE"),
                    ReferentialAction::SetNull => text += &format!(" ON {event} SET NULL"),
                }
            }
            text += match key.deferral {
                Deferral::Never => "",
                Deferral::Immediate => " DEFERRABLE",
                Deferral::Deferred => " DEFERRABLE INITIALLY DEFERRED",
            };
            text
        }
    }
}

/// Implements `pg_get_indexdef`, for the primary key if `index` is `None`. `pretty` omits the schema.
pub fn index_definition(table: &Table, index: Option<&Index>, pretty: bool) -> String {
    let (name, columns, unique) = match index {
        Some(index) => (index.name.as_str(), column_list(table, &index.columns), index.unique),
        None => (table.primary_key.as_deref().unwrap_or_default(), column_list(table, &table.key), true),
    };
    let unique = if unique { "UNIQUE " } else { "" };
    let schema = if pretty { "" } else { "public." };
    format!(
        "CREATE {unique}INDEX {} ON {schema}{} USING btree ({columns})",
        quote_identifier(name),
        quote_identifier(&table.name)
    )
}

/// Implements `pg_get_partkeydef`.
pub fn partition_key(table: &Table) -> Option<String> {
    Some(match &table.fragmentation {
        Fragmentation::List(c) => format!("LIST ({})", column_list(table, &[*c])),
        Fragmentation::Range(cs) => format!("RANGE ({})", column_list(table, cs)),
        Fragmentation::Hash(cs) => format!("HASH ({})", column_list(table, cs)),
        Fragmentation::None | Fragmentation::Derived { .. } => return None,
    })
}

/// Returns a table's effective replication mode. The mode is `quorum` if all serving replicas are stored on replica
/// groups, regardless of the mode that the table declares.
pub fn replication(catalog: &Catalog, table: &Table) -> Replication {
    let mut sites = table.fragments.iter().flat_map(|fragment| &fragment.replicas).peekable();
    let is_stored_on_groups = sites.peek().is_some() && sites.all(|site| catalog.is_group(*site));
    if is_stored_on_groups { Replication::Quorum } else { table.replication.clone() }
}

/// Formats a fragment's bounds as `FOR VALUES …`. With `hide_values`, each value is replaced by a placeholder.
pub fn bounds(catalog: &Catalog, table: &Table, bounds: &FragmentBounds, hide_values: bool) -> String {
    let types: Vec<SqlType> = table.fragmentation_positions().iter().map(|p| table.columns[*p].ty.clone()).collect();
    let value = |v: &Value, position: usize| match v {
        _ if hide_values => "<insufficient privilege>".to_string(),
        Value::Null => "NULL".to_string(),
        v => {
            let ty = types.get(position).cloned().unwrap_or(SqlType::Text);
            let text = atoll_model::text::to_text(&ty, v);
            // NaN and the infinities need quotes.
            let is_decimal = matches!(ty.base(), SqlType::Numeric(_)) && text.ends_with(|c: char| c.is_ascii_digit());
            if v.as_i64().is_some() || is_decimal { text } else { format!("'{}'", text.replace('\'', "''")) }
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
    match bounds {
        FragmentBounds::All => "all rows".into(),
        FragmentBounds::List(values) => {
            let parts: Vec<String> = values.iter().map(|v| value(v, 0)).collect();
            format!("FOR VALUES IN ({})", parts.join(", "))
        }
        FragmentBounds::Range { from, to } => format!("FOR VALUES FROM ({}) TO ({})", range(from), range(to)),
        FragmentBounds::Hash { modulus, remainder } => {
            format!("FOR VALUES WITH (modulus {modulus}, remainder {remainder})")
        }
        FragmentBounds::Derived(id) => {
            let parent = catalog.fragment_by_id(*id);
            format!("as {}", parent.map_or("its parent", |(table, position)| table.fragments[position].name.as_str()))
        }
        FragmentBounds::Default => "DEFAULT".into(),
        FragmentBounds::Bucket { key, buckets, bucket } => {
            let parts: Vec<String> = key.iter().enumerate().map(|(position, v)| value(v, position)).collect();
            format!("FOR KEY ({}) BUCKET {bucket} OF {buckets}", parts.join(", "))
        }
    }
}

/// Returns true if a table's fragments were declared explicitly.
pub fn has_declared_fragments(catalog: &Catalog, table: &Table) -> bool {
    matches!(table.fragmentation, Fragmentation::List(_) | Fragmentation::Range(_))
        || table
            .fragments
            .iter()
            .any(|f| matches!(catalog.names.get(&table.name.sibling(&f.name)), Some(NamedObject::Fragment(_))))
}

/// Returns the name of the relation (table, view, sequence, fragment or index) with this OID.
pub fn relation_name_by_oid(catalog: &Catalog, oid: u32) -> Option<String> {
    let id = RelationId(oid);
    let fragment = || catalog.fragment_by_id(FragmentId(oid)).map(|(table, position)| &table.fragments[position].name);
    let index = || {
        let (table, index) = index_by_oid(catalog, oid)?;
        index.map(|index| &index.name).or(table.primary_key.as_ref())
    };
    catalog.relation_name(id).map(ToString::to_string).or_else(|| fragment().or_else(index).cloned())
}

/// Looks up an index by OID. Returns its table, and the index or `None` for the primary key.
pub fn index_by_oid(catalog: &Catalog, oid: u32) -> Option<(&Table, Option<&Index>)> {
    match split_oid(catalog, FIRST_INDEX, oid)? {
        (table, 0) => Some((table, None)),
        (table, number) => {
            table.indexes.iter().find(|index| u32::from(index.id.0) == number).map(|index| (table, Some(index)))
        }
    }
}

/// Returns the OID of the relation called `name`.
pub fn relation_oid_by_name(catalog: &Catalog, name: &RelationName) -> Option<u32> {
    Some(match catalog.names.get(name)? {
        NamedObject::Table(id) | NamedObject::View(id) | NamedObject::Sequence(id) => id.0,
        NamedObject::Fragment(_) => {
            let (table, position) = catalog.fragment(name)?;
            table.fragments[position].id.0
        }
        NamedObject::Index(id) => {
            let table = catalog.tables.get(id)?;
            index_oid(table, table.indexes.iter().find(|i| i.name == name.as_str()))
        }
        // Endpoints are not relations in PostgreSQL's catalogs.
        NamedObject::Endpoint(_) => return None,
    })
}
