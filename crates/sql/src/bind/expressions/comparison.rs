//! Binary operators and the predicates that are shorthands for them: BETWEEN, IN, LIKE and IS DISTINCT FROM.
//!
//! Invariant: two row constructors are compared field by field, with SQL's rules for NULL. Other row values are
//! compared as a whole, with NULL fields equal to each other.

use super::{constructor, expr, subquery};
use crate::algebra::{Expr, ExprKind, Test};
use crate::bind::binder::{Binder, error_at};
use crate::bind::calls::{call, operator};
use crate::bind::lenient;
use crate::bind::typing::coerce;
use crate::catalog::TypeId;
use crate::syntax::tree::{self, ExprKind as Syntax, LikeKind, Literal, Position, QualifiedName};
use crate::types::Type;
use atoll_model::{ErrorKind, Result};

/// A bound operand of a comparison.
pub(crate) enum Operand {
    /// The fields of a row constructor.
    Row(Vec<Expr>, Position),
    Value(Expr),
}

impl Operand {
    pub fn bind(b: &mut Binder<'_>, expr: &tree::Expr) -> Result<Operand> {
        match &expr.kind {
            Syntax::Row { fields, .. } => Ok(Operand::Row(constructor::expand_list(b, fields)?, expr.position)),
            _ => expr::bind(b, expr).map(Operand::Value),
        }
    }

    pub fn into_fields(self) -> Vec<Expr> {
        match self {
            Operand::Row(fields, _) => fields,
            Operand::Value(value) => vec![value],
        }
    }

    fn into_value(self) -> Result<Expr> {
        match self {
            Operand::Row(fields, position) => constructor::row_of(fields, position),
            Operand::Value(value) => Ok(value),
        }
    }

    fn duplicate(&self, b: &mut Binder<'_>) -> Result<Operand> {
        match self {
            Operand::Row(fields, position) => {
                Ok(Operand::Row(fields.iter().map(|field| b.duplicate(field)).collect::<Result<_>>()?, *position))
            }
            Operand::Value(value) => b.duplicate(value).map(Operand::Value),
        }
    }

    /// Builds an expression that uses this operand several times.
    fn share(self, b: &mut Binder<'_>, build: impl FnOnce(&mut Binder<'_>, &Operand) -> Result<Expr>) -> Result<Expr> {
        match self {
            Operand::Value(value) => expr::sharing(b, value, |b, value| build(b, &Operand::Value(value.clone()))),
            row => build(b, &row),
        }
    }
}

fn boolean(kind: ExprKind, position: Position) -> Expr {
    Expr::new(kind, TypeId::BOOL, position)
}

/// Binds `left operator right`.
pub(super) fn binary(b: &mut Binder<'_>, name: &QualifiedName, left: &tree::Expr, right: &tree::Expr) -> Result<Expr> {
    // With these extensions, the operator is a distance.
    let has_distance = || ["vector", "cube"].into_iter().any(|own| b.schema.extension_schema(own).is_some());
    if name.name == "<=>" && lenient::is_enabled(b) && !has_distance() {
        return distinct(b, left, right, true, name.position);
    }
    match (Operand::bind(b, left)?, &right.kind) {
        (Operand::Row(fields, _), Syntax::Subquery(query)) => subquery::compare_row(b, name, fields, query),
        (left, _) => {
            let right = Operand::bind(b, right)?;
            apply(b, name, left, right)
        }
    }
}

fn apply(b: &mut Binder<'_>, name: &QualifiedName, left: Operand, right: Operand) -> Result<Expr> {
    match (left, right) {
        (Operand::Row(left, _), Operand::Row(right, _)) => rows(b, name, left, right),
        (left, right) => operator::apply(b, name, vec![left.into_value()?, right.into_value()?]),
    }
}

/// Applies an operator that BETWEEN or IN stands for.
fn apply_implied(b: &mut Binder<'_>, name: &QualifiedName, mut left: Operand, mut right: Operand) -> Result<Expr> {
    if let (Operand::Value(left), Operand::Value(right)) = (&mut left, &mut right) {
        lenient::compare_as_numbers(b, left, right)?;
    }
    apply(b, name, left, right)
}

fn pairs(left: Vec<Expr>, right: Vec<Expr>, position: Position) -> Result<impl Iterator<Item = [Expr; 2]>> {
    if left.len() != right.len() {
        return Err(error_at(position, ErrorKind::Syntax, "unequal number of entries in row expressions"));
    }
    Ok(left.into_iter().zip(right).map(|(left, right)| [left, right]))
}

/// Compares two lists of fields.
pub(super) fn rows(
    b: &mut Binder<'_>,
    name: &QualifiedName,
    mut left: Vec<Expr>,
    mut right: Vec<Expr>,
) -> Result<Expr> {
    if let ([left], [right]) = (left.as_mut_slice(), right.as_mut_slice()) {
        lenient::compare_as_numbers(b, left, right)?;
    }
    let position = name.position;
    let predicate = |pair| operator::predicate(b, name, pair, "row comparison");
    let mut calls = pairs(left, right, position)?.map(predicate).collect::<Result<Vec<_>>>()?;
    let conditions = |calls: Vec<_>| calls.into_iter().map(|call| boolean(ExprKind::Call(call), position)).collect();
    let kind = match (calls.len(), &*name.name) {
        (0, _) => return Err(error_at(position, ErrorKind::NotSupported, "cannot compare rows of zero length")),
        (1, _) => ExprKind::Call(calls.remove(0)),
        (_, "=") => ExprKind::And(conditions(calls)),
        (_, "<>") => ExprKind::Or(conditions(calls)),
        (_, "<" | "<=" | ">" | ">=") => {
            // A pair whose comparison depends on the time zone is converted, so that its values are comparable.
            for call in calls.iter_mut().filter(|call| call.function.implementation != name.name) {
                let mut pair = [0, 1].map(|index| std::mem::take(&mut call.arguments[index]));
                coerce::unify(b, &mut pair.each_mut(), "row comparison")?;
                *call = operator::predicate(b, name, pair, "row comparison")?;
            }
            ExprKind::CompareRows(calls)
        }
        _ => {
            let message = format!("could not determine interpretation of row comparison operator {}", name.name);
            return Err(error_at(position, ErrorKind::NotSupported, message));
        }
    };
    Ok(boolean(kind, position))
}

pub(super) fn distinct(
    b: &mut Binder<'_>,
    left: &tree::Expr,
    right: &tree::Expr,
    negated: bool,
    position: Position,
) -> Result<Expr> {
    let pair = |b: &mut Binder<'_>, [mut left, mut right]: [Expr; 2]| {
        lenient::compare_as_numbers(b, &mut left, &mut right)?;
        let call = operator::predicate(b, &operator::named("=", position), [left, right], "IS DISTINCT FROM")?;
        Ok(boolean(ExprKind::Distinct(call), position))
    };
    let test = match (&left.kind, &right.kind) {
        // A comparison with NULL needs no equality operator.
        (_, Syntax::Literal(Literal::Null)) => expr::bind(b, left)?.test(Test::Null).negated(),
        (Syntax::Literal(Literal::Null), _) => expr::bind(b, right)?.test(Test::Null).negated(),
        _ => match (Operand::bind(b, left)?, Operand::bind(b, right)?) {
            (Operand::Row(left, _), Operand::Row(right, _)) => {
                let tests = pairs(left, right, position)?.map(|fields| pair(b, fields));
                boolean(ExprKind::Or(tests.collect::<Result<_>>()?), position)
            }
            (left, right) => pair(b, [left.into_value()?, right.into_value()?])?,
        },
    };
    Ok(if negated { test.negated() } else { test })
}

pub(super) fn between(
    b: &mut Binder<'_>,
    operand: &tree::Expr,
    [low, high]: [&tree::Expr; 2],
    negated: bool,
    symmetric: bool,
    position: Position,
) -> Result<Expr> {
    let operand = Operand::bind(b, operand)?;
    let low = Operand::bind(b, low)?;
    let high = Operand::bind(b, high)?;
    let combine = |all: bool, tests| boolean(if all { ExprKind::And(tests) } else { ExprKind::Or(tests) }, position);
    let range = |b: &mut Binder<'_>, operand: &Operand, low, high| -> Result<Expr> {
        let bounds = if negated { [("<", low), (">", high)] } else { [(">=", low), ("<=", high)] };
        let tests = bounds.into_iter().map(|(symbol, bound)| {
            let operand = operand.duplicate(b)?;
            apply_implied(b, &operator::named(symbol, position), operand, bound)
        });
        Ok(combine(!negated, tests.collect::<Result<_>>()?))
    };
    operand.share(b, |b, operand| {
        if !symmetric {
            return range(b, operand, low, high);
        }
        let other_low = high.duplicate(b)?;
        let other_high = low.duplicate(b)?;
        Ok(combine(negated, vec![range(b, operand, low, high)?, range(b, operand, other_low, other_high)?]))
    })
}

/// Binds `[NOT] IN (list)`. The items that read no column of this query become one array if they have a common type.
pub(super) fn in_list(
    b: &mut Binder<'_>,
    operand: &tree::Expr,
    list: &[tree::Expr],
    negated: bool,
    position: Position,
) -> Result<Expr> {
    let name = operator::named(if negated { "<>" } else { "=" }, position);
    let operand = Operand::bind(b, operand)?;
    let mut items = list.iter().map(|item| Operand::bind(b, item)).collect::<Result<Vec<_>>>()?;
    let array = match &operand {
        Operand::Value(value) => take_array(b, &value.ty, &mut items, position)?,
        Operand::Row(..) => None,
    };
    let operand = match (operand, array) {
        (Operand::Value(value), Some(array)) if items.is_empty() => {
            return operator::over_array(b, &name, value, array, negated);
        }
        other => other,
    };
    let (operand, array) = operand;
    operand.share(b, |b, operand| {
        let mut tests = Vec::new();
        if let Some(array) = array {
            let value = operand.duplicate(b)?.into_value()?;
            tests.push(operator::over_array(b, &name, value, array, negated)?);
        }
        for item in items {
            let operand = operand.duplicate(b)?;
            let test = apply_implied(b, &name, operand, item)?;
            tests.push(coerce::to_boolean(b, test, "IN")?);
        }
        Ok(if negated || tests.len() == 1 { Expr::conjunction(tests) } else { boolean(ExprKind::Or(tests), position) })
    })
}

/// Removes the items of an IN list that can be compared with an operand of type `operand` as one array.
fn take_array(
    b: &mut Binder<'_>,
    operand: &Type,
    items: &mut Vec<Operand>,
    position: Position,
) -> Result<Option<Expr>> {
    let level = b.scopes.level();
    let constant_type = |item: &Operand| match item {
        Operand::Value(value) if !value.reads(|column| b.columns.info(column).level == level) => Some(value.ty.clone()),
        _ => None,
    };
    let mut types = vec![operand.base().clone()];
    types.extend(items.iter().filter_map(constant_type));
    let common = coerce::reachable_type(types.iter()).filter(|ty| ty.id != TypeId::RECORD && ty.id.array().is_some());
    let Some(common) = common.filter(|_| types.len() > 2) else { return Ok(None) };
    let taken: Vec<Operand> = items.extract_if(.., |item| constant_type(item).is_some()).collect();
    let elements = taken.into_iter().map(|item| coerce::implicitly(b, item.into_value()?, common.clone(), "IN"));
    Ok(Some(constructor::array_of(elements.collect::<Result<_>>()?, coerce::array_type(&common, position)?)))
}

pub(super) fn like(
    b: &mut Binder<'_>,
    kind: LikeKind,
    [operand, pattern]: [&tree::Expr; 2],
    escape: Option<&tree::Expr>,
    negated: bool,
    position: Position,
) -> Result<Expr> {
    let (symbols, translation) = match kind {
        LikeKind::Like => (["~~", "!~~"], escape.map(|_| "like_escape")),
        LikeKind::ILike => (["~~*", "!~~*"], escape.map(|_| "like_escape")),
        LikeKind::SimilarTo => (["~", "!~"], Some("similar_to_escape")),
    };
    let operand = expr::bind(b, operand)?;
    let mut pattern = expr::bind(b, pattern)?;
    if let Some(function) = translation {
        let mut arguments = vec![pattern];
        arguments.extend(escape.map(|escape| expr::bind(b, escape)).transpose()?);
        pattern = call::apply(b, &call::plain(function, position), arguments)?;
    }
    operator::apply(b, &operator::named(symbols[usize::from(negated)], position), vec![operand, pattern])
}
