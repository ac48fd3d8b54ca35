//! WHERE CURRENT OF with a cursor variable.

use super::commands::opened_name;
use super::interpreter::Interpreter;
use crate::routines::convert::Typed;
use crate::statement::current_row::address;
use atoll_model::{RelationId, Result};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::plpgsql::CurrentOf;
use atoll_sql::syntax::tree::QualifiedName;

/// Returns the named table, or that of the named fragment.
fn table_id(i: &Interpreter<'_>, name: &QualifiedName) -> Option<RelationId> {
    i.frame.cx.with_binder(|binder| binder.catalog.names().secured_relation(binder.relation_name(name).ok()?))
}

/// Sets the variable that holds the address of the cursor's current row.
pub(super) fn locate(i: &mut Interpreter<'_>, current: &CurrentOf) -> Result<()> {
    let row = i.frame.cx.view.session.cursor(opened_name(i, current.cursor)?)?.current_row()?;
    let cursor = &i.body.program.variables[current.cursor].name;
    let found = address(cursor, row, table_id(i, &current.table), &current.table.name)?;
    i.variables[current.address] = Typed::new(found, TypeId::TID);
    Ok(())
}
