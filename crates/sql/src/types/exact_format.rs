//! The format of rows in spill files. Unlike the wire formats, it needs neither the columns' types nor any settings.
//!
//! Invariant: a decoded value is identical to the encoded one. The format never outlives its process.

use super::{
    Array, Bits, Date, Datum, Dimension, EnumValue, Extended, Inet, Interval, JsonPath, Jsonb, Numeric, Ranges, Record,
    RowType, Time, TimeTz, Timestamp, TimestampTz, Uuid,
};
use crate::catalog::TypeId;
use crate::stack;
use atoll_model::binary::{Reader, read_exactly};
use atoll_model::{Error, ErrorKind, Result, UnreadValue};
use std::sync::Arc;

/// A key by which a row is sorted or matched, and the row's values.
pub(crate) type KeyedRow = (Vec<u8>, Vec<Datum>);

/// What is needed to decode a value, apart from its bytes.
#[derive(Clone, PartialEq)]
enum Kind {
    Null,
    Bool,
    Int2,
    Int4,
    Int8,
    Float4,
    Float8,
    Numeric,
    Oid,
    NamedOid,
    Char,
    Text,
    Bpchar,
    Bytea,
    Bits,
    Date,
    Time,
    TimeTz,
    Timestamp,
    TimestampTz,
    Interval,
    Uuid,
    Inet,
    Cidr,
    Json,
    Jsonb,
    JsonPath,
    Enum,
    Range,
    Multirange,
    Extended(TypeId),
    Array(TypeId),
    Vector(TypeId),
    Record(Arc<RowType>),
    Void,
    Unread,
}

impl Kind {
    fn of(value: &Datum) -> Kind {
        match value {
            Datum::Null => Kind::Null,
            Datum::Bool(_) => Kind::Bool,
            Datum::Int2(_) => Kind::Int2,
            Datum::Int4(_) => Kind::Int4,
            Datum::Int8(_) => Kind::Int8,
            Datum::Float4(_) => Kind::Float4,
            Datum::Float8(_) => Kind::Float8,
            Datum::Numeric(_) => Kind::Numeric,
            Datum::Oid(_) => Kind::Oid,
            Datum::NamedOid(..) => Kind::NamedOid,
            Datum::Char(_) => Kind::Char,
            Datum::Text(_) => Kind::Text,
            Datum::Bpchar(_) => Kind::Bpchar,
            Datum::Bytea(_) => Kind::Bytea,
            Datum::Bits(_) => Kind::Bits,
            Datum::Date(_) => Kind::Date,
            Datum::Time(_) => Kind::Time,
            Datum::TimeTz(_) => Kind::TimeTz,
            Datum::Timestamp(_) => Kind::Timestamp,
            Datum::TimestampTz(_) => Kind::TimestampTz,
            Datum::Interval(_) => Kind::Interval,
            Datum::Uuid(_) => Kind::Uuid,
            Datum::Inet(_) => Kind::Inet,
            Datum::Cidr(_) => Kind::Cidr,
            Datum::Json(_) => Kind::Json,
            Datum::Jsonb(_) => Kind::Jsonb,
            Datum::JsonPath(_) => Kind::JsonPath,
            Datum::Enum(_) => Kind::Enum,
            Datum::Range(_) => Kind::Range,
            Datum::Multirange(_) => Kind::Multirange,
            Datum::Extended(value) => Kind::Extended(extended_type(value)),
            Datum::Array(array) if array.is_vector() => Kind::Vector(array.element_type()),
            Datum::Array(array) => Kind::Array(array.element_type()),
            Datum::Record(record) => Kind::Record(Arc::clone(record.row_type())),
            Datum::Void => Kind::Void,
            Datum::Unread(_) => Kind::Unread,
        }
    }
}

fn extended_type(value: &Extended) -> TypeId {
    match value {
        Extended::Citext(_) => TypeId::CITEXT,
        Extended::Hstore(_) => TypeId::HSTORE,
        Extended::Ltree(_) => TypeId::LTREE,
        Extended::Lquery(_) => TypeId::LQUERY,
        Extended::Ltxtquery(_) => TypeId::LTXTQUERY,
        Extended::TsVector(_) => TypeId::TSVECTOR,
        Extended::TsQuery(_) => TypeId::TSQUERY,
        Extended::MacAddress(address) if address.0.len() == 6 => TypeId::MACADDR,
        Extended::MacAddress(_) => TypeId::MACADDR8,
        Extended::Money(_) => TypeId::MONEY,
        Extended::Geometry(shape) => shape.ty(),
        Extended::Point(_) => TypeId::POINT,
        Extended::Tid(_) => TypeId::TID,
        Extended::Lsn(_) => TypeId::PG_LSN,
        Extended::Snapshot(snapshot) => snapshot.ty(),
        Extended::Vector(vector) => vector.ty(),
        Extended::SparseVector(_) => TypeId::SPARSEVEC,
        Extended::Cube(_) => TypeId::CUBE,
    }
}

/// The kinds of the values in some encoded rows. It stays in memory, and each value starts with an index into it.
pub(crate) struct Dictionary(Vec<Kind>);

impl Dictionary {
    /// Encodes rows, and returns the dictionary that decodes them.
    pub fn encode(rows: &[KeyedRow]) -> (Vec<u8>, Dictionary) {
        let mut encoder = Encoder::default();
        encoder.number(rows.len());
        for (key, values) in rows {
            encoder.bytes(key);
            encoder.values(values);
        }
        (encoder.out, Dictionary(encoder.kinds))
    }

    pub fn decode(&self, bytes: &[u8]) -> Result<Vec<KeyedRow>> {
        let mut decoder = Decoder { input: Reader::new(bytes), kinds: &self.0 };
        let mut rows = Vec::new();
        for _ in 0..decoder.number()? {
            rows.push((decoder.bytes()?.to_vec(), decoder.values()?));
        }
        decoder.input.finish().map(|()| rows)
    }
}

/// Encodes single rows, which share one dictionary. It must stay in memory until they are decoded.
#[derive(Clone, Default)]
pub struct ExactFormat(Encoder);

impl ExactFormat {
    /// Appends the bytes of a row.
    pub fn encode(&mut self, values: &[Datum], out: &mut Vec<u8>) {
        std::mem::swap(&mut self.0.out, out);
        self.0.values(values);
        std::mem::swap(&mut self.0.out, out);
    }

    /// Reads a row, and moves `bytes` beyond it.
    ///
    /// # Errors
    /// `Io` if the bytes are damaged.
    pub fn decode(&self, bytes: &mut &[u8]) -> Result<Vec<Datum>> {
        let input: &[u8] = bytes;
        let mut decoder = Decoder { input: Reader::new(input), kinds: &self.0.kinds };
        let unreadable = |cause: Error| Error::new(ErrorKind::Io, format!("could not read spill file: {cause}"));
        let values = decoder.values().map_err(unreadable)?;
        let length = input.len() - decoder.input.remaining();
        *bytes = &bytes[length..];
        Ok(values)
    }
}

#[derive(Clone, Default)]
struct Encoder {
    out: Vec<u8>,
    kinds: Vec<Kind>,
    scratch: Vec<u8>,
}

impl Encoder {
    /// Writes seven bits in each byte. The highest bit is set in all bytes but the last.
    fn number(&mut self, mut number: usize) {
        while number >= 0x80 {
            self.out.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.out.push(number as u8);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len());
        self.out.extend_from_slice(bytes);
    }

    fn values(&mut self, values: &[Datum]) {
        self.number(values.len());
        values.iter().for_each(|value| self.value(value));
    }

    fn value(&mut self, value: &Datum) {
        let kind = Kind::of(value);
        let index = self.kinds.iter().position(|known| *known == kind).unwrap_or(self.kinds.len());
        if index == self.kinds.len() {
            self.kinds.push(kind);
        }
        self.number(index);
        match value {
            Datum::Null | Datum::Void => {}
            Datum::Unread(unread) => {
                self.bytes(&unread.bytes.to_be_bytes());
                self.bytes(&unread.characters.to_be_bytes());
                self.bytes(&unread.checksum.to_be_bytes());
            }
            Datum::NamedOid(oid, name) => {
                self.bytes(&oid.to_be_bytes());
                self.bytes(name.as_bytes());
            }
            // The wire format rejects some offsets that AT TIME ZONE can produce.
            Datum::TimeTz(value) => {
                self.value(&Datum::Time(value.time));
                self.bytes(&value.offset.to_be_bytes());
            }
            Datum::Enum(value) => {
                self.integers(value.rank());
                self.bytes(value.label().as_bytes());
                self.bytes(value.stored_label().as_bytes());
            }
            Datum::Range(ranges) | Datum::Multirange(ranges) => self.values(&ranges.to_cuts()),
            Datum::Array(array) => {
                let bounds: Vec<i32> = array.dimensions().iter().flat_map(|it| [it.lower, it.length]).collect();
                self.integers(&bounds);
                self.values(array.elements());
            }
            Datum::Record(record) => stack::grow(|| self.values(record.values())),
            _ => {
                let mut bytes = std::mem::take(&mut self.scratch);
                bytes.clear();
                value.encode(&mut bytes);
                self.bytes(&bytes);
                self.scratch = bytes;
            }
        }
    }

    fn integers(&mut self, integers: &[i32]) {
        self.number(integers.len());
        self.out.extend(integers.iter().flat_map(|integer| integer.to_be_bytes()));
    }
}

struct Decoder<'a> {
    input: Reader<'a>,
    kinds: &'a [Kind],
}

impl<'a> Decoder<'a> {
    fn number(&mut self) -> Result<usize> {
        let mut number = 0;
        for shift in (0..usize::BITS).step_by(7) {
            let [byte] = self.input.array::<1>()?;
            number |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(malformed())
    }

    fn bytes(&mut self) -> Result<&'a [u8]> {
        let length = self.number()?;
        self.input.take(length)
    }

    fn fixed<const N: usize>(&mut self) -> Result<[u8; N]> {
        read_exactly(self.bytes()?)
    }

    fn text(&mut self) -> Result<&'a str> {
        std::str::from_utf8(self.bytes()?).map_err(|_| malformed())
    }

    fn integers(&mut self) -> Result<Vec<i32>> {
        let count = self.number()?;
        (0..count).map(|_| self.input.i32()).collect()
    }

    fn values(&mut self) -> Result<Vec<Datum>> {
        let count = self.number()?;
        let mut values = Vec::new();
        values.try_reserve_exact(count).map_err(|_| malformed())?;
        for _ in 0..count {
            values.push(self.value()?);
        }
        Ok(values)
    }

    fn value(&mut self) -> Result<Datum> {
        let kinds = self.kinds;
        let index = self.number()?;
        Ok(match kinds.get(index).ok_or_else(malformed)? {
            Kind::Null => Datum::Null,
            Kind::Unread => {
                let bytes = u32::from_be_bytes(self.fixed()?);
                let characters = u32::from_be_bytes(self.fixed()?);
                Datum::Unread(UnreadValue { bytes, characters, checksum: u64::from_be_bytes(self.fixed()?) })
            }
            Kind::Bool => Datum::Bool(u8::from_be_bytes(self.fixed()?) != 0),
            Kind::Int2 => Datum::Int2(i16::from_be_bytes(self.fixed()?)),
            Kind::Int4 => Datum::Int4(i32::from_be_bytes(self.fixed()?)),
            Kind::Int8 => Datum::Int8(i64::from_be_bytes(self.fixed()?)),
            Kind::Float4 => Datum::Float4(f32::from_be_bytes(self.fixed()?)),
            Kind::Float8 => Datum::Float8(f64::from_be_bytes(self.fixed()?)),
            Kind::Numeric => Datum::Numeric(Numeric::decode(self.bytes()?)?),
            Kind::Oid => Datum::Oid(u32::from_be_bytes(self.fixed()?)),
            Kind::NamedOid => Datum::NamedOid(u32::from_be_bytes(self.fixed()?), self.text()?.into()),
            Kind::Char => Datum::Char(u8::from_be_bytes(self.fixed()?)),
            Kind::Text => Datum::Text(self.text()?.into()),
            Kind::Bpchar => Datum::Bpchar(self.text()?.into()),
            Kind::Bytea => Datum::Bytea(self.bytes()?.into()),
            Kind::Bits => Datum::Bits(Bits::decode(self.bytes()?)?),
            Kind::Date => Datum::Date(Date::decode(self.bytes()?)?),
            Kind::Time => Datum::Time(Time::decode(self.bytes()?)?),
            Kind::TimeTz => {
                let time = self.value()?.get::<Time>()?;
                Datum::TimeTz(TimeTz { time, offset: i32::from_be_bytes(self.fixed()?) })
            }
            Kind::Timestamp => Datum::Timestamp(Timestamp::decode(self.bytes()?)?),
            Kind::TimestampTz => Datum::TimestampTz(TimestampTz::decode(self.bytes()?)?),
            Kind::Interval => Datum::Interval(Interval::decode(self.bytes()?)?),
            Kind::Uuid => Datum::Uuid(Uuid::decode(self.bytes()?)?),
            Kind::Inet => Datum::Inet(Inet::decode(self.bytes()?, false)?),
            Kind::Cidr => Datum::Cidr(Inet::decode(self.bytes()?, true)?),
            Kind::Json => Datum::Json(self.text()?.into()),
            Kind::Jsonb => Datum::Jsonb(Jsonb::decode(self.bytes()?)?),
            Kind::JsonPath => Datum::JsonPath(JsonPath::decode(self.bytes()?)?),
            Kind::Enum => Datum::Enum(EnumValue::new(&self.integers()?, self.text()?, self.text()?)),
            Kind::Range => Datum::Range(Ranges::from_cuts(&self.values()?)?),
            Kind::Multirange => Datum::Multirange(Ranges::from_cuts(&self.values()?)?),
            Kind::Extended(ty) => Extended::decode(self.bytes()?, *ty)?,
            Kind::Array(element) => Datum::Array(Array::new(*element, self.dimensions()?, self.values()?)?),
            Kind::Vector(element) => {
                self.dimensions()?;
                Datum::Array(Array::vector(*element, self.values()?))
            }
            Kind::Record(row_type) => Datum::Record(Record::new(Arc::clone(row_type), stack::grow(|| self.values())?)),
            Kind::Void => Datum::Void,
        })
    }

    fn dimensions(&mut self) -> Result<Vec<Dimension>> {
        let bounds = self.integers()?;
        Ok(bounds.as_chunks::<2>().0.iter().map(|&[lower, length]| Dimension { lower, length }).collect())
    }
}

fn malformed() -> Error {
    Error::internal("malformed row")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::type_named;
    use crate::types::{Field, Settings, Type};

    const BUILT_IN: &[(&str, &[&str])] = &[
        ("bool", &["t", "f"]),
        ("int2", &["-32768"]),
        ("int4", &["-1"]),
        ("int8", &["9223372036854775807"]),
        ("float4", &["-0", "1e-30"]),
        ("float8", &["-0", "-Infinity", "0.1"]),
        ("numeric", &["0.000", "1.50", "-1e100", "1e-300", "NaN", "-Infinity"]),
        ("oid", &["4294967295"]),
        ("char", &["x"]),
        ("text", &["", "é "]),
        ("bpchar", &["a  "]),
        ("bytea", &["\\x00ff"]),
        ("varbit", &["", "101"]),
        ("date", &["0044-03-15 BC", "infinity"]),
        ("time", &["24:00"]),
        ("timetz", &["10:00-03:30"]),
        ("timestamp", &["2024-01-01 10:00:00.000001", "-infinity"]),
        ("timestamptz", &["2024-01-01 10:00+02"]),
        ("interval", &["1 mon -30 days 25:00"]),
        ("uuid", &["a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"]),
        ("inet", &["10.1.2.3/8", "::1"]),
        ("cidr", &["10.1/16"]),
        ("json", &["{ \"a\":1, \"a\":2 }"]),
        ("jsonb", &["{\"a\": [1.10, null, \"\\n\"]}"]),
        ("jsonpath", &["strict $.a[*] ? (@ > 1.0)"]),
        ("numrange", &["empty", "(1.0,2.00]", "(,)"]),
        ("int4multirange", &["{}", "{[1,3),[7,)}"]),
        ("_int4", &["{}", "[0:1][-1:-1]={{1},{NULL}}"]),
        ("int2vector", &["1 2"]),
    ];

    const EXTENDED: &[(TypeId, &str)] = &[
        (TypeId::CITEXT, "Ab"),
        (TypeId::HSTORE, "a=>1,b=>NULL"),
        (TypeId::LTREE, "a.b"),
        (TypeId::LQUERY, "a.*"),
        (TypeId::LTXTQUERY, "a & b"),
        (TypeId::TSVECTOR, "a:1A,2 b"),
        (TypeId::TSQUERY, "a:*B & (b <2> !c)"),
        (TypeId::MACADDR, "08:00:2b:01:02:03"),
        (TypeId::MACADDR8, "08:00:2b:01:02:03:04:05"),
        (TypeId::MONEY, "-1.25"),
        (TypeId::POINT, "(0.1,-0)"),
        (TypeId::CUBE, "(2,-0),(1,0.1)"),
        (TypeId::TID, "(1,2)"),
        (TypeId::PG_LSN, "1/A"),
        (TypeId::PG_SNAPSHOT, "3:9:4,5"),
        (TypeId::TXID_SNAPSHOT, "3:3:"),
    ];

    fn record(name: &str, value: Datum) -> Datum {
        let field = Field { name: name.into(), ty: TypeId::RECORD.into() };
        Record::new(Arc::new(RowType::new(vec![field])), vec![value]).into()
    }

    #[test]
    fn every_value_is_decoded_exactly() -> Result<()> {
        let label = Datum::Enum(EnumValue::new(&[1, -2], "new", "old"));
        let mut values = vec![Datum::Null, Datum::Void, Datum::NamedOid(7, "t".into()), "x".repeat(20_000).into()];
        values.push(Datum::TimeTz(TimeTz { time: Time::from_micros(1)?, offset: 100 * 3600 }));
        values.push(Array::from_elements(TypeId::ENUM, vec![label]).into());
        values.extend([record("a", Datum::Null), record("b", record("a", Datum::Int2(1)))]);
        for (name, texts) in BUILT_IN {
            let ty = Type::from(type_named(name).expect("a known type"));
            for text in *texts {
                values.push(Datum::parse(text, &ty, &Settings::default())?);
            }
        }
        for (ty, text) in EXTENDED {
            values.push(Extended::parse(text, *ty)?);
        }
        let rows = vec![(vec![0, 255], values), (Vec::new(), Vec::new())];
        let (bytes, dictionary) = Dictionary::encode(&rows);
        let decoded = dictionary.decode(&bytes)?;
        assert_eq!(decoded, rows);
        // Equality ignores the sign of zero.
        assert_eq!(Dictionary::encode(&decoded).0, bytes);
        assert!(dictionary.decode(&bytes[..bytes.len() - 1]).is_err());
        Ok(())
    }
}
