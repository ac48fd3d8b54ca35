//! ORDER BY, DISTINCT, LIMIT and OFFSET, and the references to result columns that they share with GROUP BY.
//!
//! Invariant: a key that is not in the select list is appended to the targets, after the visible ones.

use super::query::{Output, Target};
use crate::algebra::{ColumnId, Expr, Limit, Order, Relation, RowLock, SortKey};
use crate::bind::binder::{Binder, Role, error_at};
use crate::bind::calls::set_calls::{self, Stages};
use crate::bind::calls::{operator, user_operators};
use crate::bind::clause::{self, Clause};
use crate::bind::expressions::constructor;
use crate::bind::lenient;
use crate::bind::typing::{coerce, collation};
use crate::catalog::TypeId;
use crate::syntax::tree::{self, ExprKind as Syntax, Literal, Name, SortDirection};
use crate::types::Type;
use atoll_model::{ErrorKind, Result};
use std::collections::BTreeMap;

/// Returns the index of the target that a key denotes: a result column by name or position, or an expression.
pub(super) fn find_target(
    b: &mut Binder<'_>,
    clause: Clause,
    key: &tree::Expr,
    targets: &mut Vec<Target>,
    visible: usize,
) -> Result<usize> {
    let index = match result_column(b, clause, key, &targets[..visible])? {
        Some(index) => index,
        None => {
            let expr = clause::bind_in(b, clause, key)?;
            targets.iter().position(|target| target.expr == expr).unwrap_or_else(|| {
                targets.push(Target { name: Name::default(), expr });
                targets.len() - 1
            })
        }
    };
    constructor::check_width(targets.len(), "target lists")?;
    coerce::resolve_unknown(b, &mut targets[index].expr)?;
    Ok(index)
}

fn result_column(b: &Binder<'_>, clause: Clause, key: &tree::Expr, targets: &[Target]) -> Result<Option<usize>> {
    let error = |kind, message: String| Err(error_at(key.position, kind, message));
    match &key.kind {
        Syntax::Column(names) if names.len() == 1 => {
            let name = &names[0];
            // GROUP BY prefers an input column to a result column of the same name.
            if clause == Clause::GroupBy
                && b.scopes
                    .column(name, key.position)?
                    .is_some_and(|column| b.columns.info(column).level == b.scopes.level())
            {
                return Ok(None);
            }
            let mut matches = targets.iter().enumerate().filter(|(_, target)| target.name == *name);
            let first = matches.next();
            if first.is_some_and(|(_, first)| matches.any(|(_, other)| other.expr != first.expr)) {
                return error(ErrorKind::AmbiguousColumn, format!("{} \"{name}\" is ambiguous", clause.name()));
            }
            Ok(first.map(|(index, _)| index))
        }
        Syntax::Literal(Literal::Integer(number)) => match usize::try_from(*number) {
            Ok(number) if (1..=targets.len()).contains(&number) => Ok(Some(number - 1)),
            _ => error(
                ErrorKind::InvalidColumnReference,
                format!("{} position {number} is not in select list", clause.name()),
            ),
        },
        Syntax::Literal(_) if !lenient::is_enabled(b) => {
            error(ErrorKind::Syntax, format!("non-integer constant in {}", clause.name()))
        }
        _ => Ok(None),
    }
}

/// How the values of a sort key are compared.
#[derive(Clone, Copy)]
pub(crate) struct KeyOrder {
    pub order: Order,
    /// True for `USING ~<~` and `USING ~>~`, which ignore the collation.
    pub is_bytewise: bool,
}

impl KeyOrder {
    /// Returns the expression to sort by for a key that was bound to `expr`.
    pub fn value(self, b: &mut Binder<'_>, expr: Expr) -> Result<Expr> {
        if self.is_bytewise { collation::bytewise(b, expr) } else { Ok(expr) }
    }

    pub fn sort_key(self, b: &mut Binder<'_>, expr: Expr) -> Result<SortKey> {
        Ok(SortKey { expr: self.value(b, expr)?, order: self.order })
    }
}

/// Returns the order of a sort key whose expression was bound to `expr`.
pub(crate) fn order(b: &mut Binder<'_>, key: &tree::SortKey, expr: &mut Expr) -> Result<KeyOrder> {
    coerce::resolve_unknown(b, expr)?;
    let symbol = match &key.direction {
        SortDirection::Ascending => "<",
        SortDirection::Descending => ">",
        SortDirection::Using(name) => ordering_operator(b, name, &expr.ty)?,
    };
    lenient::check_comparable(b, &expr.ty, "an ordering", key.expr.position)?;
    let descending = matches!(symbol, ">" | "~>~");
    let order = Order { descending, nulls_first: key.nulls_first.unwrap_or(descending) };
    Ok(KeyOrder { order, is_bytewise: matches!(symbol, "~<~" | "~>~") })
}

/// Returns the symbol of the operator after USING. No user-defined operator belongs to an operator class.
fn ordering_operator(b: &Binder<'_>, name: &tree::QualifiedName, ty: &Type) -> Result<&'static str> {
    let operands = [ty.clone(), ty.clone()];
    if user_operators::find(b.schema, name, &operands).is_none() {
        let symbol = operator::resolve(b, name, &operands)?.name;
        if matches!(symbol, "<" | ">" | "~<~" | "~>~") {
            return Ok(symbol);
        }
    }
    let message = format!("operator {} is not a valid ordering operator", name.name);
    Err(error_at(name.position, ErrorKind::WrongObjectType, message))
}

/// Binds an expression that must have the same value for all rows of the current query.
pub(crate) fn without_variables(
    b: &mut Binder<'_>,
    clause: Clause,
    syntax: &tree::Expr,
    construct: &str,
) -> Result<Expr> {
    let expr = clause::bind_in(b, clause, syntax)?;
    if b.columns.is_read_by(&expr, b.scopes.level(), Role::Input) {
        let message = format!("argument of {construct} must not contain variables");
        return Err(error_at(syntax.position, ErrorKind::InvalidColumnReference, message));
    }
    Ok(expr)
}

/// The clauses that follow the select list. Keys are indexes of targets.
pub(crate) struct Ordering {
    visible: usize,
    sort: Vec<(usize, KeyOrder)>,
    distinct: Option<Vec<usize>>,
    offset: Option<Expr>,
    count: Option<Expr>,
    with_ties: bool,
    /// True if the query must take its row locks itself instead of leaving them to the enclosing query.
    takes_locks: bool,
}

impl Ordering {
    pub fn bind(
        b: &mut Binder<'_>,
        query: &tree::Query,
        distinct: Option<&[tree::Expr]>,
        targets: &mut Vec<Target>,
        visible: usize,
    ) -> Result<Ordering> {
        let mut sort: Vec<(usize, KeyOrder)> = Vec::new();
        for key in &query.order_by {
            let index = find_target(b, Clause::OrderBy, &key.expr, targets, visible)?;
            let order = order(b, key, &mut targets[index].expr)?;
            if sort.iter().all(|(earlier, _)| *earlier != index) {
                sort.push((index, order));
            }
        }
        let distinct = distinct.map(|keys| distinct_keys(b, keys, &sort, targets, visible)).transpose()?;
        let mut count = |clause: Clause, syntax: &Option<tree::Expr>| -> Result<Option<Expr>> {
            let Some(syntax) = syntax else { return Ok(None) };
            let expr = without_variables(b, clause, syntax, clause.name())?;
            coerce::to_required(b, expr, TypeId::INT8, clause.name()).map(Some)
        };
        let offset = count(Clause::Offset, &query.offset)?;
        let count = count(Clause::Limit, &query.limit)?;
        if let Some(limit) =
            query.limit.as_ref().filter(|limit| query.with_ties && limit.kind == Syntax::Literal(Literal::Null))
        {
            let message = "row count cannot be null in FETCH FIRST ... WITH TIES clause";
            return Err(error_at(limit.position, ErrorKind::InvalidLimit, message));
        }
        let takes_locks = offset.is_some() || count.is_some() || !query.locking.is_empty();
        Ok(Ordering { visible, sort, distinct, offset, count, with_ties: query.with_ties, takes_locks })
    }

    /// Adds the operators. Only the keys are computed below them, so the other targets are evaluated in the final order
    /// and only for the rows that are returned.
    pub fn apply(
        self,
        b: &mut Binder<'_>,
        mut relation: Relation,
        mut set_calls: Stages,
        mut targets: Vec<Target>,
        mut locks: Vec<RowLock>,
    ) -> Result<Output> {
        let keys = self.sort.iter().map(|(index, _)| *index).chain(self.distinct.iter().flatten().copied());
        // As in PostgreSQL, set-returning functions run after sorting and DISTINCT ON if no key depends on one.
        let needs_set_call = |index: usize| b.columns.is_read_by(&targets[index].expr, b.scopes.level(), Role::Set);
        if self.sort.is_empty() || keys.clone().any(needs_set_call) {
            relation = set_calls::join(relation, std::mem::take(&mut set_calls));
        }
        // A sort without a limit holds all its rows, so it gets `length(string_agg(…) OVER w)` instead of the string.
        let sorts_all_rows = !self.sort.is_empty() && !self.takes_locks && locks.is_empty();
        let early: Vec<usize> = (0..self.visible)
            .filter(|index| sorts_all_rows && reads_window_collection(b, &targets[*index].expr))
            .filter(|index| !needs_set_call(*index) && !targets[*index].expr.is_volatile())
            .collect();
        let (mut relation, columns) = compute(b, relation, &mut targets, keys.chain(early.iter().copied()));
        if !early.is_empty() {
            // Pruning later removes the columns that nothing above this operator reads.
            let all = relation.columns();
            relation = Relation::Project(relation.into(), all);
        }
        if !self.sort.is_empty() {
            let keys = self.sort.iter().map(|(index, order)| order.sort_key(b, targets[*index].expr.clone()));
            relation = Relation::Sort(relation.into(), keys.collect::<Result<_>>()?);
        }
        if let Some(keys) = &self.distinct {
            relation = Relation::Distinct(relation.into(), keys.iter().map(|index| columns[index]).collect());
        }
        relation = set_calls::join(relation, set_calls);
        if self.takes_locks && !locks.is_empty() {
            relation = Relation::Lock(relation.into(), std::mem::take(&mut locks));
        }
        if self.offset.is_some() {
            // PostgreSQL also calls volatile functions for the rows that it skips.
            let volatile: Vec<usize> = (0..self.visible).filter(|index| targets[*index].expr.is_volatile()).collect();
            relation = compute(b, relation, &mut targets, volatile.into_iter()).0;
        }
        if self.offset.is_some() || self.count.is_some() {
            let ties = self.sort.iter().filter(|_| self.with_ties).map(|(index, _)| columns[index]).collect();
            relation =
                Relation::Limit(relation.into(), Box::new(Limit { offset: self.offset, count: self.count, ties }));
        }
        targets.truncate(self.visible);
        Ok(Output { locks, ..Output::new(relation, targets) })
    }
}

/// Returns true if `expr` reads the result of a window function that may grow with the size of its frame.
fn reads_window_collection(b: &Binder<'_>, expr: &Expr) -> bool {
    expr.reads(|column| {
        let info = b.columns.info(column);
        info.role == Role::Window
            && (matches!(info.ty.id, TypeId::TEXT | TypeId::BYTEA | TypeId::JSON | TypeId::JSONB)
                || info.ty.element().is_some())
    })
}

/// Replaces the given targets with columns, and returns the relation that has these columns.
fn compute(
    b: &mut Binder<'_>,
    relation: Relation,
    targets: &mut [Target],
    indexes: impl Iterator<Item = usize>,
) -> (Relation, BTreeMap<usize, ColumnId>) {
    let mut columns = BTreeMap::new();
    let mut computed = Vec::new();
    for index in indexes {
        let expr = &mut targets[index].expr;
        // A column of an enclosing query is not among the columns of the relation, so it is copied.
        let own = expr.as_column().filter(|column| b.columns.info(*column).level == b.scopes.level());
        let column = own.unwrap_or_else(|| {
            let column = b.new_column(expr.ty.clone());
            computed.push((column, std::mem::replace(expr, b.columns.reference(column, expr.position))));
            column
        });
        columns.insert(index, column);
    }
    (relation.map(computed), columns)
}

fn distinct_keys(
    b: &mut Binder<'_>,
    on: &[tree::Expr],
    sort: &[(usize, KeyOrder)],
    targets: &mut Vec<Target>,
    visible: usize,
) -> Result<Vec<usize>> {
    let mismatch = |position, message| Err(error_at(position, ErrorKind::InvalidColumnReference, message));
    let mut keys = Vec::new();
    for key in on {
        keys.push(find_target(b, Clause::DistinctOn, key, targets, visible)?);
    }
    if on.is_empty() {
        if let Some((extra, _)) = sort.iter().find(|(index, _)| *index >= visible) {
            return mismatch(
                targets[*extra].expr.position,
                "for SELECT DISTINCT, ORDER BY expressions must appear in select list",
            );
        }
        keys.extend(0..visible);
    } else if let Some(first_other) = sort.iter().position(|(index, _)| !keys.contains(index))
        && let Some(late) = keys.iter().position(|key| sort[..first_other].iter().all(|(index, _)| index != key))
    {
        return mismatch(on[late].position, "SELECT DISTINCT ON expressions must match initial ORDER BY expressions");
    }
    for index in &keys {
        let expr = &mut targets[*index].expr;
        coerce::resolve_unknown(b, expr)?;
        lenient::check_comparable(b, &expr.ty, "an equality", expr.position)?;
    }
    Ok(keys)
}
