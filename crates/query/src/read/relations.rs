//! Statements as the planner takes them, with what the catalog says of the relations that they name.
//!
//! Invariant: a relation's columns are those that the planner would find, as both ask the same schemas.

use super::catalog::catalog_from_state;
use super::error::map_error;
use crate::pg;
use crate::pg::rewrite::scopes::{self, Known, Relations};
use crate::syntax::{self, fold};
use atoll_model::{ROW_ID_COLUMN, Result};
use datafusion::common::TableReference;
use datafusion::execution::SessionState;
use datafusion::sql::sqlparser::ast::{ObjectName, Statement};

/// Rewrites a statement for a planner state.
///
/// # Errors
/// Those of [`pg::rewrite`].
pub(crate) async fn rewritten(state: &SessionState, statement: Statement) -> Result<Statement> {
    let catalog = catalog_from_state(state)?;
    let relations = if scopes::concerns(&statement) { Some(of_statement(state, &statement).await?) } else { None };
    pg::rewrite(statement, &catalog, relations.as_ref())
}

/// The relations that a statement names; what is no relation of a schema, as the names of WITH, is left out.
async fn of_statement(state: &SessionState, statement: &Statement) -> Result<Relations> {
    let mut names: Vec<ObjectName> = vec![];
    syntax::relations(statement, |name| names.push(name.clone()));
    let mut relations = Relations::new();
    for name in names {
        let key = scopes::relation_key(&name);
        let parts: Vec<String> = name.0.iter().filter_map(|part| part.as_ident()).map(fold).collect();
        let reference = match parts.as_slice() {
            _ if relations.contains_key(&key) => continue,
            [table] => TableReference::bare(table.as_str()),
            [schema, table] => TableReference::partial(schema.as_str(), table.as_str()),
            [database, schema, table] => TableReference::full(database.as_str(), schema.as_str(), table.as_str()),
            _ => continue,
        };
        let table = reference.table().to_owned();
        // Which schemas there are not, planning says.
        let Ok(schema) = state.schema_for_ref(reference) else { continue };
        let Some(found) = schema.table(&table).await.map_err(map_error)? else { continue };
        let fields = found.schema();
        let columns: Vec<_> = fields.fields().iter().filter(|field| field.name() != ROW_ID_COLUMN).collect();
        relations.insert(
            key,
            Known {
                columns: columns.iter().map(|field| field.name().clone()).collect(),
                certain: columns.iter().find(|field| !field.is_nullable()).map(|field| field.name().clone()),
            },
        );
    }
    Ok(relations)
}
