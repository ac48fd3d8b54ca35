//! Translates the definitions of tables for the binder.
//!
//! Invariant: the binder sees no hidden column, except for `xmin` in a statement that reads it.

use crate::names::{self, PUBLIC};
use crate::system::partition_not_null;
use crate::{collations, user_types};
use atoll_model::{Catalog, ColumnId, Error, ExactType, Generated, Result, SqlType, Table};
use atoll_sql::algebra::{self, ColumnDefault, UniqueKey};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::tree::{Expr, Name};
use atoll_sql::syntax::{build, parse_expression};
use atoll_sql::types::Type;
use std::sync::Arc;

/// The `oid` of every [`input_table`].
pub(super) const INPUT_OID: u32 = 0;

/// Defines a table in `public` whose rows the caller of a statement supplies.
pub fn input_table(name: &str, columns: impl IntoIterator<Item = (Name, Type)>) -> Arc<algebra::Table> {
    let columns = columns.into_iter().map(|(name, ty)| plain_column(name, ty)).collect();
    Arc::new(algebra::Table { columns, ..empty_table(INPUT_OID, PUBLIC, name) })
}

pub(super) fn plain_column(name: Name, ty: Type) -> algebra::Column {
    algebra::Column { name, ty, collation: None, not_null: false, default: None }
}

pub(super) fn empty_table(oid: u32, schema: &str, name: &str) -> algebra::Table {
    algebra::Table {
        oid,
        row_type_oid: None,
        column_order: Vec::new(),
        schema: schema.into(),
        name: name.into(),
        columns: Vec::new(),
        unique_keys: Vec::new(),
        pending_not_null: Vec::new(),
        indexes: Vec::new(),
        fragment_key: algebra::FragmentKey::default(),
        computed: algebra::Computed::default(),
        checks: Vec::new(),
        view: None,
    }
}

/// Returns true for a `jsonb` or array column in which an index finds equal values, but no ranges.
pub(crate) fn is_exact_composite(column: &atoll_model::Column) -> bool {
    matches!(column.ty, SqlType::Exact(ExactType::Jsonb | ExactType::Array(_)))
        && column.declared.is_none()
        && column.collation.is_none()
}

/// Returns true if an external database may miss equal values in an index on a column. MySQL compares `jsonb` as text,
/// and therefore allows it in no primary key.
pub(super) fn needs_embedded_index(table: &Table, column: ColumnId) -> bool {
    !table.key.contains(&column)
        && table.position(column).is_some_and(|at| table.columns[at].ty == SqlType::Exact(ExactType::Jsonb))
}

/// Translates a table that need not be in the catalog yet, for binding expressions over its rows.
///
/// # Errors
/// XX000 if the type of a column does not exist.
pub fn row_of(catalog: &Catalog, table: &Table) -> Result<Arc<algebra::Table>> {
    let (schema, name) = names::qualified(catalog, &table.name);
    stored_table(catalog, table, schema, name).map(Arc::new)
}

/// Returns the condition of the hidden CHECK constraint through which writers enforce a NOT NULL that is being added.
pub fn not_null_condition(column: &str) -> String {
    format!("NOT {} IS NULL", atoll_sql::syntax::quote_identifier(column))
}

/// Translates a stored table, which has the given name in statements.
pub(super) fn stored_table(catalog: &Catalog, table: &Table, schema: &str, name: &str) -> Result<algebra::Table> {
    let visible: Vec<_> = table.columns.iter().filter(|column| !column.hidden).collect();
    let index_of = |id: &ColumnId| visible.iter().position(|column| column.id == *id);
    let mut translated = empty_table(table.id.0, schema, name);
    for column in &visible {
        let default = match (&column.generated, &column.default) {
            (Some(Generated::Always(id)), _) => Some(ColumnDefault::Identity { sequence: id.0, always: true }),
            (Some(Generated::ByDefault(id)), _) => Some(ColumnDefault::Identity { sequence: id.0, always: false }),
            (None, Some(text)) => Some(ColumnDefault::Expression(stored_expression(text))),
            (None, None) => column.expression.as_deref().map(stored_expression).map(ColumnDefault::Generated),
        };
        let name = Name::from(&column.name);
        let ty = user_types::column_type(catalog, column)?;
        let collation = collations::of_column(catalog, column);
        translated.columns.push(algebra::Column { name, ty, collation, not_null: column.not_null, default });
    }
    let unique = table
        .declared_indexes()
        .filter(|index| index.unique && !index.invalid)
        .map(|index| (&index.name, &index.columns, index.hidden.is_empty() && index.is_primary()));
    for (name, columns, primary) in table.primary_key.iter().map(|name| (name, &table.key, true)).chain(unique) {
        let columns = columns.iter().map(index_of).collect::<Option<_>>().unwrap_or_default();
        translated.unique_keys.push(UniqueKey { name: name.into(), columns, primary });
    }
    for check in &table.checks {
        translated.checks.push((Name::from(&check.name), stored_expression(&check.expression)));
        if table.is_hidden_constraint(&check.name)
            && let Some(index) = visible.iter().position(|column| check.expression == not_null_condition(&column.name))
        {
            translated.pending_not_null.push((Name::from(&check.name), index));
        } else if let Some(required) = partition_not_null::column_of(table, check)
            && let Some(index) = visible.iter().position(|column| column.name == required)
        {
            translated.pending_not_null.push((Name::from(&check.name), index));
        }
    }
    // As in PostgreSQL, NOT NULL is tested first, in the order of the columns.
    let not_null = &translated.pending_not_null;
    translated.checks.sort_by_cached_key(|(name, _)| {
        let column = not_null.iter().find(|(own, _)| own == name).map_or(usize::MAX, |(_, index)| *index);
        (column, name.clone())
    });
    Ok(translated)
}

/// Returns the [order](algebra::Table::column_order) of the partition at `position`.
pub(super) fn column_order(table: &Table, position: usize) -> Vec<usize> {
    let visible = table.listed_positions(None);
    table.listed_positions(Some(position)).iter().filter_map(|own| visible.binary_search(own).ok()).collect()
}

/// Defines the system column `xmin` of a table, which need not store it yet.
pub(super) fn row_version(catalog: &Catalog, table: &Table) -> Result<algebra::Column> {
    let reason = if table.leaderless().is_some() {
        "It is a leaderless table, whose replicas accept concurrent updates of a row."
    } else if table.fragments.iter().any(|fragment| !fragment.adopted.is_empty()) {
        "It is an adopted table, which Atoll does not alter and which other clients can write to."
    } else if table.name.system_name().is_some()
        || catalog.topics().contains_key(&table.id)
        || catalog.materialized().contains_key(&table.id)
    {
        "It is not an ordinary table."
    } else {
        let column = plain_column("xmin".into(), TypeId::XID.into());
        return Ok(algebra::Column { default: Some(ColumnDefault::RowVersion), ..column });
    };
    Err(Error::unsupported(format!("system column \"xmin\" is not supported in \"{}\"", table.name))
        .detail(reason)
        .hint("Keep a version number in an ordinary column."))
}

/// Parses a default or a CHECK condition. Invalid text becomes a call of a function with that text as its name. The
/// table thus stays readable, and the writes that need the expression fail with an error that quotes it.
fn stored_expression(text: &str) -> Expr {
    parse_expression(text).unwrap_or_else(|_| build::call(text, []))
}
