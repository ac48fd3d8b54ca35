//! CREATE OPERATOR and CREATE CAST, and the lookup of existing ones.
//!
//! Invariant: a cast applies in its whole database, so only the owner of one of its types may create it.

use super::aggregate::as_name;
use super::errors::{invalid, with_context};
use super::signature;
use crate::ddl::{Binder, ownership};
use atoll_model::{
    CastContext, Error, ErrorKind, ParameterMode, RelationId, RelationName, Result, Routine, RoutineBody, RoutineKind,
    RoutineParameter, Securable, SupportFunction,
};
use atoll_query::user_types;
use atoll_sql::bind::procedural;
use atoll_sql::catalog::{self, CastMethod, TypeId};
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{
    AutomaticCast, CastImplementation, CreateCast, ParameterType, QualifiedName, StorageOption, TypeName,
};
use atoll_sql::types::Type;

const OPTIONS: [&str; 4] = ["function", "procedure", "leftarg", "rightarg"];

/// The options that only inform PostgreSQL's planner. They are ignored.
const HINTS: [&str; 6] = ["commutator", "negator", "restrict", "join", "hashes", "merges"];

fn resolve_types(binder: &Binder<'_>, names: &[TypeName]) -> Result<Vec<Type>> {
    names.iter().map(|name| signature::resolve_type(binder, &ParameterType::Type(name.clone()))).collect()
}

fn function(binder: &Binder<'_>, name: &QualifiedName, types: &[Type]) -> Result<(SupportFunction, Type)> {
    let (callee, result) = with_context(binder, |context| procedural::support_function(context, name, types))?;
    Ok((callee.reference(), result))
}

fn with_operands(binder: &Binder<'_>, mut routine: Routine, types: &[Type]) -> Result<Routine> {
    let parameter =
        |ty: &Type| RoutineParameter { name: None, mode: ParameterMode::In, ty: ty.reference(), default: None };
    routine.parameters = types.iter().map(parameter).collect();
    if routine.types().any(|ty| user_types::resolve(binder.catalog, *ty).is_err()) {
        return Err(Error::unsupported("operators and casts are not supported for the row type of a view"));
    }
    Ok(routine)
}

pub(super) fn create_operator(binder: &Binder<'_>, name: &QualifiedName, options: &[StorageOption]) -> Result<Routine> {
    let mut names = options.iter().map(|option| option.name.as_str());
    if let Some(name) = names.find(|name| !OPTIONS.contains(name) && !HINTS.contains(name)) {
        return Err(Error::unsupported(format!("operator attribute \"{name}\" is not supported")));
    }
    let get = |name: &str| options.iter().rfind(|option| option.name == name)?.value.as_ref().map(as_name);
    let written =
        get("function").or_else(|| get("procedure")).ok_or_else(|| invalid("operator function must be specified"))?;
    let right = get("rightarg").ok_or_else(|| invalid("operator right argument type must be specified"))?;
    let types = resolve_types(binder, &get("leftarg").into_iter().chain([right]).collect::<Vec<_>>())?;
    let name = binder.new_name(name)?;
    let (function, result) = function(binder, &written.name, &types)?;
    if lookup(binder, &types, |other| other.name == name).is_some() {
        return Err(Error::new(ErrorKind::DuplicateFunction, format!("operator {name} already exists")));
    }
    with_operands(
        binder,
        Routine::new(name, RoutineKind::Operator, result.reference(), RoutineBody::Operator(function)),
        &types,
    )
}

pub(super) fn create_cast(binder: &Binder<'_>, create: &CreateCast) -> Result<Routine> {
    let types = resolve_types(binder, &create.types)?;
    let source = &types[0];
    let target = &types[1];
    let mut defined = types.iter().filter_map(|ty| ty.reference().object());
    let owned = defined.find(|id| ownership::owns(binder, Securable::Relation(*id)));
    if owned.is_none() && !binder.catalog.roles().is_superuser(&binder.identity.current_user) {
        let message = format!("must be owner of type {} or type {}", source.name(), target.name());
        return Err(Error::new(ErrorKind::InsufficientPrivilege, message));
    }
    if let Some(pseudo) = types.iter().find(|ty| ty.user.is_none() && ty.id.info().pseudo) {
        return Err(Error::new(ErrorKind::WrongObjectType, format!("data type {} is a pseudo-type", pseudo.name())));
    }
    if built_in_cast(source, target).is_some() || find_cast(binder, &create.types).is_ok() {
        return Err(Error::new(ErrorKind::DuplicateObject, format!("{} already exists", describe_cast(&types))));
    }
    let usage = match create.context {
        Some(AutomaticCast::Implicit) => CastContext::Implicit,
        Some(AutomaticCast::Assignment) => CastContext::Assignment,
        None => CastContext::Explicit,
    };
    let body = RoutineBody::Cast(cast_function(binder, create, source, target)?, usage);
    // Every entry of the catalog is in a schema.
    let public = binder.schema_named(atoll_model::PUBLIC_SCHEMA).map(|schema| RelationName::new(schema, ""));
    let name = match owned {
        Some(id) => ownership::name_of(binder.catalog, id).sibling(""),
        None => public.or_else(|_| binder.new_name(&build::name("")))?,
    };
    with_operands(binder, Routine::new(name, RoutineKind::Cast, target.reference(), body), &types)
}

fn built_in_cast(source: &Type, target: &Type) -> Option<CastMethod> {
    catalog::cast(source.id, target.id)
        .filter(|_| source.user.is_none() && target.user.is_none())
        .map(|cast| cast.method)
}

fn cast_function(
    binder: &Binder<'_>,
    create: &CreateCast,
    source: &Type,
    target: &Type,
) -> Result<Option<SupportFunction>> {
    let invalid = |message: &'static str| Err(Error::new(ErrorKind::InvalidObjectDefinition, message));
    let is_text = |ty: &Type| matches!(ty.id, TypeId::TEXT | TypeId::VARCHAR | TypeId::JSON);
    if source.is_same(target) {
        return invalid("source data type and target data type are the same");
    }
    if create.method == CastImplementation::Binary && !(is_text(source) && is_text(target)) {
        return Err(Error::unsupported("WITHOUT FUNCTION is not supported for these types").hint("Use WITH INOUT."));
    }
    let Some(written) = &create.function else { return Ok(None) };
    let parameters: Vec<Type> = match &written.parameters {
        Some(parameters) => {
            parameters.iter().map(|own| signature::resolve_type(binder, &own.ty)).collect::<Result<_>>()?
        }
        None => vec![source.clone()],
    };
    let (function, result) = function(binder, &written.name, &parameters)?;
    let fits =
        |from: &Type, to: &Type| from.base().is_same(to.base()) || built_in_cast(from, to) == Some(CastMethod::Relabel);
    let rest: Vec<_> = parameters.iter().skip(1).map(|ty| ty.id).collect();
    if !parameters.first().is_some_and(|first| fits(source, first)) {
        invalid("argument of cast function must match or be binary-coercible from source data type")
    } else if ![TypeId::INT4, TypeId::BOOL].starts_with(&rest) {
        invalid("further arguments of cast function must be of types integer and boolean")
    } else if !fits(&result, target) {
        invalid("return data type of cast function must match or be binary-coercible to target data type")
    } else {
        Ok(Some(function))
    }
}

fn describe_cast(types: &[Type]) -> String {
    format!("cast from type {} to type {}", types[0].name(), types[1].name())
}

fn lookup(binder: &Binder<'_>, types: &[Type], matches: impl Fn(&Routine) -> bool) -> Option<RelationId> {
    let mut all = binder.catalog.routines().values().filter(|own| !own.kind.is_callable() && matches(own));
    all.find(|own| own.inputs().map(|input| input.ty).eq(types.iter().map(Type::reference))).map(|own| own.id)
}

pub(in crate::ddl) fn find_cast(binder: &Binder<'_>, types: &[TypeName; 2]) -> Result<RelationId> {
    let types = resolve_types(binder, types)?;
    let is_local = |own: &Routine| binder.catalog.schemas().database_of(own.name.schema()) == binder.identity.database;
    lookup(binder, &types, |own| own.kind == RoutineKind::Cast && is_local(own))
        .ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("{} does not exist", describe_cast(&types))))
}

pub(in crate::ddl) fn find_operator(
    binder: &Binder<'_>,
    name: &QualifiedName,
    types: &[TypeName],
) -> Result<RelationId> {
    let types = resolve_types(binder, types)?;
    let mut names = binder.schemas_for(name)?.into_iter().map(|schema| RelationName::new(schema, &name.name));
    let missing = || Error::new(ErrorKind::UndefinedFunction, format!("operator {} does not exist", name.name));
    names.find_map(|name| lookup(binder, &types, |own| own.name == name)).ok_or_else(missing)
}
