//! Calls of aggregates and of GROUPING.
//!
//! Invariant: an aggregate belongs to the innermost query whose columns its arguments read, which can be an enclosing
//! query. That query computes it, and the call becomes a reference to the result.

use super::call;
use super::overload::Failure;
use crate::algebra::{AggregateCall, ArgumentOrder, ColumnId, Conversion, Expr, ExprKind, FunctionCall};
use crate::bind::binder::{Binder, Role, error_at};
use crate::bind::clause::{self, Clause};
use crate::bind::expressions::expr;
use crate::bind::lenient;
use crate::bind::queries::ordering;
use crate::bind::typing::coerce;
use crate::catalog::{FunctionKind, TypeId};
use crate::syntax::tree::{self, Position};
use crate::types::Type;
use atoll_model::{Error, ErrorKind, Result};
use std::collections::BTreeSet;

/// Bounds the search for an equal call.
const MAX_CALLS: usize = 10_000;
/// The result of GROUPING has one bit for each argument.
const MAX_GROUPING_ARGUMENTS: usize = 31;

type Calls = Vec<(ColumnId, AggregateCall)>;
type Groupings = Vec<(ColumnId, Vec<Expr>)>;

/// What one query collects for its grouping.
#[derive(Default)]
pub(crate) struct Aggregates {
    calls: Calls,
    groupings: Groupings,
    /// For each table in FROM that has a primary key, the key's columns and all columns.
    pub primary_keys: Vec<(Vec<ColumnId>, Vec<ColumnId>)>,
    /// True if FROM has the recursive reference of a WITH query.
    pub in_recursive_term: bool,
}

impl Aggregates {
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty() && self.groupings.is_empty()
    }

    /// Returns the columns that have one value for each combination of values in `columns`.
    pub fn columns_determined_by(&self, columns: &[ColumnId]) -> BTreeSet<ColumnId> {
        let determined = self.primary_keys.iter().filter(|(key, _)| key.iter().all(|column| columns.contains(column)));
        determined.flat_map(|(_, all)| all).copied().collect()
    }

    pub fn finish(self) -> Result<(Calls, Groupings)> {
        if self.in_recursive_term && !self.is_empty() {
            let message = "aggregate functions are not allowed in a recursive query's recursive term";
            return Err(Error::new(ErrorKind::InvalidRecursion, message));
        }
        Ok((self.calls, self.groupings))
    }
}

/// Binds the clauses of a resolved aggregate call, and returns a reference to its result.
pub(super) fn bind_call(b: &mut Binder<'_>, syntax: &tree::FunctionCall, call: FunctionCall, ty: Type) -> Result<Expr> {
    let position = syntax.name.position;
    if syntax.arguments.iter().any(|argument| argument.name.is_some()) {
        return Err(error_at(position, ErrorKind::NotSupported, "aggregates cannot use named arguments"));
    }
    let filter = clause::condition(b, Clause::Filter, syntax.filter.as_ref())?;
    let direct_arguments = Vec::new();
    let order_by = Vec::new();
    let sort_values = Vec::new();
    let mut aggregate =
        AggregateCall { call, direct_arguments, ty, distinct: syntax.distinct, order_by, sort_values, filter };
    if syntax.within_group {
        bind_within_group(b, syntax, &mut aggregate)?;
    } else {
        bind_order_and_distinct(b, syntax, &mut aggregate)?;
    }
    let per_row = || aggregate.call.arguments.iter().chain(&aggregate.sort_values).chain(&aggregate.filter);
    let level = owning_level(b, per_row(), "aggregate functions", position)?;
    for argument in &aggregate.direct_arguments {
        check_argument(b, argument, level)?;
        if argument.reads(|column| (level + 1..=b.scopes.level()).contains(&b.columns.info(column).level)) {
            let message = "outer-level aggregate cannot contain a lower-level variable in its direct arguments";
            return Err(error_at(argument.position, ErrorKind::Grouping, message));
        }
    }
    let is_volatile = per_row().any(Expr::is_volatile);
    let calls = &mut b.scopes.at(level).aggregates.calls;
    let existing = calls.iter().find(|(_, other)| !is_volatile && *other == aggregate).map(|(column, _)| *column);
    let column = existing.unwrap_or_else(|| {
        let column = b.columns.add(aggregate.ty.clone(), level, Role::Aggregate);
        calls.push((column, aggregate));
        column
    });
    if calls.len() > MAX_CALLS {
        return Err(error_at(
            position,
            ErrorKind::StatementTooComplex,
            format!("a query can have at most {MAX_CALLS} aggregates"),
        ));
    }
    Ok(b.columns.reference(column, position))
}

/// Splits the arguments of an ordered-set aggregate into the direct and the aggregated ones.
fn bind_within_group(b: &mut Binder<'_>, syntax: &tree::FunctionCall, aggregate: &mut AggregateCall) -> Result<()> {
    let function = aggregate.call.function;
    let mut direct = std::mem::take(&mut aggregate.call.arguments);
    let expected = match function.kind {
        FunctionKind::OrderedSet { direct_arguments } => direct_arguments,
        _ => syntax.order_by.len(),
    };
    if syntax.arguments.len() != expected {
        let types: Vec<Type> = direct.iter().map(|argument| argument.ty.clone()).collect();
        let hint = format!("The ordered-set aggregate {} requires {expected} direct arguments here.", function.name);
        return Err(call::unresolved(syntax, &types, Failure::NoMatch).hint(hint));
    }
    let mut aggregated = direct.split_off(expected);
    for (index, (key, value)) in syntax.order_by.iter().zip(&mut aggregated).enumerate() {
        if function.kind == FunctionKind::Hypothetical {
            coerce::unify(b, &mut [&mut *value, &mut direct[index]], "WITHIN GROUP")?;
        }
        let order = ordering::order(b, key, value)?;
        if function.kind == FunctionKind::Hypothetical {
            for operand in [&mut *value, &mut direct[index]] {
                *operand = order.value(b, std::mem::take(operand))?;
            }
        } else if order.is_bytewise {
            // The result keeps the collation of the argument.
            aggregate.sort_values.push(order.value(b, value.clone())?);
        }
        aggregate.order_by.push(ArgumentOrder { index: index + aggregate.sort_values.len(), order: order.order });
    }
    aggregate.call = FunctionCall::new(function, aggregated);
    aggregate.direct_arguments = direct;
    Ok(())
}

fn bind_order_and_distinct(
    b: &mut Binder<'_>,
    syntax: &tree::FunctionCall,
    aggregate: &mut AggregateCall,
) -> Result<()> {
    let arguments = &aggregate.call.arguments;
    for key in &syntax.order_by {
        let mut value = expr::bind(b, &key.expr)?;
        let order = ordering::order(b, key, &mut value)?;
        // The arguments have been converted to the parameter types, and the key has not.
        let is_key = |(argument, written): (&Expr, &tree::Argument)| {
            *argument == value
                || written.value == key.expr
                || matches!(&argument.kind, ExprKind::Convert(Conversion::Relabel, inner)
                    if **inner == value && value.ty.id == TypeId::VARCHAR && argument.ty.id == TypeId::TEXT)
        };
        let index = match arguments.iter().zip(&syntax.arguments).position(is_key) {
            Some(index) if !order.is_bytewise => index,
            None if syntax.distinct => {
                let message = "in an aggregate with DISTINCT, ORDER BY expressions must appear in argument list";
                return Err(error_at(key.expr.position, ErrorKind::InvalidColumnReference, message));
            }
            _ => {
                aggregate.sort_values.push(order.value(b, value)?);
                arguments.len() + aggregate.sort_values.len() - 1
            }
        };
        aggregate.order_by.push(ArgumentOrder { index, order: order.order });
    }
    if syntax.distinct {
        for (index, argument) in aggregate.call.arguments.iter_mut().enumerate() {
            coerce::resolve_unknown(b, argument)?;
            aggregate.call.argument_types[index] = argument.ty.id;
            lenient::check_comparable(b, &argument.ty, "an equality", argument.position)?;
        }
    }
    Ok(())
}

/// Binds `GROUPING(…)`. Its arguments are matched with the keys once those are known.
pub(crate) fn bind_grouping(b: &mut Binder<'_>, arguments: &[tree::Expr], position: Position) -> Result<Expr> {
    if arguments.len() > MAX_GROUPING_ARGUMENTS {
        return Err(error_at(position, ErrorKind::TooManyArguments, "GROUPING must have fewer than 32 arguments"));
    }
    let arguments = arguments.iter().map(|argument| expr::bind(b, argument)).collect::<Result<Vec<_>>>()?;
    let level = owning_level(b, arguments.iter(), "grouping operations", position)?;
    let groupings = &mut b.scopes.at(level).aggregates.groupings;
    let existing = groupings.iter().find(|(_, other)| *other == arguments).map(|(column, _)| *column);
    let column = existing.unwrap_or_else(|| {
        let column = b.columns.add(TypeId::INT4.into(), level, Role::Aggregate);
        groupings.push((column, arguments));
        column
    });
    Ok(b.columns.reference(column, position))
}

/// Returns the level of the query that an aggregate with these arguments belongs to, and checks that it may stand there.
fn owning_level<'a>(
    b: &mut Binder<'_>,
    arguments: impl Iterator<Item = &'a Expr> + Clone,
    what: &str,
    position: Position,
) -> Result<usize> {
    let current = b.scopes.level();
    let mut innermost = None;
    for argument in arguments.clone() {
        argument.for_each_column(&mut |column| {
            innermost = innermost.max(Some(b.columns.info(column).level).filter(|level| *level <= current));
        });
    }
    let level = innermost.unwrap_or(current);
    arguments.clone().try_for_each(|argument| check_argument(b, argument, level))?;
    if (level + 1..=current).any(|inner| !b.scopes.at(inner).common_tables.is_empty())
        && arguments.into_iter().any(Expr::has_subquery)
    {
        return Err(error_at(position, ErrorKind::NotSupported, "outer-level aggregate cannot use a nested CTE"));
    }
    let clause = b.scopes.at(level).clause;
    if !clause.allows_aggregates() {
        return Err(error_at(position, ErrorKind::Grouping, format!("{what} are not allowed in {}", clause.name())));
    }
    Ok(level)
}

fn check_argument(b: &Binder<'_>, argument: &Expr, level: usize) -> Result<()> {
    let (kind, message) = if b.columns.is_read_by(argument, level, Role::Aggregate) {
        (ErrorKind::Grouping, "aggregate function calls cannot be nested")
    } else if b.columns.is_read_by(argument, b.scopes.level(), Role::Set) {
        (ErrorKind::NotSupported, "aggregate function calls cannot contain set-returning function calls")
    } else if b.columns.is_read_by(argument, b.scopes.level(), Role::Window) {
        (ErrorKind::Grouping, "aggregate function calls cannot contain window function calls")
    } else {
        return Ok(());
    };
    Err(error_at(argument.position, kind, message))
}
