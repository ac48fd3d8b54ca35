//! Function calls: finds the overload, and arranges the arguments as the function receives them.

use super::candidates::{self, Candidate};
use super::overload::{self, Failure};
use super::{aggregate, extension, routine, text_search, type_call, window};
use crate::algebra::{Callee, Expr, ExprKind, FunctionCall};
use crate::bind::binder::{Binder, error_at};
use crate::bind::changes::returning;
use crate::bind::expressions::{constructor, expr, indirection, json};
use crate::bind::typing::coerce::{self, Path};
use crate::bind::typing::type_name;
use crate::bind::{annotations, installed, lenient, rules};
use crate::catalog::{self, CastContext, CastMethod, Category, Function, FunctionKind, TypeId};
use crate::functions;
use crate::syntax::tree::{self, Name, Position, QualifiedName};
use crate::types::{Datum, Field, RowType, Type};
use atoll_model::{Error, ErrorKind, Result, RoutineKind};
use std::sync::Arc;

const MAX_ARGUMENTS: usize = 100;

/// Functions of PostgreSQL 16 to 18 that the catalog does not declare.
const UNSUPPORTED_FUNCTIONS: &[&str] = &[
    "casefold",
    "erf",
    "erfc",
    "gamma",
    "has_largeobject_privilege",
    "icu_unicode_version",
    "jsonb_populate_record_valid",
    "lgamma",
    "pg_basetype",
    "pg_clear_attribute_stats",
    "pg_clear_relation_stats",
    "pg_column_toast_chunk_id",
    "pg_get_acl",
    "pg_input_error_info",
    "pg_restore_attribute_stats",
    "pg_restore_relation_stats",
    "to_regtypemod",
    "unicode_assigned",
    "unicode_version",
    "xmltext",
];

/// Returns the built-in function with the given signature.
pub(crate) fn built_in(name: &str, arguments: &[TypeId]) -> Result<&'static Function> {
    let function = catalog::functions_named(name).iter().find(|function| function.arguments == arguments);
    function.copied().ok_or_else(|| Error::internal(format!("the catalog has no function {name}{arguments:?}")))
}

/// Rejects a function that neither this crate nor the session implements.
pub(crate) fn check_implemented(b: &Binder<'_>, function: &Function, position: Position) -> Result<()> {
    // The evaluator implements window functions and hypothetical-set aggregates itself.
    if matches!(function.kind, FunctionKind::Window | FunctionKind::Hypothetical)
        || functions::lookup(function).is_some()
        || b.schema.has_session_function(function)
    {
        return Ok(());
    }
    let arguments: Vec<String> = function.arguments.iter().map(TypeId::to_string).collect();
    let message = format!("function {}({}) is not supported", function.name, arguments.join(", "));
    Err(error_at(position, ErrorKind::NotSupported, message))
}

/// Returns a call without any clause, for syntax that implies one. Its arguments are passed separately.
pub(crate) fn plain(name: &str, position: Position) -> tree::FunctionCall {
    tree::FunctionCall::new(QualifiedName { qualifiers: Vec::new(), name: name.into(), position }, Vec::new())
}

/// Binds a call of any kind of function. `is_in_from` is true if the call is itself an item of FROM.
pub(crate) fn bind(b: &mut Binder<'_>, syntax: &tree::FunctionCall, is_in_from: bool) -> Result<Expr> {
    let shortened = without_void_parameters(b, syntax);
    let syntax = shortened.as_ref().unwrap_or(syntax);
    let standard = lenient::standard_call(b, syntax);
    let syntax = standard.as_ref().unwrap_or(syntax);
    b.reports_collations |= syntax.name.name == "pg_collation_for";
    let ordered = if syntax.within_group { syntax.order_by.as_slice() } else { &[] };
    let written = syntax.arguments.iter().map(|argument| &argument.value).chain(ordered.iter().map(|key| &key.expr));
    let arguments = written.map(|argument| expr::bind(b, argument)).collect::<Result<_>>()?;
    resolve(b, syntax, arguments, is_in_from)
}

/// Removes the arguments that are parameters of type `void`, if there are any. pgJDBC passes one for the result of a
/// function and for each of its OUT parameters.
fn without_void_parameters(b: &Binder<'_>, syntax: &tree::FunctionCall) -> Option<tree::FunctionCall> {
    let is_void = |argument: &tree::Argument| match argument.value.kind {
        tree::ExprKind::Parameter(number) => argument.name.is_none() && b.parameters.is_void(number),
        _ => false,
    };
    if syntax.within_group || syntax.json.is_some() || !syntax.arguments.iter().any(is_void) {
        return None;
    }
    let mut call = syntax.clone();
    call.arguments.retain(|argument| !is_void(argument));
    Some(call)
}

/// Binds a call whose arguments, followed by the keys of WITHIN GROUP, are already bound.
pub(crate) fn apply(b: &mut Binder<'_>, syntax: &tree::FunctionCall, arguments: Vec<Expr>) -> Result<Expr> {
    resolve(b, syntax, arguments, false)
}

fn resolve(
    b: &mut Binder<'_>,
    syntax: &tree::FunctionCall,
    mut arguments: Vec<Expr>,
    is_in_from: bool,
) -> Result<Expr> {
    if let Some(function) = tree::JsonFunction::named(&syntax.name).filter(|_| syntax.json.is_some()) {
        return json::bind(b, function, syntax, arguments);
    }
    check_arguments(syntax, arguments.len())?;
    let actual = overload::types_of(&arguments);
    let is_built_in = type_name::is_built_in(b.schema, &syntax.name)?;
    let schema = b.schema;
    let mut all = candidates::find(schema, syntax, actual.len())?;
    all.retain(|candidate| !candidate.takes_outputs());
    let chosen = candidates::choose(schema, &all, &actual);
    if is_built_in
        && !chosen.as_ref().is_ok_and(|candidate| candidate.is_exact(&actual))
        && let Some(target) = cast_target(syntax, &arguments, catalog::type_named)
    {
        return coerce::explicitly(b, arguments.remove(0), &target.into(), syntax.name.position);
    }
    let failure = match chosen {
        Ok(candidate) => return bind_candidate(b, syntax, candidate, arguments),
        Err(failure) => failure,
    };
    if let Some(index) = selected_field(syntax, &arguments) {
        return Ok(indirection::field(arguments.remove(0), index));
    }
    if let Some(call) = type_call::bind(b, syntax, &mut arguments)? {
        return Ok(call);
    }
    if let Some(target) = cast_target(syntax, &arguments, |_| installed::type_named(schema, &syntax.name)) {
        return coerce::explicitly(b, arguments.remove(0), &target.into(), syntax.name.position);
    }
    // `t.name` is also tried as a call, but has no written arguments.
    let is_undefined = all.is_empty() && syntax.arguments.len() == arguments.len();
    if is_undefined && *syntax == plain("merge_action", syntax.name.position) {
        return returning::merge_action(b, syntax.name.position);
    }
    if let Some(function) = json::without_clauses(syntax).filter(|_| is_undefined) {
        return json::bind(b, function, syntax, arguments);
    }
    if is_built_in && let Some(call) = extension::bind(b, syntax, &mut arguments, is_in_from)? {
        return Ok(call);
    }
    // PostgreSQL 18 named the parameters of the regular expression functions.
    let has_newer_names =
        syntax.name.name.starts_with("regexp_") && syntax.arguments.iter().any(|argument| argument.name.is_some());
    if is_undefined && is_built_in && (has_newer_names || UNSUPPORTED_FUNCTIONS.contains(&syntax.name.name.as_str())) {
        let message = format!("function {} is not supported", describe(syntax, &actual));
        return Err(error_at(syntax.name.position, ErrorKind::NotSupported, message));
    }
    let declared = |types: &[Type]| {
        let built_in =
            candidates::choose(schema, &all, types).ok().filter(|chosen| matches!(chosen.callee, Callee::BuiltIn(_)));
        built_in.map(|candidate| candidate.declared.iter().map(|ty| ty.id).collect::<Vec<_>>())
    };
    let operands: Vec<&Expr> = arguments.iter().collect();
    if let Some(targets) = lenient::operand_types(b, &syntax.name.name, &operands, &actual, declared) {
        coerce::cast_all(b, arguments.iter_mut().zip(targets))?;
    }
    let candidate = candidates::choose(schema, &all, &overload::types_of(&arguments))
        .map_err(|_| unresolved(syntax, &actual, failure))?;
    bind_candidate(b, syntax, candidate, arguments)
}

pub(super) fn bind_candidate(
    b: &mut Binder<'_>,
    syntax: &tree::FunctionCall,
    candidate: &Candidate,
    mut arguments: Vec<Expr>,
) -> Result<Expr> {
    let position = syntax.name.position;
    let function = candidate.callee.function();
    check_clauses(syntax, function)?;
    if let Callee::Defined(defined) = &candidate.callee {
        if defined.kind == RoutineKind::Procedure {
            let message = format!("{} is a procedure", describe(syntax, &overload::types_of(&arguments)));
            return Err(error_at(position, ErrorKind::WrongObjectType, message).hint("To call a procedure, use CALL."));
        }
        let (call, result) = routine::bind_call(b, defined, candidate, arguments, position)?;
        return finish(b, syntax, call, result);
    }
    if function.implementation == "pg_input_is_valid" {
        return type_call::input_is_valid(b, arguments, position);
    }
    if type_call::INPUT_FUNCTIONS.contains(&function.implementation) {
        return type_call::input(b, function, arguments, position);
    }
    check_implemented(b, function, position)?;
    if function.arguments == [TypeId::ANYELEMENT] && !syntax.within_group && lenient::is_enabled(b) {
        coerce::resolve_unknown(b, &mut arguments[0])?;
    }
    let result = overload::convert_arguments(b, &mut arguments, &candidate.declared, function.result, position)?;
    let result = output_row(function, &arguments).unwrap_or(result);
    let mut call = arrange(b, candidate, arguments, syntax)?;
    if b.schema.quotes_all_identifiers() {
        quote_all_identifiers(b, &mut call)?;
    }
    if b.schema.is_routine(function) {
        call.routine = Some(routine::of_built_in(b, &call, candidate, &result)?);
    }
    finish(b, syntax, call, result)
}

/// Makes `quote_ident` and `format` quote every identifier. Stored values, such as generated columns, never do.
fn quote_all_identifiers(b: &Binder<'_>, call: &mut FunctionCall) -> Result<()> {
    let name = match call.function.implementation {
        _ if b.view.is_none() && rules::is_in_definition(b) => return Ok(()),
        "quote_ident" => "quote_ident_always",
        "text_format" => "format_quoting_always",
        _ => return Ok(()),
    };
    call.function = built_in(name, &call.function.arguments)?;
    call.code = functions::lookup(call.function);
    Ok(())
}

/// Binds the clauses of a call whose function and arguments are final.
pub(super) fn finish(
    b: &mut Binder<'_>,
    syntax: &tree::FunctionCall,
    mut call: FunctionCall,
    result: Type,
) -> Result<Expr> {
    let function = call.function;
    let position = syntax.name.position;
    annotations::function(b, position, &call);
    text_search::pass_definition(b, &mut call)?;
    match function.kind {
        _ if syntax.over.is_some() => window::bind_call(b, syntax, call, result),
        FunctionKind::Plain if function.returns_set => {
            type_call::finish_set(b, Expr::new(ExprKind::Call(call), result, position))
        }
        FunctionKind::Plain if call.routine.is_some() => Ok(Expr::new(ExprKind::Call(call), result, position)),
        FunctionKind::Plain => type_call::finish(b, Expr::new(ExprKind::Call(call), result, position)),
        _ => aggregate::bind_call(b, syntax, call, result),
    }
}

pub(crate) fn check_arguments(syntax: &tree::FunctionCall, count: usize) -> Result<()> {
    if count > MAX_ARGUMENTS {
        let message = format!("cannot pass more than {MAX_ARGUMENTS} arguments to a function");
        return Err(error_at(syntax.name.position, ErrorKind::TooManyArguments, message));
    }
    for (index, argument) in syntax.arguments.iter().enumerate() {
        let mut earlier = syntax.arguments[..index].iter().filter_map(|earlier| earlier.name.as_ref());
        let message = match &argument.name {
            Some(name) if earlier.any(|other| other == name) => format!("argument name \"{name}\" used more than once"),
            None if earlier.next().is_some() => "positional argument cannot follow named argument".into(),
            _ => continue,
        };
        return Err(error_at(argument.value.position, ErrorKind::Syntax, message));
    }
    Ok(())
}

/// Puts converted arguments in the order of the parameters, adds defaults, and collects variadic arguments.
fn arrange(
    b: &Binder<'_>,
    candidate: &Candidate,
    mut arguments: Vec<Expr>,
    syntax: &tree::FunctionCall,
) -> Result<FunctionCall> {
    let function = candidate.callee.function();
    let total = function.arguments.len();
    let takes_any = function.variadic == Some(TypeId::ANY);
    if candidate.spread && !takes_any {
        let elements = arguments.split_off(total - 1);
        let element_type = elements[0].ty.without_modifier();
        arguments.push(constructor::array_of(elements, coerce::array_type(&element_type, syntax.name.position)?));
    } else if !candidate.spread && !candidate.parameters.iter().copied().eq(0..total) {
        let mut argument = |parameter: usize| match candidate.parameters.iter().position(|given| *given == parameter) {
            Some(index) => Ok(std::mem::take(&mut arguments[index])),
            None => {
                let ty = Type::from(function.arguments[parameter]);
                let text = function.defaults[parameter + function.defaults.len() - total];
                Ok(Expr::constant(Datum::parse(text, &ty, b.settings)?, ty))
            }
        };
        arguments = (0..total).map(&mut argument).collect::<Result<_>>()?;
    }
    let variadic = takes_any && syntax.variadic;
    if let Some(last) = arguments.last().filter(|last| variadic && last.ty.id.element().is_none()) {
        return Err(error_at(last.position, ErrorKind::DatatypeMismatch, "VARIADIC argument must be an array"));
    }
    Ok(FunctionCall { variadic, ..FunctionCall::new(function, arguments) })
}

/// Returns the result type of a function with several output parameters.
fn output_row(function: &Function, arguments: &[Expr]) -> Option<Type> {
    // A polymorphic output parameter returns the elements of the first argument.
    let actual = |ty: TypeId| {
        arguments
            .first()
            .filter(|_| ty == TypeId::ANYELEMENT)
            .and_then(|array| coerce::element_type(&array.ty))
            .unwrap_or_else(|| ty.into())
    };
    let fields = function.outputs.iter().map(|(name, ty)| Field { name: Name::new_static(name), ty: actual(*ty) });
    (function.outputs.len() > 1).then(|| Type::record(Arc::new(RowType::new(fields.collect()))))
}

/// Returns the first clause of a call that only an aggregate can have.
fn aggregate_clause(syntax: &tree::FunctionCall) -> Option<String> {
    let clauses = [
        (syntax.distinct, "DISTINCT"),
        (syntax.within_group, "WITHIN GROUP"),
        (!syntax.order_by.is_empty(), "ORDER BY"),
        (syntax.filter.is_some(), "FILTER"),
    ];
    let star = syntax.star.then(|| format!("{}(*)", syntax.name.name));
    star.or_else(|| clauses.iter().find(|(present, _)| *present).map(|(_, clause)| clause.to_string()))
}

pub(crate) fn is_simple(syntax: &tree::FunctionCall) -> bool {
    aggregate_clause(syntax).is_none() && syntax.over.is_none() && syntax.arguments.iter().all(|a| a.name.is_none())
}

/// Returns the type of a cast that is written as a call, such as `text(1)`.
fn cast_target(
    syntax: &tree::FunctionCall,
    arguments: &[Expr],
    find_type: impl FnOnce(&str) -> Option<TypeId>,
) -> Option<TypeId> {
    let [argument] = arguments else { return None };
    let source = argument.ty.id;
    let target = find_type(syntax.name.name.as_str())?;
    let is_cast = source == target
        || (source == TypeId::UNKNOWN && matches!(argument.kind, ExprKind::Constant(_)))
        || match coerce::path(source, target, CastContext::Explicit) {
            Some(Path::Cast(CastMethod::Relabel)) => true,
            Some(Path::Cast(CastMethod::ViaText)) => {
                source != TypeId::RECORD || target.info().category != Category::STRING
            }
            _ => false,
        };
    (is_cast && is_simple(syntax)).then_some(target)
}

/// Returns the index of the field that a call such as `name(t)` selects.
fn selected_field(syntax: &tree::FunctionCall, arguments: &[Expr]) -> Option<usize> {
    let [record] = arguments else { return None };
    let index = indirection::field_index(record, &syntax.name.name)?;
    (is_simple(syntax) && syntax.name.qualifiers.is_empty()).then_some(index)
}

/// Checks that the clauses of a call suit the kind of its function.
pub(crate) fn check_clauses(syntax: &tree::FunctionCall, function: &Function) -> Result<()> {
    let name = &syntax.name.name;
    let ordered = matches!(function.kind, FunctionKind::OrderedSet { .. } | FunctionKind::Hypothetical);
    let message = match (function.kind, aggregate_clause(syntax)) {
        (FunctionKind::Plain, Some(clause)) => format!("{clause} specified, but {name} is not an aggregate function"),
        (FunctionKind::Plain, _) if syntax.over.is_some() => {
            format!("OVER specified, but {name} is not a window function nor an aggregate function")
        }
        (FunctionKind::Window, _) if syntax.over.is_none() => format!("window function {name} requires an OVER clause"),
        (FunctionKind::Window, _) if syntax.within_group => format!("window function {name} cannot have WITHIN GROUP"),
        (FunctionKind::Aggregate, _) if syntax.within_group => {
            format!("{name} is not an ordered-set aggregate, so it cannot have WITHIN GROUP")
        }
        (FunctionKind::Aggregate, _) if function.arguments.is_empty() && !syntax.star => {
            format!("{name}(*) must be used to call a parameterless aggregate function")
        }
        _ if ordered && !syntax.within_group => format!("WITHIN GROUP is required for ordered-set aggregate {name}"),
        _ if ordered && syntax.over.is_some() => {
            let message = format!("OVER is not supported for ordered-set aggregate {name}");
            return Err(error_at(syntax.name.position, ErrorKind::NotSupported, message));
        }
        _ => return Ok(()),
    };
    Err(error_at(syntax.name.position, ErrorKind::WrongObjectType, message))
}

/// Returns the name and the argument types of a call, as errors show them.
pub(crate) fn describe(syntax: &tree::FunctionCall, actual: &[Type]) -> String {
    let argument = |(index, ty): (usize, &Type)| match syntax.arguments.get(index).and_then(|a| a.name.as_ref()) {
        Some(name) => format!("{name} => {}", ty.name()),
        None => ty.name(),
    };
    let arguments: Vec<String> = actual.iter().enumerate().map(argument).collect();
    format!("{}({})", type_name::dotted(&syntax.name.qualifiers, &syntax.name.name), arguments.join(", "))
}

pub(super) fn unresolved(syntax: &tree::FunctionCall, actual: &[Type], failure: Failure) -> Error {
    unresolved_as("function", syntax, actual, failure)
}

pub(crate) fn unresolved_as(noun: &str, syntax: &tree::FunctionCall, actual: &[Type], failure: Failure) -> Error {
    let (kind, problem, hint) = match failure {
        Failure::NoMatch => {
            let hint = format!("No {noun} matches the given name and argument types.");
            (ErrorKind::UndefinedFunction, "does not exist", hint)
        }
        Failure::Ambiguous => {
            (ErrorKind::AmbiguousFunction, "is not unique", format!("Could not choose a best candidate {noun}."))
        }
    };
    error_at(syntax.name.position, kind, format!("{noun} {} {problem}", describe(syntax, actual)))
        .hint(format!("{hint} You might need to add explicit type casts."))
}
