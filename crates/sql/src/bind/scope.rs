//! The names that are visible in a query, and in the queries that enclose it.
//!
//! Invariant: a name resolves in the innermost query that offers it. Within one query, two matches are an error.

use super::binder::error_at;
use super::calls::aggregate::Aggregates;
use super::calls::set_calls::SetCalls;
use super::calls::window::Windows;
use super::clause::Clause;
use super::queries::locking::LockRequests;
use super::queries::with::CommonTableEntry;
use crate::algebra::{ColumnId, Expr, Table};
use crate::syntax::tree::{Name, Position};

use atoll_model::{Error, ErrorKind, Result};
use std::sync::Arc;

/// The names that one item of FROM offers.
#[derive(Clone)]
pub(crate) struct Item {
    /// The name that qualifies the columns. A join or subquery without an alias has none.
    pub name: Option<Name>,
    /// The table, if it has no alias and can therefore be qualified with its schema.
    pub table: Option<Arc<Table>>,
    /// The columns of a table are in its [listed order](Table::listed).
    pub columns: Vec<(Name, ColumnId)>,
    /// The number of last columns that `*` omits.
    pub hidden_columns: usize,
    /// False if the columns can be used only with the item's name, as for the inputs of a join.
    pub unqualified: bool,
    pub visibility: Visibility,
    /// A column that is NULL exactly where an outer join found no row of this item.
    pub presence: Option<ColumnId>,
    /// The table or view, even if it has an alias. Its whole-row values keep its own column names.
    pub row_source: Option<Arc<Table>>,
    /// The column that identifies the row of a stored table.
    pub row_id: Option<ColumnId>,
    /// The system column `xmin`, if the statement reads it.
    pub row_version: Option<ColumnId>,
    /// True for a function that returns a scalar. The item's name then stands for its only column.
    pub scalar: bool,
}

/// Where an item can be referenced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Visibility {
    Everywhere,
    /// Only in LATERAL items, because FROM is still being bound.
    Lateral,
    /// Found by LATERAL items, but an error: the left side of a right or full join, or the target of a change.
    ForbiddenLateral,
}

impl Item {
    pub fn new(name: Option<Name>, columns: Vec<(Name, ColumnId)>) -> Self {
        let visibility = Visibility::Everywhere;
        Item {
            name,
            table: None,
            columns,
            hidden_columns: 0,
            unqualified: true,
            visibility,
            presence: None,
            row_source: None,
            row_id: None,
            row_version: None,
            scalar: false,
        }
    }

    /// Returns the columns that `*` stands for.
    pub fn star_columns(&self) -> &[(Name, ColumnId)] {
        &self.columns[..self.columns.len() - self.hidden_columns]
    }

    /// Finds a column of this item.
    pub fn column(&self, name: &str, position: Position) -> Result<Option<ColumnId>> {
        let mut matches = self.columns.iter().filter(|(candidate, _)| candidate == name);
        match (matches.next(), matches.next()) {
            (Some(_), Some(_)) => Err(ambiguous_column(name, position)),
            (found, _) => Ok(found.map(|(_, column)| *column)),
        }
    }

    fn check_reference(&self, position: Position) -> Result<()> {
        if self.visibility != Visibility::ForbiddenLateral {
            return Ok(());
        }
        let message = invalid_reference(self.name.as_deref().unwrap_or("unnamed_join"));
        Err(error_at(position, ErrorKind::InvalidColumnReference, message))
    }
}

/// Checks that no name refers to items in both lists. Different tables with the same name may appear together.
pub(super) fn check_distinct_names(first: &[Item], second: &[Item]) -> Result<()> {
    for item in second {
        let Some(name) = &item.name else { continue };
        let conflicts = |other: &Item| match (&item.table, &other.table) {
            _ if other.name != item.name => false,
            (Some(table), Some(other)) => table.oid == other.oid,
            _ => true,
        };
        if first.iter().any(conflicts) {
            return Err(Error::new(
                ErrorKind::DuplicateAlias,
                format!("table name \"{name}\" specified more than once"),
            ));
        }
    }
    Ok(())
}

/// The state of one query while it is bound.
#[derive(Default)]
pub(crate) struct QueryScope {
    pub items: Vec<Item>,
    /// The names of all items so far, including those that are not visible, for errors.
    pub declared: Vec<Name>,
    /// True while a LATERAL item is bound.
    pub in_lateral: bool,
    /// True if the enclosing queries are not visible.
    pub isolated: bool,
    /// True if the query matches expressions with each other, so that subqueries need a digest.
    pub matches_expressions: bool,
    /// The result columns, if later clauses may use them within expressions.
    pub outputs: Vec<(Name, Expr)>,
    pub clause: Clause,
    pub common_tables: Vec<CommonTableEntry>,
    /// The construct that is being bound, if it must not contain a recursive reference to an enclosing WITH query.
    pub recursion_barrier: Option<&'static str>,
    pub locks: LockRequests,
    pub aggregates: Aggregates,
    pub windows: Windows,
    pub set_calls: SetCalls,
    /// The value of `merge_action()`, in the RETURNING list of MERGE.
    pub merge_action: Option<ColumnId>,
}

impl QueryScope {
    pub fn visible_items(&self) -> impl Iterator<Item = &Item> {
        self.items.iter().filter(|item| self.in_lateral || item.visibility == Visibility::Everywhere)
    }
}

/// The queries that are being bound, from the outermost to the current one.
#[derive(Default)]
pub(crate) struct Scopes(Vec<QueryScope>);

impl Scopes {
    pub fn push(&mut self, scope: QueryScope) {
        self.0.push(scope);
    }

    pub fn pop(&mut self) {
        self.0.pop();
    }

    /// Returns the nesting level of the current query. The statement itself has level 1.
    pub fn level(&self) -> usize {
        self.0.len()
    }

    pub fn at(&mut self, level: usize) -> &mut QueryScope {
        &mut self.0[level - 1]
    }

    pub fn current(&mut self) -> &mut QueryScope {
        self.at(self.level())
    }

    pub fn all(&mut self) -> impl Iterator<Item = &mut QueryScope> {
        self.0.iter_mut()
    }

    /// Returns the visible queries with their levels, from the current one outwards.
    pub fn outwards(&self) -> impl Iterator<Item = (usize, &QueryScope)> {
        let first = self.0.iter().rposition(|scope| scope.isolated).unwrap_or(0);
        self.0.iter().enumerate().skip(first).rev().map(|(index, scope)| (index + 1, scope))
    }

    /// Finds an unqualified column.
    pub fn column(&self, name: &str, position: Position) -> Result<Option<ColumnId>> {
        for (_, scope) in self.outwards() {
            let mut found = None;
            for item in scope.visible_items().filter(|item| item.unqualified) {
                if let Some(column) = item.column(name, position)? {
                    if found.replace(column).is_some() {
                        return Err(ambiguous_column(name, position));
                    }
                    item.check_reference(position)?;
                }
            }
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// Finds an item by its name and, for a table, its schema.
    pub fn item(&self, schema: Option<&str>, name: &str, position: Position) -> Result<Option<&Item>> {
        let is_named = |item: &&Item| {
            item.name.as_deref() == Some(name)
                && schema.is_none_or(|schema| item.table.as_ref().is_some_and(|table| table.schema == schema))
        };
        for (_, scope) in self.outwards() {
            let mut matches = scope.visible_items().filter(is_named);
            let Some(item) = matches.next() else { continue };
            if matches.next().is_some() {
                let message = format!("table reference \"{name}\" is ambiguous");
                return Err(error_at(position, ErrorKind::AmbiguousAlias, message));
            }
            item.check_reference(position)?;
            return Ok(Some(item));
        }
        Ok(None)
    }

    /// Returns the error for a table name that [`Scopes::item`] did not find.
    pub fn missing_item(&self, name: &str, position: Position) -> Error {
        let message = if self.outwards().any(|(_, scope)| scope.declared.iter().any(|declared| declared == name)) {
            invalid_reference(name)
        } else {
            format!("missing FROM-clause entry for table \"{name}\"")
        };
        error_at(position, ErrorKind::UndefinedTable, message)
    }
}

fn invalid_reference(name: &str) -> String {
    format!("invalid reference to FROM-clause entry for table \"{name}\"")
}

fn ambiguous_column(name: &str, position: Position) -> Error {
    error_at(position, ErrorKind::AmbiguousColumn, format!("column reference \"{name}\" is ambiguous"))
}
