//! Functions, procedures, aggregates and languages.
//!
//! Invariant: the built-in entries come from the data with which the binder resolves names.

use super::declare::{assignments, declare, list, nonempty};
use super::operators::support_oid;
use super::table::{Context, Declaration};
use crate::system::reader::type_oid;
use crate::system::{definitions as def, lookup, print, signatures};
use atoll_model::{
    AggregateDefinition, FinishModify, ParallelSafety, ParameterMode, RelationId, Routine, RoutineBody, RoutineKind,
    SchemaId, Securable, SupportFunction, Volatility,
};
use atoll_sql::catalog::reference::{BuiltInRows, uncallable_functions};
use atoll_sql::catalog::{self, FunctionKind, TypeId};
use atoll_sql::types::Datum;
use std::borrow::Cow;
use std::sync::LazyLock;

/// The functions of `pg_catalog`.
static BUILT_IN: LazyLock<Vec<Routine>> = LazyLock::new(|| {
    let callable = catalog::functions().iter().map(|own| signatures::built_in(own, SchemaId(def::PG_CATALOG)));
    list(callable.chain(uncallable_functions().iter().map(signatures::uncallable)))
});

pub(super) fn tables() -> Vec<Declaration> {
    let languages = declare! { pg_language(_) for (oid, name) in def::LANGUAGES =>
        oid: oid = oid, lanname: name = name, lanowner: oid = def::OWNER, lanispl: bool = name == "plpgsql",
        lanpltrusted: bool = name.ends_with("sql"), lanplcallfoid: oid = language_function(name, "call_handler"),
        laninline: oid = language_function(name, "inline_handler"),
        lanvalidator: oid = language_function(name, "validator"), lanacl: _aclitem,
    };
    [procedures(), aggregates(), languages].into_iter().chain(super::operators::tables()).collect()
}

/// Returns the OID of a handler or of the validator of a language, or 0.
fn language_function(language: &str, purpose: &str) -> u32 {
    let prefix = if language == "plpgsql" { "" } else { "fmgr_" };
    lookup::regproc(&format!("{prefix}{language}_{purpose}")).try_get().unwrap_or(0)
}

fn procedures() -> Declaration {
    declare! { pg_proc(cx) for routine in routines(cx) =>
        oid: oid = routine.id.0, proname: name = &routine.name, pronamespace: oid = routine.name.schema().0,
        proowner: oid = cx.owner(routine.id),
        prolang: oid = def::LANGUAGES.iter().find(|own| own.1 == signatures::language(&routine)).map(|own| own.0),
        procost: float4 = number(routine.cost.as_deref(), default_cost(&routine)),
        prorows: float4 = number(routine.rows.as_deref(), if routine.returns_set { 1000.0 } else { 0.0 }),
        provariadic: oid = routine.inputs().find(|own| own.mode == ParameterMode::Variadic).map_or(0, |own| own.ty.oid),
        prosupport: regproc = "-", prokind: char = kind(&routine), prosecdef: bool = routine.security_definer,
        proleakproof: bool = routine.leakproof, proisstrict: bool = routine.strict,
        proretset: bool = routine.returns_set,
        provolatile: char = match routine.volatility {
            Volatility::Immutable => 'i',
            Volatility::Stable => 's',
            Volatility::Volatile => 'v',
        },
        proparallel: char = match routine.parallel {
            ParallelSafety::Unsafe => 'u',
            ParallelSafety::Restricted => 'r',
            ParallelSafety::Safe => 's',
        },
        pronargs: int2 = routine.inputs().count(),
        pronargdefaults: int2 = routine.inputs().filter(|input| input.default.is_some()).count(),
        prorettype: oid = type_oid(routine.result),
        proargtypes: oidvector = list(routine.inputs().map(|input| type_oid(input.ty))),
        proallargtypes: _oid = modes(&routine).map(|_| list(routine.parameters.iter().map(|own| type_oid(own.ty)))),
        proargmodes: _char = modes(&routine), proargnames: _text = names(&routine),
        proargdefaults: pg_node_tree = defaults(cx, &routine), protrftypes: _oid,
        prosrc: text = signatures::source(&routine), probin: text,
        prosqlbody: pg_node_tree = signatures::standard_body(cx.reader, &routine),
        proconfig: _text = assignments(&routine.settings),
        proacl: _aclitem = cx.catalog.routines().get(&routine.id).and_then(|own| cx.acl(Securable::Relation(own.id))),
    }
}

fn aggregates() -> Declaration {
    declare! { pg_aggregate(cx) for (oid, own, moving) in aggregate_definitions(cx) =>
        aggfnoid: regproc = regproc(cx, oid), aggkind: char = 'n', aggnumdirectargs: int2 = 0,
        aggtransfn: regproc = support(cx, own.map(|own| own.transition)),
        aggfinalfn: regproc = support(cx, own.and_then(|own| own.finish)),
        aggcombinefn: regproc = support(cx, own.and_then(|own| own.tuning.combine)),
        aggserialfn: regproc = "-", aggdeserialfn: regproc = "-",
        aggmtransfn: regproc = support(cx, moving.map(|own| own.transition)),
        aggminvtransfn: regproc = support(cx, moving.and_then(|own| own.inverse)),
        aggmfinalfn: regproc = support(cx, moving.and_then(|own| own.finish)),
        aggfinalextra: bool = own.is_some_and(|own| own.finish_extra),
        aggmfinalextra: bool = moving.is_some_and(|own| own.finish_extra), aggfinalmodify: char = modify_code(own),
        aggmfinalmodify: char = modify_code(moving), aggsortop: oid = 0,
        aggtranstype: oid = own.map_or(0, |own| type_oid(own.state)),
        aggtransspace: int4 = own.map_or(0, |own| own.tuning.state_bytes),
        aggmtranstype: oid = moving.map_or(0, |own| type_oid(own.state)),
        aggmtransspace: int4 = moving.map_or(0, |own| own.tuning.state_bytes),
        agginitval: text = own.and_then(|own| own.initial.as_ref()),
        aggminitval: text = moving.and_then(|own| own.initial.as_ref()),
    }
}

fn modify_code(definition: Option<&AggregateDefinition>) -> char {
    match definition.map(|own| own.tuning.finish_modify) {
        None | Some(FinishModify::ReadOnly) => 'r',
        Some(FinishModify::Shareable) => 's',
        Some(FinishModify::ReadWrite) => 'w',
    }
}

/// An aggregate's OID, and the definitions of its plain and moving modes unless it is built in.
type Aggregate<'a> = (u32, Option<&'a AggregateDefinition>, Option<&'a AggregateDefinition>);

fn aggregate_definitions<'a>(cx: &Context<'a>) -> Vec<Aggregate<'a>> {
    let built_in = BuiltInRows::of("pg_aggregate").into_iter().flat_map(|rows| rows.oids());
    let mut all: Vec<Aggregate<'a>> = list(built_in.map(|oid| (oid, None, None)));
    all.extend(cx.routines().filter_map(aggregate).map(|(id, own)| (id.0, Some(own), own.moving.as_deref())));
    all
}

fn support(cx: &Context<'_>, function: Option<SupportFunction>) -> Datum {
    regproc(cx, function.map_or(0, support_oid))
}

fn routines<'a>(cx: &Context<'a>) -> Vec<Cow<'a, Routine>> {
    let installed = catalog::extensions().iter().flat_map(|extension| extension.functions());
    let installed = installed.filter(|own| cx.scope.has_oid_or_name(own.oid, own.name));
    let installed = installed.filter_map(|own| Some(signatures::built_in(own, cx.reader.extension_schema(own.oid)?)));
    let built_in: &[Routine] = if cx.scope.has_schema(def::PG_CATALOG) { &BUILT_IN } else { &[] };
    let built_in = built_in.iter().filter(|own| cx.scope.has_oid_or_name(own.id.0, &own.name));
    let mut all: Vec<Cow<'a, Routine>> = list(built_in.map(Cow::Borrowed));
    all.extend(installed.map(Cow::Owned).chain(cx.routines().map(Cow::Borrowed)));
    all
}

fn regproc(cx: &Context<'_>, oid: u32) -> Datum {
    lookup::named(cx.reader, TypeId::REGPROC, oid)
}

fn number(text: Option<&str>, default: f32) -> f32 {
    text.and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn default_cost(routine: &Routine) -> f32 {
    if signatures::language(routine) == "internal" { 1.0 } else { 100.0 }
}

fn kind(routine: &Routine) -> char {
    match routine.kind {
        _ if catalog::function(routine.id.0).is_some_and(|function| function.kind == FunctionKind::Window) => 'w',
        RoutineKind::Function | RoutineKind::Operator | RoutineKind::Cast => 'f',
        RoutineKind::Procedure => 'p',
        RoutineKind::Aggregate => 'a',
    }
}

fn modes(routine: &Routine) -> Option<Vec<char>> {
    let codes = routine.parameters.iter().map(|parameter| match parameter.mode {
        ParameterMode::In => 'i',
        ParameterMode::Out => 'o',
        ParameterMode::InOut => 'b',
        ParameterMode::Variadic => 'v',
        ParameterMode::Table => 't',
    });
    Some(list(codes)).filter(|codes| codes.iter().any(|code| *code != 'i'))
}

fn names(routine: &Routine) -> Option<Vec<&str>> {
    let names = list(routine.parameters.iter().map(|parameter| parameter.name.as_deref().unwrap_or_default()));
    names.iter().any(|name| !name.is_empty()).then_some(names)
}

fn defaults(cx: &Context<'_>, routine: &Routine) -> Option<String> {
    let all = (0..routine.parameters.len()).filter_map(|position| signatures::default(cx.reader, routine, position));
    nonempty(all).map(print::commas)
}

fn aggregate(routine: &Routine) -> Option<(RelationId, &AggregateDefinition)> {
    if let RoutineBody::Aggregate(definition) = &routine.body { Some((routine.id, definition)) } else { None }
}
