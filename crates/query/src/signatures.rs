//! Translates the catalog's routines into the signatures that the binder resolves calls with.
//!
//! Invariant: a support function is never an aggregate, so the translation recurses at most once.

use crate::user_types;
use atoll_model::{AggregateDefinition, Catalog, DatabaseId, Error, Result, RoutineBody, SupportFunction, TypeRef};
use atoll_sql::algebra::{AggregateSupport, Callee, Routine, RoutineParameter};
use atoll_sql::bind::{UserCast, UserOperator, UserOperators};
use atoll_sql::catalog;
use atoll_sql::syntax::parse_expression;
use atoll_sql::types::Type;
use std::sync::Arc;

pub(crate) fn translate(
    catalog: &Catalog,
    routine: &atoll_model::Routine,
    type_of: &dyn Fn(TypeRef) -> Result<Type>,
) -> Result<Arc<Routine>> {
    let parameter = |parameter: &atoll_model::RoutineParameter| {
        Ok(RoutineParameter {
            name: parameter.name.as_deref().unwrap_or_default().into(),
            mode: parameter.mode,
            ty: type_of(parameter.ty)?,
            default: parameter.default.as_deref().map(parse_expression).transpose()?,
        })
    };
    let aggregate = match &routine.body {
        RoutineBody::Aggregate(definition) => Some(aggregate_support(catalog, definition, type_of)?),
        _ => None,
    };
    let modes = aggregate.iter().flat_map(|plain| std::iter::once(plain).chain(plain.moving.as_deref()));
    let support = modes.flat_map(|own| own.finish.iter().chain(&own.inverse).chain([&own.transition]));
    let signature = Routine {
        oid: routine.id.0,
        name: routine.name.as_str().into(),
        kind: routine.kind,
        parameters: routine.parameters.iter().map(parameter).collect::<Result<_>>()?,
        result: type_of(routine.result)?,
        returns_set: routine.returns_set,
        strict: routine.strict,
        collation: None,
        volatility: support.map(|callee| callee.function().volatility).max().unwrap_or(routine.volatility),
        aggregate,
    };
    Ok(Arc::new(signature.with_output_row()))
}

fn aggregate_support(
    catalog: &Catalog,
    definition: &AggregateDefinition,
    type_of: &dyn Fn(TypeRef) -> Result<Type>,
) -> Result<AggregateSupport> {
    let callee = |function| callee(catalog, function, type_of);
    let moving = definition.moving.as_deref().map(|moving| aggregate_support(catalog, moving, type_of));
    Ok(AggregateSupport {
        transition: callee(definition.transition)?,
        finish: definition.finish.map(callee).transpose()?,
        finish_extra: definition.finish_extra,
        state: type_of(definition.state)?,
        initial: definition.initial.clone(),
        inverse: definition.inverse.map(callee).transpose()?,
        moving: moving.transpose()?.map(Box::new),
    })
}

fn callee(catalog: &Catalog, function: SupportFunction, type_of: &dyn Fn(TypeRef) -> Result<Type>) -> Result<Callee> {
    let missing = || Error::internal(format!("support function {function:?} does not exist"));
    match function {
        SupportFunction::BuiltIn(oid) => catalog::function(oid).map(Callee::BuiltIn).ok_or_else(missing),
        SupportFunction::Defined(id) => {
            translate(catalog, catalog.routines().get(&id).ok_or_else(missing)?, type_of).map(Callee::Defined)
        }
    }
}

/// Returns the operators and casts of a database. DDL has checked that their types can be resolved without any view.
pub(crate) fn user_operators(catalog: &Catalog, database: DatabaseId) -> UserOperators {
    let mut all = UserOperators::default();
    let type_of = |ty| user_types::resolve(catalog, ty);
    let defined = catalog.routines().values().filter(|own| !own.kind.is_callable());
    for own in defined.filter(|own| catalog.schemas().database_of(own.name.schema()) == database) {
        let oid = own.id.0;
        let types = own.inputs().map(|input| type_of(input.ty)).collect::<Result<Vec<_>>>();
        match (&own.body, types, own.implementation().map(|function| callee(catalog, function, &type_of)).transpose()) {
            (&RoutineBody::Cast(_, context), Ok(types), Ok(function)) => {
                all.casts.push(UserCast { oid, types: (types[0].oid(), types[1].oid()), context, function });
            }
            (_, Ok(operands), Ok(Some(function))) => {
                let schema = catalog.schemas().name_of(own.name.schema()).into();
                let symbol = own.name.as_str().into();
                all.operators.push(UserOperator { oid, schema, symbol, operands, function });
            }
            _ => {}
        }
    }
    all
}
