//! Direct calls of the input, output and send functions of types, as in `textin(int4out(1))`.
//!
//! Invariant: they use the formats in which clients exchange values.

use super::Call;
use super::registry::{Implementation, Registry};
use crate::catalog::{self, TypeId};
use crate::types::{Array, Datum, NO_MODIFIER, Type};
use atoll_model::{Error, Result};

#[rustfmt::skip]
const INPUT: &[&str] = &[
    "bit_in", "boolin", "bpcharin", "byteain", "cash_in", "charin", "cidr_in", "date_in", "float4in", "float8in",
    "inet_in", "int2in", "int4in", "int8in", "interval_in", "json_in", "jsonb_in", "jsonpath_in", "macaddr8_in",
    "macaddr_in", "namein", "numeric_in", "oidin", "pg_lsn_in", "point_in", "textin", "tidin", "time_in",
    "timestamp_in", "timestamptz_in", "timetz_in", "tsqueryin", "tsvectorin", "uuid_in", "varbit_in", "varcharin",
    "xidin", "xid8in", "xml_in", "cstring_in", "int2vectorin", "oidvectorin", "void_in",
    "box_in", "circle_in", "line_in", "lseg_in", "path_in", "poly_in", "pg_snapshot_in", "cube_in",
];

#[rustfmt::skip]
const OUTPUT: &[&str] = &[
    "aclitemout", "array_out", "bit_out", "boolout", "bpcharout", "byteaout", "cash_out", "charout", "cidr_out",
    "date_out", "enum_out", "float4out", "float8out", "inet_out", "int2out", "int4out", "int8out", "interval_out",
    "json_out", "jsonb_out", "jsonpath_out", "macaddr8_out", "macaddr_out", "multirange_out", "nameout", "numeric_out",
    "oidout", "pg_lsn_out", "point_out", "range_out", "record_out", "regclassout", "regconfigout", "regnamespaceout",
    "regprocout", "regprocedureout", "regroleout", "regtypeout", "textout", "tidout", "time_out", "timestamp_out",
    "timestamptz_out", "timetz_out", "tsqueryout", "tsvectorout", "uuid_out", "varbit_out", "varcharout", "xidout",
    "xid8out", "xml_out", "anyarray_out", "anycompatiblearray_out", "anycompatiblemultirange_out",
    "anycompatiblerange_out", "anyenum_out", "anymultirange_out", "anyrange_out", "cstring_out", "int2vectorout",
    "oidvectorout", "pg_node_tree_out", "regcollationout", "regdictionaryout", "void_out",
    "box_out", "circle_out", "line_out", "lseg_out", "path_out", "poly_out", "regoperout", "regoperatorout",
    "unknownout", "pg_snapshot_out", "cube_out",
];

#[rustfmt::skip]
const SEND: &[&str] = &[
    "bit_send", "boolsend", "bpcharsend", "byteasend", "cash_send", "charsend", "cidr_send", "date_send", "enum_send",
    "float4send", "float8send", "inet_send", "int2send", "int4send", "int8send", "interval_send", "json_send",
    "jsonb_send", "jsonpath_send", "macaddr8_send", "macaddr_send", "multirange_send", "namesend", "numeric_send",
    "oidsend", "pg_lsn_send", "point_send", "range_send", "textsend", "tidsend", "time_send", "timestamp_send",
    "timestamptz_send", "timetz_send", "tsquerysend", "tsvectorsend", "uuid_send", "varbit_send", "varcharsend",
    "vector_send", "xidsend", "xid8send", "xml_send", "cstring_send", "pg_node_tree_send", "regclasssend",
    "regcollationsend", "regconfigsend", "regdictionarysend", "regnamespacesend", "regoperatorsend", "regopersend",
    "regproceduresend", "regprocsend", "regrolesend", "regtypesend", "void_send", "record_send",
    "box_send", "circle_send", "line_send", "lseg_send", "path_send", "poly_send", "unknownsend", "pg_snapshot_send",
    "cube_send",
];

#[rustfmt::skip]
const MODIFIER_INPUT: &[&str] = &[
    "bittypmodin", "bpchartypmodin", "numerictypmodin", "timestamptypmodin", "timestamptztypmodin", "timetypmodin",
    "timetztypmodin", "varbittypmodin", "varchartypmodin", "intervaltypmodin",
];

pub(super) fn register(registry: &mut Registry) {
    registry.add(MODIFIER_INPUT, Implementation::Scalar(modifier));
    registry.add(INPUT, Implementation::Scalar(input));
    registry.add(OUTPUT, Implementation::Scalar(output));
    registry.add(SEND, Implementation::Scalar(|call| Ok(binary_format(call.argument(0)?).into())));
}

fn input(call: &Call<'_>) -> Result<Datum> {
    if call.argument::<Option<i32>>(2)?.is_some_and(|modifier| modifier != NO_MODIFIER) {
        return Err(Error::unsupported(format!("a type modifier is not supported in a call of {}", call.name))
            .hint("Pass -1, and cast the result."));
    }
    Datum::parse(call.argument(0)?, call.result_type, call.settings())
}

fn modifier(call: &Call<'_>) -> Result<Datum> {
    let ty = catalog::type_named(call.name.trim_end_matches("typmodin"));
    let ty = ty.ok_or_else(|| Error::internal("a modifier function has no type"))?;
    let mut arguments: Vec<i32> = Vec::new();
    for text in call.argument::<&Array>(0)?.elements() {
        let null = || Error::with_sqlstate("22004", "typmod array must not contain nulls");
        let text = text.get::<Option<&str>>()?.ok_or_else(null)?;
        arguments.push(Datum::parse(text, &TypeId::INT4.into(), call.settings())?.get()?);
    }
    if call.argument::<&Array>(0)?.dimensions().len() != 1 {
        return Err(Error::with_sqlstate("2202E", "typmod array must be one-dimensional"));
    }
    Ok(Type::from_arguments(ty, &arguments)?.modifier.into())
}

fn output(call: &Call<'_>) -> Result<Datum> {
    call.argument::<&Datum>(0)?.try_to_text(call.settings()).map(Datum::from)
}

pub(super) fn binary_format(value: &Datum) -> Vec<u8> {
    let mut bytes = Vec::new();
    value.encode(&mut bytes);
    bytes
}
