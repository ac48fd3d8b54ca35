//! INSERT: the column list, the source of the rows, and ON CONFLICT.

use super::assign::{self, Value};
use super::target_table::TargetTable;
use super::{conflict_target, updatable};
use crate::algebra::{Action, ColumnDefault, ConflictUpdate, Expr, ExprKind, OnConflict, Relation};
use crate::bind::binder::{Binder, error_at};
use crate::bind::calls::set_calls;
use crate::bind::clause::{self, Clause};
use crate::bind::expressions::constructor;
use crate::bind::queries::from;
use crate::bind::queries::query::{self, Output};
use crate::bind::rules;
use crate::bind::scope::Item;
use crate::bind::typing::{collation, domain};
use crate::catalog::TypeId;
use crate::syntax::tree::{self, ConflictAction, Identifier, Overriding, Position, QueryBody, TargetColumn};
use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result, TriggerEvent};
use std::borrow::Cow;

/// Binds an INSERT. Only [COPY FROM](crate::bind::Context::copy_from) has `filter` and `defaulted`.
pub(super) fn bind(
    b: &mut Binder<'_>,
    insert: &tree::Insert,
    filter: Option<&tree::Expr>,
    defaulted: &[usize],
) -> Result<Output> {
    let table = TargetTable::open(b, &insert.target, Some(TriggerEvent::Insert))?;
    let list = ColumnList::new(&table, &insert.columns, insert.overriding)?;
    let (mut input, mut row) = match &insert.source {
        None => (Relation::Unit, list.complete_row(b, Vec::new(), true)?),
        Some(source) => match plain_values(source) {
            Some([row]) => single_row(b, &list, row)?,
            Some(rows) => several_rows(b, &list, rows)?,
            None => from_query(b, &list, source, defaulted)?,
        },
    };
    if let Some(filter) = filter {
        input = filter_rows(b, &table, input, &mut row, filter)?;
    }
    let on_conflict = insert.on_conflict.as_ref().map(|clause| bind_on_conflict(b, &table, clause)).transpose()?;
    let mut modify = table.modify(b, vec![(None, Action::Insert(row, on_conflict.map(Box::new)))])?;
    if insert.overriding == Some(Overriding::StoredValue) {
        modify.generated.retain(|(index, _)| list.columns.iter().all(|(_, given)| given != index));
    }
    // COPY and referential actions use these forms for values that no assignment has checked.
    if insert.source.is_none() || insert.overriding == Some(Overriding::SystemValue) {
        let assertions = domain::assertions(b, &modify.new_row)?;
        modify.checks.extend(assertions.into_iter().map(|assertion| (tree::Name::default(), assertion)));
    }
    b.scopes.current().items.clear();
    table.returning(b, input, modify, &insert.row_aliases, &insert.returning)
}

/// Keeps the rows of `input` whose new `row` satisfies a condition. The values that the condition reads are computed
/// before it, and `row` then refers to them.
fn filter_rows(
    b: &mut Binder<'_>,
    table: &TargetTable,
    input: Relation,
    row: &mut [Expr],
    syntax: &tree::Expr,
) -> Result<Relation> {
    let columns = from::new_row(b, &table.table);
    let (item, _) = table.item(b, &columns)?;
    b.scopes.current().items = vec![item];
    let condition = clause::condition(b, Clause::CopyCondition, Some(syntax))?;
    let mut computed = Vec::new();
    for index in b.accesses[table.access].select.clone().unwrap_or_default() {
        let column = &table.table.columns[index];
        if matches!(column.default, Some(ColumnDefault::Generated(_))) {
            let message = "generated columns are not supported in COPY FROM WHERE conditions";
            return Err(Error::new(ErrorKind::InvalidColumnReference, message)
                .detail(format!("Column \"{}\" is a generated column.", column.name)));
        }
        let reference = b.columns.reference(columns[index], Position::default());
        let mut value = std::mem::replace(&mut row[index], reference);
        if let Some(own) = &column.collation {
            value = collation::assign(b, value, own.clone())?;
        }
        computed.push((columns[index], value));
    }
    Ok(input.map(computed).filter(condition))
}

/// Returns the rows of a VALUES list without other clauses, in which DEFAULT is allowed.
fn plain_values(query: &tree::Query) -> Option<&[Vec<tree::Expr>]> {
    let is_plain = query.with.is_none() && query.order_by.is_empty() && query.limit.is_none() && query.offset.is_none();
    match &query.body {
        QueryBody::Values(rows) if is_plain && query.locking.is_empty() => Some(rows),
        _ => None,
    }
}

fn single_row(b: &mut Binder<'_>, list: &ColumnList<'_>, row: &[tree::Expr]) -> Result<(Relation, Vec<Expr>)> {
    let values = clause::within(b, Clause::SingleRow, |b| assign::values(b, row))?;
    let row = list.complete_row(b, values, false)?;
    Ok((set_calls::join(Relation::Unit, set_calls::needed_by(b, row.iter(), None)?), row))
}

fn several_rows(b: &mut Binder<'_>, list: &ColumnList<'_>, rows: &[Vec<tree::Expr>]) -> Result<(Relation, Vec<Expr>)> {
    let rows = clause::within(b, Clause::Values, |b| {
        query::value_rows(rows, |row| {
            let values = assign::values(b, row)?;
            Ok((values.len(), list.complete_row(b, values, false)?))
        })
    })?;
    let columns = from::new_row(b, &list.table.table);
    let row = columns.iter().map(|column| b.columns.reference(*column, Position::default())).collect();
    Ok((Relation::Values { columns, rows }, row))
}

fn from_query(
    b: &mut Binder<'_>,
    list: &ColumnList<'_>,
    source: &tree::Query,
    defaulted: &[usize],
) -> Result<(Relation, Vec<Expr>)> {
    let mut output = query::bind(b, source, None)?;
    // An untyped literal takes the type of its column.
    for (target, (written, index)) in output.targets.iter_mut().zip(&list.columns) {
        if target.expr.ty.id == TypeId::UNKNOWN {
            target.expr =
                assign::to_part(b, written, &list.table.table.columns[*index], std::mem::take(&mut target.expr))?;
        }
    }
    let positions: Vec<Position> = output.targets.iter().map(|target| target.expr.position).collect();
    let projection = output.project(b)?;
    let values = projection
        .columns
        .iter()
        .zip(positions)
        .map(|((_, column), position)| Some(b.columns.reference(*column, position)));
    let mut values: Vec<Value> = values.collect();
    let markers = values.split_off(values.len() - defaulted.len());
    let mut row = list.complete_row(b, values, false)?;
    for (listed, marker) in defaulted.iter().zip(markers.into_iter().flatten()) {
        let index = list.columns[*listed].1;
        let branch = (marker, list.table.default_value(b, index)?);
        let choice = ExprKind::Case(vec![branch], Box::new(std::mem::take(&mut row[index])));
        row[index] = Expr::new(choice, list.table.table.columns[index].ty.clone(), Position::default());
    }
    Ok((projection.relation, row))
}

/// The columns that an INSERT gives values for.
pub(crate) struct ColumnList<'a> {
    table: &'a TargetTable,
    /// Each column as written, with its index in the table.
    columns: Vec<(Cow<'a, TargetColumn>, usize)>,
    /// True if the statement names the columns. Otherwise, it may have values for only the first ones.
    explicit: bool,
    overriding: Option<Overriding>,
}

impl<'a> ColumnList<'a> {
    pub fn new(table: &'a TargetTable, written: &'a [TargetColumn], overriding: Option<Overriding>) -> Result<Self> {
        constructor::check_width(written.len(), "target lists")?;
        let mut columns: Vec<(Cow<'a, TargetColumn>, usize)> = Vec::new();
        for target in written {
            let index = table.column_index(&target.name)?;
            if columns.iter().any(|(other, same)| *same == index && (other.path.is_empty() || target.path.is_empty())) {
                let message = format!("column \"{}\" specified more than once", target.name.name);
                return Err(error_at(target.name.position, ErrorKind::DuplicateColumn, message));
            }
            columns.push((Cow::Borrowed(target), index));
        }
        if written.is_empty() {
            let (named, _) = table.named();
            let indexes = (0..named.without_version(&named.columns).len()).map(|position| named.listed_index(position));
            columns.extend(indexes.map_while(|index| {
                let name = Identifier { name: named.columns[index].name.clone(), position: Position::default() };
                Some((Cow::Owned(TargetColumn { name, path: Vec::new() }), table.assigned_column(index).ok()?))
            }));
        }
        Ok(ColumnList { table, columns, explicit: !written.is_empty(), overriding })
    }

    /// Returns one expression for each column of the table. `all_defaults` is true for DEFAULT VALUES.
    pub fn complete_row(&self, b: &mut Binder<'_>, values: Vec<Value>, all_defaults: bool) -> Result<Vec<Expr>> {
        if let Some(extra) = values.get(self.columns.len()) {
            if !self.explicit && self.columns.len() < self.table.named().0.columns.len() {
                // The list ends at the first column of a view that is not updatable.
                self.table.assigned_column(self.columns.len())?;
            }
            let position = extra.as_ref().map(|value| value.position).unwrap_or_default();
            return Err(error_at(position, ErrorKind::Syntax, "INSERT has more expressions than target columns"));
        }
        if let Some((missing, _)) = self.columns.get(values.len()).filter(|_| self.explicit && !all_defaults) {
            return Err(error_at(
                missing.name.position,
                ErrorKind::Syntax,
                "INSERT has more target columns than expressions",
            ));
        }
        let given = self.columns[..values.len()].iter().map(|(_, index)| *index);
        b.accesses[self.table.access].insert.get_or_insert_default().extend(given);
        let mut row: Vec<Value> = vec![None; self.table.table.columns.len()];
        for ((target, index), value) in self.columns.iter().zip(values) {
            let column = &self.table.table.columns[*index];
            let Some(value) = value else {
                assign::check_default(target)?;
                continue;
            };
            if target.path.is_empty() && row[*index].is_some() {
                let message = format!("multiple assignments to same column \"{}\"", column.name);
                return Err(Error::new(ErrorKind::Syntax, message));
            }
            let base = row[*index].take().unwrap_or_else(|| Expr::constant(Datum::Null, column.ty.clone()));
            let value = assign::store(b, target, column, base, value)?;
            row[*index] = match (&column.default, self.overriding) {
                (_, Some(Overriding::StoredValue)) => Some(value),
                (Some(ColumnDefault::Identity { .. }), Some(Overriding::UserValue)) => None,
                (Some(ColumnDefault::Identity { always: true, .. }), None) | (Some(ColumnDefault::Generated(_)), _) => {
                    let message = format!("cannot insert a non-DEFAULT value into column \"{}\"", column.name);
                    let error = assign::generated_always(column, message);
                    let is_identity = matches!(column.default, Some(ColumnDefault::Identity { .. }));
                    return Err(if is_identity {
                        error.hint("Use OVERRIDING SYSTEM VALUE to override.")
                    } else {
                        error
                    });
                }
                _ => Some(value),
            };
        }
        row.into_iter()
            .enumerate()
            .map(|(index, value)| value.map_or_else(|| self.table.default_value(b, index), Ok))
            .collect()
    }
}

fn bind_on_conflict(b: &mut Binder<'_>, table: &TargetTable, clause: &tree::OnConflict) -> Result<OnConflict> {
    let existing = from::new_row(b, &table.table);
    let (item, mut computed) = table.item(b, &existing)?;
    // The keys of an index are expressions over the table's own columns.
    let stored = item.columns.iter().enumerate().filter_map(|(position, (name, _))| {
        table.assigned_column(table.named().0.listed_index(position)).ok().map(|index| (name.clone(), existing[index]))
    });
    b.scopes.current().items = vec![Item { columns: stored.collect(), ..item.clone() }];
    let keys = table.read_directly(b, |b| conflict_target::keys(b, &table.table, &existing, clause))?;
    b.scopes.current().items = vec![item];
    let ConflictAction::Update { assignments, filter } = &clause.action else {
        return Ok(OnConflict { keys, update: None });
    };
    rules::supply_old_version(b, &table.table)?;
    let excluded = from::new_row(b, &table.table);
    // An unqualified column is that of the stored row. PostgreSQL reports it as ambiguous, but released programs use it.
    let (item, excluded_columns) = table.item(b, &excluded)?;
    let item = from::declare(b, Item { name: Some("excluded".into()), table: None, unqualified: false, ..item }, None)?;
    b.scopes.current().items.push(item);
    let mut assignments = assign::assignments(b, table, assignments, &existing)?;
    computed.extend(excluded_columns);
    let filter = clause::condition(b, Clause::Where, filter.as_ref())?;
    let filter = filter.map(|filter| updatable::condition_over(b, computed.clone(), filter));
    assignments.shared.splice(..0, computed);
    Ok(OnConflict { keys, update: Some(ConflictUpdate { existing, excluded, filter, assignments }) })
}
