//! WHERE CURRENT OF.
//!
//! Invariant: in a program that uses it, each row of a cursor over one table has two values beyond its columns: the
//! row's `ctid`, and the OID of the table.

use super::commands::opened_name;
use super::interpreter::Interpreter;
use crate::routines::convert::Typed;
use crate::routines::statements::{self, Names, Output, Source};
use crate::statement::routines::PlanSlot;
use atoll_model::{Error, Result};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::build;
use atoll_sql::syntax::plpgsql::{CurrentOf, Sql};
use atoll_sql::syntax::tree::{Dml, FromItem, QualifiedName, QueryBody, Statement};
use atoll_sql::types::Datum;
use std::sync::Arc;

fn table_oid(i: &Interpreter<'_>, name: &QualifiedName) -> Option<Datum> {
    i.frame.cx.with_binder(|binder| Some(binder.catalog.table(binder.relation_name(name).ok()?)?.id.0.into()))
}

/// Returns a query that also selects `ctid`, and the OID of its only table.
fn with_address(i: &Interpreter<'_>, statement: &Statement) -> Option<(Statement, Datum)> {
    let Statement::Dml(Dml::Query(mut query)) = statement.clone() else { return None };
    let QueryBody::Select(select) = &mut query.body else { return None };
    let ([FromItem::Table { table, .. }], None) = (select.from.as_slice(), &select.distinct) else { return None };
    let oid = table_oid(i, &table.name)?;
    select.targets.extend(build::targets([build::column("ctid")]));
    Some((Statement::Dml(Dml::Query(query)), oid))
}

/// Runs the query of a cursor.
pub(super) async fn query(i: &mut Interpreter<'_>, sql: &Sql) -> Result<Output> {
    let program = i.body.program;
    let Some((statement, oid)) = program.uses_current_rows.then(|| with_address(i, &sql.statement)).flatten() else {
        return i.run(sql, None).await;
    };
    let (slot, names) = (&PlanSlot::default(), Names::Program(program, sql.scope));
    let source = Source {
        statement: &statement,
        text: &sql.text,
        part: None,
        slot,
        names,
        values: &i.variables,
        collations: i.body.collations,
    };
    let result = statements::run(&mut i.frame, &source, None).await;
    // The query does not bind if it aggregates its rows.
    if slot.lock().is_none() {
        return i.run(sql, None).await;
    }
    let mut output = result?;
    output.rows.iter_mut().for_each(|row| row.push(oid.clone()));
    output.columns.iter_mut().for_each(|columns| drop(Arc::make_mut(columns).fields.pop()));
    Ok(output)
}

/// Sets the variable that holds the address of the cursor's current row.
pub(super) fn locate(i: &mut Interpreter<'_>, current: &CurrentOf) -> Result<()> {
    let row = match i.loop_rows.iter().rfind(|(cursor, _)| *cursor == current.cursor) {
        Some((_, row)) => Some(row.clone()),
        None => i.frame.cx.view.session.routine_cursors.lock().get(opened_name(i, current.cursor)?)?.hidden_values(),
    };
    let problem = match row.as_deref() {
        Some([address, oid]) if table_oid(i, &current.table).as_ref() == Some(oid) => {
            i.variables[current.address] = Typed::new(address.clone(), TypeId::TID);
            return Ok(());
        }
        Some(_) => format!("a simply updatable scan of table \"{}\"", current.table.name),
        None => "positioned on a row".to_owned(),
    };
    let cursor = &i.body.program.variables[current.cursor].name;
    Err(Error::with_sqlstate("24000", format!("cursor \"{cursor}\" is not {problem}")))
}
