//! Finds the built-in and user-defined overloads that a call can mean, and chooses one.
//!
//! Invariant: of two overloads with the same argument types, the one that is earlier in the search path hides the
//! other. Within one schema, an overload without a variadic parameter hides one with it.

use super::overload::{self, Failure};
use crate::algebra::Callee;
use crate::bind::{Schema, installed};
use crate::catalog::{self, Function, TypeId};
use crate::syntax::tree;
use crate::types::Type;
use atoll_model::{ParameterMode, Result};

/// An overload that accepts the number and the names of the arguments.
pub(crate) struct Candidate {
    pub callee: Callee,
    /// For each argument, the index of its parameter.
    pub parameters: Vec<usize>,
    /// For each argument, the declared type.
    pub declared: Vec<Type>,
    /// True if the last arguments are the elements of a variadic parameter.
    pub spread: bool,
}

/// The parameters for which a call supplies values.
struct Signature<'a> {
    types: Vec<Type>,
    names: Vec<&'a str>,
    defaults: usize,
    /// The element type of a variadic last parameter.
    variadic: Option<Type>,
}

impl<'a> Signature<'a> {
    fn of(callee: &'a Callee) -> Self {
        match callee {
            Callee::BuiltIn(function) => Signature {
                types: function.arguments.iter().copied().map(Type::from).collect(),
                names: function.argument_names.clone(),
                defaults: function.defaults.len(),
                variadic: function.variadic.map(Type::from),
            },
            Callee::Defined(routine) => Signature {
                types: routine.arguments().map(|parameter| parameter.ty.clone()).collect(),
                names: routine.arguments().map(|parameter| parameter.name.as_str()).collect(),
                defaults: routine.arguments().filter(|parameter| parameter.default.is_some()).count(),
                variadic: routine.arguments().find_map(|parameter| match parameter.ty.id {
                    _ if parameter.mode != ParameterMode::Variadic => None,
                    TypeId::ANYARRAY => Some(TypeId::ANYELEMENT.into()),
                    TypeId::ANYCOMPATIBLEARRAY => Some(TypeId::ANYCOMPATIBLE.into()),
                    _ => parameter.ty.element(),
                }),
            },
        }
    }
}

impl Candidate {
    /// Matches `count` arguments with the parameters of a function.
    pub fn new(callee: Callee, syntax: &tree::FunctionCall, count: usize) -> Option<Candidate> {
        let Signature { mut types, names, defaults, variadic } = Signature::of(&callee);
        let total = types.len();
        let name_of = |index: usize| syntax.arguments.get(index).and_then(|argument| argument.name.as_ref());
        if let Some(element) = variadic.filter(|_| !syntax.variadic && count >= total) {
            let parameters = (0..count).map(|index| index.min(total - 1)).collect();
            types.pop();
            types.resize(count, element);
            let is_positional = (0..count).all(|index| name_of(index).is_none());
            return is_positional.then_some(Candidate { callee, parameters, declared: types, spread: true });
        }
        if count > total {
            return None;
        }
        let mut parameters = Vec::with_capacity(count);
        for index in 0..count {
            let parameter = match name_of(index) {
                Some(name) => names.iter().position(|parameter| name == parameter)?,
                None => index,
            };
            if parameters.contains(&parameter) {
                return None;
            }
            parameters.push(parameter);
        }
        let declared = parameters.iter().map(|parameter| types[*parameter].clone()).collect();
        let is_complete = (0..total - defaults).all(|required| parameters.contains(&required));
        is_complete.then_some(Candidate { callee, parameters, declared, spread: false })
    }

    /// Returns true for a procedure with OUT parameters. Only CALL passes arguments for those.
    pub fn takes_outputs(&self) -> bool {
        matches!(&self.callee, Callee::Defined(routine) if routine.arguments().any(|own| !own.mode.is_input()))
    }

    pub fn is_exact(&self, actual: &[Type]) -> bool {
        self.declared.iter().zip(actual).all(|(declared, actual)| declared.is_same(actual))
    }
}

/// Returns the overloads that accept `count` arguments with the names in `syntax`.
pub(crate) fn find(schema: &dyn Schema, syntax: &tree::FunctionCall, count: usize) -> Result<Vec<Candidate>> {
    let name = &syntax.name;
    let qualifier = syntax.name.qualifiers.last();
    let path = qualifier.map_or(schema.search_path(), std::slice::from_ref);
    let catalog_rank = path.iter().position(|entry| entry == "pg_catalog").map_or(0, |index| index + 1);
    let built_in = catalog::functions_named(&name.name).iter().copied().filter(|function| match qualifier {
        Some(schema) => schema == function.schema,
        None => matches!(function.schema, "pg_catalog" | "public"),
    });
    // An application may define a function that Atoll has and PostgreSQL lacks.
    let rank = |function: &Function| if is_standard(function) { catalog_rank } else { usize::MAX };
    let built_in = built_in.chain(installed::functions(schema, name));
    let mut callees: Vec<_> = built_in.map(|function| (rank(function), Callee::BuiltIn(function))).collect();
    for (entry, rank) in path.iter().zip(1..).filter(|(entry, _)| qualifier.is_some() || !entry.starts_with("pg_temp"))
    {
        callees.extend(schema.routines(entry, &name.name)?.into_iter().map(|routine| (rank, Callee::Defined(routine))));
    }

    let matching = callees.into_iter().filter_map(|(rank, callee)| {
        Candidate::new(callee, syntax, count).map(|candidate| ((rank, candidate.spread), candidate))
    });
    let mut visible: Vec<((usize, bool), Candidate)> = Vec::new();
    for (rank, candidate) in matching {
        visible.retain(|(other_rank, other)| *other_rank <= rank || !other.is_exact(&candidate.declared));
        if !visible.iter().any(|(other_rank, other)| *other_rank < rank && other.is_exact(&candidate.declared)) {
            visible.push((rank, candidate));
        }
    }
    // A call that meant an application's function keeps that meaning, even if a newer overload matches better.
    if visible.iter().any(|(_, candidate)| matches!(candidate.callee, Callee::Defined(_))) {
        visible.retain(|(_, candidate)| !matches!(candidate.callee, Callee::BuiltIn(own) if own.is_newer()));
    }
    Ok(visible.into_iter().map(|(_, candidate)| candidate).collect())
}

/// Returns true if the function is in PostgreSQL 15's `pg_catalog`.
fn is_standard(function: &Function) -> bool {
    catalog::functions().binary_search_by_key(&function.oid, |other| other.oid).is_ok()
}

/// Chooses the overload by PostgreSQL's rules.
pub(crate) fn choose<'c>(
    schema: &dyn Schema,
    candidates: &'c [Candidate],
    actual: &[Type],
) -> Result<&'c Candidate, Failure> {
    let mut exact = candidates.iter().filter(|candidate| candidate.is_exact(actual));
    match (exact.next(), exact.next()) {
        (_, Some(Candidate { callee: Callee::Defined(_), .. })) => Err(Failure::Ambiguous),
        (Some(candidate), _) => Ok(candidate),
        (None, _) => {
            let best = |among: Vec<&'c Candidate>| {
                overload::choose(schema, among, |candidate| candidate.declared.as_slice(), actual)
            };
            // Atoll's additions to `pg_catalog` must not make a call of an application's function ambiguous.
            let is_added = |candidate: &Candidate| matches!(candidate.callee, Callee::BuiltIn(own) if own.schema == "pg_catalog" && !is_standard(own));
            best(candidates.iter().collect()).or_else(|failure| {
                best(candidates.iter().filter(|candidate| !is_added(candidate)).collect()).map_err(|_| failure)
            })
        }
    }
}
