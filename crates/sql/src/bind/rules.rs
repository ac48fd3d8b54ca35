//! The options of views, the policies of tables, and the conditions of triggers.
//!
//! Invariant: a rule is a stored definition. The names in a statement cannot hide the objects that a rule refers to.

use super::binder::Binder;
use super::clause::{self, Clause};
use super::queries::from::{self, Source};
use super::queries::query::{Output, Target};
use super::scope::Item;
use crate::algebra::{ColumnId, Expr, Relation, Scan, Table};
use crate::catalog::TypeId;
use crate::syntax::tree::{self, QualifiedName};
use atoll_model::{Policy, Result, TriggerEvent, ViewOptions};
use std::sync::Arc;

/// The rules of the relations that a statement can name.
pub trait Rules {
    /// Returns true if the rows of a table are stored under a key, so that they have a `ctid`.
    fn is_stored(&self, table: &Table) -> bool;

    /// Returns true if `pg_class` lists a table as partitioned, so that all its rows belong to its partitions.
    fn is_partitioned(&self, table: &Table) -> bool;

    /// Returns a stored table with `xmin` as its last column.
    ///
    /// # Errors
    /// 0A000 if its rows cannot have versions.
    fn with_row_version(&self, table: &Table) -> Result<Arc<Table>>;

    /// Returns true if a table stores `xmin`, and a trigger needs that of the rows which a statement changes.
    fn has_trigger_on_version(&self, table: &Table) -> bool;

    /// Returns the options of a view, if it has any.
    fn view_options(&self, view: &Table) -> Option<&ViewOptions>;

    /// Returns true if the tables in a view's query are accessed as the current role.
    fn runs_as_invoker(&self, view: &Table) -> bool;

    /// Returns true if UPDATE may assign values to columns that are GENERATED ALWAYS AS IDENTITY.
    fn can_update_identities(&self) -> bool;

    /// Returns true if a view has an INSTEAD OF trigger for an event.
    fn has_instead_trigger(&self, view: &Table, event: TriggerEvent) -> bool;

    /// Returns the policies of a table for the owner of `view`, or else for the current role. Returns `None` if
    /// row-level security does not apply to that role.
    ///
    /// # Errors
    /// 42501 if it applies, but the session has turned `row_security` off.
    fn policies(&self, table: &Table, view: Option<&Table>) -> Result<Option<Vec<Arc<Policy>>>>;

    /// Returns the table to which a fragment belongs, and whose name the fragment's policies use.
    ///
    /// # Errors
    /// The error of a stored definition that cannot be read.
    fn table_of_fragment(&self, fragment: &Table) -> Result<Option<Arc<Table>>>;

    /// Returns a transition table of the trigger that runs the statement.
    fn transition_table(&self, name: &str) -> Option<&Arc<Table>>;
}

pub(super) fn view_options<'a>(b: &Binder<'a>, view: &Table) -> Option<&'a ViewOptions> {
    b.schema.rules()?.view_options(view)
}

/// Returns the condition that ONLY puts on the rows of a table. A partitioned table has no rows of its own.
pub(super) fn own_rows(b: &Binder<'_>, table: &Table, only: bool) -> Option<Expr> {
    let has_none = only && b.schema.rules().is_some_and(|rules| rules.is_partitioned(table));
    has_none.then(|| Expr::constant(false, TypeId::BOOL))
}

/// Makes the statement start again with the `xmin` of its target, if a trigger may read that of an old row.
pub(super) fn supply_old_version(b: &mut Binder<'_>, table: &Arc<Table>) -> Result<()> {
    if let Some(rules) = b.schema.rules()
        && rules.has_trigger_on_version(table)
        && !b.with_system_columns(table.clone()).has_row_version()
    {
        b.versioned.push(rules.with_row_version(table)?);
    }
    Ok(())
}

/// Returns true while a stored definition is bound.
pub(super) fn is_in_definition(b: &Binder<'_>) -> bool {
    b.scopes.outwards().any(|(_, scope)| scope.isolated)
}

/// Binds a name in FROM if it is that of a transition table.
pub(super) fn transition_table(b: &mut Binder<'_>, name: &QualifiedName) -> Option<Source> {
    let table = b.schema.rules()?.transition_table(&name.name)?;
    if !name.qualifiers.is_empty() || is_in_definition(b) {
        return None;
    }
    let access = b.new_access(table);
    let (scan, item) = from::scan(b, table, access);
    // Reads are not recorded, so the access requires no privilege.
    scan.columns.iter().for_each(|column| b.columns.info_mut(*column).access = None);
    let scan = Scan { alias: Some(table.name.clone()), ..scan };
    Some(Source::new(Relation::Scan(Box::new(scan)), Item { table: None, ..item }))
}

/// Binds a condition over the rows of a table that have the given names. The input of the result is an empty list of
/// values, with the columns of each row in turn.
pub(super) fn condition(
    b: &mut Binder<'_>,
    table: &Arc<Table>,
    rows: &[&str],
    clause: Clause,
    syntax: &tree::Expr,
) -> Result<Output> {
    b.in_query(|b| {
        let mut columns: Vec<ColumnId> = Vec::new();
        for name in rows {
            let row = from::new_row(b, table);
            let access = b.new_access(table);
            let item = Item { name: Some((*name).into()), ..from::table_item(b, table, Some(access), &row) };
            b.scopes.current().items.push(item);
            columns.extend(row);
        }
        let condition = clause::condition(b, clause, Some(syntax))?;
        let targets = condition.into_iter().map(|expr| Target { name: "condition".into(), expr });
        Ok(Output::new(Relation::Values { columns, rows: Vec::new() }, targets.collect()))
    })
}
