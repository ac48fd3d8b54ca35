//! The types that are stored, and passed to listeners, as their text.
//!
//! Invariant: stored text does not depend on the session, and stays readable after any change of its type.

use super::{STORED_FORM, array_element, carrier, from_stored, is_oid, stored_type, to_stored};
use atoll_model::datetime::XmlInput;
use atoll_model::{Column, Error, Result, SqlType, TypeRef, Value, Zone, text};
use atoll_ports::session::{ResultColumn, TypeCodec};
use atoll_sql::algebra::OutputColumn;
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Datum, Extended, NO_MODIFIER, Settings, Type};
use std::sync::Arc;

/// Returns true if the text of each value can be read again without the catalog.
pub fn is_readable(ty: &Type) -> bool {
    !ty.any(&|part| match part.id {
        TypeId::RECORD => part.row.is_none(),
        TypeId::UNKNOWN => true,
        TypeId::REGCONFIG | TypeId::REGDICTIONARY => false,
        id => id.info().name.starts_with("reg") || !part.is_supported(),
    })
}

/// Returns true if equal values have the same stored text. That of a row depends on when its fields were added.
pub fn has_text_equality(ty: &Type) -> bool {
    use TypeId as T;
    let ambiguous = [T::NUMERIC, T::FLOAT4, T::FLOAT8, T::INTERVAL, T::JSONB, T::BPCHAR, T::CITEXT, T::RECORD, T::CUBE];
    !ty.any(&|part| ambiguous.contains(&part.id) || part.id.is_pgvector() || !part.id.is_ordered())
}

/// Returns true for `bpchar` without a length.
pub fn is_bpchar(ty: TypeRef) -> bool {
    ty == TypeRef::new(TypeId::BPCHAR.oid())
}

/// Converts a stored value of a partition key's column, or a bound, to the form that all equal values share.
pub fn to_partition_key(value: Value, column: &Column) -> Value {
    match value {
        Value::Text(text) if column.declared.is_some_and(|own| is_bpchar(own.ty)) => {
            Value::Text(text.trim_end_matches(' ').to_owned())
        }
        other => other,
    }
}

/// Converts a value of a column whose type in SQL is `ty`.
pub fn from_column(value: Value, column: &Column, ty: &Type) -> Result<Datum> {
    if column.declared.is_none() { from_stored(value, &column.ty) } else { from_stored_as(value, &column.ty, ty) }
}

/// Converts a value that is stored with the type `stored` to the type `ty`.
pub(crate) fn from_stored_as(value: Value, stored: &SqlType, ty: &Type) -> Result<Datum> {
    match value {
        value if value.is_null() || stored.pg_oid() == ty.id.oid() => from_stored(value, stored),
        value if ty.reference().holds_object_ids() => {
            let ids = ty.id.element().and(TypeId::OID.array()).unwrap_or(TypeId::OID);
            Datum::parse(&text::to_text(stored, &value), &ids.into(), &STORED_FORM)
        }
        Value::Text(text) => Datum::parse(&text, ty, &STORED_FORM),
        Value::Bytea(bytes) => Datum::decode(&bytes, ty, &STORED_FORM),
        other => Datum::parse(&text::to_text(stored, &other), ty, &STORED_FORM),
    }
}

/// Returns the conversions for a type that listeners do not know. Without them, clients see such a type as text.
pub fn codec(ty: &Type) -> Option<Arc<dyn TypeCodec>> {
    (stored_type(ty).is_none() && is_readable(ty)).then(|| column_codec(ty))
}

/// Returns the conversions for the declared type of a column.
pub fn column_codec(ty: &Type) -> Arc<dyn TypeCodec> {
    Arc::new(Codec(ty.base().clone()))
}

/// Rejects a `tid` that a client would truncate, and thus mistake for that of another row.
fn check_binary_format(value: &Datum) -> Result<()> {
    match value {
        Datum::Array(array) => array.elements().iter().try_for_each(check_binary_format),
        Datum::Record(record) => record.values().iter().try_for_each(check_binary_format),
        Datum::Extended(Extended::Tid(address)) if !address.is_standard() => Err(Error::unsupported(
            "cannot send the ctid of this row in binary format",
        )
        .detail("The key of the row does not fit into six bytes, and the transaction has read too many such values.")
        .hint("Identify the row by its primary key, or read fewer rows in each transaction.")),
        _ => Ok(()),
    }
}

#[derive(Debug)]
struct Codec(Type);

impl Codec {
    /// Returns a type with the same formats. A prepared statement must pass on enum labels that are newer than it.
    fn format_type(&self) -> Type {
        match self.0.id {
            TypeId::ENUM => TypeId::TEXT.into(),
            id if id.element() == Some(TypeId::ENUM) => TypeId::TEXT_ARRAY.into(),
            _ => self.0.clone(),
        }
    }
}

impl TypeCodec for Codec {
    fn oid(&self) -> u32 {
        self.0.oid()
    }

    fn is_array(&self) -> bool {
        array_element(self.0.id).is_some()
    }

    fn length_and_modifier(&self) -> (i16, i32) {
        (self.0.id.info().length, self.0.own_modifier())
    }

    fn write_binary(&self, text: &str, zone: &Zone, out: &mut Vec<u8>) -> Result<()> {
        let settings = Settings { xml_input: XmlInput::Unchecked, ..Settings::with_zone(zone) };
        let value = Datum::parse(text, &self.format_type(), &settings)?;
        check_binary_format(&value).map(|()| value.encode_as(&self.0, out))
    }

    fn read_binary(&self, bytes: &[u8]) -> Result<String> {
        let settings = Settings::default();
        Datum::decode(bytes, &self.format_type(), &settings)?.try_to_text(&settings)
    }

    fn to_stored(&self, text: &str, ty: &SqlType, zone: &Zone) -> Result<Value> {
        to_stored(&Datum::parse(text, &self.0, &Settings::with_zone(zone))?, ty)
    }
}

/// Returns a result column as the client sees it.
pub fn result_column(column: &OutputColumn) -> ResultColumn {
    let name = column.name.as_str();
    let ty = &column.ty;
    match stored_type(ty) {
        // These stored types cannot express the modifier.
        Some(stored @ (SqlType::Numeric(None) | SqlType::Interval)) if ty.modifier != NO_MODIFIER => {
            ResultColumn { codec: Some(column_codec(ty)), ..ResultColumn::new(name, stored) }
        }
        Some(stored) => ResultColumn::new(name, stored),
        None if is_oid(ty) => ResultColumn { is_oid: true, ..ResultColumn::new(name, carrier(ty)) },
        None if array_element(ty.id) == Some(TypeId::BPCHAR) => {
            ResultColumn { codec: codec(ty), ..ResultColumn::new(name, SqlType::Text) }
        }
        None => ResultColumn { codec: codec(ty), ..ResultColumn::new(name, carrier(ty)) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_xml_of_an_earlier_release_is_readable_but_not_valid_input() -> Result<()> {
        let text = "<!DOCTYPE a><a/><b/>";
        let ty = Type::from(TypeId::XML);
        let mut bytes = Vec::new();
        assert_eq!(from_stored_as(Value::Text(text.into()), &SqlType::Text, &ty)?, Datum::from(text));
        column_codec(&ty).write_binary(text, &Zone::UTC, &mut bytes)?;
        assert_eq!(Datum::decode(&bytes, &ty, &Settings::default())?, Datum::from(text));
        assert!(column_codec(&ty).to_stored(text, &SqlType::Text, &Zone::UTC).is_err());
        Ok(())
    }
}
