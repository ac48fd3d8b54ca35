//! Creates a table from the result of a query.

use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::algebra::Column;
use atoll_sql::syntax::tree::{Name, SelectInto};
use atoll_sql::types::{Datum, Field};

use super::names;
use super::scope::Scope;
use super::table_builder::TableBuilder;

/// Stores the result of SELECT INTO.
pub(super) fn select_into(
    scope: &mut Scope<'_>,
    into: &SelectInto,
    columns: Vec<Field>,
    rows: Vec<Vec<Datum>>,
) -> Result<()> {
    let schema = names::schema_for(scope, &into.table, into.persistence)?;
    let mut builder = TableBuilder::create(scope.catalog.allocate_oid(), schema, into.table.name.clone());
    add_result_columns(&mut builder, columns, &[])?;
    builder.finish(scope, rows)
}

/// Adds the columns of a query's result. The first ones are renamed to `aliases`.
pub(super) fn add_result_columns(builder: &mut TableBuilder, columns: Vec<Field>, aliases: &[Name]) -> Result<()> {
    if aliases.len() > columns.len() {
        return Err(Error::new(ErrorKind::Syntax, "too many column names were specified"));
    }
    for (index, Field { name, ty }) in columns.into_iter().enumerate() {
        let name = aliases.get(index).cloned().unwrap_or(name);
        builder.push_column(Column { name, ty, not_null: false, default: None, collation: None })?;
    }
    Ok(())
}
