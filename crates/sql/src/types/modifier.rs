//! Type modifiers, the names of types, and the conversions that need no function.
//!
//! Invariant: a modifier is encoded as in `pg_attribute.atttypmod`, and that of an array applies to its elements.

use super::extended::vector_modifier;
use super::{Datum, Extended, Interval, NO_MODIFIER, Numeric, RowType, Time, TimeTz, Timestamp, TimestampTz, Type};
use crate::catalog::TypeId;
use atoll_model::{Error, ErrorKind, Result, check_value_size};
use smol_str::SmolStr;
use std::fmt;
use std::sync::Arc;

/// What PostgreSQL adds to the modifiers of `character`, `character varying` and `numeric`.
const MODIFIER_OFFSET: i32 = 4;
/// The largest declared length of a character string.
const MAX_CHARACTERS: i32 = 10 << 20;
/// The largest declared length of a bit string.
const MAX_BITS: i32 = MAX_CHARACTERS * 8;
/// The maximum length of a `name` in bytes.
pub(super) const MAX_NAME_BYTES: usize = 63;

/// The types that a [`Datum`] can hold, apart from arrays and the aliases of `oid`.
#[rustfmt::skip]
const TYPES_WITH_VARIANT: &[TypeId] = &[
    TypeId::BOOL, TypeId::INT2, TypeId::INT4, TypeId::INT8, TypeId::FLOAT4, TypeId::FLOAT8, TypeId::NUMERIC,
    TypeId::OID, TypeId::CHAR, TypeId::TEXT, TypeId::VARCHAR, TypeId::NAME, TypeId::CSTRING, TypeId::UNKNOWN,
    TypeId::BPCHAR, TypeId::BYTEA, TypeId::BIT, TypeId::VARBIT, TypeId::DATE, TypeId::TIME, TypeId::TIMETZ,
    TypeId::TIMESTAMP, TypeId::TIMESTAMPTZ, TypeId::INTERVAL, TypeId::UUID, TypeId::INET, TypeId::CIDR, TypeId::JSON,
    TypeId::JSONB, TypeId::JSONPATH, TypeId::RECORD, TypeId::VOID, TypeId::INT2VECTOR, TypeId::OIDVECTOR, TypeId::XID,
    TypeId::CID, TypeId::XID8, TypeId::ACLITEM, TypeId::PG_NODE_TREE, TypeId::REFCURSOR, TypeId::XML,
    TypeId::PG_DDL_COMMAND,
];

impl Type {
    /// Returns the type that is written with the given arguments, such as `numeric(10, 2)`.
    ///
    /// # Errors
    /// 42601 if the type takes no arguments, and 22023 if they are invalid.
    pub fn from_arguments(id: TypeId, arguments: &[i32]) -> Result<Type> {
        if arguments.is_empty() {
            return Ok(Type::from(id));
        }
        let (base, brackets) = split_array(id);
        let modifier = match base {
            TypeId::BPCHAR => declared_length(arguments, "char", MAX_CHARACTERS)? + MODIFIER_OFFSET,
            TypeId::VARCHAR => declared_length(arguments, "varchar", MAX_CHARACTERS)? + MODIFIER_OFFSET,
            TypeId::BIT => declared_length(arguments, "bit", MAX_BITS)?,
            TypeId::VARBIT => declared_length(arguments, "varbit", MAX_BITS)?,
            TypeId::VECTOR | TypeId::HALFVEC | TypeId::SPARSEVEC => vector_modifier(base, arguments)?,
            TypeId::NUMERIC => Numeric::modifier(arguments)?,
            TypeId::TIME => Time::modifier(arguments)?,
            TypeId::TIMETZ => TimeTz::modifier(arguments)?,
            TypeId::TIMESTAMP => Timestamp::modifier(arguments)?,
            TypeId::TIMESTAMPTZ => TimestampTz::modifier(arguments)?,
            TypeId::INTERVAL => Interval::modifier(arguments)?,
            _ => {
                let message = format!("type modifier is not allowed for type \"{}{brackets}\"", base.info().name);
                return Err(Error::new(ErrorKind::Syntax, message));
            }
        };
        Ok(Type::with_modifier(id, modifier))
    }

    /// Returns true if a [`Datum`] can hold the values of this type. This is false for polymorphic types.
    pub fn is_supported(&self) -> bool {
        let (base, _) = split_array(self.id);
        TYPES_WITH_VARIANT.contains(&base)
            || Extended::reads(base)
            || base == TypeId::ENUM
            || base.has_ranges()
            || base.is_oid_alias()
    }

    /// Returns the type of the elements, with this type's modifier and fields, if this is a supported array type.
    pub(super) fn supported_element(&self) -> Option<Type> {
        self.element().filter(|_| self.is_supported())
    }

    /// Returns the fields that input of this record type must have.
    pub(super) fn input_row(&self) -> Result<Arc<RowType>> {
        self.row.clone().ok_or_else(|| Error::unsupported("input of anonymous composite types is not implemented"))
    }

    /// Returns the error for input of a type that cannot be parsed or decoded.
    pub(super) fn unsupported(&self) -> Error {
        Error::unsupported(format!("type {} is not supported", self.id))
    }
}

/// Writes the name as `format_type` does when it is given the modifier.
impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = &self.user {
            return write!(f, "{user}");
        }
        let (base, brackets) = split_array(self.id);
        write!(f, "{}{brackets}", name_with_modifier(base, self.modifier))
    }
}

fn name_with_modifier(id: TypeId, modifier: i32) -> String {
    let mut name = id.to_string();
    match id {
        // The SQL names of these types would imply a length of 1.
        TypeId::BPCHAR if modifier < 0 => name = "bpchar".to_string(),
        TypeId::BIT if modifier < 0 => name = "\"bit\"".to_string(),
        _ if modifier < 0 => {}
        TypeId::BOOL | TypeId::INT2 | TypeId::INT4 | TypeId::INT8 | TypeId::FLOAT4 | TypeId::FLOAT8 => {}
        TypeId::BPCHAR | TypeId::VARCHAR if modifier <= MODIFIER_OFFSET => {}
        TypeId::BPCHAR | TypeId::VARCHAR => name = format!("{name}({})", modifier - MODIFIER_OFFSET),
        TypeId::NUMERIC if modifier < MODIFIER_OFFSET => {}
        TypeId::NUMERIC => Numeric::write_modifier(modifier, &mut name),
        TypeId::INTERVAL => Interval::write_modifier(modifier, &mut name),
        TypeId::TIME | TypeId::TIMETZ | TypeId::TIMESTAMP | TypeId::TIMESTAMPTZ => {
            name = name.replacen(' ', &format!("({modifier}) "), 1);
        }
        _ => name = format!("{name}({modifier})"),
    }
    name
}

/// Returns the element type and `[]` for an array type, and any other type unchanged. `int2vector` and `oidvector` have
/// elements, but they are not written as arrays.
fn split_array(id: TypeId) -> (TypeId, &'static str) {
    match id.element() {
        Some(element) if element.array() == Some(id) => (element, "[]"),
        _ => (id, ""),
    }
}

fn declared_length(arguments: &[i32], type_name: &str, max: i32) -> Result<i32> {
    let message = match *arguments {
        [length] if length < 1 => format!("length for type {type_name} must be at least 1"),
        [length] if length > max => format!("length for type {type_name} cannot exceed {max}"),
        [length] => return Ok(length),
        _ => "invalid type modifier".to_string(),
    };
    Err(Error::invalid_value(message))
}

impl Datum {
    /// Applies the modifier of `ty` to a value of that type, and truncates a `name`. An explicit cast truncates strings
    /// that are too long.
    ///
    /// # Errors
    /// 22001, 22003, 22008 or 22026 if the value does not fit.
    pub fn with_modifier(self, ty: &Type, explicit: bool) -> Result<Datum> {
        let modifier = ty.modifier;
        Ok(match self {
            Datum::Text(text) if ty.id == TypeId::NAME && text.len() > MAX_NAME_BYTES => {
                Datum::from(&text[..text.floor_char_boundary(MAX_NAME_BYTES)])
            }
            Datum::Array(array) if modifier != NO_MODIFIER || array.element_type() == TypeId::NAME => {
                let element_type = Type::with_modifier(array.element_type(), modifier);
                array.map(element_type.id, |element| element.clone().with_modifier(&element_type, explicit))?.into()
            }
            value if modifier == NO_MODIFIER => value,
            Datum::Text(text) if ty.id == TypeId::VARCHAR => Datum::Text(fit(text, ty, explicit)?),
            Datum::Text(text) | Datum::Bpchar(text) if ty.id == TypeId::BPCHAR => {
                Datum::Bpchar(pad(fit(text, ty, explicit)?, modifier)?)
            }
            Datum::Bits(bits) => bits.with_length(modifier, ty.id == TypeId::VARBIT, explicit)?.into(),
            Datum::Extended(Extended::Vector(value)) => {
                value.check_modifier(modifier)?;
                Datum::Extended(Extended::Vector(value))
            }
            Datum::Extended(Extended::SparseVector(value)) => {
                value.check_modifier(modifier)?;
                Datum::Extended(Extended::SparseVector(value))
            }
            Datum::Numeric(value) => value.with_modifier(modifier)?.into(),
            Datum::Time(value) => value.with_modifier(modifier)?.into(),
            Datum::TimeTz(value) => value.with_modifier(modifier)?.into(),
            Datum::Timestamp(value) => value.with_modifier(modifier)?.into(),
            Datum::TimestampTz(value) => value.with_modifier(modifier)?.into(),
            Datum::Interval(value) => value.with_modifier(modifier)?.into(),
            value => value,
        })
    }

    /// Returns a `character(length)` value for a valid text of at most that length.
    pub fn padded(text: &str, length: usize) -> Datum {
        let characters = if text.is_ascii() { text.len() } else { text.chars().count() };
        Datum::Bpchar(append_spaces(text, length.saturating_sub(characters)))
    }

    /// Converts a value, or the elements of an array, to a type that PostgreSQL represents in the same way. For an
    /// alias of `oid`, the result is a plain `oid`, to which the caller adds the name.
    pub fn relabel(self, target: TypeId) -> Datum {
        let is_oid = || target == TypeId::OID || target.is_oid_alias();
        match (self, target) {
            (Datum::Text(text), TypeId::BPCHAR) => Datum::Bpchar(text),
            (Datum::Bpchar(text), TypeId::TEXT | TypeId::VARCHAR) => Datum::Text(text),
            (Datum::Range(range), TypeId::MULTIRANGE) => Datum::Multirange(range),
            (Datum::Cidr(value), TypeId::INET) => Datum::Inet(value),
            (Datum::Oid(oid) | Datum::NamedOid(oid, _), TypeId::INT4) => Datum::Int4(oid.cast_signed()),
            (Datum::NamedOid(oid, _), _) if is_oid() => Datum::Oid(oid),
            (Datum::Int4(value), _) if is_oid() => Datum::Oid(value.cast_unsigned()),
            (Datum::Array(array), _) => match target.element() {
                Some(element_type) => Datum::Array(array.relabel(element_type)),
                None => Datum::Array(array),
            },
            (value, _) => value,
        }
    }
}

/// Returns the number of characters that the modifier of a string type declares.
fn declared_characters(modifier: i32) -> Option<usize> {
    usize::try_from(modifier.saturating_sub(MODIFIER_OFFSET)).ok()
}

/// Truncates `text` to the declared length. Unless the cast is explicit, only spaces may be removed.
fn fit(text: SmolStr, ty: &Type, explicit: bool) -> Result<SmolStr> {
    let limit = declared_characters(ty.modifier).filter(|limit| *limit < text.len());
    let Some((end, _)) = limit.and_then(|limit| text.char_indices().nth(limit)) else {
        return Ok(text);
    };
    let (kept, excess) = text.split_at(end);
    if explicit || excess.bytes().all(|byte| byte == b' ') {
        return Ok(SmolStr::new(kept));
    }
    Err(Error::new(ErrorKind::StringTooLong, format!("value too long for type {}", ty.base())))
}

/// Appends spaces up to the declared length.
fn pad(text: SmolStr, modifier: i32) -> Result<SmolStr> {
    let missing = declared_characters(modifier).unwrap_or(0).saturating_sub(text.chars().count());
    if missing == 0 {
        return Ok(text);
    }
    check_value_size(text.len() + missing)?;
    Ok(append_spaces(&text, missing))
}

/// The spaces that are added or removed in one step.
const SPACES: &str = "        ";

fn append_spaces(text: &str, count: usize) -> SmolStr {
    let length = text.len() + count;
    let mut padded = String::with_capacity(length + SPACES.len());
    padded.push_str(text);
    while padded.len() < length {
        padded.push_str(SPACES);
    }
    SmolStr::new(&padded[..length])
}

/// Returns a `character` value without its trailing spaces.
pub fn unpadded(mut text: &str) -> &str {
    while let Some(rest) = text.strip_suffix(SPACES) {
        text = rest;
    }
    text.trim_end_matches(' ')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::type_named;
    use crate::types::Settings;

    fn ty(name: &str, arguments: &[i32]) -> Result<Type> {
        Type::from_arguments(type_named(name).expect("known type"), arguments)
    }

    #[test]
    fn padding_of_any_length_is_added_and_removed() {
        for text in ["", "é", "a         b", " a\t"] {
            for count in 0..20 {
                let padded = append_spaces(text, count);
                assert_eq!(padded.as_str(), format!("{text}{}", " ".repeat(count)));
                assert_eq!(unpadded(&padded), text);
            }
        }
    }

    #[test]
    fn names_match_format_type() -> Result<()> {
        let cases: [(&str, &[i32], &str); 8] = [
            ("bpchar", &[], "bpchar"),
            ("_bpchar", &[3], "character(3)[]"),
            ("bit", &[], "\"bit\""),
            ("varbit", &[3], "bit varying(3)"),
            ("numeric", &[10, 2], "numeric(10,2)"),
            ("time", &[3], "time(3) without time zone"),
            ("_timestamptz", &[0], "timestamp(0) with time zone[]"),
            ("oidvector", &[], "oidvector"),
        ];
        for (name, arguments, expected) in cases {
            assert_eq!(ty(name, arguments)?.to_string(), expected);
        }
        Ok(())
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        let state = |name: &str, arguments: &[i32]| ty(name, arguments).map_err(|error| error.kind().sqlstate());
        assert_eq!(state("_int4", &[1]), Err("42601"));
        assert_eq!(state("varchar", &[0]), Err("22023"));
        assert_eq!(state("bit", &[1, 2]), Err("22023"));
    }

    #[test]
    fn supported_types_have_a_variant() -> Result<()> {
        for (name, expected) in [("_regclass", true), ("_record", true), ("int2vector", true), ("_gtsvector", false)] {
            assert_eq!(ty(name, &[])?.is_supported(), expected, "{name}");
        }
        Ok(())
    }

    #[test]
    fn strings_are_padded_and_truncated() -> Result<()> {
        let parse = |text: &str, ty: &Type| Datum::parse(text, ty, &Settings::default()).map_err(|e| e.to_string());
        let varchar = ty("varchar", &[2])?;
        assert_eq!(parse("ä", &ty("bpchar", &[3])?), Ok(Datum::Bpchar("ä  ".into())));
        assert_eq!(parse("äö  ", &varchar), Ok(Datum::from("äö")));
        assert_eq!(parse("äöü", &varchar), Err("value too long for type character varying(2)".to_string()));
        assert_eq!(Datum::from("äöü").with_modifier(&varchar, true)?, Datum::from("äö"));
        assert_eq!(parse(&"ä".repeat(40), &ty("name", &[])?), Ok(Datum::from("ä".repeat(31))));
        Ok(())
    }
}
