//! The input of `regclass`, `regtype` and the other aliases of `oid`, and the visibility of objects.
//!
//! Invariant: as in PostgreSQL, every OID is accepted and prints as a number if it has no object. A name must exist.

use super::context::{Call, CallContext, Code};
use crate::names::SearchPath;
use crate::system::definitions::{DEFAULT_PARSER, SIMPLE_TEMPLATE, SNOWBALL_TEMPLATE, UNACCENT_TEMPLATE};
use crate::system::operator_classes::{CLASSES, FAMILIES};
use crate::system::reader::type_ref;
use crate::system::{Reader, auxiliaries, lookup as names};
use atoll_model::{Error, ErrorKind, RelationId, Result, Sequence};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::QualifiedName;
use atoll_sql::types::{Array, Datum};

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "regclass" | "regclassin" | "regcollationin" | "regnamespacein" | "regoperatorin" | "regoperin"
        | "regprocedurein" | "regprocin" | "regrolein" | "regtypein" => input,
        "to_regclass" | "to_regcollation" | "to_regnamespace" | "to_regproc" | "to_regprocedure" | "to_regrole"
        | "to_regtype" | "to_regoper" | "to_regoperator" => find_or_null,
        "find_regconfig" | "find_regdictionary" => input,
        "format_type" => format_type,
        "oidvectortypes" => type_list,
        "pg_table_is_visible" => |cx, call| Ok(is_visible(reader(cx).relation_by_oid(call.argument(0)?))),
        "pg_function_is_visible" => |cx, call| Ok(is_visible(names::function_name(&reader(cx), call.argument(0)?))),
        "pg_collation_is_visible" => |cx, call| Ok(is_visible(names::collation_name(&reader(cx), call.argument(0)?))),
        "pg_operator_is_visible" => |cx, call| Ok(names::is_operator_visible(&reader(cx), call.argument(0)?).into()),
        "pg_opclass_is_visible" => |_, call| is_built_in(call, CLASSES.iter().map(|class| class.oid)),
        "pg_opfamily_is_visible" => |_, call| is_built_in(call, FAMILIES.iter().map(|family| family.0)),
        "pg_ts_parser_is_visible" => |_, call| is_built_in(call, [DEFAULT_PARSER]),
        "pg_ts_template_is_visible" => |cx, call| match call.argument::<u32>(0)? {
            UNACCENT_TEMPLATE => {
                let reader = reader(cx);
                Ok(is_visible(auxiliaries::unaccent_name(&reader).map(|name| reader.shortest(&name, false, |_| false))))
            }
            _ => is_built_in(call, [SIMPLE_TEMPLATE, SNOWBALL_TEMPLATE]),
        },
        "pg_type_is_visible" => |cx, call| {
            let oid = call.argument(0)?;
            let built_in = || TypeId::from_oid(oid).map(|id| build::name(id.info().name));
            let row_type = || reader(cx).relation_by_oid(type_ref(oid).oid);
            Ok(is_visible(reader(cx).type_name(type_ref(oid)).or_else(built_in).or_else(row_type)))
        },
        _ => return None,
    };
    Some(code)
}

/// Returns the catalog as the calling session sees it.
pub(super) fn reader<'a>(cx: &CallContext<'a>) -> Reader<'a> {
    Reader::new(cx.relations, SearchPath::new(cx.catalog, cx.identity))
}

pub(super) fn is_visible(name: Option<QualifiedName>) -> Datum {
    name.map(|name| name.qualifiers.is_empty()).into()
}

/// Returns the visibility of an object whose kind exists only in `pg_catalog`: true, or NULL for an unknown OID.
fn is_built_in(call: &Call<'_>, all: impl IntoIterator<Item = u32>) -> Result<Datum> {
    let oid: u32 = call.argument(0)?;
    Ok(all.into_iter().any(|own| own == oid).then_some(true).into())
}

fn format_type(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    Ok(match call.argument::<Option<u32>>(0)? {
        None => Datum::Null,
        Some(0) => "-".into(),
        Some(oid) => reader(cx).format_type(type_ref(oid), call.argument(1)?).map_or_else(|| "???".into(), Datum::from),
    })
}

fn type_list(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let reader = reader(cx);
    let mut types = Vec::new();
    for oid in call.argument::<&Array>(0)?.elements() {
        types.push(names::name(&reader, TypeId::REGTYPE, oid.get()?).unwrap_or_else(|| "???".to_owned()));
    }
    Ok(types.join(", ").into())
}

/// Reads a name or an OID.
fn input(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let reader = reader(cx);
    let ty = call.function.result;
    let oid = names::read(&reader, ty, call.argument(0)?)?;
    Ok(names::named(&reader, ty, oid))
}

fn find_or_null(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    use ErrorKind::{AmbiguousFunction, InvalidSchema, UndefinedFunction, UndefinedObject, UndefinedTable};
    const MISSING: [ErrorKind; 5] =
        [AmbiguousFunction, InvalidSchema, UndefinedFunction, UndefinedObject, UndefinedTable];
    match find(cx, call.function.result, call.argument(0)?) {
        Err(error) if MISSING.contains(&error.kind()) => Ok(Datum::Null),
        oid => Ok(named(cx, call.function.result, oid?)),
    }
}

/// Returns the OID of the object that `text` names. `ty` determines the kind of object.
pub(super) fn find(cx: &CallContext<'_>, ty: TypeId, text: &str) -> Result<u32> {
    names::find(&reader(cx), ty, text)
}

/// Returns an OID as a value of `ty`, which is an alias of `oid`.
pub(super) fn named(cx: &CallContext<'_>, ty: TypeId, oid: u32) -> Datum {
    names::named(&reader(cx), ty, oid)
}

/// Returns the OID of a relation that an argument gives by name or by OID.
pub(super) fn relation(cx: &CallContext<'_>, argument: &Datum) -> Result<u32> {
    match argument {
        Datum::Text(name) => name.parse().or_else(|_| find(cx, TypeId::REGCLASS, name)),
        oid => oid.get(),
    }
}

/// Returns the sequence of the session's database that a `regclass` value refers to.
pub(super) fn sequence<'a>(cx: &CallContext<'a>, relation: &Datum) -> Result<&'a Sequence> {
    let oid = relation.get()?;
    let missing = || Error::new(ErrorKind::UndefinedTable, format!("relation with OID {oid} does not exist"));
    let Some(sequence) = cx.catalog.sequences().get(&RelationId(oid)) else {
        let name = reader(cx).relation_by_oid(oid).ok_or_else(missing)?;
        return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{}\" is not a sequence", name.name)));
    };
    if cx.catalog.schemas().database_of(sequence.name.schema()) != cx.identity.database {
        return Err(missing());
    }
    Ok(&**sequence)
}
