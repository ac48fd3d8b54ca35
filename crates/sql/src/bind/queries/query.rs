//! Queries as a whole: VALUES, set operations, and the result of a query.
//!
//! Invariant: the result columns of a query stay expressions until its consumer has seen them. A set operation or an
//! INSERT can thus give an untyped literal its type.

use super::locking::{self, LockRequest};
use super::ordering::Ordering;
use super::{recursion, select, system_time, with};
use crate::algebra::{ColumnId, CommonTable, Expr, Relation, RowLock, SetOperation, SetOperator};
use crate::bind::binder::{Binder, Role, error_at};
use crate::bind::calls::set_calls::Stages;
use crate::bind::clause::{self, Clause};
use crate::bind::expressions::{constructor, reference};
use crate::bind::lenient;
use crate::bind::scope::Item;
use crate::bind::typing::coerce;
use crate::syntax::tree::{self, Name, Position, QueryBody};
use atoll_model::{Error, ErrorKind, Result};

/// A result column that has not been computed yet.
pub(crate) struct Target {
    pub name: Name,
    pub expr: Expr,
}

/// A bound query whose result columns are expressions over `relation`.
pub(crate) struct Output {
    pub relation: Relation,
    pub targets: Vec<Target>,
    /// The common tables that the relation and the targets can read.
    pub common_tables: Vec<CommonTable>,
    /// The row locks that the enclosing query requested, and will take on the rows that it uses.
    pub locks: Vec<RowLock>,
}

/// A bound query. The relation has the named columns, followed by the row IDs of the locks.
pub(crate) struct Projection {
    pub relation: Relation,
    pub columns: Vec<(Name, ColumnId)>,
    pub locks: Vec<RowLock>,
}

impl Output {
    pub fn new(relation: Relation, targets: Vec<Target>) -> Self {
        Output { relation, targets, common_tables: Vec::new(), locks: Vec::new() }
    }

    /// Computes the targets into new columns. Call this in the scope that encloses the query.
    pub fn project(self, b: &mut Binder<'_>) -> Result<Projection> {
        let mut columns = Vec::new();
        let mut computed = Vec::new();
        for Target { name, mut expr } in self.targets {
            coerce::resolve_unknown(b, &mut expr)?;
            let column = b.columns.add(expr.ty.clone(), b.scopes.level() + 1, Role::Input);
            let origin = expr.as_column().and_then(|source| b.columns.info(source).origin.clone());
            let info = b.columns.info_mut(column);
            (info.origin, info.label) = (origin, Some((Name::default(), name.clone())));
            columns.push((name, column));
            computed.push((column, expr));
        }
        let kept = columns.iter().map(|(_, column)| *column).chain(self.locks.iter().map(|lock| lock.row_id)).collect();
        let mut relation = Relation::Project(self.relation.map(computed).into(), kept);
        if !self.common_tables.is_empty() {
            relation = Relation::With(relation.into(), self.common_tables);
        }
        Ok(Projection { relation, columns, locks: self.locks })
    }
}

impl Projection {
    /// Returns the query as an output again, so that its columns can be converted or extended.
    pub fn reopen(self, b: &mut Binder<'_>) -> Output {
        let targets = reference::targets(b, &self.columns, Position::default());
        Output::new(self.relation, targets)
    }
}

/// Binds a query in a scope of its own. `lock` is the locking clause of the enclosing query, if it covers this one.
pub(crate) fn bind(b: &mut Binder<'_>, query: &tree::Query, lock: Option<LockRequest>) -> Result<Output> {
    system_time::in_query(b, query, |b| {
        let common_tables = with::bind(b, query.with.as_ref())?;
        b.scopes.current().locks = locking::LockRequests::new(&query.locking, lock)?;
        let output = match &query.body {
            QueryBody::Select(select) => select::bind(b, query, select)?,
            QueryBody::Values(rows) => {
                if let Some(clause) = query.locking.first() {
                    return Err(Error::unsupported(format!("{} cannot be applied to VALUES", clause.strength)));
                }
                let (relation, columns) = values(b, rows)?;
                order(b, query, relation, Item::new(Some("*VALUES*".into()), columns))?
            }
            QueryBody::SetOperation { operator, all, by_name, left, right } => {
                b.scopes.current().locks.reject("UNION/INTERSECT/EXCEPT")?;
                let (relation, columns) = set_operation(b, *operator, *all, *by_name, left, right)?;
                order(b, query, relation, Item::new(None, columns))?
            }
        };
        Ok(Output { common_tables, ..output })
    })
}

/// Applies ORDER BY and LIMIT to the result of VALUES or a set operation.
fn order(b: &mut Binder<'_>, query: &tree::Query, relation: Relation, item: Item) -> Result<Output> {
    let mut targets = reference::targets(b, &item.columns, Position::default());
    let visible = targets.len();
    b.scopes.current().items.push(item);
    let ordering = Ordering::bind(b, query, None, &mut targets, visible)?;
    let scope = b.scopes.current();
    let is_plain = scope.aggregates.is_empty() && scope.windows.is_empty() && scope.set_calls.uses() == 0;
    let allows_expressions = matches!(query.body, QueryBody::Values(_)) || lenient::is_enabled(b);
    if let Some(extra) = targets.get(visible).filter(|_| !is_plain || !allows_expressions) {
        return Err(error_at(
            extra.expr.position,
            ErrorKind::NotSupported,
            "invalid UNION/INTERSECT/EXCEPT ORDER BY clause",
        )
        .detail("Only result column names can be used, not expressions or functions."));
    }
    ordering.apply(b, relation, Stages::default(), targets, Vec::new())
}

type NamedColumns = Vec<(Name, ColumnId)>;

/// Binds the rows of VALUES, which must have the same length. `bind_row` binds one, and also returns its length.
pub(crate) fn value_rows(
    rows: &[Vec<tree::Expr>],
    mut bind_row: impl FnMut(&[tree::Expr]) -> Result<(usize, Vec<Expr>)>,
) -> Result<Vec<Vec<Expr>>> {
    let mut bound = Vec::with_capacity(rows.len());
    let mut first_length = None;
    for row in rows {
        let (length, values) = bind_row(row)?;
        if *first_length.get_or_insert(length) != length {
            let position = row.first().map(|expr| expr.position).unwrap_or_default();
            return Err(error_at(position, ErrorKind::Syntax, "VALUES lists must all be the same length"));
        }
        bound.push(values);
    }
    Ok(bound)
}

fn values(b: &mut Binder<'_>, rows: &[Vec<tree::Expr>]) -> Result<(Relation, NamedColumns)> {
    let mut rows = clause::within(b, Clause::Values, |b| {
        value_rows(rows, |row| constructor::expand_list(b, row).map(|row| (row.len(), row)))
    })?;
    let mut named = Vec::new();
    for index in 0..rows.first().map_or(0, Vec::len) {
        let mut column: Vec<&mut Expr> = rows.iter_mut().map(|row| &mut row[index]).collect();
        let ty = coerce::unify(b, &mut column, "VALUES")?;
        named.push((format!("column{}", index + 1).into(), b.new_column(ty)));
    }
    Ok((Relation::Values { columns: named.iter().map(|(_, column)| *column).collect(), rows }, named))
}

fn set_operation(
    b: &mut Binder<'_>,
    operator: SetOperator,
    all: bool,
    by_name: bool,
    left: &tree::Query,
    right: &tree::Query,
) -> Result<(Relation, NamedColumns)> {
    let (name, barriers) = match operator {
        SetOperator::Union => ("UNION", [false, false]),
        SetOperator::Intersect => ("INTERSECT", [all, all]),
        SetOperator::Except => ("EXCEPT", [all, true]),
    };
    let mut side = |query: &tree::Query, barrier: bool| {
        if let Some(clause) = query.locking.first() {
            return Err(locking::not_allowed(clause.strength, "UNION/INTERSECT/EXCEPT"));
        }
        recursion::behind_barrier(b, barrier.then_some(name), |b| bind(b, query, None))
    };
    let mut left = side(left, barriers[0])?;
    let mut right = side(right, barriers[1])?;
    if by_name {
        lenient::align_by_name(&mut left.targets, &mut right.targets)?;
    }
    let named = match_columns(b, &mut left, &mut right, name, !(all && operator == SetOperator::Union))?;
    let left = left.project(b)?.relation.into();
    let right = right.project(b)?.relation.into();
    let columns = named.iter().map(|(_, column)| *column).collect();
    Ok((Relation::SetOperation(Box::new(SetOperation { operator, all, left, right, columns })), named))
}

/// Converts the columns of two queries to their common types, and returns new columns with these types.
pub(super) fn match_columns(
    b: &mut Binder<'_>,
    left: &mut Output,
    right: &mut Output,
    construct: &str,
    compares_rows: bool,
) -> Result<NamedColumns> {
    if left.targets.len() != right.targets.len() {
        let position = right.targets.first().map(|target| target.expr.position).unwrap_or_default();
        let message = format!("each {construct} query must have the same number of columns");
        return Err(error_at(position, ErrorKind::Syntax, message));
    }
    let pairs = left.targets.iter_mut().zip(&mut right.targets);
    pairs
        .map(|(left, right)| {
            let ty = coerce::unify(b, &mut [&mut left.expr, &mut right.expr], construct)?;
            if compares_rows {
                lenient::check_comparable(b, &ty, "an equality", left.expr.position)?;
            }
            Ok((left.name.clone(), b.new_column(ty)))
        })
        .collect()
}
