//! The SQL of routines, as `pg_get_functiondef` and the related functions return it.

use super::print::{clause, commas, when};
use super::reader::type_ref;
use super::{Reader, texts};
use atoll_model::quote::split_identifiers;
use atoll_model::{
    Catalog, ObjectId, ParallelSafety, ParameterMode, RelationId, RelationName, Routine, RoutineBody, RoutineKind,
    RoutineParameter, SchemaId, quote,
};
use atoll_sql::catalog::reference::{self, UncallableFunction};
use atoll_sql::catalog::{self, Function, FunctionKind, TypeId, Volatility};
use atoll_sql::syntax::{build, quote_identifier};
use std::borrow::Cow;

/// Returns a user-defined or built-in routine.
pub(crate) fn find(catalog: &Catalog, oid: u32) -> Option<Cow<'_, Routine>> {
    match catalog.routines().get(&RelationId(oid)) {
        Some(routine) => Some(Cow::Borrowed(&**routine)),
        None if let Some(function) = reference::uncallable_function(oid) => Some(Cow::Owned(uncallable(function))),
        None => Some(Cow::Owned(built_in(catalog::function(oid)?, SchemaId(super::definitions::PG_CATALOG)))),
    }
}

/// Describes a built-in function as a routine in `schema`, with the name of its code as the body.
pub(crate) fn built_in(function: &Function, schema: SchemaId) -> Routine {
    let parameter = |name: Option<&&str>, mode, ty: &TypeId| RoutineParameter {
        name: name.map(|name| (*name).to_owned()),
        mode,
        ty: type_ref(ty.oid()),
        default: None,
    };
    let inputs = function.arguments.iter().enumerate().map(|(index, ty)| {
        let is_variadic = function.variadic.is_some() && index + 1 == function.arguments.len();
        let mode = if is_variadic { ParameterMode::Variadic } else { ParameterMode::In };
        parameter(function.argument_names.get(index), mode, ty)
    });
    let outputs = function.outputs.iter().map(|(name, ty)| parameter(Some(name), ParameterMode::Out, ty));
    let kind = match function.kind {
        FunctionKind::Plain | FunctionKind::Window => RoutineKind::Function,
        _ => RoutineKind::Aggregate,
    };
    let name = RelationName::new(schema, function.name);
    let body = RoutineBody::Sql(function.implementation.to_owned());
    Routine {
        id: RelationId(function.oid),
        parameters: inputs.chain(outputs).collect(),
        returns_set: function.returns_set,
        strict: function.strict,
        parallel: ParallelSafety::Safe,
        volatility: function.volatility,
        ..Routine::new(name, kind, type_ref(function.result.oid()), body)
    }
}

/// Like [`built_in`], for a function that SQL cannot call.
pub(crate) fn uncallable(function: &UncallableFunction) -> Routine {
    let input = |ty: &u32| RoutineParameter { name: None, mode: ParameterMode::In, ty: type_ref(*ty), default: None };
    let name = RelationName::new(SchemaId(super::definitions::PG_CATALOG), function.name);
    let body = RoutineBody::Sql(function.name.to_owned());
    Routine {
        id: RelationId(function.oid),
        parameters: function.arguments.iter().map(input).collect(),
        returns_set: function.returns_set,
        strict: function.is_strict,
        parallel: ParallelSafety::Safe,
        volatility: match function.volatility {
            "i" => Volatility::Immutable,
            "s" => Volatility::Stable,
            _ => Volatility::Volatile,
        },
        ..Routine::new(name, RoutineKind::Function, type_ref(function.result), body)
    }
}

pub(crate) fn language(routine: &Routine) -> &'static str {
    match routine.body {
        _ if catalog::function(routine.id.0).is_some() => "internal",
        _ if reference::uncallable_function(routine.id.0).is_some() => "internal",
        RoutineBody::Aggregate(_) | RoutineBody::Operator(_) | RoutineBody::Cast(..) => "internal",
        RoutineBody::Sql(_) | RoutineBody::Standard(_) => "sql",
        RoutineBody::PlPgSql(_) => "plpgsql",
    }
}

/// Returns `pg_proc.prosrc`.
pub(crate) fn source(routine: &Routine) -> &str {
    match &routine.body {
        RoutineBody::Sql(text) | RoutineBody::PlPgSql(text) => text,
        RoutineBody::Standard(_) | RoutineBody::Operator(_) | RoutineBody::Cast(..) => "",
        RoutineBody::Aggregate(_) => "aggregate_dummy",
    }
}

fn defaults_in(parameters: &[RoutineParameter]) -> usize {
    parameters.iter().filter(|parameter| parameter.default.is_some()).count()
}

/// Returns the default of the parameter at `position`.
pub(crate) fn default(reader: &Reader<'_>, routine: &Routine, position: usize) -> Option<String> {
    let text = routine.parameters.get(position)?.default.as_ref()?;
    Some(texts::show_nth(
        reader,
        &ObjectId::Routine(routine.id),
        defaults_in(&routine.parameters[..position]),
        text,
        false,
    ))
}

/// Returns a body that has the SQL standard's form.
pub(crate) fn standard_body(reader: &Reader<'_>, routine: &Routine) -> Option<String> {
    let RoutineBody::Standard(text) = &routine.body else { return None };
    Some(texts::show_nth(reader, &ObjectId::Routine(routine.id), defaults_in(&routine.parameters), text, false))
}

fn name_and_type(reader: &Reader<'_>, parameter: &RoutineParameter) -> String {
    format!("{}{}", clause("", parameter.name.as_deref().map(quote_identifier), " "), reader.plain_type(parameter.ty))
}

/// Implements `pg_get_function_arguments`, or without defaults `pg_get_function_identity_arguments`.
pub(crate) fn arguments(reader: &Reader<'_>, routine: &Routine, has_defaults: bool) -> String {
    commas(routine.parameters.iter().enumerate().filter_map(|(position, parameter)| {
        let mode = match parameter.mode {
            ParameterMode::In => when(routine.kind == RoutineKind::Procedure, "IN "),
            ParameterMode::Out => "OUT ",
            ParameterMode::InOut => "INOUT ",
            ParameterMode::Variadic => "VARIADIC ",
            ParameterMode::Table => return None,
        };
        let value = has_defaults.then(|| default(reader, routine, position)).flatten();
        Some(format!("{mode}{}{}", name_and_type(reader, parameter), clause(" DEFAULT ", value, "")))
    }))
}

/// Implements `pg_get_function_result`.
pub(crate) fn result(reader: &Reader<'_>, routine: &Routine) -> Option<String> {
    let columns = routine.parameters.iter().filter(|parameter| parameter.mode == ParameterMode::Table);
    match clause("TABLE(", columns.map(|column| name_and_type(reader, column)), ")") {
        _ if routine.kind == RoutineKind::Procedure => None,
        table if table.is_empty() => {
            Some(format!("{}{}", when(routine.returns_set, "SETOF "), reader.plain_type(routine.result)))
        }
        table => Some(table),
    }
}

/// Implements `pg_get_functiondef` for a function or procedure.
pub(crate) fn definition(reader: &Reader<'_>, routine: &Routine) -> String {
    let attributes = [
        when(routine.volatility == Volatility::Immutable, " IMMUTABLE"),
        when(routine.volatility == Volatility::Stable, " STABLE"),
        when(routine.parallel == ParallelSafety::Safe, " PARALLEL SAFE"),
        when(routine.parallel == ParallelSafety::Restricted, " PARALLEL RESTRICTED"),
        when(routine.strict, " STRICT"),
        when(routine.security_definer, " SECURITY DEFINER"),
        when(routine.leakproof, " LEAKPROOF"),
        &clause(" COST ", routine.cost.as_deref().filter(|cost| *cost != "100"), ""),
        &clause(" ROWS ", routine.rows.as_deref().filter(|rows| *rows != "1000"), ""),
    ]
    .concat();
    let settings: Vec<String> = routine.settings.iter().map(setting).collect();
    let body = standard_body(reader, routine)
        .unwrap_or_else(|| format!("AS {}", quote::dollar_string(source(routine), routine.kind.noun())));
    let schema = super::lookup::schema_name(reader.catalog, routine.name.schema().0).unwrap_or_default();
    format!(
        "CREATE OR REPLACE {} {}({})\n{} LANGUAGE {}\n{}{}{body}\n",
        routine.kind.noun().to_uppercase(),
        build::qualified_name(schema, &routine.name),
        arguments(reader, routine, true),
        clause(" RETURNS ", result(reader, routine), "\n"),
        language(routine),
        clause("", [attributes], "\n"),
        settings.concat(),
    )
}

fn setting((name, value): &(String, String)) -> String {
    let list = split_identifiers(value).filter(|list| name == "search_path" && !list.is_empty());
    let values = list.unwrap_or_else(|| vec![value.clone()]);
    format!(" SET {} TO {}\n", quote_identifier(name), commas(values.iter().map(|value| build::string(value))))
}
