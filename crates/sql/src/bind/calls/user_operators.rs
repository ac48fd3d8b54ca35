//! User-defined operators and casts.
//!
//! Invariant: each use becomes a call of the function behind it, so later stages do not know about them.

use super::{operator, overload, routine};
use crate::algebra::{Callee, Expr, ExprKind};
use crate::bind::binder::{Binder, error_at};
use crate::bind::typing::coerce;
use crate::bind::{Schema, annotations, installed};
use crate::catalog::{self, CastContext, TypeId};
use crate::syntax::tree::{Name, QualifiedName};
use crate::types::Type;
use atoll_model::{ErrorKind, Result};

/// The user-defined operators and casts of a database.
#[derive(Default)]
pub struct UserOperators {
    /// The operators of all schemas.
    pub operators: Vec<UserOperator>,
    /// The casts.
    pub casts: Vec<UserCast>,
}

/// A user-defined operator.
pub struct UserOperator {
    /// The object ID.
    pub oid: u32,
    /// The schema.
    pub schema: Name,
    /// The symbol.
    pub symbol: Name,
    /// The types of the one or two operands.
    pub operands: Vec<Type>,
    /// The function that computes the result.
    pub function: Callee,
}

/// A user-defined cast.
pub struct UserCast {
    /// The object ID.
    pub oid: u32,
    /// The OIDs of the source and the target type.
    pub types: (u32, u32),
    /// The weakest context in which the cast applies.
    pub context: CastContext,
    /// The function, unless the value is converted through its text.
    pub function: Option<Callee>,
}

/// Returns the cast between two types, if there is one for `context`.
pub(crate) fn find_cast<'s>(
    schema: &'s dyn Schema,
    from: &Type,
    to: &Type,
    context: CastContext,
) -> Option<&'s UserCast> {
    let casts = &schema.user_operators()?.casts;
    casts.iter().find(|cast| cast.context <= context && cast.types == (from.base().oid(), to.base().oid()))
}

pub(crate) fn cast(
    b: &mut Binder<'_>,
    cast: &UserCast,
    value: Expr,
    target: &Type,
    context: CastContext,
) -> Result<Expr> {
    annotations::user_operator(b, value.position, cast.oid, false);
    let Some(function) = &cast.function else { return coerce::via_text(b, value, &target.without_modifier()) };
    let is_explicit = Expr::constant(context == CastContext::Explicit, TypeId::BOOL);
    let mut arguments = vec![value, Expr::constant(target.modifier, TypeId::INT4), is_explicit];
    arguments.truncate(match function {
        Callee::BuiltIn(function) => function.arguments.len(),
        Callee::Defined(routine) => routine.arguments().count(),
    });
    b.nested(1, |b| {
        let mut result = routine::apply(b, function, arguments)?;
        result.mark_implicit();
        coerce::implicitly(b, result, target.without_modifier(), "CAST")
    })
}

/// Returns the user-defined operator for the operand types, if it is a better match than any built-in one.
pub(crate) fn find<'s>(schema: &'s dyn Schema, name: &QualifiedName, actual: &[Type]) -> Option<&'s UserOperator> {
    let operators = &schema.user_operators()?.operators;
    let qualifier = name.qualifiers.last();
    let named = operators.iter().filter(|operator| operator.symbol == name.name);
    named.clone().next()?;
    let path = qualifier.map_or(schema.search_path(), std::slice::from_ref).iter();
    let path = path.filter(|entry| !entry.starts_with("pg_temp"));
    let defined = path.flat_map(|entry| named.clone().filter(move |operator| operator.schema == *entry));
    let built_in = catalog::operators_named(&name.name).iter().copied().filter(|_| qualifier.is_none());
    let built_in = built_in.chain(installed::operators(schema, name));
    let built_in = built_in.map(|operator| (None, operator.operands.iter().copied().map(Type::from).collect()));

    let are_same = |a: &[Type], b: &[Type]| a.iter().zip(b).all(|(a, b)| a.is_same(b));
    let mut all: Vec<(Option<&UserOperator>, Vec<Type>)> = Vec::new();
    for (operator, types) in built_in.chain(defined.map(|operator| (Some(operator), operator.operands.clone()))) {
        if Vec::len(&types) == actual.len() && !all.iter().any(|(_, other)| are_same(other, &types)) {
            all.push((operator, types));
        }
    }
    // An untyped operand is first assumed to have the type of the other.
    let known = actual.iter().find(|ty| ty.id != TypeId::UNKNOWN);
    let assumed: Vec<_> =
        actual.iter().map(|ty| known.filter(|_| ty.id == TypeId::UNKNOWN).unwrap_or(ty).clone()).collect();
    match all.iter().find(|(_, types)| are_same(types, &assumed)) {
        Some((exact, _)) => *exact,
        None => overload::choose(schema, all, |(_, types)| types.as_slice(), actual).ok()?.0,
    }
}

pub(super) fn apply(
    b: &mut Binder<'_>,
    name: &QualifiedName,
    operator: &UserOperator,
    operands: Vec<Expr>,
) -> Result<Expr> {
    annotations::user_operator(b, name.position, operator.oid, true);
    routine::apply(b, &operator.function, operands)
}

/// Binds `left operator ANY (array)` or `ALL (array)` as a test of the operator's results for all elements.
pub(super) fn over_array(
    b: &mut Binder<'_>,
    name: &QualifiedName,
    chosen: &UserOperator,
    [left, array]: [Expr; 2],
    all: bool,
) -> Result<Expr> {
    let position = name.position;
    if left.is_volatile() || left.any(&mut |part| matches!(part.kind, ExprKind::Operand)) {
        let message = "a user-defined operator is not supported in ANY, ALL or IN with this left operand";
        return Err(error_at(position, ErrorKind::NotSupported, message));
    }
    let element = array.ty.element().unwrap_or_else(|| chosen.operands[1].clone());
    let array = coerce::implicitly(b, array, coerce::array_type(&element, position)?, "ANY")?;
    let test = apply(b, name, chosen, vec![left, Expr::new(ExprKind::Operand, element, position)])?;
    let results = ExprKind::MapArray(Box::new(array), Box::new(coerce::to_boolean(b, test, "ANY")?));
    let results = Expr::new(results, coerce::array_type(&TypeId::BOOL.into(), position)?, position);
    operator::over_array(b, &operator::named("=", position), Expr::constant(true, TypeId::BOOL), results, all)
}
