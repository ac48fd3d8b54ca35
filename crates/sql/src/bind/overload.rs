//! Chooses among the overloads of a function or operator, by the rules in the chapter "Type Conversion" of PostgreSQL's
//! manual.

use super::binder::Binder;
use super::{coerce, polymorphic};
use crate::algebra::Expr;
use crate::catalog::{Category, TypeId};
use crate::syntax::tree::Position;
use crate::types::Type;
use atoll_model::{Error, Result};

/// Why no overload was chosen.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    NoMatch,
    Ambiguous,
}

/// Returns the best of `candidates`, none of which matches exactly. `declared` returns a candidate's parameter types.
pub(super) fn choose<T>(
    mut candidates: Vec<T>,
    declared: impl Fn(&T) -> &[TypeId],
    actual: &[Type],
) -> Result<T, Failure> {
    candidates.retain(|candidate| accepts(declared(candidate), actual));
    if candidates.is_empty() {
        return Err(Failure::NoMatch);
    }
    let (unknown, known): (Vec<usize>, Vec<usize>) = (0..actual.len()).partition(|i| actual[*i].id == TypeId::UNKNOWN);
    let count = |candidate: &T, test: fn(TypeId, TypeId) -> bool| {
        known.iter().filter(|i| test(declared(candidate)[**i], actual[**i].id)).count()
    };
    keep_best(&mut candidates, |candidate| count(candidate, |declared, actual| declared == actual));
    keep_best(&mut candidates, |candidate| count(candidate, is_exact_or_preferred));

    let slot = |i: &usize| Slot::of(*i, candidates.iter().map(|candidate| declared(candidate)[*i]));
    if let Some(slots) = unknown.iter().map(slot).collect::<Option<Vec<Slot>>>() {
        keep_best(&mut candidates, |candidate| slots.iter().all(|slot| slot.accepts(declared(candidate))));
    }
    // As a last resort, assume that the untyped arguments have the type that all others share.
    if candidates.len() > 1
        && let Some(first) = known.first().map(|i| &actual[*i])
        && !unknown.is_empty()
        && known.iter().all(|i| actual[*i].id == first.id)
    {
        let assumed = vec![first.clone(); actual.len()];
        candidates.retain(|candidate| accepts(declared(candidate), &assumed));
    }
    candidates.pop().filter(|_| candidates.is_empty()).ok_or(Failure::Ambiguous)
}

fn accepts(declared: &[TypeId], actual: &[Type]) -> bool {
    let converts = |(declared, actual): (&TypeId, &Type)| {
        *declared == TypeId::ANY || declared.is_polymorphic() || coerce::is_implicit(actual.id, *declared)
    };
    declared.iter().zip(actual).all(converts) && polymorphic::infer(actual, declared).is_some()
}

fn is_exact_or_preferred(declared: TypeId, actual: TypeId) -> bool {
    declared == actual || (declared.info().preferred && declared.info().category == actual.info().category)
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
    fn of(index: usize, declared: impl Iterator<Item = TypeId> + Clone) -> Option<Slot> {
        let mut categories = declared.clone().map(|ty| ty.info().category);
        let category = if categories.clone().any(|category| category == Category::STRING) {
            Category::STRING
        } else {
            categories.next().filter(|first| categories.all(|category| category == *first))?
        };
        let preferred = declared.map(TypeId::info).any(|info| info.category == category && info.preferred);
        Some(Slot { index, category, preferred })
    }

    fn accepts(&self, declared: &[TypeId]) -> bool {
        let info = declared[self.index].info();
        info.category == self.category && (info.preferred || !self.preferred)
    }
}

pub(super) fn types_of(arguments: &[Expr]) -> Vec<Type> {
    arguments.iter().map(|argument| argument.ty.clone()).collect()
}

/// Returns the actual types for the parameters of a chosen overload, and for its result.
pub(super) fn actual_types(
    actual: &[Type],
    declared: &[TypeId],
    result: TypeId,
    position: Position,
) -> Result<(Vec<Type>, Type)> {
    let inference = polymorphic::infer(actual, declared)
        .ok_or_else(|| Error::internal("the chosen overload has inconsistent argument types"))?;
    let parameters = declared.iter().map(|ty| inference.actual(*ty, position)).collect::<Result<_>>()?;
    Ok((parameters, inference.actual(result, position)?))
}

/// Converts the arguments to the parameter types of a chosen overload, and returns the result type.
pub(super) fn convert_arguments(
    b: &mut Binder<'_>,
    arguments: &mut [Expr],
    declared: &[TypeId],
    result: TypeId,
    position: Position,
) -> Result<Type> {
    if !result.is_polymorphic() && arguments.iter().map(|argument| &argument.ty.id).eq(declared) {
        return Ok(result.into());
    }
    let actual = types_of(arguments);
    let (parameters, result) = actual_types(&actual, declared, result, position)?;
    for (argument, parameter) in arguments.iter_mut().zip(parameters).filter(|(_, ty)| ty.id != TypeId::ANY) {
        *argument = coerce::implicitly(b, std::mem::take(argument), parameter.id, "call")?;
    }
    Ok(result)
}
