//! PostgreSQL's text format for values of every type.
//!
//! Invariant: the text of an array or a record stops growing soon after it exceeds the size limit. Quoting doubles at
//! each level of nesting, so a small value can have a very long text.

mod array;
mod bytea;
mod primitive;
mod range;
mod record;
mod vector;
pub(super) mod xml;

use super::{
    Bits, Date, Datum, EnumValue, Extended, Inet, Interval, JsonPath, Jsonb, Numeric, Settings, Time, TimeTz,
    Timestamp, TimestampTz, Type, Uuid, float, json,
};
use crate::catalog::TypeId;
use crate::stack;
use atoll_model::text::{check_text, parse_i16, parse_i32, parse_i64, parse_integer, parse_oid};
use atoll_model::{Result, check_value_size};

impl Datum {
    /// Parses a value of type `ty`, and applies the type's modifier as an assignment does.
    ///
    /// # Errors
    /// Those of the type, mostly 22P02. 0A000 for an unsupported type, for the aliases of `oid`, and for a record whose
    /// fields are unknown.
    pub fn parse(text: &str, ty: &Type, settings: &Settings) -> Result<Datum> {
        let value = match ty.id {
            TypeId::BOOL => Datum::Bool(primitive::parse_bool(text)?),
            TypeId::INT2 => Datum::Int2(parse_i16(text)?),
            TypeId::INT4 => Datum::Int4(parse_i32(text)?),
            TypeId::INT8 => Datum::Int8(parse_i64(text)?),
            TypeId::XID8 => Datum::Int8(parse_integer(text, "xid8")?),
            TypeId::FLOAT4 => Datum::Float4(float::parse_f32(text)?),
            TypeId::FLOAT8 => Datum::Float8(float::parse_f64(text)?),
            TypeId::NUMERIC => Datum::Numeric(Numeric::parse(text)?),
            TypeId::OID | TypeId::XID | TypeId::CID => Datum::Oid(parse_oid(text)?),
            TypeId::CHAR => Datum::Char(primitive::parse_char(text)),
            TypeId::TEXT | TypeId::VARCHAR | TypeId::NAME | TypeId::CSTRING | TypeId::UNKNOWN => {
                Datum::from(check_text(text)?)
            }
            TypeId::ACLITEM | TypeId::PG_NODE_TREE | TypeId::REFCURSOR => Datum::from(check_text(text)?),
            TypeId::INT2VECTOR => Datum::Array(vector::parse(text, TypeId::INT2, settings)?),
            TypeId::OIDVECTOR => Datum::Array(vector::parse(text, TypeId::OID, settings)?),
            TypeId::BPCHAR => Datum::Bpchar(check_text(text)?.into()),
            TypeId::BYTEA => bytea::parse(text)?,
            TypeId::BIT | TypeId::VARBIT => Datum::Bits(Bits::parse(text)?),
            TypeId::DATE => Datum::Date(Date::parse(text, settings)?),
            TypeId::TIME => Datum::Time(Time::parse(text, settings)?),
            TypeId::TIMETZ => Datum::TimeTz(TimeTz::parse(text, settings)?),
            TypeId::TIMESTAMP => Datum::Timestamp(Timestamp::parse(text, settings)?),
            TypeId::TIMESTAMPTZ => Datum::TimestampTz(TimestampTz::parse(text, settings)?),
            TypeId::INTERVAL => Datum::Interval(Interval::parse(text, ty.modifier, settings)?),
            TypeId::UUID => Datum::Uuid(Uuid::parse(text)?),
            TypeId::INET => Datum::Inet(Inet::parse(text, false)?),
            TypeId::CIDR => Datum::Cidr(Inet::parse(text, true)?),
            TypeId::JSON => {
                json::validate(text)?;
                Datum::Json(text.into())
            }
            TypeId::JSONB => Datum::Jsonb(Jsonb::parse(text)?),
            TypeId::JSONPATH => Datum::JsonPath(JsonPath::parse(text)?),
            TypeId::RECORD => Datum::Record(stack::grow(|| record::parse(text, ty, settings))?),
            TypeId::XML => Datum::from(xml::validate(text, settings.xml_input)?),
            TypeId::VOID => Datum::Void,
            id if Extended::reads(id) => Extended::parse(text, id)?,
            TypeId::ENUM => Datum::Enum(EnumValue::parse(text, ty, settings)?),
            id if id.has_ranges() => range::parse(text, ty, settings)?,
            _ => {
                let element_type = ty.supported_element().ok_or_else(|| ty.unsupported())?;
                return array::parse(text, &element_type, settings).map(Datum::Array);
            }
        };
        value.with_modifier(ty, false)
    }

    /// Returns the text of the value. That of NULL is empty.
    ///
    /// # Errors
    /// 54000 if the text is too long, and 54001 if records are nested too deeply.
    pub fn try_to_text(&self, settings: &Settings) -> Result<String> {
        let outermost = match self {
            Datum::Array(array) => array.elements(),
            value => std::slice::from_ref(value),
        };
        for value in outermost {
            if let Datum::Record(record) = value {
                record.check_limits()?;
            }
        }
        let mut text = String::new();
        write(self, settings, &mut text)?;
        check_value_size(text.len())?;
        Ok(text)
    }

    /// Returns the text of the value. That of NULL is empty.
    ///
    /// The text of an array or a record is incomplete if it is longer than [`atoll_model::MAX_VALUE_BYTES`]. The caller
    /// must check that limit, or use [`Datum::try_to_text`].
    pub fn to_text(&self, settings: &Settings) -> String {
        let mut text = String::new();
        // After an error, the text is longer than the limit.
        let _ = write(self, settings, &mut text);
        text
    }

    /// Appends the result of [`Datum::to_text`].
    pub fn write_text(&self, settings: &Settings, out: &mut String) {
        match self {
            // The size limit must not count what `out` already holds.
            Datum::Array(_) | Datum::Record(_) | Datum::Range(_) | Datum::Multirange(_) => {
                out.push_str(&self.to_text(settings));
            }
            _ => {
                // Only values that contain others can fail.
                let _ = write(self, settings, out);
            }
        }
    }
}

/// Appends the text of `value`. Fails only for an array or a record, and only when `out` exceeds the size limit.
fn write(value: &Datum, settings: &Settings, out: &mut String) -> Result<()> {
    match value {
        Datum::Null | Datum::Void => {}
        Datum::Bool(value) => out.push(if *value { 't' } else { 'f' }),
        Datum::Int2(value) => write_integer(*value, out),
        Datum::Int4(value) => write_integer(*value, out),
        Datum::Int8(value) => write_integer(*value, out),
        Datum::Float4(value) => float::write_f32(*value, settings.extra_float_digits, out),
        Datum::Float8(value) => float::write_f64(*value, settings.extra_float_digits, out),
        Datum::Numeric(value) => value.write(out),
        Datum::Oid(value) => write_integer(*value, out),
        Datum::NamedOid(_, name) => out.push_str(name),
        Datum::Char(value) => primitive::write_char(*value, out),
        Datum::Text(text) | Datum::Bpchar(text) | Datum::Json(text) => out.push_str(text),
        Datum::Bytea(bytes) => bytea::write(bytes, settings.escape_bytea, out),
        Datum::Bits(value) => value.write(out),
        Datum::Date(value) => value.write(settings, out),
        Datum::Time(value) => value.write(settings, out),
        Datum::TimeTz(value) => value.write(settings, out),
        Datum::Timestamp(value) => value.write(settings, out),
        Datum::TimestampTz(value) => value.write(settings, out),
        Datum::Interval(value) => value.write(settings, out),
        Datum::Uuid(value) => value.write(out),
        Datum::Inet(value) => value.write(false, out),
        Datum::Cidr(value) => value.write(true, out),
        Datum::Jsonb(value) => value.write(out),
        Datum::Extended(value) => value.write(out),
        Datum::JsonPath(value) => value.write(out),
        Datum::Enum(value) => out.push_str(value.text(settings)),
        Datum::Range(value) => range::write(value.spans().first(), settings, out)?,
        Datum::Multirange(value) => range::write_multirange(value, settings, out)?,
        Datum::Array(value) if value.is_vector() => vector::write(value, settings, out),
        Datum::Array(value) => array::write(value, settings, out)?,
        Datum::Record(value) => stack::grow(|| record::write(value, settings, out))?,
        Datum::Unread(unread) => unread.reject(),
    }
    Ok(())
}

fn write_integer(value: impl itoa::Integer, out: &mut String) {
    out.push_str(itoa::Buffer::new().format(value));
}

/// Puts double quotes around the text from `start` on, and `escape(c)` before each double quote or backslash in it.
fn quote_from(start: usize, escape: fn(char) -> char, out: &mut String) -> Result<()> {
    check_value_size(out.len())?;
    let text = out.split_off(start);
    out.push('"');
    for c in text.chars() {
        if matches!(c, '"' | '\\') {
            out.push(escape(c));
        }
        out.push(c);
    }
    out.push('"');
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::type_named;
    use crate::types::{Array, Field, Record, RowType};
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};
    use std::sync::Arc;

    fn row_of(types: &[Type]) -> Arc<RowType> {
        Arc::new(RowType::new(types.iter().map(|ty| Field { name: "f".into(), ty: ty.clone() }).collect()))
    }

    #[test]
    fn types_without_input_are_rejected() {
        for name in ["_gtsvector", "gtsvector", "regclass", "record", "anyarray"] {
            let result = Datum::parse("{}", &type_named(name).expect("known type").into(), &Settings::default());
            assert_eq!(result.map_err(|error| error.kind().sqlstate()), Err("0A000"), "{name}");
        }
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn nested_values_survive_both_formats(
            texts in prop::collection::vec(prop::option::of("[\"\\\\(){}, aé]{0,4}|null"), 0..4),
        ) {
            let settings = Settings::default();
            let row = row_of(&[TypeId::TEXT.into(), TypeId::TEXT_ARRAY.into()]);
            let inner = Array::from_elements(TypeId::TEXT, texts.iter().cloned().map(Datum::from).collect());
            let record = |text: Option<String>| Record::new(row.clone(), vec![text.into(), inner.clone().into()]);
            let records = texts.into_iter().map(record).map(Datum::from).collect();
            let value = Datum::from(Array::from_elements(TypeId::RECORD, records));
            let ty = Type { id: TypeId::RECORD_ARRAY, ..Type::record(row) };
            let mut bytes = Vec::new();
            value.encode(&mut bytes);
            prop_assert_eq!(Datum::parse(&value.to_text(&settings), &ty, &settings).ok(), Some(value.clone()));
            prop_assert_eq!(Datum::decode(&bytes, &ty, &settings).ok(), Some(value));
        }

        #[test]
        fn parsers_never_panic(text in "[-+0-9abxé\"\\\\(){}\\[\\]:=,./ ]{0,12}") {
            let names = ["_text", "int2", "oid", "char", "bytea", "varbit", "inet", "cidr", "uuid"];
            let types = names.map(|name| Type::from(type_named(name).expect("known type")));
            for ty in types.iter().chain([&Type::record(row_of(&types[..2]))]) {
                for prefix in ["", "{", "(", "[1", "::", "\\x"] {
                    let _ = Datum::parse(&format!("{prefix}{text}"), ty, &Settings::default());
                }
            }
        }
    }
}
