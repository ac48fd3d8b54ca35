//! `pg_type`, and the physical properties of types that `pg_attribute` repeats.
//!
//! Invariant: `pg_type` lists exactly the types that a value can have.

use super::table::{Declaration, b, o, t, table};
use crate::system::definitions as def;
use atoll_model::{Row, Value};
use atoll_sql::catalog::{self, TypeId, TypeInfo};
use atoll_sql::types::Type;

/// The OID of the database's default collation.
const DEFAULT_COLLATION: u32 = 100;
/// The OID of the collation `C`.
const C_COLLATION: u32 = 950;

const TYPE: &str = "oid:oid typname:name typnamespace:oid typowner:oid typlen:int2 typbyval:bool typtype:char \
    typcategory:char typispreferred:bool typisdefined:bool typdelim:char typrelid:oid typsubscript:regproc \
    typelem:oid typarray:oid typinput:regproc typoutput:regproc typreceive:regproc typsend:regproc typmodin:regproc \
    typmodout:regproc typanalyze:regproc typalign:char typstorage:char typnotnull:bool typbasetype:oid typtypmod:int4 \
    typndims:int4 typcollation:oid typdefaultbin:pg_node_tree typdefault:text typacl:aclitem[]";

pub(super) fn tables() -> Vec<Declaration> {
    vec![table("pg_type", TYPE, |_| catalog::types().iter().filter(|info| is_listed(info.id)).map(row).collect())]
}

fn is_listed(ty: TypeId) -> bool {
    Type::from(ty).is_supported()
}

fn row(info: &TypeInfo) -> Row {
    let prefix = function_prefix(info);
    let function = |suffix: &str| t(format!("{prefix}{suffix}"));
    vec![
        o(info.id.oid()),
        t(info.name),
        o(def::PG_CATALOG),
        o(def::OWNER),
        Value::Int2(info.length),
        b(is_passed_by_value(info)),
        t(if info.pseudo { "p" } else { "b" }),
        t(char::from(info.category.0)),
        b(info.preferred),
        b(true),
        t(","),
        o(0),
        t("-"),
        o(info.element.map_or(0, TypeId::oid)),
        o(info.array.filter(|array| is_listed(*array)).map_or(0, TypeId::oid)),
        function("in"),
        function("out"),
        function("recv"),
        function("send"),
        t("-"),
        t("-"),
        t("-"),
        t(alignment(info)),
        t(storage(info)),
        b(false),
        o(0),
        Value::Int4(-1),
        Value::Int4(0),
        o(collation(info)),
        Value::Null,
        Value::Null,
        Value::Null,
    ]
}

/// Returns the start of the names of a type's input and output functions, as in `int4in` and `date_in`.
fn function_prefix(info: &TypeInfo) -> String {
    const WITH_UNDERSCORE: [&str; 19] = [
        "bit",
        "cidr",
        "cstring",
        "date",
        "inet",
        "interval",
        "json",
        "jsonb",
        "jsonpath",
        "numeric",
        "pg_node_tree",
        "record",
        "time",
        "timestamp",
        "timestamptz",
        "timetz",
        "uuid",
        "varbit",
        "void",
    ];
    match info.name {
        name if name.starts_with('_') => "array_".to_owned(),
        name if WITH_UNDERSCORE.contains(&name) => format!("{name}_"),
        name => name.to_owned(),
    }
}

/// Returns a type's `typbyval`.
pub(super) fn is_passed_by_value(info: &TypeInfo) -> bool {
    (1..=8).contains(&info.length)
}

/// Returns a type's `typalign`.
pub(super) fn alignment(info: &TypeInfo) -> &'static str {
    match (info.id, info.length) {
        (TypeId::NAME | TypeId::UUID, _) | (_, 1 | -2) => "c",
        (_, 2) => "s",
        (TypeId::INTERVAL | TypeId::TIMETZ | TypeId::RECORD, _) | (_, 8) => "d",
        _ if info.element.is_some_and(|element| alignment(element.info()) == "d") => "d",
        _ => "i",
    }
}

/// Returns a type's `typstorage`.
pub(super) fn storage(info: &TypeInfo) -> &'static str {
    match info.id {
        TypeId::NUMERIC | TypeId::INET | TypeId::CIDR => "m",
        TypeId::INT2VECTOR | TypeId::OIDVECTOR => "p",
        _ if info.length == -1 => "x",
        _ => "p",
    }
}

/// Returns a type's `typcollation`, which is 0 if the type is not collatable.
pub(super) fn collation(info: &TypeInfo) -> u32 {
    match info.element.unwrap_or(info.id) {
        TypeId::NAME => C_COLLATION,
        _ if info.collatable => DEFAULT_COLLATION,
        _ => 0,
    }
}
