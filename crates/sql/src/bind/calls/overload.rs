//! Chooses among the overloads of a function or operator, by the rules in the chapter "Type Conversion" of PostgreSQL's
//! manual.

use super::{polymorphic, user_operators};
use crate::algebra::Expr;
use crate::bind::Schema;
use crate::bind::binder::Binder;
use crate::bind::typing::coerce;
use crate::catalog::{CastContext, Category, TypeId};
use crate::syntax::tree::Position;
use crate::types::Type;
use atoll_model::{Error, Result};

/// Why no overload was chosen.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    NoMatch,
    Ambiguous,
}

/// Returns the best of `candidates`, none of which matches exactly. `declared` returns a candidate's parameter types.
pub(super) fn choose<T, P: Clone + Into<Type>>(
    schema: &dyn Schema,
    mut candidates: Vec<T>,
    declared: impl Fn(&T) -> &[P],
    actual: &[Type],
) -> Result<T, Failure> {
    candidates.retain(|candidate| accepts(schema, declared(candidate), actual));
    if candidates.is_empty() {
        return Err(Failure::NoMatch);
    }
    let (unknown, known): (Vec<usize>, Vec<usize>) = (0..actual.len()).partition(|i| actual[*i].id == TypeId::UNKNOWN);
    let count = |candidate: &T, test: fn(&Type, &Type) -> bool| {
        known.iter().filter(|i| test(&as_type(&declared(candidate)[**i]), actual[**i].base())).count()
    };
    keep_best(&mut candidates, |candidate| count(candidate, Type::is_same));
    keep_best(&mut candidates, |candidate| count(candidate, is_exact_or_preferred));

    let slot = |i: &usize| Slot::of(*i, candidates.iter().map(|candidate| as_type(&declared(candidate)[*i])));
    if let Some(slots) = unknown.iter().map(slot).collect::<Option<Vec<Slot>>>() {
        keep_best(&mut candidates, |candidate| {
            slots.iter().all(|slot| slot.accepts(&as_type(&declared(candidate)[slot.index])))
        });
    }
    // Such a call is ambiguous in pgvector, but release 0.4 had only `vector` and accepted it.
    keep_best(&mut candidates, |candidate| {
        !unknown.iter().any(|i| matches!(as_type(&declared(candidate)[*i]).id, TypeId::HALFVEC | TypeId::SPARSEVEC))
    });
    // As a last resort, assume that the untyped arguments have the type that all others share.
    if candidates.len() > 1
        && let Some(first) = known.first().map(|i| actual[*i].base())
        && !unknown.is_empty()
        && known.iter().all(|i| actual[*i].base().is_same(first))
    {
        let assumed = vec![first.clone(); actual.len()];
        candidates.retain(|candidate| accepts(schema, declared(candidate), &assumed));
    }
    candidates.pop().filter(|_| candidates.is_empty()).ok_or(Failure::Ambiguous)
}

fn accepts<P: Clone + Into<Type>>(schema: &dyn Schema, declared: &[P], actual: &[Type]) -> bool {
    let converts = |(declared, actual): (Type, &Type)| {
        declared.id == TypeId::ANY
            || declared.id.is_polymorphic()
            || coerce::converts(actual, &declared, CastContext::Implicit)
            || user_operators::find_cast(schema, actual, &declared, CastContext::Implicit).is_some()
    };
    declared.iter().map(as_type).zip(actual).all(converts) && polymorphic::infer(actual, declared).is_some()
}

/// Returns a declared type, which is a [`TypeId`] for a built-in function.
pub(super) fn as_type<P: Clone + Into<Type>>(declared: &P) -> Type {
    declared.clone().into()
}

fn is_preferred(ty: &Type) -> bool {
    ty.user.is_none() && ty.id.info().preferred
}

fn is_exact_or_preferred(declared: &Type, actual: &Type) -> bool {
    declared.is_same(actual) || (is_preferred(declared) && declared.id.info().category == actual.id.info().category)
}

fn keep_best<T, S: Ord>(candidates: &mut Vec<T>, score: impl Fn(&T) -> S) {
    let best = candidates.iter().map(&score).max();
    candidates.retain(|candidate| Some(score(candidate)) == best);
}

/// What an untyped argument is assumed to be.
struct Slot {
    index: usize,
    category: Category,
    preferred: bool,
}

impl Slot {
    /// Chooses the string category if a candidate has it, and otherwise the one that all candidates agree on.
    fn of(index: usize, mut declared: impl Iterator<Item = Type> + Clone) -> Option<Slot> {
        let mut categories = declared.clone().map(|ty| ty.id.info().category);
        let category = if categories.clone().any(|category| category == Category::STRING) {
            Category::STRING
        } else {
            categories.next().filter(|first| categories.all(|category| category == *first))?
        };
        let preferred = declared.any(|ty| ty.id.info().category == category && is_preferred(&ty));
        Some(Slot { index, category, preferred })
    }

    fn accepts(&self, declared: &Type) -> bool {
        declared.id.info().category == self.category && (is_preferred(declared) || !self.preferred)
    }
}

pub(crate) fn types_of(arguments: &[Expr]) -> Vec<Type> {
    arguments.iter().map(|argument| argument.ty.clone()).collect()
}

/// Returns the actual types for the parameters of a chosen overload, and for its result.
pub(crate) fn actual_types<P: Clone + Into<Type>>(
    actual: &[Type],
    declared: &[P],
    result: impl Into<Type>,
    position: Position,
) -> Result<(Vec<Type>, Type)> {
    let inference = polymorphic::infer(actual, declared)
        .ok_or_else(|| Error::internal("the chosen overload has inconsistent argument types"))?;
    let parameters = declared.iter().map(|ty| inference.actual(ty.clone(), position)).collect::<Result<_>>()?;
    Ok((parameters, inference.actual(result, position)?))
}

/// Converts the arguments to the parameter types of a chosen overload, and returns the result type.
pub(super) fn convert_arguments<P: Clone + Into<Type>>(
    b: &mut Binder<'_>,
    arguments: &mut [Expr],
    declared: &[P],
    result: impl Into<Type>,
    position: Position,
) -> Result<Type> {
    let result: Type = result.into();
    let is_exact = arguments.iter().zip(declared).all(|(argument, ty)| argument.ty.is_same(&as_type(ty)));
    if is_exact && !result.id.is_polymorphic() {
        return Ok(result);
    }
    let (parameters, result) = actual_types(&types_of(arguments), declared, result, position)?;
    for (argument, parameter) in arguments.iter_mut().zip(parameters).filter(|(_, ty)| ty.id != TypeId::ANY) {
        *argument = coerce::implicitly(b, std::mem::take(argument), parameter, "call")?;
    }
    Ok(result)
}
