//! PostgreSQL's view of catalog objects: their OIDs and SQL definitions.
//!
//! Invariant: an OID is unique and is stable for the lifetime of its object. Relations use their own ID. Indexes and
//! constraints derive theirs from the table's ID and their number within the table.

use atoll_model::{
    BOOTSTRAP_ROLE, Catalog, ColumnId, Deferral, ForeignKey, FragmentBounds, Fragmentation, Index, NamedObject,
    RangeBound, ReferentialAction, RelationId, Replication, SqlType, Table, Value,
};

/// OID of the schema `pg_catalog`.
pub const PG_CATALOG: i64 = 11;
/// OID of the only database.
pub const DATABASE: i64 = 1;
/// OID of the schema `public`.
pub const PUBLIC: i64 = 2200;
/// OID of the schema `information_schema`.
pub const INFORMATION_SCHEMA: i64 = 13_000;
/// OID of the schema `atoll`.
pub const ATOLL: i64 = 13_001;

/// OID of the bootstrap superuser, the default owner of objects.
pub const OWNER: i64 = 10;

/// Returns the OID of an index, or of the primary key if `index` is `None`.
pub fn index_oid(table: &Table, index: Option<&Index>) -> i64 {
    0x4000_0000 + i64::from(table.id.0) * 1024 + index.map_or(0, |i| i64::from(i.id.0))
}

/// Returns the OID of the constraint at the given position in [`constraints`].
pub fn constraint_oid(table: &Table, position: usize) -> i64 {
    0x8000_0000 + i64::from(table.id.0) * 1024 + position as i64
}

/// Returns the OID of a column default.
pub fn default_oid(table: &Table, attnum: i16) -> i64 {
    0xC000_0000 + i64::from(table.id.0) * 2048 + i64::from(attnum)
}

/// Formats a column default like `pg_get_expr`, adding a cast to constants that need one.
pub fn default_expression(sql: &str, ty: &SqlType) -> String {
    use datafusion::sql::sqlparser::ast::{Expr, UnaryOperator, Value as Literal};
    let type_name = match ty {
        SqlType::Varchar(_) => "character varying".into(),
        SqlType::Char(_) => "bpchar".into(),
        SqlType::Numeric(_) => "numeric".into(),
        SqlType::Array(item) => format!("{}[]", format_type(i64::from(item.pg_oid()), -1)),
        ty => ty.without_second_digits().to_string(),
    };
    match crate::pg::parse::parse_expression(sql) {
        Ok(Expr::Value(v)) if crate::pg::parse::faithful::as_text(&v.value).is_some() => format!("{v}::{type_name}"),
        Ok(Expr::Value(v)) if matches!(v.value, Literal::Null) => format!("NULL::{type_name}"),
        Ok(Expr::UnaryOp { op: UnaryOperator::Minus, expr }) if matches!(expr.as_ref(), Expr::Value(_)) => {
            let integer = expr.to_string().parse::<i32>().is_ok();
            format!("'-{expr}'::{}", if integer { "integer".into() } else { type_name })
        }
        _ => sql.to_owned(),
    }
}

/// Returns the OID of a role.
pub fn role_oid(catalog: &Catalog, name: &str) -> i64 {
    if name == BOOTSTRAP_ROLE {
        OWNER
    } else {
        12_000 + catalog.roles.keys().position(|n| n == name).unwrap_or_default() as i64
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

pub use atoll_model::RESERVED_WORDS as RESERVED;

/// Quotes an identifier if necessary.
pub fn quote_ident(name: &str) -> String {
    let plain = name.starts_with(|c: char| c.is_ascii_lowercase() || c == '_')
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
        && RESERVED.binary_search(&name).is_err();
    if plain { name.into() } else { format!("\"{}\"", name.replace('"', "\"\"")) }
}

/// Returns the last part of a possibly qualified, possibly quoted name.
pub fn unqualified_name(text: &str) -> String {
    let mut part = String::new();
    let mut quoted = false;
    let mut chars = text.trim().chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '"' if quoted && chars.peek() == Some(&'"') => {
                chars.next();
                part.push('"');
            }
            '"' => quoted = !quoted,
            '.' if !quoted => part.clear(),
            c if quoted => part.push(c),
            c => part.extend(c.to_lowercase()),
        }
    }
    part
}

fn column_list(table: &Table, ids: &[ColumnId]) -> String {
    let names: Vec<String> =
        ids.iter().filter_map(|id| table.position(*id)).map(|p| quote_ident(&table.columns[p].name)).collect();
    names.join(", ")
}

/// Returns the `pg_attribute.attnum` of each column.
pub fn attnums(table: &Table, ids: &[ColumnId]) -> Vec<Value> {
    ids.iter().filter_map(|id| attnum(table, *id)).map(Value::Int2).collect()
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
                text +=
                    &format!(" REFERENCES {}({})", quote_ident(&parent.name), column_list(parent, &key.parent_columns));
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
        quote_ident(name),
        quote_ident(&table.name)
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
            if v.as_i64().is_some() || matches!(v, Value::Numeric(..)) {
                text
            } else {
                format!("'{}'", text.replace('\'', "''"))
            }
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
        || table.fragments.iter().any(|f| matches!(catalog.names.get(&f.name), Some(NamedObject::Fragment(_))))
}

/// Returns the name of the relation (table, view, sequence, fragment or index) with this OID.
pub fn relation_name_by_oid(catalog: &Catalog, oid: i64) -> Option<String> {
    if let Ok(id) = u32::try_from(oid) {
        let id = RelationId(id);
        if let Some(name) = catalog
            .tables
            .get(&id)
            .map(|t| &t.name)
            .or_else(|| catalog.views.get(&id).map(|v| &v.name))
            .or_else(|| catalog.sequences.get(&id).map(|s| &s.name))
        {
            return Some(name.clone());
        }
        if let Some(fragment) = catalog.tables.values().flat_map(|t| &t.fragments).find(|f| f.id.0 == id.0) {
            return Some(fragment.name.clone());
        }
    }
    index_by_oid(catalog, oid)
        .map(|(table, index)| index.map_or(table.primary_key.clone().unwrap_or_default(), |i| i.name.clone()))
}

/// Looks up an index by OID. Returns its table, and the index or `None` for the primary key.
pub fn index_by_oid(catalog: &Catalog, oid: i64) -> Option<(&Table, Option<&Index>)> {
    let rest = oid.checked_sub(0x4000_0000).filter(|r| (0..0x4000_0000).contains(r))?;
    let table = catalog.tables.get(&RelationId(u32::try_from(rest / 1024).ok()?))?;
    let number = rest % 1024;
    if number == 0 {
        Some((table, None))
    } else {
        table.indexes.iter().find(|i| i64::from(i.id.0) == number).map(|i| (&**table, Some(i)))
    }
}

/// Returns the OID of the relation called `name`.
pub fn relation_oid_by_name(catalog: &Catalog, name: &str) -> Option<i64> {
    Some(match catalog.names.get(name)? {
        NamedObject::Table(id) | NamedObject::View(id) | NamedObject::Sequence(id) => i64::from(id.0),
        NamedObject::Fragment(_) => {
            let (table, position) = catalog.fragment(name)?;
            i64::from(table.fragments[position].id.0)
        }
        NamedObject::Index(id) => {
            let table = catalog.tables.get(id)?;
            index_oid(table, table.indexes.iter().find(|i| i.name == name))
        }
        // Endpoints are not relations in PostgreSQL's catalogs.
        NamedObject::Endpoint(_) => return None,
    })
}

/// Returns the type modifier of a column's type.
pub fn typmod(ty: &SqlType) -> i32 {
    match ty {
        SqlType::Varchar(Some(n)) | SqlType::Char(n) => i32::try_from(*n).map_or(-1, |n| n + 4),
        SqlType::Numeric(Some((p, s))) => ((i32::from(*p) << 16) | i32::from(*s)) + 4,
        SqlType::Time(Some(p)) | SqlType::Timestamp(Some(p)) | SqlType::TimestampTz(Some(p)) => i32::from(*p),
        SqlType::Array(item) => typmod(item),
        _ => -1,
    }
}

/// Implements `format_type`.
pub fn format_type(oid: i64, typmod: i64) -> String {
    let Some(ty) = u32::try_from(oid).ok().filter(|o| !matches!(o, 705 | 19 | 2205)).and_then(SqlType::from_pg_oid)
    else {
        return match oid {
            19 => "name",
            18 => "\"char\"",
            26 => "oid",
            22 => "int2vector",
            30 => "oidvector",
            705 => "unknown",
            2205 => "regclass",
            2249 => "record",
            2278 => "void",
            _ => "???",
        }
        .into();
    };
    let digits = u8::try_from(typmod).ok();
    let with_typmod = |ty: SqlType| match ty {
        SqlType::Time(_) => SqlType::Time(digits),
        SqlType::Timestamp(_) => SqlType::Timestamp(digits),
        SqlType::TimestampTz(_) => SqlType::TimestampTz(digits),
        SqlType::Varchar(_) if typmod > 4 => SqlType::Varchar(u32::try_from(typmod - 4).ok()),
        SqlType::Char(_) if typmod > 4 => SqlType::Char(u32::try_from(typmod - 4).unwrap_or(1)),
        SqlType::Numeric(_) if typmod > 4 => {
            let m = typmod - 4;
            SqlType::Numeric(Some((u8::try_from(m >> 16).unwrap_or(38), i8::try_from(m & 0xff).unwrap_or(0))))
        }
        ty => ty,
    };
    match ty {
        SqlType::Array(item) => SqlType::Array(Box::new(with_typmod(*item))).to_string(),
        SqlType::Char(_) if typmod <= 4 => "character".into(),
        ty => with_typmod(ty).to_string(),
    }
}
