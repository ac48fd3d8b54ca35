//! `pg_operator` and `pg_cast`, and the statements that create their user-defined entries.
//!
//! Invariant: the built-in entries come from the data with which the binder resolves names.

use super::declare::{declare, list};
use super::table::{Context, Declaration};
use crate::system::reader::type_oid;
use crate::system::{definitions as def, lookup};
use atoll_model::{CastContext, RelationId, Routine, RoutineBody, RoutineKind, SupportFunction};
use atoll_sql::catalog::{self, CastMethod, TypeId};
use atoll_sql::syntax::quote_identifier;

struct Operator<'a> {
    oid: u32,
    name: &'a str,
    schema: u32,
    operands: Vec<u32>,
    result: u32,
    function: u32,
}

struct Cast {
    oid: u32,
    types: (u32, u32),
    context: CastContext,
    /// The code of the method, and the function or 0.
    method: (char, u32),
}

pub(super) fn tables() -> [Declaration; 2] {
    let operator_table = declare! { pg_operator(cx) for own in operators(cx) =>
        oid: oid = own.oid, oprname: name = own.name, oprnamespace: oid = own.schema,
        oprowner: oid = cx.owner(RelationId(own.oid)), oprkind: char = if own.operands.len() == 2 { 'b' } else { 'l' },
        oprcanmerge: bool = false, oprcanhash: bool = false,
        oprleft: oid = own.operands.iter().nth_back(1).copied().unwrap_or(0),
        oprright: oid = own.operands.last().copied(), oprresult: oid = own.result, oprcom: oid = 0, oprnegate: oid = 0,
        oprcode: regproc = lookup::named(cx.reader, TypeId::REGPROC, own.function),
        oprrest: regproc = "-", oprjoin: regproc = "-",
    };
    let cast_table = declare! { pg_cast(cx) for own in casts(cx) =>
        oid: oid = own.oid, castsource: oid = own.types.0, casttarget: oid = own.types.1, castfunc: oid = own.method.1,
        castcontext: char = match own.context {
            CastContext::Implicit => 'i',
            CastContext::Assignment => 'a',
            CastContext::Explicit => 'e',
        },
        castmethod: char = own.method.0,
    };
    [operator_table, cast_table]
}

fn operators<'a>(cx: &Context<'a>) -> Vec<Operator<'a>> {
    let installed = catalog::extensions().iter().flat_map(|extension| extension.operators());
    let installed = installed.filter_map(|own| Some((own, cx.reader.extension_schema(own.oid)?.0)));
    let built_in = catalog::operators().iter().map(|own| (own, def::PG_CATALOG)).chain(installed);
    let built_in = built_in.map(|(own, schema)| Operator {
        oid: own.oid,
        name: own.name,
        schema,
        operands: list(own.operands.iter().map(|ty| ty.oid())),
        result: own.function.result.oid(),
        function: own.function.oid,
    });
    let defined = cx.routines_and_operators().filter(|own| own.kind == RoutineKind::Operator);
    list(built_in.chain(defined.map(|own| Operator {
        oid: own.id.0,
        name: own.name.as_str(),
        schema: own.name.schema().0,
        operands: list(own.inputs().map(|input| type_oid(input.ty))),
        result: type_oid(own.result),
        function: own.implementation().map_or(0, support_oid),
    })))
}

fn casts(cx: &Context<'_>) -> Vec<Cast> {
    let built_in = (10_000..).zip(catalog::casts()).map(|(oid, own)| {
        let method = match own.method {
            CastMethod::Function(function) => ('f', function.oid),
            CastMethod::Relabel => ('b', 0),
            CastMethod::ViaText => ('i', 0),
        };
        Cast { oid, types: (own.source.oid(), own.target.oid()), context: own.context, method }
    });
    let defined =
        crate::signatures::user_operators(cx.catalog, cx.reader.path.database()).casts.into_iter().map(|own| {
            let method = own.function.map_or(('i', 0), |function| ('f', support_oid(function.reference())));
            Cast { oid: own.oid, types: own.types, context: own.context, method }
        });
    list(built_in.chain(defined))
}

fn types(cx: &Context<'_>, own: &Routine) -> Vec<String> {
    list(own.inputs().map(|input| cx.reader.plain_type(input.ty)))
}

fn symbol(cx: &Context<'_>, operator: &Routine) -> String {
    format!("{}.{}", quote_identifier(cx.schema(&operator.name)), operator.name)
}

/// Returns the keyword and the name with which DDL refers to an operator or a cast.
pub(super) fn kind_and_name(cx: &Context<'_>, own: &Routine) -> (&'static str, String) {
    match types(cx, own).as_slice() {
        types if own.kind == RoutineKind::Cast => ("CAST", format!("({})", types.join(" AS "))),
        [right] => ("OPERATOR", format!("{} (NONE, {right})", symbol(cx, own))),
        types => ("OPERATOR", format!("{} ({})", symbol(cx, own), types.join(", "))),
    }
}

/// Returns the statement that creates an operator or a cast.
pub(super) fn definition(cx: &Context<'_>, own: &Routine) -> String {
    let function =
        |form| Some(lookup::named(cx.reader, form, support_oid(own.implementation()?)).to_text(cx.reader.settings));
    let RoutineBody::Cast(_, usage) = own.body else {
        let operands = types(cx, own).into_iter().rev().zip(["rightarg", "leftarg"]);
        let operands = list(operands.map(|(ty, side)| format!(", {side} = {ty}"))).concat();
        let function = function(TypeId::REGPROC).unwrap_or_default();
        return format!("CREATE OPERATOR {} (function = {function}{operands})", symbol(cx, own));
    };
    let method = function(TypeId::REGPROCEDURE).map_or_else(|| "INOUT".to_owned(), |name| format!("FUNCTION {name}"));
    let usage = match usage {
        CastContext::Implicit => " AS IMPLICIT",
        CastContext::Assignment => " AS ASSIGNMENT",
        CastContext::Explicit => "",
    };
    format!("CREATE CAST {} WITH {method}{usage}", kind_and_name(cx, own).1)
}

pub(super) fn support_oid(function: SupportFunction) -> u32 {
    let (SupportFunction::BuiltIn(oid) | SupportFunction::Defined(RelationId(oid))) = function;
    oid
}
