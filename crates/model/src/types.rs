//! SQL types, their Arrow representations and their PostgreSQL names.
//!
//! Invariant: [`SqlType::arrow`] combined with the field metadata [`TYPE_METADATA_KEY`] is injective, so the SQL type
//! of a result column can always be recovered from its Arrow field.
//!
//! `uuid`, `inet`, `json` and `jsonb` are represented as canonical text. For `uuid`, the byte order and equality of the
//! text match those of the type. For `json`, PostgreSQL defines neither.

mod stored;

use arrow_schema::{DataType, Field, TimeUnit};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// The Arrow field metadata key that holds the name of a [`SqlType`] when the Arrow type alone is ambiguous.
pub const TYPE_METADATA_KEY: &str = "atoll.type";

/// The maximum fractional-second precision of a time or timestamp.
pub const MAX_SECOND_DIGITS: u8 = 6;

/// The scale of a `numeric` that is declared without a precision.
pub const UNCONSTRAINED_SCALE: i8 = 10;

/// The SQL type of a column, parameter or result.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(remote = "Self")] // The `stored` module implements the serialized form.
pub enum SqlType {
    /// `boolean`
    Bool,
    /// `smallint`
    Int2,
    /// `integer`
    Int4,
    /// `bigint`
    Int8,
    /// `real`
    Float4,
    /// `double precision`
    Float8,
    /// `numeric(precision, scale)`. `None` means unconstrained, which is represented with precision 38 and scale
    /// [`UNCONSTRAINED_SCALE`].
    Numeric(Option<(u8, i8)>),
    /// `text`
    Text,
    /// `varchar(n)`, n in characters.
    Varchar(Option<u32>),
    /// `char(n)`, n in characters. Stored without padding, which PostgreSQL ignores in comparisons.
    Char(u32),
    /// `bytea`
    Bytea,
    /// `date`: days since 1970-01-01.
    Date,
    /// `time(p)`: microseconds since midnight, rounded to p fractional digits. `None` means the maximum of 6.
    Time(Option<u8>),
    /// `timestamp(p)`: microseconds since 1970-01-01 00:00, rounded to p fractional digits.
    Timestamp(Option<u8>),
    /// `timestamptz(p)`: microseconds since 1970-01-01 00:00 UTC, rounded to p fractional digits.
    TimestampTz(Option<u8>),
    /// `interval`: months, days and nanoseconds in Arrow, and text in rows.
    Interval,
    /// `uuid`: canonical lower-case text.
    Uuid,
    /// `json`: verbatim text.
    Json,
    /// `jsonb`: normalised text.
    Jsonb,
    /// `inet`: canonical text.
    Inet,
    /// An array with the given element type.
    Array(Box<SqlType>),
    /// A column type without the limits of `Numeric`, `Interval`, `Jsonb` and `Array`. Parameters and results have its
    /// [base](SqlType::base) type.
    Exact(ExactType),
}

/// A type whose values are stored as canonical text.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum ExactType {
    /// `numeric` with an optional precision and scale. Without them, each value has its own scale.
    Numeric(Option<(u16, i16)>),
    /// `interval`, compared by its length.
    Interval,
    /// `jsonb`, with PostgreSQL's equality and order.
    Jsonb,
    /// An array with up to six dimensions and any lower bounds. The element type is not an array.
    Array(Box<SqlType>),
}

impl SqlType {
    /// Returns true for both column types of `jsonb`.
    pub fn is_jsonb(&self) -> bool {
        matches!(self, SqlType::Jsonb | SqlType::Exact(ExactType::Jsonb))
    }

    /// Returns true if every value of this type is a value of `wider`, with the same stored form.
    pub fn widens_to(&self, wider: &SqlType) -> bool {
        match (self, wider) {
            (SqlType::Text | SqlType::Varchar(_), SqlType::Text | SqlType::Varchar(None)) => true,
            (SqlType::Varchar(Some(old)), SqlType::Varchar(Some(new))) => old <= new,
            (SqlType::Numeric(Some(old)), SqlType::Numeric(Some(new))) => old.0 <= new.0 && old.1 == new.1,
            (SqlType::Time(old), SqlType::Time(new))
            | (SqlType::Timestamp(old), SqlType::Timestamp(new))
            | (SqlType::TimestampTz(old), SqlType::TimestampTz(new)) => old.unwrap_or(6) <= new.unwrap_or(6),
            _ => self == wider,
        }
    }

    /// Returns true for [`SqlType::Exact`].
    pub fn is_exact(&self) -> bool {
        matches!(self, SqlType::Exact(_))
    }

    /// Returns the exact counterpart of this type, or the type itself if it needs none.
    pub fn exact(&self) -> SqlType {
        SqlType::Exact(match self {
            SqlType::Numeric(None) => ExactType::Numeric(None),
            SqlType::Interval => ExactType::Interval,
            SqlType::Jsonb => ExactType::Jsonb,
            SqlType::Array(item) => match item.exact() {
                SqlType::Exact(array @ ExactType::Array(_)) => array,
                item => ExactType::Array(Box::new(item)),
            },
            other => return other.clone(),
        })
    }

    /// Returns the limited counterpart of an exact type, or any other type itself.
    pub fn base(&self) -> SqlType {
        match self {
            SqlType::Exact(exact) => exact.base(),
            other => other.clone(),
        }
    }

    /// Returns true for `char(n)` and its arrays.
    pub fn is_char(&self) -> bool {
        match self {
            SqlType::Array(element) | SqlType::Exact(ExactType::Array(element)) => element.is_char(),
            other => matches!(other, SqlType::Char(_)),
        }
    }

    /// Returns true for the types of points in time.
    pub fn is_date_or_timestamp(&self) -> bool {
        matches!(self.base(), SqlType::Date | SqlType::Timestamp(_) | SqlType::TimestampTz(_))
    }

    /// Returns true if the embedded store can restore a value from its key. The key of -0 or of 1.50 stands for several.
    pub fn has_decodable_keys(&self) -> bool {
        use SqlType::{Array, Exact, Float4, Float8, Interval};
        !matches!(self, Float4 | Float8 | Interval | Array(_) | Exact(_))
    }

    /// Returns true if values of this type are represented as [`Value::Text`](crate::Value::Text).
    pub fn has_text_values(&self) -> bool {
        matches!(
            self,
            SqlType::Text
                | SqlType::Varchar(_)
                | SqlType::Char(_)
                | SqlType::Uuid
                | SqlType::Json
                | SqlType::Jsonb
                | SqlType::Inet
                | SqlType::Interval
        )
    }

    /// Returns the Arrow type that represents this type.
    pub fn arrow(&self) -> DataType {
        match self {
            SqlType::Bool => DataType::Boolean,
            SqlType::Int2 => DataType::Int16,
            SqlType::Int4 => DataType::Int32,
            SqlType::Int8 => DataType::Int64,
            SqlType::Float4 => DataType::Float32,
            SqlType::Float8 => DataType::Float64,
            SqlType::Numeric(Some((p, s))) => DataType::Decimal128(*p, *s),
            SqlType::Numeric(None) => DataType::Decimal128(38, UNCONSTRAINED_SCALE),
            SqlType::Text
            | SqlType::Varchar(_)
            | SqlType::Char(_)
            | SqlType::Uuid
            | SqlType::Json
            | SqlType::Jsonb
            | SqlType::Inet
            | SqlType::Exact(_) => DataType::Utf8,
            SqlType::Bytea => DataType::Binary,
            SqlType::Date => DataType::Date32,
            SqlType::Time(_) => DataType::Time64(TimeUnit::Microsecond),
            SqlType::Timestamp(_) => DataType::Timestamp(TimeUnit::Microsecond, None),
            SqlType::TimestampTz(_) => DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())),
            SqlType::Interval => DataType::Interval(arrow_schema::IntervalUnit::MonthDayNano),
            SqlType::Array(item) => DataType::List(Arc::new(Field::new("item", item.arrow(), true))),
        }
    }

    /// Returns an Arrow field of this type, with the metadata that [`SqlType::of_field`] needs to recover it.
    pub fn field(&self, name: &str, nullable: bool) -> Field {
        let field = Field::new(name, self.arrow(), nullable);
        match self {
            SqlType::Numeric(None)
            | SqlType::Varchar(_)
            | SqlType::Char(_)
            | SqlType::Time(Some(_))
            | SqlType::Timestamp(Some(_))
            | SqlType::TimestampTz(Some(_))
            | SqlType::Uuid
            | SqlType::Json
            | SqlType::Jsonb
            | SqlType::Inet
            | SqlType::Array(_) => field.with_metadata([(TYPE_METADATA_KEY.to_string(), self.to_string())]),
            // The name would not distinguish an exact type from its base type.
            SqlType::Exact(exact) => {
                field.with_metadata([(TYPE_METADATA_KEY.to_string(), serde_json::json!(exact).to_string())])
            }
            _ => field,
        }
    }

    /// Returns the SQL type of an Arrow field, or `None` if its Arrow type has no SQL equivalent.
    pub fn of_field(field: &Field) -> Option<SqlType> {
        let parse =
            |name: &String| SqlType::parse(name).or_else(|| serde_json::from_str(name).ok().map(SqlType::Exact));
        if let Some(ty) = field.metadata().get(TYPE_METADATA_KEY).and_then(parse)
            && ty.arrow() == *field.data_type()
        {
            return Some(ty);
        }
        Self::of_arrow(field.data_type())
    }

    /// Returns the default SQL type for an Arrow type without metadata.
    pub fn of_arrow(ty: &DataType) -> Option<SqlType> {
        Some(match ty {
            DataType::Boolean => SqlType::Bool,
            DataType::Int8 | DataType::Int16 | DataType::UInt8 => SqlType::Int2,
            DataType::Int32 | DataType::UInt16 => SqlType::Int4,
            DataType::Int64 | DataType::UInt32 | DataType::UInt64 => SqlType::Int8,
            DataType::Float16 | DataType::Float32 => SqlType::Float4,
            DataType::Float64 => SqlType::Float8,
            // No representable value has more than 38 digits.
            DataType::Decimal128(p, s) | DataType::Decimal256(p, s) => {
                SqlType::Numeric(Some(((*p).min(38), (*s).min(38))))
            }
            DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View | DataType::Null => SqlType::Text,
            DataType::Binary | DataType::LargeBinary | DataType::BinaryView | DataType::FixedSizeBinary(_) => {
                SqlType::Bytea
            }
            DataType::Date32 | DataType::Date64 => SqlType::Date,
            DataType::Time32(_) | DataType::Time64(_) => SqlType::Time(None),
            DataType::Timestamp(_, None) => SqlType::Timestamp(None),
            DataType::Timestamp(_, Some(_)) => SqlType::TimestampTz(None),
            DataType::Interval(_) | DataType::Duration(_) => SqlType::Interval,
            DataType::List(f) | DataType::LargeList(f) | DataType::FixedSizeList(f, _) => {
                SqlType::Array(Box::new(Self::of_field(f)?))
            }
            DataType::Dictionary(_, v) => Self::of_arrow(v)?,
            _ => return None,
        })
    }

    /// Returns the declared fractional-second precision of a time or timestamp type.
    pub fn second_digits(&self) -> Option<u8> {
        match self {
            SqlType::Time(digits) | SqlType::Timestamp(digits) | SqlType::TimestampTz(digits) => *digits,
            _ => None,
        }
    }

    /// Returns this type without its fractional-second precision. Literals and parameters that are compared with a
    /// value use this type so that they are not rounded.
    pub fn without_second_digits(&self) -> SqlType {
        match self {
            SqlType::Time(_) => SqlType::Time(None),
            SqlType::Timestamp(_) => SqlType::Timestamp(None),
            SqlType::TimestampTz(_) => SqlType::TimestampTz(None),
            SqlType::Array(item) => SqlType::Array(Box::new(item.without_second_digits())),
            SqlType::Exact(ExactType::Array(item)) => {
                SqlType::Exact(ExactType::Array(Box::new(item.without_second_digits())))
            }
            other => other.clone(),
        }
    }

    /// Returns the type of a parameter that is compared with a value of this type. It has no modifiers, so the search
    /// value is neither rounded nor truncated.
    pub fn parameter_type(&self) -> SqlType {
        match self {
            SqlType::Numeric(_) => SqlType::Numeric(None),
            SqlType::Varchar(_) | SqlType::Char(_) => SqlType::Text,
            SqlType::Array(item) => SqlType::Array(Box::new(item.parameter_type())),
            SqlType::Exact(exact) => exact.base().parameter_type(),
            other => other.without_second_digits(),
        }
    }

    /// Returns true if both types have the same set of values, as `timestamp(6)` and `timestamp` do.
    pub fn has_same_values_as(&self, other: &SqlType) -> bool {
        let digits = |ty: &SqlType| ty.second_digits().unwrap_or(MAX_SECOND_DIGITS);
        match (self, other) {
            (SqlType::Array(a), SqlType::Array(b))
            | (SqlType::Exact(ExactType::Array(a)), SqlType::Exact(ExactType::Array(b))) => a.has_same_values_as(b),
            _ => digits(self) == digits(other) && self.without_second_digits() == other.without_second_digits(),
        }
    }

    /// Returns the type's PostgreSQL OID.
    pub fn pg_oid(&self) -> u32 {
        match self {
            SqlType::Bool => 16,
            SqlType::Int2 => 21,
            SqlType::Int4 => 23,
            SqlType::Int8 => 20,
            SqlType::Float4 => 700,
            SqlType::Float8 => 701,
            SqlType::Numeric(_) => 1700,
            SqlType::Text => 25,
            SqlType::Varchar(_) => 1043,
            SqlType::Char(_) => 1042,
            SqlType::Bytea => 17,
            SqlType::Date => 1082,
            SqlType::Time(_) => 1083,
            SqlType::Timestamp(_) => 1114,
            SqlType::TimestampTz(_) => 1184,
            SqlType::Interval => 1186,
            SqlType::Uuid => 2950,
            SqlType::Json => 114,
            SqlType::Jsonb => 3802,
            SqlType::Inet => 869,
            SqlType::Exact(exact) => exact.base().pg_oid(),
            SqlType::Array(item) => match item.base() {
                SqlType::Bool => 1000,
                SqlType::Int2 => 1005,
                SqlType::Int4 => 1007,
                SqlType::Int8 => 1016,
                SqlType::Float4 => 1021,
                SqlType::Float8 => 1022,
                SqlType::Numeric(_) => 1231,
                SqlType::Varchar(_) => 1015,
                SqlType::Char(_) => 1014,
                SqlType::Bytea => 1001,
                SqlType::Date => 1182,
                SqlType::Time(_) => 1183,
                SqlType::Timestamp(_) => 1115,
                SqlType::TimestampTz(_) => 1185,
                SqlType::Interval => 1187,
                SqlType::Uuid => 2951,
                SqlType::Json => 199,
                SqlType::Jsonb => 3807,
                SqlType::Inet => 1041,
                SqlType::Text | SqlType::Array(_) | SqlType::Exact(_) => 1009,
            },
        }
    }

    /// Returns the type with this PostgreSQL OID, as declared by a client for a parameter.
    pub fn from_pg_oid(oid: u32) -> Option<SqlType> {
        const SCALARS: [SqlType; 20] = [
            SqlType::Bool,
            SqlType::Int2,
            SqlType::Int4,
            SqlType::Int8,
            SqlType::Float4,
            SqlType::Float8,
            SqlType::Numeric(None),
            SqlType::Text,
            SqlType::Varchar(None),
            SqlType::Char(1),
            SqlType::Bytea,
            SqlType::Date,
            SqlType::Time(None),
            SqlType::Timestamp(None),
            SqlType::TimestampTz(None),
            SqlType::Interval,
            SqlType::Uuid,
            SqlType::Json,
            SqlType::Jsonb,
            SqlType::Inet,
        ];
        // Drivers send 705 (`unknown`), 19 (`name`) and 2205 (`regclass`), which are treated as text.
        if matches!(oid, 705 | 19 | 2205) {
            return Some(SqlType::Text);
        }
        SCALARS
            .iter()
            .find(|t| t.pg_oid() == oid)
            .cloned()
            .or_else(|| SCALARS.iter().map(|t| SqlType::Array(Box::new(t.clone()))).find(|t| t.pg_oid() == oid))
    }

    /// Parses a type name in the form that [`fmt::Display`] prints, or a common alias.
    pub fn parse(name: &str) -> Option<SqlType> {
        let name = name.trim().to_ascii_lowercase();
        if let Some(item) = name.strip_suffix("[]") {
            return Some(SqlType::Array(Box::new(Self::parse(item)?)));
        }
        // Text after the modifiers is part of the name, as in `timestamp(3) with time zone`.
        let (base, args) = match name.split_once('(') {
            Some((base, rest)) => {
                let (args, suffix) = rest.split_once(')')?;
                let args: Option<Vec<i64>> = args.split(',').map(|a| a.trim().parse().ok()).collect();
                (format!("{} {}", base.trim(), suffix.trim()), args?)
            }
            None => (name, vec![]),
        };
        let digits = |args: &[i64]| match args {
            [] => Some(None),
            [p] => u8::try_from((*p).min(MAX_SECOND_DIGITS.into())).ok().map(Some),
            _ => None,
        };
        Some(match (base.trim(), args.as_slice()) {
            ("boolean" | "bool", []) => SqlType::Bool,
            ("smallint" | "int2", []) => SqlType::Int2,
            ("integer" | "int" | "int4", []) => SqlType::Int4,
            ("bigint" | "int8", []) => SqlType::Int8,
            ("real" | "float4", []) => SqlType::Float4,
            ("double precision" | "float8" | "float", []) => SqlType::Float8,
            ("numeric" | "decimal", []) => SqlType::Numeric(None),
            ("numeric" | "decimal", [p]) => SqlType::Numeric(Some((u8::try_from(*p).ok()?, 0))),
            ("numeric" | "decimal", [p, s]) => SqlType::Numeric(Some((u8::try_from(*p).ok()?, i8::try_from(*s).ok()?))),
            ("text" | "name" | "regclass", []) => SqlType::Text,
            ("character varying" | "varchar", []) => SqlType::Varchar(None),
            ("character varying" | "varchar", [n]) => SqlType::Varchar(Some(u32::try_from(*n).ok()?)),
            ("character" | "char" | "bpchar", []) => SqlType::Char(1),
            ("character" | "char" | "bpchar", [n]) => SqlType::Char(u32::try_from(*n).ok()?),
            ("bytea", []) => SqlType::Bytea,
            ("date", []) => SqlType::Date,
            ("time" | "time without time zone", p) => SqlType::Time(digits(p)?),
            ("timestamp" | "timestamp without time zone", p) => SqlType::Timestamp(digits(p)?),
            ("timestamptz" | "timestamp with time zone", p) => SqlType::TimestampTz(digits(p)?),
            ("interval", _) => SqlType::Interval,
            ("uuid", []) => SqlType::Uuid,
            ("json", []) => SqlType::Json,
            ("jsonb", []) => SqlType::Jsonb,
            ("inet", []) => SqlType::Inet,
            _ => return None,
        })
    }
}

impl fmt::Display for SqlType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SqlType::Bool => f.write_str("boolean"),
            SqlType::Int2 => f.write_str("smallint"),
            SqlType::Int4 => f.write_str("integer"),
            SqlType::Int8 => f.write_str("bigint"),
            SqlType::Float4 => f.write_str("real"),
            SqlType::Float8 => f.write_str("double precision"),
            SqlType::Numeric(None) => f.write_str("numeric"),
            SqlType::Numeric(Some((p, s))) => write!(f, "numeric({p},{s})"),
            SqlType::Text => f.write_str("text"),
            SqlType::Varchar(None) => f.write_str("character varying"),
            SqlType::Varchar(Some(n)) => write!(f, "character varying({n})"),
            SqlType::Char(n) => write!(f, "character({n})"),
            SqlType::Bytea => f.write_str("bytea"),
            SqlType::Date => f.write_str("date"),
            SqlType::Time(None) => f.write_str("time without time zone"),
            SqlType::Time(Some(p)) => write!(f, "time({p}) without time zone"),
            SqlType::Timestamp(None) => f.write_str("timestamp without time zone"),
            SqlType::Timestamp(Some(p)) => write!(f, "timestamp({p}) without time zone"),
            SqlType::TimestampTz(None) => f.write_str("timestamp with time zone"),
            SqlType::TimestampTz(Some(p)) => write!(f, "timestamp({p}) with time zone"),
            SqlType::Interval => f.write_str("interval"),
            SqlType::Uuid => f.write_str("uuid"),
            SqlType::Json => f.write_str("json"),
            SqlType::Jsonb => f.write_str("jsonb"),
            SqlType::Inet => f.write_str("inet"),
            SqlType::Array(item) => write!(f, "{item}[]"),
            SqlType::Exact(exact) => write!(f, "{exact}"),
        }
    }
}

impl ExactType {
    /// Returns the type that represents the same PostgreSQL type in parameters and results.
    pub fn base(&self) -> SqlType {
        match self {
            ExactType::Numeric(limits) => SqlType::Numeric(limits.and_then(|(precision, scale)| {
                (precision <= 38 && (0..=precision as i16).contains(&scale)).then_some((precision as u8, scale as i8))
            })),
            ExactType::Interval => SqlType::Interval,
            ExactType::Jsonb => SqlType::Jsonb,
            ExactType::Array(item) => SqlType::Array(Box::new(item.base())),
        }
    }
}

impl fmt::Display for ExactType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExactType::Numeric(Some((precision, scale))) => write!(f, "numeric({precision},{scale})"),
            ExactType::Array(item) => write!(f, "{item}[]"),
            other => write!(f, "{}", other.base()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_type_names_include_precision() {
        for (name, ty) in [
            ("time without time zone", SqlType::Time(None)),
            ("time(0) without time zone", SqlType::Time(Some(0))),
            ("timestamp(3) without time zone", SqlType::Timestamp(Some(3))),
            ("timestamp(6) with time zone", SqlType::TimestampTz(Some(6))),
            ("timestamp(0) without time zone[]", SqlType::Array(Box::new(SqlType::Timestamp(Some(0))))),
        ] {
            assert_eq!(ty.to_string(), name);
            assert_eq!(SqlType::parse(name), Some(ty.clone()));
            assert_eq!(SqlType::of_field(&ty.field("x", true)), Some(ty.clone()));
        }
        for (name, ty) in [
            ("TIMESTAMPTZ(2)", Some(SqlType::TimestampTz(Some(2)))),
            ("timestamp (9)", Some(SqlType::Timestamp(Some(6)))),
            ("time(1)", Some(SqlType::Time(Some(1)))),
            ("timestamp(-1)", None),
            ("timestamp(1,2)", None),
            ("timestamp(1) with", None),
            ("time(1) with time zone", None),
            ("varchar(3) without time zone", None),
        ] {
            assert_eq!(SqlType::parse(name), ty, "{name}");
        }
        assert!(SqlType::Timestamp(None).field("x", true).metadata().is_empty());
    }

    #[test]
    fn maximum_precision_equals_unspecified_precision() {
        assert!(SqlType::Time(Some(6)).has_same_values_as(&SqlType::Time(None)));
        assert!(!SqlType::Time(Some(5)).has_same_values_as(&SqlType::Time(None)));
        assert!(!SqlType::Timestamp(Some(3)).has_same_values_as(&SqlType::TimestampTz(Some(3))));
        assert!(SqlType::Text.has_same_values_as(&SqlType::Text));
        assert!(!SqlType::Varchar(Some(3)).has_same_values_as(&SqlType::Varchar(Some(4))));
        let array_of = |ty: SqlType| SqlType::Array(Box::new(ty));
        assert!(array_of(SqlType::Timestamp(None)).has_same_values_as(&array_of(SqlType::Timestamp(Some(6)))));
        assert!(!array_of(SqlType::Timestamp(None)).has_same_values_as(&array_of(SqlType::Timestamp(Some(2)))));
    }
}
