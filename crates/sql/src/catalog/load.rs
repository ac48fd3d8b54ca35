//! Reads the data files, which are embedded in the binary.
//!
//! Invariant: the files are well-formed, because the catalog's tests read all of them. A malformed file panics.

use super::cast::{Cast, CastMethod};
use super::tsv::{list, number, rows};
use super::type_id::type_with_oid;
use super::{CastContext, Function, FunctionKind, Operator, TypeId, Volatility};

/// Looks up a function by its OID.
type FindFunction = fn(u32) -> Option<&'static Function>;

fn type_named(name: &str) -> TypeId {
    super::type_id::type_named(name)
        .or_else(|| super::type_id::extension_type_named(name))
        .unwrap_or_else(|| panic!("the SQL catalog lacks the type {name:?}"))
}

fn function_with_oid(find: FindFunction, field: &str) -> &'static Function {
    find(number(field)).unwrap_or_else(|| panic!("the SQL catalog lacks the function {field}"))
}

/// Converts a constant such as `'{}'::jsonb` to its text format.
fn constant_text(sql: &'static str) -> &'static str {
    sql.split('\'').nth(1).unwrap_or(sql)
}

pub(super) fn functions() -> Vec<Function> {
    rows(include_str!("../../data/functions.tsv"))
        .chain(rows(include_str!("../../data/vector/functions.tsv")))
        .chain(rows(include_str!("../../data/cube/functions.tsv")))
        .map(function)
        .collect()
}

pub(super) fn atoll_functions() -> Vec<Function> {
    rows(include_str!("../../data/atoll_functions.tsv")).map(function).collect()
}

fn function(fields: [&'static str; 14]) -> Function {
    let [oid, name, arguments, result, implementation, kind, strict, volatility, returns_set, variadic, rest @ ..] =
        fields;
    let [direct_arguments, argument_names, outputs, defaults] = rest;
    let schema = if super::extension_of(number(oid)).is_some() { "" } else { "pg_catalog" };
    let (schema, name) = name.split_once('.').unwrap_or((schema, name));
    Function {
        oid: number(oid),
        schema,
        name,
        arguments: list(arguments).map(type_named).collect(),
        result: type_named(result),
        implementation,
        kind: match kind {
            "a" => FunctionKind::Aggregate,
            "o" => FunctionKind::OrderedSet { direct_arguments: direct_arguments.parse().unwrap_or(0) },
            "h" => FunctionKind::Hypothetical,
            "w" => FunctionKind::Window,
            _ => FunctionKind::Plain,
        },
        strict: strict == "t",
        volatility: match volatility {
            "i" => Volatility::Immutable,
            "s" => Volatility::Stable,
            _ => Volatility::Volatile,
        },
        returns_set: returns_set == "t",
        variadic: list(variadic).next().map(type_named),
        argument_names: list(argument_names).collect(),
        outputs: list(outputs)
            .filter_map(|item| item.split_once(':'))
            .map(|(name, ty)| (name, type_named(ty)))
            .collect(),
        defaults: list(defaults).map(constant_text).collect(),
    }
}

pub(super) fn operators(find: FindFunction) -> Vec<Operator> {
    rows(include_str!("../../data/operators.tsv"))
        .chain(rows(include_str!("../../data/vector/operators.tsv")))
        .chain(rows(include_str!("../../data/cube/operators.tsv")))
        .map(|[oid, name, left, right, function]| Operator {
            oid: number(oid),
            name,
            operands: [left, right].into_iter().filter_map(type_with_oid).collect(),
            function: function_with_oid(find, function),
        })
        .collect()
}

pub(super) fn casts(find: FindFunction) -> Vec<Cast> {
    let mut casts: Vec<Cast> = rows(include_str!("../../data/casts.tsv"))
        .chain(rows(include_str!("../../data/vector/casts.tsv")))
        .map(|[source, target, context, method, function]| Cast {
            source: TypeId(number(source)),
            target: TypeId(number(target)),
            context: match context {
                "i" => CastContext::Implicit,
                "a" => CastContext::Assignment,
                _ => CastContext::Explicit,
            },
            method: match method {
                "f" => CastMethod::Function(function_with_oid(find, function)),
                "b" => CastMethod::Relabel,
                _ => CastMethod::ViaText,
            },
        })
        .collect();
    casts.sort_by_key(|cast| (cast.source, cast.target));
    casts
}
