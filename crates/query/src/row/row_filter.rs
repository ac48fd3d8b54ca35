//! The row filter of a published table.

use crate::interrupt::{DetachedEnvironment, Interrupt};
use crate::schema::{self, CatalogSchema, DEFINITION_SETTINGS, Definitions};
use crate::{datums, user_types};
use atoll_model::{Column, ColumnId, Result, Table, Value};
use atoll_sql::algebra::Expr;
use atoll_sql::bind::{Context, RowUsage, row_expression};
use atoll_sql::eval;
use atoll_sql::syntax::parse_expression;
use atoll_sql::types::{Datum, Type};

/// An immutable condition on the rows of a table.
pub(crate) struct RowFilter {
    condition: Expr,
    /// An entry for each visible column, which is present if the condition reads that column.
    inputs: Vec<Option<(Column, Type)>>,
}

impl RowFilter {
    /// Binds the stored text of a filter, which reads the columns `read` of a table of `definitions`.
    pub(crate) fn bind(definitions: &Definitions, table: &Table, text: &str, read: &[ColumnId]) -> Result<Self> {
        let catalog = definitions.catalog();
        let names = CatalogSchema::stored(definitions, catalog.schemas().database_of(table.name.schema()));
        let context = Context { schema: &names, settings: &DEFINITION_SETTINGS, text: "" };
        let row = schema::row_of(catalog, table)?;
        let (condition, _) = row_expression(context, &row, &parse_expression(text)?, RowUsage::IndexPredicate)?;
        let mut inputs = Vec::new();
        for column in table.columns.iter().filter(|column| !column.hidden) {
            let ty = read.contains(&column.id).then(|| user_types::column_type(catalog, column)).transpose()?;
            inputs.push(ty.map(|ty| (column.clone(), ty)));
        }
        Ok(RowFilter { condition, inputs })
    }

    /// Returns true if the condition holds for a row of `table`, which can be an earlier version of the filter's table.
    pub(crate) fn accepts(&self, table: &Table, row: &[Value], interrupt: &Interrupt) -> Result<bool> {
        let mut columns = Vec::with_capacity(self.inputs.len());
        for input in &self.inputs {
            let value = match input {
                Some((column, ty)) => {
                    let stored = table.position(column.id).map_or(&column.missing, |position| &row[position]);
                    datums::from_column(stored.clone(), column, ty)?
                }
                None => Datum::Null,
            };
            columns.push(vec![value]);
        }
        let environment = DetachedEnvironment::immutable(&DEFINITION_SETTINGS, interrupt);
        Ok(eval::evaluate_rows(&self.condition, columns, 1, &environment)? == [Datum::Bool(true)])
    }
}
