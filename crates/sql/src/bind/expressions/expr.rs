//! Binds scalar expressions: dispatches on the syntax, and handles literals, casts and conditionals.

use super::{comparison, constructor, indirection, reference, subquery};
use crate::algebra::{Expr, ExprKind, Test};
use crate::bind::binder::{Binder, error_at, located, size};
use crate::bind::calls::{aggregate, call, operator};
use crate::bind::typing::{coerce, collation, type_name};
use crate::bind::{annotations, lenient};
use crate::catalog::TypeId;
use crate::syntax::tree::{self, ExprKind as Syntax, IsTest, Literal, Position, SessionValue};
use crate::types::{Bits, Datum, Numeric, Type};
use atoll_model::{ErrorKind, Result};

/// Binds an expression in the current clause of the current query.
pub(crate) fn bind(b: &mut Binder<'_>, expr: &tree::Expr) -> Result<Expr> {
    b.nested(1, |b| dispatch(b, expr)).map(|bound| annotations::value(b, expr, bound))
}

fn dispatch(b: &mut Binder<'_>, expr: &tree::Expr) -> Result<Expr> {
    let position = expr.position;
    match &expr.kind {
        Syntax::Literal(value) => literal(value, position).map_err(located(position)),
        Syntax::Parameter(number) => super::variables::parameter(b, *number, position),
        Syntax::Column(names) => reference::column(b, names, position),
        Syntax::Star(qualifiers) => reference::whole_row(b, qualifiers, position),
        Syntax::Indirection { base, path } => indirection::bind(b, base, path, position),
        Syntax::Operator { name, left: None, right } => {
            let operand = bind(b, right)?;
            operator::apply(b, name, vec![operand])
        }
        Syntax::Operator { name, left: Some(left), right } => comparison::binary(b, name, left, right),
        Syntax::And(operands) => connective(b, operands, "AND", ExprKind::And, position),
        Syntax::Or(operands) => connective(b, operands, "OR", ExprKind::Or, position),
        Syntax::Not(operand) => condition(b, operand, "NOT").map(Expr::negated),
        Syntax::Is { operand, test, negated } => is(b, operand, *test, *negated),
        Syntax::Distinct { left, right, negated } => comparison::distinct(b, left, right, *negated, position),
        Syntax::Between { operand, low, high, negated, symmetric } => {
            comparison::between(b, operand, [low, high], *negated, *symmetric, position)
        }
        Syntax::InList { operand, list, negated } => comparison::in_list(b, operand, list, *negated, position),
        Syntax::Like { kind, operand, pattern, escape, negated } => {
            comparison::like(b, *kind, [operand, pattern], escape.as_deref(), *negated, position)
        }
        Syntax::Quantified { left, operator, all, right: tree::QuantifiedSource::Array(array) } => {
            let left = bind(b, left)?;
            let array = bind(b, array)?;
            operator::over_array(b, operator, left, array, *all)
        }
        Syntax::Quantified { left, operator, all, right: tree::QuantifiedSource::Subquery(query) } => {
            subquery::quantified(b, expr, left, operator, *all, query)
        }
        Syntax::Exists(query) => subquery::exists(b, expr, query),
        Syntax::Subquery(query) => subquery::scalar(b, expr, query),
        Syntax::ArraySubquery(query) => subquery::array(b, expr, query),
        Syntax::Array(elements) => constructor::array(b, elements, None, position),
        Syntax::Row { fields, .. } => constructor::row(b, fields, position),
        Syntax::Cast { operand, target } => cast(b, operand, target, position),
        Syntax::Collate { operand, collation } => {
            let operand = bind(b, operand)?;
            collation::bind(b, operand, collation)
        }
        Syntax::Case { operand, branches, otherwise } => {
            without_set_functions(b, "CASE", |b| case(b, operand.as_deref(), branches, otherwise.as_deref(), position))
        }
        Syntax::Coalesce(operands) => {
            without_set_functions(b, "COALESCE", |b| choice(b, operands, "COALESCE", ExprKind::Coalesce, position))
        }
        Syntax::Greatest(operands) => extreme(b, operands, "GREATEST", ExprKind::Greatest, position),
        Syntax::Least(operands) => extreme(b, operands, "LEAST", ExprKind::Least, position),
        Syntax::NullIf(left, right) => null_if(b, left, right, position),
        Syntax::Grouping(arguments) => aggregate::bind_grouping(b, arguments, position),
        Syntax::Call(syntax) => lenient::try_cast(b, syntax)?.map_or_else(|| call::bind(b, syntax, false), Ok),
        Syntax::SessionValue(value, precision) => session_value(b, *value, *precision, position),
        Syntax::Default => Err(error_at(position, ErrorKind::Syntax, "DEFAULT is not allowed in this context")),
    }
}

fn literal(literal: &Literal, position: Position) -> Result<Expr> {
    let (value, ty) = match literal {
        Literal::Null => (Datum::Null, TypeId::UNKNOWN),
        Literal::Bool(value) => (Datum::Bool(*value), TypeId::BOOL),
        Literal::Integer(value) => (Datum::Int4(*value), TypeId::INT4),
        Literal::Number(text) => match (text.parse(), text.parse()) {
            (Ok(value), _) => (Datum::Int4(value), TypeId::INT4),
            (_, Ok(value)) => (Datum::Int8(value), TypeId::INT8),
            _ => (Numeric::parse(text)?.into(), TypeId::NUMERIC),
        },
        Literal::String(text) => (Datum::Text(text.clone()), TypeId::UNKNOWN),
        Literal::Bits(text) => (Bits::parse(text)?.into(), TypeId::BIT),
    };
    Ok(Expr::new(ExprKind::Constant(value), ty, position))
}

fn condition(b: &mut Binder<'_>, expr: &tree::Expr, construct: &str) -> Result<Expr> {
    let condition = bind(b, expr)?;
    coerce::to_boolean(b, condition, construct)
}

/// The constructor of an expression with a list of operands.
type ListKind = fn(Vec<Expr>) -> ExprKind;

fn connective(
    b: &mut Binder<'_>,
    operands: &[tree::Expr],
    name: &str,
    kind: ListKind,
    position: Position,
) -> Result<Expr> {
    let operands = operands.iter().map(|operand| condition(b, operand, name)).collect::<Result<_>>()?;
    Ok(Expr::new(kind(operands), TypeId::BOOL, position))
}

fn is(b: &mut Binder<'_>, operand: &tree::Expr, test: IsTest, negated: bool) -> Result<Expr> {
    let not = if negated { "NOT " } else { "" };
    let test = match test {
        IsTest::Null => match bind(b, operand)? {
            row if row.ty.id == TypeId::RECORD => {
                return Ok(row.test(if negated { Test::NoFieldNull } else { Test::AllFieldsNull }));
            }
            value => value.test(Test::Null),
        },
        IsTest::Json { shape, unique_keys } => super::json::test(b, operand, shape, unique_keys)?,
        IsTest::True => condition(b, operand, &format!("IS {not}TRUE"))?.test(Test::True),
        IsTest::False => condition(b, operand, &format!("IS {not}FALSE"))?.test(Test::False),
        IsTest::Unknown => condition(b, operand, &format!("IS {not}UNKNOWN"))?.test(Test::Null),
    };
    Ok(if negated { test.negated() } else { test })
}

fn cast(b: &mut Binder<'_>, operand: &tree::Expr, target: &tree::TypeName, position: Position) -> Result<Expr> {
    let target = type_name::resolve(b.schema, target)?;
    let operand = match &operand.kind {
        Syntax::Array(elements) if target.id.is_vector() => {
            constructor::vector(b, elements, target.id, operand.position)?
        }
        Syntax::Array(elements) if target.id.element().is_some() => {
            constructor::array(b, elements, Some(&target), operand.position)?
        }
        _ => bind(b, operand)?,
    };
    coerce::explicitly(b, operand, &target, position)
}

/// Builds an expression that uses `value` several times. `build` receives an expression that it can clone cheaply, and
/// whose clones do not evaluate a volatile function again.
pub(super) fn sharing(
    b: &mut Binder<'_>,
    value: Expr,
    build: impl FnOnce(&mut Binder<'_>, &Expr) -> Result<Expr>,
) -> Result<Expr> {
    /// Small expressions are repeated, because an index can serve `a > 1 AND a < 5` but not the equivalent `Let`.
    const MAX_REPEATED_NODES: usize = 8;
    // Each use of an untyped value can give it another type.
    if value.ty.id == TypeId::UNKNOWN || (size(&value) <= MAX_REPEATED_NODES && !value.is_volatile()) {
        return build(b, &value);
    }
    let body = build(b, &Expr::new(ExprKind::Operand, value.ty.clone(), value.position))?;
    let ty = body.ty.clone();
    let position = body.position;
    Ok(Expr::new(ExprKind::Let(Box::new(value), Box::new(body)), ty, position))
}

/// Rejects set-returning functions in a construct that evaluates its operands conditionally.
fn without_set_functions(
    b: &mut Binder<'_>,
    construct: &str,
    bind: impl FnOnce(&mut Binder<'_>) -> Result<Expr>,
) -> Result<Expr> {
    let before = b.scopes.current().set_calls.uses();
    let expr = bind(b)?;
    if b.scopes.current().set_calls.uses() == before {
        return Ok(expr);
    }
    let message = format!("set-returning functions are not allowed in {construct}");
    Err(error_at(expr.position, ErrorKind::NotSupported, message)
        .hint("You might be able to move the set-returning function into a LATERAL FROM item."))
}

fn case(
    b: &mut Binder<'_>,
    operand: Option<&tree::Expr>,
    branches: &[(tree::Expr, tree::Expr)],
    otherwise: Option<&tree::Expr>,
    position: Position,
) -> Result<Expr> {
    let build = |b: &mut Binder<'_>, operand: Option<&Expr>| {
        let mut bound = Vec::with_capacity(branches.len());
        for (when, result) in branches {
            let mut condition = bind(b, when)?;
            if let Some(mut operand) = operand.cloned() {
                lenient::compare_as_numbers(b, &mut operand, &mut condition)?;
                condition = operator::apply(b, &operator::named("=", when.position), vec![operand, condition])?;
            }
            bound.push((coerce::to_boolean(b, condition, "CASE/WHEN")?, bind(b, result)?));
        }
        let mut otherwise = otherwise.map(|result| bind(b, result)).transpose()?.unwrap_or_default();
        // ELSE comes first, because it has the most weight in PostgreSQL's choice of the type.
        let mut results: Vec<_> =
            [&mut otherwise].into_iter().chain(bound.iter_mut().map(|(_, result)| result)).collect();
        let ty = coerce::unify(b, &mut results, "CASE")?;
        Ok(Expr::new(ExprKind::Case(bound, Box::new(otherwise)), ty, position))
    };
    let Some(operand) = operand else { return build(b, None) };
    let mut operand = bind(b, operand)?;
    coerce::resolve_unknown(b, &mut operand)?;
    sharing(b, operand, |b, operand| build(b, Some(operand)))
}

/// Binds a construct whose result is one of its operands.
fn choice(b: &mut Binder<'_>, operands: &[tree::Expr], name: &str, kind: ListKind, position: Position) -> Result<Expr> {
    let mut operands = operands.iter().map(|operand| bind(b, operand)).collect::<Result<Vec<_>>>()?;
    let ty = coerce::unify(b, &mut operands.iter_mut().collect::<Vec<_>>(), name)?;
    Ok(Expr::new(kind(operands), ty, position))
}

fn extreme(
    b: &mut Binder<'_>,
    operands: &[tree::Expr],
    name: &str,
    kind: ListKind,
    position: Position,
) -> Result<Expr> {
    let expr = choice(b, operands, name, kind, position)?;
    coerce::check_comparable(&expr.ty, "an ordering", position).map(|()| expr)
}

fn null_if(b: &mut Binder<'_>, left: &tree::Expr, right: &tree::Expr, position: Position) -> Result<Expr> {
    let operands = [bind(b, left)?, bind(b, right)?];
    let call = operator::predicate(b, &operator::named("=", position), operands, "NULLIF")?;
    let ty = call.arguments[0].ty.base().clone();
    Ok(Expr::new(ExprKind::NullIf(call), ty, position))
}

fn session_value(b: &mut Binder<'_>, value: SessionValue, precision: Option<i32>, position: Position) -> Result<Expr> {
    let (function, id) = match value {
        SessionValue::CurrentDate => ("now", TypeId::DATE),
        SessionValue::CurrentTime => ("now", TypeId::TIMETZ),
        SessionValue::CurrentTimestamp => ("now", TypeId::TIMESTAMPTZ),
        SessionValue::LocalTime => ("now", TypeId::TIME),
        SessionValue::LocalTimestamp => ("now", TypeId::TIMESTAMP),
        SessionValue::CurrentRole | SessionValue::CurrentUser | SessionValue::User => ("current_user", TypeId::NAME),
        SessionValue::SessionUser => ("session_user", TypeId::NAME),
        SessionValue::CurrentCatalog => ("current_database", TypeId::NAME),
        SessionValue::CurrentSchema => ("current_schema", TypeId::NAME),
    };
    let ty = precision.map_or(Ok(id.into()), |precision| Type::from_arguments(id, &[precision]))?;
    let value = call::apply(b, &call::plain(function, position), Vec::new())?;
    coerce::explicitly(b, value, &ty, position)
}
